//! Rules in the node's own namespace: published ports, source addresses, isolation of networks, and VXLAN.

use std::hash::{Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use skep_common::Mac;
use skep_nftables::{Base, Checksum, CmpOp, CtKey, Expr, Family, Meta, Reg, Rule, Verdict, ct_status, link_name};

use super::{ARP, ETHERTYPE, IPV4, after_address, dnat_to_address, dnat_to_address_and_port, load_proto_port};
use crate::desired::Protocol;

/// Name of the map `proto . port -> balancer` of published ports with ready endpoints. The node itself refuses the
/// others. These ports form the routing mesh.
pub(crate) const PUBLISHED_PORTS: &str = "mesh";
/// Name of the map `proto . port -> container's address . port`.
pub(crate) const HOST_PORTS: &str = "hostports";
/// Name of the map `node's address . proto . port -> container's address . port`.
pub(crate) const BOUND_PORTS: &str = "boundports";
/// Name of the set `container's address . proto . port` of ports that other machines reach at that address.
pub(crate) const OPEN_PORTS: &str = "openports";
/// Name of the set of the other nodes' addresses.
pub(crate) const PEERS: &str = "peers";
/// Name of the set `node's address . VNI`: which node may send into which network.
pub(crate) const SENDERS: &str = "senders";
/// Name of the set `loopback address . proto . port` at which programs of the node listen.
pub(crate) const LISTENERS: &str = "listeners";

const LOOPBACK: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8);

/// To a local address, `proto . port` in map `mesh`: DNAT to the balancer in the map, port unchanged.
pub(crate) fn published_ports(family: Family) -> Rule {
    dnat_to_address(load_proto_port(Rule::tagged("host-mesh").to_local_address()), family, PUBLISHED_PORTS)
}

/// To a local address, `proto . port` in map `hostports`: DNAT to the container's address and port.
pub(crate) fn host_ports(family: Family) -> Rule {
    dnat_to_address_and_port(load_proto_port(Rule::tagged("host-ports").to_local_address()), family, HOST_PORTS)
}

/// To a local address, `destination . proto . port` in map `boundports`: DNAT to the container's address and port.
///
/// `own`: whether the node itself sends the packets. Packets of other machines must not match ports bound to 127/8:
/// this chain sees them before the routing decision that drops them.
pub(crate) fn bound_ports(family: Family, own: bool) -> Rule {
    let mut rule = Rule::tagged(if own { "bound-ports own" } else { "bound-ports" }).to_local_address();
    // For IPv6, the kernel already drops packets from outside to the loopback address.
    if !own && family != Family::Ip6 {
        // The first byte of the destination address.
        rule = rule.payload(Base::Network, 16, CmpOp::Ne, &[127]);
    }
    dnat_to_address_and_port(load_destination_proto_port(rule, family), family, BOUND_PORTS)
}

/// To ::1: no translation. The kernel would drop translated packets, and the client would time out instead of getting
/// "connection refused".
pub(crate) fn keep_loopback() -> Rule {
    Rule::tagged("keep-loopback").destination_in(IpAddr::from(Ipv6Addr::LOCALHOST).into()).verdict(Verdict::Accept)
}

/// `destination . proto . port` in set `listeners`: no translation.
pub(crate) fn keep_listeners(family: Family) -> Rule {
    load_destination_proto_port(Rule::tagged("keep-listeners"), family)
        .in_set(LISTENERS, Reg(0))
        .verdict(Verdict::Accept)
}

/// To `port` of a local address, with a source address that is in none of the ranges `from`: drop.
pub(crate) fn only_from(protocol: Protocol, port: u16, from: &[IpNet]) -> Rule {
    let mut hasher = fnv::FnvHasher::default();
    from.hash(&mut hasher);
    let tag = format!("only-from {} {port} {:016x}", protocol.number(), hasher.finish());
    let to_port = Rule::tagged(tag).to_local_address().l4proto(protocol.number()).destination_port(port);
    from.iter().copied().fold(to_port, Rule::source_not_in).verdict(Verdict::Drop)
}

/// From 127/8 leaving through `out`: SNAT to `to`, so that the reply can be routed.
pub(crate) fn loopback_source(out: &str, to: IpAddr) -> Rule {
    Rule::tagged(format!("loopback-source {out} {to}")).oif_name(out).source_in(LOOPBACK).snat_to(to)
}

/// From the gateway subnet `from` leaving through `out`: SNAT to `to`. Other nodes can't route to a container's address
/// on the gateway bridge.
pub(crate) fn gateway_source(out: &str, from: IpNet, to: IpAddr) -> Rule {
    Rule::tagged(format!("gateway-source {out} {from} {to}")).oif_name(out).source_in(from).snat_to(to)
}

