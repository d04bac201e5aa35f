//! Computes the desired network configuration of this node from its assignments. Pure; `skep-netdrv` applies the result
//! to the kernel.
//!
//! Only networks, services and sandboxes with changed assignments are computed again. Successive results share the
//! others, so the network driver can compare pointers.

mod confinement;
mod groups;
mod tunnel;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use skep_common::labels;
use skep_net_plan::{
    Attachment, BoundPort, Callers, Desired, Endpoint, HostPort, Ipv4Net, Ipv6, Naming, Network, NodePort, Overlay,
    Peer, Protocol, PublishedPort, RouterAccess, Sandbox, Service, ServiceNetwork, Sources, Tunnel, Underlay, Upstream,
};
use skep_proto::id::{NodeId, OwnedNetworkId, OwnedNodeId, OwnedServiceId, OwnedTaskId, ServiceId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{
    self, Assignment, AssignmentKind, NetworkAssignment, PublishMode, ServiceEndpoint, TaskAssignment, TaskState,
};

use crate::assignments::Assignments;
use crate::attachments::container_of;
use crate::translate::container::on_host_network;
use groups::{ById, Groups, ServiceGroup};

/// The settings of the node itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalNode {
    /// The node's id in its swarm.
    pub node_id: OwnedNodeId,
    /// The data-path address, port and MTU for VXLAN.
    pub underlay: Underlay,
    /// Subnet of the gateway bridge.
    pub gateway: Ipv4Net,
}

/// The sandboxes of tasks, each with the assignment that it was computed from.
type Sandboxes = BTreeMap<OwnedTaskId, (Arc<Assignment>, Arc<Sandbox>)>;

/// An IPv6 address that a user chose for the endpoint with an IPv4 address.
#[derive(Debug)]
struct ChosenAddress {
    network: OwnedNetworkId,
    ipv4: Ipv4Addr,
    ipv6: Ipv6Addr,
}

/// How this node sends the packets of overlay networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DataPath {
    /// From this data-path address.
    Plain(IpAddr),
    /// From this tunnel address. Without one, the node can use no overlay network.
    Encrypted(Option<IpAddr>),
}

impl DataPath {
    fn of(node: Option<&v1::NodeAssignment>, local: &LocalNode) -> Self {
        match node.and_then(|node| node.tunnel.as_ref()) {
            Some(tunnel) => Self::Encrypted(tunnel.address.parse().ok()),
            None => Self::Plain(local.underlay.address),
        }
    }

    fn vtep(self) -> Option<IpAddr> {
        match self {
            Self::Plain(address) => Some(address),
            Self::Encrypted(address) => address,
        }
    }
}

/// Computes the desired network configuration for successive sets of assignments.
#[derive(Debug)]
pub struct ConfigBuilder {
    facts: LocalNode,
    groups: Groups,
    /// The node's own assignment, from which `data_path` and `tunnel` were computed.
    node: Option<v1::NodeAssignment>,
    data_path: DataPath,
    tunnel: Option<Arc<Tunnel>>,
    /// `None`: the network's assignment is invalid.
    networks: BTreeMap<OwnedNetworkId, Option<Arc<Network>>>,
    /// By id, in the form of the network driver.
    services: BTreeMap<String, Arc<Service>>,
    /// Ports of services with limited source addresses.
    restricted: BTreeMap<OwnedServiceId, Vec<v1::PortConfig>>,
    chosen: BTreeMap<OwnedServiceId, Vec<ChosenAddress>>,
    sandboxes: Sandboxes,
}

impl ConfigBuilder {
    /// A builder without assignments.
    pub fn new(facts: LocalNode) -> Self {
        Self {
            node: None,
            data_path: DataPath::of(None, &facts),
            tunnel: None,
            facts,
            groups: Groups::default(),
            networks: BTreeMap::new(),
            services: BTreeMap::new(),
            restricted: BTreeMap::new(),
            chosen: BTreeMap::new(),
            sandboxes: Sandboxes::new(),
        }
    }

