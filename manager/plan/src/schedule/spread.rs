//! Ranks the nodes of a class for one service at a time: by its placement preferences, which spread its tasks evenly
//! over the values of node labels, and then by [`Rank`]. A change to another service reads only the nodes of these two.
//!
//! Cost: full nodes are read again if the previous service had other reservations, or if the next task of an update
//! does not fit on the node of the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_domain::constraint::spread_value;
use skep_proto::id::NetworkId;

use super::column::{Column, exchange};
use super::group::{Group, Needs};
use super::table::{NodeTable, Rank};

/// For groups with the same class and the same preferences.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    members: Column<Member>,
    root: Branch,
    /// The available nodes that do not suit `needs`. They may suit the next group.
    refused: BTreeSet<usize>,
    needs: Option<Needs>,
    /// The nodes that are ranked last, in ascending order.
    failing: Vec<usize>,
}

#[derive(Debug)]
struct Member {
    /// The node's value for each preference.
    values: Vec<Arc<str>>,
    score: NodeScore,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct NodeScore {
    rank: Rank,
    /// The tasks of other nodes count for their branches, too.
    may_suit: bool,
}

/// The nodes with the same value of a label. The next preference divides them further.
#[derive(Debug, Default)]
struct Branch {
    /// The number of tasks of the service.
    tasks: u32,
    branches: BTreeMap<Arc<str>, Branch>,
    /// The branches with a node that may suit: by their tasks, and then by their value.
    open: BTreeSet<(u32, Arc<str>)>,
    /// After the last preference: the nodes that may suit.
    nodes: BTreeSet<Rank>,
}

impl Ranking {
    /// Chooses nodes for up to `tasks` tasks of the table's current service, and updates their load.
    pub(super) fn place(
        &mut self,
        table: &mut NodeTable,
        group: &Group<'_>,
        full: &[&NetworkId],
        failing: &[usize],
        tasks: usize,
    ) -> Vec<usize> {
        let mut outdated = self.members.take_outdated(table, true);
        if self.failing != failing {
            outdated.extend(std::mem::replace(&mut self.failing, failing.to_vec()).iter().chain(failing));
        }
        if self.needs.replace(group.needs(full)) != self.needs {
            outdated.extend(&self.refused);
        }
        outdated.into_iter().for_each(|at| self.read(table, group, full, at));
        let mut chosen = Vec::new();
        while chosen.len() < tasks
            && let Some(at) = self.root.best()
        {
            if table.refusal(at, group, full).is_none() {
                table.occupy(at, group);
                chosen.push(at);
            }
            self.read(table, group, full, at);
        }
        chosen
    }

    fn read(&mut self, table: &NodeTable, group: &Group<'_>, full: &[&NetworkId], at: usize) {
        let new = (at < table.len() && group.class.check(table.node(at)).is_ok()).then(|| NodeScore {
            rank: table.rank(at, self.failing.binary_search(&at).is_ok()),
            may_suit: table.refusal(at, group, full).is_none(),
        });
        match new.is_some_and(|new| !new.may_suit && table.is_available(at)) {
            true => self.refused.insert(at),
            false => self.refused.remove(&at),
        };
        let current = || group.spread.iter().map(|label| spread_value(table.node(at), label));
        let mut old = self.members.replace(at, None);
        if let Some(left) = old.take_if(|old| new.is_none() || !old.values.iter().map(|value| &**value).eq(current())) {
            self.root.replace(&left.values, Some(left.score), None);
        }
        let Some(score) = new else { return };
        let before = old.as_ref().map(|old| old.score);
        let values = old.map_or_else(|| current().map(Arc::from).collect(), |old| old.values);
        if before != new {
            self.root.replace(&values, before, new);
        }
        self.members.replace(at, Some(Member { values, score }));
    }
}

impl Branch {
    /// The index of the best node in the branch with the fewest tasks.
    fn best(&self) -> Option<usize> {
        match self.open.first() {
            Some((_, value)) => self.branches.get(value)?.best(),
            None => self.nodes.first().map(|rank| rank.position.at),
        }
    }

    /// Adds, changes or removes a node. `values`: those for the remaining preferences.
    fn replace(&mut self, values: &[Arc<str>], old: Option<NodeScore>, new: Option<NodeScore>) {
        let tasks = |node: Option<NodeScore>| node.map_or(0, |node| node.rank.tasks_of_service);
        self.tasks = self.tasks + tasks(new) - tasks(old);
        let Some((value, rest)) = values.split_first() else {
            old.iter().for_each(|old| _ = self.nodes.remove(&old.rank));
            return self.nodes.extend(new.filter(|new| new.may_suit).map(|new| new.rank));
        };
        let branch = self.branches.entry(Arc::clone(value)).or_default();
        let key = |branch: &Self| {
            (!branch.open.is_empty() || !branch.nodes.is_empty()).then(|| (branch.tasks, Arc::clone(value)))
        };
        let before = key(branch);
        branch.replace(rest, old, new);
        let after = key(branch);
        if after.is_none() && branch.tasks == 0 {
            self.branches.remove(value);
        }
        exchange(&mut self.open, before, after);
    }
}
