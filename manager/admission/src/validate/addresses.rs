//! Checks that a network has enough addresses before running services join it.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_domain::allocate::shortage;
use skep_domain::constraint::Class;
use skep_domain::rollout::Rollout;
use skep_proto::id::NetworkId;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{ResolutionMode, Service, ServiceSpec, Task};
use skep_state::State;

use super::error::{Error, invalid};

/// Refuses to add a network that lacks addresses for a running service. The update would be blocked halfway.
pub fn check_added_networks(state: &State, spec: &ServiceSpec, old: &Service) -> Result<(), Error> {
    let added =
        spec.task().networks.iter().map(|attachment| attachment.target()).filter(|id| !is_attached(old.spec(), id));
    for id in added.filter(|id| ready_tasks_outside(state, old, id) > 0) {
        let Some((network, free)) = state.network(id).zip(shortage(state, id, u64::MAX)) else { continue };
        if let Some(needed) = demand_above(state, spec, old, id, free.into()) {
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

/// The number of addresses for a service and for all others that are joining the network, including the reserve for
/// nodes. `None`: they need at most `free`.
fn demand_above(state: &State, spec: &ServiceSpec, old: &Service, network: &NetworkId, free: u64) -> Option<u64> {
    let has_endpoint =
        |service: &Service| service.endpoint().virtual_ips.iter().any(|virtual_ip| virtual_ip.network_id() == network);
    let is_joining = |other: &&Arc<Service>| {
        !other.removing
            && is_attached(other.spec(), network)
            && (!has_endpoint(other) || Rollout::of(other) == Rollout::Running)
    };
    let others = state.services().filter(|other| other.id != old.id).filter(is_joining);
    let (mut tasks, mut virtual_ips, mut classes) = (0, 0, BTreeSet::new());
    for (service, spec) in others.map(|other| (&**other, other.spec())).chain([(old, spec)]) {
        tasks += joining_tasks(state, service, spec, network);
        virtual_ips += u64::from(!has_endpoint(service) && spec.endpoint().mode() != ResolutionMode::Dnsrr);
        classes.insert(Class::of(spec.task().placement()));
    }
    // Usually there is an address for a further node with each task, and no node has to be read.
    if 2 * tasks + virtual_ips <= free {
        return None;
    }
    Some(tasks + virtual_ips + joining_nodes(state, &classes, network).min(tasks)).filter(|needed| *needed > free)
}

/// The number of further tasks that a service gets on the network with `spec`.
fn joining_tasks(state: &State, service: &Service, spec: &ServiceSpec, network: &NetworkId) -> u64 {
    let Some(Mode::Replicated(wanted)) = spec.mode else { return ready_tasks_outside(state, service, network) };
    let live = state.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal());
    wanted.replicas.saturating_sub(live.filter(|task| has_address(task, network)).count() as u64)
}

/// The number of suitable nodes without an address on the network. The allocator keeps one more address free if other
/// nodes remain.
fn joining_nodes(state: &State, classes: &BTreeSet<Class>, network: &NetworkId) -> u64 {
    let outside =
        state.nodes().filter(|node| node.attachments.iter().all(|attachment| attachment.network_id() != network));
    let (suitable, others): (Vec<_>, Vec<_>) =
        outside.partition(|node| classes.iter().any(|class| class.check(node).is_ok()));
    suitable.len() as u64 + u64::from(!others.is_empty())
}

fn ready_tasks_outside(state: &State, service: &Service, network: &NetworkId) -> u64 {
    let ready = state.tasks_of_service(service.id()).filter(|task| task.is_ready() && task.in_service());
    ready.filter(|task| !has_address(task, network)).count() as u64
}

fn has_address(task: &Task, network: &NetworkId) -> bool {
    task.networks.iter().any(|virtual_ip| virtual_ip.network_id() == network)
}

fn is_attached(spec: &ServiceSpec, network: &NetworkId) -> bool {
    spec.task().networks.iter().any(|attachment| attachment.target() == network)
}
