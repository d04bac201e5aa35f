//! One-off tasks: a copy of a service's task, in which a client runs one command.
//!
//! # Walk: a one-off task
//!
//! 1. The manager that `skep service run` has asked calls the leader, which stores the result of [`create`]: a hidden
//!    job with the service's task. So the task is placed, limited and confined like any other.
//! 2. Its container runs nothing (`worker/runtime/src/shim/entrypoint.rs`). On its networks, it is an endpoint of the
//!    service that has no name and is never ready (`manager/plan/src/assignment/network.rs`): it gets no traffic, and
//!    may call what the service may call.
//! 3. The manager tells the client the container (`daemon/api/src/services/one_off.rs`), and the client runs its
//!    command with `exec`.
//! 4. The manager renews the job while the client's request is open, and removes it afterwards. If the manager can't,
//!    the planner does when the [`LEASE`] has expired (`manager/plan/src/orchestrate/job.rs`).

use std::time::Duration;

use skep_common::Hinted;
use skep_common::container::IDLE_PROGRAM;
use skep_common::labels::{self, Labels};
use skep_common::template::{self, Field};
use skep_proto::STACK_LABEL;
use skep_proto::id::{OwnedNodeId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{
    Annotations, Availability, ContainerSpec, Driver, EndpointSpec, HealthConfig, MountType, NodeState, OneOff,
    ReplicatedJob, ResolutionMode, RestartCondition, RestartPolicy, Service, ServiceSpec, Task, TaskSpec,
};
use skep_state::State;

use crate::nodes::node_state;
use crate::round::inputs::Inputs;
use crate::volumes::{Consumer, Mounters, VolumeAffinity};

/// How long a one-off task stays without a renewal. Long, because its manager may wait for a CPU, and its command
/// may be a migration.
pub const LEASE: Duration = Duration::from_secs(60);
/// The most one-off tasks of a service. Each may use as much memory as a replica, and reserves none.
const MAX_OF_SERVICE: usize = 16;
/// The beginning of the names of Skep's labels.
const OWN_LABELS: &str = "skep.";

/// The hidden job for a one-off task of `service`.
///
/// # Errors
/// The service has too many of them, or a task of it could not reach its data now.
pub fn create(state: &State, service: &Service, id: &ServiceId, author: &str) -> Result<Service, Hinted> {
    let name = service.name();
    let is_sibling = |other: &Service| !other.removing && other.one_off().is_some_and(|of| of.service_id == service.id);
    if state.services().filter(|other| is_sibling(other)).count() >= MAX_OF_SERVICE {
        return Err(Hinted::new(
            format!("service {name} is at its limit of {MAX_OF_SERVICE} one-off tasks"),
            "stop one of them",
        ));
    }
    // The task whose data the command sees: the present one of the first slot, or else the last one.
    let placed =
        state.tasks_of_service(service.id()).filter(|task| state.node_of(task).is_some() && !task.is_prepared());
    let model = placed.min_by_key(|task| (!task.in_service(), task.slot, -task.meta().created_ns));
    let slot = model.map_or(1, |task| task.slot);
    let mut task = task_spec(service, slot);
    if let Some(node_id) = node_with_data(state, service, slot, model.map(AsRef::as_ref))? {
        task.placement.get_or_insert_default().constraints.push(format!("node.id == {node_id}"));
    }
    // Skep's other labels would give it a host name, a schedule or more replicas.
    let mut labels: Labels = service.labels().clone();
    labels.retain(|label, _| !label.starts_with(OWN_LABELS));
    labels.extend(labels::of_attachment(service.labels()));
    let spec = ServiceSpec {
        annotations: Some(Annotations { name: format!("{name}-run-{:.12}", id.as_str()), labels }),
        task: Some(task),
        mode: Some(Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 })),
        endpoint: Some(EndpointSpec { mode: ResolutionMode::Dnsrr.into(), ..EndpointSpec::default() }),
        ..ServiceSpec::default()
    };
    let (id, changed_by) = (id.to_string(), author.to_owned());
    Ok(Service { id, spec: Some(spec), changed_by, of_token: service.of_token, ..Service::default() })
}

/// The service's task without what makes it a replica.
fn task_spec(service: &Service, slot: u64) -> TaskSpec {
    let mut task = service.spec().task().clone();
    task.one_off = Some(OneOff { service_id: service.id.clone(), service_name: service.name().to_owned() });
    task.container = Some(container(service, slot));
    task.restart = Some(RestartPolicy { condition: RestartCondition::None.into(), ..RestartPolicy::default() });
    // The output goes to the client only.
    task.log_driver = Some(Driver { name: "none".to_owned(), ..Driver::default() });
    // As with `exec`, a full node must not prevent a repair.
    task.resources.iter_mut().for_each(|resources| resources.reservations = None);
    task.networks.iter_mut().for_each(|network| network.aliases.clear());
    task
}

