//! Authenticates each request, and closes the connections of credentials that are no longer valid.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use skep_admission::access::tokens::Credential;
use skep_admission::access::{Permit, is_unlimited};
use skep_budget::Account;
use skep_common::Hinted;
use skep_common::token::{self, TokenText};
use tokio::sync::Notify;

use super::attempts::{Attempts, WINDOW};
use super::audit::AuditLog;
use super::budget::{self, RequestTurn};
use super::limited::Limiter;
use crate::backends::Authority;
use crate::protocol::caller::{Caller, ClientOrigin};
use crate::protocol::connection::ConnectionHandle;
use crate::protocol::lists::ListTurns;
use crate::protocol::route::{On, Route};
use crate::protocol::target::Target;
use crate::{ApiError, Swarm};

/// How often the credentials of open connections are checked. A connection ends at the second check that fails, so that
/// the request which revokes its own token gets an answer.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often a manager with such connections makes sure that it would learn of a revocation.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(15);
/// The most connections of one credential, so that one task leaves some for the others of its stack.
const MAX_CONNECTIONS: usize = 128;
/// The most connections of one account: several for each task of a global service on 100 nodes.
const MAX_OF_ACCOUNT: usize = 512;
/// The most connections that have not shown a token yet.
const MAX_ANONYMOUS: usize = 512;
/// The delay of each answer to a source that has used up its attempts.
const PENALTY: Duration = Duration::from_secs(1);

/// Checks the tokens and rights of a node's clients. Clones share their state.
#[derive(Clone)]
pub struct Gate {
    pub(super) authority: Arc<dyn Authority>,
    pub(super) audit: Arc<AuditLog>,
    limiter: Arc<Limiter>,
    clients: Arc<Mutex<Clients>>,
    /// Notified when a connection has shown a credential.
    connected: Arc<Notify>,
}

#[derive(Default)]
struct Clients {
    attempts: Attempts,
    /// The oldest first.
    anonymous: VecDeque<ConnectionHandle>,
    /// By account and credential.
    proven: BTreeMap<(String, Credential), Vec<ConnectionHandle>>,
}

impl Clients {
    fn register(&mut self, connection: &ConnectionHandle, key: (String, Credential)) -> Result<(), ApiError> {
        let is_other = |other: &ConnectionHandle| other.is_open() && !other.is(connection);
        let shared = self.proven.iter().filter(|((account, _), _)| *account == key.0);
        let of_account = shared.flat_map(|(_, open)| open).filter(|other| is_other(other)).count();
        let open = self.proven.entry(key).or_default();
        open.retain(is_other);
        if open.len() >= MAX_CONNECTIONS || of_account >= MAX_OF_ACCOUNT {
            let text = format!(
                "too many connections: the tokens and sockets of these stacks have {of_account} open connections"
            );
            return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, Hinted::new(text, "close some of them")));
        }
        open.push(connection.clone());
        self.anonymous.retain(|other| !other.is(connection));
        Ok(())
    }
}

impl std::fmt::Debug for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gate").finish_non_exhaustive()
    }
}

impl Gate {
    /// Creates the gate of a node. It needs a task for [`Self::run`].
    pub fn new(swarm: &Swarm, authority: Arc<dyn Authority>) -> Self {
        let audit = Arc::new(AuditLog::new(swarm.clone(), Arc::clone(&authority)));
        Self {
            audit,
            limiter: Arc::new(Limiter::new(Arc::clone(&authority))),
            authority,
            clients: Arc::default(),
            connected: Arc::default(),
        }
    }

    /// Stores the audit log, and closes the connections of revoked and expired tokens. Never returns.
    pub async fn run(self) {
        tokio::join!(self.audit.run(), self.watch());
    }

    /// Stores the entries of the audit log that still wait. Call it before the manager stops.
    pub async fn flush(&self) {
        self.audit.flush().await;
    }

    async fn watch(&self) {
        loop {
            self.connected.notified().await;
            tokio::select! {
                () = self.close_invalid() => {}
                () = self.close_when_cut_off() => {}
            }
        }
    }

