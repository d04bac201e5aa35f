//! The node's own namespace: the gateway bridge, the links to ingress balancers, the bridge networks, and one nftables
//! table. Other programs have links and tables here too. Skep changes only what has its own names.
//!
//! A chain of another program can still drop forwarded packets (for instance a FORWARD policy of DROP), because each
//! base chain of a hook sees the packet. [`crate::firewall`] plans the rules for such chains.

use std::net::{IpAddr, Ipv4Addr};

use skep_common::{Mac, Subnet};
use skep_nftables::{Chain, ChainType, Chains, Family, Hook, Rule, Set, Table, Type, Value};

use super::{Topology, bridge, ipv6_on, ports, senders, set_element, substitute};
use crate::desired::{NodePort, Protocol, Sandbox, addresses};
use crate::namespace::{FdbKey, Link, LinkKind, NamespaceId, NamespaceState, PeerEnd, PortFlags};
use crate::nft::rules::host::{self as rules, BOUND_PORTS, HOST_PORTS, LISTENERS, OPEN_PORTS, PEERS, PUBLISHED_PORTS};
use crate::nft::rules::source_routing;
use crate::nft::{key, table_id};
use crate::sysctl::{FORWARD_IPV4, FORWARD_IPV6};

/// The node's namespace without containers.
pub(super) fn namespace(topology: &Topology) -> NamespaceState {
    let mut namespace = NamespaceState::default();
    if !topology.member && topology.bridges.is_empty() {
        return namespace;
    }
    if topology.member {
        gateway_bridge(topology, &mut namespace);
        ingress_links(topology, &mut namespace);
    }
    topology.bridges.values().for_each(|network| bridge::add_bridge(topology, &mut namespace, network));
    own_links(topology).iter().for_each(|link| accept_restored_sources(topology, &mut namespace, link));
    let with_ipv6 = topology.has_ipv6() || (topology.member && topology.underlay.address.is_ipv6());
    for family in [Family::Ip].into_iter().chain(with_ipv6.then_some(Family::Ip6)) {
        namespace.tables.insert(table_id(family), table(topology, family));
    }
    if topology.member {
        let mut frames = ports::table(&topology.config.gateway_link_prefix(), false);
        if topology.bridged {
            isolate(topology, &mut frames.chains);
        }
        namespace.tables.insert(table_id(Family::Bridge), frames);
    }
    namespace
}

/// The links that Skep has created for the packets of containers and balancers.
fn own_links(topology: &Topology) -> Vec<String> {
    let own_bridges = topology.bridges.values().filter(|network| network.link.is_ours());
    let mut links: Vec<String> = own_bridges.map(|network| bridge::link_name(topology, network)).collect();
    if topology.member {
        links.push(topology.config.gateway_bridge.clone());
        links.extend(topology.ingress.iter().map(|(id, _)| topology.config.ingress_link(id)));
    }
    links
}

/// Lets a link pass the replies to which [`source_routing`] has given an address of the node.
fn accept_restored_sources(topology: &Topology, namespace: &mut NamespaceState, link: &str) {
    let mut set =
        |name: &str, value: &str| namespace.sysctls.insert(format!("net/ipv4/conf/{link}/{name}"), value.into());
    if topology.routes_by_source {
        set("accept_local", "1");
        // Loose mode. It wins over a strict one for all links.
        set("rp_filter", "2");
    } else {
        set("accept_local", "0");
    }
}

/// The chains of the IPv4 table that make replies follow the node's policy rules.
fn route_replies_by_source(topology: &Topology, chains: &mut Chains) {
    let links = own_links(topology);
    let forged = links.iter().map(|link| source_routing::drop_forged_source(link));
    let restored = links.iter().map(|link| source_routing::restore_source(link));
    // After connection tracking, and before address translation.
    let chain = |hook, rules| Chain::base(ChainType::Filter, hook, -150, rules);
    chains.insert("replies", chain(Hook::Prerouting, forged.chain(restored).collect()));
    chains.insert("reply-errors", chain(Hook::Output, vec![source_routing::error_to_container()]));
}

