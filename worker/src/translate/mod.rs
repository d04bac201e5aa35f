//! Translates assignments into the containers of this node's tasks. Pure.

pub(crate) mod container;
mod invalid_task;
pub(crate) mod permissions;
mod readiness;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_budget::Budget;
use skep_common::labels::Permission;
use skep_common::template::{self, Field};
use skep_engine::{TaskContainer, task_container_id};
use skep_lifecycle::{Condition, Delay, Desired, Exclusive, Policy};
use skep_proto::id::{ConfigId, NetworkId, OwnedTaskId, SecretId, TaskId};
use skep_proto::network::{is_encrypted, shown, subnet_of};
use skep_proto::secret_templates;
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{
    self, Assignment, AssignmentKind, LocalAttachment, LocalContainer, LocalNetworkMode, MountType, NodeDescription,
    RestartCondition, Task, TaskAssignment, TaskState,
};
use skep_runtime::{InjectedFile, StackLimits};

use crate::assignments::Assignments;
use crate::attachments;
use invalid_task::InvalidTask;

/// The delay before a restart if the specification has none.
const DEFAULT_DELAY: Duration = Duration::from_secs(5);

/// Translates successive sets of assignments. Reuses the containers of tasks whose assignments haven't changed.
#[derive(Debug)]
pub(crate) struct Translator {
    node: NodeDescription,
    /// The additional permissions that services can get on this node.
    allowed: Vec<Permission>,
    made: BTreeMap<OwnedTaskId, CachedTranslation>,
}

/// A container, and the assignments that it was translated from.
#[derive(Debug)]
struct CachedTranslation {
    task: Arc<Assignment>,
    service: Option<Arc<Assignment>>,
    container: Arc<TaskContainer>,
}

impl Translator {
    /// `node`: the node's description for managers.
    pub(crate) fn new(node: NodeDescription, allowed: Vec<Permission>) -> Self {
        Self { node, allowed, made: BTreeMap::new() }
    }

    /// The containers of the assigned tasks.
    pub(crate) fn containers(&mut self, assignments: &Assignments) -> Vec<Arc<TaskContainer>> {
        let mut last = std::mem::take(&mut self.made);
        for item in assignments.items().values() {
            let Some(Kind::Task(assigned)) = &item.kind else { continue };
            let Some(task) = &assigned.task else { continue };
            if attachments::container_of(assigned).is_some() {
                continue;
            }
            let service = assignments.item(AssignmentKind::Service, &task.service_id).cloned();
            let same = |made: &CachedTranslation| {
                Arc::ptr_eq(&made.task, item)
                    && made.service.as_ref().map(Arc::as_ptr) == service.as_ref().map(Arc::as_ptr)
            };
            let made = last.remove(task.id()).filter(same).unwrap_or_else(|| CachedTranslation {
                task: Arc::clone(item),
                service,
                container: Arc::new(translate(assignments, assigned, task, &self.node, &self.allowed)),
            });
            self.made.insert(task.id().to_owned(), made);
        }
        self.made.values().map(|made| Arc::clone(&made.container)).collect()
    }
}

fn translate(
    assignments: &Assignments,
    assigned: &TaskAssignment,
    task: &Task,
    node: &NodeDescription,
    allowed: &[Permission],
) -> TaskContainer {
    let described = encryption(assignments, task, node).and_then(|()| describe(assigned, task, node, allowed));
    let shown = |at: &LocalAttachment| match assignments.network(NetworkId::new(&at.network_id)) {
        Some(network) => {
            let subnet = subnet_of(&network.subnet, &network.more_subnets, &at.address);
            shown(network.ipv6.as_ref(), &subnet, &at.address)
        }
        None => Vec::new(),
    };
    let exclusive = described.as_ref().map(|container| exclusive(assigned, task, container)).unwrap_or_default();
    let (container, invalid) = match described {
        Ok(mut container) => {
            container.networks.iter_mut().for_each(|at| at.shown = shown(at).iter().map(ToString::to_string).collect());
            (container, None)
        }
        Err(why) => (TaskContainer::unknown(task.id()).container, Some(why.to_string())),
    };
    let (known, settings) = (task.observed(), assignments.settings(task));
    TaskContainer {
        task_id: task.id().to_owned(),
        desired: Desired::from_state(task.desired_state()),
        container,
        exclusive,
        invalid,
        restart: restart(assigned),
        ready_at: readiness::targets(assignments, task, &assigned.bound_ports),
        routed_at: readiness::routed_at(assignments, task),
        http_probe: settings.and_then(|settings| settings.http_probe.clone()),
        has_passed_probe: task.counts_as_running() && !task.has_failed_check(),
        ready_within: settings.and_then(|settings| settings.readiness_timeout),
        was_started: known >= TaskState::Starting && !known.is_terminal(),
        is_job: task.job,
    }
}

/// The bytes of memory that containers have reserved, by their ids.
pub(crate) fn reservations(tasks: &[Arc<TaskContainer>]) -> BTreeMap<String, u64> {
    let of_task = |task: &Arc<TaskContainer>| {
        let bytes = task.container.resources?.reservations?.memory_bytes;
        (bytes > 0).then(|| (task.container.id.clone(), bytes.cast_unsigned()))
    };
    tasks.iter().filter_map(of_task).collect()
}

