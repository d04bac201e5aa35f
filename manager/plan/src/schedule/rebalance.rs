//! Chooses tasks that should move, so that a service is spread as if all its tasks were placed now.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, Task, TaskMove};
use skep_state::State;

use super::group::{Group, group_of};
use super::table::NodeTable;
use crate::constraint::spread_value;

/// The nodes of a service with the number of its tasks on each.
struct Load<'a, 'v> {
    table: NodeTable<'v>,
    group: &'a Group<'v>,
    /// By index of the node.
    tasks: Vec<u32>,
    /// Nodes that can take another task.
    free: Vec<bool>,
}

/// The moves after which the numbers of tasks differ by one at most: between the values of the first placement preference, then
/// between those of the next one, and at last between nodes. `tasks`: the tasks of the service, one for each slot.
pub(crate) fn moves(view: &State, service: &Service, tasks: &[&Arc<Task>], now: UnixTime) -> Vec<TaskMove> {
    let Some(group) = tasks.first().and_then(|task| group_of(view, task)) else { return Vec::new() };
    let mut table = NodeTable::of(view);
    table.count_service(view, &group, now);
    let nodes: Vec<usize> = (0..table.len()).filter(|at| group.class.check(table.node(*at)).is_ok()).collect();
    let failing = table.failing(view, service.id(), now);
    let mut on_node: BTreeMap<usize, Vec<&Arc<Task>>> = BTreeMap::new();
    for task in tasks {
        if let Some(at) = table.index_of_task(task) {
            on_node.entry(at).or_default().push(task);
        }
    }
    on_node.values_mut().for_each(|tasks| tasks.sort_by_key(|task| task.slot));
    let counts = (0..table.len()).map(|at| table.of_service(at)).collect();
    let free = (0..table.len()).map(|at| nodes.contains(&at) && !failing.contains(&at)).collect();
    let mut load = Load { table, group: &group, tasks: counts, free };
    let mut moves = Vec::new();
    while moves.len() < tasks.len()
        && let Some((from, to)) = load.next(&nodes, &group.spread)
        && let Some(task) = on_node.get_mut(&from).and_then(Vec::pop)
    {
        load.table.occupy(to, load.group);
        load.tasks[from] -= 1;
        load.tasks[to] += 1;
        moves.push(TaskMove {
            task_id: task.id.clone(),
            slot: task.slot,
            from_node_id: task.node_id.clone(),
            to_node_id: load.table.node(to).id.clone(),
        });
    }
    moves
}

impl Load<'_, '_> {
    fn can_take(&self, at: usize) -> bool {
        self.free[at] && self.table.refusal(at, self.group, &[]).is_none()
    }

    fn sum(&self, nodes: &[usize]) -> u32 {
        nodes.iter().map(|at| self.tasks[*at]).sum()
    }

    /// The nodes between which the next task moves, if the numbers of tasks differ by more than one.
    fn next(&self, nodes: &[usize], spread: &[String]) -> Option<(usize, usize)> {
        let mut branches: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for at in nodes {
            let node = self.table.node(*at);
            let value = spread.first().map_or(node.id.as_str(), |label| spread_value(node, label));
            branches.entry(value).or_default().push(*at);
        }
        let fullest = branches.values().max_by_key(|nodes| self.sum(nodes))?;
        let can_take = |nodes: &&Vec<usize>| nodes.iter().any(|at| self.can_take(*at));
        let emptiest = branches.values().filter(can_take).min_by_key(|nodes| self.sum(nodes))?;
        if self.sum(fullest) > self.sum(emptiest) + 1 {
            let from = fullest.iter().max_by_key(|at| self.tasks[**at])?;
            let to = emptiest.iter().filter(|at| self.can_take(**at));
            let to = to.min_by_key(|at| (self.tasks[**at], self.table.load(**at)))?;
            return Some((*from, *to));
        }
        let (_, rest) = spread.split_first()?;
        branches.values().find_map(|nodes| self.next(nodes, rest))
    }
}
