//! Assigns pending tasks to nodes.
//!
//! Tasks with the same specification are placed together, as a group. Constraints and platforms form a *class*, for which the
//! suitable nodes are computed once. The scheduler prefers nodes without faults on which the service does not fail repeatedly,
//! then those with the fewest tasks of the service, then those with the fewest tasks, then the smallest id.

mod candidates;
mod column;
mod data;
mod explain;
mod group;
mod parked;
mod place;
mod places;
mod rebalance;
mod spread;
mod table;
mod vacancies;
mod waiting;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use skep_proto::id::{NetworkId, NodeId, OwnedServiceId, ServiceId};
use skep_proto::v1::{Task, TaskChange, TaskState, TaskStatus};
use skep_state::State;

use crate::allocate::Pools;
use crate::images::requests;
use crate::orchestrate::update::is_updating;
use crate::retire::drain::stop;
use crate::round::draft::Draft;
use crate::volumes::Mounters;
pub(crate) use candidates::Candidates;
use group::{Group, group_of};
pub(crate) use places::{Places, depends_on_data, may_suit};
pub(crate) use rebalance::{moves, moves_of_all};
pub(crate) use vacancies::{NoVacancy, Vacancies};
pub(crate) use waiting::WaitingServices;
use waiting::{Attempt, Wait};

/// Assigns all pending tasks for which a node is available.
pub(crate) fn run(draft: &mut Draft<'_>, waiting: &mut WaitingServices, pools: &mut Pools) {
    let (view, nodes) = (&draft.state, &mut draft.candidates);
    let due = waiting.take(view, |service_id| {
        let first = view.pending_tasks_of(service_id).next()?;
        let group = Group { unbound: vec![first], ..group_of(view, first)? };
        let full = group.full_networks(view, pools);
        nodes.table.refresh(view);
        nodes.table.select_service(view, service_id);
        nodes.refuses_as_before(view, &group, &full).then(|| Wait::of(view, &group, &full))
    });
    if !due.is_empty() {
        place_services(draft, &due, waiting, pools);
    }
}

/// Assigns the pending tasks of a service and those of all updates, which get their nodes first. The other tasks that wait do not
/// change the result, and may be very many.
pub(crate) fn run_for_update(draft: &mut Draft<'_>, service_id: &ServiceId, pools: &mut Pools) {
    let services = draft.state.updating_services().map(|service| service.id()).chain([service_id]);
    let due = services.map(|id| (id.to_owned(), Attempt::All)).collect();
    place_services(draft, &due, &mut WaitingServices::default(), pools);
}

fn place_services(
    draft: &mut Draft<'_>,
    due: &BTreeMap<OwnedServiceId, Attempt>,
    waiting: &mut WaitingServices,
    pools: &mut Pools,
) {
    let view = draft.state.clone();
    let (groups, delayed) = pending(draft, &view, due, waiting);
    if groups.is_empty() {
        return;
    }
    let mut nodes = std::mem::take(&mut draft.candidates);
    nodes.table.refresh(&view);
    let mut groups: Vec<Group<'_>> = groups.into_values().collect();
    let mounters = Mounters::new(&view);
    groups.iter_mut().for_each(|group| waiting.parked.park(&view, &mounters, &mut nodes, group));
    groups.retain(|group| !group.bound.is_empty() || !group.unbound.is_empty());
    nodes.hold_for_moves(&view, &mounters);
    nodes.hold_for_restarts(&view, &mounters, &delayed);
    groups.sort_by_cached_key(|group| (!has_successors(&view, group), !data::returns_to_data(&view, &mounters, group)));
    for mut group in groups {
        let full = group.full_networks(&view, pools);
        let (service_id, wait, before) = (group.service_id, Wait::of(&view, &group, &full), draft.activity());
        nodes.table.select_service(&view, service_id);
        if due.get(service_id) == Some(&Attempt::First) {
            if nodes.refuses_as_before(&view, &group, &full) {
                waiting.set(service_id, wait);
                continue;
            }
            group.unbound = view.pending_tasks_of(service_id).collect();
        }
        match group.has_data {
            true => nodes.place_with_data(draft, &view, &mounters, group, &full),
            false => {
                nodes.bind_successors(&view, &mut group, &full);
                nodes.place_group(draft, &view, &group, &full);
            }
        }
        waiting.set(service_id, if draft.activity() == before { wait } else { Wait::NextRound });
    }
    let awaited = waiting.needs();
    if nodes.refusals.len() > awaited.len() + candidates::MAX_INDEXES {
        nodes.refusals.retain(|needs, _| awaited.contains(needs));
    }
    draft.candidates = nodes;
}

