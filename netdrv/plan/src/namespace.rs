//! The state of one network namespace: links, addresses, routes, rules, neighbours, forwarding entries, sysctls,
//! nftables tables. [`NamespaceState`] is the wanted state, [`ObservedState`] the observed one.
//!
//! Collections that grow with the cluster are persistent maps (`imbl`): copies share memory, and comparing two copies
//! costs only what differs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use imbl::{OrdMap, OrdSet};
use skep_common::Mac;
use skep_nftables::{Family, Table, TableId};

use crate::desired::Sharing;
use crate::nft::ObservedTable;
use ipnet::IpNet;

/// Identifies a network namespace of the node. Steps of one phase run in this order: containers first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NamespaceId {
    /// A container's namespace, by sandbox id.
    Sandbox(String),
    /// The balancer of an overlay network, by network id.
    Balancer(String),
    /// The node's own namespace.
    Host,
    /// The namespace of the encrypted tunnel between nodes. The tunnel's process owns all but the nftables table.
    Tunnel,
}

impl fmt::Display for NamespaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sandbox(id) => write!(f, "sandbox {id}"),
            Self::Balancer(id) => write!(f, "balancer of network {id}"),
            Self::Host => f.write_str("node"),
            Self::Tunnel => f.write_str("encrypted tunnel"),
        }
    }
}

/// The state of one namespace. Only links (`L`) and tables (`T`) have other types when they are observed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceState<L = Link, T = Table> {
    /// Links by name, without `lo`.
    pub links: BTreeMap<String, L>,
    /// Addresses with their links.
    pub addresses: OrdSet<(String, IpNet)>,
    /// Routes, without those that the kernel adds.
    pub routes: BTreeMap<RouteKey, Route>,
    /// Policy rules with a mark.
    pub rules: BTreeSet<PolicyRule>,
    /// Permanent neighbours.
    pub neighbours: Neighbours,
    /// Static forwarding entries, without those that the kernel adds.
    pub fdb: Fdb,
    /// The sysctls that Skep sets: path under /proc/sys -> value.
    pub sysctls: BTreeMap<String, String>,
    /// Skep's nftables tables.
    pub tables: BTreeMap<TableId, T>,
    /// Virtual services of IPVS.
    pub virtual_services: VirtualServices,
}

/// The observed state of a namespace, or the expected state after steps were applied.
pub type ObservedState = NamespaceState<ObservedLink, ObservedTable>;

// A derived implementation would require a default link.
impl<L, T> Default for NamespaceState<L, T> {
    fn default() -> Self {
        Self {
            links: BTreeMap::new(),
            addresses: OrdSet::new(),
            routes: BTreeMap::new(),
            rules: BTreeSet::new(),
            neighbours: Neighbours::new(),
            fdb: Fdb::new(),
            sysctls: BTreeMap::new(),
            tables: BTreeMap::new(),
            virtual_services: VirtualServices::new(),
        }
    }
}

/// IPVS virtual services, by address family and packet mark.
pub type VirtualServices = OrdMap<(Family, u32), Destinations>;

/// The destinations of a virtual service with their weights. With weight 0, a destination keeps its connections and
/// gets no new ones.
pub type Destinations = BTreeMap<SocketAddr, u32>;

/// Permanent neighbours: (link, address) -> MAC.
pub type Neighbours = OrdMap<(String, IpAddr), Mac>;

/// Forwarding entries with the remote VTEP (`None` = an entry of the bridge).
pub type Fdb = OrdMap<FdbKey, Option<IpAddr>>;

/// A wanted link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Its type.
    pub kind: LinkKind,
    /// Its Ethernet address; `None` = chosen by the kernel.
    pub mac: Option<Mac>,
    /// Its MTU in bytes.
    pub mtu: u32,
    /// The bridge that it is a port of.
    pub master: Option<String>,
    /// Flags as a bridge port.
    pub port: PortFlags,
}

/// Flags of a bridge port. The default is that of a link without a bridge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortFlags {
    /// Answer ARP for known neighbours instead of flooding.
    pub neigh_suppress: bool,
    /// Do not learn Ethernet addresses.
    pub no_learning: bool,
    /// Do not forward to other isolated ports.
    pub isolated: bool,
    /// Allow that a frame leaves through the port where it arrived.
    pub hairpin: bool,
}

/// The type of a wanted link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkKind {
    /// A bridge.
    Bridge,
    /// A bridge whose name the user chose. An interface alias marks it as created by Skep.
    NamedBridge,
    /// A bridge that existed before the network. Skep does not delete it.
    Existing,
    /// A VXLAN device.
    Vxlan {
        /// Network identifier.
        vni: u32,
        /// UDP port.
        port: u16,
        /// Address of this node's VTEP; unspecified = the source address of the route to each other node.
        local: IpAddr,
        /// Whether its outer packets are sent from the namespace of the encrypted tunnel instead of the node's
        /// namespace.
        encrypted: bool,
        /// Whether the "don't fragment" flag is never set. IPv6 needs that on paths with an MTU below its minimum.
        fragments: bool,
    },
    /// One end of a veth pair. Creating it creates both ends.
    Veth {
        /// The other end.
        peer: PeerEnd,
    },
    /// The end of a veth pair that the plan of the other namespace creates.
    End,
    /// A macvlan or ipvlan link.
    Shared {
        /// The parent link, in the node's namespace.
        parent: String,
        /// Its mode.
        sharing: Sharing,
    },
}

