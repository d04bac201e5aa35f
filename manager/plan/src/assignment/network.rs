//! Assignments that all nodes on a network receive: the network, its nodes, services and endpoints.

use prost::Message;
use prost::bytes::Bytes;
use skep_common::template;
use skep_domain::allocate::is_mesh;
use skep_domain::defaults;
use skep_domain::nodes::is_unreachable;
use skep_proto::id::{NetworkId, NodeId};
use skep_proto::v1::{
    Assignment, AssignmentKey, Network, NetworkAssignment, NetworkChange, NetworkPeer, Node, PortConfig,
    ReplacementCause, Service, ServiceAssignment, ServiceEndpoint, Task, assignment::Kind,
};
use skep_state::{Owner, State};

use super::tunnel::vtep;

/// Maximum size in bytes of a part of a change, unless a single item is larger. Much less than the maximum message
/// size.
const PART_SIZE: usize = 1 << 20;

/// How much of a network a node receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Everything.
    Whole,
    /// The ingress network without the nodes that have no task on it. Two such nodes never exchange a packet there, and
    /// in a large cluster, all pairs of nodes are too many.
    Entry,
}

impl Scope {
    pub(super) fn of(state: &State, network_id: &NetworkId, node_id: &NodeId) -> Self {
        if is_divided(state, network_id) && !state.is_host(network_id, node_id) { Self::Entry } else { Self::Whole }
    }
}

/// Whether nodes may receive this network as [`Scope::Entry`].
pub(super) fn is_divided(state: &State, network_id: &NetworkId) -> bool {
    !super::is_small(state) && state.ingress().is_some_and(|ingress| ingress.id() == network_id)
}

/// All assignments of a network. The network itself comes first. Empty if the network does not exist.
pub fn items(state: &State, network_id: &NetworkId) -> Vec<Assignment> {
    items_in(state, network_id, Scope::Whole)
}

fn items_in(state: &State, network_id: &NetworkId, scope: Scope) -> Vec<Assignment> {
    let Some(found) = state.network(network_id) else { return Vec::new() };
    let services = state.services().filter_map(|stored| service(state, stored, network_id));
    // All nodes and running tasks on the network own an address there.
    let holders = state.addresses_of(network_id).filter_map(|(_, owner)| match owner {
        Owner::Node(id) if scope == Scope::Entry && !state.is_host(network_id, id) => None,
        Owner::Node(id) => peer(state, state.node(id)?.as_ref(), network_id),
        Owner::Task(id) => {
            let task = state.task(id)?;
            debug_assert!(!task.observed().is_terminal(), "task {id} has ended, and still owns an address");
            endpoint(state, &task, network_id)
        }
        Owner::Service(_) => None,
    });
    let kinds = std::iter::once(network(&found)).chain(services).chain(holders);
    kinds.map(|kind| Assignment { kind: Some(kind) }).collect()
}

/// The assignments of a network as encoded `NetworkChange` messages.
pub fn encoded(state: &State, network_id: &NetworkId, scope: Scope) -> Vec<Bytes> {
    encode(network_id, true, items_in(state, network_id, scope), Vec::new())
}

/// Encodes a change of a network. Large changes are split into several messages.
pub(super) fn encode(
    network_id: &NetworkId,
    complete: bool,
    put: Vec<Assignment>,
    remove: Vec<AssignmentKey>,
) -> Vec<Bytes> {
    let next = || NetworkChange { network_id: network_id.to_string(), ..NetworkChange::default() };
    let mut pieces = Vec::new();
    let mut piece = NetworkChange { complete, remove, ..next() };
    let mut size = 0;
    for item in put {
        let len = item.encoded_len();
        if size > 0 && size + len > PART_SIZE {
            pieces.push(std::mem::replace(&mut piece, next()).encode_to_vec().into());
            size = 0;
        }
        size += len;
        piece.put.push(item);
    }
    pieces.push(piece.encode_to_vec().into());
    pieces
}

pub(super) fn network(network: &Network) -> Kind {
    let spec = network.spec();
    Kind::Network(NetworkAssignment {
        id: network.id.clone(),
        name: network.name().to_owned(),
        vni: network.vni,
        subnet: network.subnet.clone(),
        more_subnets: subnets_with_gateways(network),
        ingress: spec.ingress,
        internal: spec.internal,
        ipv6: network.ipv6.clone(),
        driver_options: spec.driver().options.clone(),
    })
}

/// All subnets of a network with several subnets, each with the address of its gateway.
fn subnets_with_gateways(network: &Network) -> Vec<String> {
    let length = network.subnet.rsplit_once('/').map(|(_, length)| length).filter(|_| !network.more_subnets.is_empty());
    let first = length.map(|length| format!("{}/{length}", network.gateway));
    first.into_iter().chain(network.more_subnets.iter().cloned()).collect()
}

/// The assignment for a node, if it is on the network.
pub(super) fn peer(state: &State, node: &Node, network_id: &NetworkId) -> Option<Kind> {
    let attachment = node.attachments.iter().find(|attachment| attachment.network_id() == network_id)?;
    Some(Kind::Peer(NetworkPeer {
        node_id: node.id.clone(),
        vtep: vtep(state, node),
        endpoint: if defaults::is_encrypted(state) {
            node.description().data_path_address.clone()
        } else {
            String::new()
        },
        balancer: attachment.address.clone(),
        tunnel_key: node.description().tunnel_key.clone(),
        path_mtu: node.description().path_mtu,
        lost: is_unreachable(node),
    }))
}

