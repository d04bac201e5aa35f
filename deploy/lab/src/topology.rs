//! How the machines of a lab are connected: network segments, interfaces, gateways and NAT routers. Pure.
//!
//! The switch machine has a bridge for each segment. It also routes between the public segments, so it stands for the
//! internet. It has no route to anywhere else, so no packet leaves a lab.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::layout::{self, OUTSIDE};

const ETHERNET_MTU: u32 = 1500;
/// Clouds carry their private networks in VXLAN.
const PRIVATE_CLOUD_MTU: u32 = 1450;
/// The last byte of the gateway's address in each segment, and that of the machine `outside`.
const GATEWAY: u8 = 254;
const OUTSIDE_NUMBER: u8 = 200;

/// The kind of network that a lab imitates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Topology {
    /// All machines share one network with a gateway.
    #[default]
    Lan,
    /// Each node has a public interface with a /32 address and an on-link gateway, and a private one with a smaller
    /// MTU. The swarm uses the private network.
    Cloud,
    /// n1 and n2 are at two providers. n3 and n4 share a home network behind masquerading NAT, and n5 is in another
    /// home, where it has the same private address as n3. Further nodes alternate between the providers.
    Sites,
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for Topology {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = [Self::Lan, Self::Cloud, Self::Sites].into_iter().find(|topology| topology.to_string() == text);
        found.ok_or_else(|| "use lan, cloud or sites".to_owned())
    }
}

/// An Ethernet segment with a /24 subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Segment {
    /// Also the name of its bridge, so at most 15 characters.
    pub(crate) name: String,
    prefix: [u8; 3],
    mtu: u32,
    /// Whether the switch is its gateway to the other public segments.
    pub(crate) is_public: bool,
}

impl Segment {
    fn public(name: &str, prefix: [u8; 3]) -> Self {
        Self { name: name.to_owned(), prefix, mtu: ETHERNET_MTU, is_public: true }
    }

    fn private(name: &str, prefix: [u8; 3]) -> Self {
        Self { is_public: false, ..Self::public(name, prefix) }
    }

    fn address(&self, number: u8) -> Ipv4Net {
        let [a, b, c] = self.prefix;
        Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, number), 24)
    }

    /// The address of the switch in a public segment, or that of the NAT router in a private one.
    pub(crate) fn gateway(&self) -> Ipv4Net {
        self.address(GATEWAY)
    }

    /// An interface on this segment without a default route.
    fn interface(&self, number: u8) -> Interface {
        Interface { segment: self.name.clone(), address: self.address(number), gateway: None, mtu: self.mtu }
    }

    /// An interface on this segment with the machine's default route.
    fn uplink(&self, number: u8) -> Interface {
        Interface { gateway: Some(self.gateway().addr()), ..self.interface(number) }
    }
}

/// A network interface of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Interface {
    pub(crate) segment: String,
    pub(crate) address: Ipv4Net,
    /// The next hop of the default route. It may be outside of the subnet of `address`.
    pub(crate) gateway: Option<Ipv4Addr>,
    /// In bytes.
    pub(crate) mtu: u32,
}

/// The name of a machine's interface with this index.
pub(crate) fn interface_name(index: usize) -> String {
    format!("eth{index}")
}

/// What a router does with the packets between its two interfaces. The first one is public.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nat {
    /// As a home router: each connection from inside gets the router's address and a random port, and none passes from
    /// outside.
    Masquerade,
    /// As on most clouds: the router's address stands for this private address, in both directions.
    OneToOne(Ipv4Addr),
}

/// A machine with its interfaces: a node, `outside`, or a router.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) name: String,
    /// In the order of their names. There is at least one.
    pub(crate) interfaces: Vec<Interface>,
    /// The address at which `outside` reaches it, or its private one if `outside` can't.
    pub(crate) address: Ipv4Addr,
    /// Set if it is a router.
    pub(crate) nat: Option<Nat>,
    /// The name of its router, if it is behind masquerading NAT.
    pub(crate) home_router: Option<String>,
}

impl Host {
    fn new(name: &str, interface: Interface) -> Self {
        let address = interface.address.addr();
        Self { name: name.to_owned(), address, interfaces: vec![interface], nat: None, home_router: None }
    }

    fn with(mut self, interface: Interface) -> Self {
        self.interfaces.push(interface);
        self
    }

    fn router(name: &str, public: Interface, inside: &Segment, nat: Nat) -> Self {
        Self { nat: Some(nat), ..Self::new(name, public).with(inside.interface(GATEWAY)) }
    }

    /// Whether only its router has its public address. A daemon can't detect that address.
    pub(crate) fn has_translated_address(&self) -> bool {
        self.interfaces.iter().all(|interface| interface.address.addr() != self.address)
    }

    /// The index of the interface that carries the swarm's traffic: the private one, if there are two.
    pub(crate) fn swarm_interface(&self) -> usize {
        self.interfaces.len() - 1
    }