/// The other end of a veth pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerEnd {
    /// Its namespace.
    pub namespace: NamespaceId,
    /// Its name.
    pub name: String,
    /// Its Ethernet address.
    pub mac: Mac,
}

/// Identifies a route: one for each destination and table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey {
    /// The routing table; 254 is the main one.
    pub table: u32,
    /// The destination; prefix 0 is the default route.
    pub destination: IpNet,
}

impl RouteKey {
    /// The default route of a table, for IPv6 or IPv4.
    #[must_use]
    pub fn default_route(table: u32, v6: bool) -> Self {
        let everywhere = if v6 { IpAddr::V6(Ipv6Addr::UNSPECIFIED) } else { IpAddr::V4(Ipv4Addr::UNSPECIFIED) };
        Self { table, destination: IpNet::new_assert(everywhere, 0) }
    }
}

/// A route's next hop.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The next hop.
    pub via: IpAddr,
    /// The link.
    pub dev: String,
    /// Use the next hop although no address of the link is in its subnet.
    pub onlink: bool,
    /// The preferred source address.
    pub source: Option<IpAddr>,
    /// MTU in bytes; `None` = that of the link.
    pub mtu: Option<u32>,
}

/// A policy rule: packets with a mark use a routing table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyRule {
    /// IPv6 instead of IPv4.
    pub v6: bool,
    /// The mark, in host byte order.
    pub mark: u32,
    /// The bits of the mark that are compared.
    pub mask: u32,
    /// The table.
    pub table: u32,
}

/// Identifies a forwarding entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FdbKey {
    /// The link.
    pub dev: String,
    /// The Ethernet address.
    pub mac: Mac,
    /// Whether it is an entry of the VXLAN device (`self permanent dst`) or of the bridge (`master static`).
    pub vtep: bool,
}

/// An observed link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedLink {
    /// Its type.
    pub kind: ObservedLinkKind,
    /// Its Ethernet address.
    pub mac: Option<Mac>,
    /// Its MTU in bytes.
    pub mtu: u32,
    /// Whether it is up.
    pub up: bool,
    /// The bridge that it is a port of.
    pub master: Option<String>,
    /// Flags as a bridge port.
    pub port: PortFlags,
}

/// The type of an observed link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObservedLinkKind {
    /// A bridge.
    Bridge,
    /// A bridge with the alias of a [`LinkKind::NamedBridge`].
    NamedBridge,
    /// A VXLAN device.
    Vxlan {
        /// Network identifier.
        vni: u32,
        /// UDP port.
        port: u16,
        /// Address of this node's VTEP. The kernel does not report an unspecified one.
        local: Option<IpAddr>,
    },
    /// One end of a veth pair.
    Veth,
    /// Any other type.
    Other,
}

impl LinkKind {
    /// The type that the kernel reports for it.
    #[must_use]
    pub fn observed(&self) -> ObservedLinkKind {
        match self {
            Self::Bridge | Self::Existing => ObservedLinkKind::Bridge,
            Self::NamedBridge => ObservedLinkKind::NamedBridge,
            Self::Vxlan { vni, port, local, .. } => ObservedLinkKind::Vxlan {
                vni: *vni,
                port: *port,
                local: Some(*local).filter(|local| !local.is_unspecified()),
            },
            Self::Veth { .. } | Self::End => ObservedLinkKind::Veth,
            Self::Shared { .. } => ObservedLinkKind::Other,
        }
    }
}

impl ObservedState {
    /// The state that the kernel has when `planned` is in force.
    #[must_use]
    pub fn of(planned: &NamespaceState) -> Self {
        let link = |link: &Link| ObservedLink {
            kind: link.kind.observed(),
            mac: link.mac,
            mtu: link.mtu,
            up: true,
            master: link.master.clone(),
            port: link.port,
        };
        Self {
            links: planned.links.iter().map(|(name, found)| (name.clone(), link(found))).collect(),
            addresses: planned.addresses.clone(),
            routes: planned.routes.clone(),
            rules: planned.rules.clone(),
            neighbours: planned.neighbours.clone(),
            fdb: planned.fdb.clone(),
            sysctls: planned.sysctls.clone(),
            tables: planned.tables.iter().map(|(key, table)| (key.clone(), ObservedTable::of(table))).collect(),
            virtual_services: planned.virtual_services.clone(),
        }
    }
}
