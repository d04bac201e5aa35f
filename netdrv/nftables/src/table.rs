//! Tables, and the operations that change them.

use std::collections::BTreeMap;
use std::fmt;

use crate::family::Family;
use crate::{BaseChain, Chains, Data, Element, Rule, Set, Type};

/// Identifies a table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TableId {
    /// The address family, which decides which packets the table receives.
    pub family: Family,
    /// Its name, unique in the family.
    pub name: String,
}

impl TableId {
    /// The table of that family and name.
    pub fn new(family: Family, name: impl Into<String>) -> Self {
        Self { family, name: name.into() }
    }
}

impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.family, self.name)
    }
}

/// The content of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// Sets and maps by name.
    pub sets: BTreeMap<String, Set>,
    /// Chains by name.
    pub chains: Chains,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the table, set or chain by name and its content")]
pub enum NftOp {
    /// Create a table.
    AddTable { table: TableId },
    /// Create a chain without rules.
    AddChain { table: TableId, chain: String, base: Option<BaseChain> },
    /// Create a set without elements.
    AddSet { table: TableId, set: String, key: Vec<Type>, data: Data },
    /// Remove elements by key. The values are the observed ones.
    DelElements { table: TableId, set: String, elements: Vec<Element> },
    /// Add elements.
    AddElements { table: TableId, set: String, elements: Vec<Element> },
    /// Remove all rules of a chain.
    FlushChain { table: TableId, chain: String },
    /// Append a rule.
    AddRule { table: TableId, chain: String, rule: Rule },
    /// Remove a set.
    DelSet { table: TableId, set: String },
    /// Remove a chain without rules.
    DelChain { table: TableId, chain: String },
    /// Remove a table with its chains and sets.
    DelTable { table: TableId },
}
