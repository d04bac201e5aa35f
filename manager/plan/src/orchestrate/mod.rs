//! Creates and stops the tasks of each service, so that the number of tasks is as specified.
//!
//! Tasks leave nodes that are drained or no longer match the constraints. Tasks of lost nodes are replaced if they can run
//! elsewhere. Tasks that ended are replaced according to the restart policy.
//!
//! A task that was told to stop has a `drain_version`; a task that ended by itself has none. Each round derives the state of
//! every slot from its tasks.

pub(crate) mod cron;
pub(crate) mod job;
pub(crate) mod restart;
pub mod runs;
pub(crate) mod slots;
pub mod update;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::v1::{Availability, Node, NodeState, Service, Task, TaskChange, TaskState, UpdateState, service_spec};
use skep_state::State;

use crate::constraint::Class;
use crate::defaults;
use crate::dirty::{Dirty, DirtyServices, Outcome, SlotId};
use crate::draft::Draft;
use crate::drain::stop;
use crate::nodes::{is_lost, is_tied, node_state};
use crate::orchestrate::slots::{Ids, Slot, SlotKey, SlotState, Slots, back_off, create_task};

/// Maximum number of tasks that one round creates for a service. The next round creates more, so that a large service does
/// not delay the others.
const NEW_TASKS_PER_ROUND: u64 = 5_000;

/// Reconciles all dirty services.
pub(crate) fn run(draft: &mut Draft<'_>, services: &mut DirtyServices, ids: &mut Ids<'_>) {
    let view = draft.state.clone();
    for (id, mut part) in services.take(&view) {
        let Some(service) = view.service(&id) else {
            services.mark_clean(id, part, Outcome::default());
            continue;
        };
        let before = draft.activity();
        let mut coupled = false;
        if service.removing {
            for task in view.tasks_of_service(&service.id).filter(|t| !t.observed().is_terminal()) {
                stop(draft, task);
            }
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
    dirty: &BTreeSet<SlotId>,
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
    let independent = |slot: &Slot<'_>| {
        slot.is_steady() || matches!(slot.state, SlotState::Restart { .. }) || (global && slot.live.is_empty())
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
            (SlotKey::Number(_), SlotState::Restart { not_before_ns }) => {
                create_task(draft, service, slot, not_before_ns, ids);
            }
            (SlotKey::Number(_), _) => {}
        }
    }
    true
}

/// The tasks in one slot of a service.
pub(crate) fn tasks_in<'a>(view: &'a State, service: &Service, (number, node): &SlotId) -> Vec<&'a Arc<Task>> {
    match number {
        0 => view.tasks_of_node(node).filter(|t| t.service_id == service.id && t.slot == 0).collect(),
        number => view.tasks_of_slot(&service.id, *number).collect(),
    }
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
    let mut tasks: Vec<&Arc<Task>> = view.tasks_of_service(&service.id).collect();
    if service.is_job() {
        job::stop_outdated(draft, service, &mut tasks);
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
    let updating = matches!(service.update_status().state(), UpdateState::Updating | UpdateState::RollbackStarted);
    !updating
        && match service.spec().mode {
            Some(service_spec::Mode::Global(_)) => slots.values().all(|s| s.is_steady() || s.state == SlotState::Empty),
            Some(service_spec::Mode::Replicated(replicated)) => {
                slots.len() as u64 == replicated.replicas && slots.values().all(Slot::is_steady)
            }
            _ => false,
        }
}

/// Stops tasks whose node is lost, drained or no longer matches the constraints, and those that move to spread the service again.
///
/// If its node is lost, a task that can only run on that node is kept, because its container may still run. With the update
/// order start-first, a task on a reachable node is stopped only when its successor runs.
pub(crate) fn leave_unsuitable_nodes<'a>(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Service,
    class: &Class,
    slot: &mut Slot<'a>,
) {
    let start_first = update::moves_start_first(service);
    let is_unplaced = |task: &&Arc<Task>| task.observed() == TaskState::Pending && !task.status().error.is_empty();
    let has_no_other_node = slot.live.last().is_some_and(is_unplaced);
    let mut kept = Vec::with_capacity(slot.live.len());
    for task in std::mem::take(&mut slot.live) {
        let node = view.node(&task.node_id);
        let moves = service.moving.contains(&task.id);
        let leaves = moves || node.as_ref().is_some_and(|n| is_unsuitable(n, class));
        let waits = node.is_some() && !leaves && !service.is_job() && is_tied(view, task);
        if is_lost(view, task) && !waits {
            stop(draft, task);
            slot.lost = true;
        } else if leaves {
            let global = matches!(slot.key, SlotKey::Node(_));
            let by_node = !has_no_other_node && node.as_ref().is_some_and(|node| drains_start_first(node, service));
            if (start_first || moves || by_node) && !global && task.observed() == TaskState::Running {
                slot.leaving = true;
                kept.push(task);
            } else {
                stop(draft, task);
                slot.stopping.push(task);
            }
        } else {
            kept.push(task);
        }
    }
    slot.live = kept;
}

/// Whether the node is drained start-first, and two tasks of a slot of the service may run at the same time.
fn drains_start_first(node: &Node, service: &Service) -> bool {
    let container = service.spec().task().container();
    node.spec().availability() == Availability::Drain
        && node.spec().drains_start_first()
        && !service.is_job()
        && service.attached_container().is_none()
        && !container.stays_on_node()
        && container.exclusive_mounts().next().is_none()
}

/// Whether tasks of the class have to leave the node.
fn is_unsuitable(node: &Node, class: &Class) -> bool {
    node.spec().availability() == Availability::Drain || class.check(node).is_err()
}

