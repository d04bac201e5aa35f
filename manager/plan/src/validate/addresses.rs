//! Checks that a network has enough addresses before running services join it.

use std::sync::Arc;

use skep_proto::id::NetworkId;
use skep_proto::v1::{ResolutionMode, Service, ServiceSpec, service_spec::Mode};
use skep_state::State;

use super::{Error, invalid};
use crate::allocate::shortage;
use crate::orchestrate::update::is_updating;

/// Refuses to add a network that lacks addresses for the ready tasks. The update would stop a task whose successor can't start.
pub(crate) fn check_added_networks(state: &State, spec: &ServiceSpec, old: &Service) -> Result<(), Error> {
    let added = spec.task().networks.iter().map(|it| it.target()).filter(|id| !is_attached(old.spec(), id));
    for id in added.filter(|id| ready_tasks_outside(state, old, spec, id) > 0) {
        let needed = demand(state, spec, old, id);
        if let Some((network, free)) = state.network(id).zip(shortage(state, id, needed)) {
            let why = format!(
                "network {} has {free} free addresses, and the services that join it need {needed}: remove tasks, or use a \
                 larger subnet",
                network.name()
            );
            return Err(invalid("TaskTemplate.Networks", why));
        }
    }
    Ok(())
}

/// The number of addresses for a service and for all others that are joining the network, including the reserve for nodes.
fn demand(state: &State, spec: &ServiceSpec, old: &Service, network: &NetworkId) -> u64 {
    let has_endpoint = |service: &Service| service.endpoint().virtual_ips.iter().any(|it| it.network_id() == network);
    let is_joining = |other: &&Arc<Service>| {
        !other.removing && is_attached(other.spec(), network) && (!has_endpoint(other) || is_updating(other))
    };
    let others = state.services().filter(|other| other.id != old.id).filter(is_joining);
    let (mut tasks, mut virtual_ips) = (0, 0);
    for (service, spec) in others.map(|other| (&**other, other.spec())).chain([(old, spec)]) {
        let is_new = state.tasks_of_service(service.id()).next().is_none();
        tasks += match spec.mode {
            Some(Mode::Replicated(wanted)) if is_new => wanted.replicas,
            _ => ready_tasks_outside(state, service, spec, network),
        };
        virtual_ips += u64::from(!has_endpoint(service) && spec.endpoint().mode() != ResolutionMode::Dnsrr);
    }
    let nodes = (state.node_count() as u64).saturating_sub(state.attached_nodes(network).into());
    tasks + virtual_ips + nodes.min(tasks)
}

/// The number of ready tasks that are not on the network, and that get a successor with `spec`.
fn ready_tasks_outside(state: &State, service: &Service, spec: &ServiceSpec, network: &NetworkId) -> u64 {
    let ready = state.tasks_of_service(service.id()).filter(|task| task.is_ready() && task.in_service());
    let tasks = ready.filter(|task| task.networks.iter().all(|it| it.network_id() != network)).count() as u64;
    match spec.mode {
        Some(Mode::Replicated(wanted)) => tasks.min(wanted.replicas),
        _ => tasks,
    }
}

fn is_attached(spec: &ServiceSpec, network: &NetworkId) -> bool {
    spec.task().networks.iter().any(|it| it.target() == network)
}
