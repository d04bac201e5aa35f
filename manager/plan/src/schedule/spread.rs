//! Ranks the nodes of a class for one service at a time: by its placement preferences, which spread its tasks evenly over the values
//! of node labels, and then by [`Rank`]. A change to another service reads only the nodes of these two.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::NetworkId;

use super::column::Column;
use super::group::{Group, Needs};
use super::table::{NodeTable, Rank};
use crate::constraint::spread_value;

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

#[derive(Debug, Clone, PartialEq)]
struct Member {
    /// The node's value for each preference.
    values: Vec<Arc<str>>,
    rank: Rank,
    /// The tasks of other members count for their branches, too.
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
        let new = (at < table.len() && group.class.check(table.node(at)).is_ok()).then(|| Member {
            values: group.spread.iter().map(|label| spread_value(table.node(at), label).into()).collect(),
            rank: table.rank(at, self.failing.binary_search(&at).is_ok()),
            may_suit: table.refusal(at, group, full).is_none(),
        });
        match new.as_ref().is_some_and(|new| !new.may_suit && table.is_available(at)) {
            true => self.refused.insert(at),
            false => self.refused.remove(&at),
        };
        let old = self.members.replace(at, new.clone());
        if old != new {
            old.iter().for_each(|old| self.root.count(old, &old.values, false));
            new.iter().for_each(|new| self.root.count(new, &new.values, true));
        }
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

    /// Adds or removes a node. `values`: those for the remaining preferences.
    fn count(&mut self, member: &Member, values: &[Arc<str>], adds: bool) {
        let tasks = member.rank.tasks_of_service;
        self.tasks = if adds { self.tasks + tasks } else { self.tasks - tasks };
        let Some((value, rest)) = values.split_first() else {
            match adds && member.may_suit {
                true => self.nodes.insert(member.rank),
                false => self.nodes.remove(&member.rank),
            };
            return;
        };
        let branch = self.branches.entry(Arc::clone(value)).or_default();
        self.open.remove(&(branch.tasks, Arc::clone(value)));
        branch.count(member, rest, adds);
        if !branch.open.is_empty() || !branch.nodes.is_empty() {
            self.open.insert((branch.tasks, Arc::clone(value)));
        } else if branch.tasks == 0 {
            self.branches.remove(value);
        }
    }
}