    /// The network configuration for these assignments. `sandboxes`: the tasks whose network namespace is open; only
    /// these are attached. Networks with invalid addresses are left out; the second value contains an error for each.
    pub fn desired(&mut self, assignments: &Assignments, sandboxes: &[OwnedTaskId]) -> (Desired, Vec<String>) {
        self.update_groups(assignments);
        self.attach_sandboxes(assignments, sandboxes);
        let networks = self.networks.iter().filter_map(|(id, made)| Some((id.to_string(), Arc::clone(made.as_ref()?))));
        let mut desired = Desired {
            // The engine fills in the node's resolvers and the proxies.
            resolvers: Vec::new(),
            proxies: BTreeMap::new(),
            generation: assignments.generation,
            swarm: Some(self.facts.node_id.to_string()),
            underlay: self.facts.underlay.clone(),
            tunnel: self.tunnel.clone(),
            peer_sources: BTreeMap::new(),
            listeners: BTreeSet::new(),
            gateway: self.facts.gateway,
            networks: networks.collect(),
            services: self.services.clone(),
            attachments: self.sandboxes.iter().map(|(id, (_, made))| (id.to_string(), Arc::clone(made))).collect(),
            bound_ports: bound_ports(assignments, sandboxes),
            sources: self.sources(assignments, sandboxes),
            callers: self.callers(assignments, sandboxes),
            confined: open_tasks(assignments, sandboxes)
                .filter_map(|(id, assigned)| Some((id.to_string(), confinement::sandbox(assigned)?)))
                .collect(),
            nodes: Arc::new(confinement::nodes(assignments, &self.facts.node_id)),
            router: (assignments.router().is_some() || !self.groups.routed.is_empty()).then(|| RouterAccess {
                user: skep_router::USER,
                tasks: self.groups.routed.values().copied().collect(),
            }),
        };
        self.chosen.values().flatten().for_each(|at| desired.choose_ipv6(at.network.as_str(), at.ipv4, at.ipv6));
        if let Some(node) = assignments.node()
            && let Ok(port) = u16::try_from(node.data_path_port)
            && port != 0
        {
            desired.underlay.port = port;
        }
        let damaged = self.networks.iter().filter(|(_, made)| made.is_none());
        (desired, damaged.map(|(id, _)| format!("network {id} has an invalid subnet or address")).collect())
    }

    /// The allowed source addresses for published ports of services and of this node's tasks.
    fn sources(&self, assignments: &Assignments, open: &[OwnedTaskId]) -> Sources {
        // A task on the network `host` has no sandbox. The ports of a prepared one still belong to its predecessor.
        let on_host = assignments.tasks().filter(|assigned| {
            on_host_network(assigned)
                && assigned.task.as_ref().is_some_and(|task| !task.observed().is_terminal() && !task.is_prepared())
        });
        let tasks = open_tasks(assignments, open).map(|(_, assigned)| assigned).chain(on_host);
        let ports = self.restricted.values().flatten().chain(tasks.flat_map(TaskAssignment::host_ports));
        ports
            .filter(|port| !port.sources.is_empty())
            .filter_map(|port| Some((published_port(port)?, ranges(port))))
            .collect()
    }

    /// Which containers may connect to this node's tasks and containers, according to the settings of their services.
    fn callers(&self, assignments: &Assignments, open: &[OwnedTaskId]) -> BTreeMap<String, Callers> {
        let limited = assignments.tasks().filter_map(|assigned| {
            let task = assigned.task.as_ref()?;
            let callers = assignments.settings(task)?.callers.as_ref()?;
            let sandbox = container_of(assigned)
                .or_else(|| open.iter().any(|id| *id == task.id()).then_some(task.id.as_str()))?;
            Some((sandbox.to_owned(), self.caller_addresses(callers, task.service_id())))
        });
        limited.collect()
    }

