//! The desired network configuration of a node, as plain data. The worker builds it from its assignments, each value
//! with a higher generation.
//!
//! Successive values share the networks, services and sandboxes that did not change (`Arc`), so the planner can skip
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use skep_common::{Ipv6Range, Mac, Subnet};

use crate::ConfinedSandbox;

/// The desired network configuration of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Desired {
    /// Version of this value. The driver's status contains it when the configuration is in force.
    pub generation: u64,
    /// The network between the nodes, which carries the overlay networks.
    pub underlay: Underlay,
    /// Addresses from which other nodes' VXLAN packets arrive because of NAT, besides their data-path addresses.
    pub peer_sources: BTreeSet<IpAddr>,
    /// Id of the node's swarm; `None` = the node is in no swarm. Generations only increase within one swarm.
    pub swarm: Option<String>,
    /// Node-local subnet of the gateway bridge (for instance 172.19.0.0/16), with the address of the bridge, or without
    /// it: then the bridge gets the first one. Only a node in a swarm has this bridge.
    pub gateway: Ipv4Net,
    /// The node's own DNS servers, in order.
    pub resolvers: Vec<SocketAddr>,
    /// Networks by id.
    pub networks: BTreeMap<String, Arc<Network>>,
    /// Services by id.
    pub services: BTreeMap<String, Arc<Service>>,
    /// The sandboxes by id, each with its attachments to networks. The id is that of the task or container.
    pub attachments: BTreeMap<String, Arc<Sandbox>>,
    /// Ports that are published on one address of this node only, by sandbox id.
    pub bound_ports: BTreeMap<String, Vec<BoundPort>>,
    /// IPv6 addresses of this node at which a proxy accepts TCP connections, each with the address that it connects to.
    pub proxies: BTreeMap<SocketAddr, SocketAddr>,
    /// Allowed source addresses of requests to published ports.
    pub sources: Sources,
    /// Which containers may connect to the containers of this node, by sandbox id. Without an entry, all may.
    pub callers: BTreeMap<String, Callers>,
    /// What the routers of host names may connect to; `None` = the swarm has no routes.
    pub router: Option<RouterAccess>,
    /// The sandboxes of tokens, by id.
    pub confined: BTreeMap<String, ConfinedSandbox>,
    /// The nodes of the swarm. Needed only for `confined`.
    pub nodes: Arc<Nodes>,
}

/// The TCP ports of the routers of host names.
pub const ROUTER_PORTS: [u16; 2] = [80, 443];

/// The nodes of a swarm, as destinations of confined containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nodes {
    /// The addresses of all nodes.
    pub addresses: BTreeSet<IpAddr>,
    /// The ports that single nodes open to everybody.
    pub open_ports: BTreeSet<(IpAddr, Protocol, u16)>,
    /// The host-mode ports that the tasks of this node publish to everybody.
    pub own_ports: BTreeSet<(Protocol, u16)>,
    /// The addresses of the nodes with a router. Empty unless this node has one, which answers in their place.
    pub routers: BTreeSet<IpAddr>,
}

/// The connections from the routers of host names to tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterAccess {
    /// The user id of the router's process.
    pub user: u32,
    /// The addresses of all routed tasks on the ingress network.
    pub tasks: BTreeSet<Ipv4Addr>,
}

/// Which containers may connect to a container on its overlay networks. Does not apply to published ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Callers {
    /// Addresses of other containers.
    pub addresses: BTreeSet<Ipv4Addr>,
    /// Whether only these may connect (`true`), or all except these.
    pub only: bool,
}

/// Allowed source ranges by published port. A port without an entry accepts requests from everywhere.
pub type Sources = BTreeMap<(Protocol, u16), Vec<IpNet>>;

