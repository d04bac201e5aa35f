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
mod forecast;
mod group;
mod parked;
mod place;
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
use crate::round::dirty::since;
use crate::round::draft::Draft;
use crate::volumes::Mounters;
use candidates::Candidates;
pub(crate) use forecast::{opens_soon, why_no_node};
use group::{Group, groups};
use parked::{ParkedTasks, Trigger};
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

/// The tasks that it places or refuses stay due, because the managers' log may refuse these decisions.
fn place_due(draft: &mut Draft<'_>, parked: &mut ParkedTasks, nodes: &mut Candidates, pools: &mut Pools) {
    let view = &draft.state.clone();
    let mounters = &Mounters::new(view);
    Triage { view, mounters, parked, nodes, pools }.run(draft);
    let mut groups = groups(view, parked.due_tasks(view));
    // Room that a task has left is for the next one in its slot, and not for waiting tasks of other services.
    groups.sort_by_cached_key(|group| {
        let follows = |task: &Arc<Task>| {
            task.replaces.is_some() && !task.is_held() && matches!(task.wait(), Wait::None | Wait::Move)
        };
        (!group.tasks().any(follows), !data::returns_to_data(view, mounters, group))
    });
    for group in groups {
        let full = group.full_networks(view, pools);
        nodes.table.select_service(&draft.state, group.service_id);
        let first = group.tasks().next();
        let yielding = first.and_then(|task| nodes.table.yielding_room(view, task, &group, &full));
        yielding.iter().for_each(|old| nodes.table.vacate(view, old));
        match group.has_data {
            true => nodes.place_with_data(draft, view, mounters, group, &full),
            false => nodes.place_group(draft, view, &group, &full),
        }
        if let Some(old) = yielding {
            nodes.table.restore(view, &old, first.and_then(|task| draft.state.task(task.id())).as_deref());
        }
    }
}

impl Candidates {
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
            match group.has_data || group.max_replicas != 0 || task.is_held() {
                true => draft.assign(task, node, &status),
                false => draft.assign_last(task, node, &status),
            }
        }
        if chosen.len() < group.unbound.len() {
            let why = self.refusals(group, full).message(explain::counts_nodes(view, group.service_id, chosen.len()));
            group.unbound[chosen.len()..].iter().for_each(|task| explain::block(draft, task, Wait::Node, &why));
        }
    }
}

/// An earlier task of the same slot that may still run on the node. The new task has to wait for its end, because two
/// tasks must not write to one volume. A held task is placed beside the one that it replaces.
fn predecessor<'a>(view: &'a State, task: &Task, node_id: &NodeId) -> Option<&'a Arc<Task>> {
    let in_same_slot = |other: &&Arc<Task>| {
        other.id != task.id
            && other.slot == task.slot
            && other.service_id == task.service_id
            && other.occupies_node()
            && !(task.is_held() && other.id == task.replaces().task_id)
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
