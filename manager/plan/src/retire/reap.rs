//! Removes ended tasks that exceed the history limit or belong to removed slots, nodes or services. Completes the
//! removal of services and networks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_domain::defaults;
use skep_domain::nodes::is_lost;
use skep_domain::round::dirty::{Dirty, DirtyServices};
use skep_domain::round::draft::Draft;
use skep_domain::round::slot_key::{OwnedSlotKey, SlotKey, SlotSet};
use skep_proto::id::{OwnedServiceId, ServiceId};
use skep_proto::v1::{Service, Task, TaskState, service_spec};
use skep_state::State;

/// What this step keeps from round to round.
#[derive(Debug, Default)]
pub(crate) struct DirtyHistory {
    pub(crate) services: DirtyServices,
    /// For services with a slot whose number exceeds their replicas. Only these can have too many slots.
    occupancy: BTreeMap<OwnedServiceId, Occupancy>,
}

/// The slots of a service. The vacant ones are removed when enough are filled.
#[derive(Debug, Default)]
struct Occupancy {
    filled: SlotSet,
    vacant: BTreeSet<OwnedSlotKey>,
}

/// Removes ended tasks of all dirty services, and completes removals.
pub(crate) fn run(draft: &mut Draft<'_>, dirty: &mut DirtyHistory) {
    let view = draft.state.clone();
    let history = defaults::task_history(&view);
    let has_ended_tasks = |id: &ServiceId| view.task_totals(id).ended > 0;
    let has_work = |id: &ServiceId| {
        has_ended_tasks(id)
            || dirty.occupancy.contains_key(id)
            || view.service(id).is_some_and(|service| service.removing)
    };
    for (id, part) in dirty.services.take(&view, has_work) {
        let (last, before) = (dirty.occupancy.remove(&id), draft.activity());
        match view.service(&id) {
            None => {
                let ended = view.tasks_of_service(&id).filter(|task| task.observed().is_terminal());
                ended.for_each(|task| draft.remove(task.id()));
            }
            Some(service) if service.removing => complete_removal(draft, &view, &service, &part),
            Some(_) if last.is_none() && !has_ended_tasks(&id) => {}
            Some(service) if replicas(&service).is_some_and(|replicas| view.has_slot_above(&id, replicas)) => {
                dirty.occupancy.insert(id.clone(), reap_with_surplus(draft, &view, &service, last, part.clone()));
            }
            Some(service) => reap_slots(draft, &view, &service, &part, history),
        }
        if draft.activity() != before {
            dirty.services.keep(id, part);
        }
    }
    // The state refuses to remove a network on which a task or a service has an address.
    for network in view.networks().filter(|network| network.removing) {
        draft.remove(network.id());
    }
}

/// Removes a service when none of its tasks can run any more. A task on a node that is down remains with its addresses
/// until the node reports its end or is removed.
fn complete_removal(draft: &mut Draft<'_>, view: &State, service: &Service, part: &Dirty) {
    part.tasks(view, service)
        .iter()
        .filter(|task| task.observed().is_terminal())
        .for_each(|task| draft.remove(task.id()));
    let is_given_up = |task: &Task| task.desired_state() > TaskState::Running && is_lost(view, task);
    if view.tasks_of_service(service.id()).all(|task| task.observed().is_terminal() || is_given_up(task)) {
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

/// Removes ended tasks of a replicated service that may have too many slots.
fn reap_with_surplus(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Service,
    last: Option<Occupancy>,
    part: Dirty,
) -> Occupancy {
    let (mut filled, part) = match (last, part) {
        (Some(Occupancy { mut filled, vacant }), Dirty::Slots(keys)) => {
            keys.iter().for_each(|key| _ = filled.remove(key));
            (filled, Dirty::Slots(&keys | &vacant))
        }
        _ => (SlotSet::default(), Dirty::Service),
    };
    let slots = by_slot(part.tasks(view, service).into_iter());
    let keys = |are_filled| slots.iter().filter(move |(_, tasks)| is_filled(tasks) == are_filled).map(|(key, _)| *key);
    filled.add(keys(true));
    let (is_complete, history) = (Some(filled.len()) >= replicas(service), defaults::task_history(view));
    slots.values().for_each(|tasks| reap(draft, tasks, history, is_complete && !is_filled(tasks)));
    Occupancy { filled, vacant: keys(false).map(Into::into).collect() }
}

/// Removes ended tasks in a part of any other service. In a job with a schedule, a run that has not ended keeps the
/// newest task of each slot, because it would do its work again otherwise.
fn reap_slots(draft: &mut Draft<'_>, view: &State, service: &Service, part: &Dirty, history: usize) {
    let tasks = part.tasks(view, service);
    let running: BTreeSet<u64> = service.runs().running().map(|run| run.number).collect();
    for number in &running {
        let slots = by_slot(tasks.iter().copied().filter(|task| task.run == *number));
        slots.values().for_each(|tasks| reap(draft, tasks, history, false));
    }
    let others = by_slot(tasks.into_iter().filter(|task| !running.contains(&task.run)));
    others.iter().for_each(|(slot, tasks)| reap(draft, tasks, history, is_removed(view, *slot)));
}

/// The number of slots of a replicated service.
fn replicas(service: &Service) -> Option<u64> {
    match service.spec().mode {
        Some(service_spec::Mode::Replicated(replicated)) => Some(replicated.replicas),
        _ => None,
    }
}

fn is_removed(view: &State, slot: SlotKey<'_>) -> bool {
    matches!(slot, SlotKey::Node(node) if view.node(node).is_none())
}

/// Removes the ended tasks of a slot that exceed the limit, or all of them if the slot itself was removed.
fn reap(draft: &mut Draft<'_>, tasks: &[&Arc<Task>], limit: usize, slot_removed: bool) {
    let limit = if slot_removed { 0 } else { limit };
    // The state of the slot follows from its newest task, and from the one to which it returns if that is withdrawn.
    let is_needed = |task: &Task| {
        let newest = tasks.iter().find(|other| !other.withdrawn || other.deregistered_version == 0);
        let last = tasks.iter().find(|other| !other.withdrawn && !other.is_prepared());
        !slot_removed && newest.into_iter().chain(last).any(|other| other.id == task.id)
    };
    // A successor that never had a node is no history.
    let ended = tasks.iter().filter(|task| task.observed().is_terminal());
    let (unused, ended): (Vec<&&Arc<Task>>, Vec<_>) = ended.partition(|task| task.withdrawn && task.node_id.is_empty());
    for task in ended.into_iter().skip(limit).filter(|task| !is_needed(task)).chain(unused) {
        draft.remove(task.id());
    }
}

/// Whether a slot has a task in service, or its newest task ended by itself. `tasks`: the newest first.
fn is_filled(tasks: &[&Arc<Task>]) -> bool {
    tasks.iter().any(|task| task.in_service())
        || tasks.iter().find(|task| !task.withdrawn).is_some_and(|task| task.deregistered_version == 0)
}
