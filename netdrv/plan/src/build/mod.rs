//! Computes the state of every network namespace of the node from the desired value and the [`Facts`].
//!
//! Deterministic: the slots of the balancing maps depend on earlier plans, and they are part of [`Facts`]. Each kind of
//! namespace has a file: its state without containers, and how a container, an endpoint or a frontend changes it.
//! [`Planner`] (`planner/`) calls these functions for what changed.

mod balancer;
mod bridge;
mod confinement;
mod host;
mod ingress;
mod ipvs;
mod planner;
mod ports;
mod router;
mod sandbox;
mod senders;
mod substitute;

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Deref;
use std::sync::Arc;

use imbl::OrdMap;
use skep_nftables::{Family, Value};

use crate::desired::{Bridge, Desired, Direct, Ipv6, Overlay, Sources, Underlay, interfaces};
use crate::names::NameTable;
use crate::namespace::{NamespaceId, NamespaceState, ObservedState};
use crate::nft::table_id;
use crate::slots::Slots;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use skep_common::{Ipv6Range, Subnet};

pub(crate) use balancer::VXLAN;
pub use confinement::{is_confined_entry, may_forward_dns};
pub use ipvs::Balancing;
pub use planner::Planner;
pub use ports::allocated_at;

/// Address of the DNS resolver in every sandbox.
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Port that the resolver listens on. A rule in the sandbox redirects port 53 of [`DNS_ADDRESS`] to it, so that
/// containers can listen on port 53 themselves. Below the ephemeral ports, and not in common use.
pub const DNS_PORT: u16 = 25_353;

/// Bytes that VXLAN adds to a packet: outer IPv4, UDP, VXLAN and inner Ethernet header.
pub(crate) const VXLAN_OVERHEAD: u32 = 50;

/// Smallest MTU of a link with IPv6 (RFC 8200).
const IPV6_MTU_MIN: u32 = 1280;

/// Bytes that WireGuard adds to a packet: outer IPv4 and UDP headers, WireGuard header, padding and authentication tag.
const TUNNEL_OVERHEAD: u32 = 60;
/// Largest MTU of the encrypted tunnel.
const TUNNEL_MTU_MAX: u32 = 9000;

/// Bytes that an outer IPv6 header has more than an IPv4 header.
fn extra_header(address: IpAddr) -> u32 {
    if address.is_ipv6() { 20 } else { 0 }
}

/// The headers that a node adds to the packets of containers. All sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encapsulation {
    vxlan: u32,
    tunnel: u32,
}

impl Encapsulation {
    /// Those of the node with this configuration.
    #[must_use]
    pub fn of(desired: &Desired) -> Self {
        Self {
            vxlan: VXLAN_OVERHEAD + extra_header(desired.vtep()),
            tunnel: TUNNEL_OVERHEAD + extra_header(desired.underlay.address),
        }
    }

    /// MTU of the encrypted tunnel. `mtu`: of the network between the nodes.
    #[must_use]
    pub fn tunnel_mtu(self, mtu: u32) -> u32 {
        mtu.saturating_sub(self.tunnel).min(TUNNEL_MTU_MAX)
    }

    /// MTU of an overlay network. `mtu`: of the network between the nodes.
    fn overlay_mtu(self, mtu: u32, encrypted: bool) -> u32 {
        let outer = if encrypted { self.tunnel_mtu(mtu) } else { mtu };
        outer.saturating_sub(self.vxlan)
    }

    /// Size of a packet between nodes that carries `inner` bytes of an overlay network.
    #[must_use]
    pub fn outer_size(self, inner: u32, encrypted: bool) -> u32 {
        inner + self.vxlan + if encrypted { self.tunnel } else { 0 }
    }
}

/// The default of [`Config::ingress_subnet`].
const INGRESS_SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 172, 0), 30);

/// Prefix of IPv6 addresses that are used inside one node (unique local, RFC 4193). An IPv4 address follows it.
pub(crate) const NODE_PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd73, 0x6b65, 0x7000, 0, 0, 0, 0, 0);
const NODE_PREFIX_LENGTH: u8 = 96;