    /// The addresses of the services in a list of callers. A service may always connect to itself.
    fn caller_addresses(&self, callers: &labels::Callers, own_id: &ServiceId) -> Callers {
        let only = callers.is_list_of_allowed();
        let is_listed = |service: &Service| {
            let aliases = service.networks.values().flat_map(|on| &on.aliases);
            let id = ServiceId::new(&service.id);
            let groups = self.groups.service(id).into_iter().flat_map(groups_of);
            let names = [&service.name].into_iter().chain(aliases).chain(groups).map(String::as_str);
            (id == own_id || callers.admits(names)) == only
        };
        let endpoints =
            self.services.values().filter(|service| is_listed(service)).flat_map(|service| &service.endpoints);
        Callers { addresses: endpoints.flat_map(|endpoint| endpoint.addresses.values().copied()).collect(), only }
    }

    /// Computes the networks and services whose assignments have changed.
    fn update_groups(&mut self, assignments: &Assignments) {
        let data_path = DataPath::of(assignments.node(), &self.facts);
        if data_path != self.data_path {
            // All networks and endpoints depend on it.
            let sandboxes = std::mem::take(&mut self.sandboxes);
            *self = Self { data_path, sandboxes, ..Self::new(self.facts.clone()) };
        }
        let changed = self.groups.update(assignments.items());
        if !changed.networks.is_empty() || self.node.as_ref() != assignments.node() {
            self.node = assignments.node().cloned();
            let tunnel = self.node.as_ref().and_then(|node| tunnel::tunnel(node, self.groups.peers(), &self.facts));
            self.tunnel = tunnel.map(Arc::new);
        }
        for id in changed.networks {
            match self.groups.network(&id) {
                Some((assigned, peers)) => {
                    let made = network(assigned, peers, &self.facts.node_id, data_path).map(Arc::new);
                    self.networks.insert(id, made);
                }
                None => drop(self.networks.remove(&id)),
            }
        }
        for id in changed.services {
            match self.groups.service(&id).and_then(|group| service(&id, group, data_path.vtep()?)) {
                Some(made) => drop(self.services.insert(id.to_string(), Arc::new(self.with_own_address(made)))),
                None => drop(self.services.remove(id.as_str())),
            }
            match self.groups.service(&id).map(chosen_addresses).filter(|chosen| !chosen.is_empty()) {
                Some(chosen) => drop(self.chosen.insert(id.clone(), chosen)),
                None => drop(self.chosen.remove(&id)),
            }
            match self.groups.service(&id).map(restricted_ports).filter(|ports| !ports.is_empty()) {
                Some(ports) => drop(self.restricted.insert(id, ports)),
                None => drop(self.restricted.remove(&id)),
            }
        }
    }

    /// After this node has got another address, the assignments have the old one until a manager sends new ones. The
    /// node's own tasks would count as those of another node.
    fn with_own_address(&self, mut service: Service) -> Service {
        for endpoint in service.endpoints.iter_mut().filter(|endpoint| endpoint.node_id == self.facts.node_id.as_str())
        {
            endpoint.underlay = self.data_path.vtep().unwrap_or(endpoint.underlay);
        }
        service
    }

    fn attach_sandboxes(&mut self, assignments: &Assignments, open: &[OwnedTaskId]) {
        let last = std::mem::take(&mut self.sandboxes);
        for id in open {
            let Some(item) = assignments.item(AssignmentKind::Task, id.as_str()) else { continue };
            let Some(Kind::Task(assigned)) = &item.kind else { continue };
            let Some(task) = &assigned.task else { continue };
            let before = last.get(id).filter(|(of, _)| Arc::ptr_eq(of, item)).map(|(_, made)| Arc::clone(made));
            let made = before.unwrap_or_else(|| Arc::new(sandbox(assigned, task)));
            self.sandboxes.insert(id.clone(), (Arc::clone(item), made));
        }
    }
}

/// The tasks whose sandboxes are open, with their ids.
fn open_tasks<'a>(
    assignments: &'a Assignments,
    open: &'a [OwnedTaskId],
) -> impl Iterator<Item = (&'a OwnedTaskId, &'a TaskAssignment)> {
    open.iter().filter_map(|id| Some((id, assignments.task(id)?)))
}

