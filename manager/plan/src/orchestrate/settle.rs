//! Takes in what has happened to the tasks of a slot: they have ended, their nodes are lost, or their predecessors have
//! made way. None of this takes a working replica away, so it needs no budget. Services and jobs both begin with it.

use std::sync::Arc;
use std::time::Duration;

use skep_domain::defaults;
use skep_domain::facts::is_stuck;
use skep_domain::nodes::is_lost;
use skep_domain::rollout::Rollout;
use skep_domain::round::draft::Draft;
use skep_domain::services::slots::{self, Slot, SlotState, Slots, is_live, is_tied};
use skep_domain::services::target::Target;
use skep_domain::volumes::pair::has_lost_its_volume;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Availability, HealthState, ReplacementCause, Service, Task, TaskChange, TaskState};
use skep_state::State;

use super::budget::has_enough_canaries;
use super::effects::{release, stop, withdraw};
use super::intent::is_evicted;
use super::restart;
use crate::retire::deregistration;

/// How long after the stop grace period of its specification a stopping task keeps its slot.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long drains and deployments wait for a job that runs. A migration may take hours.
pub const JOB_TIMEOUT: Duration = Duration::from_hours(6);
/// Why an evicted task is stopped.
pub(super) const EVICTED: &str = "its node is drained or no longer satisfies the constraints";
/// Why a rollout stops a task.
pub(super) const OUTDATED: &str = "the service spec changed";

/// Groups tasks by slot, and determines the state of each.
pub(super) fn read_slots<'a>(draft: &mut Draft<'_>, target: &Target<'_>, tasks: &[&'a Arc<Task>]) -> Slots<'a> {
    let mut slots = slots::group(tasks);
    for slot in slots.values_mut() {
        // The newest first, so that a successor is judged while its predecessor is in service.
        for at in (0..slot.tasks.len()).rev() {
            settle_task(draft, target, slot, slot.tasks[at]);
        }
        if let Some(task) = slot.current.filter(|task| task.is_prepared()) {
            take_over(draft, target, slot, task);
        }
        slot.state = state_of(draft, target, slot);
    }
    slots
}

fn settle_task<'a>(draft: &mut Draft<'_>, target: &Target<'_>, slot: &mut Slot<'a>, task: &'a Task) {
    if !task.in_service() || slot.stopping.iter().any(|stopped| stopped.id == task.id) {
        return;
    }
    // A predecessor that has just ended is still in service.
    let has_predecessor = slot.tasks.iter().any(|old| old.id == task.replaces().task_id && old.in_service());
    let is_attempt = task.is_prepared() || has_predecessor;
    let dismissal = draft.dismissed.get(task.id()).copied();
    if !is_live(task) {
        let desired_state = Some(TaskState::Shutdown.into());
        draft.change_task(TaskChange { id: task.id.clone(), desired_state, ..TaskChange::default() });
        match slot.current {
            _ if !is_attempt => {}
            // Its run may be shorter than the monitoring period, so no later attempt would show more.
            Some(old) if task.health() == HealthState::Completed => {
                stop(draft, slot, old, "the new task has completed")
            }
            _ => withdraw(draft, slot, task, "the task exited"),
        }
    } else if [slot.current, slot.successor].into_iter().flatten().all(|other| other.id != task.id) {
        withdraw(draft, slot, task, "replaced by a newer task");
    } else if let Some(reason) = dismissal.or_else(|| obstacle(draft, target, task, is_attempt)) {
        (if is_attempt { withdraw } else { stop })(draft, slot, task, reason);
    }
}

/// Until when a drain lets a task run, because it belongs to a job. `None`: it does not wait for this task.
pub(crate) fn drain_waits_until(task: &Task, now: UnixTime) -> Option<UnixTime> {
    let until = task.meta().created_at().max(task.not_before()) + JOB_TIMEOUT;
    (task.job && task.observed() == TaskState::Running && now < until).then_some(until)
}

