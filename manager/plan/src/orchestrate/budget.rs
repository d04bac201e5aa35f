//! Limits how many slots of a service are replaced at a time, for all causes together.
//!
//! A slot takes a share when its task gets a successor, and also when it loses its task. It returns the share when its
//! new task is *accepted*. The first task with a new specification is accepted when it is verified, so that a bad
//! version reaches no further slot. The others are accepted as soon as they serve.

use std::time::Duration;

use skep_domain::nodes::is_lost;
use skep_domain::rollout::{self, Rollout};
use skep_domain::services::slots::{Slot, SlotState, Slots};
use skep_domain::services::target::Target;
use skep_domain::verification::{self, Verification, is_available};
use skep_proto::time::UnixTime;
use skep_proto::v1::{FailureAction, ReplacementCause, ReplacementOrder, Task, Wait};

use super::restart;

/// How long other slots wait for a task that is neither being verified nor ready. A drain must not wait for ever.
const DOWN_TIMEOUT: Duration = Duration::from_mins(5);

/// What a slot takes from the budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Share {
    None,
    /// Its task serves, and the successor has no node. That holds up no other slot.
    Blocked,
    /// Its task serves, and the successor is prepared, but not started.
    Preparing,
    /// Its new task is not accepted yet.
    Verifying,
    /// It does not serve, and is expected to do so again.
    Down,
}

/// The shares of all slots of a service.
#[derive(Debug, Default)]
pub(super) struct SlotBudget {
    limit: u64,
    blocked: u64,
    preparing: u64,
    verifying: u64,
    down: u64,
    /// A task with the current specification is verified.
    pub(super) is_spec_verified: bool,
    /// A rollout has no such task yet, and another one works. So a new task has to be as good as that one.
    pub(super) is_canary_phase: bool,
    /// When a slot returns its share without a change of its tasks.
    pub(super) next_change: Option<UnixTime>,
}

impl SlotBudget {
    pub(super) fn of(target: &Target<'_>, slots: &Slots<'_>, now: UnixTime) -> Self {
        let tasks = || slots.values().flat_map(|slot| [slot.current, slot.successor]).flatten();
        let config = rollout::config(target.service);
        let is_spec_verified = tasks().any(|task| verification::is_verified(task) && !target.is_outdated(task));
        let is_canary_phase = !is_spec_verified
            && Rollout::of(target.service) != Rollout::Done
            && config.failure_action() != FailureAction::Continue
            && tasks().any(|task| is_available(target.state, task) && !task.has_failed_check());
        let limit = match config.parallelism {
            _ if is_canary_phase && target.state.settings(target.service).has_automatic_updates => 1,
            0 => u64::MAX,
            parallelism => parallelism,
        };
        let mut budget = Self { limit, is_spec_verified, is_canary_phase, ..Self::default() };
        for slot in slots.values() {
            match budget.share(target, slot, now) {
                Share::None => {}
                Share::Blocked => budget.blocked += 1,
                Share::Preparing => budget.preparing += 1,
                Share::Verifying => budget.verifying += 1,
                Share::Down => budget.down += 1,
            }
        }
        budget
    }

    fn share(&mut self, target: &Target<'_>, slot: &Slot<'_>, now: UnixTime) -> Share {
        let rollout = Rollout::of(target.service);
        // A failed slot returns its share, because the failure ratio decides whether the rollout continues. It takes a
        // share again while a drain or restart gives it another task of the old version.
        let starts_old_version = slot.successor.or(slot.current).is_some_and(|task| {
            task.spec_version != target.service.spec_version && (task.is_prepared() || !task.is_ready())
        });
        if let Some((_, at)) = failure(target, slot, now).filter(|_| rollout != Rollout::Done && !starts_old_version) {
            return self.after_delay(target, at, now);
        }
        let is_new = |task: &Task| rollout.is_active() && !target.is_outdated(task);
        if let Some(Verification::Starting(Some(deadline))) =
            slot.successor.or(slot.current).map(|task| verification::of(task, now))
        {
            self.changes_at(deadline);
        }
        if let Some(until) = slot
            .successor
            .or(slot.current)
            .and_then(|task| verification::silence_deadline(target.state, target.service, task))
        {
            if until <= now {
                return Share::None;
            }
            self.changes_at(until);
        }
        match (slot.current, slot.successor) {
            (Some(old), Some(new)) if new.is_blocked() && old.occupies_node() && self.is_expected(target, old, now) => {
                Share::Down
            }
            (_, Some(new)) if new.is_blocked() => Share::Blocked,
            (Some(old), Some(new)) if verification::is_in_crash_loop(new) && is_available(target.state, old) => {
                Share::None
            }
            (Some(old), Some(new)) if new.is_prepared() && is_available(target.state, old) => Share::Preparing,
            (_, Some(_)) => Share::Verifying,
            // A task that waits for a move starts soon, so it keeps its share.
            (Some(task), None) if task.is_blocked() && task.wait() != Wait::Move => Share::None,
            (Some(task), None) if is_lost(target.state, task) => Share::None,
            (Some(task), None) if is_new(task) && self.accepts(task) => {
                self.after_delay(target, task.serving_since(), now)
            }
            (Some(task), None) if is_new(task) => Share::Verifying,
            (Some(task), None) if self.is_expected(target, task, now) => Share::Down,
            (Some(_), None) => Share::None,
            (None, None) if slot.state == SlotState::Done => Share::None,
            (None, None) if slot.last().map_or(rollout.is_active(), is_new) => Share::Verifying,
            (None, None) => Share::Down,
        }
    }

