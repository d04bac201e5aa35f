//! Rules in the namespace of a container: the path of replies, allowed callers, source addresses, and DNS.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use skep_common::Mac;
use skep_nftables::{Base, CmpOp, CtDirection, CtKey, Expr, Family, Meta, Reg, Reject, Rule, Verdict, ct_state};

use super::{ARP, ETHERTYPE, IPV4, IPV6};
use crate::desired::Protocol;

/// Name of the set of addresses that may call the container, or may not.
pub(crate) const CALLERS: &str = "callers";
/// Name of the set of the IPv4 addresses of all ingress balancers, also in the IPv6 table.
pub(crate) const BALANCERS: &str = "balancers";

const DNS: u16 = 53;
/// Protocol number of ICMPv6, and the type of neighbour advertisements.
const ICMPV6: u8 = 58;
const ADVERTISEMENT: u8 = 136;
/// Every IPv6 link has addresses in this range.
const LINK_LOCAL: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);
/// The first two bytes of every endpoint's MAC address.
const OUI: [u8; 2] = [0x02, 0x42];
/// Offset of the source address in the Ethernet header.
const SOURCE_MAC: u32 = 6;

/// New connection from `link`, with a source address that may not connect according to set `callers`: drop.
///
/// `only`: whether only the addresses in the set may connect, or all others.
pub(crate) fn callers(family: Family, link: &str, only: bool) -> Rule {
    new_connection(Rule::tagged(format!("callers {link} {only}")).iif_name(link))
        .load_source(family, Reg(0))
        .expr(Expr::Lookup { set: CALLERS.into(), key: Reg(0), invert: only })
        .verdict(Verdict::Drop)
}

/// New connection from `link`, with a source MAC whose last four bytes are not in set `balancers`: drop. The source address can't
/// decide that, because a client of a published port may have any.
pub(crate) fn balancers_only(link: &str) -> Rule {
    new_connection(Rule::tagged(format!("from-balancers {link}")).iif_name(link))
        .load_payload(Base::Link, SOURCE_MAC + 2, 4)
        .not_in_set(BALANCERS, Reg(0))
        .verdict(Verdict::Drop)
}

/// From `link` with a source MAC in 02:42, before connection tracking: zone of the original direction := last two bytes
/// of the MAC. A client can use the same source port for connections through two nodes, which both arrive here.
pub(crate) fn zone_from_mac(link: &str) -> Rule {
    Rule::tagged(format!("zone-from-mac {link}"))
        .iif_name(link)
        .payload(Base::Link, SOURCE_MAC, CmpOp::Eq, &OUI)
        .load_payload(Base::Link, SOURCE_MAC + 4, 2)
        .expr(Expr::CtZone { from: Reg(0), direction: CtDirection::Original })
}

/// New connection from `link` with a source MAC in 02:42: connection mark := last four bytes of the MAC.
pub(crate) fn mark_from_mac(link: &str) -> Rule {
    new_connection(Rule::tagged(format!("mark-from-mac {link}")).iif_name(link))
        .payload(Base::Link, SOURCE_MAC, CmpOp::Eq, &OUI)
        .load_payload(Base::Link, SOURCE_MAC + 2, 4)
        .expr(Expr::CtSet { key: CtKey::Mark, from: Reg(0) })
}

/// Reply direction, connection mark not zero: packet mark := connection mark.
pub(crate) fn mark_reply() -> Rule {
    Rule::tagged("mark-reply")
        .ct_direction(true)
        .load_ct(CtKey::Mark)
        .compare(CmpOp::Ne, &[0; 4])
        .expr(Expr::MetaSet { key: Meta::Mark, from: Reg(0) })
}

/// Packet mark not zero: last four bytes of the destination MAC := mark.
pub(crate) fn mac_from_mark() -> Rule {
    let write = Expr::PayloadSet { base: Base::Link, offset: 2, len: 4, from: Reg(0), checksum: None };
    Rule::tagged("mac-from-mark").meta(Meta::Mark, CmpOp::Ne, &[0; 4]).expr(write)
}

/// A frame whose source MAC is not the link's `mac`: drop.
pub(crate) fn other_mac(mac: Mac) -> Rule {
    Rule::tagged(format!("other-mac {mac}")).payload(Base::Link, SOURCE_MAC, CmpOp::Ne, &mac.0).verdict(Verdict::Drop)
}

