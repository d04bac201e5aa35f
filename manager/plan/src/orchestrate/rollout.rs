//! Takes a rollout from state to state. It reads the stored health of the new tasks, and has no timeouts for them.
//!
//! Each slot has one [`SlotOutcome`], and the first row that applies decides:
//!
//! | from | if | to |
//! |---|---|---|
//! | `Running`, `Blocked` | too many slots have failed, but a [failover](outage) may be the cause | stays |
//! | | the same, and that failover has ended | `Running`, with a new start time |
//! | | a node can't get the image, or too many slots have failed | `Paused`, or a rollback |
//! | `Done` | a slot is outdated | `Running` |
//! | `Blocked` | a successor or a global service has got a node, or no slot needs one any more | `Running` |
//! | | a drain finds no node for the old specification, but one has room for the new one | `Running` |
//! | `Running` | a slot is in progress, or a blocked one is about to get room or a failover | stays |
//! | `Running` | a blocked slot is still outdated, all slots are blocked, or a global service has none | `Blocked` |
//! | `Running` | otherwise | `Done` |
//!
//! `max_failure_ratio` says how many failed slots are too many, and `failure_action` what follows; with `continue`, no
//! number is. Failures before the start time do not count, unless the failed task still runs. A rollback is a rollout
//! that begins in `Running`. Only a user ends `Paused`, which also sets a new start time.

use std::time::Duration;

use skep_admission::access::revoked;
use skep_admission::validate;
use skep_common::phrases::{DUE_TO_FAILED_TASK, DUE_TO_MISSING_IMAGE, WITH_EXCEPTIONS};
use skep_domain::nodes::is_lost;
use skep_domain::rollout::{self, Rollout};
use skep_domain::round::draft::Draft;
use skep_domain::services::slots::{Slot, SlotState, Slots};
use skep_domain::services::target::Target;
use skep_domain::tags::attempts;
use skep_domain::verification::{self, IMAGE_TIMEOUT};
use skep_domain::volumes::outage::{self, FailureCause};
use skep_domain::{crash_loop, defaults, volumes};
use skep_proto::formats;
use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{FailureAction, HealthState, ReplacementCause, Service, Task, Wait};

use super::budget::failure;
use super::step::awaits_other_order;
use crate::schedule::{self, MAX_FORECASTS};

/// How often a service checks whether others have left the room that it waits for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two attempts to resume a rollout because of a forecast. That may be wrong each time.
const RESUME_BACKOFF: Duration = Duration::from_secs(10);

/// What a rollout has achieved in a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlotOutcome {
    InProgress,
    /// Its new task is verified, and the rollout waits until this time for the end of the old one.
    OldTaskStopping(UnixTime),
    /// It has had a verified task with the new specification, or needs none.
    Updated,
    /// A new task has [failed](super::restart::failed_at).
    Failed,
    /// Its newest task has no node, or one that is down or does not report. None of its tasks is being monitored.
    Blocked,
}

/// The service with the next state of its rollout. `None`: the state stays.
pub(super) fn next(draft: &mut Draft<'_>, target: &Target<'_>, slots: &Slots<'_>) -> Option<Service> {
    let (state, now) = (Rollout::of(target.service), draft.now);
    if rollout::awaits_start(target.service) {
        return Some(enter(target, Rollout::Running, "", now));
    }
    if state.is_active()
        && let Some(task) = intolerable_failure(target, slots)
    {
        return match failure_cause(draft, target, slots) {
            FailureCause::Own => Some(after_failure(target, task, now)),
            FailureCause::Failover => Some(enter(target, Rollout::Running, "", now)),
            FailureCause::Undecided => {
                poll(draft);
                None
            }
        };
    }
    match state {
        Rollout::Done => begin(target, slots, now),
        Rollout::Blocked => {
            let resumes = can_resume(target, slots, now) || fits_better_than_old_spec(draft, target, slots);
            resumes.then(|| enter(target, Rollout::Running, "", now))
        }
        Rollout::Running => end(draft, target, slots),
        Rollout::Paused => None,
    }
}

/// Checks the service again in the next round, and soon.
pub(super) fn poll(draft: &mut Draft<'_>) {
    draft.revisit();
    draft.wake_at(draft.now + POLL_INTERVAL);
}

