//! The one way to replace a task. The successor is created first, and is the reservation: a task that serves is stopped
//! only when its successor has a node, its addresses and the image.
//!
//! Each round finds the [`SlotStage`] of a slot, and takes the first step that applies. Otherwise the slot waits. An
//! *intent* is a reason to replace the old task: an update, an eviction or rebalancing ([`Intent`]). Steps marked *
//! also wait until the [`budget`](super::budget) allows them.
//!
//! | stage | if | step |
//! |---|---|---|
//! | `NoTask` | the slot is new, or its last task was stopped | create a task |
//! | | its task ended, and the restart policy allows another | create one, after the restart delay |
//! | | its task ended for good, and is outdated | create one with the new specification * |
//! | `Steady` | | none: there is no intent, or the task still waits for its own predecessor |
//! | `NeedsSuccessor` | a new task of this update has failed in the slot | create another, as the restart policy says |
//! | | the old task has a node | create a prepared successor * |
//! | | it is a stale restart, and no node suits it | exchange it for a new task |
//! | | it is a stale restart in its delay | exchange it for a new task * |
//! | | it is another task that no node suits | create a prepared successor * |
//! | `SuccessorObsolete` | the specification, the intent or the order has changed | withdraw the successor |
//! | `SuccessorUnscheduled` | the order has changed to stop-first | create another successor |
//! | | the old task is evicted, and its service is not start-first | stop the old task * |
//! | | start-first, but it [may stop first](may_stop_first) | create a successor that may use the old task's room |
//! | `SuccessorPrepared` | it needs that room, and no other replica serves | withdraw the successor |
//! | | the old task does not serve, and there are [enough canaries](has_enough_canaries) | none |
//! | | its node has the image, and the order is start-first | start the successor * |
//! | | its node has the image, and the order is stop-first | stop the old task * |
//! | `SuccessorStarted` | in an update, it is [accepted](SlotBudget::accepts), and routers need no old task | stop the old task |
//! | | otherwise, it serves; or it fails a check as the old task does, or for too long | stop the old task |
//!
//! After a stop, [`settle`](super::settle) starts a prepared successor once the old task has ended. It also withdraws a
//! successor that fails, so that the slot needs a successor again, and stops the old task if one exits by design.
//! If the old task exits before its turn, a prepared canary takes over unless there are enough canaries.

use skep_domain::allocate::host_ports;
use skep_domain::facts::{Taint, taint};
use skep_domain::nodes::{is_silent, node_state};
use skep_domain::rollout::{self, Rollout};
use skep_domain::services::slots::{Slot, SlotState};
use skep_domain::services::target::Target;
use skep_domain::verification::{failed_check_deadline, is_available};
use skep_proto::id::TaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{NodeState, ReplacementCause, ReplacementOrder, Task, UpdateOrder, Wait};

use super::budget::{SlotBudget, failure, has_enough_canaries};
use super::effects::NewTask;
use super::intent::Intent;
use super::restart;
use super::settle::{EVICTED, OUTDATED};
use crate::schedule;
use crate::slot_spec::keeps_spec;

/// What happens to a slot in this round.
#[derive(Debug, Clone, Copy)]
pub(super) enum SlotStep<'a> {
    /// Nothing, until a task or node of the service changes.
    Wait,
    /// Nothing, but that may change without a change of this service.
    Poll,
    /// The slot gets a task, or its task gets a successor in the place of the one that it may have.
    Create(NewTask<'a>),
    /// A new task takes the place of one that has no node.
    Exchange(&'a Task, NewTask<'a>),
    /// The successor starts beside its predecessor.
    Release(&'a Task),
    Stop(&'a Task, &'static str),
    Withdraw(&'a Task, &'static str),
}

impl SlotStep<'_> {
    fn only_if(self, is_allowed: bool) -> Self {
        if is_allowed { self } else { Self::Wait }
    }
}