fn container(service: &Service, slot: u64) -> ContainerSpec {
    let mut own = service.spec().task().container().clone();
    // Proxies and monitors choose containers by their labels.
    own.labels.retain(|label, _| label.starts_with(OWN_LABELS) || label == STACK_LABEL);
    for mount in &mut own.mounts {
        // The source was valid when the service was stored.
        if let Ok(source) = template::expand(&mount.source, |field| in_source(service, slot, field)) {
            mount.source = source.into_owned();
        }
    }
    ContainerSpec {
        // The entry point must not run: one that ignores its arguments would start a second server on the same data.
        command: vec![IDLE_PROGRAM.to_owned()],
        args: Vec::new(),
        init: Some(true),
        stop_signal: "SIGTERM".to_owned(),
        stop_grace_period_ns: None,
        healthcheck: Some(HealthConfig { test: vec!["NONE".to_owned()], ..HealthConfig::default() }),
        // With the name of a replica, a command could not connect to that one.
        hostname: String::new(),
        tty: false,
        open_stdin: false,
        ..own
    }
}

/// What a placeholder in the source of a mount becomes, so that the one-off task mounts what this slot does.
fn in_source(service: &Service, slot: u64, field: &Field) -> String {
    let for_node = match field {
        Field::ServiceId => return service.id.clone(),
        Field::ServiceName => return service.name().to_owned(),
        Field::ServiceLabel(label) => return service.labels().get(label).cloned().unwrap_or_default(),
        Field::TaskSlot if !service.is_global() => return slot.to_string(),
        Field::TaskSlot | Field::NodeId => ".Node.ID",
        Field::NodeHostname => ".Node.Hostname",
        Field::NodeOs => ".Node.Platform.OS",
        Field::NodeArchitecture => ".Node.Platform.Architecture",
        Field::TaskId => ".Task.ID",
        Field::TaskName => ".Task.Name",
    };
    ["{{", for_node, "}}"].concat()
}

/// The node on which a slot has its volumes and directories. `None`: any node will do.
fn node_with_data(
    state: &State,
    service: &Service,
    slot: u64,
    model: Option<&Task>,
) -> Result<Option<OwnedNodeId>, Hinted> {
    let (consumer, mounters) = (Consumer::of(service), Mounters::new(state));
    let container = consumer.container();
    let is_usable = |id: &OwnedNodeId| {
        state.node(id).is_some_and(|node| {
            let is_active = node_state(&node) == NodeState::Ready && node.spec().availability() == Availability::Active;
            is_active && consumer.class().check(&node).is_ok()
        })
    };
    let used = model.and_then(Task::node_id).map(ToOwned::to_owned);
    let reads_node = container.mounts.iter().any(|mount| mount.r#type() == MountType::Bind);
    let has_data = container.exclusive_mounts().next().is_some();
    // A task that was stopped, or is from before an update added a volume, says nothing about the node of the next one.
    let shows_node = |task: &Task| !has_data || task.in_service() && mounts_data_of(state, task, container);
    let awaits_first_task = !model.is_some_and(shows_node) && service.spec().replicas() > Some(0);
    let no_node_yet = || {
        let hint = "try again when its first task has started, or scale it to 0";
        Hinted::new(format!("it is not known yet which node holds the data of service {}", service.name()), hint)
    };
    match VolumeAffinity::of(state, &mounters, consumer, container, slot) {
        VolumeAffinity::Node(node_id, data) => match state.node(&node_id).filter(|_| !is_usable(&node_id)) {
            Some(node) => Err(Hinted::new(
                format!("{data} is on node {}, which can't run a task of the service now", node.name()),
                "see the reason with `skep status`",
            )),
            None => Ok(Some(node_id)),
        },
        VolumeAffinity::Blocked(obstacle) => Err(obstacle),
        VolumeAffinity::Moving(volume) => {
            Err(Hinted::new(format!("volume {volume} is being moved"), "try again afterwards"))
        }
        // The first task may get another node, and would then not see what the command has written.
        VolumeAffinity::Anywhere if has_data && awaits_first_task => Err(no_node_yet()),
        VolumeAffinity::First(_) if awaits_first_task => Err(no_node_yet()),
        // Each node has data of its own, as for a global service.
        VolumeAffinity::Anywhere if has_data => Ok(used),
        VolumeAffinity::Anywhere => Ok(used.filter(|id| reads_node && is_usable(id))),
        VolumeAffinity::First(first) => Ok(used.into_iter().chain(first.preferred).chain(first.nodes).find(is_usable)),
    }
}

/// Whether a task mounts all volumes and directories of a specification.
fn mounts_data_of(state: &State, task: &Task, container: &ContainerSpec) -> bool {
    let spec = state.spec_of(task).unwrap_or_default();
    let is_mounted = |source: &String| spec.container().mounts.iter().any(|mount| mount.source == *source);
    container.exclusive_mounts().all(|mount| is_mounted(&mount.source))
}

/// Whether a service holds a one-off task of a service that is gone, or is being removed.
pub fn is_orphan(state: &State, service: &Service) -> bool {
    service
        .one_off()
        .is_some_and(|of| state.service(ServiceId::new(&of.service_id)).is_none_or(|service| service.removing))
}

/// How long the job of a one-off task stays. Nobody could renew it while there was no leader.
pub fn time_left(state: &State, job: &Service, now: UnixTime, inputs: &Inputs) -> Duration {
    if is_orphan(state, job) {
        return Duration::ZERO;
    }
    (job.meta().updated_at() + LEASE).since(now).max((inputs.elected_at + LEASE).since(inputs.now))
}
