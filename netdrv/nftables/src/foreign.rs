//! The filter rules of other programs, as far as Skep can read them. `skep-net-kernel` decodes them, and the module
//! `firewall` of `skep-net-plan` finds out what they do with a packet.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::{Hook, TableId, Verdict};

/// A table of another program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignTable {
    /// Its family and name.
    pub id: TableId,
    /// Chains by name.
    pub chains: BTreeMap<String, ForeignChain>,
    /// The sets and maps that were read, by name.
    pub sets: BTreeMap<String, ForeignSet>,
}

/// A chain of another program.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignChain {
    /// The hook of a base chain that filters packets to the machine or through it.
    pub hook: Option<Hook>,
    /// Its policy drops the packets that no rule has decided about.
    pub drops: bool,
    /// Its rules in order, each with its handle.
    pub rules: Vec<(u64, Vec<Instruction>)>,
}

/// A set or verdict map of another program.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignSet {
    /// Each key starts a range, which ends at the next key.
    pub has_ranges: bool,
    /// The verdict of each key: [`Verdict::Continue`] in a set, and `None` if the key only ends a range.
    pub keys: BTreeMap<Vec<u8>, Option<Verdict>>,
}

/// A part of a rule. Counters, comments and logging are left out. `from` and `to` are offsets into the registers, in
/// bytes; other numbers are those of the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the attributes of the kernel's expressions")]
pub enum Instruction {
    /// Loads packet metadata.
    Meta { key: u32, to: usize },
    /// Loads data of the tracked connection.
    Ct { key: u32, to: usize },
    /// Loads bytes of the packet.
    Payload { base: u32, offset: usize, len: usize, to: usize },
    /// `to = (from & mask) ^ xor`.
    Bitwise { from: usize, to: usize, mask: Vec<u8>, xor: Vec<u8> },
    /// Matches if the registers equal `value`.
    Equal { from: usize, value: Vec<u8>, invert: bool },
    /// Matches if the registers are in a range, with both ends.
    Between { from: usize, low: Vec<u8>, high: Vec<u8>, invert: bool },
    /// Matches if the key is in a set.
    Lookup { from: usize, set: String, invert: bool },
    /// Ends the rule with the verdict of a map, if the key is in it.
    VerdictMap { from: usize, set: String },
    /// A match of iptables for destination ports.
    Ports(Vec<RangeInclusive<u16>>),
    /// A match of iptables for the state of the connection: whether it names new connections, and translated ones.
    State { new: bool, translated: bool },
    /// Ends the rule. A rejection is [`Verdict::Drop`].
    Verdict(Verdict),
    /// It may match or not, and may change the registers.
    Unknown,
}

impl Instruction {
    /// A match for one range of destination ports.
    pub fn port_range(ports: RangeInclusive<u16>) -> Self {
        Self::Ports(vec![ports])
    }
}
