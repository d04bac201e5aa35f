//! Rolling updates: replaces tasks that do not match the current specification, `parallelism` at a time. If too many
//! new tasks fail, the update pauses or is rolled back.
//!
//! The progress of an update is derived from `Service.update_status` and the tasks. A slot is *outdated* while its task
//! does not match the specification, and *settled* when its new task has run for the configured delay. A new task that
//! failed counts as one that runs: the next slot follows, and the failure ratio decides what becomes of the update.
//!
//! A slot whose new task has no node does not hold up the others. That is safe because a task that works is only
//! stopped if its successor will have a node. Otherwise it is *kept*, and the update pauses after all other slots until
//! a node is available. It is also only stopped when that node has the image: see `preparation`.
//!
//! # Walk: an update
//!
//! 1. `manager/plan/src/orchestrate/canonical.rs` decides which tasks differ from the new specification. It compares
//!    canonical forms, which are never stored.
//! 2. `manager/plan/src/orchestrate/update/` replaces some of them at a time. Before it stops a task that works,
//!    `manager/plan/src/schedule/places.rs` tells whether the successor will have a node. If not, the task is kept and
//!    the next one follows.
//! 3. `manager/plan/src/progress.rs` gives clients the result, with the tasks that have no node.

mod preparation;
mod status;
mod survey;
mod target;
mod unplaced;
mod watched;

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Duration;

use skep_common::phrases::DUE_TO_FAILED_TASK;
use skep_proto::time::UnixTime;
use skep_proto::v1::{FailureAction, Service, Task, TaskState, TaskStatus, UpdateConfig, UpdateOrder, UpdateState};
use skep_state::State;

use crate::images::requests;
use crate::nodes::{is_lost, is_unreachable};
use crate::orchestrate::restart;
use crate::orchestrate::resting::{Rest, Resting};
use crate::orchestrate::slots::{Ids, Slot, SlotState, Slots, back_off, create_task};
use crate::orchestrate::update_config::config_of;
use crate::progress::serves_with_error;
use crate::retire::drain::stop;
use crate::round::draft::{Draft, PROVISIONAL};
use crate::round::slot_key::SlotKey;
use crate::schedule::{Candidates, Places, is_refused};
pub use status::waits_for_nodes;
use survey::{Survey, current_task};
use target::Target;
pub(crate) use target::is_displaced;
pub use target::{is_current, tasks_to_replace};
pub(crate) use unplaced::unplaced_tasks;
pub(super) use watched::WatchedUpdates;

/// Why an update stops a task.
const OUTDATED: &str = "its specification is outdated";
/// How long an update waits for a new task to open a port, after its readiness timeout. It fails then.
const FAULT_TIMEOUT: Duration = Duration::from_mins(2);

/// The next step of an update. Slots are indexes in the list of replicas.
#[derive(Debug, Default)]
struct UpdateStep {
    /// Outdated slots whose task is replaced now, and how.
    chosen: Vec<(usize, UpdateOrder)>,
    /// Outdated slots whose task keeps running, because its successor would have no node.
    kept: Vec<usize>,
    /// Slots whose new task has no node.
    unplaced: Vec<usize>,
}

/// The next step depends on resting slots. Nothing was decided that can't be decided twice.
struct NeedsAllSlots;

/// Continues the update of a service, or starts one if tasks are outdated. Then lets the slots rest that the next step
/// does not depend on.
pub(super) fn run<'a>(
    draft: &mut Draft<'_>,
    view: &'a State,
    service: &Arc<Service>,
    resting: &mut Resting,
    slots: &mut Slots<'a>,
    ids: &mut Ids<'_>,
) {
    let config = config_of(service, is_rollback(service));
    let has_begun = is_updating(service) || waits_for_nodes(service.update_status());
    if has_begun {
        let places = requests::preparation(service).into_iter().flat_map(|preparation| &preparation.places);
        let prepared = places.filter_map(|place| view.task(place.task_id())).map(|task| SlotKey::of(&task).into());
        resting.read(view, service, prepared.collect(), slots);
        let next = resting.unfinished.iter().take(usize::try_from(parallelism(&config)).unwrap_or(usize::MAX));
        let next = next.collect();
        resting.read(view, service, next, slots);
    } else if is_due(view, service, slots) {
        resting.read_all(view, service, slots);
    } else {
        return resting.store(slots, |_| Some(Rest::Finished));
    }
    let mut candidates = std::mem::take(&mut draft.candidates);
    while service.spec_version != PROVISIONAL && advance(draft, service, resting, slots, ids, &mut candidates).is_some()
    {
        resting.read_all(view, service, slots);
    }
    draft.candidates = candidates;
    match has_begun {
        true => store(resting, slots, Target::new(view, service), draft.now - config.delay()),
        false => resting.store(slots, |_| None),
    }
}

