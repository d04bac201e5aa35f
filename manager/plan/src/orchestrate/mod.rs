//! Creates and stops the tasks of each service, so that the number of tasks is as specified.
//!
//! Tasks leave nodes that are drained or no longer match the constraints. Tasks of lost nodes are replaced if they can
//! run elsewhere. Tasks that ended are replaced according to the restart policy.
//!
//! A task that was told to stop has a `drain_version`; a task that ended by itself has none. Each round derives the
//! state of every slot from its tasks.

pub(crate) mod canonical;
pub(crate) mod cron;
pub(crate) mod handover;
pub(crate) mod job;
mod reconcile;
pub(crate) mod restart;
mod resting;
pub mod runs;
pub(crate) mod slots;
pub mod update;
pub(crate) mod update_config;

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::id::OwnedServiceId;
use skep_proto::v1::{Service, service_spec};
use skep_state::State;

use crate::constraint::Class;
use crate::orchestrate::reconcile::{read_slots, reconcile_nodes};
use crate::orchestrate::resting::Resting;
use crate::orchestrate::slots::{Ids, Slot, SlotState, Slots, back_off, create_task};
use crate::retire::drain::stop;
use crate::round::dirty::{Dirty, DirtyServices};
use crate::round::draft::{Draft, StepResult};
use crate::round::slot_key::SlotKey;
use crate::round::timers::ServiceTimers;
pub use canonical::{canonical, replaces_tasks, same_meaning};
pub(crate) use runs::MAX_RUNNING;
pub use update::{is_held_back, tasks_to_replace};

/// Maximum number of tasks that one round creates for a service. The next round creates more, so that a large service
/// does not delay the others.
const NEW_TASKS_PER_ROUND: u64 = 5_000;
/// A round that has created this many tasks for each node, and the minimum in all, leaves further large services to the
/// next one. That limits its time and memory. The more tasks a node gets at once, the fewer messages they cost.
const ROUND_TASKS_PER_NODE: usize = 6;
const MIN_ROUND_TASKS: usize = 20_000;
/// A service that lacks no more tasks than this never waits for large ones.
const FEW_TASKS: u64 = 20;

/// What the orchestrator keeps from round to round.
#[derive(Debug, Default)]
pub(crate) struct DirtySlots {
    services: DirtyServices,
    /// A service without an entry is read completely.
    resting: BTreeMap<OwnedServiceId, Resting>,
    updates: update::WatchedUpdates,
    timers: ServiceTimers,
}

/// Reconciles all dirty services.
pub(crate) fn run(draft: &mut Draft<'_>, dirty: &mut DirtySlots, ids: &mut Ids<'_>) {
    let view = draft.state.clone();
    let mut due = dirty.services.take(&view, |_| true);
    for id in dirty.updates.take_due(&view).into_iter().chain(dirty.timers.expired(draft.now)) {
        due.entry(id).or_insert(Dirty::NOTHING);
    }
    while let Some((id, mut part)) = due.pop_first() {
        dirty.updates.remove(&id);
        dirty.timers.set(&id, None);
        let last = dirty.resting.remove(&id);
        let Some(service) = view.service(&id) else { continue };
        let result = draft.observe(|draft| {
            if service.removing {
                for task in part.tasks(&view, &service).into_iter().filter(|t| !t.observed().is_terminal()) {
                    stop(draft, task, "its service is removed");
                }
            } else {
                let scope = Resting::resume(last, std::mem::replace(&mut part, Dirty::NOTHING));
                dirty
                    .resting
                    .extend(reconcile(draft, &view, &service, scope, ids).map(|resting| (id.clone(), resting)));
            }
        });
        let inputs = draft.candidates.take_inputs();
        match result {
            StepResult::Decided => {
                // An update sees the decisions about the services before it.
                for other in dirty.updates.take_due(&draft.state) {
                    match other > id {
                        true => _ = due.entry(other).or_insert(Dirty::NOTHING),
                        false => dirty.services.keep(other, Dirty::NOTHING),
                    }
                }
                // Without a resting slot, the next round need not look for the changed ones.
                let is_whole =
                    dirty.resting.get(&id).is_some_and(|resting| resting.all.len() == 0 && !service.is_global());
                dirty.services.keep(id, if is_whole { Dirty::Service } else { part });
            }
            StepResult::Waits(until) => {
                dirty.timers.set(&id, until);
                dirty.updates.add(&draft.state, service, inputs);
            }
        }
    }
    dirty.timers.earliest().into_iter().for_each(|at| draft.wake_at(at));
}

