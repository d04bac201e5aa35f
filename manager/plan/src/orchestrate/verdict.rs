//! Takes a rollout from state to state, as its tasks pass or fail verification.

use std::time::Duration;

use skep_admission::access::revoked;
use skep_admission::validate;
use skep_common::phrases::{DUE_TO_FAILED_TASK, DUE_TO_MISSING_IMAGE};
use skep_domain::nodes::is_lost;
use skep_domain::rollout::{self, Rollout};
use skep_domain::round::draft::Draft;
use skep_domain::services::slots::{Slot, SlotState, Slots};
use skep_domain::services::target::Target;
use skep_domain::tags::attempts;
use skep_domain::verification::{self, IMAGE_TIMEOUT, Verification, VerificationFailure};
use skep_domain::volumes;
use skep_proto::time::UnixTime;
use skep_proto::v1::{FailureAction, ReplacementCause, Service, Task};

use super::budget::failure;
use super::step::awaits_other_order;
use crate::schedule;

/// How often a service looks whether others have left the room that it waits for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most blocked tasks of a service for which one round looks for room that is about to become free.
pub(super) const MAX_FORECASTS: usize = 20;

/// The service with the next state of its rollout. `None`: the state stays.
pub(super) fn next(draft: &mut Draft<'_>, target: &Target<'_>, slots: &Slots<'_>) -> Option<Service> {
    let (service, now) = (target.service, draft.now);
    let is_open = |slot: &Slot<'_>| is_outdated(target, slot) && failure(target, slot, now).is_none();
    let has_open_slot = slots.values().any(is_open);
    let blocked = || slots.values().filter_map(|slot| blocked_task(target, slot, now));
    // If no new task has a node, nothing has shown that the specification works.
    let is_unfinished = || has_open_slot || (!slots.is_empty() && blocked().count() == slots.len());
    let continues =
        |slot: &Slot<'_>| has_placed_update(slot) && is_open(slot) && blocked_task(target, slot, now).is_none();
    let enter = |state: Rollout, details: &str| {
        Some(Service { update_status: Some(state.status(service, details, now)), ..service.clone() })
    };
    let rollout = Rollout::of(service);
    if let Some((cause, lacks_image)) = rollout.is_active().then(|| cause_of_failure(target, slots, now)).flatten() {
        let mut next = rolled_back(target, &cause, now).or_else(|| enter(Rollout::Paused, &format!(" {cause}")))?;
        if lacks_image {
            next.followed_tag = attempts::after_missing_image(service, now);
        }
        return Some(next);
    }
    match rollout {
        Rollout::Done if has_open_slot => {
            let mut next = enter(Rollout::Running, "")?;
            if let Some(previous) = next.history.first_mut() {
                let mut tasks = slots.values().flat_map(|slot| &slot.tasks);
                previous.was_down = !tasks.any(|task| verification::is_verified(task) || verification::serves(task));
            }
            Some(next)
        }
        Rollout::Done
            if !service.former_placements.is_empty() && !slots.values().any(|slot| is_outdated(target, slot)) =>
        {
            Some(Service { former_placements: Vec::new(), ..service.clone() })
        }
        Rollout::Blocked if !is_unfinished() || slots.values().any(continues) => enter(Rollout::Running, ""),
        Rollout::Running if slots.values().all(|slot| has_result(draft, target, slot)) => {
            if blocked().take(MAX_FORECASTS).any(|task| schedule::is_schedulable_soon(target.state, task)) {
                poll(draft);
                return None;
            }
            let (count, failed) =
                (blocked().count(), slots.values().filter_map(|slot| failure(target, slot, now)).count());
            let tasks = format!("{count} new {}", if count == 1 { "task" } else { "tasks" });
            match count {
                0 if failed == 0 => enter(Rollout::Done, ""),
                0 => enter(Rollout::Done, &format!(", but {failed} of {} new tasks failed", slots.len())),
                _ if is_unfinished() => enter(
                    Rollout::Blocked,
                    &format!(": no suitable node for {tasks}; it resumes when one is available"),
                ),
                _ => enter(Rollout::Done, &format!(", but {tasks} could not be scheduled at that time")),
            }
        }
        _ => None,
    }
}

