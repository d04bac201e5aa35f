//! Rules. Each method adds a match or a statement, which consists of one or more expressions.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::{Base, CmpOp, CtKey, Expr, Family, FibAddress, Field, Meta, NatKind, Reg, Verdict, concatenate};

/// `RTN_LOCAL`: the result of [`Expr::FibType`] for an address of this machine.
const ADDRESS_LOCAL: u32 = 2;
/// The register that matches use.
const SCRATCH: Reg = Reg(0);

/// A rule: expressions in order, and a tag that identifies it.
///
/// Methods that add a match overwrite register 0 and the following ones. Values that are needed after a match must be
/// in higher registers. Methods with a family or an address are for tables of that family.
///
/// ```
/// use skep_nftables::{Rule, Verdict};
///
/// let rule = Rule::tagged("no-ssh eth0").iif_name("eth0").l4proto(6).destination_port(22).verdict(Verdict::Drop);
/// assert_eq!(rule.expressions.len(), 7);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Rule {
    /// Starts the rule's comment in the kernel; empty = no comment. At most 117 bytes: a comment has 127, and a digest
    /// of the expressions needs 10.
    pub tag: String,
    /// The expressions in order.
    pub expressions: Vec<Expr>,
}

impl Rule {
    /// A rule without a tag and without expressions: it matches everything and does nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// A rule with a tag and without expressions.
    pub fn tagged(tag: impl Into<String>) -> Self {
        Self { tag: tag.into(), expressions: Vec::new() }
    }

    /// Adds an expression.
    pub fn expr(mut self, expr: Expr) -> Self {
        self.expressions.push(expr);
        self
    }

    /// Compares register 0 with `value`.
    pub fn compare(self, op: CmpOp, value: &[u8]) -> Self {
        self.expr(Expr::Cmp { reg: SCRATCH, op, value: value.to_vec() })
    }

    /// Compares packet metadata with `value`. If `value` is shorter than the metadata, it is compared as a prefix.
    pub fn meta(self, key: Meta, op: CmpOp, value: &[u8]) -> Self {
        self.expr(Expr::Meta { key, to: SCRATCH }).compare(op, value)
    }

    /// Compares the bytes at `offset` of a header with `value`.
    pub fn payload(self, base: Base, offset: u32, op: CmpOp, value: &[u8]) -> Self {
        let len = u32::try_from(value.len()).unwrap_or(u32::MAX);
        self.load_payload(base, offset, len).compare(op, value)
    }

    /// Matches packets that arrived through the link of that name.
    pub fn iif_name(self, name: &str) -> Self {
        self.meta(Meta::IifName, CmpOp::Eq, &link_name(name))
    }

    /// Matches packets that leave through the link of that name.
    pub fn oif_name(self, name: &str) -> Self {
        self.meta(Meta::OifName, CmpOp::Eq, &link_name(name))
    }

    /// Matches packets that leave through any other link than that of this name.
    pub fn oif_name_not(self, name: &str) -> Self {
        self.meta(Meta::OifName, CmpOp::Ne, &link_name(name))
    }

    /// Matches a transport protocol: 6 is TCP, 17 UDP, 132 SCTP.
    pub fn l4proto(self, protocol: u8) -> Self {
        self.meta(Meta::L4Proto, CmpOp::Eq, &[protocol])
    }

    /// Matches a source address in `range`.
    pub fn source_in(self, range: IpNet) -> Self {
        self.load_source(Family::of(range.addr()), SCRATCH).compare_range(CmpOp::Eq, range)
    }

    /// Matches a source address outside of `range`.
    pub fn source_not_in(self, range: IpNet) -> Self {
        self.load_source(Family::of(range.addr()), SCRATCH).compare_range(CmpOp::Ne, range)
    }

    /// Matches a destination address in `range`.
    pub fn destination_in(self, range: IpNet) -> Self {
        self.load_destination(Family::of(range.addr()), SCRATCH).compare_range(CmpOp::Eq, range)
    }

    fn compare_range(self, op: CmpOp, range: IpNet) -> Self {
        let masked =
            if range.prefix_len() == range.max_prefix_len() { self } else { self.mask(&octets(range.netmask())) };
        masked.compare(op, &octets(range.network()))
    }

    /// Matches a transport destination port.
    pub fn destination_port(self, port: u16) -> Self {
        self.load_destination_port(SCRATCH).compare(CmpOp::Eq, &port.to_be_bytes())
    }

    /// Matches packets to an address of this namespace.
    pub fn to_local_address(self) -> Self {
        self.expr(Expr::FibType { address: FibAddress::Destination, to: SCRATCH })
            .compare(CmpOp::Eq, &ADDRESS_LOCAL.to_ne_bytes())
    }

    /// Matches packets from an address of this namespace.
    pub fn source_is_local(self) -> Self {
        self.expr(Expr::FibType { address: FibAddress::Source, to: SCRATCH })
            .compare(CmpOp::Eq, &ADDRESS_LOCAL.to_ne_bytes())
    }

