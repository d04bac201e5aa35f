//! Replies to clients of published ports whose address is in a subnet of Skep's own networks, such as 10.0.0.7 behind a
//! router.
//!
//! A namespace would route such a reply into its own subnet. Where a mark can select the right route, the client keeps
//! its address. Elsewhere it gets a substitute address: the first byte is replaced when a packet arrives, and restored
//! after the reply is routed. The new byte is in the reserved range 240.0.0.0/4, and differs between node, balancer and
//! container, because a packet passes all three. IPv6 needs none of this: its prefixes are unique.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use skep_common::{Mac, Subnet};
use skep_nftables::{Chain, ChainType, Chains, Family, Hook, Rule};

use super::{Topology, balancer, bridge, sandbox};
use crate::desired::{Overlay, Sandbox};
use crate::namespace::{NamespaceState, PolicyRule, Route, RouteKey};
use crate::nft::rules::host::{BOUND_PORTS, HOST_PORTS, PUBLISHED_PORTS};
use crate::nft::rules::substitute::{self as rules, Substitutes};
use crate::nft::{key, table_id};

/// First bytes of substitute addresses.
const IN_NODE: u8 = 253;
const IN_BALANCER: u8 = 252;
const IN_SANDBOX: u8 = 251;
/// Contains all substitute addresses.
const SUBSTITUTES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(248, 0, 0, 0), 5);
/// Routing table that has only the default route of the main table.
const OUTSIDE_TABLE: u32 = 99;
/// Mark of replies that leave a balancer through its link to the node. IPVS uses no mark below 65536.
const UPLINK_MARK: u32 = 1;
/// Priorities: before connection tracking, between that and NAT, and after NAT.
const BEFORE_TRACKING: i32 = -290;
const BEFORE_NAT: i32 = -145;
const AFTER_NAT: i32 = 300;

/// The substitute addresses of subnets, each with the name of its link. A subnet gets none if they would not be unique.
fn substitutes(first: u8, subnets: impl IntoIterator<Item = (String, Ipv4Net)>) -> Vec<(String, Substitutes)> {
    let mut all: Vec<(String, Substitutes)> = Vec::new();
    for (link, subnet) in subnets.into_iter().filter(|(_, subnet)| subnet.prefix_len() >= 8) {
        let [_, b, c, d] = subnet.network().octets();
        let range = subnet.with_addr(Ipv4Addr::new(first, b, c, d));
        if all.iter().all(|(_, other)| !other.range.overlaps(&range)) {
            all.push((link, Substitutes { subnet: subnet.trunc(), range }));
        }
    }
    all
}

/// The chains that apply the rules `substitute`, and restore the addresses in replies.
fn chains(substitute: Vec<Rule>, all: &[(String, Substitutes)]) -> Vec<(&'static str, Chain)> {
    let restore = all.iter().map(|(_, substitutes)| substitutes.restore()).collect();
    vec![
        ("substitute", Chain::base(ChainType::Filter, Hook::Prerouting, BEFORE_TRACKING, substitute)),
        ("restore", Chain::base(ChainType::Filter, Hook::Postrouting, AFTER_NAT, restore)),
    ]
}