impl Desired {
    /// Sets the IPv6 address of the container with this allocated address on a network.
    pub fn choose_ipv6(&mut self, network: &str, allocated: Ipv4Addr, address: Ipv6Addr) {
        let Some(network) = self.networks.get_mut(network) else { return };
        let (Network::Overlay(Overlay { ipv6, .. })
        | Network::Bridge(Bridge { ipv6, .. })
        | Network::Direct(Direct { ipv6, .. })) = &**network;
        // A changed network is planned again as a whole.
        if ipv6.as_ref().is_none_or(|ipv6| ipv6.address(allocated) == address) {
            return;
        }
        let (Network::Overlay(Overlay { ipv6, .. })
        | Network::Bridge(Bridge { ipv6, .. })
        | Network::Direct(Direct { ipv6, .. })) = Arc::make_mut(network);
        if let Some(ipv6) = ipv6 {
            ipv6.chosen.insert(allocated, address);
        }
    }
}

impl Default for Desired {
    fn default() -> Self {
        Self {
            generation: 0,
            underlay: Underlay { address: Ipv4Addr::UNSPECIFIED.into(), port: 4789, mtu: 0 },
            peer_sources: BTreeSet::new(),
            swarm: None,
            gateway: Ipv4Net::new_assert(Ipv4Addr::new(172, 19, 0, 0), 16),
            resolvers: Vec::new(),
            networks: BTreeMap::new(),
            services: BTreeMap::new(),
            attachments: BTreeMap::new(),
            bound_ports: BTreeMap::new(),
            proxies: BTreeMap::new(),
            sources: Sources::new(),
            callers: BTreeMap::new(),
            router: None,
            confined: BTreeMap::new(),
            nodes: Arc::default(),
        }
    }
}

/// This node's side of the network that carries the overlay networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// The node's data-path address.
    pub address: IpAddr,
    /// UDP port of VXLAN (RFC 7348 gives 4789).
    pub port: u16,
    /// MTU in bytes; 0 = that of the link which has the address, or behind NAT that of the default route.
    pub mtu: u32,
}

/// A network that containers of this node are attached to. The networks `host` and `none` need no plan: a container on
/// them shares the node's namespace, or has an empty one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Network {
    /// Connects containers on all nodes of a swarm, through VXLAN.
    Overlay(Overlay),
    /// Connects containers of this node.
    Bridge(Bridge),
    /// Connects containers to the network of one of this node's links, by macvlan or ipvlan.
    Direct(Direct),
}

impl Network {
    /// Id, unique on this node.
    #[must_use]
    pub fn id(&self) -> &str {
        match self {
            Self::Overlay(overlay) => &overlay.id,
            Self::Bridge(bridge) => &bridge.id,
            Self::Direct(direct) => &direct.id,
        }
    }

    /// The overlay network, if this is one.
    #[must_use]
    pub fn overlay(&self) -> Option<&Overlay> {
        match self {
            Self::Overlay(overlay) => Some(overlay),
            _ => None,
        }
    }

    /// The bridge network, if this is one.
    #[must_use]
    pub fn bridge(&self) -> Option<&Bridge> {
        match self {
            Self::Bridge(bridge) => Some(bridge),
            _ => None,
        }
    }

    /// The direct network, if this is one.
    #[must_use]
    pub fn direct(&self) -> Option<&Direct> {
        match self {
            Self::Direct(direct) => Some(direct),
            _ => None,
        }
    }
}

/// IPv6 on a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ipv6 {
    /// The IPv6 addresses of the network.
    pub range: Ipv6Range,
    /// Whether its containers have no IPv4 addresses on this network.
    pub only: bool,
    /// IPv6 addresses that are not derived from the allocated IPv4 address, by that address.
    pub chosen: BTreeMap<Ipv4Addr, Ipv6Addr>,
}

impl Ipv6 {
    /// A network whose addresses are all derived.
    #[must_use]
    pub fn new(range: Ipv6Range, only: bool) -> Self {
        Self { range, only, chosen: BTreeMap::new() }
    }

    /// The IPv6 address of the interface with this allocated address.
    #[must_use]
    pub fn address(&self, allocated: Ipv4Addr) -> Ipv6Addr {
        self.chosen.get(&allocated).copied().unwrap_or_else(|| self.range.address(allocated))
    }

    /// The allocated address of the interface with this IPv6 address.
    #[must_use]
    pub fn allocated(&self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        let chosen = self.chosen.iter().find(|(_, chosen)| **chosen == address).map(|(allocated, _)| *allocated);
        chosen.or_else(|| self.range.ipv4(address).filter(|allocated| !self.chosen.contains_key(allocated)))
    }
}

