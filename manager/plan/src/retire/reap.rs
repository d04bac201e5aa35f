//! Removes ended tasks that exceed the history limit or belong to removed slots, nodes or services. Completes the removal of
//! services and networks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::ServiceId;
use skep_proto::v1::{Service, Task, TaskState, service_spec};
use skep_state::State;

use crate::defaults;
use crate::nodes::is_lost;
use crate::round::dirty::{Dirty, DirtyServices, Outcome};
use crate::round::draft::Draft;
use crate::round::slot_key::{OwnedSlotKey, SlotKey, tasks_in};

/// Removes ended tasks of all dirty services, and completes removals.
pub(crate) fn run(draft: &mut Draft<'_>, services: &mut DirtyServices) {
    let view = draft.state.clone();
    let history = defaults::task_history(&view);
    let has_ended_tasks = |id: &ServiceId| view.task_totals(id).ended > 0;
    let has_work = |id: &ServiceId| has_ended_tasks(id) || view.service(id).is_some_and(|service| service.removing);
    for (id, mut part) in services.take(&view, has_work) {
        let before = draft.activity();
        let mut coupled = false;
        match view.service(&id) {
            None => {
                let ended = view.tasks_of_service(&id).filter(|t| t.observed().is_terminal());
                ended.for_each(|task| draft.remove(task.id()));
            }
            Some(service) if service.removing => complete_removal(draft, &view, &service),
            Some(_) if !has_ended_tasks(&id) => {}
            Some(service) => {
                if !matches!(&part, Dirty::Slots(slots) if reap_slots(draft, &view, &service, slots, history)) {
                    part = Dirty::Service;
                    coupled = !reap_service(draft, &view, &service, history);
                }
            }
        }
        services.mark_clean(id, part, Outcome { pending: draft.activity() != before, coupled });
    }
    // The state refuses to remove a network on which a task or a service has an address.
    for network in view.networks().filter(|n| n.removing) {
        draft.remove(network.id());
    }
}

/// Removes a service when none of its tasks can run any more. A task on a node that is down remains with its addresses until
/// the node reports its end or is removed.
fn complete_removal(draft: &mut Draft<'_>, view: &State, service: &Service) {
    let mut stopped = true;
    for task in view.tasks_of_service(service.id()) {
        if task.observed().is_terminal() {
            draft.remove(task.id());
        } else {
            stopped &= task.desired_state() > TaskState::Running && is_lost(view, task);
        }
    }
    if stopped {
        draft.remove(service.id());
    }
}

/// Tasks by slot, the newest first.
fn by_slot<'a>(tasks: impl Iterator<Item = &'a Arc<Task>>) -> BTreeMap<SlotKey<'a>, Vec<&'a Arc<Task>>> {
    let mut slots: BTreeMap<SlotKey<'_>, Vec<&Arc<Task>>> = BTreeMap::new();
    for task in tasks {
        slots.entry(SlotKey::of(task)).or_default().push(task);
    }
    for tasks in slots.values_mut() {
        tasks.sort_by(|a, b| (b.meta().created_ns, &b.id).cmp(&(a.meta().created_ns, &a.id)));
    }
    slots
}

/// Removes ended tasks of a service. Returns whether its slots are independent. They are not if a slot is empty, because it
/// may have to be removed when another one is filled.
fn reap_service(draft: &mut Draft<'_>, view: &State, service: &Service, history: usize) -> bool {
    if service.runs.is_some() {
        reap_runs(draft, view, service, history);
        return false;
    }
    let slots = by_slot(view.tasks_of_service(service.id()));
    let filled = slots.values().filter(|tasks| is_filled(tasks)).count();
    let replicas = replicas(service);
    let complete = replicas.is_some_and(|replicas| filled as u64 >= replicas);
    for (slot, tasks) in &slots {
        let removed = (complete && !is_filled(tasks)) || is_removed(view, *slot);
        reap(draft, tasks, history, removed);
    }
    replicas.is_none() || filled == slots.len()
}

/// Removes ended tasks of a job with a schedule. A run that has not ended keeps the newest task of each slot, because it would do its
/// work again otherwise.
fn reap_runs(draft: &mut Draft<'_>, view: &State, service: &Service, history: usize) {
    let running: BTreeSet<u64> = service.runs().running().map(|run| run.number).collect();
    for number in &running {
        let slots = by_slot(view.tasks_of_service(service.id()).filter(|task| task.run == *number));
        slots.values().for_each(|tasks| reap(draft, tasks, history, false));
    }
    let ended = by_slot(view.tasks_of_service(service.id()).filter(|task| !running.contains(&task.run)));
    ended.iter().for_each(|(slot, tasks)| reap(draft, tasks, history, is_removed(view, *slot)));
}

/// The number of slots of a replicated service.
fn replicas(service: &Service) -> Option<u64> {
    match service.spec().mode {
        Some(service_spec::Mode::Replicated(replicated)) => Some(replicated.replicas),
        _ => None,
    }
}

/// Removes ended tasks in some slots of a service whose slots are independent. Returns false if they no longer are.
fn reap_slots(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Service,
    dirty: &BTreeSet<OwnedSlotKey>,
    history: usize,
) -> bool {
    let slots = by_slot(dirty.iter().flat_map(|slot| tasks_in(view, service, slot)));
    if replicas(service).is_some() && !slots.values().all(|tasks| is_filled(tasks)) {
        return false;
    }
    for (slot, tasks) in &slots {
        reap(draft, tasks, history, is_removed(view, *slot));
    }
    true
}

fn is_removed(view: &State, slot: SlotKey<'_>) -> bool {
    matches!(slot, SlotKey::Node(node) if view.node(node).is_none())
}

/// Removes the ended tasks of a slot that exceed the limit, or all of them if the slot itself was removed.
fn reap(draft: &mut Draft<'_>, tasks: &[&Arc<Task>], limit: usize, slot_removed: bool) {
    let limit = if slot_removed { 0 } else { limit };
    // The newest task is always kept, because the state of the slot follows from it.
    let newest = usize::from(!slot_removed);
    let ended = tasks.iter().enumerate().filter(|(_, t)| t.observed().is_terminal());
    for (_, task) in ended.skip(limit).filter(|(at, _)| *at >= newest) {
        draft.remove(task.id());
    }
}

/// Whether a slot has a task in service, or its newest task ended by itself. `tasks`: the newest first.
fn is_filled(tasks: &[&Arc<Task>]) -> bool {
    tasks.iter().any(|t| t.in_service()) || tasks.first().is_some_and(|t| t.drain_version == 0)
}
