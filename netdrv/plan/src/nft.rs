//! Skep's nftables tables as data: sets and maps with their elements, and chains with rules named by purpose.
//! [`diff_tables`] computes the messages that change an observed table into a wanted one.
//!
//! Keys and values have the kernel's layout: each field of a concatenation is padded to 4 bytes. Rules with the same
//! [`Rule::tag`] are equal. The driver reports a rule without a tag if its expressions are not those of this version.

pub mod key;
mod transaction;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use imbl::OrdMap;
use ipnet::IpNet;
use skep_common::Mac;

use crate::desired::Protocol;
pub use transaction::{NftOp, diff_tables};

/// Family of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4.
    Ip,
    /// IPv6.
    Ip6,
    /// IPv4 and IPv6.
    Inet,
    /// Ethernet frames of one device.
    Netdev,
    /// Ethernet frames on a bridge.
    Bridge,
}

impl Family {
    /// The family of an address.
    #[must_use]
    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::Ip } else { Self::Ip6 }
    }
}

/// A wanted table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// Sets and maps by name.
    pub sets: BTreeMap<String, Set>,
    /// Chains by name.
    pub chains: Chains,
}

/// A set or map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// The fields of its key.
    pub key: Vec<Field>,
    /// The type of its values.
    pub data: Data,
    /// Elements: key -> value.
    pub elements: Elements,
}

/// Elements of a set: key -> value.
pub type Elements = OrdMap<Vec<u8>, Value>;

/// Chains by name. Chains are compared by the tags of their rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chains {
    by_name: OrdMap<String, Chain>,
    tags: OrdMap<String, Vec<String>>,
}

impl Chains {
    /// Adds or replaces a chain.
    pub fn insert(&mut self, name: impl Into<String>, chain: Chain) {
        let name = name.into();
        self.tags.insert(name.clone(), chain.rules.iter().map(Rule::tag).collect());
        self.by_name.insert(name, chain);
    }

    /// Removes a chain.
    pub fn remove(&mut self, name: &str) {
        self.tags.remove(name);
        self.by_name.remove(name);
    }

    /// The chain of that name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Chain> {
        self.by_name.get(name)
    }

    /// All chains, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Chain)> {
        self.by_name.iter()
    }
}

impl<N: Into<String>> FromIterator<(N, Chain)> for Chains {
    fn from_iter<I: IntoIterator<Item = (N, Chain)>>(chains: I) -> Self {
        let mut all = Self::default();
        chains.into_iter().for_each(|(name, chain)| all.insert(name, chain));
        all
    }
}

/// One field of a key or value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    /// Layer 4 protocol, 1 byte.
    Proto,
    /// Port, 2 bytes in network order.
    Port,
    /// IPv4 address, 4 bytes in network order.
    Ipv4,
    /// IPv6 address, 16 bytes in network order.
    Ipv6,
    /// Slot, 4 bytes in host byte order.
    Slot,
}

/// The type of a set's values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Data {
    /// No values: a set, not a map.
    None,
    /// A concatenation.
    Value(Vec<Field>),
    /// A verdict: `goto` a chain.
    Verdict,
}

/// The value of an element.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// No value: the element of a set.
    None,
    /// A concatenation.
    Bytes(Vec<u8>),
    /// `goto` this chain.
    Goto(String),
}

/// A chain and its rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain {
    /// Its hook; `None` = reached by verdicts only.
    pub base: Option<Base>,
    /// Rules in order.
    pub rules: Vec<Rule>,
}

/// The hook of a base chain. Its policy is always `accept`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Base {
    /// The type.
    pub kind: ChainKind,
    /// The hook.
    pub hook: Hook,
    /// The priority.
    pub priority: i32,
    /// The device, in the netdev family.
    pub device: Option<String>,
}

/// Type of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainKind {
    /// Network address translation.
    Nat,
    /// Packet filter.
    Filter,
    /// Repeats the routing decision when the packet mark changes.
    Route,
}

/// A hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Before the routing decision.
    Prerouting,
    /// Packets to this namespace.
    Input,
    /// Forwarded packets.
    Forward,
    /// Packets that this namespace sends.
    Output,
    /// After the routing decision.
    Postrouting,
    /// Frames arriving on a device.
    Ingress,
    /// Frames leaving a device.
    Egress,
}

