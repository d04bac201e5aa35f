//! Reads the filter rules of other programs: those of `nft` and firewalld, and those of `iptables-nft` with its matches
//! from `linux/netfilter/xt_*.h`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::encode::{DATA_VALUE, DATA_VERDICT, read_verdict};
use super::{ForeignChain, ForeignSet, ForeignTable, Hook, Instruction, Result, Socket, TableId, Verdict, message};
use crate::netlink::{Attributes, Writer};

/// `NFT_SET_ANONYMOUS` and `NFT_SET_INTERVAL`.
const SET_ANONYMOUS: u32 = 1;
const SET_INTERVAL: u32 = 4;
/// The type numbers of ports, and of indexes and names of links. Other named sets are not read: block lists can be
/// huge.
const SMALL_KEY_TYPES: [u32; 3] = [13, 20, 41];

impl Socket {
    /// Reads a table of another program. `None`: it has no chain that filters packets to the machine or through it.
    pub fn foreign_table(&mut self, id: &TableId) -> Result<Option<ForeignTable>> {
        let mut chains = BTreeMap::new();
        for chain in self.chains(id)? {
            let hook = match (chain.kind.as_deref(), chain.hook) {
                (Some("filter"), Some((1, ..))) => Some(Hook::Input),
                (Some("filter"), Some((2, ..))) => Some(Hook::Forward),
                _ => None,
            };
            let drops = hook.is_some() && !chain.accepts;
            chains.insert(chain.name, ForeignChain { hook, drops, rules: Vec::new() });
        }
        if chains.values().all(|chain| chain.hook.is_none()) {
            return Ok(None);
        }
        let rules = self.list_in(id, "list rules", message::GET_RULE, |rule| {
            let instructions = rule.inside(4).flat_map(|(_, expression)| decode(Attributes(expression)));
            Some((rule.get_text(2)?, rule.get_be64(3)?, instructions.collect::<Vec<_>>()))
        })?;
        for (chain, handle, instructions) in rules {
            chains.entry(chain).or_default().rules.push((handle, instructions));
        }
        Ok(Some(ForeignTable { id: id.clone(), chains, sets: self.small_sets(id)? }))
    }

    fn small_sets(&mut self, id: &TableId) -> Result<BTreeMap<String, ForeignSet>> {
        let names = self.list_in(id, "list sets", message::GET_SET, |set| {
            let flags = set.get_be32(3).unwrap_or(0);
            let is_small = flags & SET_ANONYMOUS != 0 || SMALL_KEY_TYPES.contains(&set.get_be32(4)?);
            is_small.then_some((set.get_text(2)?, flags & SET_INTERVAL != 0))
        })?;
        let mut sets = BTreeMap::new();
        for (name, has_ranges) in names {
            let request = |writer: &mut Writer| {
                writer.text(1, &id.name);
                writer.text(2, &name);
            };
            let lists = self.list("list elements", message::GET_ELEMENT, id.family, request, |_, list| {
                Some(list.inside(3).map(|(_, element)| decode_element(Attributes(element))).collect::<Vec<_>>())
            })?;
            let keys: Option<_> = lists.into_iter().flatten().collect();
            sets.extend(keys.map(|keys| (name, ForeignSet { has_ranges, keys })));
        }
        Ok(sets)
    }
}

/// `None`: a range of several fields, or the element for all other keys.
fn decode_element(element: Attributes<'_>) -> Option<(Vec<u8>, Option<Verdict>)> {
    let key = element.inside(1).get(DATA_VALUE).filter(|_| element.get(10).is_none())?;
    let ends_range = element.get_be32(3).unwrap_or(0) & 1 != 0;
    let verdict = read_verdict(element.inside(2).inside(DATA_VERDICT)).unwrap_or(Verdict::Continue);
    Some((key.to_vec(), (!ends_range).then_some(verdict)))
}