/// The service in another state. `details` continue "update paused".
fn enter(target: &Target<'_>, state: Rollout, details: &str, now: UnixTime) -> Service {
    let mut status = state.status(target.service, details, now);
    if target.state.cluster().is_some_and(|cluster| cluster.wire_version < formats::BLOCKED_ROLLOUTS) {
        status = rollout::in_wire_6(status, now);
    }
    Service { update_status: Some(status), ..target.service.clone() }
}

fn begin(target: &Target<'_>, slots: &Slots<'_>, now: UnixTime) -> Option<Service> {
    let service = target.service;
    if !slots.values().any(|slot| needs_update(target, slot)) {
        let forgets_placements =
            !service.former_placements.is_empty() && !slots.values().any(|slot| is_outdated(target, slot));
        return forgets_placements.then(|| Service { former_placements: Vec::new(), ..service.clone() });
    }
    let mut next = enter(target, Rollout::Running, "", now);
    if let Some(previous) = next.history.first_mut() {
        let mut tasks = slots.values().flat_map(|slot| &slot.tasks);
        previous.was_down = !tasks.any(|task| task.is_verified() || task.serves());
    }
    Some(next)
}

fn can_resume(target: &Target<'_>, slots: &Slots<'_>, now: UnixTime) -> bool {
    let has_placed_successor = |slot: &Slot<'_>| {
        let is_placed = |new: &Task| new.replaces().cause() == ReplacementCause::Update && new.occupies_node();
        slot.successor.is_some_and(is_placed) && needs_update(target, slot) && blocked_task(target, slot, now).is_none()
    };
    !is_unfinished(target, slots, now) || slots.values().any(has_placed_successor)
}

/// While a rollout is blocked, a drain prepares successors with the old specification. If these have no node either, no
/// task with the new one waits in the scheduler, so the rollout has to look for room itself.
fn fits_better_than_old_spec(draft: &mut Draft<'_>, target: &Target<'_>, slots: &Slots<'_>) -> bool {
    let is_stuck = |new: &&Task| {
        new.replaces().cause() == ReplacementCause::Eviction && new.wait() == Wait::Node && target.is_outdated(new)
    };
    let Some(stuck) = slots.values().filter_map(|slot| slot.successor).find(is_stuck) else { return false };
    poll(draft);
    stuck.meta().created_at() + RESUME_BACKOFF <= draft.now
        && schedule::has_room_for_update(target.state, target.service, stuck.slot)
}

fn end(draft: &mut Draft<'_>, target: &Target<'_>, slots: &Slots<'_>) -> Option<Service> {
    let (now, mut failed) = (draft.now, 0);
    for slot in slots.values() {
        match outcome(target, slot, now) {
            SlotOutcome::InProgress => return None,
            SlotOutcome::OldTaskStopping(until) => {
                draft.wake_at(until);
                return None;
            }
            SlotOutcome::Failed => failed += 1,
            SlotOutcome::Updated | SlotOutcome::Blocked => {}
        }
    }
    let blocked: Vec<&Task> = slots.values().filter_map(|slot| blocked_task(target, slot, now)).collect();
    if blocked.iter().take(MAX_FORECASTS).any(|task| schedule::runs_soon(target.state, task)) {
        poll(draft);
        return None;
    }
    let tasks = format!("{} new {}", blocked.len(), if blocked.len() == 1 { "task" } else { "tasks" });
    let (state, details) = match (blocked.len(), failed) {
        _ if has_no_node(target, slots) => {
            (Rollout::Blocked, ": no suitable node; it resumes when one is available".to_owned())
        }
        (0, 0) => (Rollout::Done, String::new()),
        (0, _) => (Rollout::Done, format!("{WITH_EXCEPTIONS} {failed} of {} new tasks failed", slots.len())),
        _ if is_unfinished(target, slots, now) => {
            (Rollout::Blocked, format!(": no suitable node for {tasks}; it resumes when one is available"))
        }
        _ => (Rollout::Done, format!("{WITH_EXCEPTIONS} {tasks} could not be scheduled at that time")),
    };
    Some(enter(target, state, &details, now))
}

