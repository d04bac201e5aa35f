//! Rules in the node's own namespace for confined containers.
//!
//! A container is known by its source MAC, which the gateway bridge enforces. Unlike an IP address, it is the same for
//! IPv4, IPv6 and link-local packets. Its last four bytes are the `container` in the keys of sets.

use std::net::IpAddr;

use skep_common::reach::METADATA;
use skep_nftables::{Base, CmpOp, CtDirection, CtKey, Expr, Family, Reg, Reject, Rule, Verdict, ct_status};

use super::SOURCE_MAC;
use super::host::load_destination_proto_port;
use super::ports::{ADVERTISEMENT, ICMPV6, SOLICITATION};
use super::sandbox::OUI;
use crate::desired::{Protocol, ROUTER_PORTS};

/// Name of the set of confined containers.
pub(crate) const CONFINED: &str = "confined";
/// Name of the set of containers that may call metadata services.
pub(crate) const GRANTED_METADATA: &str = "granted-metadata";
/// Name of the set `container . port` of the nodes' ports that a container may call.
pub(crate) const GRANTED_PORTS: &str = "granted-ports";
/// Name of the set of the addresses of all nodes.
pub(crate) const NODES: &str = "nodes";
/// Name of the set of the addresses for which this node's router answers.
pub(crate) const ROUTERS: &str = "routers";
/// Name of the set `address . proto . port` of ports that one node publishes to everybody.
pub(crate) const PUBLIC_AT: &str = "public-at";
/// Name of the set `proto . port` of ports that all nodes publish to everybody.
pub(crate) const PUBLIC_MESH: &str = "public-mesh";
/// Name of the set `proto . port` of ports that this node forwards for everybody.
pub(crate) const PUBLIC_FORWARDED: &str = "public-forwarded";
/// Name of the set `proto . port` of published ports that a process in this node's namespace serves to everybody.
pub(crate) const PUBLIC_SERVED: &str = "public-served";

/// From a container in set `confined`: go to `chain`.
pub(crate) fn from_confined(chain: &str) -> Rule {
    load_container(Rule::tagged(format!("from-confined {chain}")).payload(Base::Link, SOURCE_MAC, CmpOp::Eq, &OUI))
        .in_set(CONFINED, Reg(0))
        .verdict(Verdict::Goto(chain.into()))
}

/// The rules for packets to a process of this node, at any address. `router`: see [`to_own_router`].
pub(crate) fn input(family: Family, router: Option<IpAddr>) -> Vec<Rule> {
    let neighbours = [SOLICITATION, ADVERTISEMENT].into_iter().filter(|_| family == Family::Ip6).map(|kind| {
        let rule = Rule::tagged(format!("accept-icmpv6 {kind}")).l4proto(ICMPV6);
        rule.payload(Base::Transport, 0, CmpOp::Eq, &[kind]).verdict(Verdict::Accept)
    });
    let served = accept_port(Rule::tagged("accept-served"), PUBLIC_SERVED);
    let router = router.into_iter().flat_map(|at| {
        to_router(&format!("accept-router {at}")).map(|rule| rule.destination_in(at.into()).verdict(Verdict::Accept))
    });
    neighbours.chain([accept_replies(), served]).chain(router).chain(granted_only()).collect()
}

/// The rules for forwarded packets. Those for a port of a node that is not public go to the chain `closed`, and those
/// for a metadata service to `refuse`.
pub(crate) fn forward(family: Family, closed: &str, refuse: &str) -> Vec<Rule> {
    let translated = |tag: &str| Rule::tagged(tag).ct_bits(CtKey::Status, ct_status::DST_NAT);
    let to_nodes = |tag: &str| Rule::tagged(tag).load_destination(family, Reg(0)).in_set(NODES, Reg(0));
    let metadata = METADATA.into_iter().filter(|range| Family::of(range.addr()) == family).map(|range| {
        load_container(Rule::tagged(format!("to-metadata {range} {refuse}")).destination_in(range))
            .not_in_set(GRANTED_METADATA, Reg(0))
            .verdict(Verdict::Goto(refuse.into()))
    });
    let of_this_node = [
        accept_replies(),
        accept_port(translated("accept-forwarded"), PUBLIC_FORWARDED),
        translated(&format!("translated {closed}")).verdict(Verdict::Goto(closed.into())),
    ];
    let of_other_nodes = [
        accept_port(to_nodes("accept-mesh"), PUBLIC_MESH),
        load_destination_proto_port(Rule::tagged("accept-public"), family)
            .in_set(PUBLIC_AT, Reg(0))
            .verdict(Verdict::Accept),
        to_nodes(&format!("to-nodes {closed}")).verdict(Verdict::Goto(closed.into())),
    ];
    // A node that reports the address of a metadata service as its own must not open it.
    of_this_node.into_iter().chain(metadata).chain(of_other_nodes).collect()
}

/// To the router of this node or of one in set `routers`: DNAT to this node's address `to`, by which the router knows a
/// confined container. Another node's router would see this node as the client.
pub(crate) fn to_own_router(to: IpAddr) -> Vec<Rule> {
    let own = to_router(&format!("own-router {to}")).map(Rule::to_local_address);
    let others = to_router(&format!("other-router {to}"))
        .map(|rule| rule.load_destination(Family::of(to), Reg(0)).in_set(ROUTERS, Reg(0)));
    [accept_granted()].into_iter().chain(own.into_iter().chain(others).map(|rule| rule.dnat_to(to))).collect()
}

fn to_router(tag: &str) -> [Rule; 2] {
    ROUTER_PORTS
        .map(|port| Rule::tagged(format!("{tag} {port}")).l4proto(Protocol::Tcp.number()).destination_port(port))
}

/// Accepts the packets for granted ports, and refuses the others.
pub(crate) fn granted_only() -> Vec<Rule> {
    [accept_granted()].into_iter().chain(refuse()).collect()
}

/// Resets TCP, so that a program that looks for a metadata service does not wait, and drops the rest. A packet that
/// conntrack finds invalid has no direction; it may belong to an allowed connection, which a reset would end.
pub(crate) fn refuse() -> Vec<Rule> {
    let tcp = Rule::tagged("reset").ct_direction(false).l4proto(Protocol::Tcp.number());
    vec![tcp.expr(Expr::Reject(Reject::TcpReset)), Rule::tagged("drop").verdict(Verdict::Drop)]
}

fn accept_replies() -> Rule {
    Rule::tagged("accept-replies").ct_direction(true).verdict(Verdict::Accept)
}

fn accept_granted() -> Rule {
    load_called_port(load_container(Rule::tagged("accept-granted")))
        .in_set(GRANTED_PORTS, Reg(0))
        .verdict(Verdict::Accept)
}

fn accept_port(rule: Rule, set: &str) -> Rule {
    load_called_port(rule.load_l4proto(Reg(0))).in_set(set, Reg(0)).verdict(Verdict::Accept)
}

/// Loads the destination port before any translation, as the second field of a key.
fn load_called_port(rule: Rule) -> Rule {
    rule.expr(Expr::Ct { key: CtKey::ProtoDst, direction: Some(CtDirection::Original), to: Reg(1) })
}

fn load_container(rule: Rule) -> Rule {
    rule.load_payload(Base::Link, SOURCE_MAC + 2, 4)
}
