//! Rules of a bridge for the ports of containers. `ports` is the common prefix of their names.

use skep_nftables::{Base, CmpOp, Expr, Meta, Reg, Rule, Verdict};

use super::{ARP, ETHERTYPE, IPV4, IPV6, SOURCE_MAC};

/// Names of the sets `port . address` with the addresses of each container.
pub(crate) const OWN_MAC: &str = "own-mac";
pub(crate) const OWN_IPV4: &str = "own-ipv4";
pub(crate) const OWN_IPV6: &str = "own-ipv6";
pub(crate) const OWN_LINK_LOCAL: &str = "own-link-local";
/// Name of the set of the MAC addresses of all ingress balancers.
pub(crate) const BALANCERS: &str = "balancers";

/// Protocol number of ICMPv6, and its types for neighbour discovery.
pub(super) const ICMPV6: u8 = 58;
pub(super) const SOLICITATION: u8 = 135;
pub(super) const ADVERTISEMENT: u8 = 136;
/// Prefix of the MAC addresses that IEEE 802.1D reserves for protocols between bridges.
const RESERVED: [u8; 5] = [0x01, 0x80, 0xc2, 0, 0];

/// An address in a frame: header, offset, length, and the set with addresses of its kind.
type Address = (Base, u32, u32, &'static str);
const FRAME_DESTINATION: Address = (Base::Link, 0, 6, OWN_MAC);
const FRAME_SOURCE: Address = (Base::Link, SOURCE_MAC, 6, OWN_MAC);
const IPV4_SOURCE: Address = (Base::Network, 12, 4, OWN_IPV4);
const IPV6_SOURCE: Address = (Base::Network, 8, 16, OWN_IPV6);
const LINK_LOCAL_SOURCE: Address = (Base::Network, 8, 16, OWN_LINK_LOCAL);
const ARP_SENDER_MAC: Address = (Base::Network, 8, 6, OWN_MAC);
const ARP_SENDER: Address = (Base::Network, 14, 4, OWN_IPV4);
const ADVERTISED: Address = (Base::Transport, 8, 16, OWN_IPV6);

/// From a container: accept IP and ARP with its own addresses, and drop all other frames, also those with a VLAN tag.
///
/// The kernel checks its neighbours from the link-local address, so that may do only this. Each other source would take
/// an entry of the receiver's neighbour table.
///
/// `discovers`: whether hosts on the bridge find each other by neighbour discovery. The gateway bridge has permanent
/// entries instead, and nft 1.0 could not load a saved ruleset of the node with the rule for advertisements.
pub(crate) fn own_sources(ports: &str, discovers: bool) -> Vec<Rule> {
    let own = |rule, address| lookup(rule, Meta::IifName, address, false);
    let foreign = |rule, address| lookup(rule, Meta::IifName, address, true);
    let of_type = |tag, ethertype: [u8; 2]| Rule::tagged(tag).payload(Base::Link, ETHERTYPE, CmpOp::Eq, &ethertype);
    let discovery = |tag, kind| of_type(tag, IPV6).l4proto(ICMPV6).payload(Base::Transport, 0, CmpOp::Eq, &[kind]);
    let other_port = Rule::tagged(format!("other-port {ports}")).meta(Meta::IifName, CmpOp::Ne, ports.as_bytes());
    let mut rules = vec![
        other_port.verdict(Verdict::Accept),
        foreign(Rule::tagged("other-mac"), FRAME_SOURCE).verdict(Verdict::Drop),
        own(of_type("own-ipv4", IPV4), IPV4_SOURCE).verdict(Verdict::Accept),
        own(own(of_type("own-arp", ARP), ARP_SENDER_MAC), ARP_SENDER).verdict(Verdict::Accept),
    ];
    rules.extend(
        discovers.then(|| foreign(discovery("other-neighbour", ADVERTISEMENT), ADVERTISED).verdict(Verdict::Drop)),
    );
    rules.extend([
        own(of_type("own-ipv6", IPV6), IPV6_SOURCE).verdict(Verdict::Accept),
        own(discovery("solicitation", SOLICITATION), LINK_LOCAL_SOURCE).verdict(Verdict::Accept),
        Rule::tagged("other-frame").verdict(Verdict::Drop),
    ]);
    rules
}

/// From a container to a reserved MAC address: drop. For IP tables: such a frame skips the hooks of the bridge, and the
/// kernel receives its packet on the port, so that no rule for the bridge's name matches it.
pub(crate) fn reserved_destination(ports: &str) -> Rule {
    Rule::tagged(format!("reserved-destination {ports}"))
        .meta(Meta::IifName, CmpOp::Eq, ports.as_bytes())
        .payload(Base::Link, 0, CmpOp::Eq, &RESERVED)
        .verdict(Verdict::Drop)
}

/// To a container, with the MAC address of another host: drop. A bridge floods the frames for a task that has ended.
pub(crate) fn other_destination(ports: &str) -> Rule {
    let unicast = to_container("other-destination", ports).load_payload(Base::Link, 0, 1).mask(&[1]);
    lookup(unicast.compare(CmpOp::Eq, &[0]), Meta::OifName, FRAME_DESTINATION, true).verdict(Verdict::Drop)
}

/// To a container, with a source MAC that is not in set `balancers`: drop. The source address can't decide that,
/// because a client of a published port may have any.
pub(crate) fn balancers_only(ports: &str) -> Rule {
    to_container("from-balancers", ports)
        .load_payload(Base::Link, SOURCE_MAC, 6)
        .not_in_set(BALANCERS, Reg(0))
        .verdict(Verdict::Drop)
}

fn to_container(name: &str, ports: &str) -> Rule {
    Rule::tagged(format!("{name} {ports}")).meta(Meta::OifName, CmpOp::Eq, ports.as_bytes())
}

/// Matches if the address belongs to the container at `port`, or, with `invert`, if it does not.
fn lookup(rule: Rule, port: Meta, (base, offset, len, set): Address, invert: bool) -> Rule {
    let key = rule.expr(Expr::Meta { key: port, to: Reg(0) }).expr(Expr::Payload { base, offset, len, to: Reg(4) });
    key.expr(Expr::Lookup { set: set.into(), key: Reg(0), invert })
}