fn decode(expression: Attributes<'_>) -> Vec<Instruction> {
    let (name, data) = (expression.get_text(1).unwrap_or_default(), expression.inside(2));
    let decoded = match (name.as_str(), data.get_text(1).as_deref()) {
        ("counter" | "log", _) | ("match", Some("comment")) | ("target", Some("LOG" | "NFLOG")) => Some(Vec::new()),
        ("reject", _) | ("target", Some("REJECT")) => Some(vec![Instruction::Verdict(Verdict::Drop)]),
        // A program decides about the packet.
        ("queue", _) | ("target", Some("NFQUEUE")) => {
            Some(vec![Instruction::Unknown, Instruction::Verdict(Verdict::Accept)])
        }
        ("match", Some(name)) => data.get(3).and_then(|info| decode_match(name, data.get_be32(2)?, info)),
        (name, _) => decode_native(name, data).map(|instruction| vec![instruction]),
    };
    decoded.unwrap_or_else(|| vec![Instruction::Unknown])
}

fn decode_native(name: &str, data: Attributes<'_>) -> Option<Instruction> {
    let number = |attribute| data.get_be32(attribute);
    let size = |attribute| usize::try_from(number(attribute)?).ok();
    // Registers 1 to 4 have 16 bytes, and those from 8 are the same memory in steps of 4.
    let register = |attribute| match size(attribute)? {
        0 => None,
        wide @ 1..8 => Some((wide - 1) * 16),
        narrow => Some((narrow - 8) * 4),
    };
    let value = |attribute| data.inside(attribute).get(DATA_VALUE).map(<[u8]>::to_vec);
    Some(match name {
        "meta" => Instruction::Meta { key: number(2)?, to: register(1)? },
        "ct" => Instruction::Ct { key: number(2)?, to: register(1)? },
        "payload" => Instruction::Payload { base: number(2)?, offset: size(3)?, len: size(4)?, to: register(1)? },
        "bitwise" => Instruction::Bitwise { from: register(1)?, to: register(2)?, mask: value(4)?, xor: value(5)? },
        "cmp" => {
            let (from, value) = (register(1)?, value(3)?);
            // `enum nft_cmp_ops`: ==, !=, <, <=, >, >=.
            match number(2)? {
                op @ (0 | 1) => Instruction::Equal { from, value, invert: op == 1 },
                op @ (3 | 4) => Instruction::Between { from, low: vec![0; value.len()], high: value, invert: op == 4 },
                op => Instruction::Between { from, high: vec![0xff; value.len()], low: value, invert: op == 2 },
            }
        }
        "range" => {
            Instruction::Between { from: register(1)?, low: value(3)?, high: value(4)?, invert: number(2)? == 1 }
        }
        "lookup" => {
            let (from, set) = (register(2)?, data.get_text(1)?);
            match number(3) {
                None => Instruction::Lookup { from, set, invert: number(5).unwrap_or(0) & 1 != 0 },
                Some(0) => Instruction::VerdictMap { from, set },
                Some(_) => return None,
            }
        }
        "immediate" => Instruction::Verdict(read_verdict(data.inside(2).inside(DATA_VERDICT))?),
        _ => return None,
    })
}