    /// The address at which other nodes reach it.
    pub(crate) fn swarm_address(&self) -> Ipv4Addr {
        if self.has_translated_address() {
            self.address
        } else {
            self.interfaces[self.swarm_interface()].address.addr()
        }
    }

    /// Whether another machine sees its address. Outside of a home, a private address may belong to another node.
    pub(crate) fn is_visible_to(&self, other: &Self) -> bool {
        self.home_router.is_none() || self.home_router == other.home_router
    }

    /// All addresses that stand for this machine, and only for it, on another machine.
    pub(crate) fn addresses_seen_by(&self, other: &Self) -> BTreeSet<Ipv4Addr> {
        if !self.is_visible_to(other) {
            return BTreeSet::new();
        }
        self.interfaces.iter().map(|interface| interface.address.addr()).chain([self.address]).collect()
    }

    /// The same router with another last byte of its public address.
    pub(crate) fn renumbered(&self, number: u8) -> Self {
        let mut router = self.clone();
        router.interfaces[0] = Network::isp().uplink(number);
        router.address = router.interfaces[0].address.addr();
        router
    }
}

/// The segments and machines of a lab.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Network {
    pub(crate) segments: Vec<Segment>,
    /// Routers come before the nodes behind them.
    pub(crate) hosts: Vec<Host>,
}

impl Network {
    /// `behind_nat`: the nodes of a LAN that are behind 1:1 NAT.
    pub(crate) fn new(topology: Topology, nodes: usize, behind_nat: &BTreeSet<String>) -> Self {
        let numbered: Vec<(u8, String)> = (1..=u8::MAX).zip(layout::nodes(nodes)).collect();
        match topology {
            Topology::Lan => Self::lan(&numbered, behind_nat),
            Topology::Cloud => Self::cloud(&numbered),
            Topology::Sites => Self::sites(&numbered),
        }
    }

    fn lan(nodes: &[(u8, String)], behind_nat: &BTreeSet<String>) -> Self {
        let lan = Segment::public("lan", [192, 168, 77]);
        let mut hosts = vec![Host::new(OUTSIDE, lan.uplink(OUTSIDE_NUMBER))];
        let mut segments = vec![lan.clone()];
        for (number, node) in nodes {
            let public = lan.uplink(*number);
            if !behind_nat.contains(node) {
                hosts.push(Host::new(node, public));
                continue;
            }
            let inside = Segment::private(&format!("nat-{node}"), [192, 168, 78]);
            let private = inside.uplink(*number);
            let router =
                Host::router(&format!("router-{node}"), public, &inside, Nat::OneToOne(private.address.addr()));
            let host = Host { address: router.address, ..Host::new(node, private) };
            hosts.extend([router, host]);
            segments.push(inside);
        }
        Self { segments, hosts }
    }

    fn cloud(nodes: &[(u8, String)]) -> Self {
        let (isp, public) = (Self::isp(), Segment::public("public", [203, 0, 113]));
        let private = Segment { mtu: PRIVATE_CLOUD_MTU, ..Segment::private("private", [10, 0, 0]) };
        let mut hosts = vec![Host::new(OUTSIDE, isp.uplink(OUTSIDE_NUMBER))];
        for (number, node) in nodes {
            let uplink = public.uplink(*number);
            let uplink = Interface { address: uplink.address.addr().into(), ..uplink };
            hosts.push(Host::new(node, uplink).with(private.interface(*number)));
        }
        Self { segments: vec![isp, public, private], hosts }
    }

    fn sites(nodes: &[(u8, String)]) -> Self {
        let isp = Self::isp();
        let providers = [Segment::public("provider-a", [203, 0, 113]), Segment::public("provider-b", [198, 51, 100])];
        // Home routers come with the same subnet.
        let homes = [Segment::private("home-a", [192, 168, 1]), Segment::private("home-b", [192, 168, 1])];
        let mut network =
            Self { hosts: vec![Host::new(OUTSIDE, isp.uplink(OUTSIDE_NUMBER))], segments: vec![isp.clone()] };
        for (number, node) in nodes {
            let (segment, last_byte) = match number {
                3 => (&homes[0], 2),
                4 => (&homes[0], 3),
                5 => (&homes[1], 2),
                _ => (&providers[usize::from(number - 1) % 2], *number),
            };
            let home_router = (!segment.is_public).then(|| segment.name.replace("home", "router"));
            if !network.segments.contains(segment) {
                network.segments.push(segment.clone());
                if let Some(name) = &home_router {
                    network.hosts.push(Host::router(name, isp.uplink(*number), segment, Nat::Masquerade));
                }
            }
            network.hosts.push(Host { home_router, ..Host::new(node, segment.uplink(last_byte)) });
        }
        network
    }

    /// The segment of clients on the internet, and of the routers of homes.
    fn isp() -> Segment {
        Segment::public("isp", [192, 0, 2])
    }

    pub(crate) fn host(&self, name: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// The machines on a segment, each with its interface there.
    fn members<'a>(&'a self, segment: &'a Segment) -> impl Iterator<Item = (&'a Host, &'a Interface)> {
        self.hosts.iter().filter_map(|host| {
            let interface = host.interfaces.iter().find(|interface| interface.segment == segment.name)?;
            Some((host, interface))
        })
    }

