//! Forwards calls to the leader. If a call fails because the leader has changed, it is repeated until its deadline.
//! This is safe, because all attempts have the same id, and the replicated state has the answer of an attempt that
//! succeeded. After some seconds without a leader, the caller gets an error, because managers are probably down.

use std::future::Future;
use std::time::{Duration, Instant};

use prost::Message as _;
use skep_proto::v1::{AuditEntry, Rights};
use skep_proto::{AUDIT, AUTHOR, RIGHTS};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::{CALL_DEADLINE, Control, errors};
use crate::raft::Leadership;

/// Metadata key for the number of times that a call was forwarded.
const HOPS_KEY: &str = "skep-hops";

/// Metadata key for a call's id.
const CALL_KEY: &str = "skep-call";

/// Size limit for messages between nodes. The largest are assignments of nodes with many tasks, and lists of services.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 * 1024 * 1024;
/// Prevents a loop of managers that each believe that another one leads.
const MAX_HOPS: u32 = 3;

/// How long a call is repeated if the leader has no quorum. Longer than an election.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Deadline for one attempt. Long, because the leader's machine may be busy. A change of leader ends the attempt
/// earlier.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(15);

/// Marks a call from the Engine API of the same node.
#[derive(Debug, Clone, Copy)]
pub struct InProcess;

/// Refuses all callers except managers and the Engine API of this node.
pub(super) fn authorise<T>(control: &Control, request: &Request<T>) -> Result<(), Status> {
    if request.extensions().get::<InProcess>().is_some() {
        return Ok(());
    }
    control.require_current_manager(request).map(|_| ())
}

/// The limits of the client for which a call is made.
pub(super) fn rights<T>(request: &Request<T>) -> Result<Option<Rights>, Status> {
    let Some(value) = request.metadata().get_bin(RIGHTS) else { return Ok(None) };
    let rights = value.to_bytes().ok().and_then(|bytes| Rights::decode(bytes).ok());
    rights.map(Some).ok_or_else(|| Status::invalid_argument("the caller's permissions could not be decoded"))
}

/// The metadata of a call between managers.
pub(super) struct CallMetadata {
    /// The number of times that the call was forwarded.
    hops: u32,
    /// The call's id. The first manager chooses it.
    pub(super) call: String,
    /// Who made the call; empty: not known.
    pub(super) author: String,
    /// The limits of the caller. `None`: it has none.
    pub(super) rights: Option<Rights>,
    /// See [`AUDIT`].
    pub(super) audit: Option<AuditEntry>,
    /// The call creates an object.
    pub(super) creates: bool,
}

impl CallMetadata {
    /// Splits a request into its message and its metadata.
    pub(super) fn of<T>(request: Request<T>) -> Result<(T, Self), Status> {
        let rights = rights(&request)?;
        let text = |key| request.metadata().get(key).and_then(|value| value.to_str().ok());
        let hops = text(HOPS_KEY).and_then(|value| value.parse().ok()).unwrap_or(0);
        let call = text(CALL_KEY).map_or_else(skep_proto::id::new, str::to_owned);
        let author = text(AUTHOR).unwrap_or_default().to_owned();
        let audit = request.metadata().get_bin(AUDIT).and_then(|value| AuditEntry::decode(value.to_bytes().ok()?).ok());
        Ok((request.into_inner(), Self { hops, call, author, rights, audit, creates: false }))
    }

    /// Gives a new object and the call the same id. An id that the caller has chosen wins.
    pub(super) fn set_object_id(&mut self, object_id: &mut String) {
        if object_id.is_empty() {
            object_id.clone_from(&self.call);
        }
        self.call.clone_from(object_id);
        self.creates = true;
    }

    /// The request to another manager.
    pub(super) fn forward<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(HOPS_KEY, (self.hops + 1).into());
        if let Ok(call) = self.call.parse() {
            request.metadata_mut().insert(CALL_KEY, call);
        }
        if let Ok(author) = self.author.parse() {
            request.metadata_mut().insert(AUTHOR, author);
        }
        if let Some(rights) = &self.rights {
            request.metadata_mut().insert_bin(RIGHTS, MetadataValue::from_bytes(&rights.encode_to_vec()));
        }
        if let Some(entry) = &self.audit {
            request.metadata_mut().insert_bin(AUDIT, MetadataValue::from_bytes(&entry.encode_to_vec()));
        }
        request.set_timeout(ATTEMPT_DEADLINE);
        request
    }
}

