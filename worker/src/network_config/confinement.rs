//! Which tasks belong to restricted stacks, and what they reach of the nodes. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_common::reach::Destination;
use skep_net_plan::{ConfinedSandbox, Nodes, Protocol, ROUTER_PORTS};
use skep_proto::id::NodeId;
use skep_proto::v1::{MachineAssignment, PortConfig, TaskAssignment};

use crate::assignments::Assignments;

/// `None`: the task is not confined.
pub(super) fn sandbox(assigned: &TaskAssignment) -> Option<ConfinedSandbox> {
    let policy = assigned.policy.as_ref().filter(|policy| policy.restricted)?;
    let reach = policy.reach.iter().filter_map(|text| Destination::parse(text)).collect();
    Some(ConfinedSandbox { reach })
}

pub(super) fn nodes(assignments: &Assignments, own_id: &NodeId) -> Nodes {
    let Some(own) = assignments.machines().find(|machine| machine.node_id == own_id.as_str()) else {
        return Nodes::default();
    };
    let has_router = own.router && assignments.router().is_some();
    let is_stranger = assignments.node().is_some_and(|node| node.stranger_to_routers);
    let mut nodes = Nodes { own_ports: ports(own).collect(), ..Nodes::default() };
    let mut open = BTreeMap::<IpAddr, BTreeSet<_>>::new();
    for machine in assignments.machines() {
        let mut ports: BTreeSet<_> = ports(machine).collect();
        if machine.router && !has_router && is_stranger {
            ports.extend(ROUTER_PORTS.map(|port| (Protocol::Tcp, port)));
        }
        for address in machine.addresses.iter().filter_map(|text| text.parse::<IpAddr>().ok()) {
            // A node that reports the address of another one opens no port there.
            open.entry(address).or_insert_with(|| ports.clone()).retain(|port| ports.contains(port));
            nodes.routers.extend((machine.router && has_router).then_some(address));
        }
    }
    if let Some(address) = assignments.floating().and_then(|floating| floating.address.parse().ok()) {
        // Any node may have it, so no port of a single node is open there.
        open.insert(address, BTreeSet::new());
        nodes.routers.extend(has_router.then_some(address));
    }
    for (address, ports) in open {
        nodes.addresses.insert(address);
        nodes.open_ports.extend(ports.into_iter().map(|(protocol, port)| (address, protocol, port)));
    }
    nodes
}

fn ports(machine: &MachineAssignment) -> impl Iterator<Item = (Protocol, u16)> {
    let port = |config: &PortConfig| {
        Some((skep_engine::protocol(config.protocol()), u16::try_from(config.published_port).ok()?))
    };
    machine.open_ports.iter().filter_map(port)
}
