//! Bridge networks in the node's namespace: a Linux bridge for each network, a veth device for each container, and
//! their rules in the node's table.
//!
//! Containers of one network reach each other. Everything else reaches their published ports only.

use std::net::IpAddr;

use skep_nftables::{Family, Rule};

use super::Topology;
use skep_common::{Mac, Subnet};

use crate::desired::{Attachment, Bridge, BridgeLink, Reached, Routing, SourceAddress, interfaces};
use crate::nft::rules::host as rules;
use ipnet::IpNet;

use crate::namespace::{Link, LinkKind, NamespaceId, NamespaceState, PeerEnd, PortFlags};

/// Name of a network's Linux bridge.
pub(super) fn link_name(topology: &Topology, bridge: &Bridge) -> String {
    match &bridge.link {
        BridgeLink::Unnamed => topology.config.bridge_link(&bridge.id),
        BridgeLink::Named(name) | BridgeLink::Existing(name) => name.clone(),
    }
}

/// Name of a container's link to a network.
pub(super) fn container_link(bridge: &Bridge, at: &Attachment) -> String {
    format!("{}{}", bridge.container_links, at.link)
}

fn routing(bridge: &Bridge, family: Family) -> &Routing {
    if family == Family::Ip6 { &bridge.ipv6_routing } else { &bridge.ipv4_routing }
}

/// The Linux bridge of a network, with the address that its containers use as their gateway.
pub(super) fn add_bridge(topology: &Topology, namespace: &mut NamespaceState, bridge: &Bridge) {
    let name = link_name(topology, bridge);
    let (kind, mac) = match bridge.link {
        BridgeLink::Unnamed => (LinkKind::Bridge, Some(Mac::of(bridge.gateway.host()))),
        BridgeLink::Named(_) => (LinkKind::NamedBridge, Some(Mac::of(bridge.gateway.host()))),
        BridgeLink::Existing(_) => (LinkKind::Existing, None),
    };
    namespace.links.insert(name.clone(), Link { kind, mac, mtu: bridge.mtu, master: None, port: PortFlags::default() });
    let own = gateways(bridge).filter(|gateway| !routing(bridge, Family::of(gateway.addr())).without_gateway);
    own.for_each(|address| drop(namespace.addresses.insert((name.clone(), address))));
    if bridge.link.is_ours() {
        super::host::link_sysctls(namespace, &name, bridge.ipv6.is_some());
    }
}

/// The gateway addresses of the containers: IPv4, IPv6 or both.
fn gateways(bridge: &Bridge) -> impl Iterator<Item = IpNet> {
    interfaces(bridge.gateway, bridge.gateway.host(), bridge.ipv6.as_ref())
}

/// Attaches a container; `link` is the name of the link in its namespace.
pub(super) fn attach(
    topology: &Topology,
    namespace: &mut NamespaceState,
    id: &str,
    link: String,
    bridge: &Bridge,
    at: &Attachment,
) {
    let mac = at.mac.unwrap_or_else(|| Mac::of(at.address));
    let peer = PeerEnd { namespace: NamespaceId::Sandbox(id.to_owned()), name: link, mac };
    let link = Link {
        kind: LinkKind::Veth { peer },
        mac: None,
        mtu: bridge.mtu,
        master: Some(link_name(topology, bridge)),
        // See `Facts::bridged`: packets of a container to its own published port return through the same bridge port.
        port: PortFlags { isolated: !bridge.connected, hairpin: topology.bridged, ..PortFlags::default() },
    };
    let name = topology.config.bridge_port(id, &bridge.id);
    namespace.sysctls.insert(super::host::disable_ipv6(&name), "1".into());
    namespace.links.insert(name, link);
}

/// Detaches a container.
pub(super) fn detach(topology: &Topology, namespace: &mut NamespaceState, id: &str, bridge: &Bridge) {
    let name = topology.config.bridge_port(id, &bridge.id);
    namespace.sysctls.remove(&super::host::disable_ipv6(&name));
    namespace.links.remove(&name);
}