/// From the bridge's subnet `from` leaving through `bridge` after DNAT: masquerade, so that the reply is translated
/// too.
pub(crate) fn bridge_hairpin(bridge: &str, from: IpNet) -> Rule {
    Rule::tagged(format!("bridge-hairpin {bridge} {from}"))
        .oif_name(bridge)
        .source_in(from)
        .ct_bits(CtKey::Status, ct_status::DST_NAT)
        .masquerade()
}

/// From the bridge's subnet `from`, leaving through any link except `bridge`: masquerade.
pub(crate) fn egress(bridge: &str, from: IpNet) -> Rule {
    Rule::tagged(format!("egress {bridge} {from}")).source_in(from).oif_name_not(bridge).masquerade()
}

/// From the bridge's subnet `from`, leaving through any link except `bridge`: SNAT to `to`.
pub(crate) fn egress_from(bridge: &str, from: IpNet, to: IpAddr) -> Rule {
    Rule::tagged(format!("egress-from {bridge} {from} {to}")).source_in(from).oif_name_not(bridge).snat_to(to)
}

/// ARP that a bridge forwards from a port whose name starts with `ports`: drop.
pub(crate) fn arp_to_gateway_only(ports: &str) -> Rule {
    Rule::tagged(format!("arp-to-gateway-only {ports}"))
        .meta(Meta::IifName, CmpOp::Eq, ports.as_bytes())
        .payload(Base::Link, ETHERTYPE, CmpOp::Eq, &ARP)
        .verdict(Verdict::Drop)
}

/// A frame from a port whose name starts with `ports`, except ARP and frames to the bridge's own address `gateway`:
/// drop. Replaces isolated ports where they can't be used, see [`Facts::bridged`](crate::Facts::bridged).
pub(crate) fn gateway_only(ports: &str, gateway: Mac) -> Rule {
    Rule::tagged(format!("gateway-only {ports} {gateway}"))
        .meta(Meta::IifName, CmpOp::Eq, ports.as_bytes())
        .payload(Base::Link, ETHERTYPE, CmpOp::Ne, &ARP)
        .payload(Base::Link, 0, CmpOp::Ne, &gateway.0)
        .verdict(Verdict::Drop)
}

/// From `link` to 127/8: drop. Because of `route_localnet`, containers could otherwise reach the node's loopback
/// services.
pub(crate) fn drop_loopback(link: &str) -> Rule {
    Rule::tagged(format!("drop-loopback {link}")).iif_name(link).destination_in(LOOPBACK).verdict(Verdict::Drop)
}

/// From `bridge`, leaving through any other link: drop. Isolates an internal network.
pub(crate) fn confine(bridge: &str) -> Rule {
    Rule::tagged(format!("confine {bridge}")).iif_name(bridge).oif_name_not(bridge).verdict(Verdict::Drop)
}

/// From `bridge` and leaving through it: accept. Matches only where bridged packets pass the IP hooks.
pub(crate) fn accept_within(bridge: &str) -> Rule {
    Rule::tagged(format!("accept-within {bridge}")).iif_name(bridge).oif_name(bridge).verdict(Verdict::Accept)
}

/// Leaving through `out`: accept.
pub(crate) fn accept_out(out: &str) -> Rule {
    Rule::tagged(format!("accept-out {out}")).oif_name(out).verdict(Verdict::Accept)
}

/// Leaving through `out` (and arrived through `from`, if given), `destination . proto . port` in set `openports`:
/// accept.
pub(crate) fn accept_open_ports(family: Family, from: Option<&str>, out: &str) -> Rule {
    let rule = match from {
        None => Rule::tagged(format!("accept-open-ports {out}")).oif_name(out),
        Some(from) => Rule::tagged(format!("accept-open-ports {out} {from}")).oif_name(out).iif_name(from),
    };
    load_destination_proto_port(rule, family).in_set(OPEN_PORTS, Reg(0)).verdict(Verdict::Accept)
}

/// Leaving through `out` in reply direction: accept.
pub(crate) fn accept_answers(out: &str) -> Rule {
    Rule::tagged(format!("accept-answers {out}")).oif_name(out).ct_direction(true).verdict(Verdict::Accept)
}

/// Leaving through `out` after DNAT: accept.
pub(crate) fn accept_translated(out: &str) -> Rule {
    Rule::tagged(format!("accept-translated {out}"))
        .oif_name(out)
        .ct_bits(CtKey::Status, ct_status::DST_NAT)
        .verdict(Verdict::Accept)
}

/// Leaving through `out`: drop. Other machines reach containers through published ports only.
pub(crate) fn drop_out(out: &str) -> Rule {
    Rule::tagged(format!("drop-out {out}")).oif_name(out).verdict(Verdict::Drop)
}

