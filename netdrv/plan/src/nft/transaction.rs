//! Computes the nftables transaction that changes observed tables into wanted ones, in an order that the kernel
//! accepts. Parts that both share in memory are skipped.

use std::collections::BTreeMap;

use imbl::ordmap::DiffItem;
use skep_nftables::{Elements, NftOp, Set, Table, TableId};

use super::{ObservedTable, table_id};

/// The transaction that changes the observed tables into the wanted ones. Empty if they are equal.
#[must_use]
pub fn diff_tables(observed: &BTreeMap<TableId, ObservedTable>, wanted: &BTreeMap<TableId, Table>) -> Vec<NftOp> {
    for id in observed.keys().chain(wanted.keys()) {
        debug_assert_eq!(*id, table_id(id.family), "a table of another program would be changed");
    }
    let mut ops = Vec::new();
    for table in observed.keys().filter(|key| !wanted.contains_key(*key)) {
        ops.push(NftOp::DelTable { table: table.clone() });
    }
    for (id, table) in wanted {
        match observed.get(id) {
            Some(found) if !found.outdated => diff_table(id, found, table, &mut ops),
            found => {
                if found.is_some() {
                    ops.push(NftOp::DelTable { table: id.clone() });
                }
                ops.push(NftOp::AddTable { table: id.clone() });
                diff_table(id, &ObservedTable::default(), table, &mut ops);
            }
        }
    }
    ops
}

/// The chains of a table that must change.
#[derive(Default)]
struct ChangedChains<'a> {
    /// Chains to create.
    new: Vec<&'a String>,
    /// Chains whose rules must be written, and whether old rules must be removed first.
    rules: Vec<(&'a String, bool)>,
    /// Chains to remove.
    gone: Vec<&'a String>,
}

fn changed_chains<'a>(observed: &'a ObservedTable, wanted: &'a Table) -> ChangedChains<'a> {
    let mut changed = ChangedChains::default();
    for item in observed.chains.diff(wanted.chains.tags()) {
        match item {
            DiffItem::Add(name, tags) => {
                changed.new.push(name);
                if !tags.is_empty() {
                    changed.rules.push((name, false));
                }
            }
            DiffItem::Update { old: (_, held), new: (name, _) } => changed.rules.push((name, !held.is_empty())),
            DiffItem::Remove(name, _) => changed.gone.push(name),
        }
    }
    changed
}

fn diff_table(id: &TableId, observed: &ObservedTable, wanted: &Table, ops: &mut Vec<NftOp>) {
    let table = || id.clone();
    let changed = changed_chains(observed, wanted);
    for name in &changed.new {
        let base = wanted.chains.get(name).and_then(|chain| chain.base.clone());
        ops.push(NftOp::AddChain { table: table(), chain: (*name).clone(), base });
    }
    for (name, set) in &wanted.sets {
        if !observed.sets.contains_key(name) {
            ops.push(NftOp::AddSet { table: table(), set: name.clone(), key: set.key.clone(), data: set.data.clone() });
        }
        diff_elements(id, name, observed.sets.get(name), set, ops);
    }
    // Rules must be removed before the sets and chains that they refer to.
    for name in &changed.gone {
        ops.push(NftOp::FlushChain { table: table(), chain: (*name).clone() });
    }
    for (name, has_rules) in changed.rules {
        if has_rules {
            ops.push(NftOp::FlushChain { table: table(), chain: name.clone() });
        }
        for rule in wanted.chains.get(name).into_iter().flat_map(|chain| &chain.rules) {
            ops.push(NftOp::AddRule { table: table(), chain: name.clone(), rule: rule.clone() });
        }
    }
    for name in observed.sets.keys().filter(|name| !wanted.sets.contains_key(*name)) {
        ops.push(NftOp::DelSet { table: table(), set: name.clone() });
    }
    for name in changed.gone {
        ops.push(NftOp::DelChain { table: table(), chain: name.clone() });
    }
}

fn diff_elements(id: &TableId, name: &str, observed: Option<&Elements>, wanted: &Set, ops: &mut Vec<NftOp>) {
    let none = Elements::new();
    let (mut old, mut new) = (Vec::new(), Vec::new());
    for item in observed.unwrap_or(&none).diff(&wanted.elements) {
        if let DiffItem::Remove(key, value) | DiffItem::Update { old: (key, value), .. } = item {
            old.push((key.clone(), value.clone()));
        }
        if let DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } = item {
            new.push((key.clone(), value.clone()));
        }
    }
    if !old.is_empty() {
        ops.push(NftOp::DelElements { table: id.clone(), set: name.to_owned(), elements: old });
    }
    if !new.is_empty() {
        ops.push(NftOp::AddElements { table: id.clone(), set: name.to_owned(), elements: new });
    }
}