/// Why a task has to stop without waiting for a successor.
fn obstacle(draft: &mut Draft<'_>, target: &Target<'_>, task: &Task, is_attempt: bool) -> Option<&'static str> {
    let (state, service, now) = (target.state, target.service, draft.now);
    let is_drained = || state.node_of(task).is_some_and(|node| node.spec().availability() == Availability::Drain);
    let awaited_until = drain_waits_until(task, now).filter(|_| is_drained());
    awaited_until.into_iter().for_each(|until| draft.wake_at(until));
    let is_evicted = awaited_until.is_none() && is_evicted(target, task);
    // A task that can only run on its lost node is kept, because its container may still run. That node may stay down
    // for good, which must not leave the rollout of a global service unfinished.
    let awaits_node = || {
        let is_wanted = !is_evicted && !task.job && !is_attempt && (task.slot != 0 || !target.is_outdated(task));
        is_wanted && state.node_of(task).is_some() && is_tied(state, task)
    };
    let gets_successor = || {
        let is_replica = task.slot != 0 && !task.job && service.attached_container().is_none();
        is_replica && !is_attempt && task.observed() == TaskState::Running
    };
    if is_lost(state, task) && !awaits_node() {
        Some("its node is down")
    } else if is_stuck(state, service, task) {
        Some("its node can't start tasks")
    } else if is_evicted && !gets_successor() {
        Some(EVICTED)
    } else if task.spec_version == service.spec_version || task.occupies_node() {
        None
    } else if task.job && task.is_blocked() {
        // Otherwise its run might never end, and no run would get the new specification.
        Some("the job was updated before the task was scheduled")
    } else {
        let is_late = task.not_before() > now + restart::max_delay(service.spec().task().restart(), task);
        is_late.then_some("its restart delay was shortened")
    }
}

/// Releases a prepared task when its predecessor has ended.
fn take_over<'a>(draft: &mut Draft<'_>, target: &Target<'_>, slot: &mut Slot<'a>, task: &'a Task) {
    let is_update = task.replaces().cause() == ReplacementCause::Update;
    if !task.occupies_node() {
        // The slot needs a task that can run, and that gets the room and the addresses which have become free.
        withdraw(draft, slot, task, "the old task exited before this one was scheduled");
    } else if is_update && target.is_outdated(task) {
        withdraw(draft, slot, task, OUTDATED);
    } else if is_update && would_exceed_canaries(target, slot, task) {
        withdraw(draft, slot, task, "the old task exited before the update reached this replica");
    } else if is_update && !task.has_images() {
        // The old version starts sooner, unless it does not work.
        if task.replaces().worked || !Rollout::of(target.service).is_active() {
            withdraw(draft, slot, task, "the old task exited before this one pulled its image");
        }
    } else {
        let shares_node = slot.stopping.iter().any(|old| old.node_id == task.node_id);
        if !awaits_end(draft, target.state, target.service, &slot.stopping) && (shares_node || !release(draft, task)) {
            stop(draft, slot, task, "the old task did not stop");
        }
    }
}

/// Whether the predecessor of a canary has exited before its turn, while other slots still test the new specification.
fn would_exceed_canaries(target: &Target<'_>, slot: &Slot<'_>, task: &Task) -> bool {
    let has_exited = slot.tasks.iter().any(|old| old.id == task.replaces().task_id && old.has_ended_by_itself());
    task.is_canary && has_exited && has_enough_canaries(target)
}

/// Whether the successors of these tasks have to wait. They start after the last one has ended, or after a timeout.
pub(super) fn awaits_end(draft: &mut Draft<'_>, view: &State, service: &Service, stopping: &[&Task]) -> bool {
    let timeout = || STOP_TIMEOUT + defaults::stop_grace(service) + deregistration::requests_timeout(view, service);
    let is_given_up = |task: &Task| is_lost(view, task) || is_stuck(view, service, task);
    let awaited = stopping.iter().filter(|task| !is_given_up(task) && !has_lost_its_volume(view, task));
    let since =
        awaited.map(|task| if task.deregistered_version == 0 { draft.now } else { task.deregistered_at() }).max();
    let until = since.map(|since| since + timeout()).filter(|until| draft.now < *until);
    until.inspect(|until| draft.wake_at(*until)).is_some()
}

fn state_of(draft: &mut Draft<'_>, target: &Target<'_>, slot: &Slot<'_>) -> SlotState {
    if slot.current.is_some() {
        return SlotState::Live;
    }
    // The restart policy applies to tasks that ended by themselves, not to tasks of lost nodes.
    let ended = slot.last().filter(|last| last.has_ended_by_itself());
    // These tasks have not started. If the slot waited for their end, another service could take its room or address.
    let keeps_nothing = |task: &&Task| task.inherits_address() || (ended.is_some() && task.is_prepared());
    let is_free = slot.stopping.iter().all(keeps_nothing);
    if !is_free && awaits_end(draft, target.state, target.service, &slot.stopping) {
        return SlotState::Stopping;
    }
    let Some(ended) = ended else { return SlotState::Empty };
    match restart::delay_if_allowed(target.service.spec().task().restart(), ended) {
        Some(delay) => SlotState::Restart { not_before: draft.now + delay },
        None => SlotState::Done,
    }
}