    /// Returns when no connection has a credential, so that an idle node sleeps.
    async fn close_invalid(&self) {
        let mut invalid = Vec::new();
        while !self.clients.lock().proven.is_empty() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let proven = &mut self.clients.lock().proven;
            invalid.iter().filter_map(|key| proven.remove(key)).flatten().for_each(|connection| connection.close());
            proven.retain(|_, connections| connections.iter().any(ConnectionHandle::is_open));
            invalid = proven.keys().filter(|key| self.authority.authenticate(&key.1).is_none()).cloned().collect();
        }
    }

    async fn close_when_cut_off(&self) {
        // One failure may be an election.
        let mut failures = 0;
        while failures < 2 {
            tokio::time::sleep(CONFIRM_INTERVAL).await;
            failures = if self.authority.confirm().await.is_ok() { 0 } else { failures + 1 };
        }
        std::mem::take(&mut self.clients.lock().proven).values().flatten().for_each(ConnectionHandle::close);
    }

    /// Registers a new connection. Those without a credential displace each other.
    pub(crate) fn accept(&self, connection: &ConnectionHandle) {
        if connection.origin.administrator().is_some() {
            return;
        }
        let anonymous = &mut self.clients.lock().anonymous;
        anonymous.retain(ConnectionHandle::is_open);
        anonymous.push_back(connection.clone());
        if anonymous.len() > MAX_ANONYMOUS
            && let Some(oldest) = anonymous.pop_front()
        {
            oldest.close();
        }
    }

    /// Answers a request with `router`, if its caller may send it.
    pub(crate) async fn answer(
        &self,
        router: Router,
        lists: &ListTurns,
        connection: &ConnectionHandle,
        target: Option<Target>,
        mut request: Request,
    ) -> Response {
        let (route, mut turn) = (target.as_ref().map(|target| target.route), None);
        let caller = self.authenticate(connection, request.headers(), route, &mut turn).await;
        let record = self.audit.begin(&connection.origin, caller.as_ref().ok(), target.as_ref(), &request);
        let response = match caller {
            Ok(caller) => {
                request.headers_mut().remove(header::AUTHORIZATION);
                request.extensions_mut().insert(caller.clone());
                match (caller.permit(), turn) {
                    (Some(_), None) => {
                        unauthenticated("the permissions of the token changed during the request; try again")
                            .into_response()
                    }
                    (Some(permit), Some(turn)) => {
                        let watch = Box::pin(self.watch_grants(permit.clone(), connection.clone()));
                        let handler = Box::pin(self.limiter.answer(router, &caller, permit, target, request));
                        Box::pin(budget::answer(turn, handler, watch)).await.into_response()
                    }
                    (None, _) => lists.answer(connection, route, router, request).await,
                }
            }
            Err(error) => {
                crate::protocol::body::discard(request.into_body()).await;
                refusal(error)
            }
        };
        record.finish(response.status(), response.extensions().get()).await;
        response
    }

    /// A limited caller also waits for its `turn`.
    async fn authenticate(
        &self,
        connection: &ConnectionHandle,
        headers: &HeaderMap,
        route: Option<Route>,
        turn: &mut Option<RequestTurn>,
    ) -> Result<Caller, ApiError> {
        let on = route.map(|route| route.access.needs().1);
        let credential = match (bearer(headers), &connection.origin) {
            (Bearer::Absent, ClientOrigin::User(name) | ClientOrigin::Certificate(name, _)) => {
                return Ok(Caller::administrator(name));
            }
            (Bearer::Absent, ClientOrigin::Task(id)) => Ok(Credential::Task(id.clone())),
            (Bearer::Absent, ClientOrigin::Anonymous(_)) => Err("this port needs a token or a client certificate"),
            (Bearer::Malformed, _) => Err("the header Authorization does not have the form \"Bearer SKEP-1-…\""),
            (Bearer::Token(text), _) => Ok(Credential::Token(text.digest().into())),
        };
        // The limit does not apply to valid tokens: an attacker at the same address could otherwise block a pipeline.
        let is_known = credential.as_ref().is_ok_and(|credential| self.authority.authenticate(credential).is_some());
        if !is_known && !self.clients.lock().attempts.allow(connection.origin.source(), Instant::now()) {
            tokio::time::sleep(PENALTY).await;
            return Err(ApiError::new(
                StatusCode::TOO_MANY_REQUESTS,
                Hinted::new("too many requests without a valid token", "correct the token"),
            ));
        }
        let credential = credential.map_err(unauthenticated)?;
        if !is_known || !matches!(on, Some(On::Health | On::Nothing)) {
            self.authority.confirm().await?;
        }
        let principal = || {
            self.authority
                .authenticate(&credential)
                .ok_or_else(|| unauthenticated("the token is unknown, revoked or expired"))
        };
        // A request that waits keeps no state, and gets the rights that hold at its turn.
        let (is_limited, account) =
            principal().map(|principal| (!is_unlimited(principal.permit.rights()), principal.account))?;
        self.clients.lock().register(connection, (account.clone(), credential.clone()))?;
        self.connected.notify_one();
        if is_limited {
            *turn = Some(RequestTurn::wait(Account::named(account), route).await?);
        }
        Ok(Caller::proven(credential.clone(), principal()?))
    }

    /// Closes a connection when a grant is removed with which its request has begun.
    fn watch_grants(&self, permit: Permit, connection: ConnectionHandle) -> impl Future<Output = ()> + use<> {
        let authority = Arc::clone(&self.authority);
        async move {
            while authority.permit(permit.rights()).is_some_and(|now| now.keeps_grants_of(&permit)) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            connection.close();
        }
    }
}

