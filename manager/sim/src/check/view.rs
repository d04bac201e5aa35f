//! What checkers see, and their own reading of what the user has asked for.

use std::sync::Arc;

use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{Availability, MountType, PublishMode, Service, Task, TaskSpec, TaskState, UpdateConfig};
use skep_state::State;

use crate::managers::Managers;
use crate::script::Behaviour;
use crate::script::NODE_LABEL;
use crate::world::{TaskProcess, World};

#[derive(Clone, Copy)]
pub(crate) struct ClusterView<'a> {
    pub(crate) world: &'a World,
    pub(crate) state: &'a State,
    pub(crate) now: UnixTime,
}

impl<'a> ClusterView<'a> {
    pub(crate) fn new(world: &'a World, managers: &'a Managers, now: UnixTime) -> Self {
        Self { world, state: &managers.log.state, now }
    }

    /// The services that the user has created, and not removed.
    pub(crate) fn services(self) -> impl Iterator<Item = &'a Service> {
        self.state.services().map(Arc::as_ref).filter(|service| !service.removing && service.one_off().is_none())
    }

    pub(super) fn service_of(self, process: &TaskProcess) -> Option<&'a Service> {
        self.services().find(|service| service.id == process.task().service_id)
    }

    /// The processes that have run the present image of a service.
    pub(super) fn current_processes(self, service: &'a Service) -> impl Iterator<Item = &'a TaskProcess> {
        self.world
            .processes_of(service)
            .filter(|process| process.workload.image() == service.spec().task().container().image)
    }

    /// Whether the user allows tasks with this specification on a node.
    pub(super) fn allows(self, spec: &TaskSpec, node: &str) -> bool {
        let Some(node) = self.state.node(NodeId::new(node)) else { return false };
        let satisfies = |constraint: &String| match constraint.strip_prefix("node.hostname==") {
            Some(name) => name == node.id,
            None => node.spec().annotations().labels.contains_key(NODE_LABEL),
        };
        node.spec().availability() == Availability::Active && spec.placement().constraints.iter().all(satisfies)
    }

    pub(super) fn is_drained(self, node: &str) -> bool {
        self.state.node(NodeId::new(node)).is_some_and(|node| node.spec().availability() == Availability::Drain)
    }

    pub(super) fn allowed_nodes(self, service: &'a Service) -> impl Iterator<Item = &'a str> {
        self.world.machines.keys().map(String::as_str).filter(move |node| self.allows(service.spec().task(), node))
    }

    /// The number of slots that should serve, or succeed.
    pub(super) fn wanted(self, service: &'a Service) -> usize {
        match service.spec().mode {
            Some(Mode::Replicated(mode)) => mode.replicas as usize,
            Some(Mode::ReplicatedJob(job)) => job.total_completions as usize,
            _ => self.allowed_nodes(service).count(),
        }
    }
}

/// Whether the managers have taken a task from its clients, or told it to stop.
pub(super) fn is_withdrawn(task: &Task) -> bool {
    task.deregistered_version != 0 || task.desired_state() > TaskState::Running
}

/// The configurations that can apply to a change of a service: a rollback may use that of the version that it undoes.
pub(super) fn update_configs(service: &Service) -> impl Iterator<Item = UpdateConfig> {
    let undone = service.history.first().and_then(|revision| revision.spec.as_ref());
    let specs = service.spec.iter().chain(&service.previous_spec).chain(undone);
    specs.map(|spec| spec.update.unwrap_or(UpdateConfig { parallelism: 1, ..UpdateConfig::default() }))
}

pub(super) fn has_healthy_program(service: &Service) -> bool {
    Behaviour::of(&service.spec().task().container().image).is_some_and(Behaviour::is_healthy)
}

pub(super) fn has_host_port(service: &Service) -> bool {
    service.spec().endpoint().ports.iter().any(|port| port.mode() == PublishMode::Host)
}

/// The name of the volume, with its placeholders.
pub(super) fn volume_of(spec: &TaskSpec) -> Option<&str> {
    spec.container().mounts.iter().find(|mount| mount.r#type() == MountType::Volume).map(|mount| mount.source.as_str())
}
