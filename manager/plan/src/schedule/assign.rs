//! Assigns the tasks of a group to nodes, or stores why they wait.

use std::sync::Arc;

use skep_domain::round::draft::Draft;
use skep_domain::volumes::written;
use skep_proto::id::{NetworkId, NodeId};
use skep_proto::v1::{Service, Task, TaskSpec, TaskState, Wait};
use skep_state::State;

use super::candidates::Candidates;
use super::explain;
use super::group::Group;

impl Candidates {
    /// The index of a node in the table, if a task of the group can start there now.
    pub(super) fn index_if_suitable(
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
    pub(super) fn why_unsuitable(
        &self,
        view: &State,
        group: &Group<'_>,
        full: &[&NetworkId],
        task: &Task,
        node_id: &NodeId,
    ) -> String {
        let node = self.table.index_of(node_id);
        explain::bound(view, &self.table, node, group, full, task, predecessor(view, task, node_id))
    }

    pub(super) fn place_group(&mut self, draft: &mut Draft<'_>, view: &State, group: &Group<'_>, full: &[&NetworkId]) {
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
        // A one-off task runs beside the other users of its data.
        let is_one_off = view.service(group.service_id).is_some_and(|service| service.one_off().is_some());
        let needs_data_alone = group.has_data && !is_one_off;
        for (task, node) in group.unbound.iter().zip(&chosen) {
            let node = self.table.id(*node);
            // A node that has not reported a new volume yet does not bind tasks, but may already write to it.
            if needs_data_alone && let Some(writer) = former_writer(view, task, node) {
                explain::block(draft, task, Wait::Node, &explain::stopping(view, writer));
                continue;
            }
            match group.has_data || group.max_replicas != 0 || task.is_prepared() {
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

/// A task on the node whose end the new one has to wait for, because both could write to one volume.
fn predecessor<'a>(view: &'a State, task: &Task, node_id: &NodeId) -> Option<&'a Arc<Task>> {
    earlier_in_slot(view, task, node_id).or_else(|| former_writer(view, task, node_id))
}

/// A stopping task that writes to the same data, although its service no longer uses that data or its slot was removed
/// by a scale-down to one replica. Removals and deployments do not wait for a node that is down, so it may return with
/// such a task.
fn former_writer<'a>(view: &'a State, task: &Task, node_id: &NodeId) -> Option<&'a Arc<Task>> {
    let own = view.spec_of(task).filter(|spec| written(spec.container()).next().is_some())?;
    let shares =
        |spec: &TaskSpec| written(spec.container()).any(|volume| written(own.container()).any(|own| own == volume));
    let keeps_data = |service: Arc<Service>, other: &Task| {
        let is_surplus =
            service.id == task.service_id && service.spec().replicas() == Some(1) && other.slot != task.slot;
        !service.removing && !service.is_yielding() && !is_surplus && shares(service.spec().task())
    };
    view.tasks_of_node(node_id).filter(|other| other.occupies_node() && !other.in_service()).find(|other| {
        view.spec_of(other).is_some_and(|spec| shares(&spec))
            && !view.service(other.service_id()).is_some_and(|service| keeps_data(service, other))
    })
}

/// A prepared task is placed beside the one that it replaces.
fn earlier_in_slot<'a>(view: &'a State, task: &Task, node_id: &NodeId) -> Option<&'a Arc<Task>> {
    let in_same_slot = |other: &&Arc<Task>| {
        other.id != task.id
            && other.slot == task.slot
            && other.service_id == task.service_id
            && other.occupies_node()
            && !(task.is_prepared() && other.id == task.replaces().task_id)
    };
    match task.slot {
        0 => view.tasks_of_node(node_id).find(in_same_slot),
        slot => view
            .tasks_of_slot(task.service_id(), slot)
            .filter(|other| other.node_id() == Some(node_id))
            .find(in_same_slot),
    }
}

/// Message in the status of an assigned task.
const ASSIGNED: &str = "scheduler assigned task to node";
