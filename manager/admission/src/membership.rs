//! Decisions for the calls with which a node joins the swarm, leaves it, or is removed.

use std::net::IpAddr;
use std::sync::Arc;

use skep_common::Hinted;
use skep_common::tunnel::is_tunnel_address;
use skep_domain::defaults;
use skep_domain::nodes::{is_silent, node_state};
use skep_proto::id::NodeId;
use skep_proto::v1::{Action, Node, NodeChange, NodeState, Task, TaskChange, TaskState};
use skep_state::State;

/// Why a new node, which connects from `source`, can't have this data path address. `None`: it can.
///
/// A machine that joins again finds its former node at its address. That node is down, or the machine connects from
/// this address, or from the one that the former node connected from.
pub fn address_refusal(state: &State, address: IpAddr, source: Option<IpAddr>) -> Option<Hinted> {
    let is_source = |other: IpAddr| source.is_some_and(|source| source.to_canonical() == other.to_canonical());
    let is_owner = |node: &&Arc<Node>| {
        node_state(node) != NodeState::Down
            && !is_source(address)
            && !node.status().address.parse().is_ok_and(is_source)
    };
    let text = address.to_string();
    let problem = match address_owners(state, &text).find(is_owner) {
        _ if is_tunnel_address(address) => "240.0.0.0/8 is reserved for the tunnel between nodes".to_owned(),
        Some(owner) => format!("node {} already uses it", owner.name()),
        None => family_conflict(state, address)?,
    };
    let message = format!("this node can't have the data path address {address}: {problem}");
    Some(Hinted::new(message, "choose another address of this machine with --data-path-addr"))
}

/// The nodes that a data path address identifies. With the encrypted data path it identifies none: packets go to
/// tunnel addresses, and nodes in different private networks may have the same one.
pub fn address_owners<'a>(state: &'a State, address: &str) -> impl Iterator<Item = &'a Arc<Node>> {
    let is_plain = !defaults::is_encrypted(state);
    state.nodes_at(address).filter(move |_| is_plain)
}

/// Explains that a data path address is not of the swarm's family, which is that of the oldest manager.
pub fn family_conflict(state: &State, address: IpAddr) -> Option<String> {
    let oldest = state.managers().min_by_key(|manager| manager.meta().created_ns)?;
    let other: IpAddr = oldest.description().data_path_address.parse().ok()?;
    (other.is_ipv4() != address.is_ipv4())
        .then(|| format!("node {} has {other}, and overlay networks can't mix IPv4 and IPv6", oldest.name()))
}

/// The actions that take the tasks of a departing node out of the balancers, after which the planner stops them. The
/// node is drained, so that their successors go elsewhere. Empty: no task that may answer requests is left to wait for.
pub fn departure(state: &State, node_id: &NodeId) -> Vec<Action> {
    if state.node(node_id).is_none_or(|node| node_state(&node) != NodeState::Ready || is_silent(&node)) {
        return Vec::new();
    }
    let may_answer = |task: &&Arc<Task>| {
        task.observed() == TaskState::Running
            && !task.networks.is_empty()
            && state.service(task.service_id()).is_some_and(|service| !service.is_hidden())
    };
    let deregister =
        |task: &Arc<Task>| Action::new(TaskChange { id: task.id.clone(), deregister: true, ..TaskChange::default() });
    let mut actions: Vec<Action> = state.tasks_of_node(node_id).filter(may_answer).map(deregister).collect();
    if !actions.is_empty() {
        actions.push(Action::new(NodeChange { id: node_id.to_string(), drain: true, ..NodeChange::default() }));
    }
    actions
}