/// Whether the scheduler has found no node for a task.
pub(crate) fn is_refused(task: &Task) -> bool {
    task.observed() == TaskState::Pending && !task.status().error.is_empty()
}

/// Whether an update has just created tasks of the group. These are placed first: their predecessors were stopped to make room
/// for them, and not for waiting tasks of other services.
fn has_successors(view: &State, group: &Group<'_>) -> bool {
    let mut tasks = group.unbound.iter().copied().chain(group.bound.iter().map(|(task, _)| *task));
    view.service(group.service_id).is_some_and(|service| is_updating(&service)) && tasks.any(|task| !is_refused(task))
}

/// What the tasks of a group have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey<'a> {
    service_id: &'a ServiceId,
    spec_version: u64,
    /// Allocated ports differ between the tasks of one specification.
    host_ports: Vec<u32>,
}

/// The groups of tasks that may start now, and the delayed tasks. Requests another round when the next task may start.
fn pending<'a>(
    draft: &mut Draft<'_>,
    view: &'a State,
    due: &'a BTreeMap<OwnedServiceId, Attempt>,
    waiting: &mut WaitingServices,
) -> (BTreeMap<GroupKey<'a>, Group<'a>>, Vec<&'a Arc<Task>>) {
    let mut delayed = Vec::new();
    let mut groups: BTreeMap<GroupKey<'_>, Group<'_>> = BTreeMap::new();
    let tasks = due.iter().flat_map(|(id, attempt)| match attempt {
        Attempt::First => view.pending_tasks_of(id).take(1).collect(),
        Attempt::All => waiting.parked.unparked(view, id),
    });
    for task in tasks.collect::<Vec<_>>() {
        if task.not_before() > draft.now {
            draft.wake_at(task.not_before());
            delayed.push(task);
            waiting.set(task.service_id(), Wait::NextRound);
            continue;
        }
        let host_ports = task.host_ports.iter().map(|port| port.published_port).collect();
        let key = GroupKey { service_id: task.service_id(), spec_version: task.spec_version, host_ports };
        let group = match groups.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => match group_of(view, task) {
                Some(group) => entry.insert(group),
                None => continue,
            },
        };
        match task.node_id() {
            Some(node) => group.bound.push((task, node.to_owned())),
            None => group.unbound.push(task),
        }
    }
    (groups, delayed)
}

impl Candidates {
    /// Whether no node is suitable for the unbound tasks of a group, for the reason that they show already.
    fn refuses_as_before(&mut self, view: &State, group: &Group<'_>, full: &[&NetworkId]) -> bool {
        let tasks = view.pending_tasks_of(group.service_id).take(explain::MAX_TASKS_WITH_COUNTS + 1).count();
        let refusals = self.refusals(group, full);
        let message = explain::no_suitable_node(&refusals.message(tasks));
        !refusals.has_suitable_node() && group.unbound.iter().all(|task| task.status().message == message)
    }

    /// Binds the next tasks of an update to the nodes that have got their images for them, if these still have room.
    fn bind_successors(&mut self, view: &State, group: &mut Group<'_>, full: &[&NetworkId]) {
        let Some(service) = view.service(group.service_id).filter(|service| service.preparation.is_some()) else {
            return;
        };
        let chosen = requests::chosen_nodes(view, &service);
        for task in std::mem::take(&mut group.unbound) {
            let is_suitable = |id: &&NodeId| self.index_if_suitable(view, group, full, task, id).is_some();
            match chosen.get(&task.slot).copied().filter(is_suitable) {
                Some(node) => group.bound.push((task, node.to_owned())),
                None => group.unbound.push(task),
            }
        }
    }

    /// The index of a node in the table, if a task of the group can start there now.
    fn index_if_suitable(
        &self,
        view: &State,
        group: &Group<'_>,
        full: &[&NetworkId],
        task: &Task,
        node_id: &NodeId,
    ) -> Option<usize> {
        let fits =
            |at: usize| self.table.refusal(at, group, full).is_none() && group.class.check(self.table.node(at)).is_ok();
        self.table.index_of(node_id).filter(|at| fits(*at) && predecessor(view, task, node_id).is_none())
    }