/// Stops surplus tasks of a slot and determines its state.
pub(crate) fn update_state(draft: &mut Draft<'_>, view: &State, service: &Service, slot: &mut Slot<'_>) {
    for task in slot.ended.iter().filter(|t| t.desired_state() <= TaskState::Running) {
        let shutdown = TaskState::Shutdown.into();
        draft.change_task(TaskChange { id: task.id.clone(), desired_state: Some(shutdown), ..TaskChange::default() });
    }
    // Once the newest of several tasks runs, the others are stopped.
    if slot.live.len() > 1 && slot.live.last().is_some_and(|newest| newest.is_ready()) {
        let newest = slot.live.pop();
        for older in std::mem::take(&mut slot.live) {
            stop(draft, older);
            slot.stopping.push(older);
        }
        slot.live.extend(newest);
        slot.leaving = false;
    }
    slot.state = state_of(draft, view, service, slot);
}

fn state_of(draft: &mut Draft<'_>, view: &State, service: &Service, slot: &Slot<'_>) -> SlotState {
    if !slot.live.is_empty() {
        return SlotState::Live;
    }
    // The next task of a slot starts after the last one has ended, or after a timeout.
    let timeout = slots::STOP_TIMEOUT.saturating_add(defaults::stop_grace_ns(service));
    for task in slot.stopping.iter().filter(|t| !is_lost(view, t)) {
        let since = if task.drain_version == 0 { draft.now_ns } else { task.drain_ns };
        if draft.now_ns < since.saturating_add(timeout) {
            draft.wake_at(since.saturating_add(timeout));
            return SlotState::Stopping;
        }
    }
    match slot.newest {
        // The restart policy applies to tasks that ended by themselves, not to tasks of lost nodes.
        Some(newest) if newest.drain_version == 0 && newest.observed().is_terminal() && !slot.lost => {
            match restart::delay_if_allowed(service.spec().task().restart(), newest) {
                Some(delay) => SlotState::Restart { not_before_ns: draft.now_ns.saturating_add(delay) },
                None => SlotState::Done,
            }
        }
        _ => SlotState::Empty,
    }
}

/// Brings a replicated service to `replicas` slots.
fn scale(draft: &mut Draft<'_>, service: &Service, replicas: u64, slots: &mut Slots<'_>, ids: &mut Ids<'_>) {
    let filled = |slots: &Slots<'_>| slots.values().filter(|s| s.is_filled()).count() as u64;
    let surplus = filled(slots).saturating_sub(replicas);
    for key in slots::to_remove(slots, surplus) {
        if let Some(slot) = slots.get_mut(&key) {
            for task in slot.live.drain(..).chain(slot.newest.filter(|n| n.observed().is_terminal())) {
                stop(draft, task);
            }
            slot.state = SlotState::Removed;
        }
    }
    // The parallelism of updates also limits how many tasks move at the same time.
    let moving = slots.values().filter(|slot| slot.leaving && slot.live.len() > 1).count() as u64;
    let mut room = match update::config_of(service, false).parallelism {
        0 => u64::MAX,
        limit => limit.saturating_sub(moving),
    };
    for slot in slots.values_mut() {
        match slot.state {
            SlotState::Restart { not_before_ns } => create_task(draft, service, slot, not_before_ns, ids),
            SlotState::Live if slot.leaving && slot.live.len() == 1 && room > 0 => {
                room -= 1;
                let not_before_ns = back_off(draft, service, slot);
                create_task(draft, service, slot, not_before_ns, ids);
            }
            _ => {}
        }
    }
    let mut missing = replicas.saturating_sub(filled(slots)).min(NEW_TASKS_PER_ROUND);
    let mut number = 0;
    while missing > 0 {
        number += 1;
        let slot = slots.entry(SlotKey::Number(number)).or_insert_with(|| Slot::empty(SlotKey::Number(number)));
        match slot.state {
            SlotState::Empty => create_task(draft, service, slot, 0, ids),
            SlotState::Stopping => slot.refill = true,
            SlotState::Removed | SlotState::Live | SlotState::Done | SlotState::Restart { .. } => continue,
        }
        missing -= 1;
    }
}

/// Brings a global service to one task on each suitable node.
pub(crate) fn reconcile_nodes<'a>(
    draft: &mut Draft<'_>,
    view: &'a State,
    service: &Service,
    class: &Class,
    slots: &mut Slots<'a>,
    ids: &mut Ids<'_>,
) {
    for node in view.nodes().filter(|node| is_suitable(node, class)) {
        let key = SlotKey::Node(node.id.as_str());
        let slot = slots.entry(key).or_insert_with(|| Slot::empty(key));
        reconcile_node(draft, service, class, node, slot, ids);
    }
}

/// Whether a global service should have a task on the node.
pub(crate) fn is_suitable(node: &Node, class: &Class) -> bool {
    node_state(node) == NodeState::Ready && !is_unsuitable(node, class)
}

/// Creates the task of a global service on one node if it is missing.
fn reconcile_node(
    draft: &mut Draft<'_>,
    service: &Service,
    class: &Class,
    node: &Node,
    slot: &mut Slot<'_>,
    ids: &mut Ids<'_>,
) {
    let active = node.spec().availability() == Availability::Active;
    match slot.state {
        _ if !is_suitable(node, class) => {}
        SlotState::Empty if active => create_task(draft, service, slot, 0, ids),
        SlotState::Restart { not_before_ns } if active => create_task(draft, service, slot, not_before_ns, ids),
        SlotState::Stopping => slot.refill = true,
        _ => {}
    }
}
