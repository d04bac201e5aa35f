//! The kernel's numbers and names for families, chains and expressions. The attribute numbers are those of the
//! `enum nft_*_attributes` of each expression.

use std::hash::Hasher as _;

use super::{ChainType, CtDirection, Expr, Family, FibAddress, Hook, Reg, Reject, Rule, Verdict};
use crate::netlink::{Attributes, Writer};

pub(super) const LIST_ELEMENT: u16 = 1;
pub(super) const DATA_VALUE: u16 = 1;
pub(super) const DATA_VERDICT: u16 = 2;
const VERDICT_CODE: u16 = 1;
const VERDICT_CHAIN: u16 = 2;
const EXPR_NAME: u16 = 1;
const EXPR_DATA: u16 = 2;
/// `NFT_REG_VERDICT`.
const VERDICT_REGISTER: u32 = 0;

/// A digest of a rule's encoded expressions. The comment of the rule contains it, because the kernel does not return
/// expressions as they were written.
pub fn digest(rule: &Rule) -> u32 {
    let mut writer = Writer::default();
    write_expressions(&mut writer, rule);
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(writer.bytes());
    let digest = hasher.finish();
    (digest >> 32) as u32 ^ digest as u32
}

pub(super) fn family_number(family: Family) -> u8 {
    match family {
        Family::Inet => 1,
        Family::Ip => 2,
        Family::Netdev => 5,
        Family::Bridge => 7,
        Family::Ip6 => 10,
        Family::Other(n) => n,
    }
}

pub(super) fn read_family(number: u8) -> Family {
    let known = [Family::Inet, Family::Ip, Family::Netdev, Family::Bridge, Family::Ip6];
    known.into_iter().find(|family| family_number(*family) == number).unwrap_or(Family::Other(number))
}

pub(super) fn chain_type_name(kind: ChainType) -> &'static str {
    match kind {
        ChainType::Filter => "filter",
        ChainType::Nat => "nat",
        ChainType::Route => "route",
    }
}

pub(super) fn hook_number(hook: &Hook) -> u32 {
    match hook {
        Hook::Prerouting | Hook::Ingress(_) => 0,
        Hook::Input | Hook::Egress(_) => 1,
        Hook::Forward => 2,
        Hook::Output => 3,
        Hook::Postrouting => 4,
    }
}

pub(super) fn write_verdict(w: &mut Writer, verdict: &Verdict) {
    let code: i32 = match verdict {
        Verdict::Drop => 0,
        Verdict::Accept => 1,
        Verdict::Continue => -1,
        Verdict::Jump(_) => -3,
        Verdict::Goto(_) => -4,
        Verdict::Return => -5,
    };
    w.nest(DATA_VERDICT, |writer| {
        writer.be32(VERDICT_CODE, code.cast_unsigned());
        if let Some(chain) = verdict.target() {
            writer.text(VERDICT_CHAIN, chain);
        }
    });
}

pub(super) fn read_verdict(attributes: Attributes<'_>) -> Option<Verdict> {
    let chain = || attributes.get_text(VERDICT_CHAIN);
    match attributes.get_be32(VERDICT_CODE)?.cast_signed() {
        0 => Some(Verdict::Drop),
        1 => Some(Verdict::Accept),
        -1 => Some(Verdict::Continue),
        -3 => chain().map(Verdict::Jump),
        -4 => chain().map(Verdict::Goto),
        -5 => Some(Verdict::Return),
        _ => None,
    }
}

pub(super) fn write_expressions(w: &mut Writer, rule: &Rule) {
    for expr in &rule.expressions {
        w.nest(LIST_ELEMENT, |writer| {
            writer.text(EXPR_NAME, expression_name(expr));
            writer.nest(EXPR_DATA, |writer| write_expression(writer, expr));
        });
    }
}

fn expression_name(expr: &Expr) -> &'static str {
    match expr {
        Expr::Meta { .. } | Expr::MetaSet { .. } => "meta",
        Expr::Payload { .. } | Expr::PayloadSet { .. } => "payload",
        Expr::Cmp { .. } => "cmp",
        Expr::Bitwise { .. } => "bitwise",
        Expr::Immediate { .. } | Expr::Verdict(_) => "immediate",
        Expr::Lookup { .. } | Expr::Map { .. } | Expr::VerdictMap { .. } => "lookup",
        Expr::Nat { .. } => "nat",
        Expr::Masquerade => "masq",
        Expr::Numgen { .. } => "numgen",
        Expr::Ct { .. } | Expr::CtSet { .. } | Expr::CtZone { .. } => "ct",
        Expr::FibType { .. } | Expr::FibLink { .. } => "fib",
        Expr::Jhash { .. } => "hash",
        Expr::IptablesTcpPort(_) => "match",
        Expr::Notrack => "notrack",
        Expr::Counter => "counter",
        Expr::Reject(_) => "reject",
    }
}

