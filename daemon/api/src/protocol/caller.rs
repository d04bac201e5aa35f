//! Who has sent a request.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use skep_admission::access::tokens::{Credential, Principal};
use skep_admission::access::{Permit, is_unlimited};
use skep_common::text;
use skep_proto::id::OwnedTaskId;
use skep_proto::v1::AuditEntry;

/// The most characters of a name in the audit log.
const MAX_NAME: usize = 100;

/// The other end of a connection. It decides about the requests that have no token.
#[derive(Clone, Debug)]
pub enum ClientOrigin {
    /// A user of the node's own socket, who may do everything. Empty: the name is not known.
    User(String),
    /// The name in a valid client certificate, whose holder may do everything.
    Certificate(String, IpAddr),
    /// A client of the TLS port that may do nothing.
    Anonymous(IpAddr),
    /// The socket of a task, with the rights of its labels.
    Task(OwnedTaskId),
}

impl ClientOrigin {
    /// The name of a client that may do everything.
    pub(crate) fn administrator(&self) -> Option<&str> {
        match self {
            Self::User(name) | Self::Certificate(name, _) => Some(name),
            Self::Anonymous(_) | Self::Task(_) => None,
        }
    }

    /// Where the client is, for the audit log and for the limit of attempts.
    pub(crate) fn source(&self) -> String {
        match self {
            Self::User(name) => format!("socket ({name})"),
            Self::Certificate(_, address) | Self::Anonymous(address) => address.to_canonical().to_string(),
            Self::Task(id) => format!("task {id}"),
        }
    }
}

/// The authenticated sender of a request.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// A user, `token:NAME` or `service:NAME`. Empty: not known.
    pub(crate) name: String,
    /// `None`: the connection alone has authorised it.
    pub(crate) proof: Option<Arc<(Credential, Principal)>>,
    /// The request's entry for the audit log. It has an id once it is begun.
    audit: Arc<Mutex<AuditEntry>>,
}

impl Caller {
    pub(crate) fn administrator(name: &str) -> Self {
        Self { name: name.to_owned(), proof: None, audit: Arc::default() }
    }

    pub(crate) fn proven(credential: Credential, principal: Principal) -> Self {
        Self { name: principal.name.clone(), proof: Some(Arc::new((credential, principal))), audit: Arc::default() }
    }

    /// The limits of the caller, in the state at the start of the request. `None`: it has none.
    pub(crate) fn permit(&self) -> Option<&Permit> {
        self.proof.as_deref().map(|(_, principal)| &principal.permit).filter(|permit| !is_unlimited(permit.rights()))
    }

    /// Whose budget the caller uses. `None`: it has no limits.
    pub(crate) fn account(&self) -> Option<&str> {
        self.permit().and(self.proof.as_deref()).map(|(_, principal)| principal.account.as_str())
    }

    /// Whether the caller is the service that reads the repository of a stack.
    pub(crate) fn is_git_sync_of(&self, stack: &str) -> bool {
        self.proof.as_deref().is_some_and(|(_, principal)| principal.is_git_sync_of(stack))
    }

    /// Whether the caller sees all stacks, and what belongs to none.
    pub(crate) fn sees_all(&self) -> bool {
        self.permit().is_none_or(|permit| permit.sees(None))
    }

    /// Keeps the ids that a limited caller chooses, such as those of build sessions, apart from those of others.
    pub(crate) fn own_id(&self, id: &str) -> String {
        if self.permit().is_some() { format!("{} {id}", self.name) } else { id.to_owned() }
    }

    /// Names the object of the request.
    pub(crate) fn note_object(&self, name: &str, stack: Option<&str>) {
        let mut entry = self.audit.lock();
        [entry.object, entry.stack] = [name, stack.unwrap_or_default()].map(|name| text::line(name, MAX_NAME));
    }

    /// Begins the request's entry for the audit log. It keeps the object that was named before.
    pub(crate) fn begin_audit(&self, begun: AuditEntry) {
        let mut entry = self.audit.lock();
        let AuditEntry { object, stack, .. } = std::mem::take(&mut *entry);
        let [actor, account] = [&self.name, self.account().unwrap_or_default()].map(|name| text::line(name, MAX_NAME));
        *entry = AuditEntry { actor, account, object, stack, ..begun };
    }

    /// The request's entry, without a result. `None`: the request is not recorded.
    pub(crate) fn audit_entry(&self) -> Option<AuditEntry> {
        Some(self.audit.lock().clone()).filter(|entry| !entry.id.is_empty())
    }
}
