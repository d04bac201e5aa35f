//! Keeps the last space of managers with full disks for administrators, who need it to remove what has filled them.

use skep_common::Hinted;
use skep_domain::facts::{Taint, taint};
use skep_proto::v1::Node;
use tonic::Status;

use super::{Call, Control};

impl Control {
    /// Refuses the change of a caller with limited rights, if it could use up the log's reserve on a quorum.
    pub(super) fn require_space(&self, call: &Call) -> Result<(), Status> {
        if call.rights.is_none() {
            return Ok(());
        }
        let state = self.store.view().state;
        let is_full = |node: &Node| taint(&state, node.id()) == Some(Taint::DiskExhausted);
        let full = state.managers().filter(|node| is_full(node)).count();
        if self.raft.is_space_scarce() || needs_unknown_reserves(full, state.managers().count()) {
            return Err(Status::failed_precondition(Hinted::new(
                "the disks of the managers are full, so only administrators can change the swarm",
                "ask an administrator to free space; \"skep status\" names the nodes",
            )));
        }
        Ok(())
    }
}

/// Whether each quorum has a manager with a full disk. The leader knows only its own reserve.
fn needs_unknown_reserves(full: usize, managers: usize) -> bool {
    managers > 1 && 2 * full >= managers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minority_with_full_disks_refuses_no_token() {
        for (full, managers, expected) in [(1, 1, false), (1, 3, false), (1, 2, true), (2, 3, true)] {
            assert_eq!(needs_unknown_reserves(full, managers), expected, "{full} of {managers}");
        }
    }
}
