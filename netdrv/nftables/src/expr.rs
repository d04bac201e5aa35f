//! Expressions: the instructions of a rule, as plain values.

/// A 32-bit register, 0 to 15. A value longer than four bytes fills the registers that follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Reg(pub u8);

/// A verdict: what happens to the packet, or which rule is evaluated next.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Verdict {
    /// Accepts the packet at this hook.
    Accept,
    /// Drops the packet.
    Drop,
    /// Continues with the next rule.
    Continue,
    /// Returns to the chain that jumped here.
    Return,
    /// Evaluates another chain, then returns.
    Jump(String),
    /// Evaluates another chain and does not return.
    Goto(String),
}

impl Verdict {
    /// The target chain.
    pub fn target(&self) -> Option<&str> {
        match self {
            Self::Jump(chain) | Self::Goto(chain) => Some(chain),
            _ => None,
        }
    }
}

/// Packet metadata (`meta` keys).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum Meta {
    /// Link-layer protocol, 2 bytes in network order.
    Protocol = 1,
    /// Mark, 4 bytes in host byte order.
    Mark = 3,
    /// Index of the incoming link, 4 bytes in host byte order.
    Iif = 4,
    /// Index of the outgoing link.
    Oif = 5,
    /// Name of the incoming link, 16 bytes.
    IifName = 6,
    /// Name of the outgoing link.
    OifName = 7,
    /// Hardware type of the incoming link, 2 bytes in host byte order; 1 = Ethernet.
    IifType = 8,
    /// The user who owns the socket of a packet, 4 bytes in host byte order.
    SocketUser = 10,
    /// Network protocol, 1 byte: 2 is IPv4, 10 IPv6.
    NfProto = 15,
    /// Transport protocol, 1 byte.
    L4Proto = 16,
    /// Type of the incoming link by name (such as `bridge`), 16 bytes. Physical links have no type and never match.
    IifKind = 26,
    /// Type of the outgoing link by name.
    OifKind = 27,
}

/// The header at which an offset starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum Base {
    /// The Ethernet header.
    Link = 0,
    /// The IP header.
    Network = 1,
    /// The TCP, UDP or SCTP header.
    Transport = 2,
}

/// The checksum to update after a write into a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Checksum {
    /// Offset of the 16-bit internet checksum, from the same header.
    pub offset: u32,
    /// Whether the write changes addresses that are part of the transport checksum's pseudo-header.
    pub pseudo_header: bool,
}

/// Comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum CmpOp {
    /// Equal.
    Eq = 0,
    /// Not equal.
    Ne = 1,
}

/// Kind of address translation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum NatKind {
    /// Translates the source.
    Snat = 0,
    /// Translates the destination.
    Dnat = 1,
}

/// Kind of number generator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum Numgen {
    /// A counter.
    Incremental = 0,
    /// Random numbers.
    Random = 1,
}

/// Data of a tracked connection (`ct` keys).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum CtKey {
    /// State of the packet ([`ct_state`]), 4 bytes in host byte order.
    State = 0,
    /// Direction of the packet, 1 byte: 0 is original, 1 reply.
    Direction = 1,
    /// Status of the connection ([`ct_status`]), 4 bytes in host byte order.
    Status = 2,
    /// Mark of the connection, 4 bytes in host byte order.
    Mark = 3,
    /// Transport destination port of a direction, 2 bytes.
    ProtoDst = 12,
    /// IPv4 destination of a direction, 4 bytes.
    DstIp = 20,
}

/// A direction of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CtDirection {
    /// The direction of the first packet.
    Original,
    /// The opposite direction.
    Reply,
}

/// The address to look up in the routing table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FibAddress {
    /// The source.
    Source,
    /// The destination.
    Destination,
}

/// How a packet is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Reject {
    /// With a TCP reset. The rule must match TCP before.
    TcpReset,
    /// With an ICMP or ICMPv6 "port unreachable".
    PortUnreachable,
}

