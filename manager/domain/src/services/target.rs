//! Decides which tasks of a service are outdated.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::id::{NetworkId, OwnedNetworkId};
use skep_proto::v1::{Service, ServiceSpec, Task, TaskSpec, TaskState};
use skep_state::State;

use crate::allocate::{host_ports, networks_of, uses_ingress};
use crate::constraint::Class;
use crate::round::draft::PROVISIONAL;
use crate::services::canonical::{needs_new_task, replaces_tasks};
use crate::services::slots::{self, Slot};

/// The specification that tasks of a service should have.
pub struct Target<'a> {
    /// The state in which the tasks are read.
    pub state: &'a State,
    /// The service whose specification is the target.
    pub service: &'a Service,
    /// The parsed placement of that specification.
    pub class: Class,
    /// Ids of networks to which each task has to be attached.
    networks: Vec<OwnedNetworkId>,
    /// Id of the ingress network, if the service publishes no port there.
    unused_ingress: Option<OwnedNetworkId>,
    /// Whether tasks with this version of the specification are outdated.
    versions: RefCell<BTreeMap<u64, bool>>,
}

impl<'a> Target<'a> {
    /// The target for the current specification of `service`.
    pub fn new(state: &'a State, service: &'a Service) -> Self {
        let spec = service.spec();
        // Only the ingress network is not part of the task's specification: it follows from published ports and host
        // names.
        let (networks, unused_ingress) = if uses_ingress(spec) {
            (
                networks_of(state, service, spec.task())
                    .into_iter()
                    .map(|attachment| attachment.target.into())
                    .collect(),
                None,
            )
        } else {
            (Vec::new(), state.ingress().map(|network| network.id().to_owned()))
        };
        Self {
            state,
            service,
            class: Class::of(spec.task().placement()),
            networks,
            unused_ingress,
            versions: RefCell::default(),
        }
    }

    /// Whether a task with the current specification has to replace this one.
    pub fn is_outdated(&self, task: &Task) -> bool {
        if !has_ports_and_networks(task, self.service, &self.networks, self.unused_ingress.as_deref()) {
            return true;
        }
        if task.spec_version == self.service.spec_version {
            return false;
        }
        if task.occupies_node() && self.is_displaced(task) {
            return true;
        }
        *self.versions.borrow_mut().entry(task.spec_version).or_insert_with(|| {
            let old = self.state.task_spec(self.service.id(), task.spec_version);
            old.is_none_or(|old| needs_new_task(&old, self.service.spec().task()))
        })
    }

    /// Whether a change of its service's placement, and not a change of its node, has made the node of a task
    /// unsuitable. The rollout replaces such a task, so that a wrong constraint does not stop the service.
    ///
    /// The constraints of a global service choose its nodes, and a task on another node gets no successor.
    pub fn is_displaced(&self, task: &Task) -> bool {
        let is_candidate = task.spec_version != self.service.spec_version && task.slot != 0 && !task.job;
        is_candidate
            && !self.service.former_placements.is_empty()
            && self.state.spec_of(task).is_none_or(|own| own.placement() != self.service.spec().task().placement())
            && self.state.node_of(task).is_some_and(|node| {
                let mut former = self.service.former_placements.iter();
                self.class.check(&node).is_err() && former.any(|placement| Class::of(placement).check(&node).is_ok())
            })
    }
}

/// Whether a task has the host ports of its service and addresses on these networks. It must not be on an ingress
/// network that its service does not use, because that would block the network's removal. A task gets its addresses
/// before its node.
fn has_ports_and_networks(
    task: &Task,
    service: &Service,
    networks: &[OwnedNetworkId],
    unused_ingress: Option<&NetworkId>,
) -> bool {
    let attached =
        |network: &OwnedNetworkId| task.networks.iter().any(|attachment| *network == attachment.network_id());
    let leaves = !task.observed().is_terminal()
        && task.networks.iter().any(|network| Some(network.network_id()) == unused_ingress);
    !leaves
        && task.http_port == service.spec().task_http_port()
        && task.http_listeners == service.spec().task_http_listeners()
        && host_ports::match_spec(&task.host_ports, host_ports::in_spec(service))
        && (task.observed() < TaskState::Pending || networks.iter().all(attached))
}

