//! The network namespace of one container: a link to each of its networks, its default route, and rules that do not
//! depend on services and do not change while the container exists.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_nftables::{Chain, ChainType, Chains, Family, Hook, Set, Table, TableId, Type, Value};

use super::{DNS_ADDRESS, DNS_PORT, Topology, bridge, ipv6_on};
use skep_common::{Mac, Subnet};

use crate::desired::{Attachment, Bridge, Callers, Ipv6, Overlay, Sandbox, Sharing, addresses, interfaces};
use crate::nft::rules::sandbox::{self as rules, CALLERS};
use crate::nft::{key, table_id};
use ipnet::{IpNet, Ipv4Net};

use crate::namespace::{Link, LinkKind, NamespaceState, PolicyRule, PortFlags, Route, RouteKey};

/// Next hop of replies to a balancer. No host has these addresses: an egress rule replaces the destination MAC by that
/// of the balancer.
const NEXT_HOP: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(169, 254, 255, 254)), IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xa9fe, 0xfffe))];
/// Routing table for replies through `eth0`. The tables of the other links follow.
const REPLY_TABLE: u32 = 100;
/// The main routing table.
pub(super) const MAIN: u32 = 254;

/// A chain that translates addresses on the gateway link, with the family of its table and its name.
type SourceChain = (Family, &'static str, Chain);

/// The overlay networks of a sandbox that are planned on this node.
pub(super) fn overlays<'a>(
    topology: &'a Topology,
    sandbox: &'a Sandbox,
) -> impl Iterator<Item = (&'a Overlay, &'a Attachment)> {
    sandbox.networks.iter().filter_map(|(id, attachment)| Some((topology.networks.get(id)?, attachment)))
}

/// The bridge networks of a sandbox that are planned on this node.
pub(super) fn bridges<'a>(
    topology: &'a Topology,
    sandbox: &'a Sandbox,
) -> impl Iterator<Item = (&'a Bridge, &'a Attachment)> {
    sandbox.networks.iter().filter_map(|(id, attachment)| Some((topology.bridges.get(id)?, attachment)))
}

/// Name of the sandbox's link to a network.
pub(super) fn link_name(attachment: &Attachment) -> String {
    format!("eth{}", attachment.link)
}

/// Name of the sandbox's link to the gateway bridge: the first number that no network uses.
pub(super) fn gateway_name(sandbox: &Sandbox) -> String {
    let free = |number: &u32| sandbox.networks.values().all(|attachment| attachment.link != *number);
    format!("eth{}", (0..).find(free).unwrap_or_default())
}

/// The namespace of a sandbox. `reply_from_ingress`: see [`reply_sources`].
pub(super) fn namespace(
    topology: &Topology,
    sandbox: &Sandbox,
    lease: Option<Ipv4Addr>,
    reply_from_ingress: bool,
) -> NamespaceState {
    let mut namespace = NamespaceState::default();
    // IPv6 only on the loopback link, unless a network has it. "all" is set first, because it overwrites the others.
    for (link, off) in [("all", "1"), ("default", "1"), ("lo", "0")] {
        namespace.sysctls.insert(format!("net/ipv6/conf/{link}/disable_ipv6"), off.into());
    }
    // Packets with any source address arrive through the overlay networks, and no router there sends valid redirects.
    // New links take their settings from "default".
    for link in ["all", "default"] {
        for setting in ["rp_filter", "accept_redirects"] {
            namespace.sysctls.insert(format!("net/ipv4/conf/{link}/{setting}"), "0".into());
        }
    }
    crate::sysctl::keep_half_closed(&mut namespace.sysctls, true);
    let mut links = Vec::new();
    for (network, attachment) in overlays(topology, sandbox) {
        let dev = link_name(attachment);
        overlay_link(topology, &mut namespace, &dev, network, attachment);
        links.push(dev);
    }
    for (network, attachment) in bridges(topology, sandbox) {
        bridge_link(&mut namespace, &bridge::container_link(network, attachment), network, attachment);
    }
    direct_links(topology, sandbox, &mut namespace);
    for family in [Family::Ip, Family::Ip6].into_iter().filter(|_| !sandbox.gateway) {
        if let Some(route) = bridge::default_route(bridges(topology, sandbox), family) {
            let key = RouteKey::default_route(MAIN, route.gateway.is_ipv6());
            namespace
                .routes
                .insert(key, Route { via: route.gateway, dev: route.link, onlink: false, source: None, mtu: None });
        }
    }
    let mut sources = Vec::new();
    if let Some(lease) = lease.filter(|_| sandbox.gateway) {
        let dev = gateway_name(sandbox);
        let from = if reply_from_ingress { reply_sources(topology, sandbox) } else { Vec::new() };
        sources =
            gateway_link(topology, &mut namespace, &dev, (lease, gateway_addresses(topology, sandbox, lease)), &from);
    }
    tables(&mut namespace, &links, &sources, has_ipv6_overlay(topology, sandbox));
    if !sandbox.gateway {
        let ingress = overlays(topology, sandbox).filter(|(network, _)| network.ingress);
        ingress.for_each(|(network, at)| route_replies_only(&mut namespace, network, at));
    }
    namespace
}

