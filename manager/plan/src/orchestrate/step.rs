//! The one way to replace a task. The successor is created first, and is the reservation: a task that serves is stopped
//! only when its successor has a node, its addresses and the image.

use skep_domain::allocate::host_ports;
use skep_domain::nodes::{is_silent, node_state};
use skep_domain::rollout::{self, Rollout};
use skep_domain::services::slots::{Slot, SlotState};
use skep_domain::services::target::Target;
use skep_domain::verification::{self, is_available};
use skep_proto::time::UnixTime;
use skep_proto::v1::{NodeState, ReplacementCause, ReplacementOrder, Task, UpdateOrder, Wait};

use super::budget::{SlotBudget, failure};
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
    /// Nothing, but other services are about to leave room.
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

/// Decides the next step of a slot.
pub(super) fn step<'a>(target: &Target<'_>, slot: &Slot<'a>, budget: &mut SlotBudget, now: UnixTime) -> SlotStep<'a> {
    let Some(old) = slot.current else { return fill(target, slot, budget) };
    let is_paused = Rollout::of(target.service) == Rollout::Paused;
    match (slot.successor, Intent::of(target, old)) {
        (Some(new), _) if new.replaces().cause() == ReplacementCause::Update && target.is_outdated(new) => {
            SlotStep::Withdraw(new, OUTDATED)
        }
        // A paused rollout waits for the user, and must not keep the slot from other replacements.
        (Some(new), Some(_))
            if new.replaces().cause() == ReplacementCause::Update && is_paused && !budget.accepts(new) =>
        {
            SlotStep::Withdraw(new, "the old task must move to another node")
        }
        (Some(new), _) if !new.is_prepared() => {
            let is_known = new.replaces().cause() != ReplacementCause::Update;
            match budget.accepts(new) || (is_known && verification::serves(new)) {
                true => SlotStep::Stop(old, "the new task is ready"),
                false => SlotStep::Wait,
            }
        }
        (Some(new), intent) => match intent.filter(|intent| intent.cause == new.replaces().cause()) {
            None => SlotStep::Withdraw(new, "the old task is kept"),
            Some(intent)
                if (intent.order, new.replaces().order())
                    == (ReplacementOrder::StartFirst, ReplacementOrder::StopFirst) =>
            {
                SlotStep::Withdraw(new, "the update order changed to start-first")
            }
            Some(intent) if new.is_blocked() => without_room(target, old, new, intent, budget),
            Some(_) => hand_over(target, old, new, budget),
        },
        (None, Some(intent)) if !old.is_prepared() => begin(target, slot, old, intent, budget, now),
        (None, _) => SlotStep::Wait,
    }
}

/// The step of a slot without a task in service.
fn fill<'a>(target: &Target<'_>, slot: &Slot<'a>, budget: &mut SlotBudget) -> SlotStep<'a> {
    let last = slot.last();
    let like = last.filter(|last| keeps_spec(target, last));
    match slot.state {
        SlotState::Empty => SlotStep::Create(NewTask { like, ..NewTask::default() }),
        SlotState::Restart { not_before } => {
            let is_same = like.is_some() || !last.is_some_and(|last| target.is_outdated(last));
            SlotStep::Create(NewTask { like, not_before: is_same.then_some(not_before), intent: None })
        }
        SlotState::Done => match last.and_then(|last| Intent::of(target, last)) {
            intent @ Some(Intent { cause: ReplacementCause::Update, .. })
                if budget.start_verifying(ReplacementOrder::StartFirst) =>
            {
                SlotStep::Create(NewTask { intent, ..NewTask::default() })
            }
            _ => SlotStep::Wait,
        },
        SlotState::Live | SlotState::Stopping => SlotStep::Wait,
    }
}

/// The successor that an intent asks for.
fn successor<'a>(target: &Target<'_>, old: &'a Task, intent: Intent) -> NewTask<'a> {
    let like = Some(old).filter(|old| intent.cause != ReplacementCause::Update && keeps_spec(target, old));
    NewTask { intent: Some(intent), like, not_before: None }
}

