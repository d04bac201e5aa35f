//! Selects the tracked connections that must be deleted after a change.
//!
//! Connections to draining endpoints stay, with three exceptions:
//!
//! - UDP: its connections have no end, so clients would stay at the endpoint;
//! - endpoints that were removed;
//! - connections that the endpoint never answered, for instance because its node failed. When the client repeats its
//!   first packet, it must get another endpoint.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use skep_nftables::{Element, Family, NftOp, Value};

use crate::desired::{Ipv6, Network, Protocol, addresses};
use crate::diff::{Op, Step};
use crate::namespace::NamespaceId;
use crate::slots::{Frontend, Slots};

/// The address that a client connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CalledAddress {
    /// The given address.
    Address(IpAddr),
    /// Any address of the namespace itself, loopback included.
    Own,
}

/// Deletes the tracked connections of a namespace that match all given conditions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flush {
    /// The namespace.
    pub namespace: NamespaceId,
    /// IPv4 or IPv6 connections.
    pub family: Family,
    /// Transport protocol.
    pub protocol: Option<Protocol>,
    /// The address that the client connected to.
    pub destination: Option<CalledAddress>,
    /// The port that the client connected to.
    pub port: Option<u16>,
    /// The endpoint that replies.
    pub endpoint: Option<IpAddr>,
    /// Only connections without a reply. To be done a moment after the change, because a reply may still be under way.
    pub unanswered: bool,
}

/// The flushes that are needed after `steps`, which changed the slots from `before` to `after`. Sorted, without
/// duplicates.
#[must_use]
pub fn flushes(before: &Slots, after: &Slots, steps: &[Step], networks: &BTreeMap<String, Arc<Network>>) -> Vec<Flush> {
    let mut found = Vec::new();
    for item in before.diff(after) {
        let (DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. }) = &item;
        let ipv6 = networks.get(&key.network).and_then(|network| network.overlay()?.ipv6.as_ref());
        let connections = Connections { network: &key.network, frontend: key.frontend, ipv6 };
        let (held, kept) = match item {
            // Earlier packets were tracked without translation, and the kernel would keep that.
            DiffItem::Add(..) => {
                found.extend(connections.flushes(Protocol::Udp, None));
                continue;
            }
            DiffItem::Update { old: (_, held), new: (_, kept) } => (held, kept.as_slice()),
            DiffItem::Remove(_, held) => (held, [].as_slice()),
        };
        for backend in held.iter().filter(|backend| !kept.contains(backend)) {
            found.extend(connections.flushes(Protocol::Udp, Some(backend.address)));
            for protocol in [Protocol::Tcp, Protocol::Sctp] {
                let unanswered = connections.flushes(protocol, Some(backend.address));
                found.extend(unanswered.into_iter().map(|flush| Flush { unanswered: true, ..flush }));
            }
        }
    }
    for step in steps {
        match (&step.namespace, &step.op) {
            (NamespaceId::Balancer(_), Op::DelNeighbour { address, .. }) => found.push(Flush {
                namespace: step.namespace.clone(),
                family: Family::of(*address),
                protocol: None,
                destination: None,
                port: None,
                endpoint: Some(*address),
                unanswered: false,
            }),
            (NamespaceId::Host, Op::Nft { ops }) => found.extend(ops.iter().flat_map(host_ports)),
            _ => {}
        }
    }
    found.sort();
    found.dedup();
    found
}

/// The connections through one frontend of a network.
struct Connections<'a> {
    network: &'a str,
    frontend: Frontend,
    ipv6: Option<&'a Ipv6>,
}

impl Connections<'_> {
    /// Flushes of one protocol, for one endpoint or all. One flush for each address family of the network.
    fn flushes(&self, protocol: Protocol, endpoint: Option<Ipv4Addr>) -> Vec<Flush> {
        let (vip, port) = match self.frontend {
            Frontend::Vip(vip) => (Some(vip), None),
            Frontend::Port(published, port) if published == protocol => (None, Some(port)),
            Frontend::Port(..) => return Vec::new(),
        };
        let families = addresses(Ipv4Addr::UNSPECIFIED, self.ipv6).map(Family::of);
        let flush = |family| {
            let shown = |address| addresses(address, self.ipv6).find(|address| Family::of(*address) == family);
            Flush {
                namespace: NamespaceId::Balancer(self.network.to_owned()),
                family,
                protocol: Some(protocol),
                destination: vip.and_then(shown).map(CalledAddress::Address),
                port,
                endpoint: endpoint.and_then(shown),
                unanswered: false,
            }
        };
        families.map(flush).collect()
    }
}

/// Flushes for UDP ports of the node that are now forwarded to another target.
///
/// Connections to the same port of other machines must stay. So connections that were translated are selected by the
/// endpoint, and those that were not by the called address.
fn host_ports(op: &NftOp) -> Vec<Flush> {
    let (family, elements, removed) = match op {
        NftOp::AddElements { table, elements, .. } => (table.family, elements, false),
        NftOp::DelElements { table, elements, .. } => (table.family, elements, true),
        _ => return Vec::new(),
    };
    let address = |bytes: &[u8]| match family {
        Family::Ip6 => bytes.first_chunk::<16>().map(|octets| IpAddr::V6(Ipv6Addr::from(*octets))),
        _ => bytes.first_chunk::<4>().map(|octets| IpAddr::V4(Ipv4Addr::from(*octets))),
    };
    let udp = Protocol::Udp.number();
    let flush = |(key, value): &Element| {
        // `proto . port`, with the node's address in front where the port is bound to one.
        let (bound_to, port) = match key.as_slice() {
            [bound_to @ .., proto, 0, 0, 0, hi, lo, 0, 0] if *proto == udp => (bound_to, [*hi, *lo]),
            _ => return None,
        };
        let called = if bound_to.is_empty() { CalledAddress::Own } else { CalledAddress::Address(address(bound_to)?) };
        let target = match value {
            Value::Bytes(bytes) => address(bytes),
            _ => None,
        };
        // Without a target, there are no translated connections.
        let (destination, endpoint) = if removed { (None, Some(target?)) } else { (Some(called), None) };
        let (namespace, protocol, port) = (NamespaceId::Host, Some(Protocol::Udp), Some(u16::from_be_bytes(port)));
        Some(Flush { namespace, family, protocol, destination, port, endpoint, unanswered: false })
    };
    elements.iter().filter_map(flush).collect()
}