/// From a Linux bridge (`incoming`) or to one: accept. Such bridges belong to other container engines or to virtual
/// machines.
pub(crate) fn accept_bridges(incoming: bool) -> Rule {
    let kind = if incoming { Meta::IifKind } else { Meta::OifKind };
    Rule::tagged(format!("accept-bridges {incoming}"))
        .meta(kind, CmpOp::Eq, &link_name("bridge"))
        .verdict(Verdict::Accept)
}

/// Between two links that are not the gateway `bridge` and whose names do not start with `prefix`: drop.
pub(crate) fn drop_between_others(prefix: &str, bridge: &str) -> Rule {
    let mut rule = Rule::tagged(format!("drop-between-others {prefix} {bridge}"));
    for link in [Meta::IifName, Meta::OifName] {
        rule = rule.meta(link, CmpOp::Ne, prefix.as_bytes()).meta(link, CmpOp::Ne, &link_name(bridge));
    }
    rule.verdict(Verdict::Drop)
}

/// UDP over IPv4 from another node, except to the VXLAN `port` and to the next one, which the encrypted tunnel uses:
/// clear the "don't fragment" flag. Otherwise, a large datagram to a container causes an ICMP error, and the other node
/// reduces its path MTU to this node, also for VXLAN.
pub(crate) fn allow_fragments(port: u16) -> Rule {
    // The flags and the fragment offset in the IPv4 header.
    let (base, offset, len) = (Base::Network, 6, 2);
    let checksum = Some(Checksum { offset: 10, pseudo_header: false });
    Rule::tagged(format!("allow-fragments {port}"))
        .meta(Meta::Protocol, CmpOp::Eq, &IPV4)
        .l4proto(Protocol::Udp.number())
        .load_destination_port(Reg(0))
        .compare(CmpOp::Ne, &port.to_be_bytes())
        .load_destination_port(Reg(0))
        .compare(CmpOp::Ne, &port.saturating_add(1).to_be_bytes())
        .load_source(Family::Ip, Reg(0))
        .in_set(PEERS, Reg(0))
        .load_payload(base, offset, len)
        .mask(&[0xbf, 0xff])
        .expr(Expr::PayloadSet { base, offset, len, from: Reg(0), checksum })
}

/// From `link`, UDP to the VXLAN `port`: drop. A container must not send VXLAN packets to a node. Other nodes would
/// accept them at each of their addresses, because the source is translated to this node's.
pub(crate) fn vxlan_from(link: &str, port: u16) -> Rule {
    udp_to(Rule::tagged(format!("vxlan-from {link} {port}")).iif_name(link), port).verdict(Verdict::Drop)
}

/// UDP to the VXLAN `port`, `source . VNI` not in set `senders`: drop.
pub(crate) fn vxlan_from_strangers(family: Family, port: u16) -> Rule {
    // After the UDP header, and the flags of the VXLAN header (RFC 7348).
    let vni = Expr::Payload { base: Base::Transport, offset: 12, len: 4, to: after_address(family, 0) };
    udp_to(Rule::tagged(format!("vxlan-senders {port}")), port)
        .load_source(family, Reg(0))
        .expr(vni)
        .not_in_set(SENDERS, Reg(0))
        .verdict(Verdict::Drop)
}

/// UDP from another node to the VXLAN `port` of this one: no connection tracking. Each flow of containers has another
/// source port, and would take an entry of the node's table that no reply ever matches.
pub(crate) fn untrack_received_vxlan(family: Family, port: u16) -> Rule {
    let vxlan = udp_to(Rule::tagged(format!("untrack-received-vxlan {port}")), port);
    vxlan.load_source(family, Reg(0)).in_set(PEERS, Reg(0)).to_local_address().expr(Expr::Notrack)
}

/// UDP to the VXLAN `port` of another node: no connection tracking.
pub(crate) fn untrack_sent_vxlan(family: Family, port: u16) -> Rule {
    let vxlan = udp_to(Rule::tagged(format!("untrack-sent-vxlan {port}")), port);
    vxlan.load_destination(family, Reg(0)).in_set(PEERS, Reg(0)).expr(Expr::Notrack)
}

/// Loads the key `destination . proto . port`.
pub(super) fn load_destination_proto_port(rule: Rule, family: Family) -> Rule {
    rule.load_destination(family, Reg(0))
        .load_l4proto(after_address(family, 0))
        .load_destination_port(after_address(family, 1))
}

fn udp_to(rule: Rule, port: u16) -> Rule {
    rule.l4proto(Protocol::Udp.number()).destination_port(port)
}