/// Separates containers on the gateway bridge where ports can't be isolated (see `Facts::bridged`). The priority is
/// before that of destination NAT, so that frames still have their original addresses.
fn isolate(topology: &Topology, chains: &mut Chains) {
    let ports = topology.config.gateway_link_prefix();
    let rule = rules::gateway_only(&ports, Mac::of(topology.gateway.host()));
    let chain = |hook, priority, rule| Chain::base(ChainType::Filter, hook, priority, vec![rule]);
    chains.insert("isolation", chain(Hook::Prerouting, -350, rule));
    // ARP between containers and the node is not forwarded, so this chain does not see it.
    chains.insert("no-arp", chain(Hook::Forward, 0, rules::arp_to_gateway_only(&ports)));
}

/// Sysctls of a link that Skep created. IPv6 only if a network has it; packets from 127/8 may leave through the link.
pub(super) fn link_sysctls(namespace: &mut NamespaceState, link: &str, ipv6: bool) {
    if ipv6 {
        ipv6_on(namespace, link);
    } else {
        namespace.sysctls.insert(disable_ipv6(link), "1".into());
    }
    namespace.sysctls.insert(format!("net/ipv4/conf/{link}/route_localnet"), "1".into());
}

pub(super) fn disable_ipv6(link: &str) -> String {
    format!("net/ipv6/conf/{link}/disable_ipv6")
}

fn gateway_bridge(topology: &Topology, namespace: &mut NamespaceState) {
    let bridge = &topology.config.gateway_bridge;
    let link = Link {
        kind: LinkKind::Bridge,
        mac: Some(Mac::of(topology.gateway.host())),
        mtu: topology.mtu,
        master: None,
        port: PortFlags::default(),
    };
    namespace.links.insert(bridge.clone(), link);
    topology.gateways().for_each(|address| drop(namespace.addresses.insert((bridge.clone(), address))));
    link_sysctls(namespace, bridge, topology.has_ipv6());
}

/// Connects a container to the gateway bridge.
pub(super) fn attach(
    topology: &Topology,
    namespace: &mut NamespaceState,
    id: &str,
    sandbox: &Sandbox,
    lease: Ipv4Addr,
) {
    let peer = PeerEnd {
        namespace: NamespaceId::Sandbox(id.to_owned()),
        name: super::sandbox::gateway_name(sandbox),
        mac: Mac::of(lease),
    };
    let link = Link {
        kind: LinkKind::Veth { peer },
        mac: None,
        mtu: topology.mtu,
        master: Some(topology.config.gateway_bridge.clone()),
        port: PortFlags {
            isolated: !topology.bridged,
            hairpin: topology.bridged,
            no_learning: true,
            ..PortFlags::default()
        },
    };
    let name = topology.config.gateway_link(id);
    for neighbour in neighbour_keys(topology, lease) {
        namespace.neighbours.insert(neighbour, Mac::of(lease));
    }
    ports::open(namespace, &name, lease, super::sandbox::gateway_sources(topology, sandbox, lease).into_iter());
    namespace.fdb.insert(fdb_key(&name, lease), None);
    namespace.sysctls.insert(disable_ipv6(&name), "1".into());
    namespace.links.insert(name, link);
}

/// Permanent neighbour entries of a container. They keep other containers from claiming its address by ARP.
fn neighbour_keys(topology: &Topology, lease: Ipv4Addr) -> impl Iterator<Item = (String, IpAddr)> {
    addresses(lease, topology.gateway_ipv6().as_ref()).map(|address| (topology.config.gateway_bridge.clone(), address))
}