/// Whether a task matches the specification of its service, so that an update does not replace it. `task_spec`: the
/// specification of the task. `ingress`: the id of the ingress network.
pub fn is_current(service: &Service, task: &Task, task_spec: Option<&TaskSpec>, ingress: Option<&NetworkId>) -> bool {
    let spec = service.spec();
    let on_ingress = uses_ingress(spec);
    let networks: Vec<OwnedNetworkId> = ingress.filter(|_| on_ingress).map(NetworkId::to_owned).into_iter().collect();
    has_ports_and_networks(task, service, &networks, ingress.filter(|_| !on_ingress))
        && (task.spec_version == service.spec_version || task_spec.is_some_and(|old| !needs_new_task(old, spec.task())))
}

/// The number of present tasks that are replaced if a service gets this specification. For a job, these are the tasks
/// of its last run. Unlike [`replaces_tasks`], this knows the nodes of the tasks, and tasks that an earlier update has
/// left.
pub fn tasks_to_replace(state: &State, service: &Service, new: &ServiceSpec) -> usize {
    let in_run = |task: &&Arc<Task>| !service.is_job() || service.is_in_run(task);
    let tasks: Vec<&Arc<Task>> = state.tasks_of_service(service.id()).filter(in_run).collect();
    let slots = slots::group(&tasks);
    if service.is_job() {
        return if replaces_tasks(service.spec(), new) { slots.len() } else { 0 };
    }
    let spec_version = if service.spec().task() == new.task() { service.spec_version } else { PROVISIONAL };
    let former_placements =
        service.former_placements.iter().chain([service.spec().task().placement()]).cloned().collect();
    let changed = Service {
        id: service.id.clone(),
        former_placements,
        spec: Some(new.clone()),
        spec_version,
        ..Service::default()
    };
    let target = Target::new(state, &changed);
    let is_replaced = |slot: &&Slot<'_>| {
        let ended_by_itself = slot.last().filter(|task| task.deregistered_version == 0);
        slot.current.or(ended_by_itself).is_some_and(|task| target.is_outdated(task))
    };
    slots.values().filter(is_replaced).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_proto::v1::{ContainerSpec, EndpointSpec, Placement, PortConfig, PublishMode, TaskNetwork, TaskStatus};

    #[test]
    fn is_current_matches_what_an_update_replaces() {
        let spec = |image: &str, constraint: &str| TaskSpec {
            container: Some(ContainerSpec { image: image.into(), ..Default::default() }),
            placement: Some(Placement { constraints: vec![constraint.into()], ..Default::default() }),
            ..Default::default()
        };
        let port = |mode: PublishMode| PortConfig { mode: mode.into(), target_port: 80, ..Default::default() };
        let service = |ports: &[PortConfig]| Service {
            spec_version: 9,
            spec: Some(ServiceSpec {
                task: Some(spec("web:1", "node.role==worker")),
                endpoint: Some(EndpointSpec { ports: ports.to_vec(), ..Default::default() }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let running = |spec_version, networks: &[&str]| Task {
            spec_version,
            networks: networks
                .iter()
                .map(|id| TaskNetwork { network_id: (*id).into(), ..Default::default() })
                .collect(),
            status: Some(TaskStatus { state: TaskState::Running.into(), ..Default::default() }),
            ..Default::default()
        };
        let (plain, meshed) = (service(&[]), service(&[port(PublishMode::Ingress)]));
        let hosted = service(&[port(PublishMode::Host)]);
        let same = spec("web:1", "node.role==manager");
        let table = [
            ("of this version", &plain, running(9, &[]), None, true),
            ("of a version that asks for the same container", &plain, running(7, &[]), Some(&same), true),
            ("of another image", &plain, running(8, &[]), Some(&spec("web:2", "")), false),
            ("of a version that nobody remembers", &plain, running(3, &[]), None, false),
            ("not on the network of a port", &meshed, running(9, &[]), None, false),
            ("on it", &meshed, running(9, &["mesh"]), None, true),
            ("on it, and the port is no longer published", &plain, running(9, &["mesh"]), None, false),
            ("without its node's port", &hosted, running(9, &[]), None, false),
        ];
        for (what, service, task, made_from, current) in table {
            assert_eq!(is_current(service, &task, made_from, Some(NetworkId::new("mesh"))), current, "{what}");
        }
    }
}