    /// Whether other slots wait until this task is ready.
    fn is_expected(&mut self, target: &Target<'_>, task: &Task, now: UnixTime) -> bool {
        // A task that has replaced a working one is awaited, even if earlier successors have failed.
        let takes_over = task.replaces().worked && task.replaces().cause() != ReplacementCause::Restart;
        !(task.is_ready() || (verification::is_in_crash_loop(task) && !takes_over) || is_lost(target.state, task))
            && self.until(task.meta().created_at() + DOWN_TIMEOUT, Share::Down, now) == Share::Down
    }

    /// The share of a slot whose verification ended at `since`.
    fn after_delay(&mut self, target: &Target<'_>, since: UnixTime, now: UnixTime) -> Share {
        match since < target.service.update_status().started_at() {
            true => Share::None,
            false => self.until(since + rollout::config(target.service).delay(), Share::Verifying, now),
        }
    }

    /// A share that is returned at a known time.
    fn until(&mut self, end: UnixTime, share: Share, now: UnixTime) -> Share {
        if end <= now {
            return Share::None;
        }
        self.changes_at(end);
        share
    }

    fn changes_at(&mut self, at: UnixTime) {
        self.next_change = Some(self.next_change.map_or(at, |earlier| earlier.min(at)));
    }

    /// Whether a task with the current specification has shown enough.
    pub(super) fn accepts(&self, task: &Task) -> bool {
        self.is_spec_verified && verification::serves(task)
    }

    /// Takes a share for the successor of a task that serves. Each blocked successor allows another one, so that few
    /// rounds show which slots can be replaced.
    pub(super) fn prepare(&mut self) -> bool {
        let is_free = self.verifying + self.preparing < self.limit.saturating_add(self.blocked);
        self.preparing += u64::from(is_free);
        is_free
    }

    /// Takes a share for the verification of a new task. With the order stop-first, a task that serves makes way for
    /// it.
    pub(super) fn start_verifying(&mut self, order: ReplacementOrder) -> bool {
        let is_free = match order {
            ReplacementOrder::StartFirst => self.verifying < self.limit,
            ReplacementOrder::StopFirst => self.verifying + self.down < self.limit,
            // The user has asked that no replica is missing.
            ReplacementOrder::Either => self.all_slots_available(),
        };
        self.verifying += u64::from(is_free);
        is_free
    }

    /// Whether each slot serves that is expected to.
    pub(super) fn all_slots_available(&self) -> bool {
        self.verifying + self.down == 0
    }

    /// Whether no replacement is under way that could leave room behind.
    pub(super) fn is_idle(&self) -> bool {
        self.verifying + self.preparing == 0
    }
}

/// If a task of the slot has failed in the current rollout: its newest task with that specification, and the time.
pub(super) fn failure<'a>(target: &Target<'_>, slot: &Slot<'a>, now: UnixTime) -> Option<(&'a Task, UnixTime)> {
    let is_new = |task: &&Task| task.spec_version == target.service.spec_version && !target.is_outdated(task);
    let newest = slot.tasks.iter().copied().rfind(is_new)?;
    Some((newest, restart::failed_at(target.service, newest, now)?))
}