/// The IPv6 addresses for an IPv4 subnet that is used inside one node.
fn node_range(subnet: Ipv4Net) -> Option<Ipv6Range> {
    let base = u128::from(NODE_PREFIX) | u128::from(u32::from(subnet.network()));
    let prefix = Ipv6Net::new(base.into(), NODE_PREFIX_LENGTH + subnet.prefix_len()).ok()?;
    Ipv6Range::new(prefix, subnet)
}

/// Names and address ranges that an installation can configure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Prefix of the names of Skep's links in the node's namespace, at most 4 characters.
    pub prefix: String,
    /// Name of the gateway bridge, at most 15 characters.
    pub gateway_bridge: String,
    /// Subnet of the link between the node and its ingress balancer. Further ingress networks use the subnets after it.
    pub ingress_subnet: Ipv4Net,
    /// How connections are balanced.
    pub balancing: Balancing,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            prefix: "skep".into(),
            gateway_bridge: "skep-gw".into(),
            ingress_subnet: INGRESS_SUBNET,
            balancing: Balancing::default(),
        }
    }
}

impl Config {
    /// Name of the veth device between a sandbox and the gateway bridge, in the node's namespace.
    #[must_use]
    pub fn gateway_link(&self, sandbox: &str) -> String {
        format!("{}{}", self.gateway_link_prefix(), id_hash(sandbox))
    }

    /// Common prefix of these names.
    fn gateway_link_prefix(&self) -> String {
        format!("{}g", self.prefix)
    }

    /// Name of the veth device to an ingress balancer, in the node's namespace.
    #[must_use]
    pub fn ingress_link(&self, network: &str) -> String {
        format!("{}{}", self.ingress_link_prefix(), id_hash(network))
    }

    /// Common prefix of these names.
    pub(crate) fn ingress_link_prefix(&self) -> String {
        format!("{}i", self.prefix)
    }

    /// Name of the veth device to a sandbox, in a balancer's namespace.
    #[must_use]
    pub fn port_link(sandbox: &str) -> String {
        format!("{}{}", balancer::PORT_PREFIX, id_hash(sandbox))
    }

    /// Name of the Linux bridge of a bridge network.
    #[must_use]
    pub fn bridge_link(&self, network: &str) -> String {
        format!("{}{}", self.bridge_link_prefix(), id_hash(network))
    }

    /// Common prefix of these names.
    pub(crate) fn bridge_link_prefix(&self) -> String {
        format!("{}n", self.prefix)
    }

    /// Name of the veth device between a sandbox and a bridge network, in the node's namespace.
    #[must_use]
    pub fn bridge_port(&self, sandbox: &str, network: &str) -> String {
        format!("{}{}", self.bridge_port_prefix(), id_hash(&format!("{sandbox} {network}")))
    }

    /// Common prefix of these names.
    fn bridge_port_prefix(&self) -> String {
        format!("{}c", self.prefix)
    }

