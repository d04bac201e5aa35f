//! Services and their tasks: slots, task counts, and which changes of a specification replace tasks.

pub mod canonical;
pub mod counts;
pub mod jobs;
pub mod slots;
pub mod target;

use std::sync::Arc;

use skep_proto::v1::Service;
use skep_state::State;

/// The services that users see.
pub fn listed_services(state: &State) -> impl Iterator<Item = &Arc<Service>> {
    state.services().filter(|service| !service.removing && !service.is_hidden())
}

/// The stack of a service. Hidden ones belong to none, whatever their labels are.
pub fn stack_of(service: &Service) -> Option<&str> {
    service.spec().annotations().stack().filter(|_| !service.is_hidden())
}
