//! The balancer namespace of one overlay network on this node: a bridge with the VXLAN device and a port for each local
//! container, permanent neighbour and forwarding entries, and the maps that select an endpoint for each connection. The
//! address of the bridge is the node's address on the network.
//!
//! Virtual addresses are assigned to the bridge, so it replies to ARP requests for them and refuses connections to a
//! virtual address without ready endpoints.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_nftables::{Chain, ChainType, Chains, Family, Hook, Rule, Set, Table, Type, Value, Verdict};

use super::{Balancing, Config, Topology, ingress, ipv6_on, ipvs, ports, set_element, set_or_remove, substitute};
use skep_common::Mac;

use crate::desired::{Attachment, Overlay, Protocol, addresses, interfaces};
use crate::namespace::{FdbKey, Link, LinkKind, NamespaceId, NamespaceState, PeerEnd, PortFlags, Route, RouteKey};
use crate::nft::rules::balancer::{self as rules, HAIRPIN, PORT_SLOTS, PORTS, VIP_SLOTS, VIPS};
use crate::nft::rules::host::{PEERS, allow_fragments};
use crate::nft::rules::neighbours::{KNOWN, known_only};
use crate::nft::{key, table_id};
use crate::owners::{OwnerId, OwnerMap};
use crate::slots::{Backend, Frontend};
use ipnet::IpNet;

/// Name of the bridge.
pub(super) const BRIDGE: &str = "br0";
/// Name of the VXLAN device.
pub(crate) const VXLAN: &str = "vx0";
/// Name of the link to the node's namespace; ingress networks only.
pub(super) const UPLINK: &str = "gw0";
/// Prefix of the names of the containers' ports.
pub(super) const PORT_PREFIX: &str = "p";

/// The balancer of a network without containers.
pub(super) fn namespace(topology: &Topology, network: &Overlay) -> NamespaceState {
    let mut namespace = NamespaceState::default();
    links(topology, network, &mut namespace);
    sysctls(network, &mut namespace);
    ipvs::sysctls(topology, &mut namespace);
    for family in families(network) {
        namespace.tables.insert(table_id(family), table(topology.config.balancing, network, family));
    }
    let mut frames = ports::table(PORT_PREFIX, true);
    if network.ingress {
        ingress::isolate(&mut frames);
    }
    namespace.tables.insert(table_id(Family::Bridge), frames);
    if network.ingress && topology.underlay.address.is_ipv4() {
        namespace.tables.insert(table_id(Family::Netdev), uplink_table(topology));
    }
    substitute::in_balancer(topology, network, &mut namespace);
    namespace
}

/// Allows the fragmentation of datagrams from other nodes. The node's own table has the same rule, but Linux 7.3
/// ignores it there: only an ingress hook may change the flag.
fn uplink_table(topology: &Topology) -> Table {
    let rules = vec![allow_fragments(topology.underlay.port)];
    let chain = Chain::base(ChainType::Filter, Hook::Ingress(UPLINK.into()), 0, rules);
    let peers = Set::keys(&[Type::Ipv4]);
    Table { sets: BTreeMap::from([(PEERS.into(), peers)]), chains: Chains::from_iter([("uplink", chain)]) }
}

/// Adds or removes a node whose datagrams may be fragmented.
pub(super) fn update_peer(namespace: &mut NamespaceState, address: IpAddr, known: bool) {
    if address.is_ipv4() {
        set_element(namespace, Family::Netdev, PEERS, key::addr(address), known.then_some(Value::None));
    }
}

/// Address families of the tables. The IPv4 table always exists: a restarted driver recognises the balancer by it.
fn families(network: &Overlay) -> impl Iterator<Item = Family> {
    [Family::Ip].into_iter().chain(network.ipv6.as_ref().map(|_| Family::Ip6))
}