/// An IP packet of this address family whose source is not the link's `address`: drop. Unspecified and link-local IPv6
/// addresses are allowed.
pub(crate) fn other_source(address: IpAddr) -> Rule {
    let rule = Rule::tagged(format!("other-source {address}"));
    let others = match address {
        IpAddr::V4(_) => of_type(rule, IPV4).source_not_in(address.into()),
        IpAddr::V6(_) => of_type(rule, IPV6)
            .source_not_in(address.into())
            .source_not_in(LINK_LOCAL)
            .source_not_in(IpAddr::from(Ipv6Addr::UNSPECIFIED).into()),
    };
    others.verdict(Verdict::Drop)
}

/// A frame that is neither IP nor ARP: drop. The other rules do not match frames with a VLAN tag.
pub(crate) fn other_frame() -> Rule {
    Rule::tagged("other-frame")
        .payload(Base::Link, ETHERTYPE, CmpOp::Ne, &IPV4)
        .compare(CmpOp::Ne, &ARP)
        .compare(CmpOp::Ne, &IPV6)
        .verdict(Verdict::Drop)
}

/// An IPv6 neighbour advertisement whose target is not the link's `address`: drop. Link-local addresses are allowed.
pub(crate) fn other_neighbour(address: Ipv6Addr) -> Rule {
    of_type(Rule::tagged(format!("other-neighbour {address}")), IPV6)
        .l4proto(ICMPV6)
        .payload(Base::Transport, 0, CmpOp::Eq, &[ADVERTISEMENT])
        .payload(Base::Transport, 8, CmpOp::Ne, &address.octets())
        .payload(Base::Transport, 8, CmpOp::Ne, &[0xfe, 0x80])
        .verdict(Verdict::Drop)
}

/// An ARP message whose sender is not the link's `address`: drop.
pub(crate) fn other_arp(address: Ipv4Addr) -> Rule {
    of_type(Rule::tagged(format!("other-arp {address}")), ARP)
        .payload(Base::Network, 14, CmpOp::Ne, &address.octets())
        .verdict(Verdict::Drop)
}

/// To port 53 of the resolver `to`, TCP and UDP: DNAT to `port` of `to`. So the container can use port 53 itself.
pub(crate) fn resolver(to: Ipv4Addr, port: u16) -> Rule {
    Rule::tagged(format!("resolver {to} {port}"))
        .destination_in(IpAddr::from(to).into())
        .destination_port(DNS)
        .load(Reg(0), &to.octets())
        .load(Reg(1), &port.to_be_bytes())
        .dnat(Family::Ip, Reg(0), Some(Reg(1)))
}

/// From `link`, with a source outside of the link's `subnet`, all protocols except TCP: DNAT to `to`, the container's
/// address on another link, from which the server replies. Servers reply to clients in `subnet` from the link's own
/// address.
pub(crate) fn served_at(link: &str, subnet: IpNet, to: IpAddr) -> Rule {
    Rule::tagged(format!("served-at {link} {subnet} {to}"))
        .iif_name(link)
        .meta(Meta::L4Proto, CmpOp::Ne, &[Protocol::Tcp.number()])
        .source_not_in(subnet)
        .dnat_to(to)
}

/// Leaving through `link` with another source than the link's own address `keep`: masquerade.
pub(crate) fn source_of(link: &str, keep: IpAddr) -> Rule {
    Rule::tagged(format!("source-of {link} {keep}")).oif_name(link).source_not_in(keep.into()).masquerade()
}

/// New connection through `link`, to an address outside of its `subnet`: reset TCP, and drop the other protocols.
pub(crate) fn replies_only(link: &str, subnet: IpNet) -> [Rule; 3] {
    let outgoing = |name: &str| new_connection(Rule::tagged(format!("{name} {link}")).oif_name(link));
    [
        Rule::tagged(format!("accept-subnet {subnet}")).destination_in(subnet).verdict(Verdict::Accept),
        outgoing("reset-outgoing").l4proto(Protocol::Tcp.number()).expr(Expr::Reject(Reject::TcpReset)),
        outgoing("drop-outgoing").verdict(Verdict::Drop),
    ]
}

/// Matches the first packet of a connection.
pub(super) fn new_connection(rule: Rule) -> Rule {
    rule.ct_direction(false).ct_bits(CtKey::State, ct_state::NEW)
}

fn of_type(rule: Rule, ethertype: [u8; 2]) -> Rule {
    rule.payload(Base::Link, ETHERTYPE, CmpOp::Eq, &ethertype)
}
