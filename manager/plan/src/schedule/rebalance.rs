//! Chooses tasks that should relocate, so that services are spread as if all their tasks were placed now.
//!
//! The scheduler places the successors of these tasks. The nodes that are chosen here predict its choice, with the same
//! order of criteria.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use skep_domain::constraint::spread_value;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Relocation, Task};
use skep_state::State;

use super::group::{Group, group_of};
use super::table::NodeTable;
use super::vacancies::booked_table;

/// Maximum number of tasks that one request relocates because of the load of nodes. The search for each looks at all
/// nodes.
const MAX_RELOCATIONS_FOR_LOAD: usize = 1000;

/// The load of all nodes after the relocations so far.
struct NodeLoads<'v> {
    view: &'v State,
    table: NodeTable,
    /// The number of tasks that leave each node. Their resources stay in use until their successors run.
    leaving: Vec<u32>,
}

/// The tasks of one service after the relocations so far.
struct ServiceSpread<'v> {
    group: Group<'v>,
    /// The nodes that satisfy its constraints.
    nodes: Vec<usize>,
    /// The nodes on which it fails repeatedly.
    failing: Vec<usize>,
    /// The number of its tasks on each node.
    counts: BTreeMap<usize, usize>,
    /// The tasks on each node that do not relocate yet, by slot.
    staying: BTreeMap<usize, Vec<&'v Arc<Task>>>,
    relocations: Vec<Relocation>,
}

/// The relocations after which the numbers of a service's tasks differ by one at most: between the values of the first
/// placement preference, then between those of the next one, and at last between nodes. `tasks`: its tasks, one for
/// each slot.
pub(crate) fn relocations<'v>(view: &'v State, tasks: &[&'v Arc<Task>], now: UnixTime) -> Vec<Relocation> {
    NodeLoads::of(view).spread(tasks, now).map(|service| service.relocations).unwrap_or_default()
}

/// The [`relocations`] of each service, and further ones that even out the numbers of all tasks on the nodes.
pub(crate) fn relocations_of_all<'v>(
    view: &'v State,
    services: &[Vec<&'v Arc<Task>>],
    now: UnixTime,
) -> Vec<Vec<Relocation>> {
    let mut loads = NodeLoads::of(view);
    let mut services: Vec<Option<ServiceSpread<'v>>> = services.iter().map(|tasks| loads.spread(tasks, now)).collect();
    // For each node, the services of which a task may still leave it.
    let mut relocatable: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (index, service) in services.iter().enumerate().rev() {
        for at in service.iter().flat_map(|service| service.staying.keys()) {
            relocatable.entry(*at).or_default().push(index);
        }
    }
    let mut relocated = 0;
    while relocated < MAX_RELOCATIONS_FOR_LOAD
        && let Some(from) = relocatable.keys().copied().max_by_key(|at| (loads.load(*at), Reverse(*at)))
        && let Some(candidates) = relocatable.get_mut(&from)
    {
        let Some(service) = candidates.last().and_then(|index| services[*index].as_mut()) else {
            relocatable.remove(&from);
            continue;
        };
        if loads.relieve(service, from) {
            relocated += 1;
        } else {
            candidates.pop();
        }
    }
    services.into_iter().map(|service| service.map(|service| service.relocations).unwrap_or_default()).collect()
}

impl<'v> NodeLoads<'v> {
    fn of(view: &'v State) -> Self {
        let table = booked_table(view, &[]);
        Self { view, leaving: vec![0; table.len()], table }
    }

    fn load(&self, at: usize) -> u32 {
        self.table.load(at).saturating_sub(self.leaving[at])
    }

