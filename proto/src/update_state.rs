//! The states of a rollout as Docker's clients know them.

use crate::v1::UpdateState;

impl UpdateState {
    /// The state that Docker's API shows. It has no state for a rollout that waits for nodes.
    #[must_use]
    pub fn for_clients(self) -> Self {
        match self {
            Self::Blocked => Self::Paused,
            Self::RollbackBlocked => Self::RollbackPaused,
            state => state,
        }
    }
}
