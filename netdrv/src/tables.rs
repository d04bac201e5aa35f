//! Reads Skep's nftables tables, and compares them with the planned ones by content. The tables outlive the daemon, and
//! a new version may have other expressions for a rule with the same tag.
//!
//! The comment of each rule contains its tag and a digest of its expressions. The kernel reports the types of chains
//! and sets.

use std::collections::BTreeMap;

use skep_net_kernel::nft::{self, ChainInfo, Family, SetInfo, Table, TableId, Value, Verdict};
use skep_net_plan::{ObservedTable, table_id};

/// Observed tables.
pub(crate) type Tables = BTreeMap<TableId, ObservedTable>;

/// Contents of tables.
pub(crate) type Contents = BTreeMap<TableId, Content>;

/// The parts of a table that the plan's [`ObservedTable`] doesn't contain.
#[derive(Debug, Default)]
pub(crate) struct Content {
    pub(crate) chains: Vec<ChainInfo>,
    pub(crate) sets: Vec<SetInfo>,
    /// Digests of the rules, by chain; `None`: the rule's comment contains none.
    pub(crate) digests: BTreeMap<String, Vec<Option<u32>>>,
}

/// Reads all of Skep's tables in a namespace.
pub(crate) fn read_tables(socket: &mut nft::Socket) -> nft::Result<(Tables, Contents)> {
    let (mut tables, mut contents) = (Tables::new(), Contents::new());
    for id in socket.tables()?.into_iter().map(|info| info.table) {
        if id == table_id(id.family) && !matches!(id.family, Family::Other(_)) {
            let (observed, content) = read_table(socket, &id)?;
            tables.insert(id.clone(), observed);
            contents.insert(id, content);
        }
    }
    Ok((tables, contents))
}

fn read_table(socket: &mut nft::Socket, table: &TableId) -> nft::Result<(ObservedTable, Content)> {
    let mut observed = ObservedTable::default();
    let mut content = Content { chains: socket.chains(table)?, sets: socket.sets(table)?, digests: BTreeMap::new() };
    for chain in &content.chains {
        observed.chains.insert(chain.name.clone(), Vec::new());
    }
    for rule in socket.rules(table)? {
        // A rule without a comment was added by another program. Its empty tag makes the chain differ from the plan.
        let (tag, digest) = rule.tag_and_digest();
        content.digests.entry(rule.chain.clone()).or_default().push(digest);
        observed.chains.entry(rule.chain.clone()).or_default().push(tag.to_owned());
    }
    for set in &content.sets {
        // Only 1865e963 created dynamic sets. The keys that its rules have added are no part of the plan.
        let mut elements = if set.dynamic { Vec::new() } else { socket.elements(table, &set.name)? };
        // `goto` is the only verdict that Skep writes into maps.
        elements.retain(|(_, value)| matches!(value, Value::None | Value::Bytes(_) | Value::Verdict(Verdict::Goto(_))));
        observed.sets.insert(set.name.clone(), elements.into_iter().collect());
    }
    Ok((observed, content))
}

/// Marks chains and tables that differ from the plan although their names and tags are the same.
pub(crate) fn compare(observed: &mut ObservedTable, content: &Content, wanted: &Table) {
    let is_like = |found: &ChainInfo| wanted.chains.get(&found.name).is_none_or(|chain| found.is_like(chain));
    let has_types = |found: &SetInfo| wanted.sets.get(&found.name).is_none_or(|set| found.is_like(set));
    observed.outdated = !(content.chains.iter().all(is_like) && content.sets.iter().all(has_types));
    for (name, chain) in wanted.chains.iter() {
        let (Some(tags), Some(digests)) = (observed.chains.get_mut(name), content.digests.get(name)) else { continue };
        for ((tag, digest), rule) in tags.iter_mut().zip(digests).zip(&chain.rules) {
            if *digest != Some(nft::digest(rule)) {
                tag.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_net_kernel::nft::{Chain, ChainType, Chains, Hook, Rule, RuleInfo, Set, Type};
    use skep_net_plan::diff_tables;

    use super::*;

    const REFILLED: &[&str] = &["FlushChain", "AddRule", "AddRule"];
    const REPLACED: &[&str] = &["DelTable", "AddTable", "AddChain", "AddSet", "AddRule", "AddRule"];

    fn rules() -> [Rule; 2] {
        [Rule::tagged("first a").iif_name("a").verdict(Verdict::Accept), Rule::tagged("second").verdict(Verdict::Drop)]
    }

    fn wanted() -> Table {
        Table {
            sets: [("mesh".to_owned(), Set::map(&[Type::Proto, Type::Port], &[Type::Ipv4]))].into(),
            chains: Chains::from_iter([("pre", Chain::base(ChainType::Nat, Hook::Prerouting, -100, rules().into()))]),
        }
    }

    /// The kernel's description of that table.
    fn found() -> Content {
        let digests = rules().map(|rule| {
            let comment = Some(format!("{} #{:08x}", rule.tag, nft::digest(&rule)));
            let info = RuleInfo { chain: "pre".into(), handle: 1, comment, expressions: Vec::new() };
            let (tag, digest) = info.tag_and_digest();
            assert_eq!((tag, digest.is_some()), (rule.tag.as_str(), true));
            digest
        });
        // The nft program's type numbers: protocol 12, port 13, address 7.
        let set = SetInfo {
            name: "mesh".into(),
            map: true,
            dynamic: false,
            key_len: 8,
            key_type: 12 << 6 | 13,
            data: Some((4, 7)),
        };
        let hook = Some((0, -100, None));
        let chain = ChainInfo { name: "pre".into(), hook, kind: Some("nat".into()), accepts: true };
        Content { chains: vec![chain], sets: vec![set], digests: [("pre".to_owned(), digests.into())].into() }
    }

    #[test]
    fn tables_of_another_version_are_replaced() {
        type Change = fn(&mut Content);
        let table: [(&str, Change, &[&str]); 6] = [
            ("the same", |_| {}, &[]),
            ("other expressions", |content| content.digests.get_mut("pre").unwrap()[1] = Some(1), REFILLED),
            ("no digest", |content| content.digests.get_mut("pre").unwrap()[0] = None, REFILLED),
            ("another priority", |content| content.chains[0].hook = Some((0, -99, None)), REPLACED),
            ("another type", |content| content.chains[0].kind = Some("filter".into()), REPLACED),
            ("other keys", |content| content.sets[0].key_type += 1, REPLACED),
        ];
        for (what, change, expected) in table {
            let mut content = found();
            change(&mut content);
            let mut observed = ObservedTable::of(&wanted());
            compare(&mut observed, &content, &wanted());
            let id = table_id(Family::Ip);
            let ops = diff_tables(&[(id.clone(), observed)].into(), &[(id, wanted())].into());
            let names: Vec<String> = ops.iter().map(|op| format!("{op:?}")).collect();
            let names: Vec<&str> = names.iter().filter_map(|text| text.split(' ').next()).collect();
            assert_eq!(names, expected, "{what}");
        }
    }
}