/// Decodes the structure of a match of iptables. Its other conditions become [`Instruction::Unknown`].
fn decode_match(name: &str, revision: u32, info: &[u8]) -> Option<Vec<Instruction>> {
    let word = |at: usize| Some(u16::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    let (known, is_complete) = match (name, revision) {
        // Two ranges of ports, then bytes for flags. The last of them inverts conditions.
        ("tcp" | "udp", 0) => {
            let (inverted, flags) = info.get(8..if name == "tcp" { 12 } else { 9 })?.split_last()?;
            let is_complete = (word(0)?, word(2)?) == (0, u16::MAX) && flags.iter().all(|flag| *flag == 0);
            (*inverted == 0).then_some((Instruction::port_range(word(4)?..=word(6)?), is_complete))?
        }
        // The direction (1: destination), a count, 15 ports, 15 marks for the start of a range, and the inversion.
        ("multiport", 1) if (*info.first()?, *info.get(47)?) == (1, 0) => {
            let range = |index: usize| {
                Some(word(2 + 2 * index)?..=word(2 + 2 * (index + usize::from(*info.get(32 + index)? != 0)))?)
            };
            let ports: Option<Vec<RangeInclusive<u16>>> = (0..usize::from(*info.get(1)?)).map(range).collect();
            (Instruction::Ports(ports?), true)
        }
        // The conditions, their inversions and the states follow addresses, times and ports.
        ("conntrack", 2 | 3) => {
            const STATE: u16 = 1;
            const AS_STATE_MATCH: u16 = 1 << 13;
            let (conditions, inverted, states) = (word(146)? & !AS_STATE_MATCH, word(148)?, word(150)?);
            let state = Instruction::State { new: states & (1 << 3) != 0, translated: states & (1 << 7) != 0 };
            (conditions & !inverted & STATE != 0).then_some((state, conditions == STATE))?
        }
        _ => return None,
    };
    Some([known].into_iter().chain((!is_complete).then_some(Instruction::Unknown)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A structure of `len` bytes, with words and single bytes at these offsets.
    fn info(len: usize, words: &[(usize, u16)], bytes: &[(usize, u8)]) -> Vec<u8> {
        let mut info = vec![0; len];
        words.iter().for_each(|(at, word)| info[*at..at + 2].copy_from_slice(&word.to_ne_bytes()));
        bytes.iter().for_each(|(at, byte)| info[*at] = *byte);
        info
    }

    #[test]
    fn matches_of_iptables_are_decoded_as_far_as_they_are_certain() {
        use Instruction::{Ports, State, Unknown};
        let ssh = |bytes| info(16, &[(2, u16::MAX), (4, 22), (6, 22)], bytes);
        let list = |bytes| info(48, &[(2, 80), (4, 6000), (6, 6007)], bytes);
        let state = |conditions, inverted, states| info(168, &[(146, conditions), (148, inverted), (150, states)], &[]);
        let (port, new) = (Instruction::port_range(22..=22), State { new: true, translated: false });
        let ports = Ports(vec![80..=80, 6000..=6007, 6007..=6007]);
        let cases = [
            ("--dport 22", "tcp", 0, ssh(&[]), Some(vec![port.clone()])),
            ("--dport 22", "udp", 0, ssh(&[]), Some(vec![port.clone()])),
            ("--dport 22 --syn", "tcp", 0, ssh(&[(9, 0x17), (10, 2)]), Some(vec![port, Unknown])),
            ("! --dport 22", "tcp", 0, ssh(&[(11, 2)]), None),
            ("! --dport 22", "udp", 0, ssh(&[(8, 2)]), None),
            ("too short", "tcp", 0, vec![0; 7], None),
            ("--dports 80,6000:6007", "multiport", 1, list(&[(0, 1), (1, 3), (33, 1)]), Some(vec![ports])),
            ("--sports 80", "multiport", 1, list(&[(1, 1)]), None),
            ("! --dports 80", "multiport", 1, list(&[(0, 1), (1, 1), (47, 1)]), None),
            ("too many ports", "multiport", 1, list(&[(0, 1), (1, 255)]), None),
            ("NEW", "conntrack", 3, state(1, 0, 8), Some(vec![new.clone()])),
            ("NEW --ctproto tcp", "conntrack", 3, state(3, 0, 8), Some(vec![new, Unknown])),
            ("DNAT", "conntrack", 3, state(1, 0, 128), Some(vec![State { new: false, translated: true }])),
            ("! NEW", "conntrack", 3, state(1, 1, 8), None),
            ("another revision", "conntrack", 1, state(1, 0, 8), None),
        ];
        for (what, name, revision, info, expected) in cases {
            assert_eq!(decode_match(name, revision, &info), expected, "{name}: {what}");
        }
    }
}
