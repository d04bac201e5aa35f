//! Says for which services the routers replay requests while a stack is deployed. The assignments of routers and the
//! deployment both ask here.

use skep_proto::formats;
use skep_proto::id::StackId;
use skep_proto::v1::{Resources, Service, Stack, StackCheck, UpdateOrder};
use skep_state::State;

use crate::{rollout, services};

/// The check that a stack asks for at present. A rollback has none: it must not fail.
pub fn of_stack(stack: &Stack) -> Option<StackCheck> {
    let deployment = stack.deploying().filter(|deployment| deployment.restores == 0 && !stack.removing)?;
    Some(StackCheck { revision: deployment.number, is_final: stack.work().final_check_ns != 0 })
}

/// The check of a service with a host name. `None`: it could show nothing new.
pub fn of_service(state: &State, service: &Service) -> Option<StackCheck> {
    let stack = state.stack(StackId::new(services::stack_of(service)?))?;
    let (check, deployment) = (of_stack(&stack)?, stack.deploying()?);
    let mut changed = stack.work().steps.iter().filter(|step| step.is_changed);
    let has_unverified_change = changed.any(|step| step.name != service.name() || !has_canary(service));
    let has_samples = service.meta().created_at() < deployment.started_at() && service.spec().replicas() != Some(0);
    // The label may stay in the file, and must not switch off the checks of later deployments.
    let is_overruled = service.skips_verification && service.stack_revision == deployment.number;
    let is_needed = has_unverified_change && has_samples && !is_overruled;
    (is_needed && has_replays(state)).then_some(check)
}

/// Whether a new version of a service is sure to be compared with the current one before it gets clients. Without room
/// for two tasks, a single replica stops first.
fn has_canary(service: &Service) -> bool {
    let (spec, task) = (service.spec(), service.spec().task());
    let reservations = task.resources.as_ref().and_then(|resources| resources.reservations).unwrap_or_default();
    let may_lack_room = reservations != Resources::default() || task.placement().max_replicas != 0;
    let starts_first = rollout::can_start_first(spec) && rollout::config(service).order() == UpdateOrder::StartFirst;
    starts_first && (spec.replicas() > Some(1) || !may_lack_room)
}

/// Whether all managers can store the reports about replays.
pub fn has_replays(state: &State) -> bool {
    state.cluster().is_none_or(|cluster| cluster.wire_version >= formats::REPLAYS)
}