/// Looks at the service again in the next round, and soon.
pub(super) fn poll(draft: &mut Draft<'_>) {
    draft.revisit();
    draft.wake_at(draft.now + POLL_INTERVAL);
}

fn is_outdated(target: &Target<'_>, slot: &Slot<'_>) -> bool {
    // A slot between two tasks counts too, unless a rollout of this specification has ended without it.
    let is_open = Rollout::of(target.service) != Rollout::Done || target.service.update_status.is_none();
    let last = || slot.last().filter(|last| slot.is_filled() || last.in_service() || is_open);
    slot.current.or_else(last).is_some_and(|task| target.is_outdated(task))
}

/// The newest task of a slot, if it has no node, or one that is down or silent for good.
fn blocked_task<'a>(target: &Target<'_>, slot: &Slot<'a>, now: UnixTime) -> Option<&'a Task> {
    let is_given_up =
        |task: &Task| verification::silence_deadline(target.state, target.service, task).is_some_and(|at| at <= now);
    slot.successor.or(slot.current).filter(|task| task.is_blocked() || is_lost(target.state, task) || is_given_up(task))
}

fn has_placed_update(slot: &Slot<'_>) -> bool {
    slot.successor.is_some_and(|new| new.replaces().cause() == ReplacementCause::Update && new.occupies_node())
}

/// Whether the rollout can do no more for a slot.
fn has_result(draft: &mut Draft<'_>, target: &Target<'_>, slot: &Slot<'_>) -> bool {
    if failure(target, slot, draft.now).is_some() {
        return true;
    }
    if let Some(task) = blocked_task(target, slot, draft.now) {
        return !target.is_outdated(task) && !awaits_other_order(target, task);
    }
    // Clients expect the old version to be gone. But one long request must not delay the result.
    let stopped = slot.stopping.iter().filter(|old| !is_lost(target.state, old)).map(|old| old.deregistered_at()).max();
    let until = stopped.map(|at| at + skep_domain::defaults::MONITOR).filter(|until| draft.now < *until);
    let works =
        slot.current.map_or(slot.state == SlotState::Done, |task| task.is_ready() && verification::is_verified(task));
    works && slot.successor.is_none() && !is_outdated(target, slot) && until.inspect(|at| draft.wake_at(*at)).is_none()
}

/// Why a rollout has failed, and whether a node lacks the image. The text continues "update paused".
fn cause_of_failure(target: &Target<'_>, slots: &Slots<'_>, now: UnixTime) -> Option<(String, bool)> {
    let (config, mut count, mut cause) = (rollout::config(target.service), 0_u32, None);
    for (slot, (newest, _)) in slots.values().filter_map(|slot| Some((slot, failure(target, slot, now)?))) {
        let has_failed = |task: &&Task| {
            task.spec_version == newest.spec_version && matches!(verification::of(task, now), Verification::Failed(..))
        };
        let task = slot.tasks.iter().copied().rfind(has_failed).unwrap_or(newest);
        let error = task.error().trim_start_matches("task: ");
        count += 1;
        cause = Some(match verification::of(task, now) {
            // No policy tolerates this: the old task still serves, and the rollout would end without replacing it.
            Verification::Failed(VerificationFailure::Image, _) => {
                let node = target.state.node_of(task).map(|node| node.name().to_owned()).unwrap_or_default();
                let minutes = IMAGE_TIMEOUT.as_secs() / 60;
                let late = format!("the pull timed out after {minutes} minutes; see the log of that node");
                let why = if task.image_pull_failed { error } else { &late };
                return Some((format!("{DUE_TO_MISSING_IMAGE} {node}: {why}"), true));
            }
            Verification::Failed(VerificationFailure::FailedCheck, _) => {
                format!("{DUE_TO_FAILED_TASK} {}: {error}", task.id)
            }
            _ => format!("{DUE_TO_FAILED_TASK} {}", task.id),
        });
    }
    let ratio = f64::from(count) / f64::from(u32::try_from(slots.len()).unwrap_or(u32::MAX));
    let has_failed = ratio > config.max_failure_ratio && config.failure_action() != FailureAction::Continue;
    cause.filter(|_| has_failed).map(|cause| (cause, false))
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
        changed_by: rollout::MANAGERS.to_owned(),
        ..service.clone()
    })
}