/// The static forwarding entry of a container, for the same reason.
fn fdb_key(port: &str, lease: Ipv4Addr) -> FdbKey {
    FdbKey { dev: port.to_owned(), mac: Mac::of(lease), vtep: false }
}

/// Disconnects a container from the gateway bridge.
pub(super) fn detach(topology: &Topology, namespace: &mut NamespaceState, id: &str, lease: Ipv4Addr) {
    let name = topology.config.gateway_link(id);
    for neighbour in neighbour_keys(topology, lease) {
        namespace.neighbours.remove(&neighbour);
    }
    ports::close(namespace, &name);
    namespace.fdb.remove(&fdb_key(&name, lease));
    namespace.sysctls.remove(&disable_ipv6(&name));
    namespace.links.remove(&name);
}

/// Enables forwarding if a container or network needs it. Otherwise Skep does not manage these sysctls.
pub(super) fn set_forwarding(topology: &Topology, namespace: &mut NamespaceState, needed: bool) {
    crate::sysctl::keep_half_closed(&mut namespace.sysctls, needed);
    for (setting, needed) in [(FORWARD_IPV4, needed), (FORWARD_IPV6, needed && topology.has_ipv6())] {
        if needed {
            namespace.sysctls.insert(setting.into(), "1".into());
        } else {
            namespace.sysctls.remove(setting);
        }
    }
}

/// Forwards a published port to a balancer with these addresses. Without addresses, the port is the node's own again.
pub(super) fn update_published_port(
    namespace: &mut NamespaceState,
    protocol: Protocol,
    port: u16,
    balancer: &[IpAddr],
) {
    for family in [Family::Ip, Family::Ip6] {
        let to = balancer.iter().find(|address| Family::of(**address) == family);
        set_element(
            namespace,
            family,
            PUBLISHED_PORTS,
            key::proto_port(protocol, port),
            to.map(|to| Value::Bytes(key::addr(*to))),
        );
    }
}

/// A port at a container's own address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OpenPort {
    pub(super) address: IpAddr,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
}

/// Forwards a port of the node to a port of a container with these addresses. Without addresses, the port is the node's
/// own again.
pub(super) fn update_host_port(namespace: &mut NamespaceState, from: NodePort, container: &[IpAddr], target: u16) {
    for family in [Family::Ip, Family::Ip6] {
        let to = container.iter().find(|address| Family::of(**address) == family);
        let to = to.map(|address| Value::Bytes(key::addr_port(*address, target)));
        let NodePort { address, protocol, port } = from;
        match address {
            None => set_element(namespace, family, HOST_PORTS, key::proto_port(protocol, port), to),
            Some(address) if Family::of(address) == family => {
                set_element(namespace, family, BOUND_PORTS, key::addr_proto_port(address, protocol, port), to);
            }
            _ => {}
        }
    }
}

/// Allows or forbids that other machines reach a port at the container's own address.
pub(super) fn update_open_port(
    namespace: &mut NamespaceState,
    OpenPort { address, protocol, port }: OpenPort,
    open: bool,
) {
    let key = key::addr_proto_port(address, protocol, port);
    set_element(namespace, Family::of(address), OPEN_PORTS, key, open.then_some(Value::None));
}

/// Adds or removes a program that keeps the traffic to its loopback address although the port is published.
pub(super) fn update_listener(namespace: &mut NamespaceState, listener: NodePort, exists: bool) {
    let NodePort { address: Some(address), protocol, port } = listener else { return };
    let key = key::addr_proto_port(address, protocol, port);
    set_element(namespace, Family::of(address), LISTENERS, key, exists.then_some(Value::None));
}

/// Adds or removes a node whose datagrams may be fragmented, and whose VXLAN packets are not tracked.
pub(super) fn update_peer(namespace: &mut NamespaceState, address: IpAddr, known: bool) {
    set_element(namespace, Family::of(address), PEERS, key::addr(address), known.then_some(Value::None));
}