/// The source address of the outer packets. The kernel sends none from an address that the node does not have, so
/// behind NAT the routes choose it. The link of the encrypted tunnel always has the address.
fn vxlan_source(topology: &Topology, network: &Overlay) -> IpAddr {
    match topology.vtep {
        address if network.encrypted || !topology.behind_nat => address,
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

fn links(topology: &Topology, network: &Overlay, namespace: &mut NamespaceState) {
    let (mtu, underlay) = (topology.overlay_mtu(network), &topology.underlay);
    let link = |kind, mac, master: Option<&str>, port| Link { kind, mac, mtu, master: master.map(Into::into), port };
    let bridge = link(LinkKind::Bridge, Some(Mac::of(network.balancer)), None, PortFlags::default());
    namespace.links.insert(BRIDGE.into(), bridge);
    let vxlan = LinkKind::Vxlan {
        vni: network.vni,
        port: underlay.port,
        local: vxlan_source(topology, network),
        encrypted: network.encrypted,
        fragments: network.ipv6.is_some(),
    };
    let flags = PortFlags { neigh_suppress: true, no_learning: true, ..PortFlags::default() };
    namespace.links.insert(VXLAN.into(), link(vxlan, None, Some(BRIDGE), flags));
    let own = interfaces(network.subnet, network.balancer, network.ipv6.as_ref());
    for address in own.chain(network.more.iter().copied().map(IpNet::from)) {
        namespace.addresses.insert((BRIDGE.into(), address));
    }
    if let Some((_, balancer)) = topology.link_ends(&network.id) {
        let end = Link {
            kind: LinkKind::End,
            mac: Some(Mac::of(balancer)),
            mtu: topology.mtu,
            master: None,
            port: PortFlags::default(),
        };
        namespace.links.insert(UPLINK.into(), end);
        for [own, balancer] in topology.uplink(&network.id) {
            namespace.addresses.insert((UPLINK.into(), balancer));
            let route = Route { via: own.addr(), dev: UPLINK.into(), onlink: false, source: None, mtu: None };
            namespace.routes.insert(RouteKey::default_route(254, own.addr().is_ipv6()), route);
        }
    }
}

/// Connects a container.
pub(super) fn attach(
    topology: &Topology,
    namespace: &mut NamespaceState,
    id: &str,
    network: &Overlay,
    attachment: &Attachment,
) {
    let name = super::sandbox::link_name(attachment);
    let peer = PeerEnd { namespace: NamespaceId::Sandbox(id.to_owned()), name, mac: Mac::of(attachment.address) };
    let link = Link {
        kind: LinkKind::Veth { peer },
        mac: None,
        mtu: topology.container_mtu(network),
        master: Some(BRIDGE.into()),
        // The forwarding entry is static. With learning, a container could claim the address of another one.
        port: PortFlags { no_learning: true, ..PortFlags::default() },
    };
    let key = FdbKey { dev: Config::port_link(id), mac: Mac::of(attachment.address), vtep: false };
    ports::open(namespace, &key.dev, attachment.address, addresses(attachment.address, network.ipv6.as_ref()));
    namespace.links.insert(key.dev.clone(), link);
    namespace.fdb.insert(key, None);
}

/// Disconnects a container.
pub(super) fn detach(namespace: &mut NamespaceState, id: &str, attachment: &Attachment) {
    let key = FdbKey { dev: Config::port_link(id), mac: Mac::of(attachment.address), vtep: false };
    ports::close(namespace, &key.dev);
    namespace.links.remove(&key.dev);
    namespace.fdb.remove(&key);
}

/// Writes the neighbour entry of an address, and forwarding entries if a container on another node has it. `vteps`
/// holds the address of the node that has each address.
pub(super) fn update_address(
    topology: &Topology,
    network: &Overlay,
    namespace: &mut NamespaceState,
    address: Ipv4Addr,
    vteps: &OwnerMap<Ipv4Addr, IpAddr>,
) {
    let known = vteps.values(&address).next().map(|_| Mac::of(address));
    for shown in addresses(address, network.ipv6.as_ref()) {
        set_or_remove(&mut namespace.neighbours, (BRIDGE.into(), shown), known);
        set_element(namespace, Family::of(shown), KNOWN, key::addr(shown), known.map(|_| Value::None));
    }
    let far = vteps.values(&address).rev().map(|(_, vtep)| *vtep).find(|vtep| *vtep != topology.vtep);
    let key = |vtep| FdbKey { dev: VXLAN.into(), mac: Mac::of(address), vtep };
    set_or_remove(&mut namespace.fdb, key(true), far.map(Some));
    set_or_remove(&mut namespace.fdb, key(false), far.map(|_| None));
    if network.ingress {
        let of_peer = vteps.values(&address).any(|(owner, _)| matches!(owner, OwnerId::Peer(_)));
        ingress::update_balancer(namespace, address, of_peer);
    }
    let here = vteps.values(&address).any(|(source, _)| matches!(source, OwnerId::Sandbox(_)));
    for shown in addresses(address, network.ipv6.as_ref()) {
        set_element(namespace, Family::of(shown), HAIRPIN, key::addr_addr(shown, shown), here.then_some(Value::None));
    }
}

/// Adds or removes a virtual address.
pub(super) fn update_vip(network: &Overlay, namespace: &mut NamespaceState, vip: Ipv4Addr, wanted: bool) {
    for shown in addresses(vip, network.ipv6.as_ref()) {
        let key = (BRIDGE.to_owned(), IpNet::from(shown));
        if !wanted {
            namespace.addresses.remove(&key);
        } else if !namespace.addresses.contains(&key) {
            namespace.addresses.insert(key);
        }
    }
}

/// Balances a frontend to the endpoints in `wanted` instead of those in `previous`. Without endpoints, the frontend is
/// removed, and the node refuses connections.
pub(super) fn update_frontend(
    network: &Overlay,
    namespace: &mut NamespaceState,
    frontend: Frontend,
    previous: &[Backend],
    wanted: &[Backend],
) {
    // For a published port, only the address family is used.
    let called = match frontend {
        Frontend::Port(..) => network.balancer,
        Frontend::Vip(vip) => vip,
    };
    for called in addresses(called, network.ipv6.as_ref()) {
        update_family(network, namespace, (frontend, called), previous, wanted);
    }
}

/// Updates a frontend for one address family: that of `called`, the address that clients connect to.
fn update_family(
    network: &Overlay,
    namespace: &mut NamespaceState,
    (frontend, called): (Frontend, IpAddr),
    previous: &[Backend],
    wanted: &[Backend],
) {
    let (names, family) = (FrontendNames::of(frontend, called), Family::of(called));
    let endpoint = |backend: &Backend| {
        let address =
            addresses(backend.address, network.ipv6.as_ref()).find(|address| Family::of(*address) == family)?;
        Some(Value::Bytes(match frontend {
            Frontend::Port(..) => key::addr_port(address, backend.port),
            Frontend::Vip(_) => key::addr(address),
        }))
    };
    for (slot, i) in (0_u32..).zip(0..previous.len().max(wanted.len())) {
        let key = match frontend {
            Frontend::Port(protocol, port) => key::proto_port_slot(protocol, port, slot),
            Frontend::Vip(_) => key::addr_slot(called, slot),
        };
        set_element(namespace, family, names.slots, key, wanted.get(i).and_then(endpoint));
    }
    let goto = (!wanted.is_empty()).then(|| Value::Verdict(Verdict::Goto(names.chain.clone())));
    set_element(namespace, family, names.frontends, names.key, goto);
    let Some(table) = namespace.tables.get_mut(&table_id(family)) else { return };
    if wanted.is_empty() {
        return table.chains.remove(&names.chain);
    }
    let n = u32::try_from(wanted.len()).unwrap_or(u32::MAX);
    let chain = Chain { base: None, rules: endpoint_rules(frontend, family, n) };
    if table.chains.get(&names.chain) != Some(&chain) {
        table.chains.insert(names.chain, chain);
    }
}

/// The nftables objects of a frontend.
struct FrontendNames {
    /// Map from the frontend to its chain.
    frontends: &'static str,
    /// Map from slots to endpoints.
    slots: &'static str,
    key: Vec<u8>,
    chain: String,
}

impl FrontendNames {
    fn of(frontend: Frontend, called: IpAddr) -> Self {
        match frontend {
            Frontend::Port(protocol, port) => Self {
                frontends: PORTS,
                slots: PORT_SLOTS,
                key: key::proto_port(protocol, port),
                chain: format!("port-{}-{port}", Protocol::name(protocol)),
            },
            Frontend::Vip(_) => {
                Self { frontends: VIPS, slots: VIP_SLOTS, key: key::addr(called), chain: format!("vip-{called}") }
            }
        }
    }
}

/// The rules of a frontend's chain.
///
/// Each frontend has its own chain, and so its own counter. With a common counter, a client that calls two services in
/// turn would always get the same endpoint of each. The second rule is for packets during a change, when a slot of the
/// old count may not exist any more. Slot 0 always exists.
fn endpoint_rules(frontend: Frontend, family: Family, n: u32) -> Vec<Rule> {
    let pick = |count| match frontend {
        Frontend::Port(..) => rules::pick_port(family, count),
        Frontend::Vip(_) => rules::pick_vip(family, count),
    };
    [pick(n)].into_iter().chain((n > 1).then(|| pick(1))).collect()
}

fn sysctls(network: &Overlay, namespace: &mut NamespaceState) {
    crate::sysctl::keep_half_closed(&mut namespace.sysctls, true);
    let mut set = |path: &str, value: &str| namespace.sysctls.insert(path.into(), value.into());
    set("net/ipv4/ip_forward", "1");
    // Packets of external clients arrive here with their own source addresses, and the replies leave here.
    for link in ["all", "default", BRIDGE].into_iter().chain(network.ingress.then_some(UPLINK)) {
        set(&format!("net/ipv4/conf/{link}/rp_filter"), "0");
        set(&format!("net/ipv4/conf/{link}/send_redirects"), "0");
    }
    // Otherwise, bridged packets would be translated twice.
    set("net/bridge/bridge-nf-call-iptables", "0");
    set("net/bridge/bridge-nf-call-ip6tables", "0");
    set("net/ipv6/conf/all/disable_ipv6", "1");
    set("net/ipv6/conf/default/disable_ipv6", "1");
    if network.ipv6.is_some() {
        set("net/ipv6/conf/all/forwarding", "1");
        for link in [BRIDGE].into_iter().chain(network.ingress.then_some(UPLINK)) {
            ipv6_on(namespace, link);
        }
    }
}

fn table(balancing: Balancing, network: &Overlay, family: Family) -> Table {
    let address = Type::address(family);
    let mut sets = BTreeMap::from([(HAIRPIN.to_owned(), Set::keys(&[address, address]))]);
    if !network.ingress {
        sets.insert(KNOWN.to_owned(), Set::keys(&[address]));
    }
    if balancing == Balancing::Ipvs {
        sets.extend(ipvs::sets(network, address));
        return Table { sets, chains: base_chains(balancing, network, family) };
    }
    sets.extend([
        (VIPS.to_owned(), Set::verdicts(&[address])),
        (VIP_SLOTS.to_owned(), Set::map(&[address, Type::Mark], &[address])),
    ]);
    if network.ingress {
        let port_slots = Set::map(&[Type::Proto, Type::Port, Type::Mark], &[address, Type::Port]);
        sets.extend([
            (PORTS.to_owned(), Set::verdicts(&[Type::Proto, Type::Port])),
            (PORT_SLOTS.to_owned(), port_slots),
        ]);
    }
    Table { sets, chains: base_chains(balancing, network, family) }
}

fn base_chains(balancing: Balancing, network: &Overlay, family: Family) -> Chains {
    let marks = balancing == Balancing::Ipvs;
    let mut pre = vec![if marks { rules::mark_vip(family, BRIDGE) } else { rules::vip_front(family, BRIDGE) }];
    let own = addresses(network.balancer, network.ipv6.as_ref()).find(|address| Family::of(*address) == family);
    let mut sources: Vec<Rule> = own.map(|to| rules::hairpin(BRIDGE, to)).into_iter().collect();
    // The kernel chooses a gateway's address for probes and requests of the router into another subnet, but all nodes
    // have that one.
    let gateways = network.more.iter().filter(|_| family == Family::Ip);
    sources
        .extend(gateways.map(|gateway| rules::replace_source(BRIDGE, gateway.addr().into(), network.balancer.into())));
    let mut chains = Chains::from_iter([
        ("post", Chain::base(ChainType::Nat, Hook::Postrouting, 100, sources)),
        ports::no_bypass(&[PORT_PREFIX]),
    ]);
    if network.ingress {
        pre.push(if marks { rules::mark_port(UPLINK) } else { rules::port_front(UPLINK) });
        let forward = vec![
            rules::accept_replies(BRIDGE, UPLINK),
            rules::drop_forward(BRIDGE, UPLINK),
            rules::drop_forward(BRIDGE, BRIDGE),
        ];
        chains.insert("forward", Chain::base(ChainType::Filter, Hook::Forward, 0, forward));
        // Tasks trust what a balancer sends them, so it forwards no connection of a container.
        let guard = own.into_iter().flat_map(|own| rules::probes_only(BRIDGE, own)).collect();
        chains.insert("guard", Chain::base(ChainType::Filter, Hook::Prerouting, -140, guard));
    } else {
        chains.insert("forward", Chain::base(ChainType::Filter, Hook::Forward, 0, vec![known_only(family)]));
    }
    let kind = if marks { ChainType::Filter } else { ChainType::Nat };
    chains.insert("pre", Chain::base(kind, Hook::Prerouting, -100, pre));
    chains
}
