//! Says for which services the routers replay requests while a stack is deployed. The assignments of routers and the
//! deployment both ask here.

use skep_proto::formats;
use skep_proto::id::StackId;
use skep_proto::v1::{Service, Stack, StackCheck, UpdateOrder};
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
    let is_needed = has_unverified_change && has_samples && !service.skips_verification;
    (is_needed && has_replays(state)).then_some(check)
}

/// Whether a new version of a service is compared with the current one before it gets clients.
fn has_canary(service: &Service) -> bool {
    rollout::can_start_first(service.spec()) && rollout::config(service).order() == UpdateOrder::StartFirst
}

/// Whether all managers can store the reports about replays.
pub fn has_replays(state: &State) -> bool {
    state.cluster().is_none_or(|cluster| cluster.wire_version >= formats::REPLAYS)
}
