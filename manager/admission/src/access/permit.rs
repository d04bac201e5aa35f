//! Rights together with the state to which they are applied.

use skep_common::labels::{Labels, SOCKET, SOCKET_STACKS, SocketRights};
use skep_common::reach::{Destination, Reach};
use skep_proto::id::StackGrantsId;
use skep_proto::v1::{AccessRole, GrantKind, Rights};
use skep_state::State;

use super::denial::{Denial, Right};

/// What a caller may do in one state of the swarm.
#[derive(Clone)]
pub struct Permit {
    pub(super) state: State,
    pub(super) rights: Rights,
}

impl std::fmt::Debug for Permit {
    /// The state has secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.rights.fmt(f)
    }
}

impl Permit {
    /// Applies rights to a state.
    pub fn new(state: &State, rights: &Rights) -> Self {
        Self { state: state.clone(), rights: rights.clone() }
    }

    /// The rights of the caller.
    pub fn rights(&self) -> &Rights {
        &self.rights
    }

    /// Whether the caller has a right, for the stacks that it sees.
    pub fn has(&self, right: Right) -> bool {
        self.rights.role() == AccessRole::Admin
            || match right {
                Right::View => true,
                Right::Logs => self.rights.logs,
                Right::Exec => self.rights.exec,
                Right::Deploy => self.rights.role() == AccessRole::Deploy,
                Right::Admin => false,
            }
    }

    /// Whether the caller sees the objects of a stack. `None` or empty: those that belong to no stack.
    pub fn sees(&self, stack: Option<&str>) -> bool {
        self.rights.all_stacks || self.rights.stacks.iter().any(|own| Some(own.as_str()) == stack)
    }

    /// Whether the caller sees variables and files. Clients need them to update a service.
    pub fn sees_values(&self, stack: Option<&str>) -> bool {
        self.has(Right::Deploy) && stack.is_some() && self.sees(stack)
    }

    /// Refuses a caller that lacks a right for a stack.
    pub fn require(&self, right: Right, stack: &str) -> Result<(), Denial> {
        if self.has(right) && self.sees(Some(stack)) {
            Ok(())
        } else {
            Err(Denial::lacks(right, &format!(" for stack {stack:.64}")))
        }
    }

    /// What the containers of a stack may connect to because of its grants.
    pub fn reach(&self, stack: &str) -> Reach {
        let of_stack = self.state.stack_grants(StackGrantsId::new(stack)).unwrap_or_default();
        let grants = of_stack.grants.iter().filter(|grant| grant.kind() == GrantKind::Reach);
        grants.filter_map(|grant| Destination::parse(&grant.value)).collect()
    }

    /// Whether the caller has all of these rights.
    pub(super) fn includes(&self, other: &Rights) -> bool {
        let Rights { role: _, all_stacks, stacks, logs, exec } = other;
        other.role() <= self.rights.role()
            && (!all_stacks || self.rights.all_stacks)
            && stacks.iter().all(|stack| self.sees(Some(stack)))
            && (!logs || self.has(Right::Logs))
            && (!exec || self.has(Right::Exec))
    }
}

/// Whether rights equal those of the node's own socket.
pub fn is_unlimited(rights: &Rights) -> bool {
    rights.role() == AccessRole::Admin && rights.all_stacks
}

/// The rights of the socket that labels ask for.
pub(super) fn socket_rights(labels: &Labels) -> Option<Rights> {
    let SocketRights { deploy, logs, exec } = SOCKET.read(labels)?;
    let role = if deploy { AccessRole::Deploy } else { AccessRole::View };
    let stacks = SOCKET_STACKS.read(labels).unwrap_or_default().0.into_iter().collect();
    Some(Rights { role: role.into(), all_stacks: !labels.contains_key(SOCKET_STACKS.name), stacks, logs, exec })
}