/// How far the replacement of a slot's task is. The module's table describes the variants.
#[derive(Debug, Clone, Copy)]
enum SlotStage<'a> {
    NoTask,
    Steady,
    NeedsSuccessor { old: &'a Task, intent: Intent },
    SuccessorObsolete { new: &'a Task, reason: &'static str },
    SuccessorUnscheduled { old: &'a Task, new: &'a Task, intent: Intent },
    SuccessorPrepared { old: &'a Task, new: &'a Task },
    SuccessorStarted { old: &'a Task, new: &'a Task },
}

/// Decides the next step of a slot.
pub(super) fn step<'a>(target: &Target<'_>, slot: &Slot<'a>, budget: &mut SlotBudget, now: UnixTime) -> SlotStep<'a> {
    match stage(target, slot, budget) {
        SlotStage::NoTask => fill(target, slot, budget),
        SlotStage::Steady => SlotStep::Wait,
        SlotStage::NeedsSuccessor { old, intent } => create_successor(target, slot, old, intent, budget, now),
        SlotStage::SuccessorObsolete { new, reason } => SlotStep::Withdraw(new, reason),
        SlotStage::SuccessorUnscheduled { old, new, intent } => make_room(target, old, new, intent, budget),
        SlotStage::SuccessorPrepared { old, new } => hand_over(target, old, new, budget),
        SlotStage::SuccessorStarted { old, new } => retire(old, new, budget, now),
    }
}

fn stage<'a>(target: &Target<'_>, slot: &Slot<'a>, budget: &SlotBudget) -> SlotStage<'a> {
    let Some(old) = slot.current else { return SlotStage::NoTask };
    let intent = Intent::of(target, old);
    let Some(new) = slot.successor else {
        return match intent.filter(|_| !old.is_prepared()) {
            Some(intent) => SlotStage::NeedsSuccessor { old, intent },
            None => SlotStage::Steady,
        };
    };
    let obsolete = |reason| SlotStage::SuccessorObsolete { new, reason };
    let is_update = new.replaces().cause() == ReplacementCause::Update;
    // After a rollback, the old task may be current again while its successor is not.
    if target.is_outdated(new) && (is_update || !target.is_outdated(old)) {
        return obsolete(OUTDATED);
    }
    // A paused rollout waits for the user, and must not keep the slot from other replacements.
    if is_update && Rollout::of(target.service) == Rollout::Paused && intent.is_some() && !budget.accepts(new) {
        return obsolete("the old task must move to another node");
    }
    if !new.is_prepared() {
        return SlotStage::SuccessorStarted { old, new };
    }
    let Some(intent) = intent.filter(|intent| intent.cause == new.replaces().cause()) else {
        return obsolete("the old task is kept");
    };
    if new.replaces().order() == ReplacementOrder::StopFirst && intent.order == ReplacementOrder::StartFirst {
        obsolete("the update order changed to start-first")
    } else if new.is_blocked() {
        SlotStage::SuccessorUnscheduled { old, new, intent }
    } else {
        SlotStage::SuccessorPrepared { old, new }
    }
}

/// The step in [`SlotStage::NoTask`].
fn fill<'a>(target: &Target<'_>, slot: &Slot<'a>, budget: &mut SlotBudget) -> SlotStep<'a> {
    let last = slot.last();
    let like = last.filter(|last| keeps_spec(target, last));
    match slot.state {
        SlotState::Empty => SlotStep::Create(NewTask { like, ..NewTask::default() }),
        SlotState::Restart { not_before } => {
            // Another specification may be the cure, so it starts at once.
            let gets_other_spec = like.is_none() && last.is_some_and(|last| target.is_outdated(last));
            SlotStep::Create(NewTask { like, not_before: (!gets_other_spec).then_some(not_before), intent: None })
        }
        SlotState::Done => {
            let intent = last.and_then(|last| Intent::of(target, last));
            let is_outdated = intent.is_some_and(|intent| intent.cause == ReplacementCause::Update);
            SlotStep::Create(NewTask { intent, ..NewTask::default() }).only_if(is_outdated && budget.try_repair())
        }
        SlotState::Live | SlotState::Stopping => SlotStep::Wait,
    }
}