/// Lets the slots rest whose task works, and either waits for its turn or was ready at `settled_at`. The latest new
/// task stays active, because the monitoring period begins with it.
fn store(resting: &mut Resting, slots: &Slots<'_>, mut target: Target<'_>, settled_at: UnixTime) {
    let mut latest = None;
    resting.store(slots, |slot| {
        let task = slot.live.first().filter(|task| works(task) && task.status().error.is_empty())?;
        let ready_at = task.meta().updated_at();
        match target.is_outdated(task) {
            _ if restart::failed_at(target.service, slot.newest?).is_some() => None,
            true => Some(Rest::Unfinished),
            false if ready_at > settled_at => None,
            false => {
                latest = latest.max(Some((ready_at, slot.key)));
                Some(Rest::Finished)
            }
        }
    });
    if let Some((ready_at, key)) = latest {
        resting.last_ready = resting.last_ready.max(ready_at);
        resting.keep_active(key);
    }
}

fn advance(
    draft: &mut Draft<'_>,
    service: &Arc<Service>,
    resting: &Resting,
    slots: &mut Slots<'_>,
    ids: &mut Ids<'_>,
    candidates: &mut Candidates,
) -> Option<NeedsAllSlots> {
    let (rollback, active) = (is_rollback(service), is_updating(service));
    let waits = waits_for_nodes(service.update_status());
    let (config, view) = (config_of(service, rollback), draft.state.clone());
    let mut target = Target::new(&view, service);
    let mut list: Vec<&mut Slot<'_>> = slots.values_mut().filter(|s| s.is_replica()).collect();
    list.iter_mut().for_each(|slot| keep_predecessor(draft, &mut target, slot));
    let mut survey = Survey::of(&mut target, &config, &list, resting.all.len(), draft.now);
    if survey.last_ready < resting.last_ready {
        return Some(NeedsAllSlots);
    }
    let is_needed = active || waits || survey.has_outdated();
    if let Some(settled) = survey.next_settled.filter(|_| is_needed) {
        draft.wake_at(settled);
    }
    if active
        && config.failure_action() != FailureAction::Continue
        && halts(draft, service, &config, &mut target, &survey, &list)
    {
        return None;
    }
    let missing_images = preparation::take_failures(draft, &view, service, &list, &mut survey.outdated);
    if let Some(cause) = &missing_images.of_image {
        status::fail(draft, service, &config, rollback, cause);
        return None;
    }
    // Most rounds of an update only wait for a task, and need no table of nodes.
    let mut places = LazyCell::new(|| Places::of(&view, service, candidates));
    let step = is_needed.then(|| next_step(&view, &config, &survey, &list, &mut places));
    if step.as_ref().is_some_and(|step| !step.kept.is_empty()) && resting.unfinished.len() > 0 {
        return Some(NeedsAllSlots);
    }
    for at in &survey.to_restart {
        restart_beside(draft, service, list[*at], ids);
    }
    let step = step?;
    // These serve nothing, so the parallelism does not limit them.
    for at in &survey.refused {
        list[*at].live.pop().into_iter().for_each(|task| stop(draft, task, OUTDATED));
    }
    let started = if active { service.update_status().started_at() } else { draft.now };
    for (at, order) in preparation::prepare(draft, service, &list, &step.chosen, started) {
        replace(draft, service, order, list[at], ids);
    }
    let blocked: Vec<&Slot<'_>> = step.kept.iter().chain(&step.unplaced).map(|at| &*list[*at]).collect();
    let has_old_tasks = blocked.iter().any(|slot| slot.live.iter().any(|task| target.is_outdated(task)));
    // If no new task has a node, nothing has shown that the specification works.
    let is_unfinished = has_old_tasks || (!blocked.is_empty() && blocked.len() as u64 == survey.total);
    let replaces = !step.chosen.is_empty() || !survey.refused.is_empty();
    let has_turns_left = step.kept.len() < survey.outdated.len();
    if !active {
        if !waits || replaces || !(is_unfinished || has_turns_left) {
            status::start(draft, service, rollback);
        }
        return None;
    }
    let is_busy = replaces || has_turns_left || survey.starting > step.unplaced.len() as u64;
    if !is_busy && !blocked.iter().any(|slot| places.opens_soon(slot.key, &on_nodes(slot))) {
        let end = status::End { rollback, without_node: blocked.len(), is_unfinished };
        match &missing_images.of_node {
            Some(cause) => status::fail(draft, service, &config, rollback, cause),
            None => status::end(draft, service, &survey, &config, end),
        }
    }
    None
}

