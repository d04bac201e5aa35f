//! Places the tasks of a group on the nodes of its class with the lowest load.
//!
//! All groups of a class share a heap of nodes, sorted by load. Nodes that already have tasks of the service, or on which it
//! fails repeatedly, are *ranked* differently for each group: they are in a separate small heap. An outdated load in the shared
//! heap is corrected when its entry is popped.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use skep_proto::id::NetworkId;
use skep_proto::time::UnixTime;
use skep_state::State;

use super::group::Group;
use super::table::{NodeTable, Rank};
use crate::constraint::Class;

/// The nodes of one class.
#[derive(Debug)]
pub(super) struct ClassHeap {
    members: Vec<usize>,
    /// (load, node), lowest first. Each member has an entry with at most its load. Other entries are outdated.
    heap: BinaryHeap<Reverse<(u32, usize)>>,
}

impl ClassHeap {
    pub(super) fn of(table: &NodeTable, class: &Class) -> Self {
        let members: Vec<usize> = (0..table.len()).filter(|at| class.check(table.node(*at)).is_ok()).collect();
        let heap = members.iter().map(|at| Reverse((table.load(*at), *at))).collect();
        Self { members, heap }
    }

    /// Reads some rows of the table again. Returns false if a new heap is cheaper; this one is then unusable.
    pub(super) fn refresh(&mut self, table: &NodeTable, class: &Class, rows: &[usize]) -> bool {
        if self.heap.len() + rows.len() > self.members.len() + table.len() {
            return false;
        }
        for &at in rows {
            let is_member = class.check(table.node(at)).is_ok();
            match self.members.binary_search(&at) {
                Err(position) if is_member => self.members.insert(position, at),
                Ok(position) if !is_member => drop(self.members.remove(position)),
                _ => {}
            }
            self.heap.extend(is_member.then(|| Reverse((table.load(at), at))));
        }
        true
    }

    /// Nodes of the class, in ascending order.
    pub(super) fn members(&self) -> &[usize] {
        &self.members
    }

    /// Chooses a node for each unbound task of the group, as long as suitable nodes are left, and updates the load of the nodes.
    pub(super) fn place(
        &mut self,
        table: &mut NodeTable,
        view: &State,
        group: &Group<'_>,
        full: &[&NetworkId],
        now: UnixTime,
    ) -> Vec<usize> {
        table.select_service(view, group);
        let failing = table.failing(view, group.service_id, now);
        let mut popped = Vec::new();
        let mut chosen = Vec::with_capacity(group.unbound.len());
        while chosen.len() < group.unbound.len()
            && let Some(at) = self.next_without_tasks(table, view, group, full, &failing, &mut popped)
        {
            table.occupy(at, group);
            chosen.push(at);
        }
        // A large cluster has nodes without a task of the service, and seldom needs the ranks of the others.
        if chosen.len() < group.unbound.len() {
            table.count_service(view, group);
            let members = table.ranked(&failing).into_iter().filter(|(at, _)| self.members.binary_search(at).is_ok());
            let mut heap: BinaryHeap<_> = members.map(|(at, fails)| Reverse(table.rank(at, fails))).collect();
            while chosen.len() < group.unbound.len()
                && let Some(at) = next_ranked(&mut heap, table, group, full)
            {
                table.occupy(at, group);
                heap.push(Reverse(table.rank(at, failing.binary_search(&at).is_ok())));
                chosen.push(at);
            }
        }
        self.heap.extend(popped.into_iter().map(|at| Reverse((table.load(at), at))));
        chosen
    }

    /// The node with the lowest load that has no task of the service. Adds all popped nodes to `popped`, for the next group.
    fn next_without_tasks(
        &mut self,
        table: &NodeTable,
        view: &State,
        group: &Group<'_>,
        full: &[&NetworkId],
        failing: &[usize],
        popped: &mut Vec<usize>,
    ) -> Option<usize> {
        while let Some(Reverse((load, at))) = self.heap.pop() {
            if self.members.binary_search(&at).is_err() {
                continue;
            }
            if load != table.load(at) {
                self.heap.push(Reverse((table.load(at), at)));
                continue;
            }
            popped.push(at);
            let is_ranked = table.has_service(view, at) || failing.binary_search(&at).is_ok();
            if !is_ranked && table.refusal(at, group, full).is_none() {
                return Some(at);
            }
        }
        None
    }
}

/// Takes the best suitable node from a heap. Its entries are never outdated, because only this group uses it.
pub(super) fn next_ranked(
    heap: &mut BinaryHeap<Reverse<Rank>>,
    table: &NodeTable,
    group: &Group<'_>,
    full: &[&NetworkId],
) -> Option<usize> {
    while let Some(Reverse(Rank { at, .. })) = heap.pop() {
        if table.refusal(at, group, full).is_none() {
            return Some(at);
        }
    }
    None
}