    /// The message for users if [`Self::index_if_suitable`] refuses a node.
    fn why_unsuitable(
        &self,
        view: &State,
        group: &Group<'_>,
        full: &[&NetworkId],
        task: &Task,
        node_id: &NodeId,
    ) -> String {
        explain::bound(&self.table, self.table.index_of(node_id), group, full, task, predecessor(view, task, node_id))
    }

    fn place_group(&mut self, draft: &mut Draft<'_>, view: &State, group: &Group<'_>, full: &[&NetworkId]) {
        for (task, bound_to) in &group.bound {
            match self.index_if_suitable(view, group, full, task, bound_to) {
                Some(node) => {
                    self.table.occupy(node, group);
                    draft.assign(task, bound_to, &draft.status(TaskState::Assigned, ASSIGNED));
                }
                None => set_reason(draft, task, &self.why_unsuitable(view, group, full, task, bound_to)),
            }
        }
        if group.unbound.is_empty() {
            return;
        }
        let mut failing = self.table.failing(view, group.service_id, draft.now);
        let chosen = self.choose_nodes(group, full, &failing);
        failing.retain(|at| !chosen.contains(at) && self.table.refusal(*at, group, full).is_none());
        failing.sort_by_key(|at| self.table.position(*at));
        let message = match explain::avoided(&self.table, &failing) {
            Some(avoided) => format!("{ASSIGNED}; {avoided}"),
            None => ASSIGNED.to_owned(),
        };
        let status = Arc::new(draft.status(TaskState::Assigned, &message));
        for (task, node) in group.unbound.iter().zip(&chosen) {
            let node = self.table.id(*node);
            match group.has_data {
                true => draft.assign(task, node, &status),
                false => draft.assign_last(task, node, &status),
            }
        }
        if chosen.len() < group.unbound.len() {
            let why = self.refusals(group, full).message(group.unbound.len() - chosen.len());
            let has_older_tasks = view.crowded_slots(group.service_id).next().is_some();
            for task in &group.unbound[chosen.len()..] {
                set_reason(draft, task, &why);
                if has_older_tasks {
                    self.make_way(draft, view, group, full, task);
                }
            }
        }
    }

    /// Stops the old task of a start-first update if only that task keeps its pending successor off its node. The
    /// update would wait for ever otherwise. A lack of resources does not count, because resources may become free.
    fn make_way(&self, draft: &mut Draft<'_>, view: &State, group: &Group<'_>, full: &[&NetworkId], task: &Task) {
        let older = |other: &&Arc<Task>| {
            other.id != task.id && other.run == task.run && other.in_service() && other.occupies_node()
        };
        for old in view.tasks_of_slot(group.service_id, task.slot).filter(older) {
            if self.table.is_in_the_way(view, old, group, full) {
                stop(draft, old, "it keeps its successor off its node");
            }
        }
    }
}

/// An earlier task of the same slot that may still run on the node. The new task has to wait for its end, because two tasks
/// must not write to one volume.
fn predecessor<'a>(view: &'a State, task: &Task, node_id: &NodeId) -> Option<&'a Arc<Task>> {
    let in_same_slot = |other: &&Arc<Task>| {
        other.id != task.id && other.slot == task.slot && other.service_id == task.service_id && other.occupies_node()
    };
    match task.slot {
        0 => view.tasks_of_node(node_id).find(in_same_slot),
        slot => {
            view.tasks_of_slot(task.service_id(), slot).filter(|it| it.node_id() == Some(node_id)).find(in_same_slot)
        }
    }
}

/// Message in the status of an assigned task.
const ASSIGNED: &str = "scheduler assigned task to node";

/// Sets the message in the status of a task that waits for a node.
fn set_reason(draft: &mut Draft<'_>, task: &Task, why: &str) {
    let message = explain::no_suitable_node(why);
    if task.status().message == message {
        return;
    }
    let status = TaskStatus { error: message.clone(), ..draft.status(TaskState::Pending, &message) };
    draft.change_task(TaskChange { id: task.id.clone(), status: Some(status), ..TaskChange::default() });
}
