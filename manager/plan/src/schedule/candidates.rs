//! Keeps the table of nodes from round to round, so that placing a task reads only the nodes that have changed.
//!
//! This only saves time: a table that is computed from the state is equal.

use std::collections::BTreeMap;

use skep_proto::id::NodeId;
use skep_state::{Baseline, State};

use super::place::ClassHeap;
use super::table::NodeTable;
use crate::constraint::Class;

/// The number of classes that are kept. Each change of a node is compared with each of them.
const MAX_CLASSES: usize = 16;

/// The nodes and their load.
#[derive(Debug, Default)]
pub(crate) struct Candidates {
    /// The state that the table shows. `None`: there is no table yet.
    pub(crate) shown: Option<Baseline>,
    pub(super) table: NodeTable,
    pub(super) classes: BTreeMap<Class, ClassHeap>,
}

impl Candidates {
    /// Makes the table show this state.
    pub(super) fn load(&mut self, view: &State) {
        self.follow(view);
        if self.shown.is_none() {
            *self = Self { shown: Some(Baseline::of(view)), table: NodeTable::of(view), classes: BTreeMap::new() };
        }
        debug_assert!(self.table == NodeTable::of(view), "the table of nodes has missed a change");
    }

    /// Updates the table if there is one. Each round has to call this, because an old state keeps its tasks in memory.
    pub(crate) fn follow(&mut self, view: &State) {
        let Some(shown) = self.shown.as_mut().map(|shown| std::mem::replace(shown, Baseline::of(view))) else { return };
        let difference = shown.until(view);
        let nodes = difference.nodes.iter().flat_map(|(_, new)| new).map(|node| node.id());
        let facts = difference.node_facts.iter().flat_map(|(old, new)| old.iter().chain(new));
        let changed = nodes.chain(facts.map(|facts| NodeId::new(&facts.id))).chain(difference.nodes_of_usage());
        let rows = self.table.refresh(view, changed);
        for node in difference.nodes.iter().filter_map(|(old, new)| old.as_ref().xor(new.as_ref())) {
            self.table.add_or_remove(view, node.id());
            // The index of a node is its position among all.
            self.classes.clear();
        }
        if self.classes.len() > MAX_CLASSES {
            self.classes.clear();
        }
        self.classes.retain(|class, heap| heap.refresh(&self.table, class, &rows));
    }
}