/// The assignment for a service, if it is on the network.
pub(super) fn service(state: &State, service: &Service, network_id: &NetworkId) -> Option<Kind> {
    let endpoint = service.endpoint();
    let virtual_ip = endpoint
        .virtual_ips
        .iter()
        .find(|virtual_ip| virtual_ip.network_id() == network_id)
        .filter(|_| service.one_off().is_none())?;

    // Another service may already have the name and the ports of a service that is being removed. Open connections
    // continue.
    let named = !service.removing;
    let attached =
        service.spec().task().networks.iter().find(|network| network.target() == network_id).filter(|_| named);
    let ports = endpoint.ports.iter().filter(|port| named && is_mesh(port)).cloned();
    let (bound_ports, ports) = ports.partition(PortConfig::is_bound);
    Some(Kind::Service(ServiceAssignment {
        id: service.id.clone(),
        name: if named { service.name().to_owned() } else { String::new() },
        virtual_ip: virtual_ip.address.clone(),
        ports,
        bound_ports,
        aliases: attached.map(|attachment| attachment.aliases.clone()).unwrap_or_default(),
        groups: state.settings(service).groups.iter().cloned().collect(),
    }))
}

/// The assignment for the endpoint of a task, if the task is on a node and on the network.
pub(super) fn endpoint(state: &State, task: &Task, network_id: &NetworkId) -> Option<Kind> {
    let attached = task
        .networks
        .iter()
        .find(|network| network.network_id() == network_id)
        .filter(|network| task.occupies_node() && !network.inherited)?;
    let ready = task.is_ready() && !state.node_of(task).is_some_and(|node| is_unreachable(&node));
    debug_assert!(
        !ready || task.deregistered_version == 0,
        "task {} is deregistered, and would still get traffic",
        task.id
    );
    let is_ingress = state.ingress().is_some_and(|ingress| ingress.id() == network_id);
    let is_routed = is_ingress && task.http_port.is_some();
    let is_update = task.replaces().cause() == ReplacementCause::Update;
    let endpoint = ServiceEndpoint {
        task_id: task.id.clone(),
        service_id: task.service_id.clone(),
        name: task.name.clone(),
        node_id: task.node_id.clone(),
        vtep: state.node_of(task).map(|node| vtep(state, &node)).unwrap_or_default(),
        address: attached.address.clone(),
        ipv6_address: attached.ipv6_address.clone(),
        ready,
        traffic_state: skep_domain::verification::traffic_state(task).into(),
        http_port: task
            .http_port
            .filter(|_| is_ingress)
            .map(|port| if port == 0 { task.status().http_port } else { port }),
        http_listeners: task.http_listeners.clone().filter(|_| is_ingress),
        spec_version: if is_routed { task.spec_version } else { 0 },
        replaced_task_id: if is_routed && is_update { task.replaces().task_id.clone() } else { String::new() },
        // The predecessor of a prepared task may have the same name, and only that one answers.
        hostname: hostname(state, task).filter(|_| !task.is_prepared() && !task.withdrawn).unwrap_or_default(),
    };
    // A one-off task counts as its service for the lists of callers, and nobody finds it.
    Some(Kind::Endpoint(match task.job.then(|| state.spec_of(task)?.one_off.clone()).flatten() {
        Some(of) => ServiceEndpoint { service_id: of.service_id, name: String::new(), ready: false, ..endpoint },
        None => endpoint,
    }))
}

/// The host name that a service gives its task. Other containers find the task by it, such as members of a cluster.
fn hostname(state: &State, task: &Task) -> Option<String> {
    let spec = state.spec_of(task)?;
    let text = spec.container.as_ref().map(|container| &container.hostname).filter(|text| !text.is_empty())?;
    let (service, node) = (state.service(task.service_id())?, state.node_of(task)?);
    let of_service = (service.name(), service.labels());
    let value = |field: &_| skep_proto::placeholder(field, task, of_service, node.description());
    template::expand(text, value).ok().map(std::borrow::Cow::into_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_change_is_split_into_messages() {
        let endpoint = |number: usize| {
            let endpoint =
                ServiceEndpoint { task_id: number.to_string(), name: "x".repeat(1000), ..Default::default() };
            Assignment { kind: Some(Kind::Endpoint(endpoint)) }
        };
        let put: Vec<_> = (0..3000).map(endpoint).collect();
        let remove = vec![AssignmentKey { kind: 7, id: "gone".into() }];
        let pieces = encode(NetworkId::new("n"), true, put.clone(), remove.clone());
        assert_eq!(pieces.len(), 3);
        assert!(pieces.iter().all(|piece| piece.len() < PART_SIZE + PART_SIZE / 10));
        let decoded: Vec<_> = pieces.into_iter().filter_map(|piece| NetworkChange::decode(piece).ok()).collect();
        assert!(decoded.iter().all(|piece| piece.network_id == "n"));
        assert_eq!(decoded.iter().map(|piece| piece.complete).collect::<Vec<_>>(), [true, false, false]);
        assert_eq!(decoded[0].remove, remove);
        assert_eq!(decoded.into_iter().flat_map(|piece| piece.put).collect::<Vec<_>>(), put);
    }
}