/// A rule, named by its purpose. Its documentation has the form "condition: action".
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rule {
    /// To a local address, `proto . port` in map `mesh`: DNAT to the balancer in the map, port unchanged.
    PublishedPorts,
    /// To a local address, `proto . port` in map `hostports`: DNAT to the container's address and port.
    HostPorts,
    /// To a local address, `destination . proto . port` in map `boundports`: DNAT to the container's address and port.
    BoundPorts {
        /// Whether the node itself sends the packets. Packets of other machines must not match ports bound to 127/8:
        /// this chain sees them before the routing decision that drops them.
        own: bool,
    },
    /// To ::1: no translation. The kernel would drop translated packets, and the client would time out instead of
    /// getting "connection refused".
    KeepLoopback,
    /// To `port` of a local address, with a source address that is not in `from`: drop.
    OnlyFrom {
        /// Transport protocol.
        protocol: Protocol,
        /// Published port.
        port: u16,
        /// Allowed source ranges, of the table's address family.
        from: Vec<IpNet>,
    },
    /// From 127/8 leaving through `out`: SNAT to `to`, so that the reply can be routed.
    LoopbackSource {
        /// Link.
        out: String,
        /// New source.
        to: IpAddr,
    },
    /// From `from` leaving through `out`: SNAT to `to`. Other nodes can't route to a container's address on the gateway
    /// bridge.
    GatewaySource {
        /// Link.
        out: String,
        /// Gateway subnet.
        from: IpNet,
        /// New source.
        to: IpAddr,
    },
    /// From `from` leaving through `bridge` after DNAT: masquerade, so that the reply is translated too.
    BridgeHairpin {
        /// The name of the Linux bridge.
        bridge: String,
        /// The bridge's subnet.
        from: IpNet,
    },
    /// From `from`, leaving through any link except `bridge`: masquerade.
    Egress {
        /// The name of the Linux bridge.
        bridge: String,
        /// The bridge's subnet.
        from: IpNet,
    },
    /// From `from`, leaving through any link except `bridge`: SNAT to `to`.
    EgressFrom {
        /// The name of the Linux bridge.
        bridge: String,
        /// The bridge's subnet.
        from: IpNet,
        /// New source.
        to: IpAddr,
    },
    /// ARP that a bridge forwards from a port whose name starts with `ports`: drop.
    ArpToGatewayOnly {
        /// Prefix of the names of the ports.
        ports: String,
    },
    /// A frame from a port whose name starts with `ports`, except ARP and frames to `gateway`: drop. Replaces isolated
    /// ports where they can't be used, see [`Facts::bridged`](crate::Facts::bridged).
    GatewayOnly {
        /// Prefix of the names of the ports.
        ports: String,
        /// The bridge's own Ethernet address.
        gateway: Mac,
    },
    /// From `link` to 127/8: drop. Because of `route_localnet`, containers could otherwise reach the node's loopback
    /// services.
    DropLoopback {
        /// Link.
        link: String,
    },
    /// From `link`: look up `proto . port` in verdict map `ports`.
    PortFront {
        /// Link.
        link: String,
    },
    /// From `link`: look up the destination address in verdict map `vips`.
    VipFront {
        /// Link.
        link: String,
    },
    /// From `link`: packet mark := value of `proto . port` in map `port-marks`.
    MarkPort {
        /// Link.
        link: String,
    },
    /// From `link`: packet mark := value of `destination . proto` in map `vip-marks`.
    MarkVip {
        /// Link.
        link: String,
    },
    /// DNAT to the value of `proto . port . slot` in map `port-slots`. `slot` counts below `n`. The source stays.
    PickPort {
        /// Number of endpoints.
        n: u32,
    },
    /// DNAT to the value of `destination . slot` in map `vip-slots`. `slot` counts below `n`. Port and source stay.
    PickVip {
        /// Number of endpoints.
        n: u32,
    },
    /// Leaving through `link`, `source . destination` in set `hairpin`: SNAT to `to`. For a task that reaches itself.
    Hairpin {
        /// Link.
        link: String,
        /// New source: the balancer's address.
        to: IpAddr,
    },
    /// From `from` to `to` in reply direction: accept.
    AcceptReplies {
        /// Incoming link.
        from: String,
        /// Outgoing link.
        to: String,
    },
    /// From `from` to `to`: drop. A balancer forwards translated connections only.
    DropForward {
        /// Incoming link.
        from: String,
        /// Outgoing link.
        to: String,
    },
    /// From `link`, leaving through any other link: drop. Isolates an internal network.
    Confine {
        /// Bridge.
        link: String,
    },
    /// From `link` and leaving through it: accept. Matches only where bridged packets pass the IP hooks.
    AcceptWithin {
        /// Bridge.
        link: String,
    },
    /// UDP from another node, except VXLAN and the encrypted tunnel: clear the "don't fragment" flag. Otherwise, a
    /// large datagram to a container causes an ICMP error, and the other node reduces its path MTU to this node, also
    /// for VXLAN.
    AllowFragments {
        /// VXLAN port. The encrypted tunnel uses the next one.
        port: u16,
    },
    /// Leaving through `out`: accept.
    AcceptOut {
        /// Outgoing link.
        out: String,
    },
    /// Leaving through `out` (and arrived through `from`, if given), `destination . proto . port` in set `openports`:
    /// accept.
    AcceptOpenPorts {
        /// Incoming link; `None` = any.
        from: Option<String>,
        /// Outgoing link.
        out: String,
    },
    /// Leaving through `out` in reply direction: accept.
    AcceptAnswers {
        /// Outgoing link.
        out: String,
    },
    /// Leaving through `out` after DNAT: accept.
    AcceptTranslated {
        /// Outgoing link.
        out: String,
    },
    /// Leaving through `out`: drop. Other machines reach containers through published ports only.
    DropOut {
        /// Outgoing link.
        out: String,
    },
    /// Between a Linux bridge and any other link: accept. Such bridges belong to other container engines or to virtual
    /// machines.
    AcceptBridges {
        /// Whether the incoming link is the bridge, or the outgoing one.
        incoming: bool,
    },
    /// Between two links that are not `bridge` and whose names do not start with `prefix`: drop.
    DropBetweenOthers {
        /// Prefix of the names of Skep's links.
        prefix: String,
        /// Gateway bridge.
        bridge: String,
    },
    /// New connection from `link`, with a source address that may not connect according to set `callers`: drop.
    Callers {
        /// Link.
        link: String,
        /// Whether only the addresses in the set may connect (`true`), or all others.
        only: bool,
    },
    /// From `link` with a source MAC in 02:42, before connection tracking: zone of the original direction := last two
    /// bytes of the MAC. A client can use the same source port for connections through two nodes, which both arrive
    /// here.
    ZoneFromMac {
        /// Link.
        link: String,
    },
    /// New connection from `link` with a source MAC in 02:42: connection mark := last four bytes of the MAC.
    MarkFromMac {
        /// Link.
        link: String,
    },
    /// Reply direction, connection mark not zero: packet mark := connection mark.
    MarkReply,
    /// Packet mark not zero: last four bytes of the destination MAC := mark.
    MacFromMark,
    /// A frame whose source MAC is not `mac`: drop.
    OtherMac {
        /// Ethernet address of the link.
        mac: Mac,
    },
    /// An IP packet of this address family with another source address: drop. Unspecified and link-local IPv6 addresses
    /// are allowed.
    OtherSource {
        /// Address of the link.
        address: IpAddr,
    },
    /// A frame that is neither IP nor ARP: drop. The other rules do not match frames with a VLAN tag.
    OtherFrame,
    /// An IPv6 neighbour advertisement for another address: drop. Link-local addresses are allowed.
    OtherNeighbour {
        /// Address of the link.
        address: Ipv6Addr,
    },
    /// An ARP message from another address: drop.
    OtherArp {
        /// Address of the link.
        address: Ipv4Addr,
    },
    /// To port 53 of `to`, TCP and UDP: DNAT to `port` of `to`. So the container can use port 53 itself.
    Resolver {
        /// Resolver address.
        to: Ipv4Addr,
        /// Its port.
        port: u16,
    },
    /// From `link`, UDP to `port`: drop. A container must not send VXLAN packets to its node.
    VxlanFrom {
        /// Link.
        link: String,
        /// UDP port of VXLAN.
        port: u16,
    },
    /// UDP to `port` from an address that is not in set `peers`: drop.
    VxlanFromStrangers {
        /// UDP port of VXLAN.
        port: u16,
    },
    /// From `link`, UDP to `port` of an address in set `peers`: drop. The other node would accept such a VXLAN packet,
    /// because its source address is translated to this node's.
    VxlanToPeers {
        /// Link.
        link: String,
        /// UDP port of VXLAN.
        port: u16,
    },
    /// From `link`, with a source outside of its subnet, all protocols except TCP: DNAT to `to`, the address from which
    /// the server replies.
    ServedAt {
        /// Link.
        link: String,
        /// The link's subnet. Servers reply to clients in it from the link's own address.
        subnet: IpNet,
        /// The container's address on another link.
        to: IpAddr,
    },
    /// Leaving through `link` with another source address than `keep`: masquerade.
    SourceOf {
        /// Link.
        link: String,
        /// The link's own address.
        keep: IpAddr,
    },
}