fn outcome(target: &Target<'_>, slot: &Slot<'_>, now: UnixTime) -> SlotOutcome {
    if failure(target, slot).is_some() {
        return SlotOutcome::Failed;
    }
    if let Some(task) = blocked_task(target, slot, now) {
        let gets_replaced = target.is_outdated(task) || awaits_other_order(target, task);
        let has_result = !gets_replaced && !slot.current.is_some_and(|task| is_being_monitored(target, task, now));
        return if has_result { SlotOutcome::Blocked } else { SlotOutcome::InProgress };
    }
    // The tasks of a version that crashes now and then may never run all at once.
    let was_verified = |task: &Task| task.is_healthy() || task.restarts_verified_task();
    let works = slot.current.map_or(slot.state == SlotState::Done, was_verified);
    if !works || slot.successor.is_some() || is_outdated(target, slot) {
        return SlotOutcome::InProgress;
    }
    // Clients expect the old version to be gone. But one long request must not delay the result.
    let stopping = slot.stopping.iter().filter(|old| !is_lost(target.state, old));
    let until = stopping.map(|old| old.deregistered_at() + defaults::MONITOR).max();
    until.filter(|until| now < *until).map_or(SlotOutcome::Updated, SlotOutcome::OldTaskStopping)
}

/// Whether a slot waits for its update, or nothing has shown that the specification works: some new tasks have no node,
/// and all others fail their checks.
fn is_unfinished(target: &Target<'_>, slots: &Slots<'_>, now: UnixTime) -> bool {
    let is_blocked = |slot: &Slot<'_>| blocked_task(target, slot, now).is_some();
    let shows_nothing = |slot: &Slot<'_>| is_blocked(slot) || slot.current.is_some_and(Task::has_failed_check);
    let is_unverified = slots.values().any(is_blocked) && slots.values().all(shows_nothing);
    is_unverified || has_no_node(target, slots) || slots.values().any(|slot| needs_update(target, slot))
}

/// Whether all nodes of a global service are drained or down. The tasks that it gets later still have to be monitored.
fn has_no_node(target: &Target<'_>, slots: &Slots<'_>) -> bool {
    target.service.is_global() && slots.is_empty()
}

/// Whether a new task will soon be verified or fail, even if it has to leave its node afterwards.
fn is_being_monitored(target: &Target<'_>, task: &Task, now: UnixTime) -> bool {
    task.health() == HealthState::Monitoring && !target.is_outdated(task) && !is_unreachable(target, task, now)
}

/// Whether a slot is outdated, and has not had its turn.
fn needs_update(target: &Target<'_>, slot: &Slot<'_>) -> bool {
    is_outdated(target, slot) && failure(target, slot).is_none()
}

fn is_outdated(target: &Target<'_>, slot: &Slot<'_>) -> bool {
    // A slot between two tasks counts too, unless a rollout of this specification has ended without it.
    let has_ended = Rollout::of(target.service) == Rollout::Done && target.service.update_status.is_some();
    let last = || slot.last().filter(|last| slot.is_filled() || last.in_service() || !has_ended);
    slot.current.or_else(last).is_some_and(|task| target.is_outdated(task))
}

/// The newest task of a slot, if it has no node, or one that is down or silent for good.
fn blocked_task<'a>(target: &Target<'_>, slot: &Slot<'a>, now: UnixTime) -> Option<&'a Task> {
    slot.successor.or(slot.current).filter(|task| task.is_blocked() || is_unreachable(target, task, now))
}

/// Whether the node of a task is down, or has been silent for so long that the rollout no longer waits for it.
fn is_unreachable(target: &Target<'_>, task: &Task, now: UnixTime) -> bool {
    let is_unreported = verification::silence_deadline(target.state, target.service, task).is_some_and(|at| at <= now);
    is_lost(target.state, task) || is_unreported
}

/// A failover excuses nothing if the restart policy allows no further attempt.
fn failure_cause(draft: &Draft<'_>, target: &Target<'_>, slots: &Slots<'_>) -> FailureCause {
    let mut latest = UnixTime::EPOCH;
    for slot in slots.values() {
        match failure(target, slot) {
            Some(_) if slot.state == SlotState::Done => return FailureCause::Own,
            Some((_, at)) => latest = latest.max(at),
            None => {}
        }
    }
    let has_reported = |node: &NodeId| {
        let silence = draft.inputs.heartbeats.get(node).map(|beat| draft.inputs.now.since(beat.at));
        silence.is_some_and(|silence| silence < draft.now.since(latest))
    };
    outage::failure_cause(&draft.state, target.service, latest, draft.now, has_reported)
}