/// Reconciles a part of a service. Returns its resting slots. `None`: the next round has to read all slots.
fn reconcile(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Arc<Service>,
    (mut resting, part): (Resting, Dirty),
    ids: &mut Ids<'_>,
) -> Option<Resting> {
    if service.is_yielding() {
        handover::run(draft, view, service);
        return None;
    }
    if let Some(schedule) = &view.settings(service).schedule {
        return runs::reconcile(draft, view, service, schedule, (resting, part), ids);
    }
    if service.runs.is_some() {
        runs::forget(draft, service);
        return None;
    }
    if service.is_job() {
        return job::reconcile(draft, view, service, (resting, part), ids);
    }
    if service.has_run {
        return None;
    }
    let class = Class::of(service.spec().task().placement());
    let mut slots = read_slots(draft, view, service, &class, &part.tasks(view, service));
    if let Some(service_spec::Mode::Replicated(replicated)) = service.spec().mode {
        if filled(&slots, &resting) > replicated.replicas {
            resting.read_all(view, service, &mut slots);
        }
        scale(draft, service, replicated.replicas, &resting, &mut slots, ids);
    } else if service.is_global() {
        reconcile_nodes(draft, view, service, &class, &part, &mut slots, ids);
    }
    update::run(draft, view, service, &mut resting, &mut slots, ids);
    Some(resting)
}

fn filled(slots: &Slots<'_>, resting: &Resting) -> u64 {
    slots.values().filter(|slot| slot.is_filled()).count() as u64 + resting.all.len()
}

/// Whether this round may create many more tasks. Nodes that get tasks faster than the managers store their reports
/// would wait beyond their deadlines, open new sessions, and report everything again.
fn has_room_for_many(draft: &Draft<'_>) -> bool {
    let limit = MIN_ROUND_TASKS.max(draft.state.node_count() * ROUND_TASKS_PER_NODE);
    draft.created_tasks() < limit && draft.unreported_tasks() <= limit as u64 / 2
}

/// Brings a replicated service to `replicas` slots.
fn scale(
    draft: &mut Draft<'_>,
    service: &Service,
    replicas: u64,
    resting: &Resting,
    slots: &mut Slots<'_>,
    ids: &mut Ids<'_>,
) {
    let surplus = filled(slots, resting).saturating_sub(replicas);
    for key in slots::to_remove(&draft.state, service, slots, surplus) {
        if let Some(slot) = slots.get_mut(&key) {
            for task in slot.live.drain(..).chain(slot.newest.filter(|n| n.observed().is_terminal())) {
                stop(draft, task, "its service was scaled down");
            }
            slot.state = SlotState::Removed;
        }
    }
    // The parallelism of updates also limits how many tasks run beside their successors.
    let moving = slots.values().filter(|slot| slot.leaving && !slot.stops_first && slot.live.len() > 1).count() as u64;
    let mut room = match update_config::config_of(service, false).parallelism {
        0 => u64::MAX,
        limit => limit.saturating_sub(moving),
    };
    for slot in slots.values_mut() {
        match slot.state {
            SlotState::Restart { not_before } => create_task(draft, service, slot, Some(not_before), ids),
            SlotState::Live if slot.leaving && slot.live.len() == 1 && (room > 0 || slot.stops_first) => {
                room -= u64::from(!slot.stops_first);
                let not_before = back_off(draft, service, slot);
                create_task(draft, service, slot, not_before, ids);
            }
            _ => {}
        }
    }
    let mut missing = replicas.saturating_sub(filled(slots, resting)).min(NEW_TASKS_PER_ROUND);
    if missing > FEW_TASKS && !has_room_for_many(draft) {
        return draft.look_again();
    }
    let mut numbers = resting.all.other_numbers();
    while missing > 0
        && let Some(number) = numbers.next()
    {
        let slot = slots.entry(SlotKey::Number(number)).or_insert_with(|| Slot::empty(SlotKey::Number(number)));
        match slot.state {
            SlotState::Empty => create_task(draft, service, slot, None, ids),
            SlotState::Stopping => slot.refill = true,
            SlotState::Removed | SlotState::Live | SlotState::Done | SlotState::Restart { .. } => continue,
        }
        missing -= 1;
    }
}
