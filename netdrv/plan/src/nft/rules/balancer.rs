//! Rules in the namespace of a balancer: they choose an endpoint for each connection.

use std::net::IpAddr;

use skep_nftables::{Expr, Family, Meta, Numgen, Reg, Rule, Verdict};

use super::sandbox::new_connection;
use super::{after_address, dnat_to_address, dnat_to_address_and_port, load_proto_port};

/// Name of the map `proto . port -> chain`.
pub(crate) const PORTS: &str = "ports";
/// Name of the map `virtual address -> chain`.
pub(crate) const VIPS: &str = "vips";
/// Name of the map `proto . port . slot -> addr . port`.
pub(crate) const PORT_SLOTS: &str = "port-slots";
/// Name of the map `addr . slot -> addr`.
pub(crate) const VIP_SLOTS: &str = "vip-slots";
/// Name of the map `proto . port -> mark`.
pub(crate) const PORT_MARKS: &str = "port-marks";
/// Name of the map `virtual address . proto -> mark`.
pub(crate) const VIP_MARKS: &str = "vip-marks";
/// Name of the set of containers that can reach themselves through a virtual address.
pub(crate) const HAIRPIN: &str = "hairpin";

/// From `link`: look up `proto . port` in verdict map `ports`.
pub(crate) fn port_front(link: &str) -> Rule {
    load_proto_port(Rule::tagged(format!("port-front {link}")).iif_name(link)).verdict_map(PORTS, Reg(0))
}

/// From `link`: look up the destination address in verdict map `vips`.
pub(crate) fn vip_front(family: Family, link: &str) -> Rule {
    Rule::tagged(format!("vip-front {link}")).iif_name(link).load_destination(family, Reg(0)).verdict_map(VIPS, Reg(0))
}

/// From `link`: packet mark := value of `proto . port` in map `port-marks`.
pub(crate) fn mark_port(link: &str) -> Rule {
    load_proto_port(Rule::tagged(format!("mark-port {link}")).iif_name(link))
        .map(PORT_MARKS, Reg(0), Reg(0))
        .expr(Expr::MetaSet { key: Meta::Mark, from: Reg(0) })
}

/// From `link`: packet mark := value of `destination . proto` in map `vip-marks`.
pub(crate) fn mark_vip(family: Family, link: &str) -> Rule {
    Rule::tagged(format!("mark-vip {link}"))
        .iif_name(link)
        .load_destination(family, Reg(0))
        .load_l4proto(after_address(family, 0))
        .map(VIP_MARKS, Reg(0), Reg(0))
        .expr(Expr::MetaSet { key: Meta::Mark, from: Reg(0) })
}

/// DNAT to the value of `proto . port . slot` in map `port-slots`. `slot` counts below the number of `endpoints`. The
/// source stays.
pub(crate) fn pick_port(family: Family, endpoints: u32) -> Rule {
    let key = load_proto_port(Rule::tagged(format!("pick-port {endpoints}"))).expr(next_slot(Reg(2), endpoints));
    dnat_to_address_and_port(key, family, PORT_SLOTS)
}

/// DNAT to the value of `destination . slot` in map `vip-slots`. `slot` counts below the number of `endpoints`. Port
/// and source stay.
pub(crate) fn pick_vip(family: Family, endpoints: u32) -> Rule {
    let key = Rule::tagged(format!("pick-vip {endpoints}"))
        .load_destination(family, Reg(0))
        .expr(next_slot(after_address(family, 0), endpoints));
    dnat_to_address(key, family, VIP_SLOTS)
}

/// Leaving through `link`, `source . destination` in set `hairpin`: SNAT to the balancer's address `to`. For a task
/// that reaches itself.
pub(crate) fn hairpin(link: &str, to: IpAddr) -> Rule {
    let family = Family::of(to);
    Rule::tagged(format!("hairpin {link} {to}"))
        .oif_name(link)
        .load_source(family, Reg(0))
        .load_destination(family, after_address(family, 0))
        .in_set(HAIRPIN, Reg(0))
        .snat_to(to)
}

/// Leaving through `link` with the source `from`: translate the source to `to`.
pub(crate) fn replace_source(link: &str, from: IpAddr, to: IpAddr) -> Rule {
    Rule::tagged(format!("replace-source {link} {from} {to}")).oif_name(link).source_in(from.into()).snat_to(to)
}

/// New connection from `link` to another address than the balancer's `own`, which other nodes probe: drop.
pub(crate) fn probes_only(link: &str, own: IpAddr) -> [Rule; 2] {
    [
        Rule::tagged(format!("accept-own {own}")).destination_in(own.into()).verdict(Verdict::Accept),
        new_connection(Rule::tagged(format!("drop-new {link}")).iif_name(link)).verdict(Verdict::Drop),
    ]
}

/// From link `from` to link `to` in reply direction: accept.
pub(crate) fn accept_replies(from: &str, to: &str) -> Rule {
    Rule::tagged(format!("accept-replies {from} {to}"))
        .iif_name(from)
        .oif_name(to)
        .ct_direction(true)
        .verdict(Verdict::Accept)
}

/// From link `from` to link `to`: drop. A balancer forwards translated connections only.
pub(crate) fn drop_forward(from: &str, to: &str) -> Rule {
    Rule::tagged(format!("drop-forward {from} {to}")).iif_name(from).oif_name(to).verdict(Verdict::Drop)
}

fn next_slot(to: Reg, endpoints: u32) -> Expr {
    Expr::Numgen { to, kind: Numgen::Incremental, modulus: endpoints.max(1), offset: 0 }
}
