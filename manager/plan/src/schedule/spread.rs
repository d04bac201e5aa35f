//! Placement preferences: spreads the tasks of a service evenly over the values of node labels.

use std::collections::BTreeMap;

use skep_proto::id::NetworkId;
use skep_proto::time::UnixTime;
use skep_state::State;

use super::group::Group;
use super::table::NodeTable;
use crate::constraint::spread_value;

/// The nodes with the same value of a label. The next preference divides them further.
struct Branch {
    /// Number of tasks of the service on these nodes.
    tasks: u32,
    /// None of these nodes is suitable.
    full: bool,
    children: Children,
}

enum Children {
    Branches(BTreeMap<String, Branch>),
    Nodes(Vec<usize>),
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
    let bad = table.ranked(&table.failing(view, group.service_id, now));
    let mut root = build(table, members.to_vec(), &group.spread);
    std::iter::from_fn(|| root.take(table, group, full, &bad)).take(group.unbound.len()).collect()
}

fn build(table: &NodeTable, nodes: Vec<usize>, spread: &[String]) -> Branch {
    let tasks = nodes.iter().map(|at| table.of_service(*at)).sum();
    let children = match spread.split_first() {
        None => Children::Nodes(nodes),
        Some((label, rest)) => {
            let mut values: BTreeMap<String, Vec<usize>> = BTreeMap::new();
            for at in nodes {
                values.entry(spread_value(table.node(at), label).to_owned()).or_default().push(at);
            }
            Children::Branches(values.into_iter().map(|(value, nodes)| (value, build(table, nodes, rest))).collect())
        }
    };
    Branch { tasks, full: false, children }
}

impl Branch {
    /// Chooses a node in the branch with the fewest tasks of the service.
    fn take(
        &mut self,
        table: &mut NodeTable,
        group: &Group<'_>,
        full: &[&NetworkId],
        bad: &BTreeMap<usize, bool>,
    ) -> Option<usize> {
        let taken = match &mut self.children {
            Children::Nodes(nodes) => {
                let rank = |at: usize| table.rank(at, bad.get(&at).copied().unwrap_or(false));
                let best = nodes
                    .iter()
                    .copied()
                    .filter(|at| table.refusal(*at, group, full).is_none())
                    .min_by_key(|at| rank(*at));
                if let Some(at) = best {
                    table.occupy(at, group);
                }
                best
            }
            Children::Branches(branches) => loop {
                let emptiest =
                    branches.iter_mut().filter(|(_, b)| !b.full).min_by_key(|(value, b)| (b.tasks, (*value).clone()));
                let Some((_, branch)) = emptiest else { break None };
                if let Some(at) = branch.take(table, group, full, bad) {
                    break Some(at);
                }
            },
        };
        match taken {
            Some(_) => self.tasks += 1,
            None => self.full = true,
        }
        taken
    }
}