fn ingress_links(topology: &Topology, namespace: &mut NamespaceState) {
    for (network, _) in &topology.ingress {
        let Some((own, balancer)) = topology.link_ends(network) else { continue };
        let name = topology.config.ingress_link(network);
        let peer = PeerEnd {
            namespace: NamespaceId::Balancer(network.clone()),
            name: super::balancer::UPLINK.into(),
            mac: Mac::of(balancer),
        };
        let link = Link {
            kind: LinkKind::Veth { peer },
            mac: Some(Mac::of(own)),
            mtu: topology.mtu,
            master: None,
            port: PortFlags::default(),
        };
        namespace.links.insert(name.clone(), link);
        let ends = topology.uplink(network);
        link_sysctls(namespace, &name, ends.iter().any(|[own, _]| own.addr().is_ipv6()));
        ends.into_iter().for_each(|[own, _]| drop(namespace.addresses.insert((name.clone(), own))));
    }
}

/// Rules of a node in a swarm: those of the gateway bridge and of the links to ingress balancers.
#[derive(Default)]
struct MemberRules {
    post: Vec<Rule>,
    forward: Vec<Rule>,
    input: Vec<Rule>,
    links: Vec<String>,
}

impl MemberRules {
    fn new(topology: &Topology, family: Family) -> Self {
        let bridge = topology.config.gateway_bridge.clone();
        let Some(gateway) = topology.gateways().find(|gateway| Family::of(gateway.addr()) == family) else {
            return Self::default();
        };
        let from = gateway.trunc();
        let (address, port) = (topology.underlay.address, topology.underlay.port);
        // A balancer can't reply to a loopback address.
        let known = Some(address).filter(|address| !address.is_loopback() && Family::of(*address) == family);
        let mut post = Vec::new();
        // The kernel never forwards packets from or to ::1.
        let loopback = |out: &str, to| (family == Family::Ip).then(|| rules::loopback_source(out, to));
        for (network, _) in &topology.ingress {
            let out = topology.config.ingress_link(network);
            // Do not use the node's address on the gateway bridge: a container would reply to it directly, not through
            // the balancer.
            let ends = topology.uplink(network).into_iter().map(|[own, _]| own.addr());
            if let Some(to) = known.or_else(|| ends.into_iter().find(|own| Family::of(*own) == family)) {
                post.extend(loopback(&out, to));
                post.push(rules::gateway_source(&out, from, to));
            }
        }
        post.extend(loopback(&bridge, gateway.addr()));
        post.push(rules::bridge_hairpin(&bridge, from));
        post.push(rules::egress(&bridge, from));
        let ingress = topology.ingress.iter().map(|(id, _)| topology.config.ingress_link(id));
        let links: Vec<_> = ingress.chain([bridge.clone()]).collect();
        let networks = topology.bridges.values().map(|network| bridge::link_name(topology, network));
        let from_containers = links.iter().cloned().chain(networks).map(|link| rules::vxlan_from(&link, port));
        let input = from_containers.clone().chain([rules::vxlan_from_strangers(family, port)]).collect();
        // Another machine can route the gateway subnet or the address of a balancer through this node. It may reach
        // published ports only, at the node's addresses: there they are limited to some addresses and sources.
        let published_only =
            |link: &String| [rules::accept_answers(link), rules::accept_translated(link), rules::drop_out(link)];
        let forward = from_containers.chain(links.iter().flat_map(published_only)).collect();
        Self { post, forward, input, links }
    }
}

/// Keeps the forwarding for containers from making the node a router between its other links.
fn no_routing_between_others(topology: &Topology) -> Vec<Rule> {
    if topology.router {
        return Vec::new();
    }
    let others = rules::drop_between_others(&topology.config.ingress_link_prefix(), &topology.config.gateway_bridge);
    vec![rules::accept_bridges(true), rules::accept_bridges(false), others]
}