/// Gives a container without a default route one through the ingress network, for replies only. The kernel needs a
/// route to the client before a rule can mark the reply. The balancer drops other connections; the rules here make them
/// fail at once.
fn route_replies_only(namespace: &mut NamespaceState, network: &Overlay, at: &Attachment) {
    let dev = link_name(at);
    for address in interfaces(network.range_of(at.address), at.address, network.ipv6.as_ref()) {
        let (family, v6) = (Family::of(address.addr()), address.addr().is_ipv6());
        let Entry::Vacant(default) = namespace.routes.entry(RouteKey::default_route(MAIN, v6)) else { continue };
        default.insert(Route {
            via: NEXT_HOP[usize::from(v6)],
            dev: dev.clone(),
            onlink: true,
            source: None,
            mtu: None,
        });
        if let Some(table) = namespace.tables.get_mut(&table_id(family)) {
            let rules = rules::replies_only(&dev, address.trunc()).into();
            table.chains.insert("replies-only", Chain::base(ChainType::Filter, Hook::Output, 0, rules));
        }
    }
}

pub(super) fn has_ipv6_overlay(topology: &Topology, sandbox: &Sandbox) -> bool {
    overlays(topology, sandbox).any(|(network, _)| network.ipv6.is_some())
}

/// IPv6 on the gateway bridge, if the container has IPv6 on an overlay network, or the node has no other way out.
fn gateway_ipv6(topology: &Topology, sandbox: &Sandbox) -> Option<Ipv6> {
    topology.gateway_ipv6().filter(|_| topology.ipv6_only || has_ipv6_overlay(topology, sandbox))
}

/// The addresses of a container on the gateway bridge.
pub(super) fn gateway_addresses(topology: &Topology, sandbox: &Sandbox, lease: Ipv4Addr) -> Vec<IpNet> {
    interfaces(topology.gateway, lease, gateway_ipv6(topology, sandbox).as_ref()).collect()
}

/// The addresses from which a container may send to the gateway bridge. Its default route also takes the replies from
/// its addresses on the node's own networks there.
pub(super) fn gateway_sources(topology: &Topology, sandbox: &Sandbox, lease: Ipv4Addr) -> Vec<IpAddr> {
    let local = sandbox.networks.iter().filter_map(|(id, at)| {
        let bridge = topology.bridges.get(id).filter(|network| !network.internal).map(|network| &network.ipv6);
        let direct = topology.directs.get(id).filter(|network| !network.internal).map(|network| &network.ipv6);
        Some(addresses(at.address, bridge.or(direct)?.as_ref()))
    });
    addresses(lease, gateway_ipv6(topology, sandbox).as_ref()).chain(local.flatten()).collect()
}

/// The source addresses for replies of UDP and SCTP servers with published ports.
///
/// The route to clients outside of the overlay uses the gateway bridge. Without a source address in that route, the
/// kernel would select the container's address on the gateway bridge, which the client never called. With its ingress
/// address as source, replies match the tracked connection. Packets that the container sends by itself are translated
/// when they leave.
fn reply_sources(topology: &Topology, sandbox: &Sandbox) -> Vec<IpAddr> {
    let ingress = overlays(topology, sandbox).find(|(network, _)| network.ingress);
    ingress.map(|(network, at)| addresses(at.address, network.ipv6.as_ref()).collect()).unwrap_or_default()
}

