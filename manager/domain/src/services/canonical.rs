//! Decides whether two specifications mean the same, and whether a change replaces tasks. Updates and the plans of
//! stacks use these rules.
//!
//! Clients write one specification in many ways: lists in any order, defaults given or left out, names in several
//! spellings. The canonical form has one of these ways. It is only compared and never stored, so clients read back what
//! they wrote, and a rule that a later version adds replaces no task.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use skep_common::container as rules;
use skep_common::labels::{ServiceSettings, VOLUME_STANDBY};
use skep_proto::time::duration;
use skep_proto::v1::{
    ContainerSpec, FileTarget, Mount, Placement, PortConfig, Replicated, ResourceRequirements, RestartPolicy,
    ServiceSpec, TaskSpec, UpdateConfig, service_spec::Mode,
};

use crate::allocate::{host_ports, is_mesh, uses_ingress};
use crate::defaults;

/// The mode of a secret or config whose reference has none.
const FILE_MODE: u32 = 0o444;

/// Whether a change of a service replaces its tasks; for a job, whether it runs again.
///
/// A change of the placement replaces only the tasks on nodes that it excludes.
/// [`crate::services::target::tasks_to_replace`] counts those too.
///
/// ```
/// use skep_domain::services::canonical::replaces_tasks;
/// use skep_proto::v1::{ContainerSpec, ServiceSpec, TaskSpec};
///
/// let spec = |env: [&str; 2]| {
///     let container = ContainerSpec { env: env.map(String::from).into(), ..ContainerSpec::default() };
///     let task = Some(TaskSpec { container: Some(container), ..TaskSpec::default() });
///     ServiceSpec { task, ..ServiceSpec::default() }
/// };
/// assert!(!replaces_tasks(&spec(["A=1", "B=2"]), &spec(["B=2", "A=1"])));
/// assert!(replaces_tasks(&spec(["A=1", "A=2"]), &spec(["A=2", "A=1"])), "the last value counts");
/// ```
pub fn replaces_tasks(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    if ServiceSettings::read(&new.annotations().labels).schedule.is_some() {
        return old.task().force_update != new.task().force_update;
    }
    if new.is_job() {
        return !is_same_task(old.task(), new.task());
    }
    let (old_ports, new_ports) = (&old.endpoint().ports, &new.endpoint().ports);
    let of_hosts: Vec<PortConfig> = old_ports.iter().filter(|port| !is_mesh(port)).cloned().collect();
    needs_new_task(old.task(), new.task())
        || uses_ingress(old) != uses_ingress(new)
        || old.task_http_port() != new.task_http_port()
        || old.task_http_listeners() != new.task_http_listeners()
        || !host_ports::match_spec(&of_hosts, new_ports.iter().filter(|port| !is_mesh(port)))
}

/// Whether a change from one specification to the other has no effect at all.
pub fn same_meaning(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    one == other || canonical(one) == canonical(other)
}

/// The form of a specification that is equal for all that mean the same.
pub fn canonical(spec: &ServiceSpec) -> ServiceSpec {
    let policy = |config: Option<&UpdateConfig>| {
        // With a host name, the absence of settings means other ones than Docker's defaults.
        let is_default = |config: &UpdateConfig| *config == defaults::update(None) && spec.task_http_port().is_none();
        config.map(|config| defaults::update(Some(config))).filter(|config| !is_default(config))
    };
    let mut endpoint = spec.endpoint().clone();
    for port in &mut endpoint.ports {
        make_set(&mut port.host_ips);
        make_set(&mut port.sources);
    }
    endpoint
        .ports
        .sort_by_key(|port| (port.target_port, port.protocol, port.mode, port.published_port, port.name.clone()));
    ServiceSpec {
        annotations: spec.annotations.clone(),
        task: Some(canonical_task(spec.task())),
        mode: spec.mode.or(Some(Mode::Replicated(Replicated { replicas: 1 }))),
        update: policy(spec.update.as_ref()),
        rollback: policy(spec.rollback.as_ref()),
        endpoint: without_defaults(Some(endpoint)),
        inert_fields: BTreeMap::new(),
    }
}

/// Whether two specifications of tasks mean the same.
pub fn is_same_task(one: &TaskSpec, other: &TaskSpec) -> bool {
    canonical_task(one) == canonical_task(other)
}

/// Whether a task with the old specification differs from one with the new. The managers apply the placement and the
/// restart policy to existing tasks, and credentials are only needed to fetch the image.
pub(crate) fn needs_new_task(old: &TaskSpec, new: &TaskSpec) -> bool {
    let fixed_part = |spec: &TaskSpec| {
        let mut spec = TaskSpec { placement: None, restart: None, ..canonical_task(spec) };
        spec.container.iter_mut().for_each(|container| container.registry_auth.clear());
        // A conversion restarts the tasks, if the volume needs one.
        for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
            mount.volume.iter_mut().for_each(|volume| drop(volume.labels.remove(VOLUME_STANDBY.name)));
            normalise_mount(mount);
        }
        spec
    };
    fixed_part(old) != fixed_part(new)
}

fn canonical_task(spec: &TaskSpec) -> TaskSpec {
    let mut spec = spec.clone();
    spec.container.iter_mut().for_each(normalise_container);
    spec.log_driver = without_defaults(spec.log_driver.take());
    spec.resources = without_defaults(spec.resources.map(|resources| ResourceRequirements {
        limits: without_defaults(resources.limits),
        reservations: without_defaults(resources.reservations),
        ..resources
    }));
    spec.restart = without_defaults(spec.restart.map(|policy| RestartPolicy {
        delay_ns: policy.delay_ns.filter(|ns| duration(*ns) != defaults::RESTART_DELAY),
        window_ns: without_defaults(policy.window_ns),
        ..policy
    }));
    spec.placement.iter_mut().for_each(normalise_placement);
    spec.placement = without_defaults(spec.placement.take());
    // Nodes number the interfaces of a task by the ids of their networks.
    spec.networks.sort_by(|a, b| a.target.cmp(&b.target));
    spec.networks.iter_mut().for_each(|network| make_set(&mut network.aliases));
    spec.generic_resources.sort_by(|a, b| (&a.kind, &a.name, a.count).cmp(&(&b.kind, &b.name, b.count)));
    spec
}

