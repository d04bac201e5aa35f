//! Creates and revokes tokens, and finds the rights of a token or of a task's socket.

use skep_common::Hinted;
use skep_proto::id::{AccessTokenId, OwnedAccessTokenId, OwnedTaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{AccessRole, AccessToken, Action, Rights, Service};
use skep_state::State;

use super::denial::{Denial, Right};
use super::permit::{Permit, socket_rights};

/// The most tokens of a swarm. Managers keep them in memory.
const MAX_TOKENS: usize = 2000;
/// The most tokens that one token creates, so that it can't use up those of the swarm.
const MAX_CHILDREN: usize = 100;
/// The most stacks of a token. Its rights travel in a header.
const MAX_STACKS: usize = 64;
/// The longest name of a token, as of a stack.
const MAX_NAME: usize = 63;
/// How the name of a caller with a socket begins.
const SOCKET_PREFIX: &str = "service:";
const TOKEN_PREFIX: &str = "token:";

/// Callers with the same result share a budget. The name of a token for some stacks does not count.
/// A token chooses the roles of its sockets, so all of them count for the role `deploy`.
fn account_name(rights: &Rights, caller: &str) -> String {
    if rights.all_stacks {
        format!("{}/{caller}", rights.role)
    } else {
        let role = if caller.starts_with(SOCKET_PREFIX) { i32::from(AccessRole::Deploy) } else { rights.role };
        format!("{role} {}", rights.stacks.join(" "))
    }
}

fn token_account(state: &State, token: &AccessToken) -> String {
    let parent = state.access_token(&OwnedAccessTokenId::from(token.parent_id.clone()));
    let payer = Rights { role: token.rights().role, ..parent.as_deref().unwrap_or(token).rights().clone() };
    account_name(&payer, &token.name)
}

fn socket_account(service: &Service) -> String {
    let stacks = vec![service.spec().annotations().stack().unwrap_or(service.name()).to_owned()];
    account_name(&Rights { stacks, ..Rights::default() }, SOCKET_PREFIX)
}

/// The [`Principal::account`] for the author of a call, `NAME@NODE`. `rights` decide if the caller no longer exists.
pub fn account_of(state: &State, rights: &Rights, author: &str) -> String {
    let caller = author.split('@').next().unwrap_or_default();
    let token =
        caller.strip_prefix(TOKEN_PREFIX).and_then(|name| state.access_tokens().find(|token| token.name == name));
    let service = caller.strip_prefix(SOCKET_PREFIX).and_then(|name| state.service_named(name));
    match (token, service) {
        (Some(token), _) => token_account(state, token),
        (None, Some(service)) => socket_account(service),
        (None, None) => account_name(rights, caller),
    }
}

/// Why tokens or grants are not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The request is not valid.
    #[error("{0}")]
    Invalid(Hinted),
    /// A token has the name.
    #[error("{}", Hinted::new(format!("token {_0} exists already"), "revoke it first, or choose another name"))]
    Exists(String),
    /// There is no such token or grant.
    #[error("{0} not found")]
    NotFound(String),
}

pub(super) fn invalid(message: impl Into<String>, hint: impl Into<String>) -> AccessError {
    AccessError::Invalid(Hinted::new(message, hint))
}

/// What a caller has shown.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Credential {
    /// The digest of a token.
    Token(OwnedAccessTokenId),
    /// A connection from the socket of this task.
    Task(OwnedTaskId),
}

/// A caller whose credential is valid.
#[derive(Debug, Clone)]
pub struct Principal {
    /// `token:NAME` or `service:NAME`.
    pub name: String,
    /// Whose budget it uses. Further tokens and sockets give no further budgets.
    pub account: String,
    /// What it may do.
    pub permit: Permit,
    /// When its token expires.
    pub expires_at: Option<UnixTime>,
}

impl Principal {
    /// Whether this is the socket of the service that reads the repository of a stack.
    pub fn is_git_sync_of(&self, stack: &str) -> bool {
        self.name.strip_prefix(SOCKET_PREFIX) == Some(&skep_common::source::git_sync_name(stack))
            && self.permit.require(super::Right::Deploy, stack).is_ok()
    }
}