/// The manager that handles a call.
pub(super) enum Target {
    /// This manager, because it leads.
    Here,
    /// Another manager.
    Leader(Channel),
}

/// Finds the leader for each attempt of a call, and decides whether a failed attempt is repeated.
pub(super) struct Router<'a> {
    control: &'a Control,
    hops: u32,
    started: Instant,
    until: Instant,
    last_error: Option<Status>,
    /// The outcome of an earlier attempt is not known.
    is_in_doubt: bool,
}

impl<'a> Router<'a> {
    pub(super) fn new(control: &'a Control, route: &CallMetadata) -> Self {
        let started = Instant::now();
        Self {
            control,
            hops: route.hops,
            started,
            until: started + CALL_DEADLINE,
            last_error: None,
            is_in_doubt: false,
        }
    }

    /// Waits until a leader is known. Fails after the deadline, and if managers have had no leader for some time.
    pub(super) async fn next(&mut self) -> Result<Target, Status> {
        if self.hops >= MAX_HOPS {
            return Err(Status::unavailable("the managers do not agree on a leader yet; try again"));
        }
        let mut leadership = self.control.raft.leadership();
        let known = tokio::select! {
            biased;
            known = leadership.wait_for(|l| l.is_self || l.leader.is_some()) => Some(known.map(|found| found.clone())),
            () = self.control.raft.wait_leaderless() => None,
            () = tokio::time::sleep_until(self.until.into()) => None,
        };
        let Leadership { leader, is_self, .. } = match known {
            Some(Ok(found)) => found,
            Some(Err(_)) => return Err(Status::unavailable("this manager is shutting down")),
            None => return Err(self.no_leader()),
        };
        if is_self {
            return Ok(Target::Here);
        }
        let Some(leader) = leader else { return Err(self.no_leader()) };
        let channel = self.control.leader.to(&leader.address).map_err(|error| {
            Status::unavailable(format!("can't connect to the leader at {}: {error}", leader.address))
        })?;
        Ok(Target::Leader(channel))
    }

    /// Waits for the answer of another manager. `None`: the caller must try again.
    pub(super) async fn call_leader<T>(
        &mut self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Option<Result<Response<T>, Status>> {
        let mut leadership = self.control.raft.leadership();
        let asked = leadership.borrow_and_update().leader.clone();
        let answer = tokio::select! {
            answer = call => answer,
            // The called manager does not lead any more, and may never answer.
            _ = leadership.wait_for(|l| l.leader != asked) => {
                self.control.leader.close();
                self.last_error = Some(Status::unavailable("the leader changed during the call"));
                self.is_in_doubt = true;
                return None;
            }
        };
        if answer.as_ref().is_err_and(|status| is_connection_failure(status.code())) {
            self.control.leader.close();
        }
        // The swarm has demoted or removed this manager: that is no error of the client.
        if let Err(status) = &answer
            && status.code() == Code::PermissionDenied
            && !errors::is_denial(status)
        {
            return Some(Err(Status::unavailable(status.message())));
        }
        self.check(answer, &mut leadership).await
    }

    /// Checks the answer of a handler on this manager. `None`: the caller must try again, because this manager has lost
    /// leadership.
    pub(super) async fn check_own<T>(&mut self, answer: Result<T, Status>) -> Option<Result<Response<T>, Status>> {
        let mut leadership = self.control.raft.leadership();
        self.check(answer.map(Response::new), &mut leadership).await
    }

    /// Returns `None` for errors after which another attempt may succeed.
    async fn check<T>(
        &mut self,
        answer: Result<Response<T>, Status>,
        leadership: &mut tokio::sync::watch::Receiver<Leadership>,
    ) -> Option<Result<Response<T>, Status>> {
        match answer {
            Err(status) if should_retry(&status, self.started.elapsed(), Instant::now() < self.until) => {
                self.is_in_doubt |= errors::is_in_doubt(&status);
                self.last_error = Some(status);
                // Connections to a failed leader are refused immediately, but the election takes some time.
                let _ = tokio::time::timeout(Duration::from_millis(50), leadership.changed()).await;
                None
            }
            answer => Some(answer),
        }
    }

    /// The error for the caller of a change, from that of its last attempt.
    pub(super) fn conclude(&self, last: Status) -> Status {
        if self.is_in_doubt || errors::is_in_doubt(&last) { errors::in_doubt(last) } else { last }
    }

    /// The error if no leader was found in time.
    fn no_leader(&self) -> Status {
        let last_error = self.last_error.as_ref().filter(|status| !errors::is_leaderless(status));
        self.control.leaderless(last_error.map(Status::message))
    }
}

/// Whether a call may have failed because of its connection or its certificates.
fn is_connection_failure(code: Code) -> bool {
    use Code::{Cancelled, DeadlineExceeded, Internal, Unauthenticated, Unavailable, Unknown};
    matches!(code, Cancelled | DeadlineExceeded | Internal | Unauthenticated | Unavailable | Unknown)
}

/// Whether another attempt may succeed.
fn should_retry(status: &Status, elapsed: Duration, in_time: bool) -> bool {
    // A leader that loses its quorum returns this error for some time before it stops leading.
    let is_leaderless = errors::is_leaderless(status) && elapsed >= LEADERLESS_TIMEOUT;
    let is_temporary = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled);
    let is_temporary = is_temporary || is_connection_lost(status);
    is_temporary && in_time && !is_leaderless
}