/// Fails an update whose new tasks do not work, or gives them more time. Returns whether it did either.
fn halts(
    draft: &mut Draft<'_>,
    service: &Arc<Service>,
    config: &UpdateConfig,
    target: &mut Target<'_>,
    survey: &Survey,
    list: &[&mut Slot<'_>],
) -> bool {
    let cause = if survey.has_failed(config) {
        format!("{DUE_TO_FAILED_TASK} {}", survey.failed_task)
    } else if let Some(task) = faulty_successor(target, survey, list) {
        let until = task.meta().updated_at() + FAULT_TIMEOUT;
        if until > draft.now {
            draft.wake_at(until);
            return true;
        }
        format!("{DUE_TO_FAILED_TASK} {}: {}", task.id, task.status().error.trim_start_matches("task: "))
    } else {
        return false;
    };
    status::fail(draft, service, config, is_rollback(service), &cause);
    true
}

/// Stops the outdated successor of a ready task that has the present specification: a rollback has overtaken a
/// start-first update.
fn keep_predecessor(draft: &mut Draft<'_>, target: &mut Target<'_>, slot: &mut Slot<'_>) {
    if let [.., old, new] = slot.live[..]
        && !slot.created
        && old.is_ready()
        && !target.is_outdated(old)
        && target.is_outdated(new)
    {
        stop(draft, new, OUTDATED);
        slot.stopping.extend(slot.live.pop());
    }
}

/// A new task that runs with an error, such as closed ports, and is held back or has old ones beside it that work. The
/// next slots would end in the same way.
fn faulty_successor<'a>(target: &mut Target<'_>, survey: &Survey, list: &[&mut Slot<'a>]) -> Option<&'a Arc<Task>> {
    let has_error = |task: &Task| task.observed() == TaskState::Running && !task.status().error.is_empty();
    let mut tasks = list.iter().filter_map(|slot| current_task(slot));
    let faulty = tasks.find(|task| has_error(task) && !task.status().unhealthy && !target.is_outdated(task))?;
    let mut old = survey.outdated.iter().flat_map(|at| &list[*at].live);
    (!faulty.is_ready() || old.any(|task| works(task))).then_some(faulty)
}

/// Whether a new task stays out of the balancers although its node reports that its readiness timeout has ended: it has
/// opened no port, and other tasks of its service work. Otherwise it would get requests, and take the place of a task
/// that answers them.
pub fn is_held_back(state: &State, task: &Task, reported: &TaskStatus) -> bool {
    if task.is_ready() || reported.state() != TaskState::Running || reported.error.is_empty() {
        return false;
    }
    state.service(task.service_id()).is_some_and(|service| {
        let rollback = match service.update_status().state() {
            UpdateState::Updating | UpdateState::Paused => false,
            UpdateState::RollbackStarted | UpdateState::RollbackPaused => true,
            UpdateState::Unknown | UpdateState::Completed | UpdateState::RollbackCompleted => return false,
        };
        config_of(&service, rollback).failure_action() != FailureAction::Continue
            && state.tasks_of_service(service.id()).any(|other| other.in_service() && works(other))
    })
}

fn works(task: &Task) -> bool {
    task.is_ready() && !serves_with_error(task)
}

/// Whether an update has to start because of outdated tasks in these slots.
fn is_due(state: &State, service: &Service, slots: &Slots<'_>) -> bool {
    let mut target = Target::new(state, service);
    !is_paused(service) && slots.values().filter_map(current_task).any(|task| target.is_outdated(task))
}

/// Whether an update or a rollback is replacing tasks.
pub(crate) fn is_updating(service: &Service) -> bool {
    matches!(service.update_status().state(), UpdateState::Updating | UpdateState::RollbackStarted)
}

fn is_rollback(service: &Service) -> bool {
    matches!(service.update_status().state(), UpdateState::RollbackStarted | UpdateState::RollbackPaused)
}

/// The number of slots that are updated at a time.
fn parallelism(config: &UpdateConfig) -> u64 {
    if config.parallelism == 0 { u64::MAX } else { config.parallelism }
}

fn is_paused(service: &Service) -> bool {
    matches!(service.update_status().state(), UpdateState::Paused | UpdateState::RollbackPaused)
}

/// Chooses as many outdated slots as the parallelism allows.
fn next_step<'v>(
    view: &State,
    config: &UpdateConfig,
    survey: &Survey,
    list: &[&mut Slot<'_>],
    places: &mut LazyCell<Places<'v>, impl FnOnce() -> Places<'v>>,
) -> UpdateStep {
    let limit = parallelism(config);
    let mut step = UpdateStep { unplaced: survey.lost.clone(), ..UpdateStep::default() };
    let was_refused = |slot: &Slot<'_>| current_task(slot).is_some_and(|task| is_refused(task));
    let in_flight = |step: &UpdateStep| {
        survey.unsettled + (survey.refused.len() + step.chosen.len()) as u64 - step.unplaced.len() as u64
    };
    let has_room = !survey.outdated.is_empty() && in_flight(&step) < limit;
    if has_room || survey.unassigned.iter().any(|at| was_refused(list[*at])) {
        // A task that was refused although a node has room waits for something else, which may hit each further task
        // too.
        for at in &survey.unassigned {
            let leaving: Vec<_> = list[*at].stopping.iter().copied().filter(|task| task.occupies_node()).collect();
            if places.reserve(list[*at].key, &leaving).is_none() && was_refused(list[*at]) {
                step.unplaced.push(*at);
            }
        }
    }
    let has_spare_replica = survey.total - list.iter().filter(|slot| !is_ready(slot)).count() as u64 > 1;
    for at in &survey.outdated {
        if in_flight(&step) >= limit {
            break;
        }
        let may_stop_first = has_spare_replica && in_flight(&step) == 0;
        match order_for(view, config, list[*at], places, may_stop_first) {
            Some(order) => step.chosen.push((*at, order)),
            None => step.kept.push(*at),
        }
    }
    step
}

/// The order in which the task of an outdated slot is replaced, after room is reserved for its successor. `None`: the
/// task is kept. `may_stop_first`: other replicas serve, so the order start-first can be given up if only the old
/// task's resources are missing.
fn order_for(
    state: &State,
    config: &UpdateConfig,
    slot: &Slot<'_>,
    places: &mut Places<'_>,
    may_stop_first: bool,
) -> Option<UpdateOrder> {
    let (key, old) = (slot.key, on_nodes(slot));
    let is_reachable = |task: &Task| match key {
        // A node may stay down for good while its host answers. That must not leave the update of a global service
        // paused.
        SlotKey::Node(_) => !is_lost(state, task),
        SlotKey::Number(_) => state.node_of(task).is_some_and(|node| !is_unreachable(&node)),
    };
    let is_needed = slot.live.iter().any(|task| task.occupies_node() && is_reachable(task));
    if config.order() == UpdateOrder::StartFirst && is_ready(slot) && matches!(key, SlotKey::Number(_)) {
        let makes_way =
            |places: &mut Places<'_>| old.iter().any(|task| places.is_in_the_way(task)) && !places.opens_soon(key, &[]);
        if places.reserve(key, &[]).is_some() || (makes_way(places) && places.reserve(key, &old).is_some()) {
            return Some(UpdateOrder::StartFirst);
        }
        if is_needed && !(may_stop_first && places.has_node(key, &old) && !places.opens_soon(key, &[])) {
            return None;
        }
    }
    (places.reserve(key, &old).is_some() || !is_needed).then_some(UpdateOrder::StopFirst)
}

fn is_ready(slot: &Slot<'_>) -> bool {
    slot.live.iter().any(|task| task.is_ready())
}

/// The tasks of a slot that use resources of nodes.
fn on_nodes<'a>(slot: &Slot<'a>) -> Vec<&'a Arc<Task>> {
    slot.live.iter().chain(&slot.stopping).copied().filter(|task| task.occupies_node()).collect()
}