/// The addresses of an interface with this allocated address, with prefix lengths: IPv4, IPv6 or both.
pub(crate) fn interfaces(
    subnet: Ipv4Net,
    address: Ipv4Addr,
    ipv6: Option<&Ipv6>,
) -> impl Iterator<Item = IpNet> + use<> {
    let v4 = ipv6.is_none_or(|ipv6| !ipv6.only).then(|| IpNet::from(subnet.with_addr(address)));
    let v6 = ipv6.map(|ipv6| IpNet::new_assert(ipv6.address(address).into(), ipv6.range.prefix().prefix_len()));
    v4.into_iter().chain(v6)
}

/// The addresses without prefix lengths.
pub(crate) fn addresses(address: Ipv4Addr, ipv6: Option<&Ipv6>) -> impl Iterator<Item = IpAddr> + use<> {
    interfaces(Ipv4Net::from(address), address, ipv6).map(|interface| interface.addr())
}

/// One bridge network: a Linux bridge in the node's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    /// Id, unique on this node.
    pub id: String,
    /// Name given by the user. Containers also resolve `container.network`.
    pub name: String,
    /// Subnet, with the bridge's own address: the gateway of the containers.
    pub gateway: Ipv4Net,
    /// IPv6 on the network; `None` = its containers have no IPv6 addresses.
    pub ipv6: Option<Ipv6>,
    /// MTU in bytes.
    pub mtu: u32,
    /// Whether its containers have no default route and publish no ports.
    pub internal: bool,
    /// Whether its containers can reach each other.
    pub connected: bool,
    /// Whether its containers resolve each other's names. Containers of the default bridge don't.
    pub names: bool,
    /// The Linux bridge of the network.
    pub link: BridgeLink,
    /// Prefix of link names in containers: `eth` gives `eth0`.
    pub container_links: String,
    /// Routing of IPv4 between its containers and other networks.
    pub ipv4_routing: Routing,
    /// The routing of IPv6.
    pub ipv6_routing: Routing,
    /// Links of the node through which other machines can also reach published ports at the container's address.
    pub trusted_links: Vec<String>,
}

impl Bridge {
    /// Whether a user chose the name of its Linux bridge.
    #[must_use]
    pub fn is_named(&self) -> bool {
        self.link != BridgeLink::Unnamed
    }
}

/// The Linux bridge of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum BridgeLink {
    /// Created by Skep, with a name derived from the network's id.
    #[default]
    Unnamed,
    /// Created by Skep, with this name.
    Named(String),
    /// Existed before the network, and is kept when the network is removed.
    Existing(String),
}

impl BridgeLink {
    /// Whether Skep created it. The settings of other bridges are not changed.
    pub(crate) fn is_ours(&self) -> bool {
        !matches!(self, Self::Existing(_))
    }
}

/// Routing between a bridge network and other networks, for one address family.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Routing {
    /// Source address of packets that containers send.
    pub source: SourceAddress,
    /// Which ports of containers other machines can reach, and at which address.
    pub reached: Reached,
    /// Skep does not assign the gateway address to the Linux bridge.
    pub without_gateway: bool,
}

/// Which ports of a bridge network's containers other machines can reach, and at which address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reached {
    /// Published ports, at addresses of this node.
    #[default]
    AtNode,
    /// Published ports at addresses of this node, and all ports at the container's address.
    Everything,
    /// Published ports, at the container's address only.
    AtContainer,
}

/// The source address of packets that leave a bridge network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SourceAddress {
    /// The address of the node's link through which they leave.
    #[default]
    Link,
    /// This address of the node.
    Address(IpAddr),
    /// The container's address.
    Container,
}

/// A macvlan or ipvlan network: containers are connected directly to the network of one of the node's links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Direct {
    /// Id, unique on this node.
    pub id: String,
    /// Name given by the user. Containers also resolve `container.network`.
    pub name: String,
    /// Name of the node's link.
    pub parent: String,
    /// How the containers share that link.
    pub sharing: Sharing,
    /// Subnet, with the address of the router on that network: the gateway of the containers.
    pub gateway: Ipv4Net,
    /// IPv6 on the network; `None` = its containers have no IPv6 addresses.
    pub ipv6: Option<Ipv6>,
    /// MTU in bytes.
    pub mtu: u32,
    /// Whether its containers have no default route.
    pub internal: bool,
}

