//! Creates and stops the tasks of each service, so that the number of tasks is as specified.
//!
//! Tasks leave nodes that are drained or no longer match the constraints. Tasks of lost nodes are replaced if they can run
//! elsewhere. Tasks that ended are replaced according to the restart policy.
//!
//! A task that was told to stop has a `drain_version`; a task that ended by itself has none. Each round derives the state of
//! every slot from its tasks.

pub(crate) mod canonical;
pub(crate) mod cron;
pub(crate) mod handover;
pub(crate) mod job;
mod reconcile;
pub(crate) mod restart;
pub mod runs;
pub(crate) mod slots;
pub mod update;
pub(crate) mod update_config;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::v1::{Service, Task, service_spec};
use skep_state::State;

use crate::constraint::Class;
use crate::orchestrate::reconcile::{
    awaits_end, leave_unsuitable_nodes, reconcile_node, reconcile_nodes, update_state,
};
use crate::orchestrate::slots::{Ids, Slot, SlotState, Slots, back_off, create_task};
use crate::retire::drain::stop;
use crate::round::dirty::{Dirty, DirtyServices, Outcome};
use crate::round::draft::Draft;
use crate::round::slot_key::{OwnedSlotKey, SlotKey, tasks_in};
pub use canonical::{canonical, replaces_tasks, same_meaning};
pub use update::{is_held_back, tasks_to_replace};

/// Maximum number of tasks that one round creates for a service. The next round creates more, so that a large service does
/// not delay the others.
const NEW_TASKS_PER_ROUND: u64 = 5_000;
/// A round that has created this many tasks for each node, and the minimum in all, leaves further large services to the next one.
/// That limits its time and memory. The more tasks a node gets at once, the fewer messages they cost.
const ROUND_TASKS_PER_NODE: usize = 6;
const MIN_ROUND_TASKS: usize = 20_000;
/// A service that lacks no more tasks than this never waits for large ones.
const FEW_TASKS: u64 = 20;

/// Reconciles all dirty services.
pub(crate) fn run(draft: &mut Draft<'_>, services: &mut DirtyServices, ids: &mut Ids<'_>) {
    let view = draft.state.clone();
    for (id, mut part) in services.take(&view, |_| true) {
        let Some(service) = view.service(&id) else {
            services.mark_clean(id, part, Outcome::default());
            continue;
        };
        let before = draft.activity();
        let mut coupled = false;
        if service.removing {
            for task in view.tasks_of_service(service.id()).filter(|t| !t.observed().is_terminal()) {
                stop(draft, task, "its service is removed");
            }
        } else if service.is_yielding() {
            handover::run(draft, &view, &service);
            (part, coupled) = (Dirty::Service, true);
        } else if service.is_job()
            || !matches!(&part, Dirty::Slots(slots) if reconcile_slots(draft, &view, &service, slots, ids))
        {
            part = Dirty::Service;
            coupled = !reconcile_service(draft, &view, &service, ids);
        }
        services.mark_clean(id, part, Outcome { pending: draft.activity() != before, coupled });
    }
}

fn class_of(service: &Service) -> Class {
    Class::of(service.spec().task().placement())
}

/// Reconciles some slots of a service whose slots are independent. Returns false if they no longer are: the caller has to
/// reconcile the whole service.
fn reconcile_slots(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Arc<Service>,
    dirty: &BTreeSet<OwnedSlotKey>,
    ids: &mut Ids<'_>,
) -> bool {
    let class = class_of(service);
    let global = service.is_global();
    let tasks: Vec<&Arc<Task>> = dirty.iter().flat_map(|slot| tasks_in(view, service, slot)).collect();
    let mut slots = slots::group(&tasks);
    for slot in slots.values_mut() {
        leave_unsuitable_nodes(draft, view, service, &class, slot);
        update_state(draft, view, service, slot);
    }
    for key in dirty.iter().filter(|_| global) {
        // A node that has joined or changed may lack its task.
        if let OwnedSlotKey::Node(node) = key {
            slots.entry(SlotKey::Node(node)).or_insert_with(|| Slot::empty(SlotKey::Node(node)));
        }
    }
    // A new task takes the lowest free number. That is the one of a lost task, unless the numbers have gaps.
    let empty = slots.values().filter(|slot| slot.state == SlotState::Empty).count() as u64;
    let refills = matches!(service.spec().mode, Some(service_spec::Mode::Replicated(it))
        if empty <= FEW_TASKS && !view.has_slot_above(service.id(), it.replicas));
    let independent = |slot: &Slot<'_>| {
        (refills && slot.lost && slot.state == SlotState::Empty)
            || slot.is_steady()
            || matches!(slot.state, SlotState::Restart { .. })
            || (global && slot.live.is_empty())
    };
    if slots.len() != dirty.len() || !slots.values().all(independent) || update::is_due(view, service, &slots) {
        return false;
    }
    for slot in slots.values_mut() {
        match (slot.key, slot.state) {
            (SlotKey::Node(node), _) => {
                if let Some(node) = view.node(node) {
                    reconcile_node(draft, service, &class, &node, slot, ids);
                }
            }
            (SlotKey::Number(_), SlotState::Restart { not_before }) => {
                create_task(draft, service, slot, Some(not_before), ids);
            }
            (SlotKey::Number(_), _) => {}
        }
    }
    for slot in slots.values_mut().filter(|slot| refills && slot.state == SlotState::Empty) {
        create_task(draft, service, slot, None, ids);
    }
    true
}