/// What the header `Authorization` has.
enum Bearer {
    /// Nothing, or credentials for a proxy before the node.
    Absent,
    /// Something that was meant as a token. It must not get the rights of the socket.
    Malformed,
    Token(TokenText),
}

fn bearer(headers: &HeaderMap) -> Bearer {
    let values: Vec<_> =
        headers.get_all(header::AUTHORIZATION).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
    match values.iter().map(|value| value.split_once(' ').unwrap_or_default()).collect::<Vec<_>>().as_slice() {
        [] => Bearer::Absent,
        [(scheme, text)] if scheme.eq_ignore_ascii_case("basic") && !text.contains(token::PREFIX) => Bearer::Absent,
        [(scheme, text)] if scheme.eq_ignore_ascii_case("bearer") => {
            TokenText::parse(text).map_or(Bearer::Malformed, Bearer::Token)
        }
        _ => Bearer::Malformed,
    }
}

fn unauthenticated(why: &str) -> ApiError {
    ApiError::new(
        StatusCode::UNAUTHORIZED,
        Hinted::new(why, "an administrator makes a token with \"skep token create\"; skep reads it from SKEP_TOKEN"),
    )
}

fn refusal(error: ApiError) -> Response {
    let advice = if error.status == StatusCode::UNAUTHORIZED {
        (header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
    } else {
        (header::RETRY_AFTER, WINDOW.as_secs().into())
    };
    ([advice, (header::CONNECTION, HeaderValue::from_static("close"))], error).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::connection::Closable;

    #[test]
    fn more_sockets_give_no_more_connections() {
        let mut clients = Clients::default();
        let mut connect = |account: &str, task: usize| {
            let (stream, handle) = Closable::new((), ClientOrigin::Task(task.to_string().into()));
            let key = (account.to_owned(), Credential::Task(task.to_string().into()));
            clients.register(&handle, key).ok().map(|()| stream)
        };
        let open: Vec<_> = (0..600).filter_map(|task| connect("shop", task)).collect();
        assert_eq!(open.len(), MAX_OF_ACCOUNT);
        assert!(connect("bank", 600).is_some());
        drop(open);
        assert!(connect("shop", 601).is_some());
    }
}