/// How links of containers share a link of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Macvlan: each container has its own Ethernet address.
    Macvlan(MacvlanMode),
    /// Ipvlan: all containers have the Ethernet address of the node's link.
    Ipvlan(IpvlanMode),
}

/// Which macvlan links of one parent can reach each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MacvlanMode {
    /// All, directly within the node.
    #[default]
    Bridge,
    /// All, through an external switch that returns frames to the port they came from.
    Vepa,
    /// None.
    Private,
    /// There is only one link.
    Passthru,
}

/// The layer at which ipvlan links are connected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IpvlanMode {
    /// Layer 2: containers are on the network of the node's link.
    #[default]
    L2,
    /// Layer 3: the node routes packets of the containers.
    L3,
    /// Layer 3, and the packets pass the node's firewall.
    L3s,
}

/// One overlay network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overlay {
    /// Id, unique in the cluster.
    pub id: String,
    /// Name given by the user. Containers also resolve `service.network`.
    pub name: String,
    /// VXLAN network identifier, 24 bits.
    pub vni: u32,
    /// Subnet.
    pub subnet: Ipv4Net,
    /// Further subnets, each with the address of its gateway. Every node's balancer has these addresses and routes
    /// between the subnets.
    pub more: Vec<Ipv4Net>,
    /// IPv6 on the network; `None` = its containers have no IPv6 addresses.
    pub ipv6: Option<Ipv6>,
    /// Address of this node's balancer on the network.
    pub balancer: Ipv4Addr,
    /// Whether this network carries requests to published ports.
    pub ingress: bool,
    /// Whether its containers get no default route. The caller then sets no `gateway` in their sandboxes.
    pub internal: bool,
    /// MTU in bytes; `None` = the largest one that the underlay allows.
    pub mtu: Option<u32>,
    /// Whether traffic between nodes is encrypted.
    pub encrypted: bool,
    /// The other nodes on the network, by node id.
    pub peers: BTreeMap<String, Peer>,
}

impl Overlay {
    /// A plain IPv4 network with one subnet, on this node only.
    pub fn new(id: &str, name: &str, vni: u32, subnet: Ipv4Net, balancer: Ipv4Addr) -> Self {
        Self {
            id: id.to_owned(),
            name: name.to_owned(),
            vni,
            subnet,
            more: Vec::new(),
            ipv6: None,
            balancer,
            ingress: false,
            internal: false,
            mtu: None,
            encrypted: false,
            peers: BTreeMap::new(),
        }
    }

    /// The subnets, each with the address of this node's balancer in it.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Ipv4Net> + '_ {
        [self.subnet.with_addr(self.balancer)].into_iter().chain(self.more.iter().copied())
    }

    /// The subnet that contains an address.
    pub(crate) fn range_of(&self, address: Ipv4Addr) -> Ipv4Net {
        self.ranges().find(|range| range.contains(&address)).unwrap_or(self.subnet)
    }
}

/// Another node with this network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its data-path address.
    pub underlay: IpAddr,
    /// Its balancer's address on the network.
    pub balancer: Ipv4Addr,
    /// Public key for encrypted tunnels; `None` = the node does not support encryption.
    pub tunnel_key: Option<[u8; 32]>,
    /// Smallest path MTU that it measured to another node, in bytes; `None` = no path is smaller than its link's MTU.
    pub path_mtu: Option<u32>,
}

/// One service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Id, unique in the cluster.
    pub id: String,
    /// Name that clients resolve.
    pub name: String,
    /// Its networks, by network id.
    pub networks: BTreeMap<String, ServiceNetwork>,
    /// Ports that all nodes publish.
    pub ports: Vec<PublishedPort>,
    /// Its tasks with addresses.
    pub endpoints: Vec<Endpoint>,
}

/// A service on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceNetwork {
    /// The virtual address; `None` = names resolve to the addresses of the endpoints (`dnsrr`).
    pub vip: Option<Ipv4Addr>,
    /// Further names of the service on this network.
    pub aliases: Vec<String>,
}