impl Rule {
    /// A text that is the same for equal rules only. At most 117 bytes: a comment in the kernel has 127, and the digest needs 10.
    #[must_use]
    pub fn tag(&self) -> String {
        match self {
            Self::KeepLoopback => "keep-loopback".into(),
            Self::PublishedPorts => "host-mesh".into(),
            Self::HostPorts => "host-ports".into(),
            Self::BoundPorts { own } => if *own { "bound-ports own" } else { "bound-ports" }.into(),
            Self::OnlyFrom { protocol, port, from } => {
                let mut hasher = fnv::FnvHasher::default();
                from.hash(&mut hasher);
                format!("only-from {} {port} {:016x}", protocol.number(), hasher.finish())
            }
            Self::LoopbackSource { out, to } => format!("loopback-source {out} {to}"),
            Self::GatewaySource { out, from, to } => format!("gateway-source {out} {from} {to}"),
            Self::BridgeHairpin { bridge, from } => format!("bridge-hairpin {bridge} {from}"),
            Self::EgressFrom { bridge, from, to } => format!("egress-from {bridge} {from} {to}"),
            Self::Egress { bridge, from } => format!("egress {bridge} {from}"),
            Self::ArpToGatewayOnly { ports } => format!("arp-to-gateway-only {ports}"),
            Self::GatewayOnly { ports, gateway } => format!("gateway-only {ports} {gateway}"),
            Self::DropLoopback { link } => format!("drop-loopback {link}"),
            Self::PortFront { link } => format!("port-front {link}"),
            Self::VipFront { link } => format!("vip-front {link}"),
            Self::MarkPort { link } => format!("mark-port {link}"),
            Self::MarkVip { link } => format!("mark-vip {link}"),
            Self::PickPort { n } => format!("pick-port {n}"),
            Self::PickVip { n } => format!("pick-vip {n}"),
            Self::Hairpin { link, to } => format!("hairpin {link} {to}"),
            Self::AcceptReplies { from, to } => format!("accept-replies {from} {to}"),
            Self::DropForward { from, to } => format!("drop-forward {from} {to}"),
            Self::Confine { link } => format!("confine {link}"),
            Self::AcceptWithin { link } => format!("accept-within {link}"),
            Self::AcceptAnswers { out } => format!("accept-answers {out}"),
            Self::AcceptTranslated { out } => format!("accept-translated {out}"),
            Self::AcceptOut { out } => format!("accept-out {out}"),
            Self::AcceptOpenPorts { from: None, out } => format!("accept-open-ports {out}"),
            Self::AcceptOpenPorts { from: Some(from), out } => format!("accept-open-ports {out} {from}"),
            Self::DropOut { out } => format!("drop-out {out}"),
            Self::AcceptBridges { incoming } => format!("accept-bridges {incoming}"),
            Self::DropBetweenOthers { prefix, bridge } => format!("{DROP_BETWEEN_OTHERS} {prefix} {bridge}"),
            Self::Callers { link, only } => format!("callers {link} {only}"),
            Self::ZoneFromMac { link } => format!("zone-from-mac {link}"),
            Self::MarkFromMac { link } => format!("mark-from-mac {link}"),
            Self::MarkReply => "mark-reply".into(),
            Self::MacFromMark => "mac-from-mark".into(),
            Self::OtherMac { mac } => format!("other-mac {mac}"),
            Self::OtherSource { address } => format!("other-source {address}"),
            Self::OtherFrame => "other-frame".into(),
            Self::OtherNeighbour { address } => format!("other-neighbour {address}"),
            Self::AllowFragments { port } => format!("allow-fragments {port}"),
            Self::OtherArp { address } => format!("other-arp {address}"),
            Self::Resolver { to, port } => format!("resolver {to} {port}"),
            Self::VxlanFrom { link, port } => format!("vxlan-from {link} {port}"),
            Self::VxlanFromStrangers { port } => format!("vxlan-from-strangers {port}"),
            Self::VxlanToPeers { link, port } => format!("vxlan-to-peers {link} {port}"),
            Self::ServedAt { link, subnet, to } => format!("served-at {link} {subnet} {to}"),
            Self::SourceOf { link, keep } => format!("source-of {link} {keep}"),
        }
    }
}

