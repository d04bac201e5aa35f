//! Limits how many slots of a service are replaced at a time, for all causes together.
//!
//! The limit is the `parallelism` of the update or rollback. It is 1 while a service with automatic updates has no
//! verified task, and 0 while a failed rollout waits for a failover. Each slot has one [`SlotPhase`], which says what
//! it takes from the budget:
//!
//! | phase | the slot | counts as |
//! |---|---|---|
//! | `Idle` | serves, and is not being replaced; or its old task ended for good | nothing |
//! | `Preparing` | serves; its successor gets a node and the image | preparing |
//! | `Unscheduled` | has a successor that found no node or no address | unscheduled |
//! | `Verifying` | has a new task that is not [accepted](SlotBudget::accepts) yet | verifying |
//! | `Restarting` | the same, but that task restarts a verified one | verifying and restarting |
//! | `Decided` | has a new task that was accepted, failed or ended | verifying, until the update's `delay` has passed |
//! | `Down` | does not serve, and is expected to do so again | down, for five minutes at most |
//! | `Abandoned` | has a task without a node, on a lost or unresponsive node, or in a crash loop | nothing |
//!
//! [`step`](super::step) asks the budget before it acts:
//!
//! | action | allowed while |
//! |---|---|
//! | create a successor for a task that serves | preparing + verifying < limit + unscheduled |
//! | start a new task beside one that serves (start-first) | verifying < limit |
//! | replace a task that does not serve | verifying < limit + restarting |
//! | stop a task that serves (stop-first) | verifying + down < limit |
//! | the same, in a start-first service without room | verifying + down = 0 |
//! | start a canary whose predecessor has exited or has no node | canaries that run < limit, or one is verified |

use std::time::Duration;

use skep_domain::crash_loop;
use skep_domain::nodes::{is_lost, is_reachable};
use skep_domain::rollout::{self, Rollout};
use skep_domain::services::slots::{Slot, SlotState, Slots, is_live};
use skep_domain::services::target::Target;
use skep_domain::verification::{self, is_available};
use skep_proto::id::TaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{FailureAction, ReplacementCause, ReplacementOrder, Task, Wait};

use super::restart;

/// How long other slots wait for a task that is neither being verified nor ready. A drain must not wait for ever.
const DOWN_TIMEOUT: Duration = Duration::from_mins(5);
/// How long the last old tasks of a service with a host name stay after all clients have switched. A page that one of
/// them has just sent still asks for its scripts.
const RETIREMENT: Duration = Duration::from_secs(2);

/// Where a slot is in the replacement of its task. The module's table describes the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlotPhase {
    Idle,
    Preparing,
    Unscheduled,
    Verifying,
    Restarting,
    Decided {
        at: UnixTime,
    },
    /// `until` is `None` between two tasks.
    Down {
        until: Option<UnixTime>,
    },
    Abandoned,
}

/// The limit of a service, and the number of its slots that count against it.
#[derive(Debug, Default)]
pub(super) struct SlotBudget {
    limit: u64,
    unscheduled: u64,
    preparing: u64,
    verifying: u64,
    restarting: u64,
    down: u64,
    /// A task with the current specification is verified.
    is_spec_verified: bool,
    /// A rollout has no such task yet, and another one keeps running. So a new task has to be as good as that one.
    pub(super) is_canary_phase: bool,
    /// The old tasks stay although their successors are accepted: see [`RETIREMENT`].
    pub(super) keeps_old_tasks: bool,
    /// When the budget changes, even if no task does.
    pub(super) next_change: Option<UnixTime>,
}

impl SlotBudget {
    pub(super) fn of(target: &Target<'_>, slots: &Slots<'_>, now: UnixTime) -> Self {
        let Target { state, service, .. } = *target;
        let config = rollout::config(service);
        let tasks = || slots.values().flat_map(|slot| [slot.current, slot.successor]).flatten();
        let is_spec_verified = tasks().any(|task| task.is_verified() && !target.is_outdated(task));
        let is_canary_phase = !is_spec_verified
            && Rollout::of(service) != Rollout::Done
            && config.failure_action() != FailureAction::Continue
            && tasks().any(|task| is_available(state, task) && !task.has_failed_check() && !task.continues_work());
        let limit = limit(target, is_canary_phase);
        let mut budget = Self { limit, is_spec_verified, is_canary_phase, ..Self::default() };
        for slot in slots.values() {
            let phase = budget.phase_of(target, slot, now);
            budget.count(target, phase, now);
        }
        if let Some(until) =
            budget.all_switched_at(target, slots).map(|at| at + RETIREMENT).filter(|until| now < *until)
        {
            budget.keeps_old_tasks = true;
            budget.changes_at(until);
        }
        budget
    }

    /// Since when routers send no client to an old task. `None`: they still do, or there is none.
    fn all_switched_at(&self, target: &Target<'_>, slots: &Slots<'_>) -> Option<UnixTime> {
        let is_old =
            |task: &Task| task.http_port.is_some() && target.is_outdated(task) && is_available(target.state, task);
        let mut latest = None;
        for slot in slots.values().filter(|slot| slot.current.is_some_and(is_old)) {
            let new = slot.successor.filter(|new| self.accepts(new))?;
            latest = latest.max(Some(if new.is_canary { new.health_since() } else { new.serving_since() }));
        }
        latest
    }

