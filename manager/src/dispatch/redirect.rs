//! Spreads the sessions of a large cluster over the followers. Otherwise all nodes would stay with the manager in their
//! join command, which is usually the leader. Open sessions never move, because a new one repeats all assignments and
//! ends the node's log streams.

use rand::seq::IndexedRandom as _;
use skep_plan::assignment;
use skep_proto::v1::{Node, NodeState};
use skep_state::State;

use crate::control::Control;
use crate::raft::Member;

/// The address of the manager that should have a node's next session. `None`: this one, which has `sessions` already.
pub(super) fn target(control: &Control, state: &State, node: &Node, sessions: usize) -> Option<String> {
    if assignment::is_small(state) || node.manager.is_some() {
        return None;
    }
    let raft = &control.raft;
    let leads = raft.leadership().borrow().is_self;
    // A redirect costs a second handshake, and the followers would not answer in time.
    if leads && control.liveness.is_overloaded() {
        return None;
    }
    let is_candidate = |member: &Member| {
        let is_behind_nat = skep_common::tunnel::socket_address(&member.address).is_some();
        member.voter
            && !member.leader
            && !is_behind_nat
            && member.id != raft.id()
            && (!leads || raft.is_reachable(member.id))
    };
    let others: Vec<Member> = raft.members().into_iter().filter(is_candidate).collect();
    let load = SessionLoad { leads, sessions, nodes: state.node_count(), other_followers: others.len() };
    let target = others.choose(&mut rand::rng()).filter(|_| load.redirects(node.status().state()))?;
    Some(target.address.clone())
}

/// What a manager knows about its share of the sessions.
struct SessionLoad {
    leads: bool,
    sessions: usize,
    nodes: usize,
    other_followers: usize,
}

impl SessionLoad {
    fn redirects(&self, node: NodeState) -> bool {
        if self.leads {
            // A single follower would get all sessions.
            return self.other_followers > 1;
        }
        // A follower does not know which managers work, and a node that had a session may have lost it with one of
        // them.
        node == NodeState::Unknown && self.sessions > self.nodes / (self.other_followers + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_redirects_only_new_nodes_beyond_its_share() {
        for (sessions, other_followers, node, expected) in [
            (50, 1, NodeState::Unknown, false),
            (51, 1, NodeState::Unknown, true),
            (26, 3, NodeState::Unknown, true),
            (99, 0, NodeState::Unknown, false),
            (99, 1, NodeState::Ready, false),
            (99, 1, NodeState::Down, false),
        ] {
            let load = SessionLoad { leads: false, sessions, nodes: 100, other_followers };
            assert_eq!(load.redirects(node), expected, "{sessions} sessions, {other_followers} others, {node:?}");
        }
    }
}