/// Whether the connection was lost during the call, for example because the leader's process was killed.
pub(crate) fn is_connection_lost(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<tonic::transport::Error>() {
            return status.code() == Code::Unknown;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft;
    use crate::testing::start_single_manager;

    #[tokio::test]
    async fn a_later_error_does_not_hide_an_unknown_outcome() -> Result<(), Status> {
        let (_dir, manager) = start_single_manager(Vec::new()).await;
        let mut router = Router::new(manager.control(), &CallMetadata::of(Request::new(()))?.1);
        let waited = Duration::ZERO;
        let timeout = errors::raft(raft::Error::Timeout { waited, activity: String::new() });
        let unknown = errors::raft(raft::Error::OutcomeUnknown { waited, reason: String::new() });
        assert!(router.conclude(Status::cancelled("Timeout expired")).message().contains("may still take effect"));
        for (attempt, is_in_doubt) in [(&timeout, false), (&unknown, true), (&timeout, true)] {
            assert!(router.check_own::<()>(Err(attempt.clone())).await.is_none());
            let leaderless = router.conclude(errors::leaderless("none"));
            assert!(errors::is_leaderless(&leaderless));
            assert_eq!(leaderless.message().contains("may still take effect"), is_in_doubt);
            assert_eq!(router.conclude(timeout.clone()).message().contains("nothing was changed"), !is_in_doubt);
        }
        Ok(())
    }

    #[test]
    fn only_errors_that_an_election_may_resolve_are_retried() {
        let leader = raft::Leader { id: 2, address: "192.0.2.2:2377".into() };
        let waited = Duration::from_secs(1);
        let table = [
            (raft::Error::NotLeader { leader: Some(leader) }, 9, true),
            (raft::Error::NotLeader { leader: None }, 2, true),
            (raft::Error::NotLeader { leader: None }, 3, false),
            (raft::Error::NoQuorum { reachable: 1, needed: 2, voters: 3, lost: true }, 1, true),
            (raft::Error::NoQuorum { reachable: 1, needed: 2, voters: 3, lost: true }, 4, false),
            (raft::Error::OutcomeUnknown { waited, reason: String::new() }, 0, true),
            (raft::Error::LastMember { id: 1 }, 0, false),
            (raft::Error::AddressTaken { address: "192.0.2.1:2377".into(), id: 1 }, 0, false),
        ];
        for (error, seconds, expected) in table {
            let status = errors::raft(error);
            assert_eq!(should_retry(&status, Duration::from_secs(seconds), true), expected, "{seconds} s: {status}");
            assert!(!should_retry(&status, Duration::from_secs(seconds), false), "the deadline has passed");
        }
    }
}
