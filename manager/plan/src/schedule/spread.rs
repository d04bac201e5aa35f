//! Placement preferences: spreads the tasks of a service evenly over the values of node labels.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use skep_proto::id::NetworkId;
use skep_proto::time::UnixTime;
use skep_state::State;

use super::group::Group;
use super::place::next_ranked;
use super::table::{NodeTable, Rank};
use crate::constraint::spread_value;

/// The nodes with the same value of a label. The next preference divides them further.
enum Branch {
    /// By the number of tasks of the service, and then by the value. A branch is removed when none of its nodes is suitable.
    Branches(BTreeMap<(u32, String), Branch>),
    Nodes(BinaryHeap<Reverse<Rank>>),
}

/// Chooses a node for each unbound task of the group, as long as suitable nodes are left, and updates the load of the nodes.
pub(super) fn place(
    table: &mut NodeTable,
    members: &[usize],
    view: &State,
    group: &Group<'_>,
    full: &[&NetworkId],
    now: UnixTime,
) -> Vec<usize> {
    table.count_service(view, group);
    let failing = table.failing(view, group.service_id, now);
    let mut root = Branch::of(table, members, &group.spread, &failing);
    std::iter::from_fn(|| root.take(table, group, full, &failing)).take(group.unbound.len()).collect()
}

fn rank(table: &NodeTable, at: usize, failing: &[usize]) -> Reverse<Rank> {
    Reverse(table.rank(at, failing.binary_search(&at).is_ok()))
}

impl Branch {
    fn of(table: &NodeTable, nodes: &[usize], spread: &[String], failing: &[usize]) -> Self {
        let Some((label, rest)) = spread.split_first() else {
            return Self::Nodes(nodes.iter().map(|at| rank(table, *at, failing)).collect());
        };
        let mut values: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for &at in nodes {
            values.entry(spread_value(table.node(at), label)).or_default().push(at);
        }
        let branch = |(value, nodes): (&str, Vec<usize>)| {
            let tasks = nodes.iter().map(|at| table.of_service(*at)).sum();
            ((tasks, value.to_owned()), Self::of(table, &nodes, rest, failing))
        };
        Self::Branches(values.into_iter().map(branch).collect())
    }

    /// Chooses a node in the branch with the fewest tasks of the service.
    fn take(
        &mut self,
        table: &mut NodeTable,
        group: &Group<'_>,
        full: &[&NetworkId],
        failing: &[usize],
    ) -> Option<usize> {
        match self {
            Self::Nodes(nodes) => {
                let at = next_ranked(nodes, table, group, full)?;
                table.occupy(at, group);
                nodes.push(rank(table, at, failing));
                Some(at)
            }
            Self::Branches(branches) => loop {
                let ((tasks, value), mut branch) = branches.pop_first()?;
                if let Some(at) = branch.take(table, group, full, failing) {
                    branches.insert((tasks + 1, value), branch);
                    return Some(at);
                }
            },
        }
    }
}
