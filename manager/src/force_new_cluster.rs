//! Changes of the replicated state after `--force-new-cluster`: this node becomes the only manager. Pure.
//!
//! The other managers become workers and keep their labels and tasks. They can be promoted again.

use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, ManagerInfo, Node, NodeChange, Role};
use skep_state::State;

/// The actions that make this node the only manager. Empty if the state is correct.
pub(crate) fn sole_manager(state: &State, node_id: &NodeId, raft_id: u64, address: &str, now: UnixTime) -> Vec<Action> {
    // This node first, because the state refuses to remove the last manager.
    let own = state.node(node_id).into_iter().flat_map(|node| make_manager(&node, raft_id, address));
    let others = state.nodes().filter(|node| node.id() != node_id).flat_map(|node| make_worker(node));
    raise_generations(state, node_id, raft_id, now).into_iter().chain(own).chain(others).collect()
}

/// Raises the generations: nodes may have newer ones from the lost managers, and they refuse older ones. If the state
/// has this manager's new Raft id, this was done before.
fn raise_generations(state: &State, node_id: &NodeId, raft_id: u64, now: UnixTime) -> Option<Action> {
    let is_done = state.node(node_id).is_some_and(|node| node.raft_id() == Some(raft_id));
    let mut cluster = state.cluster().filter(|_| !is_done)?.as_ref().clone();
    cluster.raise_generations(now);
    cluster.restored = false;
    Some(Action::put(cluster))
}

fn make_manager(node: &Node, raft_id: u64, address: &str) -> Vec<Action> {
    let is_listed =
        node.manager.as_ref().is_some_and(|manager| manager.raft_id == raft_id && manager.address == address);
    let mut actions = set_role(node, Role::Manager);
    if !is_listed {
        let manager = ManagerInfo { raft_id, address: address.to_owned(), ..ManagerInfo::default() };
        actions.push(Action::new(NodeChange { id: node.id.clone(), manager: Some(manager), ..NodeChange::default() }));
    }
    actions
}

fn make_worker(node: &Node) -> Vec<Action> {
    let mut actions = set_role(node, Role::Worker);
    if node.manager.is_some() {
        actions.push(Action::new(NodeChange { id: node.id.clone(), clear_manager: true, ..NodeChange::default() }));
    }
    actions
}

fn set_role(node: &Node, role: Role) -> Vec<Action> {
    let spec = node.spec.clone().unwrap_or_default();
    if spec.role() == role {
        return Vec::new();
    }
    let mut next = node.clone();
    next.spec.get_or_insert_default().role = role.into();
    vec![Action::put(next)]
}

#[cfg(test)]
mod tests {
    use skep_proto::generations::GENERATION_OFFSET;
    use skep_proto::v1::{Cluster, Command, NodeSpec};

    use super::*;

    fn node(id: &str, role: Role, raft_id: u64) -> Action {
        let manager = ManagerInfo { raft_id, address: format!("{id}:2377"), ..ManagerInfo::default() };
        Action::put(Node {
            id: id.into(),
            spec: Some(NodeSpec { role: role.into(), ..NodeSpec::default() }),
            manager: (raft_id != 0).then_some(manager),
            ..Node::default()
        })
    }

    #[test]
    fn force_new_cluster_leaves_one_manager_and_can_be_repeated() {
        let mut state = State::default();
        let actions = vec![
            Action::put(Cluster { id: "c".into(), ..Cluster::default() }),
            node("a", Role::Manager, 1),
            node("b", Role::Manager, 2),
            // "c" was demoted and is still in the Raft group; "d" was promoted and is not in it yet.
            node("c", Role::Worker, 3),
            node("d", Role::Manager, 0),
            node("w", Role::Worker, 0),
        ];
        let _ = state.apply(1, &Command { actions, ..Command::default() });
        let actions = sole_manager(&state, NodeId::new("a"), 7, "new:2377", UnixTime::EPOCH);
        let (reply, _) = state.apply(2, &Command { actions, ..Command::default() });
        assert_eq!(reply.refusal, None);
        let shown: Vec<_> = state
            .nodes()
            .map(|node| {
                let manager = node.manager.as_ref().map(|manager| (manager.raft_id, manager.address.as_str()));
                (node.id.as_str(), node.spec.clone().unwrap_or_default().role(), manager)
            })
            .collect();
        let expected = [
            ("a", Role::Manager, Some((7, "new:2377"))),
            ("b", Role::Worker, None),
            ("c", Role::Worker, None),
            ("d", Role::Worker, None),
            ("w", Role::Worker, None),
        ];
        assert_eq!(shown, expected);
        let base = |state: &State| state.cluster().map(|cluster| cluster.generation_base);
        assert_eq!(base(&state), Some(GENERATION_OFFSET));
        assert_eq!(sole_manager(&state, NodeId::new("a"), 7, "new:2377", UnixTime::EPOCH), Vec::new());
        // Forcing a new cluster again raises the generations again. Of two clusters with the same state, the later one
        // has higher ones.
        let base_at = |state: &State, seconds: i64| {
            let (mut state, now_ns) = (state.clone(), seconds * 1_000_000_000);
            let actions = sole_manager(&state, NodeId::new("a"), 8, "new:2377", UnixTime::from_ns(now_ns));
            let _ = state.apply(3, &Command { actions, ..Command::default() });
            base(&state).unwrap_or_default()
        };
        assert_eq!(base_at(&state, 0), 2 * GENERATION_OFFSET);
        let (earlier, later) = (base_at(&state, 1_800_000_000), base_at(&state, 1_800_000_010));
        assert!(earlier > 2 * GENERATION_OFFSET && later - earlier > 1_000_000_000, "{earlier} {later}");
    }
}