    fn count(&mut self, target: &Target<'_>, phase: SlotPhase, now: UnixTime) {
        match phase {
            SlotPhase::Idle | SlotPhase::Abandoned => {}
            SlotPhase::Preparing => self.preparing += 1,
            SlotPhase::Unscheduled => self.unscheduled += 1,
            SlotPhase::Verifying => self.verifying += 1,
            SlotPhase::Restarting => {
                self.verifying += 1;
                self.restarting += 1;
            }
            SlotPhase::Decided { at } => {
                let is_of_this_rollout = at >= target.service.update_status().started_at();
                let delay_end = at + rollout::config(target.service).delay();
                if is_of_this_rollout && now < delay_end {
                    self.verifying += 1;
                    self.changes_at(delay_end);
                }
            }
            SlotPhase::Down { until } => {
                self.down += 1;
                if let Some(until) = until {
                    self.changes_at(until);
                }
            }
        }
    }

    fn changes_at(&mut self, at: UnixTime) {
        self.next_change = Some(self.next_change.map_or(at, |earlier| earlier.min(at)));
    }

    fn phase_of(&mut self, target: &Target<'_>, slot: &Slot<'_>, now: UnixTime) -> SlotPhase {
        if let Some(at) = failed_in_rollout(target, slot) {
            return SlotPhase::Decided { at };
        }
        let Some(current) = slot.current else { return phase_without_task(target, slot) };
        let newest = slot.successor.unwrap_or(current);
        if let Some(deadline) = verification::silence_deadline(target.state, target.service, newest) {
            if deadline <= now {
                return SlotPhase::Abandoned;
            }
            self.changes_at(deadline);
        }
        match slot.successor {
            Some(successor) => phase_with_successor(target, current, successor, now),
            None => self.phase_with_one_task(target, current, now),
        }
    }

    fn phase_with_one_task(&self, target: &Target<'_>, task: &Task, now: UnixTime) -> SlotPhase {
        // A task that waits for a move starts soon.
        let has_no_node = task.is_blocked() && task.wait() != Wait::Move;
        if has_no_node || is_lost(target.state, task) {
            SlotPhase::Abandoned
        } else if is_of_active_rollout(target, task) {
            self.phase_with_new_task(task)
        } else if task.is_ready() {
            SlotPhase::Idle
        } else {
            phase_if_awaited(target, task, now).unwrap_or(SlotPhase::Abandoned)
        }
    }

    fn phase_with_new_task(&self, task: &Task) -> SlotPhase {
        if self.accepts(task) || task.is_between_runs() {
            accepted(task)
        } else if task.restarts_verified_task() {
            SlotPhase::Restarting
        } else {
            SlotPhase::Verifying
        }
    }

    /// Whether a task with the current specification has shown enough. The first one is accepted when it is verified,
    /// so that a bad version reaches no further slot. The others are accepted as soon as they serve.
    pub(super) fn accepts(&self, task: &Task) -> bool {
        self.is_spec_verified && task.serves()
    }

    /// Allows no further replacement in this round.
    pub(super) fn close(&mut self) {
        (self.limit, self.unscheduled, self.restarting) = (0, 0, 0);
        // The failed slot, so that it does not look as if all slots were available and no replacement under way.
        self.verifying += 1;
    }

    /// Counts a slot as preparing, if the limit allows that. Each unscheduled successor allows another one, so that few
    /// rounds show which slots can be replaced.
    pub(super) fn try_prepare(&mut self) -> bool {
        let is_allowed = self.preparing + self.verifying < self.limit.saturating_add(self.unscheduled);
        self.preparing += u64::from(is_allowed);
        is_allowed
    }

    /// Counts a slot as verifying, if the limit allows a replacement in this order.
    pub(super) fn try_replace(&mut self, order: ReplacementOrder) -> bool {
        let is_allowed = match order {
            ReplacementOrder::StartFirst => self.verifying < self.limit,
            ReplacementOrder::StopFirst => self.verifying + self.down < self.limit,
            // The user has asked that no replica is missing.
            ReplacementOrder::Either => self.all_slots_available(),
        };
        self.verifying += u64::from(is_allowed);
        is_allowed
    }

    /// Like [`Self::try_replace`], for a slot that does not serve. It has nothing to lose, so it does not wait for
    /// restarts in other slots, which may follow each other for ever.
    pub(super) fn try_repair(&mut self) -> bool {
        let is_allowed = self.verifying < self.limit.saturating_add(self.restarting);
        self.verifying += u64::from(is_allowed);
        is_allowed
    }

    /// Whether each slot serves that is expected to.
    pub(super) fn all_slots_available(&self) -> bool {
        self.verifying + self.down == 0
    }

    /// Whether a replacement is under way, which could leave room behind.
    pub(super) fn has_replacement_in_progress(&self) -> bool {
        self.verifying + self.preparing > 0
    }
}