/// The step in [`SlotStage::NeedsSuccessor`].
fn create_successor<'a>(
    target: &Target<'_>,
    slot: &Slot<'a>,
    old: &'a Task,
    intent: Intent,
    budget: &mut SlotBudget,
    now: UnixTime,
) -> SlotStep<'a> {
    let policy = target.service.spec().task().restart();
    let mut new = successor(target, old, intent);
    if intent.cause != ReplacementCause::Update {
        // A failed attempt of an update says nothing about this successor.
        let is_alike = |task: &Task| task.replaces().cause() != ReplacementCause::Update;
        let failed_attempt = slot.tasks.last().filter(|task| task.has_ended_by_itself() && is_alike(task));
        new.not_before = failed_attempt.map(|failed| now + restart::delay_with_back_off(policy, failed));
    } else if let Some((failed, _)) = failure(target, slot) {
        // The slot has had its turn, and the rollout tolerates the failure.
        let Some(delay) = restart::delay_if_allowed(policy, failed) else { return SlotStep::Wait };
        return SlotStep::Create(NewTask { not_before: Some(now + delay), ..new });
    }
    if is_available(target.state, old) {
        return SlotStep::Create(new).only_if(budget.try_prepare());
    }
    // The old task does not serve, so the successor takes over as soon as it can.
    if old.occupies_node() {
        return SlotStep::Create(new).only_if(budget.try_repair());
    }
    match (is_stale_restart(target, old), old.is_blocked()) {
        (true, true) => SlotStep::Exchange(old, new),
        (true, false) => SlotStep::Exchange(old, new).only_if(budget.try_repair()),
        (false, true) => SlotStep::Create(new).only_if(budget.try_repair()),
        // It keeps its room during its restart delay, and gets a successor when it has started.
        (false, false) => SlotStep::Wait,
    }
}

/// Whether a task that has not started is no better than a new one: it is from before the change, or restarts a version
/// that does not work.
fn is_stale_restart(target: &Target<'_>, task: &Task) -> bool {
    let is_from_before = task.meta().created_ns <= target.service.revision_ns;
    let restarts_broken_version = task.history.is_some() && !task.replaces().worked;
    match Rollout::of(target.service) {
        Rollout::Running => is_from_before || restarts_broken_version,
        Rollout::Blocked => restarts_broken_version,
        Rollout::Paused | Rollout::Done => false,
    }
}

/// The successor that an intent asks for.
fn successor<'a>(target: &Target<'_>, old: &'a Task, intent: Intent) -> NewTask<'a> {
    let has_same_spec = intent.cause != ReplacementCause::Update && keeps_spec(target, old);
    NewTask { intent: Some(intent), like: has_same_spec.then_some(old), not_before: None }
}

/// The step in [`SlotStage::SuccessorUnscheduled`].
fn make_room<'a>(
    target: &Target<'_>,
    old: &'a Task,
    new: &Task,
    intent: Intent,
    budget: &mut SlotBudget,
) -> SlotStep<'a> {
    let stops_first = intent.order == ReplacementOrder::StopFirst;
    // Without the restart delay of this successor, attempts that fail at once would follow each other without a pause.
    let not_before = (new.not_before_ns != 0).then(|| new.not_before());
    let in_order =
        |order| SlotStep::Create(NewTask { not_before, ..successor(target, old, Intent { order, ..intent }) });
    if stops_first && new.replaces().order() == ReplacementOrder::StartFirst {
        return in_order(ReplacementOrder::StopFirst);
    }
    // As in Docker, a drain empties its node, unless the service itself asks for start-first.
    if intent.cause == ReplacementCause::Eviction && (stops_first || !asks_to_start_first(target)) {
        return SlotStep::Stop(old, EVICTED).only_if(budget.try_replace(ReplacementOrder::StopFirst));
    }
    if !awaits_other_order(target, new) || budget.has_replacement_in_progress() {
        SlotStep::Wait
    } else if schedule::is_schedulable_soon(target.state, new) {
        SlotStep::Poll
    } else {
        in_order(ReplacementOrder::Either)
    }
}

fn asks_to_start_first(Target { state, service, .. }: &Target<'_>) -> bool {
    rollout::config(service).order() == UpdateOrder::StartFirst && !rollout::is_automatic(state, service)
}

