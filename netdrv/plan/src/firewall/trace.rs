//! Follows the first packet of a connection through the rules of another program.
//!
//! Parts of the packet and of the rules may be unknown. Then both ways are followed, so a packet counts as dropped only
//! if no way leads to its acceptance.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_nftables::{
    Base, CtKey, Family, ForeignTable, Hook, Instruction, Meta, Verdict, ct_state, ct_status, link_name,
};

use super::LinkIndexes;
use crate::desired::Protocol;

/// The size of the kernel's registers in bytes.
const REGISTERS: usize = 64;
/// A port that rules for servers do not name.
const CLIENT_PORT: u16 = 50_123;

/// The first packet of a connection. `None`: not known.
#[derive(Clone, Copy)]
pub(super) struct Packet<'a> {
    pub(super) family: Family,
    pub(super) incoming: Option<&'a str>,
    pub(super) outgoing: Option<&'a str>,
    pub(super) indexes: LinkIndexes<'a>,
    pub(super) source: Option<IpAddr>,
    pub(super) protocol: Protocol,
    pub(super) port: Option<u16>,
    /// Its destination was translated.
    pub(super) is_translated: bool,
    /// Connection tracking has seen it.
    pub(super) is_tracked: bool,
}

/// The name of a base chain of this table that certainly drops the packet.
pub(super) fn dropping_chain<'a>(table: &'a ForeignTable, hook: &Hook, packet: Packet<'a>) -> Option<&'a str> {
    if ![packet.family, Family::Inet].contains(&table.id.family) {
        return None;
    }
    let mut trace = Trace { table, packet, visited: BTreeMap::new() };
    let mut bases = table.chains.iter().filter(|(_, chain)| chain.hook.as_ref() == Some(hook));
    let (name, _) = bases.find(|(name, chain)| match trace.chain(name) {
        ChainResult::MayAccept => false,
        ChainResult::MayReturn => chain.drops,
        ChainResult::Drops => true,
    })?;
    Some(name)
}

/// The best that can happen to the packet in a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ChainResult {
    Drops,
    MayReturn,
    MayAccept,
}

struct Trace<'a> {
    table: &'a ForeignTable,
    packet: Packet<'a>,
    /// Each chain is evaluated once.
    visited: BTreeMap<&'a str, ChainResult>,
}

impl<'a> Trace<'a> {
    fn chain(&mut self, name: &'a str) -> ChainResult {
        // The kernel refuses loops, but the table may have changed while it was read.
        if let Some(outcome) = self.visited.get(name) {
            return *outcome;
        }
        self.visited.insert(name, ChainResult::MayAccept);
        let outcome = self.rules(name);
        self.visited.insert(name, outcome);
        outcome
    }

    fn rules(&mut self, name: &str) -> ChainResult {
        let Some(chain) = self.table.chains.get(name) else { return ChainResult::MayAccept };
        let mut best = ChainResult::Drops;
        for (_, rule) in &chain.rules {
            let (verdicts, mut may_continue) = self.verdicts(rule);
            for verdict in verdicts {
                let outcome = match verdict {
                    Verdict::Accept => ChainResult::MayAccept,
                    Verdict::Drop => ChainResult::Drops,
                    Verdict::Continue | Verdict::Return => ChainResult::MayReturn,
                    Verdict::Jump(target) | Verdict::Goto(target) => self.chain(target),
                };
                if outcome == ChainResult::MayReturn && matches!(verdict, Verdict::Continue | Verdict::Jump(_)) {
                    may_continue = true;
                } else {
                    best = best.max(outcome);
                }
            }
            if !may_continue || best == ChainResult::MayAccept {
                return best;
            }
        }
        ChainResult::MayReturn
    }

    /// The verdicts that a rule may have for the packet, and whether it may have none.
    fn verdicts(&self, rule: &'a [Instruction]) -> (Vec<&'a Verdict>, bool) {
        let (mut registers, mut may_miss) = (Registers([None; REGISTERS]), false);
        for instruction in rule {
            match instruction {
                Instruction::Verdict(verdict) => return (vec![verdict], may_miss),
                Instruction::VerdictMap { from, set } => {
                    return match (self.lookup(&registers, *from, set), self.table.sets.get(set)) {
                        (Some(found), _) => (Vec::from_iter(found), may_miss || found.is_none()),
                        (None, Some(map)) => (map.keys.values().flatten().collect(), true),
                        (None, None) => (vec![&Verdict::Accept], true),
                    };
                }
                other => match self.execute(other, &mut registers) {
                    Some(true) => {}
                    Some(false) => break,
                    None => may_miss = true,
                },
            }
        }
        (Vec::new(), true)
    }

