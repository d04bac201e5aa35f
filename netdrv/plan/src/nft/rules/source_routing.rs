//! Rules for a node whose policy rules choose the route by the source address (`ip rule from ADDRESS`).
//!
//! The kernel routes a container's reply first, and restores its source address afterwards, so no such policy rule
//! would match. These rules restore the address before routing. The reply then leaves as one of the node's own programs
//! would, whatever the policy rules are, and Skep needs no marks or policy rules of its own.

use std::net::Ipv4Addr;

use skep_nftables::{Base, Checksum, CmpOp, CtDirection, CtKey, Expr, Reg, Rule, Verdict, ct_state, ct_status};

const ICMP: u8 = 1;
/// The source of ICMP errors from a router without a suitable address (RFC 7600).
const DUMMY_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);

/// From `link`, a reply of a published port to a client whose address was not translated: source := the address that
/// the client has called.
pub(crate) fn restore_source(link: &str) -> Rule {
    let reply = Rule::tagged(format!("restore-source {link}")).iif_name(link).ct_direction(true);
    let called = Expr::Ct { key: CtKey::DstIp, direction: Some(CtDirection::Original), to: Reg(0) };
    set_source(only_destination_translated(reply).expr(called))
}

/// From `link`, with one of the node's addresses as its source: drop. The kernel would do that, but must accept such
/// packets for [`restore_source`].
pub(crate) fn drop_forged_source(link: &str) -> Rule {
    Rule::tagged(format!("drop-forged-source {link}")).iif_name(link).source_is_local().verdict(Verdict::Drop)
}

/// The node's ICMP error about such a reply, as for one that exceeds the MTU: source := an address that no policy rule
/// names. Otherwise the error would take the route of the reply, and not reach the container.
pub(crate) fn error_to_container() -> Rule {
    let error = Rule::tagged("error-to-container").l4proto(ICMP).ct_bits(CtKey::State, ct_state::RELATED);
    set_source(only_destination_translated(error.ct_direction(false)).load(Reg(0), &DUMMY_ADDRESS.octets()))
}

fn only_destination_translated(rule: Rule) -> Rule {
    let translations = ct_status::SRC_NAT | ct_status::DST_NAT;
    rule.load_ct(CtKey::Status).mask(&translations.to_ne_bytes()).compare(CmpOp::Eq, &ct_status::DST_NAT.to_ne_bytes())
}

/// Writes register 0 into the source address of the IPv4 header.
fn set_source(rule: Rule) -> Rule {
    let checksum = Some(Checksum { offset: 10, pseudo_header: true });
    rule.expr(Expr::PayloadSet { base: Base::Network, offset: 12, len: 4, from: Reg(0), checksum })
}