fn table(topology: &Topology, family: Family) -> Table {
    let MemberRules { mut post, forward, input, links } =
        if topology.member { MemberRules::new(topology, family) } else { MemberRules::default() };
    post.extend(bridge::translation(topology, family));
    // Rules of bridge networks come first: a rule of the gateway bridge could accept packets that an internal network
    // must drop.
    let forward = bridge::forward(topology, family)
        .into_iter()
        .chain(forward)
        .chain(no_routing_between_others(topology))
        .collect();
    let bridges = topology.bridges.values().map(|network| bridge::link_name(topology, network));
    let guarded = links.into_iter().chain(bridges).filter(|_| family == Family::Ip);
    let fragments = topology.member && family == Family::Ip && topology.underlay.address.is_ipv4();
    let fragments = fragments.then(|| rules::allow_fragments(topology.underlay.port));
    let is_untracked = topology.member && !topology.tracks_vxlan && Family::of(topology.underlay.address) == family;
    let vxlan_port = is_untracked.then_some(topology.underlay.port);
    let untracked = vxlan_port.map(|port| rules::untrack_received_vxlan(family, port));
    let guard = guarded.map(|link| rules::drop_loopback(&link)).chain(fragments).chain(untracked).collect();
    let address = Type::address(family);

    let accept = |own| vec![rules::published_ports(family), rules::bound_ports(family, own), rules::host_ports(family)];
    let refuse = topology.sources.iter().map(|((protocol, port), ranges)| {
        let from: Vec<_> = substitute::with_substitutes(topology, ranges)
            .into_iter()
            .filter(|range| Family::of(range.addr()) == family)
            .collect();
        rules::only_from(*protocol, *port, &from)
    });
    let from_outside = refuse.chain(accept(false)).collect();
    let untranslated = if family == Family::Ip6 { rules::keep_loopback() } else { rules::keep_listeners(family) };
    let own = [untranslated].into_iter().chain(accept(true)).collect();
    let open_ports = Set::keys(&[address, Type::Proto, Type::Port]);
    let open_ports = bridge::has_open_ports(topology).then(|| (OPEN_PORTS.into(), open_ports));
    let sets = [
        (PUBLISHED_PORTS.into(), Set::map(&[Type::Proto, Type::Port], &[address])),
        (HOST_PORTS.into(), Set::map(&[Type::Proto, Type::Port], &[address, Type::Port])),
        (BOUND_PORTS.into(), Set::map(&[address, Type::Proto, Type::Port], &[address, Type::Port])),
        (LISTENERS.into(), Set::keys(&[address, Type::Proto, Type::Port])),
        (PEERS.into(), Set::keys(&[address])),
        senders::set(family),
    ];
    let mut table = Table {
        sets: sets.into_iter().chain(open_ports).collect(),
        chains: Chains::from_iter([
            ports::no_bypass(&[&topology.config.gateway_link_prefix(), &topology.config.bridge_port_prefix()]),
            ("guard", Chain::base(ChainType::Filter, Hook::Prerouting, -300, guard)),
            ("forward", Chain::base(ChainType::Filter, Hook::Forward, 0, forward)),
            ("input", Chain::base(ChainType::Filter, Hook::Input, 0, input)),
            ("pre", Chain::base(ChainType::Nat, Hook::Prerouting, -100, from_outside)),
            ("out", Chain::base(ChainType::Nat, Hook::Output, -100, own)),
            ("post", Chain::base(ChainType::Nat, Hook::Postrouting, 100, post)),
        ]),
    };
    if let Some(port) = vxlan_port {
        let untracked = vec![rules::untrack_sent_vxlan(family, port)];
        table.chains.insert("untracked", Chain::base(ChainType::Filter, Hook::Output, -300, untracked));
    }
    if family == Family::Ip {
        substitute::in_node(topology, &mut table.chains);
        if topology.routes_by_source {
            route_replies_by_source(topology, &mut table.chains);
        }
    }
    table
}