fn limit(Target { state, service, .. }: &Target<'_>, is_canary_phase: bool) -> u64 {
    match rollout::config(service).parallelism {
        _ if is_canary_phase && rollout::is_automatic(state, service) => 1,
        0 => u64::MAX,
        parallelism => parallelism,
    }
}

/// Whether as many tasks as the limit allows already try the current specification, and none of them is verified.
pub(super) fn has_enough_canaries(target: &Target<'_>) -> bool {
    let tasks = target.state.tasks_of_service(target.service.id());
    let new: Vec<_> = tasks.filter(|task| is_live(task) && !task.is_prepared() && !target.is_outdated(task)).collect();
    let is_being_tested = |task: &Task| {
        let reports = target.state.node_of(task).is_some_and(|node| is_reachable(&node));
        reports && task.occupies_node() && !task.health().is_failure()
    };
    let canaries = new.iter().filter(|task| is_being_tested(task)).count();
    canaries as u64 >= limit(target, true) && !new.iter().any(|task| task.is_verified())
}

fn accepted(task: &Task) -> SlotPhase {
    // A restart does not begin the delay again.
    let first = Some(task.history().first_serving_at()).filter(|at| *at != UnixTime::EPOCH);
    SlotPhase::Decided { at: first.unwrap_or(task.serving_since()) }
}

fn phase_without_task(target: &Target<'_>, slot: &Slot<'_>) -> SlotPhase {
    let is_in_rollout = match slot.last() {
        Some(last) => is_of_active_rollout(target, last),
        None => Rollout::of(target.service).is_active(),
    };
    let ended_for_good = slot.last().filter(|_| slot.state == SlotState::Done);
    match (is_in_rollout, ended_for_good) {
        (true, Some(last)) => accepted(last),
        (true, None) => SlotPhase::Verifying,
        (false, Some(_)) => SlotPhase::Idle,
        (false, None) => SlotPhase::Down { until: None },
    }
}

fn phase_with_successor(target: &Target<'_>, old: &Task, new: &Task, now: UnixTime) -> SlotPhase {
    if new.is_blocked() {
        let awaits_old = phase_if_awaited(target, old, now).filter(|_| old.occupies_node());
        return awaits_old.unwrap_or(SlotPhase::Unscheduled);
    }
    if !is_available(target.state, old) {
        SlotPhase::Verifying
    } else if crash_loop::is_looping(new, now) {
        SlotPhase::Abandoned
    } else if new.is_prepared() {
        SlotPhase::Preparing
    } else {
        SlotPhase::Verifying
    }
}

/// [`SlotPhase::Down`], if other slots have to wait until this task is ready.
fn phase_if_awaited(target: &Target<'_>, task: &Task, now: UnixTime) -> Option<SlotPhase> {
    // A task that has replaced a working one is awaited, even if earlier successors have failed.
    let replaces_working_task = task.replaces().worked && task.replaces().cause() != ReplacementCause::Restart;
    let is_hopeless = is_lost(target.state, task) || (crash_loop::is_looping(task, now) && !replaces_working_task);
    // A successor may have waited for its image or its turn while the slot still served.
    let predecessor = target.state.task(TaskId::new(&task.replaces().task_id));
    let stopped_at = predecessor.map(|old| old.deregistered_at()).unwrap_or_default();
    let until = task.meta().created_at().max(stopped_at) + DOWN_TIMEOUT;
    (!task.is_ready() && !is_hopeless && now < until).then_some(SlotPhase::Down { until: Some(until) })
}

fn is_of_active_rollout(target: &Target<'_>, task: &Task) -> bool {
    Rollout::of(target.service).is_active() && !target.is_outdated(task)
}

/// When the slot failed in an unfinished rollout. It then holds up no other slot, because the failure ratio decides
/// whether the rollout continues. But it does while it gets a task of the old version or one on another node, and when
/// it has only now given up its working task.
fn failed_in_rollout(target: &Target<'_>, slot: &Slot<'_>) -> Option<UnixTime> {
    let is_starting_otherwise = slot.successor.or(slot.current).is_some_and(|task| {
        let is_new_attempt = match task.replaces().cause() {
            ReplacementCause::Eviction | ReplacementCause::Rebalance => true,
            ReplacementCause::Update => slot.successor.is_none() && task.replaces().worked,
            ReplacementCause::Restart => false,
        };
        !task.is_ready() && !task.health().is_failure() && (is_new_attempt || target.is_outdated(task))
    });
    if Rollout::of(target.service) == Rollout::Done || is_starting_otherwise {
        return None;
    }
    failure(target, slot).map(|(_, at)| at)
}

/// If a task of the slot has failed in the current rollout: its newest task with that specification, and the time.
pub(super) fn failure<'a>(target: &Target<'_>, slot: &Slot<'a>) -> Option<(&'a Task, UnixTime)> {
    let attempts = || slot.tasks.iter().copied().filter(|task| !target.is_outdated(task));
    // A restart of the old version between two attempts interrupts their history.
    let failed_at = attempts().filter_map(|task| restart::failed_at(target.service, task)).min()?;
    Some((attempts().next_back()?, failed_at))
}
