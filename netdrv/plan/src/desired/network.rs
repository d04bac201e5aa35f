//! The kinds of networks in a [`Desired`](super::Desired) value, and the addresses on them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use skep_common::{Ipv6Range, Subnet};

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
    /// Where its VXLAN packets go: see [`Desired::vtep`](super::Desired::vtep).
    pub underlay: IpAddr,
    /// Its balancer's address on the network.
    pub balancer: Ipv4Addr,
    /// Public key for encrypted tunnels; `None` = the node does not support encryption.
    pub tunnel_key: Option<[u8; 32]>,
    /// Smallest path MTU that it measured to another node, in bytes; `None` = no path is smaller than its link's MTU.
    pub path_mtu: Option<u32>,
    /// Whether the managers have declared it down: see [`crate::lost`].
    pub lost: bool,
}