/// The host-mode ports that are published on some addresses only, by task id.
fn bound_ports(assignments: &Assignments, open: &[OwnedTaskId]) -> BTreeMap<String, Vec<BoundPort>> {
    let bound = |PublishedPort { address, protocol, published, target }| {
        Some(BoundPort { address: address?, port: HostPort { protocol, published, target } })
    };
    let tasks = open_tasks(assignments, open).filter(|(_, assigned)| {
        !assigned.bound_ports.is_empty() && assigned.task.as_ref().is_some_and(publishes_ports)
    });
    let ports =
        |assigned: &TaskAssignment| assigned.bound_ports.iter().flat_map(on_each_address).filter_map(bound).collect();
    tasks.map(|(id, assigned)| (id.to_string(), ports(assigned))).collect()
}

/// Whether the host-mode ports of a task accept new connections.
fn publishes_ports(task: &v1::Task) -> bool {
    task.desired_state() <= TaskState::Running
}

/// The address of another node. `None` if this node, with the address `own`, can't send to it: the kernel refuses an
/// address of the other IP version, and that error would stop the changes of the whole network.
fn same_family(reported: &str, own: IpAddr) -> Option<IpAddr> {
    reported.parse().ok().filter(|address: &IpAddr| address.is_ipv4() == own.is_ipv4())
}

/// Returns `None` if the subnet or this node's own address on it is invalid.
fn network(
    assigned: &NetworkAssignment,
    peers: &ById<v1::Node>,
    own_id: &NodeId,
    data_path: DataPath,
) -> Option<Network> {
    let vtep = data_path.vtep()?;
    let peers = peers.values().filter_map(|item| match &item.kind {
        Some(Kind::Peer(peer)) => Some(peer),
        _ => None,
    });
    let (own, others): (Vec<_>, Vec<_>) = peers.partition(|peer| peer.node_id == own_id.as_str());
    let peer = |assigned: &v1::NetworkPeer| {
        let peer = Peer {
            underlay: same_family(&assigned.vtep, vtep)?,
            balancer: assigned.balancer.parse().ok()?,
            tunnel_key: assigned.tunnel_key.as_ref().try_into().ok(),
            path_mtu: Some(assigned.path_mtu).filter(|mtu| *mtu != 0),
            lost: assigned.lost,
        };
        Some((assigned.node_id.clone(), peer))
    };
    let balancer: Ipv4Addr = own.first()?.balancer.parse().ok()?;
    let (home, more): (Vec<Ipv4Net>, Vec<Ipv4Net>) = assigned
        .more_subnets
        .iter()
        .filter_map(|subnet| subnet.parse().ok())
        .partition(|range: &Ipv4Net| range.contains(&balancer));
    let subnet = home.first().map(Ipv4Net::trunc).or_else(|| assigned.subnet.parse().ok())?;
    let only = assigned.ipv6.as_ref().is_some_and(|ipv6| ipv6.only);
    let ipv6 = skep_proto::network::ipv6_range(assigned.ipv6.as_ref(), subnet).map(|range| Ipv6::new(range, only));
    Some(Network::Overlay(Overlay {
        id: assigned.id.clone(),
        name: assigned.name.clone(),
        vni: assigned.vni,
        subnet,
        more,
        ipv6,
        balancer,
        ingress: assigned.ingress,
        internal: assigned.internal,
        // Managers refuse invalid options.
        mtu: skep_proto::network::mtu(&assigned.driver_options).ok().flatten(),
        encrypted: matches!(data_path, DataPath::Encrypted(_))
            || skep_proto::network::is_encrypted(&assigned.driver_options),
        peers: others.into_iter().filter_map(peer).collect(),
    }))
}