    /// Whether the rule goes on after this instruction; `None`: not known.
    fn execute(&self, instruction: &Instruction, registers: &mut Registers) -> Option<bool> {
        let packet = &self.packet;
        match instruction {
            Instruction::Meta { key, to } => registers.load(*to, packet.meta(*key)),
            Instruction::Ct { key, to } => registers.load(*to, packet.connection(*key)),
            Instruction::Payload { base, offset, len, to } => {
                registers.store(*to, (*offset..).take(*len).map(|at| packet.byte(*base, at)).collect());
            }
            Instruction::Bitwise { from, to, mask, xor } => {
                let bytes = registers.at(*from).zip(mask.iter().zip(xor));
                let masked = bytes.map(|(byte, (mask, xor))| Some((byte.or((*mask == 0).then_some(0))? & mask) ^ xor));
                registers.store(*to, masked.collect());
            }
            Instruction::Equal { from, value, invert } => {
                let differs =
                    registers.at(*from).zip(value).any(|(byte, value)| byte.is_some_and(|byte| byte != *value));
                return if differs { Some(*invert) } else { registers.known(*from, value.len()).map(|_| !*invert) };
            }
            Instruction::Between { from, low, high, invert } => {
                return Some((low..=high).contains(&&registers.known(*from, low.len())?) != *invert);
            }
            Instruction::Lookup { from, set, invert } => {
                return Some(self.lookup(registers, *from, set)?.is_some() != *invert);
            }
            Instruction::Ports(ranges) => {
                return packet.port.map(|port| ranges.iter().any(|range| range.contains(&port)));
            }
            Instruction::State { new, translated } => {
                return Some(packet.is_tracked && (*new || (*translated && packet.is_translated)));
            }
            Instruction::Unknown | Instruction::Verdict(_) | Instruction::VerdictMap { .. } => {
                registers.0 = [None; REGISTERS];
                return None;
            }
        }
        Some(true)
    }

    /// The verdict of the element that matches, if one does. `None`: not known.
    fn lookup(&self, registers: &Registers, from: usize, set: &str) -> Option<Option<&'a Verdict>> {
        let set = self.table.sets.get(set)?;
        let Some(any) = set.keys.keys().next() else { return Some(None) };
        let key = registers.known(from, any.len())?;
        let element = set.keys.range(..=key.clone()).next_back().filter(|(start, _)| set.has_ranges || **start == key);
        Some(element.and_then(|(_, verdict)| verdict.as_ref()))
    }
}

impl Packet<'_> {
    fn meta(&self, key: u32) -> Option<Vec<u8>> {
        let is_ipv6 = self.family == Family::Ip6;
        let link = |name: Option<&str>| name.map(|name| link_name(name).to_vec());
        let index = |name: Option<&str>| name.and_then(self.indexes).map(|index| index.to_ne_bytes().to_vec());
        if key == Meta::Iif as u32 || key == Meta::Oif as u32 {
            return index(if key == Meta::Iif as u32 { self.incoming } else { self.outgoing });
        }
        let known = [
            (Meta::IifName, link(self.incoming)),
            (Meta::OifName, link(self.outgoing)),
            (Meta::L4Proto, Some(vec![self.protocol.number()])),
            (Meta::NfProto, Some(vec![if is_ipv6 { 10 } else { 2 }])),
            (Meta::Protocol, Some(if is_ipv6 { vec![0x86, 0xdd] } else { vec![8, 0] })),
        ];
        known.into_iter().find(|(known, _)| *known as u32 == key)?.1
    }

    fn connection(&self, key: u32) -> Option<Vec<u8>> {
        let status = if self.is_translated { ct_status::DST_NAT } else { 0 };
        let state = if self.is_tracked { ct_state::NEW } else { ct_state::UNTRACKED };
        let known = [(CtKey::State, state), (CtKey::Status, status)];
        known.into_iter().find(|(known, _)| *known as u32 == key).map(|(_, bits)| bits.to_ne_bytes().to_vec())
    }

    fn byte(&self, base: u32, at: usize) -> Option<u8> {
        let within = |start: usize, field: &[u8]| field.get(at.checked_sub(start)?).copied();
        if base == Base::Transport as u32 {
            return within(0, &CLIENT_PORT.to_be_bytes()).or_else(|| within(2, &self.port?.to_be_bytes()));
        }
        let protocol = within(if self.family == Family::Ip6 { 6 } else { 9 }, &[self.protocol.number()]);
        let source = || match self.source? {
            IpAddr::V4(address) => within(12, &address.octets()),
            IpAddr::V6(address) => within(8, &address.octets()),
        };
        protocol.or_else(source).filter(|_| base == Base::Network as u32)
    }
}

/// `None`: the byte is not known.
struct Registers([Option<u8>; REGISTERS]);

impl Registers {
    fn at(&self, from: usize) -> impl Iterator<Item = Option<u8>> {
        self.0.iter().skip(from).copied()
    }

    fn known(&self, from: usize, len: usize) -> Option<Vec<u8>> {
        self.at(from).take(len).collect()
    }

    /// An unknown value has an unknown length too, of at most 16 bytes.
    fn load(&mut self, to: usize, value: Option<Vec<u8>>) {
        self.store(to, value.map_or_else(|| vec![None; 16], |bytes| bytes.into_iter().map(Some).collect()));
    }

    /// The kernel fills the rest of the last register with zeros.
    fn store(&mut self, to: usize, mut bytes: Vec<Option<u8>>) {
        bytes.resize(bytes.len().next_multiple_of(4), Some(0));
        self.0.iter_mut().skip(to).zip(bytes).for_each(|(register, byte)| *register = byte);
    }
}
