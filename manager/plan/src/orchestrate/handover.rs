//! Keeps a service without tasks while it gives its data or its work to another service of its stack. A job with a
//! schedule ends its run, and starts no other one.
//!
//! A deployment sets `Service.yields_to`, and clears it in the step of the service. The specification stays as it is,
//! so neither a user's change nor a rollback can start a second writer, or keep the service stopped.

use skep_domain::nodes::is_lost;
use skep_domain::round::draft::Draft;
use skep_domain::services::stack_of;
use skep_domain::volumes::written;
use skep_proto::id::StackId;
use skep_proto::v1::Service;
use skep_state::State;

/// Returns whether a service that yields has to stay without tasks. Lets it run again if the deployment has ended
/// early, and the other does not have its data.
pub(super) fn run(draft: &mut Draft<'_>, view: &State, service: &Service) -> bool {
    if !is_in_progress(view, service) && !is_taken(view, service) {
        draft.put_service(Service { yields_to: String::new(), ..service.clone() });
        return false;
    }
    // The stack and the other service decide when this ends.
    draft.revisit();
    true
}

/// Whether a deployment of the service's stack is running.
pub fn is_in_progress(state: &State, service: &Service) -> bool {
    let stack = service.spec().annotations().stack().and_then(|name| state.stack(StackId::new(name)));
    stack.is_some_and(|stack| stack.deploying().is_some())
}

/// Whether the service to which one yields can write to its data. A job without a schedule yields to the job that
/// replaces it, so any service of its stack may have got its data meanwhile.
fn is_taken(state: &State, service: &Service) -> bool {
    let own: Vec<&str> = written(service.spec().task().container()).collect();
    let is_replaced_job = service.is_job() && state.settings(service).schedule.is_none();
    let is_sibling = |other: &Service| other.id != service.id && stack_of(other) == stack_of(service);
    let may_have_data = |other: &Service| other.name() == service.yields_to || (is_replaced_job && is_sibling(other));
    state.services().filter(|other| may_have_data(other)).any(|other| {
        let wanted = |data: &str| !other.removing && written(other.spec().task().container()).any(|its| its == data);
        own.iter().any(|data| wanted(data) || has_writing_task(state, other, data))
    })
}

/// Whether a service has a task with the data that has not ended. As for the removal of a service, nothing waits for a
/// node that is down.
pub fn has_writing_task(state: &State, service: &Service, data: &str) -> bool {
    let running =
        state.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal() && !is_lost(state, task));
    running.filter_map(|task| state.spec_of(task)).any(|spec| written(spec.container()).any(|own| own == data))
}
