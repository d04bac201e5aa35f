//! Assigns pending tasks to nodes.
//!
//! Tasks with the same specification are placed together, as a group. Constraints and platforms form a *class*, for
//! which the suitable nodes are computed once. The scheduler prefers nodes without faults on which the service does not
//! fail repeatedly, then those with the fewest tasks of the service, then those with the fewest tasks, then the
//! smallest id.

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

use std::sync::Arc;

use skep_proto::id::{NetworkId, NodeId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Task, TaskState, Wait};
use skep_state::{Baseline, State};

use crate::allocate::Pools;
use crate::images::requests;
use crate::orchestrate::update::is_updating;
use crate::retire::drain::stop;
use crate::round::dirty::since;
use crate::round::draft::Draft;
use crate::volumes::Mounters;
pub(crate) use candidates::Candidates;
use group::{Group, groups};
use parked::{ParkedTasks, Trigger};
pub(crate) use places::{PlaceInputs, Places, may_suit};
pub(crate) use rebalance::{moves, moves_of_all};
pub(crate) use vacancies::{NoVacancy, Vacancies};
use waiting::Triage;

/// What the scheduler keeps from round to round.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    last: Option<Baseline>,
    parked: ParkedTasks,
    nodes: Candidates,
}

impl Scheduler {
    /// Assigns all pending tasks for which a node is available.
    pub(crate) fn run(&mut self, draft: &mut Draft<'_>, pools: &mut Pools) {
        if draft.state.pending_tasks().next().is_none() {
            (self.last, self.parked) = Default::default();
            return;
        }
        if draft.postpones_placement {
            return;
        }
        if self.wake(&draft.state, draft.now, pools) {
            place_due(draft, &mut self.parked, &mut self.nodes, pools);
        }
        self.parked.next_time(draft.now).into_iter().for_each(|at| draft.wake_at(at));
    }

    /// Frees the tasks of a service. The next round reads those that are pending then.
    pub(crate) fn forget_tasks_of(&mut self, id: &ServiceId) {
        if let Some(last) = &mut self.last {
            last.forget_tasks_of(id);
            self.parked.wake_service(id);
        }
    }

    /// Wakes the tasks that the changes since the last round concern. Returns whether this round may have something to
    /// do.
    fn wake(&mut self, view: &State, now: UnixTime, pools: &mut Pools) -> bool {
        let Some(difference) = since(&mut self.last, view) else {
            self.parked = ParkedTasks::with_due(view.services_with_pending_tasks());
            return true;
        };
        self.parked.wake_range(view, Trigger::NextRound..=Trigger::Time(now));
        if !difference.affects_placement() {
            return !self.parked.due_tasks(view).is_empty();
        }
        self.parked.wake_changed(view, &difference);
        for id in difference.address_pools() {
            let trigger = Trigger::FullNetwork(id.to_owned());
            if self.parked.awaits(&trigger) && !pools.has_free(view, id) {
                self.parked.wake(view, &trigger);
            }
        }
        true
    }
}

/// Assigns the pending tasks of a service and those of all updates, which get their nodes first. Tasks that wait for a
/// move hold their capacity. The other tasks that wait do not change the result, and may be very many.
pub(crate) fn run_for_update(draft: &mut Draft<'_>, service_id: &ServiceId, nodes: &mut Candidates, pools: &mut Pools) {
    let state = &draft.state;
    let of_moves =
        state.moving_volumes().flat_map(|volume| &volume.services).filter_map(|name| state.service_named(name));
    let services = state.updating_services().chain(of_moves).map(|service| service.id());
    let mut parked = ParkedTasks::with_due(services.chain([service_id]));
    place_due(draft, &mut parked, nodes, pools);
}

/// The tasks that it places or refuses stay due, because the managers' log may refuse these decisions.
fn place_due(draft: &mut Draft<'_>, parked: &mut ParkedTasks, nodes: &mut Candidates, pools: &mut Pools) {
    let view = &draft.state.clone();
    let mounters = &Mounters::new(view);
    Triage { view, mounters, parked, nodes, pools }.run(draft);
    let mut groups = groups(view, parked.due_tasks(view));
    groups.sort_by_cached_key(|group| {
        let restarts = group.tasks().any(|task| task.not_before_ns != 0 && !is_refused(task));
        (!has_successors(view, group), !data::returns_to_data(view, mounters, group), !restarts)
    });
    for mut group in groups {
        let full = group.full_networks(view, pools);
        nodes.table.select_service(view, group.service_id);
        match group.has_data {
            true => nodes.place_with_data(draft, view, mounters, group, &full),
            false => {
                nodes.bind_successors(view, &mut group, &full);
                nodes.place_group(draft, view, &group, &full);
            }
        }
    }
}

/// Whether the scheduler has found no node for a task.
pub(crate) fn is_refused(task: &Task) -> bool {
    task.observed() == TaskState::Pending && task.is_blocked()
}

/// Whether an update has just created tasks of the group. These are placed first: their predecessors were stopped to
/// make room for them, and not for waiting tasks of other services.
fn has_successors(view: &State, group: &Group<'_>) -> bool {
    view.service(group.service_id).is_some_and(|service| is_updating(&service))
        && group.tasks().any(|task| !is_refused(task))
}

impl Candidates {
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
                None => {
                    explain::block(draft, task, Wait::Node, &self.why_unsuitable(view, group, full, task, bound_to))
                }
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
            let why = self.refusals(group, full).message(explain::counts_nodes(view, group.service_id, chosen.len()));
            let has_older_tasks = view.crowded_slots(group.service_id).next().is_some();
            for task in &group.unbound[chosen.len()..] {
                explain::block(draft, task, Wait::Node, &why);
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

/// An earlier task of the same slot that may still run on the node. The new task has to wait for its end, because two
/// tasks must not write to one volume.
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
