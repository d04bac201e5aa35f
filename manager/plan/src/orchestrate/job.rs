//! Jobs: a task in each slot has to succeed once. A change of the task specification starts a new run of the job, once
//! the tasks of the last one have ended.

use skep_domain::one_off;
use skep_domain::round::draft::Draft;
use skep_domain::round::slot_key::SlotKey;
use skep_domain::services::slots::{Slot, SlotState, Slots};
use skep_domain::services::target::Target;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{Service, Task};
use skep_state::State;

use super::effects::{Ids, NewTask, create};
use super::scale;
use super::settle::{awaits_end, read_slots};
use crate::retire::deregistration::stop;

/// Reconciles a job without a schedule.
pub(super) fn reconcile(draft: &mut Draft<'_>, view: &State, service: &Service, ids: &mut Ids<'_>) {
    let (tasks, others): (Vec<_>, Vec<_>) =
        view.tasks_of_service(service.id()).partition(|task| service.is_in_run(task));
    let mut others: Vec<&Task> =
        others.into_iter().map(AsRef::as_ref).filter(|other| !other.observed().is_terminal()).collect();
    others.iter().for_each(|task| stop(draft, task, "the job was updated or scaled"));
    others.retain(|task| task.spec_version != service.spec_version && task.occupies_node());
    // Two versions of a migration must not work at the same time.
    if !awaits_end(draft, view, service, &others) && !service.has_run {
        let target = Target::new(view, service);
        let slots = read_slots(draft, &target, &tasks);
        run(draft, &target, slots, ids);
    }
}

/// Reconciles the job of a one-off task. Its task is never replaced: the command is not known, and may have had an
/// effect.
pub(super) fn reconcile_one_off(draft: &mut Draft<'_>, view: &State, service: &Service, ids: &mut Ids<'_>) {
    let left = one_off::time_left(view, service, draft.now, &draft.inputs);
    if left.is_zero() {
        draft.put_service(Service { removing: true, ..service.clone() });
        return;
    }
    draft.wake_at(draft.now + left);
    let (target, tasks) = (Target::new(view, service), view.tasks_of_service(service.id()).collect::<Vec<_>>());
    let slots = read_slots(draft, &target, &tasks);
    if tasks.is_empty() {
        run(draft, &target, slots, ids);
    }
}

/// Creates tasks until each slot has succeeded, in a replicated job at most `max_concurrent` at a time.
pub(super) fn run<'a>(draft: &mut Draft<'_>, target: &Target<'a>, mut slots: Slots<'a>, ids: &mut Ids<'_>) {
    if let Some(Mode::ReplicatedJob(job)) = target.service.spec().mode {
        slots.retain(|_, slot| slot.state != SlotState::Empty);
        let busy = slots.values().filter(|slot| slot.state != SlotState::Done).count() as u64;
        let free = (1..=job.total_completions).map(SlotKey::Number).filter(|key| !slots.contains_key(key));
        let next: Vec<_> = (busy..job.max_concurrent).zip(free).map(|(_, key)| (key, Slot::empty(key))).collect();
        slots.extend(next);
    } else {
        scale::to_nodes(target.state, &target.class, &mut slots);
    }
    for slot in slots.values_mut() {
        let not_before = match slot.state {
            SlotState::Empty => None,
            SlotState::Restart { not_before } => Some(not_before),
            SlotState::Live | SlotState::Done | SlotState::Stopping => continue,
        };
        create(draft, target.service, slot, NewTask { not_before, ..NewTask::default() }, false, ids);
    }
}
