//! A builder for rules. Each method adds a match or an action, which consists of one or more expressions.

use std::hash::Hasher as _;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use super::expr::{ADDRESS_LOCAL, Base, CmpOp, CtKey, Expr, FibAddress, Meta, NatKind, Reg, Verdict};
use super::value::if_name;
use crate::netlink::Writer;

/// A rule: expressions in order, and a comment that identifies it.
///
/// Methods that add a match overwrite register 0 and the following ones. Values that are needed after a match must be
/// in higher registers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Rule {
    pub(super) expressions: Vec<Expr>,
    pub(super) comment: Option<String>,
}

const SCRATCH: Reg = Reg(0);

impl Rule {
    /// A rule without expressions: it matches everything and does nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Its expressions.
    pub fn expressions(&self) -> &[Expr] {
        &self.expressions
    }

    /// A digest of the encoded expressions, without the comment.
    pub fn digest(&self) -> u32 {
        let mut writer = Writer::default();
        self.expressions.iter().for_each(|expression| expression.write(&mut writer));
        let mut hasher = fnv::FnvHasher::default();
        hasher.write(writer.bytes());
        let digest = hasher.finish();
        (digest >> 32) as u32 ^ digest as u32
    }

    /// Sets the comment, at most 127 bytes.
    #[must_use]
    pub fn comment(mut self, text: impl Into<String>) -> Self {
        self.comment = Some(text.into());
        self
    }

    /// Adds an expression.
    #[must_use]
    pub fn expr(mut self, expr: Expr) -> Self {
        self.expressions.push(expr);
        self
    }

    /// Compares packet metadata with `value`.
    #[must_use]
    pub fn meta(self, key: Meta, op: CmpOp, value: impl Into<Vec<u8>>) -> Self {
        self.expr(Expr::Meta { key, to: SCRATCH }).expr(Expr::Cmp { reg: SCRATCH, op, value: value.into() })
    }

    /// Matches packets that arrived through the link of that name.
    #[must_use]
    pub fn iif_name(self, name: &str) -> Self {
        self.meta(Meta::IifName, CmpOp::Eq, if_name(name))
    }

    /// Matches packets that leave through the link of that name.
    #[must_use]
    pub fn oif_name(self, name: &str) -> Self {
        self.meta(Meta::OifName, CmpOp::Eq, if_name(name))
    }

    /// Matches a transport protocol: 6 is TCP, 17 UDP, 132 SCTP.
    #[must_use]
    pub fn l4proto(self, protocol: u8) -> Self {
        self.meta(Meta::L4Proto, CmpOp::Eq, [protocol])
    }

    /// Matches an IPv4 source address in `address/prefix`. For tables of the `ip` family.
    #[must_use]
    pub fn ip_source(self, address: Ipv4Addr, prefix: u8) -> Self {
        self.ip_address(12, address, prefix)
    }

    /// Matches an IPv4 destination address in `address/prefix`. For tables of the `ip` family.
    #[must_use]
    pub fn ip_destination(self, address: Ipv4Addr, prefix: u8) -> Self {
        self.ip_address(16, address, prefix)
    }

    fn ip_address(self, offset: u32, address: Ipv4Addr, prefix: u8) -> Self {
        let range = IpNet::new(address.into(), prefix).unwrap_or_else(|_| IpNet::from(IpAddr::from(address)));
        self.compare(offset, range, CmpOp::Eq)
    }

    /// Matches a source address in `range`. For tables of the same address family.
    #[must_use]
    pub fn source_in(self, range: IpNet) -> Self {
        self.compare(if range.addr().is_ipv4() { 12 } else { 8 }, range, CmpOp::Eq)
    }

    /// Matches a source address outside of `range`. For tables of the same address family.
    #[must_use]
    pub fn source_not_in(self, range: IpNet) -> Self {
        self.compare(if range.addr().is_ipv4() { 12 } else { 8 }, range, CmpOp::Ne)
    }

    fn compare(self, offset: u32, range: IpNet, op: CmpOp) -> Self {
        let bytes = |address: IpAddr| match address {
            IpAddr::V4(v4) => v4.octets().to_vec(),
            IpAddr::V6(v6) => v6.octets().to_vec(),
        };
        let (network, mask) = (bytes(range.network()), bytes(range.netmask()));
        let len = if range.addr().is_ipv4() { 4 } else { 16 };
        let loaded = self.expr(Expr::Payload { base: Base::Network, offset, len, to: SCRATCH });
        let masked = if range.prefix_len() == range.max_prefix_len() {
            loaded
        } else {
            let xor = vec![0; mask.len()];
            loaded.expr(Expr::Bitwise { from: SCRATCH, to: SCRATCH, mask, xor })
        };
        masked.expr(Expr::Cmp { reg: SCRATCH, op, value: network })
    }