/// A transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// Protocol number in the IP header.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }

    /// The protocol with this number.
    #[must_use]
    pub fn numbered(number: u8) -> Option<Self> {
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|protocol| protocol.number() == number)
    }

    /// The lower-case name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// A service's port that all nodes publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedPort {
    /// The address of the nodes on which it is published; `None` = all. A port with several addresses has an entry for
    /// each.
    pub address: Option<IpAddr>,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Port on the nodes.
    pub published: u16,
    /// The port in the container.
    pub target: u16,
}

impl PublishedPort {
    /// The node's side of it.
    pub fn on_node(self) -> NodePort {
        NodePort { address: self.address, protocol: self.protocol, port: self.published }
    }
}

/// A task of a service, on any node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Id of the task.
    pub task_id: String,
    /// Name of its container.
    pub name: String,
    /// Host name that the service gives it; empty if there is none.
    pub hostname: String,
    /// Id of its node.
    pub node_id: String,
    /// Data-path address of that node.
    pub underlay: IpAddr,
    /// Whether it receives new connections.
    pub ready: bool,
    /// Its address on each network, by network id.
    pub addresses: BTreeMap<String, Ipv4Addr>,
}

/// The networks of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sandbox {
    /// Host name of the container.
    pub hostname: String,
    /// Its networks, by network id.
    pub networks: BTreeMap<String, Attachment>,
    /// Ports of this node that are forwarded to the container. They need `gateway` or a bridge network.
    pub host_ports: Vec<HostPort>,
    /// Whether it is attached to the gateway bridge, which provides its default route.
    pub gateway: bool,
    /// Resolver settings.
    pub upstream: Upstream,
    /// What its names mean if several containers have them.
    pub naming: Naming,
}

/// The stack and the links of a container. They decide between several owners of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Naming {
    /// Its stack or Compose project.
    pub stack: Option<String>,
    /// Its service in a Compose project.
    pub service: Option<String>,
    /// The names of linked containers, by network id and alias. Names and aliases are in lower case.
    pub links: BTreeMap<String, BTreeMap<String, String>>,
}

impl Naming {
    /// Reads the labels of a container or service, as Docker's clients set them.
    #[must_use]
    pub fn of_labels(labels: &BTreeMap<String, String>) -> Self {
        let label = |key: &str| labels.get(key).filter(|value| !value.is_empty()).cloned();
        Self {
            stack: label("com.docker.stack.namespace").or_else(|| label("com.docker.compose.project")),
            service: label("com.docker.compose.service"),
            links: BTreeMap::new(),
        }
    }
}

/// One container on one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// Its address on the network.
    pub address: Ipv4Addr,
    /// Its Ethernet address; `None` = derived from the address. Ignored on overlay networks.
    pub mac: Option<Mac>,
    /// Number of its link in the container (`eth0`, `eth1`, …). It does not change when other networks are attached or
    /// detached.
    pub link: u32,
    /// Names of this container, resolved on this node only. Names of a service are in [`ServiceNetwork`].
    pub aliases: Vec<String>,
}

/// A port of one address of this node that is forwarded to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BoundPort {
    /// The address of the node. If it is in 127/8, only the node itself can use the port.
    pub address: IpAddr,
    /// The port on the node and in the container.
    pub port: HostPort,
}

/// A port of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodePort {
    /// The address that it is bound to; `None`: all addresses.
    pub address: Option<IpAddr>,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Its number.
    pub port: u16,
}

/// A port of all addresses of this node that is forwarded to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// The port on the node.
    pub published: u16,
    /// The port in the container.
    pub target: u16,
}

impl HostPort {
    /// The node's side of it, on one address or on all.
    pub fn on(self, address: Option<IpAddr>) -> NodePort {
        NodePort { address, protocol: self.protocol, port: self.published }
    }
}

/// The DNS servers to which the resolver of a sandbox forwards queries for names outside the cluster. Queries are sent
/// from the node's own namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Upstream {
    /// The node's own servers, [`Desired::resolvers`].
    #[default]
    Node,
    /// These servers, in order.
    Servers(Vec<SocketAddr>),
    /// No server: such names do not exist.
    NoServer,
}
