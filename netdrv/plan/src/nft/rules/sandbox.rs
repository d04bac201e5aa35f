//! Rules in the namespace of a container: the path of replies, allowed callers, and DNS. The container can skip or
//! remove them, so none of them protects others from it: see [`super::ports`].

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use skep_nftables::{Base, CmpOp, CtDirection, CtKey, Expr, Family, Meta, Reg, Reject, Rule, Verdict, ct_state};

use super::SOURCE_MAC;
use crate::desired::Protocol;

/// Name of the set of addresses that may call the container, or may not.
pub(crate) const CALLERS: &str = "callers";

const DNS: u16 = 53;
/// The first two bytes of every endpoint's MAC address.
pub(super) const OUI: [u8; 2] = [0x02, 0x42];

/// New connection or invalid packet from `link`, with a source that may not connect according to set `callers`: drop.
///
/// `only`: whether only the addresses in the set may connect, or all others.
pub(crate) fn callers(family: Family, link: &str, only: bool) -> Rule {
    Rule::tagged(format!("callers {link} {only}"))
        .iif_name(link)
        .ct_bits(CtKey::State, ct_state::NEW | ct_state::INVALID)
        .load_source(family, Reg(0))
        .expr(Expr::Lookup { set: CALLERS.into(), key: Reg(0), invert: only })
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

/// Leaving through `link` from another address of the container than the link's own, `keep`: masquerade. Not for
/// forwarded packets: a neighbour could call out with this container's address.
pub(crate) fn source_of(link: &str, keep: IpAddr) -> Rule {
    Rule::tagged(format!("source-of {link} {keep}"))
        .oif_name(link)
        .source_not_in(keep.into())
        .source_is_local()
        .masquerade()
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