    /// Whether Skep created this link of the node's namespace: the gateway bridge, or prefix, type letter and ten hex
    /// digits.
    #[must_use]
    pub fn owns(&self, link: &str) -> bool {
        let hash = link.strip_prefix(self.prefix.as_str()).and_then(|rest| rest.strip_prefix(['g', 'i', 'n', 'c']));
        link == self.gateway_bridge
            || hash.is_some_and(|hash| hash.len() == 10 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
    }

    /// Whether this is Skep's link to a single sandbox.
    #[must_use]
    pub fn is_sandbox_link(&self, link: &str) -> bool {
        self.owns(link)
            && [self.gateway_link_prefix(), self.bridge_port_prefix()].iter().any(|prefix| link.starts_with(prefix))
    }

    /// Whether Skep or Docker chose this name for a link to containers. Such a link does not lead to other machines.
    #[must_use]
    pub fn is_container_link(&self, link: &str) -> bool {
        let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        self.owns(link) || link.starts_with("docker") || link.strip_prefix("br-").is_some_and(is_network_id)
    }
}

/// Ten hex digits for an id (FNV-1a, 40 bits). Names of links have at most 15 characters.
fn id_hash(id: &str) -> String {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(id.as_bytes());
    let hash = hasher.finish();
    format!("{:010x}", (hash ^ (hash >> 40)) & 0xff_ffff_ffff)
}

/// The observed inputs of the plan, which the driver reads from the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Facts {
    /// The underlay's MTU in bytes.
    pub mtu: u32,
    /// No link has the data-path address: a router translates it to an address of the node.
    pub behind_nat: bool,
    /// Open sandboxes, each with its address on the gateway bridge, if it has one.
    pub sandboxes: BTreeMap<String, Option<Ipv4Addr>>,
    /// The slots of the last plan.
    pub slots: Slots,
    /// Bridged packets pass the node's IP hooks (`bridge-nf-call-iptables`, set for instance by Docker).
    /// Packets to a published port are then translated inside the bridge and forwarded from port to
    /// port, or back through the same port. Isolated ports prevent that, so rules separate the containers instead, and
    /// ports have hairpin mode.
    pub bridged: bool,
    /// The administrator or another program has set `net.ipv4.ip_forward`, so the node also forwards packets between
    /// links that are not Skep's.
    pub router: bool,
    /// A policy rule of the node selects a routing table by the IPv4 source address.
    pub routes_by_source: bool,
    /// The node has a default route for IPv6, and none for IPv4.
    pub ipv6_only: bool,
    /// A firewall of another program would drop VXLAN packets that connection tracking has not seen.
    pub tracks_vxlan: bool,
    /// MTU for containers on networks where the path between two nodes has a smaller MTU than the underlay, by network
    /// id.
    pub limits: BTreeMap<String, u32>,
}

/// The planned state of one namespace. Plans share it as long as it does not change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedNamespace {
    namespace: Arc<NamespaceState>,
    image: Arc<ObservedState>,
}

impl PlannedNamespace {
    /// Plans this state.
    #[must_use]
    pub fn new(namespace: Arc<NamespaceState>) -> Self {
        let image = Arc::new(ObservedState::of(&namespace));
        Self { namespace, image }
    }

    /// The state that the kernel has when the plan is in force. If the driver last observed this same allocation,
    /// [`diff`] skips the namespace.
    ///
    /// [`diff`]: crate::diff
    #[must_use]
    pub fn image(&self) -> &Arc<ObservedState> {
        &self.image
    }
}

impl Deref for PlannedNamespace {
    type Target = NamespaceState;

    fn deref(&self) -> &NamespaceState {
        &self.namespace
    }
}

/// The planned state of all namespaces of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodePlan {
    /// Generation of the desired value.
    pub generation: u64,
    /// All namespaces.
    pub namespaces: BTreeMap<NamespaceId, PlannedNamespace>,
    /// The slots of the balancing maps.
    pub slots: Slots,
    /// Names for the DNS resolver.
    pub names: NameTable,
}

/// The networks and settings of the node, without containers, services and peers. If it changes, everything is planned
/// again.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Topology {
    config: Config,
    underlay: Underlay,
    /// See [`Desired::vtep`].
    vtep: IpAddr,
    /// See [`Desired::needs_tunnel`].
    needs_tunnel: bool,
    encapsulation: Encapsulation,
    gateway: Ipv4Net,
    /// The underlay's MTU in bytes.
    mtu: u32,
    /// See [`Facts::behind_nat`].
    behind_nat: bool,
    /// See [`Facts::bridged`].
    bridged: bool,
    /// See [`Facts::router`].
    router: bool,
    /// See [`Facts::routes_by_source`].
    routes_by_source: bool,
    /// See [`Facts::ipv6_only`].
    ipv6_only: bool,
    /// See [`Facts::tracks_vxlan`].
    tracks_vxlan: bool,
    /// See [`Facts::limits`]; includes the limits that other nodes reported.
    limits: BTreeMap<String, u32>,
    /// Whether the node is in a swarm. Only then it has a gateway bridge.
    member: bool,
    /// Overlay networks by id, without their peers.
    networks: BTreeMap<String, Overlay>,
    /// Bridge networks by id.
    bridges: BTreeMap<String, Bridge>,
    /// Direct networks by id.
    directs: BTreeMap<String, Direct>,
    /// Ingress networks, each with the subnet of its link to the node.
    ingress: Vec<(String, Ipv4Net)>,
    sources: Sources,
}

