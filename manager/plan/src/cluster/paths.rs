//! Gives each node its tunnel address, and chooses a relay for each pair of nodes without a direct path.
//!
//! Nodes report the peers that don't answer on the direct path (`netdrv/paths/src/probes.rs`), and keep reporting an
//! unreliable one for a minute. So this step needs no timers: a pair has a relay while one of its nodes reports the
//! other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_domain::defaults;
use skep_domain::nodes::{is_silent, is_unreachable};
use skep_domain::round::dirty::since;
use skep_domain::round::draft::Draft;
use skep_proto::formats;
use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::v1::{Node, NodeChange};
use skep_state::{Baseline, State};

/// For each node, the relay to each other node. All by id.
type Relays<'a> = BTreeMap<&'a str, BTreeMap<String, String>>;

/// Tracks whether the step has to run.
#[derive(Debug, Default)]
pub(crate) struct DirtyPaths {
    /// A state that needed no change.
    pub(crate) settled: Option<Baseline>,
}

pub(crate) fn run(draft: &mut Draft<'_>, dirty: &mut DirtyPaths) {
    let view = draft.state.clone();
    if !has_changed(dirty, &view) {
        return;
    }
    let changes: Vec<NodeChange> = tunnel_numbers(&view).into_iter().chain(relay_changes(&view)).collect();
    if !changes.is_empty() {
        // The managers' log may refuse them.
        dirty.settled = None;
    }
    changes.into_iter().for_each(|change| draft.change_node(change));
}

fn has_changed(dirty: &mut DirtyPaths, view: &State) -> bool {
    let difference = since(&mut dirty.settled, view);
    difference.is_none_or(|difference| !difference.nodes.is_empty() || !difference.node_facts.is_empty())
}

/// The lowest free numbers, for the nodes without one.
fn tunnel_numbers(state: &State) -> Vec<NodeChange> {
    let is_known = state.cluster().is_some_and(|cluster| cluster.wire_version >= formats::TUNNEL_ADDRESSES);
    let new_nodes: Vec<_> = state.nodes().filter(|node| is_known && node.tunnel_number == 0).collect();
    if new_nodes.is_empty() {
        return Vec::new();
    }
    let used: BTreeSet<u32> = state.nodes().map(|node| node.tunnel_number).collect();
    let free = (1..).filter(|number| !used.contains(number));
    let assign = |(node, number): (&Arc<Node>, u32)| NodeChange {
        id: node.id.clone(),
        tunnel_number: Some(number),
        ..NodeChange::default()
    };
    new_nodes.into_iter().zip(free).map(assign).collect()
}

/// The changes from the stored relays to the wanted ones.
fn relay_changes(state: &State) -> Vec<NodeChange> {
    let mut wanted = wanted_relays(state);
    for node in state.indirect_nodes() {
        wanted.entry(&node.id).or_default();
    }
    let change = |(id, mut relays): (&str, BTreeMap<String, String>)| {
        let node = state.node(NodeId::new(id)).filter(|node| node.relays != relays)?;
        for peer in node.relays.keys() {
            // An empty value removes the entry.
            relays.entry(peer.clone()).or_default();
        }
        Some(NodeChange { id: id.to_owned(), relays, ..NodeChange::default() })
    };
    wanted.into_iter().filter_map(change).collect()
}

fn wanted_relays(state: &State) -> Relays<'_> {
    let mut relays = Relays::new();
    if !defaults::is_encrypted(state) {
        return relays;
    }
    let reported = state.all_node_facts().flat_map(|facts| facts.blocked_node_ids.iter().map(|peer| (&facts.id, peer)));
    let stored = state.indirect_nodes().flat_map(|node| node.relays.keys().map(|peer| (&node.id, peer)));
    let pairs: BTreeSet<_> = reported.chain(stored).map(|(one, other)| (one.min(other), one.max(other))).collect();
    for (first_id, second_id) in pairs {
        let Some(relay) = relay_for(state, first_id, second_id) else { continue };
        relays.entry(first_id).or_default().insert(second_id.clone(), relay.clone());
        relays.entry(second_id).or_default().insert(first_id.clone(), relay);
    }
    relays
}

/// The manager that relays between two nodes.
///
/// The current relay stays while it works, and also while no other one would: it may only be restarting.
fn relay_for(state: &State, first_id: &str, second_id: &str) -> Option<String> {
    let up = |id: &str| state.node(NodeId::new(id)).filter(|node| !is_unreachable(node));
    let (first, second) = (up(first_id)?, up(second_id)?);
    let current = state.managers().find(|manager| first.relays.get(&second.id) == Some(&manager.id));
    // A node without a session would not learn of a change, and the other one alone must not switch.
    if is_silent(&first) || is_silent(&second) {
        return current.map(|manager| manager.id.clone());
    }
    if !is_blocked(state, &first, &second) {
        return None;
    }
    let works = |manager: &Node| {
        let reaches = |end: &Node| end.id != manager.id && !is_blocked(state, manager, end);
        !is_unreachable(manager) && reaches(&first) && reaches(&second)
    };
    let mut candidates: Vec<_> = state.managers().filter(|manager| works(manager)).collect();
    // A manager behind NAT usually has little bandwidth, and one without a session does not get new peers.
    candidates.sort_by_key(|manager| (is_silent(manager), manager.is_behind_nat()));
    let chosen = current.filter(|manager| works(manager)).or(candidates.first().copied()).or(current);
    chosen.map(|manager| manager.id.clone())
}