/// The order of preferences is their priority, so it stays.
fn normalise_placement(placement: &mut Placement) {
    for constraint in &mut placement.constraints {
        if let Some(at) = ["==", "!="].iter().filter_map(|operator| constraint.find(operator)).min() {
            let (key, operator, value) = (&constraint[..at], &constraint[at..at + 2], &constraint[at + 2..]);
            *constraint = [key.trim(), operator, value.trim()].concat();
        }
    }
    make_set(&mut placement.constraints);
    placement.platforms.sort_by(|a, b| (&a.os, &a.architecture).cmp(&(&b.os, &b.architecture)));
    placement.platforms.dedup();
}

/// The order of arguments, name servers and search domains has an effect, so it stays.
fn normalise_container(container: &mut ContainerSpec) {
    normalise_variables(&mut container.env);
    normalise_hosts(&mut container.hosts);
    normalise_files(container);
    make_set(&mut container.groups);
    make_set(&mut container.device_rules);
    container.devices.sort_by(|a, b| a.target.cmp(&b.target));
    for list in [&mut container.capability_add, &mut container.capability_drop] {
        for name in list.iter_mut() {
            let known = if rules::is_all_capabilities(name) { Some("ALL") } else { rules::capability(name) };
            known.into_iter().for_each(|known| known.clone_into(name));
        }
        make_set(list);
    }
    for limit in &mut container.ulimits {
        if let Some(known) = rules::ulimit(&limit.name) {
            limit.name = known.to_ascii_lowercase();
        }
    }
    container.ulimits.sort_by(|a, b| a.name.cmp(&b.name));
    if let Some(number) = rules::signal(&container.stop_signal) {
        container.stop_signal = number.to_string();
    }
    container.stop_grace_period_ns = container.stop_grace_period_ns.filter(|ns| duration(*ns) != defaults::STOP_GRACE);
    container.init = without_defaults(container.init);
    container.isolation.clear();
    if let Some(dns) = &mut container.dns {
        // Of two values of one option, the last one counts.
        dns.options.sort_by(|a, b| before(a, ':').cmp(before(b, ':')));
    }
    container.dns = without_defaults(container.dns.take());
    container.healthcheck = without_defaults(container.healthcheck.take());
    container.privileges = without_defaults(container.privileges.take());
    container.fine_limits = without_defaults(container.fine_limits.take());
}

/// Keeps the last value of each name, as the runtime does.
fn normalise_variables(env: &mut Vec<String>) {
    // A placeholder may turn a name into that of another variable.
    if env.iter().all(|entry| !before(entry, '=').contains("{{")) {
        env.reverse();
        env.sort_by(|a, b| before(a, '=').cmp(before(b, '=')));
        env.dedup_by(|a, b| before(a, '=') == before(b, '='));
    }
}

/// A look-up in `/etc/hosts` finds the first line with a name or an address, so lines that share one keep their order.
fn normalise_hosts(hosts: &mut [String]) {
    let mut seen = BTreeSet::new();
    if hosts.iter().flat_map(|line| line.split_whitespace().skip(1)).all(|name| seen.insert(name.to_lowercase())) {
        hosts.sort_by(|a, b| before(a, ' ').cmp(before(b, ' ')));
    }
}

/// No two mounts, secrets and configs have the same path, and the runtime mounts a directory before what is below it.
fn normalise_files(container: &mut ContainerSpec) {
    container.mounts.iter_mut().for_each(normalise_mount);
    container.mounts.sort_by(|a, b| a.target.cmp(&b.target));
    container
        .secrets
        .iter_mut()
        .flat_map(|secret| &mut secret.file)
        .for_each(|file| normalise_file(file, "/run/secrets"));
    container.secrets.sort_by_cached_key(|secret| secret.file.as_ref().map(|file| file.name.clone()));
    container.configs.iter_mut().flat_map(|config| &mut config.file).for_each(|file| normalise_file(file, "/"));
    container.configs.sort_by_cached_key(|config| config.file.as_ref().map(|file| file.name.clone()));
}

fn normalise_mount(mount: &mut Mount) {
    normalise_path(&mut mount.target, "/");
    if let Some(volume) = &mut mount.volume {
        volume.driver = without_defaults(volume.driver.take());
    }
    mount.volume = without_defaults(mount.volume.take());
}

fn normalise_file(file: &mut FileTarget, directory: &str) {
    normalise_path(&mut file.name, directory);
    for id in [&mut file.uid, &mut file.gid] {
        if id == "0" {
            id.clear();
        }
    }
    if file.mode == 0 {
        file.mode = FILE_MODE;
    }
}

/// `directory`: where a relative path starts.
fn normalise_path(path: &mut String, directory: &str) {
    if let Some(normal) = rules::normalize(&Path::new(directory).join(&*path)) {
        *path = normal.to_string_lossy().into_owned();
    }
}

fn before(text: &str, separator: char) -> &str {
    text.split_once(separator).map_or(text, |(start, _)| start)
}

fn make_set(list: &mut Vec<String>) {
    list.sort_unstable();
    list.dedup();
}

fn without_defaults<T: Default + PartialEq>(group: Option<T>) -> Option<T> {
    group.filter(|group| *group != T::default())
}
