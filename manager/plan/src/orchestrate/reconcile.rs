//! Steps that services and the runs of jobs have in common: they bring the tasks of one slot in line with its node.

use std::sync::Arc;

use skep_proto::time::UnixTime;
use skep_proto::v1::{Availability, Node, NodeState, Service, Task, TaskChange, TaskState};
use skep_state::State;

use crate::constraint::Class;
use crate::defaults;
use crate::facts::is_stuck;
use crate::nodes::{is_lost, is_tied, node_state};
use crate::orchestrate::slots::{self, Ids, Slot, SlotState, Slots, create_task};
use crate::orchestrate::{restart, update, update_config};
use crate::retire::drain::{self, stop};
use crate::round::dirty::Dirty;
use crate::round::draft::Draft;
use crate::round::slot_key::{OwnedSlotKey, SlotKey};
use crate::schedule::is_refused;

/// Groups tasks by slot, stops those that have to, and determines the state of each slot.
pub(crate) fn read_slots<'a>(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Service,
    class: &Class,
    tasks: &[&'a Arc<Task>],
) -> Slots<'a> {
    let mut slots = slots::group(tasks);
    for slot in slots.values_mut() {
        let (before, live) = (draft.activity(), slot.live.len());
        leave_unsuitable_nodes(draft, view, service, class, slot);
        update_state(draft, view, service, slot);
        slot.was_idle = draft.activity() == before && live <= 1 && live == slot.live.len();
    }
    slots
}

/// Stops tasks whose node is lost, can't start them, is drained or no longer matches the constraints, and those that
/// move to spread the service again.
///
/// If its node is lost, a task that can only run on that node is kept, because its container may still run. With the
/// update order start-first, a task on a reachable node is stopped only when its successor runs. With stop-first, it is
/// stopped when its successor is prepared on another node, which has the image then.
fn leave_unsuitable_nodes<'a>(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Service,
    class: &Class,
    slot: &mut Slot<'a>,
) {
    let start_first = update_config::moves_start_first(service);
    let has_no_other_node = slot.live.last().is_some_and(|task| task.is_blocked());
    let mut kept = Vec::with_capacity(slot.live.len());
    let mut frees_addresses = false;
    for task in std::mem::take(&mut slot.live) {
        let node = view.node_of(task);
        let moves = service.moving.contains(&task.id);
        let is_for_update = |node: &Node| {
            node.spec().availability() != Availability::Drain && update::is_displaced(view, service, class, task)
        };
        let leaves = moves || node.as_ref().is_some_and(|n| is_unsuitable(n, class) && !is_for_update(n));
        let waits = || node.is_some() && !leaves && !service.is_job() && is_tied(view, task);
        let is_node_up = node.as_ref().is_some_and(|node| node_state(node) != NodeState::Down);
        if task.node_id().is_some() && !is_node_up && !waits() {
            stop(draft, task, "its node is down");
            slot.lost = true;
        } else if is_stuck(view, service, task) {
            stop(draft, task, "its node can't start tasks");
        } else if leaves {
            let serves = matches!(slot.key, SlotKey::Number(_)) && task.observed() == TaskState::Running;
            let may_overlap = !has_no_other_node && allows_two_tasks(service);
            let starts_first = start_first || moves || (may_overlap && node.as_deref().is_some_and(drains_start_first));
            if serves && (starts_first || may_overlap) {
                (slot.leaving, slot.stops_first) = (true, !starts_first);
                kept.push(task);
            } else {
                stop(
                    draft,
                    task,
                    if moves {
                        "its service is spread again"
                    } else {
                        "its node is drained, or violates its constraints"
                    },
                );
                slot.stopping.push(task);
                frees_addresses = true;
            }
        } else if let Some(reason) = outdated_wait(service, task, draft.now) {
            stop(draft, task, reason);
            slot.stopping.push(task);
        } else if frees_addresses && task.observed() == TaskState::New {
            // Only a task that is created after the end of its predecessor gets that task's addresses.
            stop(draft, task, "it needs the addresses of its predecessor");
        } else {
            kept.push(task);
        }
    }
    slot.live = kept;
}

/// Why a task that has not started is replaced after a change of its service, although no update does that.
fn outdated_wait(service: &Service, task: &Task, now: UnixTime) -> Option<&'static str> {
    if task.spec_version == service.spec_version || task.observed() >= TaskState::Assigned {
        None
    } else if task.job && is_refused(task) {
        // Otherwise its run might never end, and no run would get the new specification.
        Some("its job has changed while it had no node")
    } else {
        (task.not_before() > now + restart::max_delay(service.spec().task().restart()))
            .then_some("its restart delay was shortened")
    }
}

fn drains_start_first(node: &Node) -> bool {
    node.spec().availability() == Availability::Drain && node.spec().drains_start_first()
}

/// Whether two tasks of a slot of the service may be on nodes at the same time.
fn allows_two_tasks(service: &Service) -> bool {
    let container = service.spec().task().container();
    !service.is_job()
        && service.attached_container().is_none()
        && !container.stays_on_node()
        && container.exclusive_mounts().next().is_none()
}