/// Gives a task a successor when it is the turn of its slot.
fn begin<'a>(
    target: &Target<'_>,
    slot: &Slot<'a>,
    old: &'a Task,
    intent: Intent,
    budget: &mut SlotBudget,
    now: UnixTime,
) -> SlotStep<'a> {
    let (service, is_update) = (target.service, intent.cause == ReplacementCause::Update);
    let (policy, mut new) = (service.spec().task().restart(), successor(target, old, intent));
    if let Some((failed, _)) = failure(target, slot, now).filter(|_| is_update) {
        // The slot has had its turn, and the rollout tolerates the failure.
        let delay = restart::delay_if_allowed(policy, failed);
        return delay
            .map_or(SlotStep::Wait, |delay| SlotStep::Create(NewTask { not_before: Some(now + delay), ..new }));
    }
    let failed =
        slot.tasks.last().filter(|task| !is_update && task.observed().is_terminal() && task.deregistered_version == 0);
    new.not_before = failed.map(|failed| now + restart::delay_with_back_off(policy, failed));
    // A restart from before the change, or of a version that does not work, is no better than a new task.
    let is_stale_restart = Rollout::of(service) == Rollout::Running
        && (old.meta().created_ns <= service.revision_ns || (old.history.is_some() && !old.replaces().worked));
    match old.occupies_node() {
        true if is_available(target.state, old) => {
            if budget.prepare() {
                SlotStep::Create(new)
            } else {
                SlotStep::Wait
            }
        }
        false if is_stale_restart && old.is_blocked() => SlotStep::Exchange(old, new),
        // It keeps its room during its restart delay, and gets a successor when it has started.
        false if !is_stale_restart && !old.is_blocked() => SlotStep::Wait,
        _ if !budget.start_verifying(ReplacementOrder::StartFirst) => SlotStep::Wait,
        false if is_stale_restart => SlotStep::Exchange(old, new),
        _ => SlotStep::Create(new),
    }
}

/// The step of a slot whose successor has no node or no address.
fn without_room<'a>(
    target: &Target<'_>,
    old: &'a Task,
    new: &Task,
    intent: Intent,
    budget: &mut SlotBudget,
) -> SlotStep<'a> {
    let starts_first = new.replaces().order() == ReplacementOrder::StartFirst;
    match intent.cause {
        _ if starts_first && intent.order == ReplacementOrder::StopFirst => {
            SlotStep::Create(successor(target, old, intent))
        }
        // As in Docker, a drain empties its node, unless the service itself asks for start-first.
        ReplacementCause::Eviction if intent.order == ReplacementOrder::StopFirst || !asks_to_start_first(target) => {
            if budget.start_verifying(ReplacementOrder::StopFirst) {
                SlotStep::Stop(old, EVICTED)
            } else {
                SlotStep::Wait
            }
        }
        _ if awaits_other_order(target, new) && budget.is_idle() => {
            match schedule::is_schedulable_soon(target.state, new) {
                true => SlotStep::Poll,
                false => SlotStep::Create(successor(target, old, Intent { order: ReplacementOrder::Either, ..intent })),
            }
        }
        _ => SlotStep::Wait,
    }
}

fn asks_to_start_first(Target { state, service, .. }: &Target<'_>) -> bool {
    rollout::config(service).order() == UpdateOrder::StartFirst && !state.settings(service).has_automatic_updates
}

/// Whether the blocked successor of a start-first task is about to give up that order.
pub(super) fn awaits_other_order(target: &Target<'_>, new: &Task) -> bool {
    let would_help = match new.replaces().cause() {
        // An evicted task can pass on its addresses, but not its node.
        ReplacementCause::Eviction => new.wait() == Wait::Address,
        cause => cause == ReplacementCause::Update && new.is_blocked(),
    };
    would_help && new.is_prepared() && new.replaces().order() == ReplacementOrder::StartFirst && may_stop_first(target)
}

/// Whether other replicas serve meanwhile, routers queue the requests, or no free resources would ever let two tasks
/// run on one node.
fn may_stop_first(target: &Target<'_>) -> bool {
    let Target { state, service, .. } = *target;
    state.task_totals(service.id()).ready > 1
        || state.settings(service).has_automatic_updates
        || host_ports::in_spec(service).next().is_some()
        || service.spec().task().placement().max_replicas != 0
}

/// Lets a prepared successor take over, once its node has the images and the budget allows that.
fn hand_over<'a>(target: &Target<'_>, old: &'a Task, new: &'a Task, budget: &mut SlotBudget) -> SlotStep<'a> {
    let shares = new.node_id == old.node_id || new.inherits_address();
    let answers =
        target.state.node_of(new).is_some_and(|node| node_state(&node) == NodeState::Ready && !is_silent(&node));
    let order = match new.replaces().order() {
        ReplacementOrder::Either if !shares => ReplacementOrder::StartFirst,
        ReplacementOrder::Either
            if budget.all_slots_available() && is_available(target.state, old) && !may_stop_first(target) =>
        {
            return SlotStep::Withdraw(new, "no other replica is available to serve requests");
        }
        order => order,
    };
    // A slot that does not serve has taken its share with its successor.
    if !new.has_images() || !answers || (is_available(target.state, old) && !budget.start_verifying(order)) {
        return SlotStep::Wait;
    }
    match (order, new.replaces().cause()) {
        (ReplacementOrder::StartFirst, _) => SlotStep::Release(new),
        (_, ReplacementCause::Update) => SlotStep::Stop(old, OUTDATED),
        _ => SlotStep::Stop(old, EVICTED),
    }
}