/// Returns `None` if no network of this node has the service, although tasks of it may be there.
fn service(id: &ServiceId, group: &ServiceGroup, own: IpAddr) -> Option<Service> {
    let assigned = group.networks.iter().filter_map(|(network, item)| match &item.kind {
        Some(Kind::Service(service)) => Some((network, service)),
        _ => None,
    });
    let assigned: Vec<_> = assigned.collect();
    let (_, first) = assigned.first()?;
    let reached = |(network, on): &(&OwnedNetworkId, &v1::ServiceAssignment)| {
        let reached = ServiceNetwork { vip: on.virtual_ip.parse().ok(), aliases: on.aliases.clone() };
        (network.to_string(), reached)
    };
    // Balancers can't repeat a request, so they use only the ready tasks with the best traffic state.
    let best = group.endpoints.values().flat_map(BTreeMap::values).filter_map(|item| match &item.kind {
        Some(Kind::Endpoint(endpoint)) if endpoint.ready => Some(endpoint.traffic_state),
        _ => None,
    });
    let best = best.min().unwrap_or_default();
    Some(Service {
        id: id.to_string(),
        name: first.name.clone(),
        networks: assigned.iter().map(reached).collect(),
        ports: first.all_ports().filter(|port| port.mode() == PublishMode::Ingress).flat_map(on_each_address).collect(),
        endpoints: group.endpoints.values().filter_map(|networks| endpoint(networks, best, own)).collect(),
    })
}

/// The names of the groups that contain a service.
fn groups_of(group: &ServiceGroup) -> impl Iterator<Item = &String> + Clone {
    let first = group.networks.values().find_map(|item| match &item.kind {
        Some(Kind::Service(service)) => Some(&service.groups),
        _ => None,
    });
    first.into_iter().flatten()
}

/// The endpoints of a service with a chosen IPv6 address.
fn chosen_addresses(group: &ServiceGroup) -> Vec<ChosenAddress> {
    let chosen = group.endpoints.values().flatten().filter_map(|(network, item)| {
        let Some(Kind::Endpoint(endpoint)) = &item.kind else { return None };
        let ipv6 = endpoint.ipv6_address.parse().ok()?;
        Some(ChosenAddress { network: network.clone(), ipv4: endpoint.address.parse().ok()?, ipv6 })
    });
    chosen.collect()
}

/// The ports of the ingress network with limited source addresses.
fn restricted_ports(group: &ServiceGroup) -> Vec<v1::PortConfig> {
    let first = group.networks.values().find_map(|item| match &item.kind {
        Some(Kind::Service(service)) => Some(service.all_ports()),
        _ => None,
    });
    let restricted = |port: &&v1::PortConfig| port.mode() == PublishMode::Ingress && !port.sources.is_empty();
    first.into_iter().flatten().filter(restricted).cloned().collect()
}

/// The allowed source ranges of a port. Managers refuse invalid ranges.
fn ranges(port: &v1::PortConfig) -> Vec<IpNet> {
    port.sources.iter().filter_map(|range| range.parse().ok()).collect()
}

/// Combines the endpoints of one task on all its networks. It is ready only if it has this traffic state.
fn endpoint(networks: &ById<v1::Network>, traffic_state: i32, own: IpAddr) -> Option<Endpoint> {
    let mut found: Option<Endpoint> = None;
    for (network, item) in networks {
        let Some(Kind::Endpoint(assigned)) = &item.kind else { continue };
        let endpoint = match &mut found {
            Some(endpoint) => endpoint,
            None => found.insert(endpoint_without_addresses(assigned, traffic_state, own)?),
        };
        if let Ok(address) = assigned.address.parse::<Ipv4Addr>() {
            endpoint.addresses.insert(network.to_string(), address);
        }
    }
    found
}

fn endpoint_without_addresses(assigned: &ServiceEndpoint, traffic_state: i32, own: IpAddr) -> Option<Endpoint> {
    Some(Endpoint {
        task_id: assigned.task_id.clone(),
        name: assigned.name.clone(),
        hostname: assigned.hostname.clone(),
        node_id: assigned.node_id.clone(),
        underlay: same_family(&assigned.vtep, own)?,
        ready: assigned.ready && assigned.traffic_state == traffic_state,
        addresses: BTreeMap::new(),
    })
}