/// Whether one of two nodes reports that their direct path does not work.
fn is_blocked(state: &State, first: &Node, second: &Node) -> bool {
    let reports = |node: &Node, peer: &Node| {
        state.node_facts(NodeFactsId::new(&node.id)).is_some_and(|facts| facts.blocked_node_ids.contains(&peer.id))
    };
    reports(first, second) || reports(second, first)
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{
        Action, Cluster, ClusterSpec, Command, DataPath, ManagerInfo, NodeFacts, NodeState, NodeStatus,
    };

    use super::*;

    fn apply(state: &mut State, actions: Vec<Action>) {
        let index = state.nodes().map(|node| node.meta().version).max().unwrap_or_default() + 1;
        assert_eq!(state.apply(index, &Command { actions, ..Command::default() }).0.refusal, None);
    }

    /// The managers m1 and m2, and the workers a and b.
    fn cluster() -> State {
        let spec = ClusterSpec { data_path: DataPath::Encrypted.into(), ..ClusterSpec::default() };
        let cluster = Cluster { id: "c".into(), spec: Some(spec), wire_version: formats::WIRE, ..Cluster::default() };
        let node = |id: &str| {
            let manager = id.starts_with('m').then(ManagerInfo::default);
            Action::put(Node { id: id.into(), manager, ..Node::default() })
        };
        let mut state = State::default();
        apply(&mut state, vec![Action::put(cluster), node("a"), node("b"), node("m1"), node("m2")]);
        state
    }

    /// Stores a report of `a`, plans, and returns the relay between `a` and `b`.
    fn relay_after_report(state: &mut State, blocked: &[&str]) -> Option<String> {
        let meta = state.node_facts(NodeFactsId::new("a")).and_then(|facts| facts.meta);
        let blocked_node_ids = blocked.iter().map(|id| (*id).to_owned()).collect();
        apply(state, vec![Action::put(NodeFacts { id: "a".into(), meta, blocked_node_ids, ..NodeFacts::default() })]);
        let changes = relay_changes(state);
        apply(state, changes.into_iter().map(Action::new).collect());
        assert_eq!(relay_changes(state), []);
        let [there, back] =
            [("a", "b"), ("b", "a")].map(|(id, to)| state.node(NodeId::new(id))?.relays.get(to).cloned());
        assert_eq!(there, back);
        there
    }

    #[test]
    fn a_relay_is_replaced_only_if_it_fails_and_another_one_works() {
        let mut state = cluster();
        for (blocked, expected) in [
            (&["b", "m1", "m2"][..], None),
            (&["b"], Some("m1")),
            (&["b", "m1"], Some("m2")),
            (&["b"], Some("m2")),
            (&["b", "m1", "m2"], Some("m2")),
            (&[], None),
        ] {
            assert_eq!(relay_after_report(&mut state, blocked).as_deref(), expected, "{blocked:?}");
        }
        assert_eq!(state.indirect_nodes().count(), 0);
    }

    #[test]
    fn a_node_that_is_down_needs_no_relay() {
        let mut state = cluster();
        let status = Some(NodeStatus { state: NodeState::Down.into(), ..NodeStatus::default() });
        apply(&mut state, vec![Action::new(NodeChange { id: "b".into(), status, ..NodeChange::default() })]);
        assert_eq!(relay_after_report(&mut state, &["b"]), None);
    }

    #[test]
    fn the_path_to_a_node_without_a_session_does_not_change() {
        for (before, after, expected) in [(&["b"][..], &[][..], Some("m1")), (&[], &["b"], None)] {
            let mut state = cluster();
            relay_after_report(&mut state, before);
            let status = Some(NodeStatus { state: NodeState::Disconnected.into(), ..NodeStatus::default() });
            apply(&mut state, vec![Action::new(NodeChange { id: "b".into(), status, ..NodeChange::default() })]);
            assert_eq!(relay_after_report(&mut state, after).as_deref(), expected);
        }
    }

    #[test]
    fn nodes_get_the_lowest_free_numbers_once() {
        let mut state = cluster();
        apply(
            &mut state,
            vec![Action::new(NodeChange { id: "b".into(), tunnel_number: Some(2), ..Default::default() })],
        );
        let changes = tunnel_numbers(&state);
        apply(&mut state, changes.into_iter().map(Action::new).collect());
        assert_eq!(state.nodes().map(|node| node.tunnel_number).collect::<Vec<_>>(), [1, 2, 3, 4]);
        assert_eq!(tunnel_numbers(&state), []);
    }
}