    /// Matches a transport destination port.
    #[must_use]
    pub fn destination_port(self, port: u16) -> Self {
        self.load_destination_port(SCRATCH).expr(Expr::Cmp {
            reg: SCRATCH,
            op: CmpOp::Eq,
            value: port.to_be_bytes().into(),
        })
    }

    /// Matches packets to an address of this namespace.
    #[must_use]
    pub fn to_local_address(self) -> Self {
        self.expr(Expr::FibType { address: FibAddress::Destination, to: SCRATCH }).expr(Expr::Cmp {
            reg: SCRATCH,
            op: CmpOp::Eq,
            value: ADDRESS_LOCAL.to_ne_bytes().into(),
        })
    }

    /// Matches if one of these bits is set in a 4-byte key of the tracked connection.
    #[must_use]
    pub fn ct_bits(self, key: CtKey, bits: u32) -> Self {
        let mask = bits.to_ne_bytes().into();
        self.expr(Expr::Ct { key, direction: None, to: SCRATCH })
            .expr(Expr::Bitwise { from: SCRATCH, to: SCRATCH, mask, xor: vec![0; 4] })
            .expr(Expr::Cmp { reg: SCRATCH, op: CmpOp::Ne, value: vec![0; 4] })
    }

    /// Matches packets in the original direction of their connection, or in reply direction.
    #[must_use]
    pub fn ct_direction(self, reply: bool) -> Self {
        self.expr(Expr::Ct { key: CtKey::Direction, direction: None, to: SCRATCH }).expr(Expr::Cmp {
            reg: SCRATCH,
            op: CmpOp::Eq,
            value: vec![u8::from(reply)],
        })
    }

    /// Loads the transport protocol (1 byte).
    #[must_use]
    pub fn load_l4proto(self, to: Reg) -> Self {
        self.expr(Expr::Meta { key: Meta::L4Proto, to })
    }

    /// Loads the transport destination port (2 bytes).
    #[must_use]
    pub fn load_destination_port(self, to: Reg) -> Self {
        self.expr(Expr::Payload { base: Base::Transport, offset: 2, len: 2, to })
    }

    /// Loads the IPv4 source address (4 bytes). For tables of the `ip` family.
    #[must_use]
    pub fn load_ip_source(self, to: Reg) -> Self {
        self.expr(Expr::Payload { base: Base::Network, offset: 12, len: 4, to })
    }

    /// Loads the IPv4 destination address (4 bytes). For tables of the `ip` family.
    #[must_use]
    pub fn load_ip_destination(self, to: Reg) -> Self {
        self.expr(Expr::Payload { base: Base::Network, offset: 16, len: 4, to })
    }

    /// Loads a constant.
    #[must_use]
    pub fn load(self, to: Reg, value: impl Into<Vec<u8>>) -> Self {
        self.expr(Expr::Immediate { to, value: value.into() })
    }

    /// Matches if the key is in the set.
    #[must_use]
    pub fn in_set(self, set: &str, key: Reg) -> Self {
        self.expr(Expr::Lookup { set: set.to_owned(), key, invert: false })
    }

    /// Matches if the key is in the map, and loads the value.
    #[must_use]
    pub fn map(self, set: &str, key: Reg, to: Reg) -> Self {
        self.expr(Expr::Map { set: set.to_owned(), key, to })
    }

    /// Ends the rule with the verdict in the map.
    #[must_use]
    pub fn verdict_map(self, set: &str, key: Reg) -> Self {
        self.expr(Expr::VerdictMap { set: set.to_owned(), key })
    }

    /// Translates the IPv4 destination to the address and, if given, the port in these registers.
    #[must_use]
    pub fn dnat(self, address: Reg, port: Option<Reg>) -> Self {
        self.expr(Expr::Nat { kind: NatKind::Dnat, v6: false, address: Some(address), port })
    }

    /// Translates the source to the address of the outgoing link.
    #[must_use]
    pub fn masquerade(self) -> Self {
        self.expr(Expr::Masquerade)
    }

    /// Counts packets and bytes.
    #[must_use]
    pub fn counter(self) -> Self {
        self.expr(Expr::Counter)
    }

    /// Ends the rule with a verdict.
    #[must_use]
    pub fn verdict(self, verdict: Verdict) -> Self {
        self.expr(Expr::Verdict(verdict))
    }
}
