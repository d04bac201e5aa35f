//! What checkers see, and their own reading of what the user has asked for.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::id::NodeId;
use skep_proto::time::{UnixTime, duration_ns};
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{
    Availability, FailureAction, MountType, PublishMode, Service, Task, TaskSpec, TaskState, UpdateConfig, UpdateOrder,
    UpdateState,
};
use skep_state::State;

use crate::managers::Managers;
use crate::script::{Behaviour, NODE_LABEL, OVERLAP_LABEL, Overlap};
use crate::world::{TaskProcess, World, reserved_memory};

pub(super) const DEFAULT_MONITOR: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub(crate) struct ClusterView<'a> {
    pub(crate) world: &'a World,
    pub(crate) state: &'a State,
    pub(super) removed_tasks: &'a [Arc<Task>],
    pub(crate) now: UnixTime,
}

impl<'a> ClusterView<'a> {
    pub(crate) fn new(world: &'a World, managers: &'a Managers, now: UnixTime) -> Self {
        Self { world, state: &managers.log.state, removed_tasks: &managers.log.removed_tasks, now }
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
        self.world.processes_of(service).filter(|process| process.workload.image() == image_of(service))
    }

    /// Whether the user allows tasks with this specification on a node.
    pub(super) fn allows(self, spec: &TaskSpec, node: &str) -> bool {
        let availability = self.state.node(NodeId::new(node)).map(|node| node.spec().availability());
        availability == Some(Availability::Active) && self.matches_constraints(spec, node)
    }

    pub(super) fn matches_constraints(self, spec: &TaskSpec, node: &str) -> bool {
        let Some(node) = self.state.node(NodeId::new(node)) else { return false };
        let satisfies = |constraint: &String| match constraint.strip_prefix("node.hostname==") {
            Some(name) => name == node.id,
            None => node.spec().annotations().labels.contains_key(NODE_LABEL),
        };
        spec.placement().constraints.iter().all(satisfies)
    }

    /// Whether a process runs, and the managers still count on its task.
    pub(super) fn is_in_service(self, process: &TaskProcess) -> bool {
        process.runs() && self.state.task(process.task().id()).is_some_and(|task| !is_withdrawn(&task))
    }

    /// Whether some version of its service allows the node of a process.
    pub(super) fn allows_process(self, process: &TaskProcess, service: &Service) -> bool {
        // A task stays with its volume, which an earlier version may have brought there.
        let revisions = service.history.iter().filter(|_| process.workload.volume.is_some());
        let earlier = revisions.filter_map(|revision| revision.spec.as_ref()).map(|spec| spec.task());
        let mut specs = earlier.chain([service.spec().task(), &process.workload.spec]);
        specs.any(|spec| self.allows(spec, process.node()))
    }

    /// Whether a service asks for a volume, or a process of it has had that volume.
    pub(super) fn mounts(self, service: &Service, volume: &str) -> bool {
        let matches = |template: &str| match template.split_once("{{") {
            Some((prefix, _)) => volume.starts_with(prefix),
            None => volume == template,
        };
        volume_of(service.spec().task()).is_some_and(matches)
            || self.world.processes_of(service).any(|process| process.workload.volume.as_deref() == Some(volume))
    }

    /// Whether a machine could start tasks all the time since this moment.
    pub(super) fn is_usable(self, node: &str, since: UnixTime) -> bool {
        let machine = &self.world.machines[node];
        machine.is_connected() && machine.last_event < since && !machine.disk.is_full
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

pub(super) fn is_rolling_back(service: &Service) -> bool {
    matches!(service.update_status().state().for_clients(), UpdateState::RollbackStarted | UpdateState::RollbackPaused)
}

/// The configuration with which the tasks of a service are replaced now, with its defaults.
pub(super) fn update_config(service: &Service) -> UpdateConfig {
    let given = if is_rolling_back(service) { service.spec().rollback } else { service.spec().update };
    let config = given.unwrap_or_else(|| default_config(service));
    let monitor_ns = if config.monitor_ns == 0 { duration_ns(DEFAULT_MONITOR) } else { config.monitor_ns };
    UpdateConfig { monitor_ns, ..config }
}

/// Those of Docker, unless the service has a host name and no update settings.
fn default_config(service: &Service) -> UpdateConfig {
    let mut config = UpdateConfig { parallelism: 1, ..UpdateConfig::default() };
    if is_protected_by_default(service) && !is_rolling_back(service) {
        config.set_failure_action(FailureAction::Rollback);
    }
    if starts_first_by_default(service) {
        config.parallelism = service.spec().replicas().unwrap_or_default().div_ceil(4).max(1);
        config.set_order(UpdateOrder::StartFirst);
    }
    config
}

fn is_protected_by_default(service: &Service) -> bool {
    service.spec().update.is_none() && service.labels().contains_key("skep.http")
}

fn starts_first_by_default(service: &Service) -> bool {
    let spec = service.spec();
    is_protected_by_default(service)
        && spec.replicas().is_some()
        && spec.task().container().exclusive_mounts().next().is_none()
        && spec.endpoint().ports.iter().all(|port| port.mode() == PublishMode::Ingress)
}

/// Whether an update begins with one task, and may stop first where there is no room.
pub(super) fn has_automatic_pace(service: &Service) -> bool {
    service.labels().contains_key("skep.update") || starts_first_by_default(service)
}

pub(super) fn parallelism(config: &UpdateConfig) -> usize {
    if config.parallelism == 0 { usize::MAX } else { config.parallelism as usize }
}

/// Whether the user has let the current or last rollout go on after a task has failed.
pub(super) fn tolerates_failures(service: &Service) -> bool {
    let has_rolled_back = service.update_status().state() == UpdateState::RollbackCompleted;
    let mut configs = service.spec().rollback.filter(|_| has_rolled_back).into_iter().chain([update_config(service)]);
    configs.any(|config| config.failure_action() == FailureAction::Continue || config.max_failure_ratio > 0.0)
}

pub(super) fn image_of(service: &Service) -> &str {
    &service.spec().task().container().image
}

pub(super) fn has_healthy_program(service: &Service) -> bool {
    Behaviour::of(image_of(service)).is_some_and(Behaviour::is_healthy)
}

pub(super) fn has_host_port(service: &Service) -> bool {
    service.spec().endpoint().ports.iter().any(|port| port.mode() == PublishMode::Host)
}

/// The name of the volume, with its placeholders.
pub(super) fn volume_of(spec: &TaskSpec) -> Option<&str> {
    spec.container().mounts.iter().find(|mount| mount.r#type() == MountType::Volume).map(|mount| mount.source.as_str())
}

/// Whether the tasks of a service compete with others for memory, a port or addresses.
pub(super) fn needs_room(service: &Service) -> bool {
    let task = service.spec().task();
    reserved_memory(task) > 0 || has_host_port(service) || !task.networks.is_empty()
}

/// Whether a node that its constraints allow may still be unable to take a task of a service.
pub(super) fn has_limits(service: &Service) -> bool {
    let task = service.spec().task();
    needs_room(service) || task.placement().max_replicas != 0 || !task.container().mounts.is_empty()
}

pub(super) fn is_scheduled(service: &Service) -> bool {
    overlap_of(service).is_some()
}

/// `None`: the service has no schedule.
pub(super) fn overlap_of(service: &Service) -> Option<Overlap> {
    service.labels().get(OVERLAP_LABEL)?.parse().ok()
}
