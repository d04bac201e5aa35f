//! Skep's nftables tables: their [`rules`], the [`key`]s of their sets, and the observed state. [`diff_tables`]
//! computes the operations that change an observed table into a wanted one.
//!
//! A tag names a rule and its arguments, so rules with the same tag are equal. The driver reports an empty tag for a
//! rule whose expressions differ from those that this version of Skep writes.

pub mod key;
pub(crate) mod rules;
mod transaction;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use imbl::OrdMap;
use skep_nftables::{Elements, Family, Table, TableId, Value};

use crate::desired::Protocol;
use rules::balancer::{PORT_SLOTS, VIP_SLOTS};
pub use transaction::diff_tables;

/// Skep's table of a family.
#[must_use]
pub fn table_id(family: Family) -> TableId {
    TableId::new(family, "skep")
}

/// Whether this is a table of 1865e963 on a node that is no router. That version set `net.ipv4.ip_forward` itself,
/// which would now count as the administrator's choice.
#[must_use]
pub fn has_set_ip_forward(table: &ObservedTable) -> bool {
    let drops = |tags: &Vec<String>| tags.iter().any(|tag| tag.starts_with("drop-between-others"));
    table.chains.get("forward").is_some_and(drops) && !table.sets.contains_key(rules::host::LISTENERS)
}

/// Reads the slots from an observed IPv4 table of a balancer, so that a restarted driver keeps them. Elements that Skep
/// did not create are skipped.
#[must_use]
pub fn slots_of(table: &ObservedTable) -> Vec<(crate::slots::Frontend, Vec<crate::slots::Backend>)> {
    use crate::slots::{Backend, Frontend};
    let mut found: BTreeMap<Frontend, BTreeMap<u32, Backend>> = BTreeMap::new();
    let ip = |bytes: &[u8]| <[u8; 4]>::try_from(bytes).ok().map(Ipv4Addr::from);
    let slot = |bytes: &[u8]| <[u8; 4]>::try_from(bytes).ok().map(u32::from_ne_bytes);
    for (k, value) in table.sets.get(PORT_SLOTS).into_iter().flatten() {
        let ([proto, _, _, _, hi, lo, _, _, s @ ..], Value::Bytes(v)) = (k.as_slice(), value) else { continue };
        let [a, b, c, d, phi, plo, ..] = v.as_slice() else { continue };
        let (Some(protocol), Some(slot)) = (Protocol::numbered(*proto), slot(s)) else { continue };
        let backend = Backend { address: Ipv4Addr::new(*a, *b, *c, *d), port: u16::from_be_bytes([*phi, *plo]) };
        found.entry(Frontend::Port(protocol, u16::from_be_bytes([*hi, *lo]))).or_default().insert(slot, backend);
    }
    for (k, value) in table.sets.get(VIP_SLOTS).into_iter().flatten() {
        let (Some((vip, s)), Value::Bytes(v)) = (k.split_at_checked(4), value) else { continue };
        let (Some(vip), Some(slot), Some(address)) = (ip(vip), slot(s), v.get(..4).and_then(ip)) else { continue };
        found.entry(Frontend::Vip(vip)).or_default().insert(slot, Backend { address, port: 0 });
    }
    found.into_iter().map(|(frontend, slots)| (frontend, slots.into_values().collect())).collect()
}

/// A table that was read from the kernel, with what is needed to compare it with the plan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedTable {
    /// Elements by set.
    pub sets: BTreeMap<String, Elements>,
    /// Tags of the rules, by chain. The tag is empty if the rule's expressions are not those of this version.
    pub chains: OrdMap<String, Vec<String>>,
    /// Whether a chain's hook or a set's types differ from the plan. The kernel can't change them, so the table is
    /// replaced.
    pub outdated: bool,
}

impl ObservedTable {
    /// The state that the kernel reports after `table` has been applied.
    #[must_use]
    pub fn of(table: &Table) -> Self {
        Self {
            sets: table.sets.iter().map(|(name, set)| (name.clone(), set.elements.clone())).collect(),
            chains: table.chains.tags().clone(),
            outdated: false,
        }
    }
}
