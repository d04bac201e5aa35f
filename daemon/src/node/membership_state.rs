//! The relation of a node to a swarm.

use std::sync::Arc;

use skep_api::backends::SwarmFacts;
use tokio_util::sync::CancellationToken;

use crate::member::Member;

/// Whether a node takes part in a swarm, or why it does not.
#[derive(Default)]
pub(super) enum MembershipState {
    /// The node is in no swarm, or its member is about to start.
    #[default]
    Outside,
    Joining(PendingJoin),
    /// The keys of this manager are encrypted on disk, and it has not received the unlock key since the daemon started.
    Locked,
    Member(Arc<Member>),
    /// The node can't take part in its swarm. `info` shows this reason.
    Failed(String),
}

/// A join that has found no manager yet.
pub(super) struct PendingJoin {
    pub(super) facts: SwarmFacts,
    pub(super) cancel: CancellationToken,
}

impl MembershipState {
    pub(super) fn member(&self) -> Option<Arc<Member>> {
        if let Self::Member(member) = self { Some(Arc::clone(member)) } else { None }
    }

    /// Removes a pending join. Any other state stays.
    pub(super) fn take_join(&mut self) -> Option<PendingJoin> {
        match std::mem::take(self) {
            Self::Joining(join) => Some(join),
            other => {
                *self = other;
                None
            }
        }
    }
}
