//! Keeps the last space of managers with full disks for administrators, who need it to remove what has filled them.

use skep_common::Hinted;
use skep_plan::facts::{Hindrance, hindrance};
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
        let is_full = |node: &Node| hindrance(&state, node.id()) == Some(Hindrance::DiskExhausted);
        let full: Vec<_> = state.managers().filter(|node| is_full(node)).filter_map(|node| node.raft_id()).collect();
        if self.raft.is_space_scarce() || needs_unknown_reserves(self.raft.id(), &full, state.managers().count()) {
            return Err(Status::failed_precondition(Hinted::new(
                "the disks of the managers are full, so only administrators can change the swarm",
                "ask an administrator to free space; \"skep status\" names the nodes",
            )));
        }
        Ok(())
    }
}

/// Whether each quorum has a manager with a full disk, and the leader's own reserve does not show how much is left there.
fn needs_unknown_reserves(leader: u64, full: &[u64], managers: usize) -> bool {
    !full.is_empty() && !full.contains(&leader) && 2 * full.len() >= managers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minority_with_full_disks_refuses_no_token() {
        for (full, managers, expected) in
            [(&[][..], 1, false), (&[2], 3, false), (&[2], 2, true), (&[2, 3], 3, true), (&[1, 2, 3], 3, false)]
        {
            assert_eq!(needs_unknown_reserves(1, full, managers), expected, "{full:?} of {managers}");
        }
    }
}