/// An entry for each address of a port.
fn on_each_address(port: &v1::PortConfig) -> impl Iterator<Item = PublishedPort> + '_ {
    port.addresses().filter_map(|address| published(port, address))
}

fn published(port: &v1::PortConfig, address: Option<IpAddr>) -> Option<PublishedPort> {
    Some(PublishedPort {
        address,
        protocol: skep_engine::protocol(port.protocol()),
        published: u16::try_from(port.published_port).ok().filter(|port| *port != 0)?,
        target: u16::try_from(port.target_port).ok().filter(|port| *port != 0)?,
    })
}

fn sandbox(assigned: &TaskAssignment, task: &v1::Task) -> Sandbox {
    let container = assigned.spec.as_ref().and_then(|spec| spec.container.as_ref());
    let dns = container.and_then(|container| container.dns.clone()).unwrap_or_default();
    let given: Vec<SocketAddr> = dns
        .nameservers
        .iter()
        .filter_map(|nameserver| nameserver.parse().ok())
        .map(|ip| SocketAddr::new(ip, 53))
        .collect();
    // A task's aliases are names of its service: they resolve to the virtual address, not to this container.
    let attachment = |network: &v1::TaskNetwork| {
        let attachment = Attachment { address: network.address.parse().ok()?, mac: None, link: 0, aliases: Vec::new() };
        Some((network.network_id.clone(), attachment))
    };
    let host_port = |port: &v1::PortConfig| {
        let PublishedPort { protocol, published, target, .. } = published(port, None)?;
        Some(HostPort { protocol, published, target })
    };
    let mut networks: BTreeMap<String, Attachment> = task.networks.iter().filter_map(attachment).collect();
    (0..).zip(networks.values_mut()).for_each(|(link, attachment)| attachment.link = link);
    let unbound = task.host_ports.iter().filter(|port| publishes_ports(task) && !port.is_bound());
    Sandbox {
        hostname: container.map(|container| crate::translate::container::hostname(task, container)).unwrap_or_default(),
        networks,
        host_ports: unbound.filter_map(host_port).collect(),
        gateway: true,
        upstream: if given.is_empty() { Upstream::Node } else { Upstream::Servers(given) },
        naming: Naming::of_labels(&assigned.service_labels),
    }
}

/// The port of the node that a published port uses.
fn published_port(port: &v1::PortConfig) -> Option<(Protocol, u16)> {
    published(port, None).map(|port| (port.protocol, port.published))
}

/// The same for each of its addresses.
pub(crate) fn node_ports(port: &v1::PortConfig) -> impl Iterator<Item = NodePort> + '_ {
    on_each_address(port).map(PublishedPort::on_node)
}