impl Topology {
    fn new(desired: &Desired, config: &Config, facts: &Facts) -> Self {
        let step = 1_u32 << (32 - u32::from(config.ingress_subnet.prefix_len().clamp(1, 32)));
        let link = |index: usize| {
            let offset = step.saturating_mul(u32::try_from(index).unwrap_or(u32::MAX));
            Ipv4Net::new_assert(
                Ipv4Addr::from(u32::from(config.ingress_subnet.network()).saturating_add(offset)),
                config.ingress_subnet.prefix_len(),
            )
        };
        let overlays = || desired.networks.values().filter_map(|network| network.overlay());
        let ingress = overlays().filter(|overlay| overlay.ingress).enumerate();
        let without_peers = |overlay: &Overlay| Overlay {
            id: overlay.id.clone(),
            name: overlay.name.clone(),
            peers: BTreeMap::new(),
            more: overlay.more.clone(),
            ipv6: overlay.ipv6.clone(),
            ..*overlay
        };
        let encapsulation = Encapsulation::of(desired);
        // All nodes on a network use the smallest MTU that one of them needs.
        let limit = |network: &Overlay| {
            let path_mtu = network.peers.values().filter_map(|peer| peer.path_mtu).min();
            let of_peers = path_mtu.map(|mtu| encapsulation.overlay_mtu(mtu, network.encrypted));
            let limit = of_peers.into_iter().chain(facts.limits.get(&network.id).copied()).min()?;
            Some((network.id.clone(), limit))
        };
        Self {
            config: config.clone(),
            underlay: desired.underlay.clone(),
            vtep: desired.vtep(),
            needs_tunnel: desired.needs_tunnel(),
            encapsulation,
            gateway: desired.gateway,
            mtu: facts.mtu,
            behind_nat: facts.behind_nat,
            bridged: facts.bridged,
            router: facts.router,
            routes_by_source: facts.routes_by_source,
            ipv6_only: facts.ipv6_only,
            tracks_vxlan: facts.tracks_vxlan,
            limits: overlays().filter_map(limit).collect(),
            ingress: ingress.map(|(index, overlay)| (overlay.id.clone(), link(index))).collect(),
            sources: desired.sources.clone(),
            member: desired.swarm.is_some(),
            networks: overlays().map(|overlay| (overlay.id.clone(), without_peers(overlay))).collect(),
            bridges: desired
                .networks
                .values()
                .filter_map(|network| network.bridge())
                .map(|bridge| (bridge.id.clone(), bridge.clone()))
                .collect(),
            directs: desired
                .networks
                .values()
                .filter_map(|network| network.direct())
                .map(|direct| (direct.id.clone(), direct.clone()))
                .collect(),
        }
    }

    fn overlay_mtu(&self, network: &Overlay) -> u32 {
        let least = if network.ipv6.is_some() { IPV6_MTU_MIN } else { 0 };
        let largest = self.encapsulation.overlay_mtu(self.mtu, network.encrypted).max(least);
        network.mtu.map_or(largest, |wanted| wanted.min(largest))
    }

    /// MTU of the containers' links to this network.
    fn container_mtu(&self, network: &Overlay) -> u32 {
        let mtu = self.overlay_mtu(network);
        // The kernel disables IPv6 on links with a smaller MTU.
        let least = if network.ipv6.is_some() { IPV6_MTU_MIN } else { 0 };
        self.limits.get(&network.id).map_or(mtu, |limit| mtu.min((*limit).max(least)))
    }

    /// Whether the node forwards IPv6 for containers: a network has it, or it is their only way out.
    fn has_ipv6(&self) -> bool {
        let overlays = self.networks.values().map(|network| &network.ipv6);
        let mut networks = overlays.chain(self.bridges.values().map(|network| &network.ipv6));
        networks.any(Option::is_some) || (self.member && self.ipv6_only)
    }

