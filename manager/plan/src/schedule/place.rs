//! The available nodes of a class, by load. All services of the class share this index.
//!
//! In a large cluster, most nodes have no task of a given service, so the first few nodes of this order include the best one.

use std::collections::BTreeSet;

use super::column::{Column, exchange};
use super::table::{NodeTable, Position};
use crate::constraint::Class;

#[derive(Debug, Default)]
pub(super) struct ClassNodes {
    keys: Column<(u32, Position)>,
    by_load: BTreeSet<(u32, Position)>,
    by_id: BTreeSet<Position>,
}

impl ClassNodes {
    /// Call before each use.
    pub(super) fn refresh(&mut self, table: &NodeTable, class: &Class) -> &Self {
        for at in self.keys.take_outdated(table, false) {
            let is_member = at < table.len() && table.is_available(at) && class.check(table.node(at)).is_ok();
            let new = is_member.then(|| (table.load(at), table.position(at)));
            let old = self.keys.replace(at, new);
            exchange(&mut self.by_load, old, new);
            exchange(&mut self.by_id, old.map(|(_, position)| position), new.map(|(_, position)| position));
        }
        self
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The indexes of the nodes, from the lowest load on.
    pub(super) fn by_load(&self) -> impl Iterator<Item = usize> {
        self.by_load.iter().map(|(_, position)| position.at)
    }

    /// The nodes by id, from this one on.
    pub(super) fn by_id(&self, first: Position) -> impl Iterator<Item = Position> {
        self.by_id.range(first..).copied()
    }
}