    /// Spreads the tasks of one service. `None`: it has no task.
    fn spread(&mut self, tasks: &[&'v Arc<Task>], now: UnixTime) -> Option<ServiceSpread<'v>> {
        let group = group_of(self.view, tasks.first()?)?;
        self.table.select_service(self.view, group.service_id);
        let mut staying: BTreeMap<usize, Vec<&'v Arc<Task>>> = BTreeMap::new();
        for task in tasks {
            if let Some(at) = self.table.index_of_task(task) {
                staying.entry(at).or_default().push(task);
            }
        }
        staying.values_mut().for_each(|tasks| tasks.sort_by_key(|task| task.slot));
        let mut service = ServiceSpread {
            nodes: (0..self.table.len()).filter(|at| group.class.check(self.table.node(*at)).is_ok()).collect(),
            failing: self.table.failing(self.view, group.service_id, now).into_iter().collect(),
            counts: staying.iter().map(|(at, tasks)| (*at, tasks.len())).collect(),
            staying,
            relocations: Vec::new(),
            group,
        };
        while let Some((from, to)) = self.next_relocation(&service, &service.nodes, &service.group.spread) {
            if !self.relocate(&mut service, from, to) {
                break;
            }
        }
        Some(service)
    }

    /// The nodes between which the next task relocates, if the numbers of the service's tasks differ by more than one.
    fn next_relocation(
        &self,
        service: &ServiceSpread<'_>,
        nodes: &[usize],
        preferences: &[String],
    ) -> Option<(usize, usize)> {
        let branches = self.branches(nodes, preferences.first());
        let fullest = branches.iter().max_by_key(|nodes| service.sum(nodes))?;
        let from = *fullest.iter().max_by_key(|at| (service.count(**at), self.load(**at)))?;
        let to = self.destination(service, nodes, preferences)?;
        let emptiest = branches.iter().find(|nodes| nodes.contains(&to))?;
        if service.sum(fullest) > service.sum(emptiest) + 1 {
            return Some((from, to));
        }
        let (_, rest) = preferences.split_first()?;
        branches.iter().find_map(|nodes| self.next_relocation(service, nodes, rest))
    }

    /// Relocates a task of the service away from a node, if the scheduler would place its successor on a node with at
    /// least two tasks less. The service stays spread, because that is the scheduler's first criterion.
    fn relieve(&mut self, service: &mut ServiceSpread<'v>, from: usize) -> bool {
        let count = service.count(from);
        self.table.select_service(self.view, service.group.service_id);
        service.counts.insert(from, count.saturating_sub(1));
        let to = self.destination(service, &service.nodes, &service.group.spread);
        service.counts.insert(from, count);
        to.is_some_and(|to| self.load(from) > self.load(to) + 1 && self.relocate(service, from, to))
    }

    /// The one of these nodes on which the scheduler would place another task of the service.
    fn destination(&self, service: &ServiceSpread<'_>, nodes: &[usize], preferences: &[String]) -> Option<usize> {
        let can_take =
            |at: &usize| !service.failing.contains(at) && self.table.refusal(*at, &service.group, &[]).is_none();
        let Some((label, rest)) = preferences.split_first() else {
            return nodes.iter().copied().filter(can_take).min_by_key(|at| (service.count(*at), self.load(*at)));
        };
        let open = self.branches(nodes, Some(label)).into_iter().filter(|nodes| nodes.iter().any(can_take));
        self.destination(service, &open.min_by_key(|nodes| service.sum(nodes))?, rest)
    }

    /// Groups nodes by their value of a label. Without a label, each node is a group.
    fn branches(&self, nodes: &[usize], label: Option<&String>) -> Vec<Vec<usize>> {
        let mut branches: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for at in nodes {
            let node = self.table.node(*at);
            branches.entry(label.map_or(node.id.as_str(), |label| spread_value(node, label))).or_default().push(*at);
        }
        branches.into_values().collect()
    }

    /// Returns false if all tasks of the service on the node relocate already.
    fn relocate(&mut self, service: &mut ServiceSpread<'v>, from: usize, to: usize) -> bool {
        let Some(task) = service.staying.get_mut(&from).and_then(Vec::pop) else { return false };
        self.table.occupy(to, &service.group);
        self.leaving[from] += 1;
        *service.counts.entry(from).or_insert(1) -= 1;
        *service.counts.entry(to).or_default() += 1;
        service.relocations.push(Relocation {
            task_id: task.id.clone(),
            slot: task.slot,
            from_node_id: task.node_id.clone(),
            to_node_id: self.table.node(to).id.clone(),
        });
        true
    }
}

impl ServiceSpread<'_> {
    fn count(&self, at: usize) -> usize {
        self.counts.get(&at).copied().unwrap_or(0)
    }

    fn sum(&self, nodes: &[usize]) -> usize {
        nodes.iter().map(|at| self.count(*at)).sum()
    }
}