/// The limits of the assigned tasks' stacks, by the ids of their services.
pub(crate) fn stack_limits(assignments: &Assignments) -> BTreeMap<String, StackLimits> {
    let of_task = |assigned: &TaskAssignment| {
        // A stack has no policy after its last quota was reset, and its cgroup has to lose the limits.
        let stack = assigned.service_labels.get(skep_proto::STACK_LABEL).cloned();
        let policy = assigned.policy.clone().or(stack.map(|stack| v1::StackPolicy { stack, ..Default::default() }))?;
        let limits = StackLimits {
            name: policy.stack.clone(),
            restricted: policy.restricted,
            memory_bytes: policy.quota(v1::QuotaKind::Memory),
            nano_cpus: policy.quota(v1::QuotaKind::Cpus).filter(|limit| *limit != u64::MAX),
        };
        Some((assigned.task.as_ref()?.service_id.clone(), limits))
    };
    assignments.tasks().filter_map(of_task).collect()
}

/// Refuses tasks with encrypted networks if the node can't encrypt.
fn encryption(assignments: &Assignments, task: &Task, node: &NodeDescription) -> Result<(), InvalidTask> {
    let mut networks = task.networks.iter().filter_map(|at| assignments.network(at.network_id()));
    if node.tunnel_key.is_empty() && networks.any(|network| is_encrypted(&network.driver_options)) {
        return Err(InvalidTask::NoEncryption);
    }
    Ok(())
}

/// Translates a task to the engine's form. The error describes what is wrong with the specification.
fn describe(
    assigned: &TaskAssignment,
    task: &Task,
    node: &NodeDescription,
    allowed: &[Permission],
) -> Result<LocalContainer, InvalidTask> {
    let spec = container::spec(assigned).ok_or(InvalidTask::NoContainer)?;
    let mut spec = template(spec, task, assigned, node)?;
    permissions::apply(&mut spec, allowed)?;
    let on_host = container::on_host_network(assigned);
    if on_host {
        if spec.hostname.is_empty() {
            spec.hostname.clone_from(&node.hostname);
        }
        spec.hosts.push(format!("127.0.1.1 {}", spec.hostname));
    }
    spec.labels = container::labels(task, assigned, &spec);
    let attachment = |network: &v1::TaskNetwork| LocalAttachment {
        network_id: network.network_id.clone(),
        address: network.address.clone(),
        config: network.config.clone(),
        aliases: network.aliases.clone(),
        ..LocalAttachment::default()
    };
    let wanted = assigned.spec.clone().unwrap_or_default();
    Ok(LocalContainer {
        id: task_container_id(task.id()),
        name: task.name.clone(),
        spec: Some(spec),
        resources: wanted.resources,
        log_driver: wanted.log_driver,
        network_mode: if on_host { LocalNetworkMode::Host } else { LocalNetworkMode::Bridge }.into(),
        networks: task.networks.iter().map(attachment).collect(),
        ports: assigned.host_ports().cloned().collect(),
        ..LocalContainer::default()
    })
}

/// The resources that no other task of this node may use at the same time. A volume or directory belongs to one task of
/// a slot; tasks of different slots may share it. The service's name is used instead of its id, because a new service
/// may have the name and volumes of one that is still stopping.
fn exclusive(assigned: &TaskAssignment, task: &Task, container: &LocalContainer) -> Exclusive {
    let place = match task.slot {
        0 => assigned.service_name.clone(),
        slot => format!("{}.{slot}", assigned.service_name),
    };
    let mounts = container.spec.iter().flat_map(|spec| spec.exclusive_mounts());
    let data = mounts.map(|mount| {
        let kind = if mount.r#type() == MountType::Volume { "volume" } else { "directory" };
        format!("{kind} {} of {place}", mount.source)
    });
    let published = container.ports.iter().filter(|port| port.published_port != 0);
    let ports = published.map(|port| {
        let protocol = port.protocol().as_str_name().trim_start_matches("PROTOCOL_").to_lowercase();
        format!("port {}/{protocol} of this node", port.published_port)
    });
    let given = container.networks.iter().filter(|network| !network.address.is_empty());
    let addresses = given.map(|network| format!("address {} of network {}", network.address, network.network_id));
    data.chain(ports).chain(addresses).collect()
}

/// The restart policy that the task's node follows while no manager is there.
fn restart(assigned: &TaskAssignment) -> Policy {
    let Some(spec) = &assigned.spec else { return Policy::default() };
    let wanted = spec.restart.unwrap_or_default();
    let condition = match wanted.condition() {
        RestartCondition::None => Condition::Never,
        RestartCondition::OnFailure => Condition::OnFailure,
        RestartCondition::Any => Condition::Always,
    };
    let delay = Delay::Fixed(wanted.delay_ns.map_or(DEFAULT_DELAY, skep_proto::time::duration));
    Policy { condition, attempts: Some(wanted.max_attempts).filter(|most| *most > 0), delay }
}