/// Whether a rollout has too many failed slots, and still waits for their cause.
pub(super) fn is_on_hold(target: &Target<'_>, slots: &Slots<'_>) -> bool {
    Rollout::of(target.service).is_active() && intolerable_failure(target, slots).is_some()
}

/// The task that makes the rollout fail, if its policy does not tolerate the failures so far.
fn intolerable_failure<'a>(target: &Target<'_>, slots: &Slots<'a>) -> Option<&'a Task> {
    let failed: Vec<&Task> = slots.values().filter_map(|slot| failed_task(target, slot)).collect();
    // No policy tolerates this: the old task still serves, and the rollout would end without replacing it.
    if let Some(task) = failed.iter().find(|task| task.health() == HealthState::ImageUnavailable) {
        return Some(task);
    }
    let config = rollout::config(target.service);
    #[expect(clippy::cast_precision_loss, reason = "a ratio of counts far below 2^52")]
    let ratio = failed.len() as f64 / slots.len() as f64;
    let is_tolerated = ratio <= config.max_failure_ratio || config.failure_action() == FailureAction::Continue;
    failed.last().copied().filter(|_| !is_tolerated)
}

/// The task that explains why a slot has failed in this rollout. The cluster may have removed the one that failed.
fn failed_task<'a>(target: &Target<'_>, slot: &Slot<'a>) -> Option<&'a Task> {
    let (newest, _) = failure(target, slot)?;
    let has_failed = |task: &&Task| task.health().is_failure() || crash_loop::is_failure(task);
    let mut attempts = slot.tasks.iter().copied().filter(|task| task.spec_version == newest.spec_version);
    attempts.rfind(has_failed).or(Some(newest))
}

/// The service, rolled back or paused because of this task.
fn after_failure(target: &Target<'_>, task: &Task, now: UnixTime) -> Service {
    let cause = cause(target, task);
    let paused = || enter(target, Rollout::Paused, &format!(" {cause}"), now);
    let mut next = rolled_back(target, &cause, now).unwrap_or_else(paused);
    if task.health() == HealthState::ImageUnavailable {
        next.followed_tag = attempts::after_missing_image(target.service, now);
    }
    next
}

/// The text that continues "update paused".
fn cause(target: &Target<'_>, task: &Task) -> String {
    let error = task.error().trim_start_matches("task: ");
    match task.health() {
        HealthState::ImageUnavailable => {
            let node = target.state.node_of(task).map(|node| node.name().to_owned()).unwrap_or_default();
            let minutes = IMAGE_TIMEOUT.as_secs() / 60;
            let timed_out = format!("the pull timed out after {minutes} minutes; see the log of that node");
            format!("{DUE_TO_MISSING_IMAGE} {node}: {}", if task.has_failed() { error } else { &timed_out })
        }
        HealthState::ChecksFailed => format!("{DUE_TO_FAILED_TASK} {}: {error}", task.id),
        _ => format!("{DUE_TO_FAILED_TASK} {}", task.id),
    }
}

/// The service with its previous specification, if its policy asks for that after a failure.
fn rolled_back(target: &Target<'_>, cause: &str, now: UnixTime) -> Option<Service> {
    let Target { state, service, .. } = *target;
    let is_wanted =
        rollout::config(service).failure_action() == FailureAction::Rollback && !rollout::is_rollback(service);
    let previous = service.previous_spec.as_ref().filter(|spec| {
        is_wanted && revoked::check(state, spec).is_ok() && state.check_references(service.id(), spec.task()).is_ok()
    })?;
    let mut previous = previous.clone();
    volumes::stay_with_data(state, service.spec(), &mut previous);
    let status = rollout::new_rollback(format!("update rolled back {cause}"), now);
    let mut history = validate::history(service);
    history.first_mut()?.result = Some(status.clone());
    Some(Service {
        revision: service.revision + 1,
        history,
        spec: Some(previous),
        previous_spec: None,
        previous_spec_version: service.spec_version,
        update_status: Some(status),
        failed_revision: service.revision,
        skips_verification: false,
        changed_by: rollout::MANAGERS.to_owned(),
        ..service.clone()
    })
}
