//! Decides which specification the next task of a slot gets. A slot that a rollout has not reached keeps its old one.

use std::sync::Arc;

use skep_admission::access::revoked;
use skep_domain::rollout::Rollout;
use skep_domain::services::slots;
use skep_domain::services::target::Target;
use skep_proto::v1::{Service, ServiceSpec, Task, TaskSpec};
use skep_state::State;

/// The task whose specification the next one in its slot gets, because a rollout has not reached that slot. A running
/// rollout gives the new specification to a task that leaves its node, unless the task has data there.
pub(crate) fn kept_task<'a>(view: &'a State, service: &Service, slot: u64) -> Option<&'a Task> {
    let tasks: Vec<&Arc<Task>> = view.tasks_of_slot(service.id(), slot).collect();
    let slot = slots::group(&tasks).into_values().next()?;
    let task = slot.current.or(slot.last())?;
    let has_data = || view.spec_of(task).is_some_and(|spec| spec.container().exclusive_mounts().next().is_some());
    let may_keep = Rollout::of(service) != Rollout::Running || has_data();
    (may_keep && keeps_spec(&Target::new(view, service), task)).then_some(task)
}

/// The specifications that the slot of a task may get when its volume has moved. A rollout that runs can reach the slot
/// until then.
pub(crate) fn next_specs(view: &State, task: &Task) -> Vec<Arc<TaskSpec>> {
    let Some(service) = view.service(task.service_id()) else { return Vec::new() };
    let kept = kept_task(view, &service, task.slot).and_then(|kept| view.spec_of(kept));
    let may_change = kept.is_none() || Rollout::of(&service) == Rollout::Running;
    kept.into_iter().chain(may_change.then(|| Arc::new(service.spec().task().clone()))).collect()
}

/// Whether the task after this one gets its specification, because the rollout has not reached the slot.
pub(crate) fn keeps_spec(target: &Target<'_>, task: &Task) -> bool {
    let Target { state, service, .. } = *target;
    (Rollout::of(service) != Rollout::Done || task.is_ready())
        && (task.in_service() || task.meta().updated_ns > service.spec_ns)
        && (target.is_outdated(task) || target.is_displaced(task))
        && state.spec_of(task).is_some_and(|own| {
            let spec = ServiceSpec { task: Some(own.as_ref().clone()), ..service.spec().clone() };
            state.check_references(service.id(), &own).is_ok() && revoked::check(state, &spec).is_ok()
        })
}
