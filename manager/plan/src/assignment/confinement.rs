//! What a node needs to keep confined containers away from all nodes: the policy of each task's stack, and the
//! addresses of the nodes. Only managers, which run builds, and nodes with such a task receive the addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use skep_domain::nodes::addresses;
use skep_domain::routing::{self, record};
use skep_proto::id::{NodeId, StackGrantsId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{Assignment, GrantKind, MachineAssignment, Node, PortConfig, StackGrants, StackPolicy, Task};
use skep_state::State;

use super::tasks;

fn grants(state: &State, task: &Task) -> Option<Arc<StackGrants>> {
    let Some(service) = state.service(task.service_id()) else {
        // The task may still run, and its stack is not known any more.
        return Some(Arc::new(StackGrants { restricted: true, ..StackGrants::default() }));
    };
    state.stack_grants(StackGrantsId::new(service.spec().annotations().stack()?))
}

/// `None`: the task's stack has no grants, quotas or tokens.
pub(super) fn policy(state: &State, task: &Task) -> Option<StackPolicy> {
    let grants = grants(state, task)?;
    let reach = grants.grants.iter().filter(|grant| grant.kind() == GrantKind::Reach);
    Some(StackPolicy {
        stack: grants.id.clone(),
        restricted: grants.restricted,
        quotas: grants.quotas.clone(),
        reach: reach.map(|grant| grant.value.clone()).collect(),
    })
}

pub(super) fn is_confined(state: &State, task: &Task) -> bool {
    is_in_use(state) && grants(state, task).is_some_and(|grants| grants.restricted)
}

/// Whether any task may be confined.
pub(super) fn is_in_use(state: &State) -> bool {
    state.all_stack_grants().any(|grants| grants.restricted)
}

/// Whether a node receives the [`machine`] of each node.
pub(super) fn needs_machines(state: &State, node_id: &NodeId) -> bool {
    let has_task = || is_in_use(state) && tasks::assigned_tasks(state, node_id).any(|task| is_confined(state, task));
    state.node(node_id).is_some_and(|node| node.manager.is_some() || has_task())
}

pub(super) fn machines(state: &State) -> impl Iterator<Item = Assignment> {
    state.nodes().map(|node| machine(state, node))
}

pub(super) fn machine(state: &State, node: &Node) -> Assignment {
    let ports = state.tasks_of_node(node.id()).filter(|task| task.occupies_node()).flat_map(|task| &task.host_ports);
    let (open, limited): (Vec<_>, Vec<_>) = ports.partition(|port| port.sources.is_empty() && !port.is_bound());
    let open = open.into_iter().filter(|port| limited.iter().all(|other| other.published() != port.published()));
    let open: BTreeSet<_> = open.map(|port| (port.protocol, port.published_port)).collect();
    let port = |(protocol, published_port)| PortConfig { protocol, published_port, ..PortConfig::default() };
    // Another program may have the router's ports.
    let has_fault = routing::router_fails_since(state, node.id()).is_some();
    let machine = MachineAssignment {
        node_id: node.id.clone(),
        addresses: addresses(node).iter().map(IpAddr::to_string).collect(),
        open_ports: open.into_iter().map(port).collect(),
        router: routing::runs_router(state, node) && !has_fault,
    };
    Assignment { kind: Some(Kind::Machine(machine)) }
}

/// Whether there are routers, and none gives the addresses of a node more than it gives a stranger.
pub(super) fn is_untrusted_by_routers(state: &State, node: &Node) -> bool {
    let routed: Vec<_> =
        state.services().filter(|service| !service.removing).filter_map(|service| service.spec().http()).collect();
    let settings = record::stored(state);
    let proxies = settings.settings().router().trusted_proxies.iter().filter_map(|range| range.parse::<IpNet>().ok());
    let mut trusted = routed.iter().flat_map(|http| &http.allow_from).flatten().copied().chain(proxies);
    let own = addresses(node);
    routed.iter().any(|http| http.addresses().next().is_some())
        && !trusted.any(|range| own.iter().any(|address| range.contains(address)))
}