    /// IPv6 on the gateway bridge.
    fn gateway_ipv6(&self) -> Option<Ipv6> {
        let range = node_range(self.gateway).filter(|_| self.has_ipv6())?;
        Some(Ipv6::new(range, false))
    }

    /// The node's addresses on the gateway bridge: IPv4, and IPv6 if the node uses it.
    fn gateways(&self) -> impl Iterator<Item = IpNet> {
        interfaces(self.gateway, self.gateway.host(), self.gateway_ipv6().as_ref())
    }

    /// The addresses of the link between the node and an ingress balancer, `[node, balancer]` for each address family.
    fn uplink(&self, network: &str) -> Vec<[IpNet; 2]> {
        let Some((own, balancer)) = self.link_ends(network) else { return Vec::new() };
        let subnet = Ipv4Net::new_assert(own, self.config.ingress_subnet.prefix_len());
        let ipv6 = self.networks.get(network).and_then(|network| network.ipv6.as_ref());
        let ipv6 = ipv6.and_then(|ipv6| Some(Ipv6::new(node_range(subnet)?, ipv6.only)));
        let ends = interfaces(subnet, own, ipv6.as_ref()).zip(interfaces(subnet, balancer, ipv6.as_ref()));
        ends.map(|(own, balancer)| [own, balancer]).collect()
    }

    /// The IPv4 addresses of the link between the node and an ingress balancer: the node's, the balancer's.
    fn link_ends(&self, network: &str) -> Option<(Ipv4Addr, Ipv4Addr)> {
        let (_, range) = self.ingress.iter().find(|(id, _)| id == network)?;
        Some((range.nth(1)?, range.nth(2)?))
    }
}

/// Plans the state of the node's namespaces. Sandboxes that are not open are left out. [`Planner::next`] returns the
/// same, at the cost of what changed.
///
/// ```
/// use std::collections::BTreeMap;
/// use skep_net_plan::{Config, Desired, Facts, NamespaceId, diff, plan};
///
/// // A node in a swarm has a gateway bridge.
/// let config = Config::default();
/// let desired = Desired { swarm: Some("swarm-1".into()), ..Desired::default() };
/// let wanted = plan(&desired, &config, &Facts { mtu: 1500, ..Facts::default() }).namespaces;
/// assert!(wanted[&NamespaceId::Host].links.contains_key("skep-gw"));
///
/// // The driver has steps to execute until it observes the planned state.
/// let mut observed = BTreeMap::new();
/// assert!(!diff(&observed, &observed, &wanted, &config).is_empty());
/// observed.extend(wanted.iter().map(|(id, planned)| (id.clone(), planned.image().clone())));
/// assert!(diff(&observed, &observed, &wanted, &config).is_empty());
/// ```
#[must_use]
pub fn plan(desired: &Desired, config: &Config, facts: &Facts) -> NodePlan {
    Planner::new(config.clone()).next(&Arc::new(desired.clone()), facts)
}

/// Enables IPv6 on a link, without router advertisements and duplicate address detection: the plan contains all routes,
/// and managers allocate each address once.
fn ipv6_on(namespace: &mut NamespaceState, link: &str) {
    for (setting, value) in [("accept_dad", "0"), ("accept_ra", "0"), ("accept_redirects", "0"), ("disable_ipv6", "0")]
    {
        namespace.sysctls.insert(format!("net/ipv6/conf/{link}/{setting}"), value.into());
    }
}

/// Sets an element of an nftables set, or removes it (`None`).
fn set_element(namespace: &mut NamespaceState, family: Family, name: &str, key: Vec<u8>, value: Option<Value>) {
    let table = namespace.tables.get_mut(&table_id(family));
    if let Some(found) = table.and_then(|table| table.sets.get_mut(name)) {
        set_or_remove(&mut found.elements, key, value);
    }
}

/// Sets a key, or removes it (`None`). Without a change, the map stays shared with its copies.
fn set_or_remove<K: Ord + Clone, V: Clone + PartialEq>(map: &mut OrdMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) if map.get(&key) != Some(&value) => drop(map.insert(key, value)),
        None if map.contains_key(&key) => drop(map.remove(&key)),
        _ => {}
    }
}