/// Whether other machines reach ports of any container at the container's own address.
pub(super) fn has_open_ports(topology: &Topology) -> bool {
    topology.bridges.values().any(|bridge| [Family::Ip, Family::Ip6].iter().any(|family| opens_ports(bridge, *family)))
}

/// Whether other machines reach published ports at the container's own address.
pub(super) fn opens_ports(bridge: &Bridge, family: Family) -> bool {
    routing(bridge, family).reached == Reached::AtContainer || !bridge.trusted_links.is_empty()
}

/// Whether other machines reach published ports at addresses of the node.
pub(super) fn publishes_at_node(bridge: &Bridge, family: Family) -> bool {
    routing(bridge, family).reached != Reached::AtContainer
}

/// Rules of the node's `forward` chain. Those of internal networks come first: a later rule may accept what they drop.
pub(super) fn forward(topology: &Topology, family: Family) -> Vec<Rule> {
    let internal = topology
        .bridges
        .values()
        .filter(|bridge| bridge.internal)
        .map(|bridge| rules::confine(&link_name(topology, bridge)));
    let each = topology.bridges.values().flat_map(|bridge| {
        let link = link_name(topology, bridge);
        let mut all = Vec::from_iter(bridge.connected.then(|| rules::accept_within(&link)));
        all.extend([rules::accept_answers(&link), rules::accept_translated(&link)]);
        all.extend(match routing(bridge, family).reached {
            Reached::AtNode => None,
            Reached::Everything => Some(rules::accept_out(&link)),
            Reached::AtContainer => Some(rules::accept_open_ports(family, None, &link)),
        });
        all.extend(bridge.trusted_links.iter().map(|from| rules::accept_open_ports(family, Some(from), &link)));
        all.push(rules::drop_out(&link));
        all
    });
    internal.chain(each).collect()
}

/// Rules of the node's `post` chain, which translates source addresses.
pub(super) fn translation(topology: &Topology, family: Family) -> Vec<Rule> {
    let rules = |bridge: &Bridge| {
        let (link, routing) = (link_name(topology, bridge), routing(bridge, family));
        let gateway = gateways(bridge).find(|gateway| Family::of(gateway.addr()) == family);
        let rules = gateway.map(|gateway| {
            let (from, to) = (gateway.trunc(), gateway.addr());
            // The kernel never forwards packets from ::1.
            let loopback = to.is_ipv4() && !routing.without_gateway && bridge.link.is_ours();
            let loopback = loopback.then(|| rules::loopback_source(&link, to));
            let hairpin = rules::bridge_hairpin(&link, from);
            let egress = match routing.source {
                SourceAddress::Container => None,
                SourceAddress::Address(to) => Some(rules::egress_from(&link, from, to)),
                SourceAddress::Link => Some(rules::egress(&link, from)),
            };
            loopback.into_iter().chain([hairpin]).chain(egress)
        });
        rules.into_iter().flatten()
    };
    topology.bridges.values().flat_map(rules).collect()
}

/// The default route of a container for one address family.
pub(super) struct DefaultRoute<'a> {
    pub(super) bridge: &'a Bridge,
    pub(super) gateway: IpAddr,
    /// The container's address on the bridge network.
    pub(super) own: IpAddr,
    /// The container's link.
    pub(super) link: String,
}

/// Selects the default route of a container: the first network by name that has a gateway of this family.
pub(super) fn default_route<'a>(
    attached: impl Iterator<Item = (&'a Bridge, &'a Attachment)>,
    family: Family,
) -> Option<DefaultRoute<'a>> {
    let on = |(bridge, attachment): (&'a Bridge, &'a Attachment)| {
        let own = interfaces(bridge.gateway, attachment.address, bridge.ipv6.as_ref());
        let ends = gateways(bridge).zip(own).map(|(gateway, own)| (gateway.addr(), own.addr()));
        let (gateway, own) = ends.into_iter().find(|(gateway, _)| Family::of(*gateway) == family)?;
        Some(DefaultRoute { bridge, gateway, own, link: container_link(bridge, attachment) })
    };
    let found = attached.filter(|(bridge, _)| !bridge.internal).filter_map(on);
    found.min_by_key(|route| &route.bridge.name)
}
