//! Keeps confined containers from metadata services, and from all ports of nodes except those published to everybody.
//!
//! The rules are in the node's namespace, where the container's packets leave the gateway bridge. They check each
//! packet, so the removal of a grant also ends open connections. A node without confined containers has no such rules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use skep_common::reach::{Destination, is_node_only};
use skep_nftables::{Chain, ChainType, Family, Hook, Set, Type, Value};

use super::{Facts, INGRESS_SUBNET, NODE_PREFIX, NODE_PREFIX_LENGTH, Topology};
use crate::desired::{ConfinedSandbox, Desired, NodePort, Nodes, Protocol, interfaces};
use crate::namespace::NamespaceState;
use crate::nft::rules::confinement as rules;
use crate::nft::{key, table_id};

const NODE_RANGE: IpNet = IpNet::new_assert(IpAddr::V6(NODE_PREFIX), NODE_PREFIX_LENGTH);

type Ports = BTreeSet<(Protocol, u16)>;

/// The content of the sets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Confinement {
    /// By address on the gateway bridge or on a bridge network.
    containers: BTreeMap<Ipv4Addr, ConfinedSandbox>,
    nodes: Arc<Nodes>,
    /// The ports that all nodes publish to everybody.
    mesh: Ports,
    /// The ports that this node publishes to everybody, with those of the mesh.
    own: Ports,
}

impl Confinement {
    pub(super) fn of(topology: &Topology, desired: &Desired, facts: &Facts) -> Self {
        let mut containers = BTreeMap::new();
        for (id, sandbox) in &desired.confined {
            let bridges = desired
                .attachments
                .get(id)
                .into_iter()
                .flat_map(|attachments| super::sandbox::bridges(topology, attachments));
            let addresses = bridges.map(|(_, at)| at.address).chain(facts.sandboxes.get(id).copied().flatten());
            containers.extend(addresses.map(|address| (address, sandbox.clone())));
        }
        if containers.is_empty() {
            return Self::default();
        }
        let unbound = desired.attachments.values().flat_map(|sandbox| &sandbox.host_ports).map(|port| port.on(None));
        let bound = desired.bound_ports.values().flatten().map(|bound| bound.port.on(Some(bound.address)));
        // These include the ports of tasks that drain.
        let of_tasks =
            desired.nodes.own_ports.iter().map(|&(protocol, port)| NodePort { address: None, protocol, port });
        let own = public(desired, mesh_ports(desired).chain(unbound).chain(bound).chain(of_tasks));
        Self { containers, nodes: Arc::clone(&desired.nodes), mesh: public(desired, mesh_ports(desired)), own }
    }

    /// Replaces the sets and chains in the node's tables.
    pub(super) fn write(&self, topology: &Topology, namespace: &mut NamespaceState) {
        for family in [Family::Ip, Family::Ip6] {
            let Some(table) = namespace.tables.get_mut(&table_id(family)) else { continue };
            let router = router_entry(topology, family).filter(|_| !self.nodes.routers.is_empty());
            let (sets, chains) = (self.sets(family).into_iter(), chains(family, router).into_iter());
            if self.containers.is_empty() {
                sets.for_each(|(name, _)| drop(table.sets.remove(name)));
                chains.for_each(|(name, _)| table.chains.remove(name));
            } else {
                table.sets.extend(sets.map(|(name, set)| (name.into(), set)));
                chains.for_each(|(name, chain)| table.chains.insert(name, chain));
            }
        }
    }

