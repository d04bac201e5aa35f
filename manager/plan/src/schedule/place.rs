//! The available nodes of a class, by load. All services of the class share this index.
//!
//! In a large cluster, most nodes have no task of a given service, so the first few nodes of this order include the
//! best one.

use std::collections::BTreeSet;
use std::ops::Bound;

use skep_domain::constraint::Class;

use super::column::{Column, exchange};
use super::table::{NodeTable, Position, Refusal};

/// Orders nodes by their numbers of tasks.
type LoadKey = (u32, Position);

#[derive(Debug, Default)]
pub(super) struct ClassNodes {
    keys: Column<LoadKey>,
    by_load: BTreeSet<LoadKey>,
}

impl ClassNodes {
    /// Call before each use.
    pub(super) fn refresh(&mut self, table: &NodeTable, class: &Class) -> &Self {
        for at in self.keys.take_outdated(table, false) {
            let is_member = at < table.len() && table.is_available(at) && class.check(table.node(at)).is_ok();
            let new = is_member.then(|| load_key(table, at));
            let old = self.keys.replace(at, new);
            exchange(&mut self.by_load, old, new);
        }
        self
    }

    pub(super) fn len(&self) -> usize {
        self.by_load.len()
    }
}

/// Searches [`ClassNodes`] for groups with the same needs. It skips the nodes that it has found to be full, until they
/// change.
#[derive(Debug, Default)]
pub(super) struct Search {
    /// The version of the table at the last search.
    version: usize,
    last_full: Option<LoadKey>,
    /// All nodes up to `last_full` that may have capacity. If the load of a node changes, a later search removes its
    /// old key.
    open: BTreeSet<LoadKey>,
}

impl Search {
    /// The indexes of the `count` nodes with the lowest load that are wanted, and have no refusal.
    pub(super) fn find(
        &mut self,
        table: &NodeTable,
        nodes: &ClassNodes,
        count: usize,
        is_wanted: impl Fn(usize) -> bool,
        refusal: impl Fn(usize) -> Option<Refusal>,
    ) -> Vec<usize> {
        self.reopen_changed(table);
        let (mut found, mut closed, mut passed) = (Vec::new(), Vec::new(), Vec::new());
        let known = self.open.iter().map(|key| (*key, nodes.by_load.contains(key)));
        let unread = nodes.by_load.range((self.last_full.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let mut keys = known.chain(unread.map(|key| (*key, true)));
        while found.len() < count
            && let Some((key @ (_, Position { at, .. }), is_current)) = keys.next()
        {
            match is_current.then(|| refusal(at)) {
                Some(None) => {
                    passed.push(key);
                    found.extend(is_wanted(at).then_some(at));
                }
                // The number of a service's replicas may change without a change of the row.
                Some(Some(Refusal::MaxReplicas)) => passed.push(key),
                Some(Some(_)) | None => closed.push(key),
            }
        }
        self.last_full = self.last_full.max(closed.last().copied());
        closed.iter().for_each(|key| _ = self.open.remove(key));
        self.open.extend(passed.into_iter().take_while(|key| Some(*key) < self.last_full));
        let suitable =
            nodes.by_load.iter().map(|(_, position)| position.at).filter(|at| is_wanted(*at) && refusal(*at).is_none());
        debug_assert!(suitable.take(count).eq(found.iter().copied()), "the search has skipped a suitable node");
        found
    }

    fn reopen_changed(&mut self, table: &NodeTable) {
        let is_useful = self.last_full.is_some() && self.open.len() <= table.len();
        match is_useful.then(|| table.changed_since(self.version)).flatten() {
            Some(changed) => {
                let keys = changed.into_iter().filter(|at| *at < table.len()).map(|at| load_key(table, at));
                self.open.extend(keys.filter(|key| Some(*key) <= self.last_full));
            }
            None => *self = Self::default(),
        }
        self.version = table.version();
    }
}

fn load_key(table: &NodeTable, at: usize) -> LoadKey {
    (table.load(at), table.position(at))
}