/// The caller with this credential. `None`: it is unknown, revoked or expired, or its task has ended.
pub fn authenticate(state: &State, credential: &Credential, now: UnixTime) -> Option<Principal> {
    match credential {
        Credential::Token(id) => {
            let token = state.access_token(id).filter(|token| now.as_ns() < token.expires_ns)?;
            Some(Principal {
                account: token_account(state, &token),
                name: format!("{TOKEN_PREFIX}{}", token.name),
                permit: Permit::new(state, token.rights()),
                expires_at: Some(UnixTime::from_ns(token.expires_ns)),
            })
        }
        Credential::Task(id) => {
            // The desired state counts too, because a hostile node would never report the end.
            let task = state.task(id).filter(|task| {
                !task.observed().is_terminal()
                    && !task.is_prepared()
                    && task.desired_state() < skep_proto::v1::TaskState::Shutdown
            })?;
            let rights = socket_rights(&state.spec_of(&task)?.container().labels)?;
            let service = state.service(task.service_id())?;
            Some(Principal {
                account: socket_account(&service),
                name: format!("{SOCKET_PREFIX}{}", service.name()),
                permit: Permit::new(state, &rights),
                expires_at: None,
            })
        }
    }
}

/// The action that stores a new token.
pub fn create(state: &State, token: AccessToken) -> Result<Action, AccessError> {
    check_name("token", &token.name)?;
    let stacks = &token.rights().stacks;
    stacks.iter().try_for_each(|stack| check_name("stack", stack))?;
    if stacks.len() > MAX_STACKS {
        return Err(invalid(
            format!("a token has at most {MAX_STACKS} stacks"),
            "create several tokens, or one for all stacks",
        ));
    }
    if state.access_tokens().any(|other| other.name == token.name) {
        return Err(AccessError::Exists(token.name));
    }
    if !token.parent_id.is_empty() && state.access_token(AccessTokenId::new(&token.parent_id)).is_none() {
        return Err(AccessError::NotFound("your token".to_owned()));
    }
    let siblings =
        state.access_tokens().filter(|other| !other.parent_id.is_empty() && other.parent_id == token.parent_id);
    if state.access_tokens().count() >= MAX_TOKENS || siblings.count() >= MAX_CHILDREN {
        return Err(invalid(
            format!("a swarm has at most {MAX_TOKENS} tokens, and a token creates at most {MAX_CHILDREN}"),
            "revoke those that have expired",
        ));
    }
    Ok(Action::put(token))
}

/// The actions that remove a token and all that were created with it. `permit`: that of a caller with limited rights.
pub fn revoke(state: &State, name: &str, permit: Option<&Permit>) -> Result<Vec<Action>, AccessError> {
    let found = state
        .access_tokens()
        .find(|token| token.name == name && permit.is_none_or(|permit| permit.includes(token.rights())));
    let (mut open, mut actions) =
        (vec![found.ok_or_else(|| AccessError::NotFound(format!("token {name:.100}")))?], Vec::new());
    while let Some(token) = open.pop() {
        open.extend(state.access_tokens().filter(|child| child.parent_id == token.id));
        actions.push(Action::remove(token.id(), 0));
    }
    Ok(actions)
}

impl Permit {
    /// The administrator of some stacks manages the tokens of lower roles for these stacks.
    pub fn check_delegation(&self, rights: &Rights) -> Result<(), Denial> {
        if self.has(Right::Admin) && rights.role() < AccessRole::Admin && self.includes(rights) {
            return Ok(());
        }
        Err(Denial::reserved(
            "a token for other stacks or with the role admin",
            "name your own stacks, and the role view or deploy",
        ))
    }
}

pub(super) fn check_name(kind: &str, name: &str) -> Result<(), AccessError> {
    if name.len() <= MAX_NAME
        && name.starts_with(char::is_alphanumeric)
        && name.chars().all(|character| character.is_ascii_alphanumeric() || "-_.".contains(character))
    {
        return Ok(());
    }
    Err(invalid(
        format!("invalid name of a {kind}: {name:?}"),
        format!("use at most {MAX_NAME} letters, digits, \"-\", \"_\" and \".\""),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_uses_the_budget_of_those_who_deploy_it() {
        let name = |role: AccessRole, caller: &str| {
            account_name(&Rights { role: role.into(), stacks: vec!["shop".to_owned()], ..Rights::default() }, caller)
        };
        assert_eq!(name(AccessRole::View, "service:shop_web"), name(AccessRole::Deploy, "token:ci"));
        assert_ne!(name(AccessRole::View, "token:guest"), name(AccessRole::Deploy, "token:ci"));
    }
}