    /// Matches if one of these bits is set in a 4-byte key of the tracked connection.
    pub fn ct_bits(self, key: CtKey, bits: u32) -> Self {
        self.load_ct(key).mask(&bits.to_ne_bytes()).compare(CmpOp::Ne, &[0; 4])
    }

    /// Matches packets in the original direction of their connection, or in reply direction.
    pub fn ct_direction(self, reply: bool) -> Self {
        self.load_ct(CtKey::Direction).compare(CmpOp::Eq, &[u8::from(reply)])
    }

    /// Clears the bits of register 0 that are not set in `mask`.
    pub fn mask(self, mask: &[u8]) -> Self {
        self.expr(Expr::Bitwise { from: SCRATCH, to: SCRATCH, mask: mask.to_vec(), xor: vec![0; mask.len()] })
    }

    /// Loads data of the tracked connection into register 0.
    pub fn load_ct(self, key: CtKey) -> Self {
        self.expr(Expr::Ct { key, direction: None, to: SCRATCH })
    }

    /// Loads `len` bytes at `offset` of a header into register 0.
    pub fn load_payload(self, base: Base, offset: u32, len: u32) -> Self {
        self.expr(Expr::Payload { base, offset, len, to: SCRATCH })
    }

    /// Loads the transport protocol (1 byte).
    pub fn load_l4proto(self, to: Reg) -> Self {
        self.expr(Expr::Meta { key: Meta::L4Proto, to })
    }

    /// Loads the transport destination port (2 bytes).
    pub fn load_destination_port(self, to: Reg) -> Self {
        self.expr(Expr::Payload { base: Base::Transport, offset: 2, len: 2, to })
    }

    /// Loads the source address (4 or 16 bytes).
    pub fn load_source(self, family: Family, to: Reg) -> Self {
        let (offset, len) = if family == Family::Ip6 { (8, 16) } else { (12, 4) };
        self.expr(Expr::Payload { base: Base::Network, offset, len, to })
    }

    /// Loads the destination address (4 or 16 bytes).
    pub fn load_destination(self, family: Family, to: Reg) -> Self {
        let (offset, len) = if family == Family::Ip6 { (24, 16) } else { (16, 4) };
        self.expr(Expr::Payload { base: Base::Network, offset, len, to })
    }

    /// Loads a constant.
    pub fn load(self, to: Reg, value: &[u8]) -> Self {
        self.expr(Expr::Immediate { to, value: value.to_vec() })
    }

    /// Matches if the key is in the set.
    pub fn in_set(self, set: &str, key: Reg) -> Self {
        self.expr(Expr::Lookup { set: set.to_owned(), key, invert: false })
    }

    /// Matches if the key is not in the set.
    pub fn not_in_set(self, set: &str, key: Reg) -> Self {
        self.expr(Expr::Lookup { set: set.to_owned(), key, invert: true })
    }

    /// Matches if the key is in the map, and loads the value.
    pub fn map(self, set: &str, key: Reg, to: Reg) -> Self {
        self.expr(Expr::Map { set: set.to_owned(), key, to })
    }

    /// Ends the rule with the verdict in the map.
    pub fn verdict_map(self, set: &str, key: Reg) -> Self {
        self.expr(Expr::VerdictMap { set: set.to_owned(), key })
    }

    /// Translates the destination to the address and, if given, the port in these registers.
    pub fn dnat(self, family: Family, address: Reg, port: Option<Reg>) -> Self {
        self.expr(Expr::Nat { kind: NatKind::Dnat, v6: family == Family::Ip6, address: Some(address), port })
    }

    /// Translates the destination to this address. The port stays.
    pub fn dnat_to(self, address: IpAddr) -> Self {
        self.load(SCRATCH, &octets(address)).dnat(Family::of(address), SCRATCH, None)
    }

    /// Translates the source to this address.
    pub fn snat_to(self, address: IpAddr) -> Self {
        let nat = Expr::Nat { kind: NatKind::Snat, v6: address.is_ipv6(), address: Some(SCRATCH), port: None };
        self.load(SCRATCH, &octets(address)).expr(nat)
    }

    /// Translates the source to the address of the outgoing link.
    pub fn masquerade(self) -> Self {
        self.expr(Expr::Masquerade)
    }

    /// Ends the rule with a verdict.
    pub fn verdict(self, verdict: Verdict) -> Self {
        self.expr(Expr::Verdict(verdict))
    }
}

/// The name or type of a link as `meta` loads it: 16 bytes, filled with NUL.
#[must_use]
pub fn link_name(name: &str) -> [u8; 16] {
    let mut bytes = [0; 16];
    for (to, from) in bytes.iter_mut().take(15).zip(name.bytes()) {
        *to = from;
    }
    bytes
}

fn octets(address: IpAddr) -> Vec<u8> {
    concatenate(&[Field::Address(address)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_link_name_has_a_final_nul() {
        assert_eq!(link_name("0123456789abcdefgh")[15], 0);
    }
}