fn overlay_link(
    topology: &Topology,
    namespace: &mut NamespaceState,
    dev: &str,
    network: &Overlay,
    attachment: &Attachment,
) {
    let table = REPLY_TABLE + attachment.link;
    let link = Link {
        kind: LinkKind::End,
        mac: Some(Mac::of(attachment.address)),
        mtu: topology.container_mtu(network),
        master: None,
        port: PortFlags::default(),
    };
    namespace.links.insert(dev.into(), link);
    let own = network.range_of(attachment.address);
    // The balancer routes between the subnets of the network.
    for other in network.ranges().filter(|range| *range != own) {
        let route = Route { via: own.addr().into(), dev: dev.into(), onlink: false, source: None, mtu: None };
        namespace.routes.insert(RouteKey { table: MAIN, destination: other.trunc().into() }, route);
    }
    // The mark is the address of a balancer in network byte order, so a policy rule can match the balancer's subnet by
    // mask.
    let bytes = |addr: u32| u32::from_ne_bytes(addr.to_be_bytes());
    let mark = |range: Ipv4Net| (bytes(u32::from(range.network())), bytes(u32::from(range.netmask())));
    let marks: Vec<(u32, u32)> = network.ranges().map(mark).collect();
    debug_assert_eq!(marks.first().map(|(mark, _)| *mark), Some(key::mark(Mac::of(network.subnet.network()))));
    for address in interfaces(own, attachment.address, network.ipv6.as_ref()) {
        let v6 = address.addr().is_ipv6();
        let via = NEXT_HOP[usize::from(v6)];
        namespace.addresses.insert((dev.into(), address));
        namespace.rules.extend(marks.iter().map(|(mark, mask)| PolicyRule { v6, mark: *mark, mask: *mask, table }));
        let route = Route { via, dev: dev.into(), onlink: true, source: None, mtu: None };
        namespace.routes.insert(RouteKey::default_route(table, v6), route);
        namespace.neighbours.insert((dev.into(), via), Mac::of(Ipv4Addr::UNSPECIFIED));
    }
    if network.ipv6.is_some() {
        ipv6_on(namespace, dev);
    }
}

/// Adds macvlan and ipvlan links. If no bridge has the default route, the first network by name that is not internal
/// gets it.
fn direct_links(topology: &Topology, sandbox: &Sandbox, namespace: &mut NamespaceState) {
    let attached = || sandbox.networks.iter().filter_map(|(id, at)| Some((topology.directs.get(id)?, at)));
    for (network, at) in attached() {
        let own = || at.mac.unwrap_or_else(|| Mac::of(at.address));
        let link = Link {
            kind: LinkKind::Shared { parent: network.parent.clone(), sharing: network.sharing },
            mac: matches!(network.sharing, Sharing::Macvlan(_)).then(own),
            mtu: network.mtu,
            master: None,
            port: PortFlags::default(),
        };
        namespace.links.insert(link_name(at), link);
        for address in interfaces(network.gateway, at.address, network.ipv6.as_ref()) {
            namespace.addresses.insert((link_name(at), address));
        }
        if network.ipv6.is_some() {
            ipv6_on(namespace, &link_name(at));
        }
    }
    let default = attached().filter(|(network, _)| !network.internal).min_by_key(|(network, _)| &network.name);
    if let Some((network, at)) = default.filter(|_| !sandbox.gateway) {
        for via in addresses(network.gateway.host(), network.ipv6.as_ref()) {
            let route = Route { via, dev: link_name(at), onlink: false, source: None, mtu: None };
            namespace.routes.entry(RouteKey::default_route(MAIN, via.is_ipv6())).or_insert(route);
        }
    }
}

fn bridge_link(namespace: &mut NamespaceState, dev: &str, network: &Bridge, at: &Attachment) {
    let link = Link {
        kind: LinkKind::End,
        mac: Some(at.mac.unwrap_or_else(|| Mac::of(at.address))),
        mtu: network.mtu,
        master: None,
        port: PortFlags::default(),
    };
    namespace.links.insert(dev.into(), link);
    for address in interfaces(network.gateway, at.address, network.ipv6.as_ref()) {
        namespace.addresses.insert((dev.into(), address));
    }
    if network.ipv6.is_some() {
        ipv6_on(namespace, dev);
    }
}

/// Connects the container to the gateway bridge. Returns chains that translate packets from the addresses in `from`.
fn gateway_link(
    topology: &Topology,
    namespace: &mut NamespaceState,
    dev: &str,
    (lease, own): (Ipv4Addr, Vec<IpNet>),
    from: &[IpAddr],
) -> Vec<SourceChain> {
    let link = Link {
        kind: LinkKind::End,
        mac: Some(Mac::of(lease)),
        mtu: topology.mtu,
        master: None,
        port: PortFlags::default(),
    };
    namespace.links.insert(dev.into(), link);
    let mut chains = Vec::new();
    for (address, gateway) in own.into_iter().zip(topology.gateways()) {
        let (keep, via) = (address.addr(), gateway.addr());
        let source = from.iter().copied().find(|source| source.is_ipv6() == keep.is_ipv6());
        namespace.addresses.insert((dev.into(), address));
        let route = Route { via, dev: dev.into(), onlink: false, source, mtu: None };
        namespace.routes.insert(RouteKey::default_route(MAIN, via.is_ipv6()), route);
        if let Some(to) = source {
            let source = Chain::base(ChainType::Nat, Hook::Postrouting, 100, vec![rules::source_of(dev, keep)]);
            let served =
                Chain::base(ChainType::Nat, Hook::Prerouting, -100, vec![rules::served_at(dev, gateway.trunc(), to)]);
            chains.extend([(Family::of(to), "source", source), (Family::of(to), "served", served)]);
        }
        // The bridge drops neighbour solicitations for this address, and ARP requests from addresses of other links.
        namespace.neighbours.insert((dev.into(), via), Mac::of(topology.gateway.host()));
        if via.is_ipv6() {
            ipv6_on(namespace, dev);
        }
    }
    chains
}