    /// The segment behind a router.
    fn segment_behind(&self, router: &Host) -> Option<&Segment> {
        let inside = router.nat.and(router.interfaces.last())?;
        self.segments.iter().find(|segment| segment.name == inside.segment)
    }

    /// One line with a segment and its machines, except routers.
    fn describe(&self, segment: &Segment) -> String {
        let machines = self.members(segment).filter(|(host, _)| host.nat.is_none());
        let names: Vec<&str> = machines.map(|(host, _)| host.name.as_str()).collect();
        let mtu = if segment.mtu == ETHERNET_MTU { String::new() } else { format!(", MTU {}", segment.mtu) };
        format!("{} ({}{mtu}): {}", segment.name, segment.gateway().trunc(), names.join(", "))
    }

    /// One line for each router on a public segment, with the segment behind it.
    fn describe_routers(&self, segment: &Segment) -> Vec<String> {
        let describe = |(router, _): (&Host, &Interface)| {
            let kind = match router.nat? {
                Nat::Masquerade => "masquerading NAT",
                Nat::OneToOne(_) => "1:1 NAT",
            };
            let inside = self.describe(self.segment_behind(router)?);
            Some(format!("{} ({}, {kind}) ── {inside}", router.name, router.address))
        };
        self.members(segment).filter_map(describe).collect()
    }
}

/// Draws the network as a tree.
impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let branch = |is_last| if is_last { ("└── ", "    ") } else { ("├── ", "│   ") };
        let (public, private): (Vec<_>, Vec<_>) = self.segments.iter().partition(|segment| segment.is_public);
        f.write_str("gateway")?;
        for (index, segment) in public.iter().enumerate() {
            let (start, indent) = branch(index + 1 == public.len());
            write!(f, "\n{start}{}", self.describe(segment))?;
            let routers = self.describe_routers(segment);
            for (index, router) in routers.iter().enumerate() {
                write!(f, "\n{indent}{}{router}", branch(index + 1 == routers.len()).0)?;
            }
        }
        let has_router = |segment: &&Segment| self.members(segment).any(|(host, _)| host.nat.is_some());
        for segment in private.into_iter().filter(|segment| !has_router(segment)) {
            write!(f, "\n{}", self.describe(segment))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_topology_is_drawn_with_all_its_machines() {
        let drawn = |topology, nodes, behind_nat: &[&str]| {
            Network::new(topology, nodes, &behind_nat.iter().map(ToString::to_string).collect()).to_string()
        };
        let lan = "gateway
└── lan (192.168.77.0/24): outside, n1
    └── router-n2 (192.168.77.2, 1:1 NAT) ── nat-n2 (192.168.78.0/24): n2";
        assert_eq!(drawn(Topology::Lan, 2, &["n2"]), lan);
        let cloud = "gateway
├── isp (192.0.2.0/24): outside
└── public (203.0.113.0/24): n1, n2
private (10.0.0.0/24, MTU 1450): n1, n2";
        assert_eq!(drawn(Topology::Cloud, 2, &[]), cloud);
        let sites = "gateway
├── isp (192.0.2.0/24): outside
│   ├── router-a (192.0.2.3, masquerading NAT) ── home-a (192.168.1.0/24): n3, n4
│   └── router-b (192.0.2.5, masquerading NAT) ── home-b (192.168.1.0/24): n5
├── provider-a (203.0.113.0/24): n1, n7
└── provider-b (198.51.100.0/24): n2, n6";
        assert_eq!(drawn(Topology::Sites, 7, &[]), sites);
    }

    #[test]
    fn homes_have_the_same_addresses_which_count_only_within_them() {
        let network = Network::new(Topology::Sites, 5, &BTreeSet::new());
        let seen = |node, by| {
            let (node, by) = network.host(node).zip(network.host(by))?;
            node.addresses_seen_by(by).first().map(ToString::to_string)
        };
        assert_eq!(seen("n3", "n4").as_deref(), Some("192.168.1.2"));
        assert_eq!(seen("n5", "n5").as_deref(), Some("192.168.1.2"));
        assert_eq!(seen("n1", "n5").as_deref(), Some("203.0.113.1"));
        assert_eq!([seen("n5", "n4"), seen("n3", "n1")], [None, None]);
    }

    #[test]
    fn nodes_reach_each_other_at_the_private_or_the_translated_address() {
        for (topology, public, swarm) in [
            (Topology::Lan, "192.168.77.2", "192.168.77.2"),
            (Topology::Cloud, "203.0.113.2", "10.0.0.2"),
            (Topology::Sites, "198.51.100.2", "198.51.100.2"),
        ] {
            let network = Network::new(topology, 2, &BTreeSet::from(["n2".to_owned()]));
            let addresses = network.host("n2").map(|host| (host.address.to_string(), host.swarm_address().to_string()));
            assert_eq!(addresses, Some((public.to_owned(), swarm.to_owned())));
        }
    }
}
