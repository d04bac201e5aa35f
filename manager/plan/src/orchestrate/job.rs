//! Jobs: a task in each slot has to succeed once. A change of the task specification starts a new run of the job, once
//! the tasks of the last one have ended.

use std::sync::Arc;

use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{ReplicatedJob, Service, Task};
use skep_state::State;

use crate::constraint::Class;
use crate::orchestrate::reconcile::{awaits_end, read_slots, reconcile_nodes};
use crate::orchestrate::resting::{Rest, Resting};
use crate::orchestrate::slots::{Ids, Slot, SlotState, Slots, create_task};
use crate::retire::drain::stop;
use crate::round::dirty::Dirty;
use crate::round::draft::Draft;
use crate::round::slot_key::SlotKey;

/// Reconciles a part of a job without a schedule. Returns its resting slots. `None`: the next round has to read all
/// slots.
pub(super) fn reconcile(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Service,
    (mut resting, part): (Resting, Dirty),
    ids: &mut Ids<'_>,
) -> Option<Resting> {
    let (tasks, mut others): (Vec<&Arc<Task>>, Vec<_>) =
        part.tasks(view, service).into_iter().partition(|task| service.is_in_run(task));
    others.retain(|task| !task.observed().is_terminal());
    others.iter().for_each(|task| stop(draft, task, "the job or its number of tasks has changed"));
    let is_earlier = |task: &&Arc<Task>| task.spec_version != service.spec_version && task.occupies_node();
    let earlier: Vec<_> = others.iter().copied().filter(is_earlier).collect();
    // Two versions of a migration must not work at the same time.
    if awaits_end(draft, view, service, &earlier) || service.has_run {
        return None;
    }
    let class = Class::of(service.spec().task().placement());
    let mut slots = read_slots(draft, view, service, &class, &tasks);
    match service.spec().mode {
        Some(Mode::ReplicatedJob(spec)) => run(draft, service, spec, &resting, &mut slots, ids),
        _ => reconcile_nodes(draft, view, service, &class, &part, &mut slots, ids),
    }
    resting.store(&slots, |slot| Some(rest(slot)));
    others.iter().for_each(|task| resting.keep_active(SlotKey::of(task)));
    Some(resting)
}

/// How a steady slot of a job rests.
pub(super) fn rest(slot: &Slot<'_>) -> Rest {
    if slot.state == SlotState::Done { Rest::Finished } else { Rest::Unfinished }
}

/// Creates tasks until `total_completions` of them have succeeded, at most `max_concurrent` at a time.
pub(crate) fn run(
    draft: &mut Draft<'_>,
    service: &Service,
    spec: ReplicatedJob,
    resting: &Resting,
    slots: &mut Slots<'_>,
    ids: &mut Ids<'_>,
) {
    let is_busy =
        |slot: &&Slot<'_>| matches!(slot.state, SlotState::Live | SlotState::Restart { .. } | SlotState::Stopping);
    let busy = slots.values().filter(is_busy).count() as u64 + resting.unfinished.len();
    for slot in slots.values_mut() {
        if let SlotState::Restart { not_before } = slot.state {
            create_task(draft, service, slot, Some(not_before), ids);
        }
    }
    let mut to_start = spec.max_concurrent.saturating_sub(busy);
    for number in resting.all.other_numbers().take_while(|number| *number <= spec.total_completions) {
        if to_start == 0 {
            break;
        }
        let key = SlotKey::Number(number);
        let slot = slots.entry(key).or_insert_with(|| Slot::empty(key));
        if slot.state == SlotState::Empty {
            create_task(draft, service, slot, None, ids);
            to_start -= 1;
        }
    }
}