fn tables(namespace: &mut NamespaceState, links: &[String], sources: &[SourceChain], ipv6: bool) {
    for family in [Family::Ip].into_iter().chain(ipv6.then_some(Family::Ip6)) {
        namespace.tables.insert(table_id(family), reply_table(links, sources, family));
    }
    let egress = links.iter().map(|link| {
        let rules = vec![rules::mac_from_mark()];
        (format!("egress-{link}"), Chain::base(ChainType::Filter, Hook::Egress(link.clone()), 0, rules))
    });
    if !links.is_empty() {
        let chains = egress.collect();
        namespace.tables.insert(table_id(Family::Netdev), Table { sets: BTreeMap::new(), chains });
    }
}

/// Drops connections from other containers that may not call this one. Ingress networks are excluded: clients of
/// published ports have any address, and other rules limit them.
///
/// The rule is out of the callers' reach, and [`super::ports`] has checked their addresses. It is not at the port
/// itself, because it needs connection tracking, which not all kernels have for bridges.
pub(super) fn limit_callers(topology: &Topology, sandbox: &Sandbox, namespace: &mut NamespaceState, callers: &Callers) {
    let networks: Vec<_> = overlays(topology, sandbox).filter(|(network, _)| !network.ingress).collect();
    for (TableId { family, .. }, table) in namespace.tables.iter_mut().filter(|(id, _)| id.family != Family::Netdev) {
        let known = |(network, _): &(&Overlay, &Attachment)| {
            let on_it =
                callers.addresses.iter().filter(|address| network.ranges().any(|range| range.contains(*address)));
            // The source address of a container that calls its own service.
            let own = callers.only.then_some(network.balancer);
            let shown =
                own.into_iter().chain(on_it.copied()).flat_map(|address| addresses(address, network.ipv6.as_ref()));
            shown.filter(|address| Family::of(*address) == *family).map(key::addr).collect::<Vec<_>>()
        };
        let elements = networks.iter().flat_map(known).map(|address| (address, Value::None)).collect();
        table.sets.insert(CALLERS.into(), Set { elements, ..Set::keys(&[Type::address(*family)]) });
        let rules = networks.iter().map(|(_, at)| rules::callers(*family, &link_name(at), callers.only)).collect();
        table.chains.insert(CALLERS, Chain::base(ChainType::Filter, Hook::Prerouting, -140, rules));
    }
}

/// The table that returns replies to the balancer that sent the request, and redirects DNS queries to the resolver.
fn reply_table(links: &[String], sources: &[SourceChain], family: Family) -> Table {
    let zones = links.iter().map(|link| rules::zone_from_mac(link)).collect();
    let marks = links.iter().map(|link| rules::mark_from_mac(link)).collect();
    let resolver = vec![rules::resolver(DNS_ADDRESS, DNS_PORT)];
    let mut chains = Chains::from_iter([
        ("zones", Chain::base(ChainType::Filter, Hook::Prerouting, -300, zones)),
        // Empty, but needed: with a NAT chain at this hook, the kernel gives one of two equal connections another
        // source port.
        ("unique", Chain::base(ChainType::Nat, Hook::Input, 100, Vec::new())),
        ("in", Chain::base(ChainType::Filter, Hook::Prerouting, -150, marks)),
        ("out", Chain::base(ChainType::Route, Hook::Output, -150, vec![rules::mark_reply()])),
    ]);
    if family == Family::Ip {
        chains.insert("names", Chain::base(ChainType::Nat, Hook::Output, -100, resolver));
    }
    for (_, name, chain) in sources.iter().filter(|(of, ..)| *of == family) {
        chains.insert(*name, chain.clone());
    }
    Table { sets: BTreeMap::new(), chains }
}
