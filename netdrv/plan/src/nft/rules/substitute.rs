//! Rules that give a client a substitute address inside one namespace. `build/substitute.rs` gives the reason.
//!
//! These rules change the packets without connection tracking: NAT would restore the client's address before the reply
//! is routed.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use skep_nftables::{
    Base, Checksum, CmpOp, CtDirection, CtKey, Expr, Family, FibAddress, Meta, Reg, Rule, Verdict, link_name,
};

use super::host::load_destination_proto_port;
use super::load_proto_port;
use crate::desired::Protocol;

/// Offsets of the addresses in the IPv4 header.
const SOURCE: u32 = 12;
const DESTINATION: u32 = 16;
/// `RTN_UNICAST`: an address of another machine.
const UNICAST: u32 = 1;

/// A subnet, and the range of the same size with its substitute addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Substitutes {
    pub(crate) subnet: Ipv4Net,
    pub(crate) range: Ipv4Net,
}

impl Substitutes {
    /// Replaces the address at `offset` by its substitute, or a substitute by the address.
    fn exchange(self, rule: Rule, offset: u32) -> Rule {
        let xor = (self.subnet.network().to_bits() ^ self.range.network().to_bits()).to_be_bytes().to_vec();
        let checksum = Some(Checksum { offset: 10, pseudo_header: true });
        rule.load_payload(Base::Network, offset, 4)
            .expr(Expr::Bitwise { from: Reg(0), to: Reg(0), mask: vec![0xff; 4], xor })
            .expr(Expr::PayloadSet { base: Base::Network, offset, len: 4, from: Reg(0), checksum })
    }

    fn of_source(self, name: &str, link: &str) -> Rule {
        Rule::tagged(format!("{name} {link} {} {}", self.subnet, self.range)).source_in(self.subnet.into())
    }

    /// From `link`, with a source in the subnet that is an address of this namespace or a broadcast address: substitute
    /// it.
    pub(crate) fn own_address(self, link: &str) -> Rule {
        self.exchange(is_own_source(self.of_source("substitute-own", link).iif_name(link)), SOURCE)
    }

    /// From `link`, with a source in the subnet, all protocols except TCP: substitute the source. The server would
    /// reply from its address in that subnet, which the client never called.
    pub(crate) fn connectionless(self, link: &str) -> Rule {
        let rule = self.of_source("substitute-connectionless", link).iif_name(link);
        self.exchange(rule.meta(Meta::L4Proto, CmpOp::Ne, &[Protocol::Tcp.number()]), SOURCE)
    }

    /// With a source in the subnet of `bridge`, from another machine: continue in `chain`.
    pub(crate) fn foreign(self, bridge: &str, chain: &str) -> Rule {
        self.of_source(&format!("foreign-source {chain}"), bridge)
            .meta(Meta::IifName, CmpOp::Ne, &link_name(bridge))
            .meta(Meta::IifName, CmpOp::Ne, &link_name("lo"))
            .to_local_address()
            .verdict(Verdict::Goto(chain.to_owned()))
    }

    /// With a source in the subnet that is routed to `bridge`, or that the node has itself: substitute it. A client
    /// with a more specific route keeps its address.
    pub(crate) fn unreachable(self, bridge: &str) -> [Rule; 2] {
        let routed = self.of_source("substitute-routed", bridge);
        let routed = routed.expr(Expr::FibLink { address: FibAddress::Source, to: Reg(0) });
        let rules =
            [routed.compare(CmpOp::Eq, &link_name(bridge)), is_own_source(self.of_source("substitute-node", bridge))];
        rules.map(|rule| self.exchange(rule, SOURCE))
    }

    /// To a substitute address, in reply direction: restore the client's address.
    pub(crate) fn restore(self) -> Rule {
        let rule = Rule::tagged(format!("restore {} {}", self.subnet, self.range));
        self.exchange(rule.destination_in(self.range.into()).ct_direction(true), DESTINATION)
    }
}

/// `proto . port` in `map`, or `destination . proto . port` if the ports of that map are `bound`: continue in `chain`.
pub(crate) fn to_published_port(map: &str, bound: bool, chain: &str) -> Rule {
    let rule = Rule::tagged(format!("to-published-port {map} {bound} {chain}"));
    let key = if bound { load_destination_proto_port(rule, Family::Ip) } else { load_proto_port(rule) };
    key.map(map, Reg(0), Reg(0)).verdict(Verdict::Goto(chain.to_owned()))
}

/// To `subnet`, in reply direction of a connection to the address `called`: packet mark := `mark`.
pub(crate) fn mark_reply_into(subnet: Ipv4Net, called: Ipv4Addr, mark: u32) -> Rule {
    Rule::tagged(format!("mark-reply-into {subnet} {called} {mark}"))
        .destination_in(subnet.into())
        .ct_direction(true)
        .expr(Expr::Ct { key: CtKey::DstIp, direction: Some(CtDirection::Original), to: Reg(0) })
        .compare(CmpOp::Eq, &called.octets())
        .load(Reg(0), &mark.to_ne_bytes())
        .expr(Expr::MetaSet { key: Meta::Mark, from: Reg(0) })
}

/// From `link`, with a source in `subnet`: connection mark := `mark`.
pub(crate) fn mark_connection_from(link: &str, subnet: Ipv4Net, mark: u32) -> Rule {
    Rule::tagged(format!("mark-connection-from {link} {subnet} {mark}"))
        .source_in(subnet.into())
        .iif_name(link)
        .load(Reg(0), &mark.to_ne_bytes())
        .expr(Expr::CtSet { key: CtKey::Mark, from: Reg(0) })
}

fn is_own_source(rule: Rule) -> Rule {
    rule.expr(Expr::FibType { address: FibAddress::Source, to: Reg(0) }).compare(CmpOp::Ne, &UNICAST.to_ne_bytes())
}