fn add_chains(namespace: &mut NamespaceState, chains: Vec<(&'static str, Chain)>) {
    if let Some(table) = namespace.tables.get_mut(&table_id(Family::Ip)) {
        chains.into_iter().for_each(|(name, chain)| table.chains.insert(name, chain));
    }
}

/// Sends packets with this mark along the default route, also if their destination is in a subnet of the namespace.
/// Returns false if there is no default route.
fn route_outside(namespace: &mut NamespaceState, mark: u32) -> bool {
    let Some(route) = namespace.routes.get(&RouteKey::default_route(sandbox::MAIN, false)) else { return false };
    let route = Route { source: None, ..route.clone() };
    namespace.routes.insert(RouteKey::default_route(OUTSIDE_TABLE, false), route);
    namespace.rules.insert(PolicyRule { v6: false, mark, mask: u32::MAX, table: OUTSIDE_TABLE });
    true
}

/// The substitutes for the subnets of the bridges that Skep created in the node's namespace.
fn of_node(topology: &Topology) -> Vec<(String, Substitutes)> {
    let gateway = topology.member.then(|| (topology.config.gateway_bridge.clone(), topology.gateway));
    let networks = topology.bridges.values().filter(|network| network.link.is_ours());
    let networks = networks.map(|network| (bridge::link_name(topology, network), network.gateway));
    substitutes(IN_NODE, gateway.into_iter().chain(networks))
}

/// Adds the chains of the node's IPv4 table. Skep does not own the node's routes, so all clients in these subnets get a
/// substitute address. Packets to other ports than published ones are not changed.
pub(super) fn in_node(topology: &Topology, table: &mut Chains) {
    const PORTS: &str = "substitute-ports";
    const SOURCES: &str = "substitute-sources";
    let all = of_node(topology);
    let foreign = all.iter().map(|(bridge, substitutes)| substitutes.foreign(bridge, PORTS)).collect();
    chains(foreign, &all).into_iter().for_each(|(name, chain)| table.insert(name, chain));
    let maps = [(PUBLISHED_PORTS, false), (HOST_PORTS, false), (BOUND_PORTS, true)];
    let ports = maps.map(|(map, bound)| rules::to_published_port(map, bound, SOURCES));
    table.insert(PORTS, Chain { base: None, rules: ports.into() });
    let sources = all.iter().flat_map(|(bridge, substitutes)| substitutes.unreachable(bridge));
    table.insert(SOURCES, Chain { base: None, rules: sources.collect() });
}

/// The allowed source ranges of a port, with the substitutes of the subnets that are a part of one of them. A range
/// that is exactly such a subnet stands for the node's containers, and not for other machines.
pub(super) fn with_substitutes(topology: &Topology, ranges: &[IpNet]) -> Vec<IpNet> {
    let is_part = |subnet: IpNet| ranges.iter().any(|range| range.contains(&subnet) && *range != subnet);
    let allowed = of_node(topology).into_iter().filter(|(_, substitutes)| is_part(substitutes.subnet.into()));
    ranges.iter().copied().chain(allowed.map(|(_, substitutes)| substitutes.range.into())).collect()
}

/// In the balancer of an ingress network: only a client with an address of the balancer itself gets a substitute.
pub(super) fn in_balancer(topology: &Topology, network: &Overlay, namespace: &mut NamespaceState) {
    let Some((_, called)) = topology.link_ends(&network.id) else { return };
    if !route_outside(namespace, UPLINK_MARK) {
        return;
    }
    let all = substitutes(IN_BALANCER, network.ranges().map(|range| (balancer::BRIDGE.to_owned(), range)));
    let own = all.iter().map(|(_, substitutes)| substitutes.own_address(balancer::UPLINK)).collect();
    let mark = || network.ranges().map(|range| rules::mark_reply_into(range.trunc(), called, UPLINK_MARK)).collect();
    let mut chains = chains(own, &all);
    chains.push(("replies", Chain::base(ChainType::Filter, Hook::Prerouting, BEFORE_NAT, mark())));
    // For the balancer's own ICMP errors, such as "fragmentation needed".
    chains.push(("errors", Chain::base(ChainType::Route, Hook::Output, BEFORE_NAT, mark())));
    add_chains(namespace, chains);
}

/// In a container on overlay networks. Clients arrive through the ingress network, or, with `host_ports`, through the
/// link of the default route. A TCP client keeps its address unless the container has it.
pub(super) fn in_sandbox(topology: &Topology, sandbox: &Sandbox, host_ports: bool, namespace: &mut NamespaceState) {
    let overlays: Vec<_> = sandbox::overlays(topology, sandbox).collect();
    let ingress = overlays.iter().filter(|(network, _)| network.ingress).map(|(_, at)| sandbox::link_name(at));
    let mut entries: Vec<String> = ingress.collect();
    let default = namespace.routes.get(&RouteKey::default_route(sandbox::MAIN, false)).cloned();
    // ICMP errors do not find the connection of a substitute address, so its packets must fit into the overlay from the
    // start.
    let mtu = overlays
        .iter()
        .filter(|(network, _)| network.ingress)
        .map(|(network, _)| topology.container_mtu(network))
        .min();
    if let Some(route) = default.clone().filter(|_| mtu.is_some()) {
        let key = RouteKey { table: sandbox::MAIN, destination: SUBSTITUTES.into() };
        namespace.routes.insert(key, Route { mtu, ..route });
    }
    let on_default = namespace.addresses.iter().filter_map(|(link, address)| match address {
        IpNet::V4(subnet) if default.as_ref().is_some_and(|route| route.dev == *link) => Some((link.clone(), *subnet)),
        _ => None,
    });
    let on_overlays =
        overlays.iter().flat_map(|(network, at)| network.ranges().map(move |range| (sandbox::link_name(at), range)));
    let all = substitutes(IN_SANDBOX, on_overlays.chain(on_default));
    let mut marks = None;
    if let Some(Route { via: IpAddr::V4(via), dev, .. }) = default.filter(|_| host_ports && !overlays.is_empty()) {
        // Like the marks of balancers: the address of the next hop.
        let mark = key::mark(Mac::of(via));
        route_outside(namespace, mark);
        let others = all.iter().filter(|(link, _)| *link != dev);
        let rules = others.map(|(_, other)| rules::mark_connection_from(&dev, other.subnet, mark)).collect();
        marks = Some(("outside", Chain::base(ChainType::Filter, Hook::Prerouting, BEFORE_NAT, rules)));
        entries.push(dev);
    }
    if entries.is_empty() {
        return;
    }
    let mut substitute = Vec::new();
    for entry in &entries {
        for (link, substitutes) in &all {
            substitute.push(substitutes.own_address(entry));
            substitute.extend((link != entry).then(|| substitutes.connectionless(entry)));
        }
    }
    add_chains(namespace, chains(substitute, &all).into_iter().chain(marks).collect());
}