/// Prefix of the tag of [`Rule::DropBetweenOthers`].
const DROP_BETWEEN_OTHERS: &str = "drop-between-others";

/// Whether an observed table prevents forwarding between links that Skep did not create.
#[must_use]
pub fn confines_others(table: &ObservedTable) -> bool {
    table.chains.get("forward").is_some_and(|tags| tags.iter().any(|tag| tag.starts_with(DROP_BETWEEN_OTHERS)))
}

/// Name of the map `proto . port . slot -> addr . port`.
pub(crate) const PORT_SLOTS: &str = "port-slots";
/// Name of the map `addr . slot -> addr`.
pub(crate) const VIP_SLOTS: &str = "vip-slots";

/// Reads the slots from an observed IPv4 table of a balancer, so that a restarted driver keeps them. Elements that Skep
/// did not create are skipped.
#[must_use]
pub fn slots_of(table: &ObservedTable) -> Vec<(crate::slots::Frontend, Vec<crate::slots::Backend>)> {
    use crate::slots::{Backend, Frontend};
    let mut found: BTreeMap<Frontend, BTreeMap<u32, Backend>> = BTreeMap::new();
    let ip = |b: &[u8]| <[u8; 4]>::try_from(b).ok().map(Ipv4Addr::from);
    let slot = |b: &[u8]| <[u8; 4]>::try_from(b).ok().map(u32::from_ne_bytes);
    for (k, value) in table.sets.get(PORT_SLOTS).into_iter().flatten() {
        let ([proto, _, _, _, hi, lo, _, _, s @ ..], Value::Bytes(v)) = (k.as_slice(), value) else { continue };
        let [a, b, c, d, phi, plo, ..] = v.as_slice() else { continue };
        let (Some(protocol), Some(slot)) = (Protocol::numbered(*proto), slot(s)) else { continue };
        let backend = Backend { address: Ipv4Addr::new(*a, *b, *c, *d), port: u16::from_be_bytes([*phi, *plo]) };
        found.entry(Frontend::Port(protocol, u16::from_be_bytes([*hi, *lo]))).or_default().insert(slot, backend);
    }
    for (k, value) in table.sets.get(VIP_SLOTS).into_iter().flatten() {
        let (Some((vip, s)), Value::Bytes(v)) = (k.split_at_checked(4), value) else { continue };
        let (Some(vip), Some(slot), Some(address)) = (ip(vip), slot(s), v.get(..4).and_then(ip)) else { continue };
        found.entry(Frontend::Vip(vip)).or_default().insert(slot, Backend { address, port: 0 });
    }
    found.into_iter().map(|(frontend, slots)| (frontend, slots.into_values().collect())).collect()
}

/// A table that was read from the kernel, with what is needed to compare it with the plan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedTable {
    /// Elements by set.
    pub sets: BTreeMap<String, Elements>,
    /// Tags of the rules, by chain. The tag is empty if the rule's expressions are not those of this version.
    pub chains: OrdMap<String, Vec<String>>,
    /// Whether a chain's hook or a set's types differ from the plan. The kernel can't change them, so the table is replaced.
    pub outdated: bool,
}

impl ObservedTable {
    /// The state that the kernel reports after `table` has been applied.
    #[must_use]
    pub fn of(table: &Table) -> Self {
        Self {
            sets: table.sets.iter().map(|(name, s)| (name.clone(), s.elements.clone())).collect(),
            chains: table.chains.tags.clone(),
            outdated: false,
        }
    }
}