/// Whether the blocked successor of a start-first task is about to give up that order.
pub(super) fn awaits_other_order(target: &Target<'_>, new: &Task) -> bool {
    let would_help = match new.replaces().cause() {
        ReplacementCause::Update => new.is_blocked() && (new.wait() == Wait::Address || can_use_old_node(target, new)),
        // An evicted task can pass on its addresses, but not its node.
        ReplacementCause::Eviction => new.wait() == Wait::Address,
        ReplacementCause::Restart | ReplacementCause::Rebalance => false,
    };
    would_help && new.is_prepared() && new.replaces().order() == ReplacementOrder::StartFirst && may_stop_first(target)
}

/// The room of a predecessor is of no use while its node can't start tasks. After that fault, both may fit.
fn can_use_old_node(target: &Target<'_>, new: &Task) -> bool {
    let old = target.state.task(TaskId::new(&new.replaces().task_id));
    let old_taint = old.and_then(|old| taint(target.state, old.node_id()?));
    !old_taint.is_some_and(Taint::prevents_starts)
}

/// Whether other replicas serve meanwhile, routers queue the requests, or no free resources would ever let two tasks
/// run on one node.
fn may_stop_first(target: &Target<'_>) -> bool {
    let Target { state, service, .. } = *target;
    // The totals still include the tasks that a scale-down stops in this round.
    let has_other_replicas = state.task_totals(service.id()).ready > 1 && service.spec().replicas() != Some(1);
    has_other_replicas
        || rollout::is_automatic(state, service)
        || host_ports::in_spec(service).next().is_some()
        || service.spec().task().placement().max_replicas != 0
}

/// The step in [`SlotStage::SuccessorPrepared`].
fn hand_over<'a>(target: &Target<'_>, old: &'a Task, new: &'a Task, budget: &mut SlotBudget) -> SlotStep<'a> {
    let old_serves = is_available(target.state, old);
    let order = effective_order(old, new);
    if order == ReplacementOrder::Either && old_serves && budget.all_slots_available() && !may_stop_first(target) {
        return SlotStep::Withdraw(new, "no other replica is available to serve requests");
    }
    let is_node_reachable =
        target.state.node_of(new).is_some_and(|node| node_state(&node) == NodeState::Ready && !is_silent(&node));
    if !new.has_images() || !is_node_reachable {
        return SlotStep::Wait;
    }
    let step = match (order, new.replaces().cause()) {
        (ReplacementOrder::StartFirst, _) => SlotStep::Release(new),
        (_, ReplacementCause::Update) => SlotStep::Stop(old, OUTDATED),
        _ => SlotStep::Stop(old, EVICTED),
    };
    if old_serves {
        return step.only_if(budget.try_replace(order));
    }
    // This slot has had its turn already. But other slots have gone ahead if its successor had to wait for room.
    let is_update = new.replaces().cause() == ReplacementCause::Update;
    let may_be_overtaken = if old.occupies_node() { is_update } else { new.is_canary };
    step.only_if(!(may_be_overtaken && has_enough_canaries(target)))
}

/// The step in [`SlotStage::SuccessorStarted`].
fn retire<'a>(old: &'a Task, new: &Task, budget: &SlotBudget, now: UnixTime) -> SlotStep<'a> {
    let stop = SlotStep::Stop(old, "the new task is ready");
    if new.replaces().cause() == ReplacementCause::Update {
        return stop.only_if(budget.accepts(new) && !budget.keeps_old_tasks);
    }
    if !new.has_failed_check() {
        return stop.only_if(new.serves());
    }
    // It has the same specification, so it probably only starts slowly. A drain must not wait for ever.
    let may_get_better = !old.has_failed_check() && now < failed_check_deadline(new, None);
    if may_get_better { SlotStep::Poll } else { stop }
}

/// A successor that may use the room of its predecessor still starts first if it has found other room.
fn effective_order(old: &Task, new: &Task) -> ReplacementOrder {
    let order = new.replaces().order();
    let uses_old_room = new.node_id == old.node_id || new.inherits_address();
    if order == ReplacementOrder::Either && !uses_old_room { ReplacementOrder::StartFirst } else { order }
}