/// Whether tasks of the class have to leave the node.
fn is_unsuitable(node: &Node, class: &Class) -> bool {
    node.spec().availability() == Availability::Drain || class.check(node).is_err()
}

/// Stops surplus tasks of a slot and determines its state.
fn update_state(draft: &mut Draft<'_>, view: &State, service: &Service, slot: &mut Slot<'_>) {
    for task in slot.ended.iter().filter(|t| t.desired_state() <= TaskState::Running) {
        let shutdown = TaskState::Shutdown.into();
        draft.change_task(TaskChange { id: task.id.clone(), desired_state: Some(shutdown), ..TaskChange::default() });
    }
    // Once the newest of several tasks runs, or only waits for their end, the others are stopped.
    let is_prepared = |task: &Task| is_held(task) && task.observed() == TaskState::Ready;
    if slot.live.len() > 1 && slot.live.last().is_some_and(|newest| newest.is_ready() || is_prepared(newest)) {
        let newest = slot.live.pop();
        for older in std::mem::take(&mut slot.live) {
            stop(draft, older, "its successor is ready");
            slot.stopping.push(older);
        }
        slot.live.extend(newest);
        (slot.leaving, slot.stops_first) = (false, false);
    }
    if let [task] = slot.live[..]
        && is_held(task)
        && !awaits_end(draft, view, service, &slot.stopping)
    {
        let running = TaskState::Running.into();
        draft.change_task(TaskChange { id: task.id.clone(), desired_state: Some(running), ..TaskChange::default() });
    }
    slot.state = state_of(draft, view, service, slot);
}

/// Whether the node of a task may get its image and create its container, but not start it.
fn is_held(task: &Task) -> bool {
    task.desired_state() == TaskState::Ready
}

/// Whether the successors of these tasks have to wait. They start after the last one has ended, or after a timeout.
pub(crate) fn awaits_end(draft: &mut Draft<'_>, view: &State, service: &Service, stopping: &[&Arc<Task>]) -> bool {
    let timeout = slots::STOP_TIMEOUT + defaults::stop_grace(service) + drain::requests_timeout(view, service);
    for task in stopping.iter().filter(|t| !is_lost(view, t) && !is_stuck(view, service, t)) {
        let since = if task.drain_version == 0 { draft.now } else { task.drained_at() };
        if draft.now < since + timeout {
            draft.wake_at(since + timeout);
            return true;
        }
    }
    false
}

fn state_of(draft: &mut Draft<'_>, view: &State, service: &Service, slot: &Slot<'_>) -> SlotState {
    if !slot.live.is_empty() {
        return SlotState::Live;
    }
    if awaits_end(draft, view, service, &slot.stopping) {
        return SlotState::Stopping;
    }
    match slot.newest {
        // The restart policy applies to tasks that ended by themselves, not to tasks of lost nodes.
        Some(newest) if newest.drain_version == 0 && newest.observed().is_terminal() && !slot.lost => {
            match restart::delay_if_allowed(service.spec().task().restart(), newest) {
                Some(delay) => SlotState::Restart { not_before: draft.now + delay },
                None => SlotState::Done,
            }
        }
        _ => SlotState::Empty,
    }
}

/// Brings a global service to one task on each suitable node in `part`.
pub(crate) fn reconcile_nodes<'a>(
    draft: &mut Draft<'_>,
    view: &'a State,
    service: &Service,
    class: &Class,
    part: &'a Dirty,
    slots: &mut Slots<'a>,
    ids: &mut Ids<'_>,
) {
    let mut reconcile = |key, node: &Node| {
        if is_suitable(node, class) {
            reconcile_node(draft, service, node, slots.entry(key).or_insert_with(|| Slot::empty(key)), ids);
        }
    };
    let Dirty::Slots(keys) = part else {
        return view.nodes().for_each(|node| reconcile(SlotKey::Node(node.id()), node));
    };
    for key in keys {
        if let OwnedSlotKey::Node(id) = key
            && let Some(node) = view.node(id)
        {
            reconcile(SlotKey::Node(id), &node);
        }
    }
}

/// Whether a global service should have a task on the node.
pub(crate) fn is_suitable(node: &Node, class: &Class) -> bool {
    node_state(node) == NodeState::Ready && !is_unsuitable(node, class)
}

/// Creates the task of a global service on one node if it is missing.
fn reconcile_node(draft: &mut Draft<'_>, service: &Service, node: &Node, slot: &mut Slot<'_>, ids: &mut Ids<'_>) {
    let active = node.spec().availability() == Availability::Active;
    match slot.state {
        SlotState::Empty if active => create_task(draft, service, slot, None, ids),
        SlotState::Restart { not_before } if active => create_task(draft, service, slot, Some(not_before), ids),
        SlotState::Stopping => slot.refill = true,
        _ => {}
    }
}
