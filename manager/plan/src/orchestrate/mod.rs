//! Creates and stops the tasks of each service.
//!
//! # Walk: an update
//!
//! Each round reads the slots of a changed service from its tasks, and takes these steps:
//!
//! 1. `manager/plan/src/orchestrate/settle.rs` takes in the tasks that have ended, are lost, or were dismissed.
//! 2. `manager/plan/src/orchestrate/scale.rs` decides which slots the service has.
//! 3. `manager/plan/src/orchestrate/rollout.rs` starts a rollout if tasks differ from the specification. It ends,
//!    pauses or rolls back depending on the health of the new tasks (`manager/state/src/health.rs`).
//! 4. `manager/plan/src/orchestrate/intent.rs` says which tasks should be replaced, also for a drain or to rebalance.
//! 5. `manager/plan/src/orchestrate/step.rs` gives such a task a prepared successor, which the scheduler places like
//!    any task. When its node has the image, and `manager/plan/src/orchestrate/budget.rs` allows it, the successor
//!    starts, or the old task stops first.
//!
//! Cost: a change of a task reads all tasks of its service. A service that waits costs nothing, unless it
//! polls for room that other services have.

mod budget;
pub(crate) mod cron;
mod effects;
pub mod handover;
mod intent;
mod job;
pub mod restart;
mod rollout;
pub mod runs;
mod scale;
pub mod settle;
mod step;
pub mod unplaced;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_domain::facts::taint;
use skep_domain::rollout::Rollout;
use skep_domain::round::dirty::{Dirty, DirtyServices};
use skep_domain::round::draft::{Draft, PROVISIONAL, StepResult};
use skep_domain::round::timers::ServiceTimers;
use skep_domain::services::slots::{Slot, Slots};
use skep_domain::services::target::Target;
use skep_domain::verification::is_available;
use skep_proto::id::OwnedServiceId;
use skep_proto::v1::{Service, service_spec::Mode};
use skep_state::State;

use budget::SlotBudget;
use effects::Ids;
use intent::Intent;
use step::SlotStep;

/// What the orchestrator keeps from round to round.
#[derive(Debug, Default)]
pub(crate) struct Orchestrator {
    services: DirtyServices,
    /// The services in which nothing waits for the start of a task. Most reports are about such starts.
    steady: BTreeSet<OwnedServiceId>,
    /// The jobs of one-off tasks. They end with another service, so each round looks at them.
    one_offs: BTreeSet<OwnedServiceId>,
    timers: ServiceTimers,
}

/// Reconciles all dirty services.
pub(crate) fn run(draft: &mut Draft<'_>, memory: &mut Orchestrator, ids: &mut Ids<'_>) {
    let view = draft.state.clone();
    let mut due = memory.services.take(&view, |_| true);
    due.retain(|id, part| *part != Dirty::NOTHING || !memory.steady.contains(id));
    due.extend(memory.timers.expired(draft.now).map(|id| (id, Dirty::Service)));
    due.extend(std::mem::take(&mut memory.one_offs).into_iter().map(|id| (id, Dirty::Service)));
    let dismissed = draft.dismissed.keys().filter_map(|id| view.task(id));
    due.extend(dismissed.map(|task| (task.service_id().to_owned(), Dirty::Service)));
    for id in due.into_keys() {
        memory.timers.set(&id, None);
        memory.steady.remove(&id);
        let Some(service) = view.service(&id) else { continue };
        memory.one_offs.extend(service.one_off().map(|_| id.clone()));
        let mut is_steady = false;
        match draft.observe(|draft| is_steady = reconcile(draft, &view, &service, ids)) {
            StepResult::Decided => memory.services.keep(id, Dirty::Service),
            StepResult::Waits(until) => {
                memory.timers.set(&id, until);
                memory.steady.extend(is_steady.then_some(id));
            }
        }
    }
    memory.timers.earliest().into_iter().for_each(|at| draft.wake_at(at));
}

