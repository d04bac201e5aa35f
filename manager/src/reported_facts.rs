//! Keeps the newest facts of each node that has a session with this manager, and decides when they go to the leader.
//!
//! Level-triggered: each heartbeat of a node compares its facts with the state. So they also arrive after a lost
//! message, and after older facts have overtaken them. A node that changes its facts too often is not refused: its
//! changes are merged.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use skep_domain::facts;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::NodeFacts;
use skep_state::State;

use crate::node_quota::{self, Quotas};

/// Facts that the state lacks this long after they were forwarded are forwarded again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(3);

/// The facts of this manager's nodes. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReportedFacts {
    nodes: Arc<Mutex<HashMap<OwnedNodeId, LatestFacts>>>,
    /// Not the quotas of other changes: facts must not use up what the statuses of tasks need.
    quotas: Quotas,
}

#[derive(Debug)]
struct LatestFacts {
    facts: Arc<NodeFacts>,
    /// A version of the stored facts that is known to have this content. It saves the comparison.
    stored_as: Option<u64>,
    forwarded_at: Option<Instant>,
}

impl LatestFacts {
    /// Whether the state lacks these facts, and can take them.
    fn is_unstored(&mut self, state: &State) -> bool {
        let version = state.node_facts(self.facts.id()).map(|stored| stored.meta().version);
        if version.is_some() && version == self.stored_as {
            return false;
        }
        let differs = facts::change(state, &self.facts, UnixTime::EPOCH).is_some();
        self.stored_as = version.filter(|_| !differs);
        differs
    }
}

impl ReportedFacts {
    /// Replaces the facts of a node by validated ones.
    pub(crate) fn receive(&self, node_id: &NodeId, facts: NodeFacts) {
        debug_assert_eq!(facts.id, node_id.as_str(), "a node reports the facts of another one");
        let latest = LatestFacts { facts: Arc::new(facts), stored_as: None, forwarded_at: None };
        self.nodes.lock().insert(node_id.to_owned(), latest);
    }

    /// Forgets the facts of a session.
    pub(crate) fn forget(&self, node_id: &NodeId) {
        self.nodes.lock().remove(node_id);
    }

    /// The facts of a node, if they have to be forwarded to the leader now.
    pub(crate) fn take_due(&self, node_id: &NodeId, state: &State, now: Instant) -> Option<Arc<NodeFacts>> {
        let mut nodes = self.nodes.lock();
        let latest = nodes.get_mut(node_id)?;
        if latest.forwarded_at.is_some_and(|at| now < at + REPEAT_INTERVAL) || !latest.is_unstored(state) {
            return None;
        }
        self.quotas.spend(node_id, node_quota::facts(latest.facts.encoded_len()), now).ok()?;
        latest.forwarded_at = Some(now);
        Some(Arc::clone(&latest.facts))
    }

    /// Whether the state lacks the facts of a node, and can take them.
    pub(crate) fn is_pending(&self, node_id: &NodeId, state: &State) -> bool {
        self.nodes.lock().get_mut(node_id).is_some_and(|latest| latest.is_unstored(state))
    }

    /// A copy of the state with the facts that it lacks, only to be read. A manager whose disk is full or hangs can't
    /// store that very fact.
    pub(crate) fn applied_to(&self, state: &State, now: UnixTime) -> State {
        let mut state = state.clone();
        let unstored = |latest: &mut LatestFacts| latest.is_unstored(&state).then(|| Arc::clone(&latest.facts));
        let unstored: Vec<_> = self.nodes.lock().values_mut().filter_map(unstored).collect();
        for reported in unstored {
            if let Some(action) = facts::change(&state, &reported, now) {
                let applied = state.apply_action(u64::MAX, now, &action);
                debug_assert!(applied.is_ok(), "the state refuses the facts of node {}", reported.id);
            }
        }
        state
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::formats::WIRE;
    use skep_proto::v1::{Action, ClockFault, Cluster, Command, Node, NodeFault, node_fault};

    use super::*;

    fn apply(state: &mut State, index: u64, actions: Vec<Action>) {
        assert_eq!(state.apply(index, &Command { actions, ..Command::default() }).0.refusal, None);
    }

    fn cluster() -> State {
        let (mut state, node) = (State::default(), Node { id: "n".into(), ..Node::default() });
        let cluster = Cluster { id: "c".into(), wire_version: WIRE, ..Cluster::default() };
        apply(&mut state, 1, vec![Action::put(cluster), Action::put(node)]);
        state
    }

    fn ahead(ahead_ns: i64) -> NodeFacts {
        let fault = NodeFault { since_ns: 0, kind: Some(node_fault::Kind::Clock(ClockFault { ahead_ns })) };
        NodeFacts { id: "n".into(), faults: vec![fault], ..NodeFacts::default() }
    }

    #[test]
    fn facts_are_forwarded_until_the_state_has_them() {
        let (reported, node, start) = (ReportedFacts::default(), NodeId::new("n"), Instant::now());
        let is_due =
            |state: &State, seconds| reported.take_due(node, state, start + Duration::from_secs(seconds)).is_some();
        let store = |state: &mut State, index, new: NodeFacts| {
            let actions = facts::change(state, &new, UnixTime::EPOCH).into_iter().collect();
            apply(state, index, actions);
        };
        reported.receive(node, ahead(1));
        let mut state = cluster();
        assert_eq!([0, 1, 3].map(|seconds| is_due(&state, seconds)), [true, false, true]);
        assert_eq!(reported.applied_to(&state, UnixTime::EPOCH).all_node_facts().count(), 1);
        store(&mut state, 2, ahead(1));
        assert!(!is_due(&state, 10) && !is_due(&state, 20));
        store(&mut state, 3, ahead(2));
        assert!(is_due(&state, 30), "older facts have overtaken them");
    }

    #[test]
    fn a_flood_of_facts_is_merged_and_the_last_ones_arrive() {
        let (reported, node, state, now) = (ReportedFacts::default(), NodeId::new("n"), cluster(), Instant::now());
        let forwarded = (0..1000).filter(|number| {
            reported.receive(node, ahead(*number));
            reported.take_due(node, &state, now).is_some()
        });
        assert!(forwarded.count() <= 80);
        assert_eq!(reported.take_due(node, &state, now + Duration::from_secs(1)).as_deref(), Some(&ahead(999)));
    }
}