/// Replaces the task of a slot. With the order start-first, creates the new task; the orchestrator stops the old one
/// when the new one runs. With stop-first, stops the old task; the orchestrator creates the new one when the old one
/// has ended.
fn replace(draft: &mut Draft<'_>, service: &Service, order: UpdateOrder, slot: &mut Slot<'_>, ids: &mut Ids<'_>) {
    if slot.state == SlotState::Done {
        create_task(draft, service, slot, None, ids);
    } else if order == UpdateOrder::StartFirst {
        debug_assert!(
            service.spec().task().container().exclusive_mounts().next().is_none(),
            "two tasks of service {} would write to one volume",
            service.id
        );
        // Of several old tasks, the newest ready one stays until its successor is ready.
        let keep = slot.live.iter().rposition(|t| t.is_ready());
        for (at, task) in std::mem::take(&mut slot.live).into_iter().enumerate() {
            if Some(at) == keep { slot.live.push(task) } else { stop(draft, task, OUTDATED) }
        }
        let not_before = back_off(draft, service, slot);
        create_task(draft, service, slot, not_before, ids);
    } else {
        for task in slot.live.drain(..) {
            stop(draft, task, OUTDATED);
        }
        slot.state = SlotState::Stopping;
    }
}

/// Creates the next new task of a slot whose old task still runs, if the restart policy allows one.
fn restart_beside(draft: &mut Draft<'_>, service: &Service, slot: &mut Slot<'_>, ids: &mut Ids<'_>) {
    let failed = slot.newest.filter(|newest| newest.observed().is_terminal());
    let delay = failed.and_then(|failed| restart::delay_if_allowed(service.spec().task().restart(), failed));
    if let Some(delay) = delay {
        let not_before = draft.now + delay;
        create_task(draft, service, slot, Some(not_before), ids);
    }
}
