//! Decides from which managers this one accepts Raft calls. Pure. The service calls it for every request, after
//! [`crate::Authorizer`] has checked the certificate.
//!
//! The certificate of a removed manager stays valid for some time. A removed manager must neither disturb elections nor
//! replace the log. But the leader may be unknown to this manager, if it was added in an entry that this manager lacks.
//! Such a leader differs from a removed manager: its log is longer than ours, because it contains the entry that made
//! it a member. Calls of an unknown leader are accepted only if this manager has no other leader.

use crate::types::{LogId, Membership, Vote};

/// The state of this manager when it receives a call.
pub(crate) struct LocalState<'a> {
    /// This node's Raft id.
    pub(crate) me: u64,
    /// The newest membership in the log. During a change, it contains the old and the new members.
    pub(crate) membership: &'a Membership,
    /// The last entry of the log.
    pub(crate) last: Option<LogId>,
    /// The leader that this node follows or has voted for.
    pub(crate) vote: Option<Vote>,
    /// This node has a leader that is alive.
    pub(crate) has_leader: bool,
}

impl LocalState<'_> {
    /// Whether the node is a member, as far as this node knows.
    pub(crate) fn is_member(&self, id: u64) -> bool {
        self.membership.get_node(&id).is_some()
    }

    /// Whether to accept calls of a candidate or leader. `last` is the last entry that it claims to have.
    pub(crate) fn accepts(&self, id: u64, last: Option<LogId>) -> bool {
        // A new manager accepts the leader that adds it.
        let is_new = self.last.is_none();
        let is_followed = self.vote.is_some_and(|vote| vote.leader_id.node_id == id);
        // The log of the only voter contains all changes of members.
        let is_only_voter = self.membership.voter_ids().all(|voter| voter == self.me);
        let is_behind = !self.has_leader && !is_only_voter && last > self.last;
        is_new || is_followed || is_behind || self.is_member(id)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::types::{LeaderId, Node};

    fn id(term: u64, index: u64) -> Option<LogId> {
        Some(LogId { leader_id: LeaderId { term, node_id: 1 }, index })
    }

    fn membership(configs: &[&[u64]]) -> Membership {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, Node> = configs.iter().flatten().map(|id| (*id, Node::new("a:1"))).collect();
        Membership::new(configs, nodes).unwrap()
    }

    #[test]
    fn calls_of_an_unknown_leader_are_accepted_only_if_this_log_is_behind() {
        let settled = membership(&[&[1, 2, 3]]);
        let joint = membership(&[&[1, 2, 3], &[1, 2, 4]]);
        let alone = membership(&[&[2]]);
        let voted = |node| Some(Vote::new(5, node));
        // Membership, has a leader, last entry, vote, caller, the caller's last entry, accepted.
        let table = [
            (&settled, true, id(5, 10), voted(1), 3, id(5, 10), true),
            (&joint, true, id(5, 10), voted(1), 3, id(5, 10), true),
            (&joint, true, id(5, 10), voted(1), 4, id(5, 10), true),
            // A removed manager: its log is not longer than ours.
            (&settled, true, id(5, 10), voted(1), 9, id(5, 10), false),
            (&settled, false, id(5, 10), voted(1), 9, id(5, 10), false),
            (&settled, false, id(5, 10), voted(1), 9, id(4, 99), false),
            (&settled, false, id(5, 10), voted(1), 9, None, false),
            // An unknown manager with a longer log: accepted only without another leader.
            (&settled, true, id(5, 10), voted(1), 9, id(6, 12), false),
            (&settled, false, id(5, 10), voted(1), 9, id(6, 12), true),
            (&alone, false, id(5, 10), voted(2), 9, id(6, 12), false),
            // An unknown leader that this node follows already.
            (&settled, true, id(5, 10), voted(9), 9, id(5, 10), true),
            (&Membership::default(), false, None, None, 9, None, true),
        ];
        for (row, (membership, has_leader, last, vote, caller, callers_last, accepted)) in table.into_iter().enumerate()
        {
            let state = LocalState { me: 2, membership, last, vote, has_leader };
            assert_eq!(state.accepts(caller, callers_last), accepted, "row {row}");
        }
    }
}