/// Reconciles a whole service. Returns whether its slots are now independent: a change of one slot then affects that slot
/// only.
fn reconcile_service(draft: &mut Draft<'_>, view: &State, service: &Arc<Service>, ids: &mut Ids<'_>) -> bool {
    let class = class_of(service);
    if let Some(schedule) = &view.settings(service).schedule {
        runs::reconcile(draft, view, service, schedule, &class, ids);
        return false;
    }
    if service.runs.is_some() {
        runs::forget(draft, service);
        return false;
    }
    let mut tasks: Vec<&Arc<Task>> = view.tasks_of_service(service.id()).collect();
    if service.is_job() {
        let earlier = job::stop_outdated(draft, service, &mut tasks);
        // Two versions of a migration must not work at the same time.
        if awaits_end(draft, view, service, &earlier) {
            return false;
        }
    }
    if service.has_run {
        return false;
    }
    let mut slots = slots::group(&tasks);
    for slot in slots.values_mut() {
        leave_unsuitable_nodes(draft, view, service, &class, slot);
        update_state(draft, view, service, slot);
    }
    match service.spec().mode {
        Some(service_spec::Mode::GlobalJob(_)) => {
            reconcile_nodes(draft, view, service, &class, &mut slots, ids);
            return false;
        }
        Some(service_spec::Mode::ReplicatedJob(spec)) => {
            job::run(draft, service, spec, &mut slots, ids);
            return false;
        }
        Some(service_spec::Mode::Global(_)) => reconcile_nodes(draft, view, service, &class, &mut slots, ids),
        Some(service_spec::Mode::Replicated(replicated)) => {
            scale(draft, service, replicated.replicas, &mut slots, ids);
        }
        None => {}
    }
    update::run(draft, service, &mut slots, ids);
    !update::is_updating(service)
        && match service.spec().mode {
            Some(service_spec::Mode::Global(_)) => slots.values().all(|s| s.is_steady() || s.state == SlotState::Empty),
            Some(service_spec::Mode::Replicated(replicated)) => {
                slots.len() as u64 == replicated.replicas && slots.values().all(Slot::is_steady)
            }
            _ => false,
        }
}

/// Whether this round may create many more tasks. Nodes that get tasks faster than the managers store their reports would wait
/// beyond their deadlines, open new sessions, and report everything again.
fn has_room_for_many(draft: &Draft<'_>) -> bool {
    let limit = MIN_ROUND_TASKS.max(draft.state.node_count() * ROUND_TASKS_PER_NODE);
    draft.created_tasks() < limit && draft.unreported_tasks() <= limit as u64 / 2
}

/// Brings a replicated service to `replicas` slots.
fn scale(draft: &mut Draft<'_>, service: &Service, replicas: u64, slots: &mut Slots<'_>, ids: &mut Ids<'_>) {
    let filled = |slots: &Slots<'_>| slots.values().filter(|s| s.is_filled()).count() as u64;
    let surplus = filled(slots).saturating_sub(replicas);
    for key in slots::to_remove(&draft.state, service, slots, surplus) {
        if let Some(slot) = slots.get_mut(&key) {
            for task in slot.live.drain(..).chain(slot.newest.filter(|n| n.observed().is_terminal())) {
                stop(draft, task, "its service was scaled down");
            }
            slot.state = SlotState::Removed;
        }
    }
    // The parallelism of updates also limits how many tasks run beside their successors.
    let moving = slots.values().filter(|slot| slot.leaving && !slot.stops_first && slot.live.len() > 1).count() as u64;
    let mut room = match update_config::config_of(service, false).parallelism {
        0 => u64::MAX,
        limit => limit.saturating_sub(moving),
    };
    for slot in slots.values_mut() {
        match slot.state {
            SlotState::Restart { not_before } => create_task(draft, service, slot, Some(not_before), ids),
            SlotState::Live if slot.leaving && slot.live.len() == 1 && (room > 0 || slot.stops_first) => {
                room -= u64::from(!slot.stops_first);
                let not_before = back_off(draft, service, slot);
                create_task(draft, service, slot, not_before, ids);
            }
            _ => {}
        }
    }
    let mut missing = replicas.saturating_sub(filled(slots)).min(NEW_TASKS_PER_ROUND);
    if missing > FEW_TASKS && !has_room_for_many(draft) {
        return draft.look_again();
    }
    let mut number = 0;
    while missing > 0 {
        number += 1;
        let slot = slots.entry(SlotKey::Number(number)).or_insert_with(|| Slot::empty(SlotKey::Number(number)));
        match slot.state {
            SlotState::Empty => create_task(draft, service, slot, None, ids),
            SlotState::Stopping => slot.refill = true,
            SlotState::Removed | SlotState::Live | SlotState::Done | SlotState::Restart { .. } => continue,
        }
        missing -= 1;
    }
}