/// One expression of a rule. Expressions are evaluated in order; the first one that does not match ends the rule.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Expr {
    /// Loads packet metadata.
    Meta {
        /// The key.
        key: Meta,
        /// Destination register.
        to: Reg,
    },
    /// Sets packet metadata (the mark).
    MetaSet {
        /// The key.
        key: Meta,
        /// Source register.
        from: Reg,
    },
    /// Loads bytes of the packet.
    Payload {
        /// Header at which the offset starts.
        base: Base,
        /// Offset in bytes.
        offset: u32,
        /// Length in bytes.
        len: u32,
        /// Destination register.
        to: Reg,
    },
    /// Writes bytes into the packet.
    PayloadSet {
        /// Header at which the offset starts.
        base: Base,
        /// Offset in bytes.
        offset: u32,
        /// Length in bytes.
        len: u32,
        /// Source register.
        from: Reg,
        /// Checksum to update; the link header has none.
        checksum: Option<Checksum>,
    },
    /// Matches if the comparison is true.
    Cmp {
        /// Register to compare.
        reg: Reg,
        /// Operator.
        op: CmpOp,
        /// Value to compare with.
        value: Vec<u8>,
    },
    /// `to = (from & mask) ^ xor`.
    Bitwise {
        /// Source register.
        from: Reg,
        /// Destination register.
        to: Reg,
        /// Same length as the value.
        mask: Vec<u8>,
        /// Same length as the value.
        xor: Vec<u8>,
    },
    /// Loads a constant.
    Immediate {
        /// Destination register.
        to: Reg,
        /// The constant.
        value: Vec<u8>,
    },
    /// Ends the rule with a verdict.
    Verdict(Verdict),
    /// Matches if the key is in a set, or, with `invert`, if it is not.
    Lookup {
        /// Name of the set.
        set: String,
        /// First register of the key.
        key: Reg,
        /// Match if the key is not in the set.
        invert: bool,
    },
    /// Matches if the key is in a map, and loads the data.
    Map {
        /// Name of the map.
        set: String,
        /// First register of the key.
        key: Reg,
        /// First register of the data.
        to: Reg,
    },
    /// Ends the rule with the verdict of a map, if the key is in it.
    VerdictMap {
        /// Name of the map.
        set: String,
        /// First register of the key.
        key: Reg,
    },
    /// Translates the source or destination of the connection. For chains of type `nat`.
    Nat {
        /// Source or destination.
        kind: NatKind,
        /// For IPv6 instead of IPv4.
        v6: bool,
        /// Register of the new address.
        address: Option<Reg>,
        /// Register of the new port.
        port: Option<Reg>,
    },
    /// Translates the source to the address of the outgoing link.
    Masquerade,
    /// Loads the next number in `offset .. offset + modulus`.
    Numgen {
        /// Destination register; 4 bytes in host byte order.
        to: Reg,
        /// Counter or random numbers.
        kind: Numgen,
        /// Number of values.
        modulus: u32,
        /// Lowest value.
        offset: u32,
    },
    /// Loads a hash of registers, in `offset .. offset + modulus`.
    Jhash {
        /// First register that is hashed.
        from: Reg,
        /// Number of bytes.
        len: u32,
        /// Destination register; 4 bytes in host byte order.
        to: Reg,
        /// Number of values, at least 1.
        modulus: u32,
        /// Seed of the hash function.
        seed: u32,
        /// Lowest value.
        offset: u32,
    },
    /// Loads data of the tracked connection.
    Ct {
        /// The key.
        key: CtKey,
        /// Direction of the address or port.
        direction: Option<CtDirection>,
        /// Destination register.
        to: Reg,
    },
    /// Sets data of the tracked connection (the mark).
    CtSet {
        /// The key.
        key: CtKey,
        /// Source register.
        from: Reg,
    },
    /// Assigns the packet to a connection tracking zone, for one direction. Must run before connection tracking
    /// (priority `raw`). Connections with equal addresses and ports are separate if their zones differ.
    CtZone {
        /// Source register; 2 bytes.
        from: Reg,
        /// The direction.
        direction: CtDirection,
    },
    /// Loads the type of an address in the routing table: 4 bytes in host byte order, 1 = unicast, 2 = local, 3
    /// broadcast.
    FibType {
        /// The address.
        address: FibAddress,
        /// Destination register.
        to: Reg,
    },
    /// Loads the name of the link to which an address is routed, 16 bytes. It is empty for an address of this
    /// namespace.
    FibLink {
        /// The address.
        address: FibAddress,
        /// Destination register.
        to: Reg,
    },
    /// Matches a TCP destination port as iptables does, whose older versions can't read the native form. The rule must
    /// match TCP before.
    IptablesTcpPort(u16),
    /// Keeps the packet out of connection tracking. Must run before it (priority `raw`).
    Notrack,
    /// Counts packets and bytes.
    Counter,
    /// Rejects the packet and notifies the sender.
    Reject(Reject),
}

/// Bits of `ct state`, in host byte order.
pub mod ct_state {
    /// Fits no connection, and can't start one.
    pub const INVALID: u32 = 1;
    /// Belongs to a connection with packets in both directions.
    pub const ESTABLISHED: u32 = 2;
    /// An ICMP error about a connection.
    pub const RELATED: u32 = 4;
    /// Starts a connection.
    pub const NEW: u32 = 8;
    /// Was kept out of connection tracking.
    pub const UNTRACKED: u32 = 64;
}

/// Bits of `ct status`, in host byte order.
pub mod ct_status {
    /// Packets were seen in both directions.
    pub const SEEN_REPLY: u32 = 1 << 1;
    /// Its source address is translated.
    pub const SRC_NAT: u32 = 1 << 4;
    /// Its destination address is translated.
    pub const DST_NAT: u32 = 1 << 5;
}