/// Returns whether the service is steady.
fn reconcile(draft: &mut Draft<'_>, view: &State, service: &Arc<Service>, ids: &mut Ids<'_>) -> bool {
    if service.removing {
        effects::stop_all(draft, view, service, "the service was removed");
    } else if service.one_off().is_some() {
        job::reconcile_one_off(draft, view, service, ids);
    } else if service.is_yielding() && !handover::run(draft, view, service) {
        // It continues in the next round.
    } else if let Some(schedule) = &view.settings(service).schedule {
        runs::reconcile(draft, view, service, schedule, ids);
    } else if service.is_yielding() {
        effects::stop_all(draft, view, service, "replaced by another service");
    } else if service.runs.is_some() {
        runs::forget(draft, service);
    } else if service.is_job() {
        job::reconcile(draft, view, service, ids);
    } else if !service.has_run {
        return reconcile_slots(draft, view, service, ids);
    }
    false
}

fn reconcile_slots(draft: &mut Draft<'_>, view: &State, service: &Service, ids: &mut Ids<'_>) -> bool {
    let target = Target::new(view, service);
    let mut slots = settle::read_slots(draft, &target, &view.tasks_of_service(service.id()).collect::<Vec<_>>());
    match service.spec().mode {
        Some(Mode::Replicated(replicated)) => scale::to_replicas(draft, &target, replicated.replicas, &mut slots),
        _ => {
            scale::forget_failures(draft, &target, &mut slots);
            scale::to_nodes(view, &target.class, &mut slots);
        }
    }
    let Some(next) = rollout::next(draft, &target, &slots) else { return take_steps(draft, &target, &mut slots, ids) };
    draft.put_service(next);
    match draft.state.service(service.id()).filter(|stored| stored.spec_version != PROVISIONAL) {
        Some(stored) => _ = take_steps(draft, &Target::new(view, &stored), &mut slots, ids),
        // It was rolled back. The room of the failed task is for the one that the next round creates.
        None => draft.postpones_placement = true,
    }
    false
}

/// Returns whether no task is to be replaced.
fn take_steps(draft: &mut Draft<'_>, target: &Target<'_>, slots: &mut Slots<'_>, ids: &mut Ids<'_>) -> bool {
    let is_replaced = |slot: &Slot<'_>| {
        slot.successor.is_some() || slot.current.or(slot.last()).is_some_and(|task| Intent::of(target, task).is_some())
    };
    let is_steady = Rollout::of(target.service) == Rollout::Done && !slots.values().any(is_replaced);
    let mut budget = if is_steady { SlotBudget::default() } else { SlotBudget::of(target, slots, draft.now) };
    if rollout::is_on_hold(target, slots) {
        budget.close();
    }
    budget.next_change.into_iter().for_each(|at| draft.wake_at(at));
    let mut slots: Vec<_> = slots.values_mut().filter(|slot| !is_steady || slot.current.is_none()).collect();
    // Slots that do not serve have nothing to lose. A node with a fault may fail the rollout, so its slots are last.
    slots.sort_by_cached_key(|slot| {
        let serving = slot.current.filter(|task| is_available(target.state, task));
        serving.map(|task| task.node_id().and_then(|id| taint(target.state, id)).is_some())
    });
    for slot in slots {
        match step::step(target, slot, &mut budget, draft.now) {
            SlotStep::Wait => {}
            SlotStep::Poll => rollout::poll(draft),
            SlotStep::Create(new) => {
                slot.successor
                    .into_iter()
                    .for_each(|task| effects::withdraw(draft, slot, task, "no node has capacity for it"));
                effects::create(draft, target.service, slot, new, budget.is_canary_phase, ids);
            }
            SlotStep::Exchange(old, new) => {
                effects::stop(draft, slot, old, settle::OUTDATED);
                effects::create(draft, target.service, slot, new, budget.is_canary_phase, ids);
            }
            SlotStep::Release(task) => _ = effects::release(draft, task),
            SlotStep::Stop(task, reason) => effects::stop(draft, slot, task, reason),
            SlotStep::Withdraw(task, reason) => effects::withdraw(draft, slot, task, reason),
        }
    }
    is_steady
}