/// Whether all secrets and configs of a task have arrived.
pub(crate) fn has_files(assignments: &Assignments, task_id: &TaskId) -> bool {
    let Some(assigned) = assignments.task(task_id) else { return false };
    container::spec(assigned).is_none_or(|spec| container::files(assignments, spec).is_ok())
}

/// Whether the managers have not stopped a task, and have sent its secrets and configs.
pub(crate) fn can_start(assignments: &Assignments, task_id: &TaskId) -> bool {
    let task = assignments.task(task_id).and_then(|assigned| assigned.task.as_ref());
    task.is_some_and(|task| Desired::from_state(task.desired_state()) <= Desired::Running)
        && has_files(assignments, task_id)
}

/// The files of a task's secrets and configs. The error names a missing one, or describes what is wrong with a
/// template.
pub(crate) fn files(
    assignments: &Assignments,
    task_id: &TaskId,
    node: &NodeDescription,
) -> Result<Vec<InjectedFile>, InvalidTask> {
    let assigned = assignments.task(task_id).ok_or_else(|| InvalidTask::Unassigned(task_id.to_owned()))?;
    let (Some(task), Some(spec)) = (&assigned.task, container::spec(assigned)) else { return Ok(Vec::new()) };
    let files = container::files(assignments, spec)?;
    let secret = |id: &SecretId| Some(assignments.secret(id)?.spec.as_ref()?.data.to_vec());
    let config = |id: &ConfigId| Some(assignments.config(id)?.spec.as_ref()?.data.to_vec());
    let value = |call: &str, argument: &str| secret_templates::value(secret, config, spec, call, argument);
    let has_templates = files.iter().any(|file| file.template);
    within_budget(has_templates, || {
        files.into_iter().map(|file| expand_file(file, task, assigned, node, &value)).collect()
    })
}

/// Each template has a limit of its own, but a task may have thousands.
fn within_budget<T>(has_templates: bool, expand: impl FnOnce() -> Result<T, InvalidTask>) -> Result<T, InvalidTask> {
    /// Enough for the 16 MiB that the files of a task may have.
    const MAX_BYTES: usize = 32 << 20;
    const MAX_TIME: Duration = Duration::from_secs(2);
    if has_templates { skep_budget::aside(|| Budget::new(MAX_TIME, MAX_BYTES).run(expand))? } else { expand() }
}

/// The file of a secret or config. If it is a template, its placeholders are replaced.
fn expand_file(
    container::File { mut file, template }: container::File,
    task: &Task,
    assignment: &TaskAssignment,
    node: &NodeDescription,
    value: &dyn Fn(&str, &str) -> Result<String, secret_templates::Error>,
) -> Result<InjectedFile, InvalidTask> {
    if template {
        skep_budget::check()?;
        let what = format!("template {}", file.path.display());
        let text = String::from_utf8(file.bytes).map_err(|_| InvalidTask::BinaryTemplate(what.clone()))?;
        let service = service_in_templates(assignment);
        let placeholder = |field: &Field| skep_proto::placeholder(field, task, service, node);
        let expanded = template::expand_file(&text, placeholder, value);
        file.bytes = expanded.map_err(|error| InvalidTask::Placeholder { place: what, error })?.into_bytes();
    }
    Ok(file)
}

/// The name and the labels for the placeholders `.Service`. A one-off task gets the name of the service that it copies.
fn service_in_templates(assignment: &TaskAssignment) -> (&str, &BTreeMap<String, String>) {
    let one_off = assignment.spec.as_ref().and_then(|spec| spec.one_off.as_ref());
    (one_off.map_or(&assignment.service_name, |of| &of.service_name), &assignment.service_labels)
}

/// Replaces the placeholders in environment, host name and volumes. Other fields can't have any.
fn template(
    spec: &v1::ContainerSpec,
    task: &Task,
    assignment: &TaskAssignment,
    node: &NodeDescription,
) -> Result<v1::ContainerSpec, InvalidTask> {
    let service = service_in_templates(assignment);
    let value = |field: &Field| {
        skep_budget::checkpoint();
        skep_proto::placeholder(field, task, service, node)
    };
    let invalid = |what: &str, text: &str, error| InvalidTask::Placeholder { place: format!("{what} {text:?}"), error };
    let expand = |what: &str, text: &str| {
        template::expand(text, value).map(Cow::into_owned).map_err(|error| invalid(what, text, error))
    };
    let variable = |text: &String| {
        template::expand_variable(text, value).map(Cow::into_owned).map_err(|error| invalid("variable", text, error))
    };
    Ok(v1::ContainerSpec {
        env: within_budget(spec.env.iter().any(|text| text.contains("{{")), || {
            spec.env.iter().map(variable).collect()
        })?,
        hostname: expand("host name", &spec.hostname)?,
        mounts: spec
            .mounts
            .iter()
            .map(|mount| Ok(v1::Mount { source: expand("volume", &mount.source)?, ..mount.clone() }))
            .collect::<Result<_, InvalidTask>>()?,
        ..spec.clone()
    })
}

#[cfg(test)]
mod tests;
