//! A value that is derived from each row of the [`NodeTable`], and kept from round to round. The scheduler's indexes
//! are built on it: before each use, they read only the rows that have changed.

use std::collections::BTreeSet;

use skep_state::NodeCounts;

use super::table::NodeTable;

/// The values by the index of their node.
#[derive(Debug)]
pub(super) struct Column<T> {
    values: Vec<Option<T>>,
    /// The version of the table that the values were derived from.
    version: usize,
    /// The tasks of the service that was the current one then, if the values depend on them.
    counts: NodeCounts,
}

impl<T> Default for Column<T> {
    fn default() -> Self {
        Self { values: Vec::new(), version: 0, counts: NodeCounts::default() }
    }
}

impl<T> Column<T> {
    /// The indexes for which the caller has to call [`Column::replace`]. Some may be beyond the end of the table.
    pub(super) fn take_outdated(&mut self, table: &NodeTable, depends_on_service: bool) -> Vec<usize> {
        self.values.resize_with(self.values.len().max(table.len()), || None);
        let version = std::mem::replace(&mut self.version, table.version());
        let counts = depends_on_service.then(|| std::mem::replace(&mut self.counts, table.counts().clone()));
        let Some(mut outdated) = table.changed_since(version) else { return (0..self.values.len()).collect() };
        outdated.extend(counts.iter().flat_map(|old| self.counts.differences(old)).filter_map(|id| table.index_of(id)));
        outdated.sort_unstable();
        outdated.dedup();
        outdated
    }

    /// Stores the value of a node, and returns its last one.
    pub(super) fn replace(&mut self, at: usize, value: Option<T>) -> Option<T> {
        std::mem::replace(self.values.get_mut(at)?, value)
    }
}

/// Replaces the key of something in an index.
pub(super) fn exchange<T: Ord>(index: &mut BTreeSet<T>, old: Option<T>, new: Option<T>) {
    if old != new {
        old.iter().for_each(|old| _ = index.remove(old));
        index.extend(new);
    }
}
