//! The states of a rollout as Docker's clients and older managers know them.

use crate::v1::{Service, UpdateState, UpdateStatus};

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

impl UpdateStatus {
    /// Converts the status for managers before [`BLOCKED_ROLLOUTS`](crate::formats::BLOCKED_ROLLOUTS). To them, a
    /// blocked rollout is a pause with a time of completion.
    pub fn convert_to_wire_6(&mut self) {
        if self.state() != self.state().for_clients() {
            self.set_state(self.state().for_clients());
            self.completed_ns = self.started_ns.max(1);
        }
    }

    fn convert_from_wire_6(&mut self) {
        let blocked = match self.state() {
            UpdateState::Paused if self.completed_ns != 0 => UpdateState::Blocked,
            UpdateState::RollbackPaused if self.completed_ns != 0 => UpdateState::RollbackBlocked,
            _ => return,
        };
        self.set_state(blocked);
        self.completed_ns = 0;
    }
}

impl Service {
    /// Reverses [`UpdateStatus::convert_to_wire_6`] for the current rollout and for those of the history.
    pub fn convert_from_wire_6(&mut self) {
        let results = self.history.iter_mut().filter_map(|revision| revision.result.as_mut());
        self.update_status.iter_mut().chain(results).for_each(UpdateStatus::convert_from_wire_6);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unfinished_state_survives_wire_version_6() {
        use UpdateState::{Blocked, Paused, RollbackBlocked, RollbackPaused, Updating};
        for state in [Updating, Blocked, Paused, RollbackBlocked, RollbackPaused] {
            let status = UpdateStatus { state: state.into(), started_ns: 5, ..UpdateStatus::default() };
            let mut converted = status.clone();
            converted.convert_to_wire_6();
            assert_eq!(converted.state(), state.for_clients());
            converted.convert_from_wire_6();
            assert_eq!(converted, status);
        }
    }
}