    fn sets(&self, family: Family) -> [(&'static str, Set); 9] {
        let (mut metadata, mut granted) = (Vec::new(), Vec::new());
        for (&container, ConfinedSandbox { reach }) in &self.containers {
            for destination in reach {
                match *destination {
                    Destination::Metadata => metadata.push(key::addr(container.into())),
                    Destination::NodePort(port) => granted.push(key::addr_port(container.into(), port)),
                }
            }
        }
        let address = Type::address(family);
        let addresses = |all: &BTreeSet<IpAddr>| {
            set(&[address], all.iter().copied().filter(|ip| Family::of(*ip) == family).map(key::addr))
        };
        let ports = |all: &Ports| {
            set(&[Type::Proto, Type::Port], all.iter().map(|&(protocol, port)| key::proto_port(protocol, port)))
        };
        let open = self.nodes.open_ports.iter().filter(|(at, ..)| Family::of(*at) == family);
        let open = open.map(|&(at, protocol, port)| key::addr_proto_port(at, protocol, port));
        // The proxy for IPv6 clients, and tasks on the network `host`.
        let served = if family == Family::Ip6 { self.own.clone() } else { &self.own & &self.nodes.own_ports };
        [
            (rules::CONFINED, set(&[Type::Ipv4], self.containers.keys().map(|&ip| key::addr(ip.into())))),
            (rules::GRANTED_METADATA, set(&[Type::Ipv4], metadata)),
            (rules::GRANTED_PORTS, set(&[Type::Ipv4, Type::Port], granted)),
            (rules::NODES, addresses(&self.nodes.addresses)),
            (rules::ROUTERS, addresses(&self.nodes.routers)),
            (rules::PUBLIC_AT, set(&[address, Type::Proto, Type::Port], open)),
            (rules::PUBLIC_MESH, ports(&self.mesh)),
            (rules::PUBLIC_FORWARDED, ports(&self.own)),
            (rules::PUBLIC_SERVED, ports(&served)),
        ]
    }
}

/// Whether the resolver may forward the queries of a sandbox to a server. It sends them from the node's namespace,
/// where the rules do not recognise the container.
#[must_use]
pub fn may_forward_dns(desired: &Desired, sandbox: &str, server: SocketAddr) -> bool {
    let Some(ConfinedSandbox { reach }) =
        desired.confined.get(sandbox).filter(|_| !desired.resolvers.contains(&server))
    else {
        return true;
    };
    let address = server.ip().to_canonical();
    let bridges = desired.networks.values().filter_map(|network| network.bridge());
    let mut of_containers = bridges
        .flat_map(|bridge| interfaces(bridge.gateway, bridge.gateway.addr(), bridge.ipv6.as_ref()))
        .chain([desired.gateway.into(), NODE_RANGE]);
    let is_closed =
        is_node_only(address) || address.is_multicast() || of_containers.any(|subnet| subnet.contains(&address));
    let ports = Ports::from([Protocol::Tcp, Protocol::Udp].map(|protocol| (protocol, server.port())));
    !is_closed
        && (!desired.nodes.addresses.contains(&address)
            || ports.is_subset(&public(desired, mesh_ports(desired)))
            || reach.contains(&Destination::NodePort(server.port())))
}

/// Whether a connection to this address of the router comes from a confined container. No name leads others there.
#[must_use]
pub fn is_confined_entry(called: IpAddr) -> bool {
    [INGRESS_SUBNET.into(), NODE_RANGE].iter().any(|range: &IpNet| range.contains(&called))
}

/// The address at which confined containers reach the router of this node.
fn router_entry(topology: &Topology, family: Family) -> Option<IpAddr> {
    let uplinks = topology.ingress.iter().flat_map(|(id, _)| topology.uplink(id)).map(|[own, _]| own);
    topology
        .gateways()
        .chain(uplinks)
        .map(|prefix| prefix.addr())
        .find(|ip| Family::of(*ip) == family && is_confined_entry(*ip))
}

fn mesh_ports(desired: &Desired) -> impl Iterator<Item = NodePort> {
    desired.services.values().flat_map(|service| &service.ports).map(|port| port.on_node())
}

/// The ports whose number nobody limits to some addresses of the node, or to some clients.
fn public(desired: &Desired, ports: impl Iterator<Item = NodePort>) -> Ports {
    let (mut open, mut limited) = (Ports::new(), desired.sources.keys().copied().collect::<Ports>());
    for NodePort { address, protocol, port } in ports {
        let group = if address.is_some() { &mut limited } else { &mut open };
        group.insert((protocol, port));
    }
    &open - &limited
}

fn set(key: &[Type], keys: impl IntoIterator<Item = Vec<u8>>) -> Set {
    Set { elements: keys.into_iter().map(|key| (key, Value::None)).collect(), ..Set::keys(key) }
}

fn chains(family: Family, router: Option<IpAddr>) -> [(&'static str, Chain); 8] {
    const INPUT: &str = "confined-input";
    const FORWARD: &str = "confined-forward";
    const ROUTER: &str = "confined-router";
    const CLOSED: &str = "confined-closed";
    const REFUSE: &str = "confined-refuse";
    let base = |kind, hook, priority, to| Chain::base(kind, hook, priority, vec![rules::from_confined(to)]);
    let plain = |rules| Chain { base: None, rules };
    [
        ("confine-input", base(ChainType::Filter, Hook::Input, -1, INPUT)),
        ("confine-forward", base(ChainType::Filter, Hook::Forward, -1, FORWARD)),
        // After the chain of published ports.
        ("confine-router", base(ChainType::Nat, Hook::Prerouting, -99, ROUTER)),
        (INPUT, plain(rules::input(family, router))),
        (FORWARD, plain(rules::forward(family, CLOSED, REFUSE))),
        (ROUTER, plain(router.map(rules::to_own_router).unwrap_or_default())),
        (CLOSED, plain(rules::granted_only())),
        (REFUSE, plain(rules::refuse())),
    ]
}