/// The ports of a service that every node publishes.
pub(crate) fn ingress_ports(kind: &Kind) -> impl Iterator<Item = NodePort> + '_ {
    let ports = if let Kind::Service(service) = kind { Some(service.all_ports()) } else { None };
    ports.into_iter().flatten().filter(|port| port.mode() == PublishMode::Ingress).flat_map(node_ports)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use prost::Message;
    use skep_proto::v1::{AssignmentChange, NetworkChange, NetworkPeer, ServiceAssignment};

    use super::*;

    fn put(kind: Kind) -> Assignment {
        Assignment { kind: Some(kind) }
    }

    /// A network with this node and another one.
    fn network(id: &str, subnet: &str, mut put: Vec<Assignment>) -> NetworkChange {
        let assigned = NetworkAssignment { id: id.into(), subnet: subnet.into(), ..NetworkAssignment::default() };
        let peer = |node_id: &str, address: &str, balancer: &str| {
            self::put(Kind::Peer(NetworkPeer {
                node_id: node_id.into(),
                vtep: address.into(),
                balancer: balancer.into(),
                ..NetworkPeer::default()
            }))
        };
        put.extend([peer("n", "127.0.0.1", "10.0.1.2"), peer("far", "192.0.2.1", "10.0.1.3")]);
        put.push(self::put(Kind::Network(assigned)));
        NetworkChange { network_id: id.into(), complete: true, put, ..NetworkChange::default() }
    }

    fn assigned_service(id: &str) -> Assignment {
        put(Kind::Service(ServiceAssignment { id: id.into(), ..ServiceAssignment::default() }))
    }

    fn endpoint_of(service_id: &str, task_id: &str, ready: bool, address: &str) -> Assignment {
        put(Kind::Endpoint(ServiceEndpoint {
            task_id: task_id.into(),
            service_id: service_id.into(),
            name: format!("{service_id}.{task_id}"),
            vtep: "192.0.2.1".into(),
            address: address.into(),
            ready,
            ..ServiceEndpoint::default()
        }))
    }

    fn assigned_task(id: &str) -> Assignment {
        let task = v1::Task { id: id.into(), ..v1::Task::default() };
        put(Kind::Task(Box::new(TaskAssignment { task: Some(task), ..TaskAssignment::default() })))
    }

    fn builder() -> ConfigBuilder {
        ConfigBuilder::new(LocalNode {
            node_id: "n".into(),
            underlay: Underlay { address: Ipv4Addr::LOCALHOST.into(), port: 4789, mtu: 0 },
            gateway: Ipv4Net::new_assert(Ipv4Addr::new(172, 19, 0, 0), 16),
        })
    }

    fn change(generation: u64, put: Vec<Assignment>, networks: &[NetworkChange]) -> AssignmentChange {
        let networks = networks.iter().map(|network| network.encode_to_vec().into()).collect();
        AssignmentChange { generation, put, networks, ..AssignmentChange::default() }
    }

    #[test]
    fn aliases_resolve_like_their_service() {
        use skep_net_plan::{LookupResult, NameTable, Scope};
        let on = |address: &str| v1::TaskNetwork {
            network_id: "n".into(),
            address: address.into(),
            aliases: vec!["web".into()],
            ..Default::default()
        };
        // The task on this node is not ready yet; the task on the other node is.
        for (virtual_address, expected) in [("10.0.1.5", "10.0.1.5"), ("", "10.0.1.8")] {
            let service = put(Kind::Service(ServiceAssignment {
                id: "s".into(),
                name: "shop_web".into(),
                virtual_ip: virtual_address.into(),
                aliases: vec!["web".into()],
                ..ServiceAssignment::default()
            }));
            let endpoints = [endpoint_of("s", "here", false, "10.0.1.9"), endpoint_of("s", "there", true, "10.0.1.8")];
            let task = v1::Task { id: "here".into(), networks: vec![on("10.0.1.9")], ..v1::Task::default() };
            let task = put(Kind::Task(Box::new(TaskAssignment { task: Some(task), ..TaskAssignment::default() })));
            let network = network("n", "10.0.1.0/24", [vec![service], endpoints.to_vec()].concat());
            let assignments = Assignments::default().take(change(1, vec![task], &[network])).unwrap();
            let names = NameTable::new(&builder().desired(&assignments, &["here".into()]).0);
            for name in ["web", "shop_web"] {
                let answer = names.lookup(&Scope::on(&["n"]), name);
                assert_eq!(
                    answer,
                    LookupResult::Addresses(vec![expected.parse().unwrap()]),
                    "{name} {virtual_address:?}"
                );
            }
        }
    }

    #[test]
    fn service_labels_limit_callers() {
        let service = |id: &str, groups: &[&str]| {
            let groups = groups.iter().map(|group| (*group).to_owned()).collect();
            put(Kind::Service(ServiceAssignment { id: id.into(), name: id.into(), groups, ..Default::default() }))
        };
        let on_it = vec![
            service("db", &[]),
            service("web", &["front"]),
            service("batch", &[]),
            endpoint_of("db", "t", true, "10.0.1.9"),
            endpoint_of("web", "w", true, "10.0.1.10"),
            endpoint_of("batch", "b", true, "10.0.1.11"),
        ];
        for (label, value, only, caller_addresses) in [
            (labels::ALLOW_CALLERS.name, "front", true, ["10.0.1.10", "10.0.1.9"].as_slice()),
            (labels::DENY_CALLERS.name, "batch", false, &["10.0.1.11"]),
        ] {
            let task = v1::Task { id: "t".into(), service_id: "db".into(), ..v1::Task::default() };
            let service_labels = BTreeMap::from([(label.to_owned(), value.to_owned())]);
            let task =
                put(Kind::Task(Box::new(TaskAssignment { task: Some(task), service_labels, ..Default::default() })));
            let network = network("n", "10.0.1.0/24", on_it.clone());
            let assignments = Assignments::default().take(change(1, vec![task], &[network])).unwrap();
            let (desired, _) = builder().desired(&assignments, &["t".into()]);
            let addresses = caller_addresses.iter().map(|address| address.parse().unwrap()).collect();
            assert_eq!(desired.callers, BTreeMap::from([("t".to_owned(), Callers { addresses, only })]), "{label}");
        }
    }

    #[test]
    fn unchanged_objects_are_shared() {
        let mut held = builder();
        let open = ["a".into()];
        let on_it = vec![
            assigned_service("s"),
            endpoint_of("s", "a", true, "10.0.1.9"),
            endpoint_of("s", "b", true, "10.0.1.10"),
            assigned_service("other"),
            endpoint_of("other", "c", true, "10.0.1.11"),
            endpoint_of("elsewhere", "d", true, "10.0.1.12"),
        ];
        let elsewhere = vec![assigned_service("s"), endpoint_of("s", "a", true, "10.0.2.9")];
        let networks =
            [network("n", "10.0.1.0/24", on_it), network("m", "10.0.2.0/24", elsewhere), network("bad", "10", vec![])];
        let first = change(1, vec![assigned_task("a"), assigned_task("closed")], &networks);
        let before = Assignments::default().take(first).unwrap();
        let (one, problems) = held.desired(&before, &open);
        assert_eq!(problems, ["network bad has an invalid subnet or address"]);
        assert_eq!(one.attachments.keys().collect::<Vec<_>>(), ["a"]);
        assert_eq!(one.services.keys().collect::<Vec<_>>(), ["other", "s"], "a service is reached on some network");
        assert_eq!(one.services["s"].endpoints[0].addresses.len(), 2, "one task on two networks");
        let overlay = one.networks["n"].overlay().unwrap();
        assert_eq!(overlay.balancer, Ipv4Addr::new(10, 0, 1, 2));
        assert_eq!(overlay.peers.keys().collect::<Vec<_>>(), ["far"]);
        let unready = NetworkChange {
            network_id: "n".into(),
            put: vec![endpoint_of("s", "b", false, "10.0.1.10")],
            ..NetworkChange::default()
        };
        let after = before.take(change(2, Vec::new(), &[unready])).unwrap();
        let (two, problems) = held.desired(&after, &open);
        assert_eq!(problems.len(), 1, "what is wrong stays named");
        assert_eq!(two, builder().desired(&after, &open).0);
        assert_eq!(
            two.services["s"].endpoints.iter().map(|endpoint| endpoint.ready).collect::<Vec<_>>(),
            [true, false]
        );
        assert!(Arc::ptr_eq(&one.services["other"], &two.services["other"]));
        assert!(Arc::ptr_eq(&one.networks["n"], &two.networks["n"]));
        assert!(Arc::ptr_eq(&one.attachments["a"], &two.attachments["a"]));
        assert!(!Arc::ptr_eq(&one.services["s"], &two.services["s"]));
        // A sandbox that is closed and opened again.
        assert!(held.desired(&after, &[]).0.attachments.is_empty());
        assert_eq!(held.desired(&after, &open).0, two);
    }
}