fn write_expression(w: &mut Writer, expr: &Expr) {
    match expr {
        Expr::Meta { key, to } => {
            w.be32(1, register(*to));
            w.be32(2, *key as u32);
        }
        Expr::MetaSet { key, from } => {
            w.be32(2, *key as u32);
            w.be32(3, register(*from));
        }
        Expr::Payload { base, offset, len, to } => {
            w.be32(1, register(*to));
            w.be32(2, *base as u32);
            w.be32(3, *offset);
            w.be32(4, *len);
        }
        Expr::PayloadSet { base, offset, len, from, checksum } => {
            w.be32(2, *base as u32);
            w.be32(3, *offset);
            w.be32(4, *len);
            w.be32(5, register(*from));
            w.be32(6, u32::from(checksum.is_some()));
            w.be32(7, checksum.map_or(0, |checksum| checksum.offset));
            w.be32(8, u32::from(checksum.is_some_and(|checksum| checksum.pseudo_header)));
        }
        Expr::Cmp { reg, op, value } => {
            w.be32(1, register(*reg));
            w.be32(2, *op as u32);
            w.nest(3, |writer| writer.attribute(DATA_VALUE, value));
        }
        Expr::Bitwise { from, to, mask, xor } => {
            w.be32(1, register(*from));
            w.be32(2, register(*to));
            w.be32(3, u32::try_from(mask.len()).unwrap_or(u32::MAX));
            w.nest(4, |writer| writer.attribute(DATA_VALUE, mask));
            w.nest(5, |writer| writer.attribute(DATA_VALUE, xor));
        }
        Expr::Immediate { to, value } => {
            w.be32(1, register(*to));
            w.nest(2, |writer| writer.attribute(DATA_VALUE, value));
        }
        Expr::Verdict(verdict) => {
            w.be32(1, VERDICT_REGISTER);
            w.nest(2, |writer| write_verdict(writer, verdict));
        }
        Expr::Lookup { set, key, invert } => {
            w.text(1, set);
            w.be32(2, register(*key));
            w.be32(5, u32::from(*invert));
        }
        Expr::Map { set, key, to } => {
            w.text(1, set);
            w.be32(2, register(*key));
            w.be32(3, register(*to));
        }
        Expr::VerdictMap { set, key } => {
            w.text(1, set);
            w.be32(2, register(*key));
            w.be32(3, VERDICT_REGISTER);
        }
        Expr::Nat { kind, v6, address, port } => {
            w.be32(1, *kind as u32);
            w.be32(2, if *v6 { 10 } else { 2 });
            if let Some(reg) = address {
                w.be32(3, register(*reg));
            }
            if let Some(reg) = port {
                w.be32(5, register(*reg));
            }
        }
        Expr::Numgen { to, kind, modulus, offset } => {
            w.be32(1, register(*to));
            w.be32(2, *modulus);
            w.be32(3, *kind as u32);
            w.be32(4, *offset);
        }
        Expr::Masquerade | Expr::Notrack => {}
        Expr::Jhash { from, len, to, modulus, seed, offset } => {
            w.be32(1, register(*from));
            w.be32(2, register(*to));
            w.be32(3, *len);
            w.be32(4, *modulus);
            w.be32(5, *seed);
            w.be32(6, *offset);
            w.be32(7, 0);
        }
        Expr::IptablesTcpPort(port) => {
            w.text(1, "tcp");
            w.be32(2, 0);
            // `struct xt_tcp` with its padding: the ranges of source and destination ports, and no flags.
            w.attribute(3, [0, u16::MAX, *port, *port, 0, 0, 0, 0].map(u16::to_ne_bytes).as_flattened());
        }
        Expr::Counter => {
            w.be64(1, 0);
            w.be64(2, 0);
        }
        Expr::Reject(Reject::TcpReset) => {
            w.be32(1, 1);
            w.attribute(2, &[0]);
        }
        Expr::Reject(Reject::PortUnreachable) => {
            // The family-independent code: 1 is "port unreachable".
            w.be32(1, 2);
            w.attribute(2, &[1]);
        }
        Expr::Ct { key, direction, to } => {
            w.be32(1, register(*to));
            w.be32(2, *key as u32);
            if let Some(direction) = direction {
                w.attribute(3, &[u8::from(*direction == CtDirection::Reply)]);
            }
        }
        Expr::CtSet { key, from } => {
            w.be32(2, *key as u32);
            w.be32(4, register(*from));
        }
        Expr::CtZone { from, direction } => {
            // `NFT_CT_ZONE`.
            w.be32(2, 17);
            w.attribute(3, &[u8::from(*direction == CtDirection::Reply)]);
            w.be32(4, register(*from));
        }
        Expr::FibType { address, to } | Expr::FibLink { address, to } => {
            w.be32(1, register(*to));
            // `NFT_FIB_RESULT_ADDRTYPE` or `NFT_FIB_RESULT_OIFNAME`.
            w.be32(2, if matches!(expr, Expr::FibType { .. }) { 3 } else { 2 });
            w.be32(3, if *address == FibAddress::Source { 1 } else { 2 });
        }
    }
}

/// `NFT_REG32_00` and the following ones. The kernel refuses registers above 15.
fn register(reg: Reg) -> u32 {
    8 + u32::from(reg.0)
}
