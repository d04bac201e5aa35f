//! Validates the specification of a service.

use prost::Message;
use skep_common::{log_driver, template, units};
use skep_domain::constraint::Constraint;
use skep_domain::defaults::TASKS_PER_NODE;
use skep_proto::HOST_NETWORK;
use skep_proto::id::NetworkId;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{
    Driver, EndpointSpec, FailureAction, Placement, PublishMode, Replicated, RestartCondition, Service, ServiceSpec,
    TaskSpec, UpdateConfig,
};
use skep_state::State;

use super::error::{Error, invalid};
use super::fields::{MAX_SERVICE_NAME, annotations, check_name, is_duration};
use super::{Valid, check_added_networks, container, labels, limits, network, ports, routes, scaling, socket};
use crate::access::{revoked, squatting};

/// Maximum number of replicas of a service.
const MAX_REPLICAS: u64 = 1_000_000;
/// Minimum size of a log file in bytes, as in the runtime.
const MIN_LOG_FILE_SIZE: u64 = 4096;
/// Maximum size of an encoded specification in bytes. A log entry contains it together with the previous one.
const MAX_SPEC_SIZE: usize = 300 * 1024;
/// The most bytes of the templates in the host name and the mounts, with the labels that they insert: about 100 names.
const MAX_NAME_TEMPLATES: usize = 8 * 1024;

/// Validates and completes a specification. `old`: the service to update; `None` for a new one.
pub fn service(state: &State, mut spec: ServiceSpec, old: Option<&Service>) -> Result<Valid<ServiceSpec>, Error> {
    let name = annotations(spec.annotations.as_ref())?.name.clone();
    if let Some(old) = old {
        socket::remove_copies(&mut spec, old);
    }
    if state.cluster().is_some_and(|cluster| cluster.wire_version < skep_proto::formats::INERT_FIELDS) {
        spec.inert_fields.clear();
    }
    labels::check_service(&spec, old)?;
    labels::check_following(&spec)?;
    socket::apply(&mut spec)?;
    check_name("Name", &name, MAX_SERVICE_NAME, "-_")?;
    if spec.encoded_len() > MAX_SPEC_SIZE {
        let why = format!(
            "the spec has {} bytes; {MAX_SPEC_SIZE} are allowed: move large values to configs",
            spec.encoded_len()
        );
        return Err(invalid("TaskTemplate", why));
    }
    check_name_templates(&spec)?;
    let own_id = old.map(Service::id);
    let taken = |service: &Service| Some(service.id()) != own_id && !service.removing && service.name() == name;
    if state.find_service(&name).is_ok_and(|service| taken(&service)) {
        return Err(Error::NameInUse { kind: "service", name });
    }
    let mode = *spec.mode.get_or_insert(Mode::Replicated(Replicated { replicas: 1 }));
    match mode {
        Mode::Replicated(replicated) => {
            let most = spec.autoscaling().map_or(replicated.replicas, |scaling| scaling.range.max());
            check_replicas(state, most, old)?;
            check_moves(state, most, old)?;
        }
        Mode::ReplicatedJob(job) => check_replicas(state, job.max_concurrent.max(job.total_completions), old)?,
        Mode::Global(_) | Mode::GlobalJob(_) => {}
    }
    if let Some(old) = old.and_then(|service| service.spec.as_ref()) {
        check_change(&spec, old)?;
    }
    scaling::apply(&mut spec, old)?;
    if spec.is_job() {
        check_job(&mut spec)?;
    }
    let global = spec.is_global();
    let task = spec.task.as_mut().ok_or_else(|| invalid("TaskTemplate", "a service needs a task template"))?;
    match &mut task.container {
        Some(container) => container::check(state, container)?,
        None if !task.attached_container_id.is_empty() => {}
        None => return Err(invalid("TaskTemplate.ContainerSpec", "a container is required")),
    }
    resolve_networks(state, task)?;
    check_task(task, global)?;
    check_host_names(state, task, old)?;
    if spec.rollback.is_some_and(|rollback| rollback.failure_action() == FailureAction::Rollback) {
        return Err(invalid("RollbackConfig.FailureAction", "a rollback can't be rolled back: use pause or continue"));
    }
    for (field, config) in [("UpdateConfig", &spec.update), ("RollbackConfig", &spec.rollback)] {
        if let Some(config) = config {
            check_update(field, config)?;
        }
    }
    let on_host = spec.task().networks.iter().any(|network| is_host(&network.target));
    container::check_node_parameters(spec.task().container(), on_host)?;
    labels::check_callers(&spec, on_host)?;
    routes::check(state, &spec, old, on_host)?;
    let labels = spec.annotations().labels.clone();
    let new_ports = spec.endpoint.as_mut().map(|endpoint| endpoint.ports.as_mut_slice()).unwrap_or_default();
    ports::set_addresses(new_ports, &labels, on_host)?;
    if let Some(endpoint) = &spec.endpoint {
        ports::check(state, endpoint, own_id, on_host)?;
        check_host_ports(state, endpoint, spec.task())?;
    }
    revoked::check(state, &spec).map_err(|why| invalid("Spec", why))?;
    squatting::check_images(state, &spec, old).map_err(|why| invalid("TaskTemplate.ContainerSpec.Image", why))?;
    squatting::check_volumes(state, &spec).map_err(|why| invalid("TaskTemplate.ContainerSpec.Mounts", why))?;
    squatting::check_files(state, &spec, old).map_err(|why| invalid("TaskTemplate.ContainerSpec", why))?;
    squatting::check_networks(state, &spec, old).map_err(|why| invalid("TaskTemplate.Networks", why))?;
    squatting::check_hosts(state, &spec, old).map_err(|why| invalid("Labels", why))?;
    old.map_or(Ok(()), |old| check_added_networks(state, &spec, old))?;
    Ok(Valid(spec))
}

/// Refuses a new constraint with a host name that several nodes have: the tasks and their secrets could get to the
/// wrong machine.
fn check_host_names(state: &State, task: &TaskSpec, old: Option<&Service>) -> Result<(), Error> {
    let is_new = |text: &&String| old.is_none_or(|old| !old.spec().task().placement().constraints.contains(text));
    for text in task.placement().constraints.iter().filter(is_new) {
        let nodes = Constraint::parse(text).map(|constraint| constraint.named_nodes(state)).unwrap_or_default();
        if nodes.len() > 1 {
            let why = format!("{text} is ambiguous: it matches {}; use node.id or a label", nodes.join(", "));
            return Err(invalid("TaskTemplate.Placement.Constraints", why));
        }
    }
    Ok(())
}

/// Checks the settings of a job. It has no rolling updates, and does not restart tasks that have succeeded.
fn check_job(spec: &mut ServiceSpec) -> Result<(), Error> {
    for (field, config) in [("UpdateConfig", &spec.update), ("RollbackConfig", &spec.rollback)] {
        if config.is_some() {
            return Err(invalid(field, "jobs don't support rolling updates: remove this setting"));
        }
    }
    let restart = spec.task.get_or_insert_default().restart.get_or_insert_default();
    if restart.condition() == RestartCondition::Any {
        restart.set_condition(RestartCondition::OnFailure);
    }
    Ok(())
}

/// Checks that host ports can reach the tasks. They use the gateway bridge, to which tasks with only internal networks
/// are not connected.
fn check_host_ports(state: &State, endpoint: &EndpointSpec, task: &TaskSpec) -> Result<(), Error> {
    let is_internal = |id: &str| state.network(NetworkId::new(id)).is_some_and(|network| network.spec().internal);
    if !task.networks.is_empty()
        && task.networks.iter().all(|network| is_internal(&network.target))
        && endpoint.ports.iter().any(|port| port.mode() == PublishMode::Host)
    {
        let why = "a service on internal networks alone can't publish ports with mode=host: use mode=ingress, or another \
                   network as well";
        return Err(invalid("EndpointSpec.Ports", why));
    }
    Ok(())
}

/// Each of several replicas stays with the volume of its node. They would get the copies that a move is replacing.
fn check_moves(state: &State, replicas: u64, old: Option<&Service>) -> Result<(), Error> {
    let Some(old) = old.filter(|old| replicas > 1 && old.spec().replicas() == Some(1)) else { return Ok(()) };
    let is_mounted = |name: &str| old.spec().task().container().exclusive_mounts().any(|mount| mount.source == name);
    match state.moving_volumes().find(|volume| is_mounted(&volume.id)) {
        Some(volume) => {
            Err(invalid("Mode", format!("volume {} is being moved; scale the service afterwards", volume.id)))
        }
        None => Ok(()),
    }
}

/// Refuses more replicas than all nodes can run. This is usually a typing error, and the pending tasks would keep the
/// managers busy. If nodes were removed, a service can keep its number of replicas or return to its previous one.
fn check_replicas(state: &State, replicas: u64, old: Option<&Service>) -> Result<(), Error> {
    let field = "Mode.Replicated.Replicas";
    if replicas > MAX_REPLICAS {
        return Err(invalid(field, format!("at most {MAX_REPLICAS} replicas are allowed")));
    }
    let count = |spec: &ServiceSpec| match spec.mode {
        Some(Mode::Replicated(replicated)) => {
            spec.autoscaling().map_or(replicated.replicas, |scaling| scaling.range.max())
        }
        Some(Mode::ReplicatedJob(job)) => job.max_concurrent.max(job.total_completions),
        _ => 0,
    };
    let specs = old.iter().flat_map(|old| old.spec.iter().chain(&old.previous_spec));
    let had = specs.map(count).max().unwrap_or(0);
    let nodes = (state.node_count() as u64).max(1);
    let room = nodes.saturating_mul(u64::from(TASKS_PER_NODE));
    if replicas > room.max(had) {
        let why = format!(
            "{replicas} replicas are more than the nodes of this cluster can run: a node takes {TASKS_PER_NODE} tasks, and \
             there {}; add nodes first",
            if nodes == 1 { "is 1 node".to_owned() } else { format!("are {nodes} nodes") }
        );
        return Err(invalid(field, why));
    }
    Ok(())
}

/// Checks that the name and the mode do not change.
fn check_change(spec: &ServiceSpec, old: &ServiceSpec) -> Result<(), Error> {
    if spec.annotations().name != old.annotations().name {
        return Err(invalid("Name", "renaming services is not supported: create another one"));
    }
    let mode = |spec: &ServiceSpec| spec.mode.as_ref().map(std::mem::discriminant);
    if mode(spec) != mode(old) {
        return Err(invalid("Mode", "service mode change is not allowed: create another one"));
    }
    Ok(())
}

/// Replaces names of networks by ids.
fn resolve_networks(state: &State, task: &mut TaskSpec) -> Result<(), Error> {
    const FIELD: &str = "TaskTemplate.Networks";
    if let [attachment] = task.networks.as_mut_slice()
        && is_host(&attachment.target)
    {
        HOST_NETWORK.clone_into(&mut attachment.target);
        return Ok(());
    }
    let mut ids = Vec::new();
    for attachment in &mut task.networks {
        if is_host(&attachment.target) {
            return Err(invalid(FIELD, "the network host can't be combined with others: name it alone"));
        }
        let network = state.find_network(&attachment.target).map_err(|error| match error {
            skep_state::FindError::NotFound => match network::only_overlay(&attachment.target) {
                Some(why) => invalid(FIELD, format!("network {} can't be used: {why}", attachment.target)),
                None => Error::NotFound { field: FIELD.to_owned(), what: format!("network {}", attachment.target) },
            },
            ambiguous @ skep_state::FindError::Ambiguous { .. } => {
                invalid(FIELD, format!("network {} is {ambiguous}", attachment.target))
            }
        })?;
        if network.spec().ingress {
            return Err(invalid(FIELD, "a service can't be attached to the ingress network: publish a port instead"));
        }
        if ids.contains(&network.id) {
            return Err(invalid(FIELD, format!("network {} is named twice", attachment.target)));
        }
        for alias in &attachment.aliases {
            check_name("TaskTemplate.Networks.Aliases", alias, MAX_SERVICE_NAME, "-_.")?;
        }
        network::check_address(state, &network, &attachment.address, &task.attached_container_id)?;
        network::check_ipv6_address(state, &network, &attachment.ipv6_address, &task.attached_container_id)?;
        attachment.target.clone_from(&network.id);
        ids.push(network.id.clone());
    }
    Ok(())
}

/// Whether this is the network `host`.
fn is_host(target: &str) -> bool {
    target == "host" || target == HOST_NETWORK
}

fn check_task(task: &TaskSpec, global: bool) -> Result<(), Error> {
    if let Some(placement) = &task.placement {
        check_placement(placement, global)?;
    }
    if [task.restart().delay_ns, task.restart().window_ns].into_iter().flatten().any(|time| !is_duration(time)) {
        return Err(invalid("TaskTemplate.RestartPolicy", "delay and window must be between 0 and one year"));
    }
    if let Some(driver) = &task.log_driver {
        check_log_driver(driver)?;
    }
    limits::check(&task.resources.unwrap_or_default())
}

fn check_placement(placement: &Placement, global: bool) -> Result<(), Error> {
    for constraint in &placement.constraints {
        let checked = Constraint::parse(constraint).and_then(|parsed| parsed.check(constraint));
        checked.map_err(|error| invalid("TaskTemplate.Placement.Constraints", error.to_string()))?;
    }
    if global && placement.max_replicas != 0 {
        return Err(invalid(
            "TaskTemplate.Placement.MaxReplicas",
            "a global service has one task per node anyway: leave it out",
        ));
    }
    Ok(())
}

/// Checks the log driver and the limits for its files.
fn check_log_driver(driver: &Driver) -> Result<(), Error> {
    const FIELD: &str = "TaskTemplate.LogDriver";
    if !driver.name.is_empty() && !log_driver::NAMES.contains(&driver.name.as_str()) {
        let why =
            format!("`{}` is not supported: use one of {}, or leave it out", driver.name, log_driver::NAMES.join(", "));
        return Err(invalid(format!("{FIELD}.Name"), why));
    }
    if let Some(size) =
        driver.options.get("max-size").filter(|size| units::size(size).is_none_or(|bytes| bytes < MIN_LOG_FILE_SIZE))
    {
        let why = format!("invalid max-size `{size}`: use at least 4k, for example 10m");
        return Err(invalid(format!("{FIELD}.Options"), why));
    }
    let is_invalid = |name: &str, value: &str| log_driver::is_valid(&driver.name, name, value) == Some(false);
    if let Some((name, value)) = driver.options.iter().find(|(name, value)| is_invalid(name, value)) {
        let driver = &driver.name;
        let why =
            format!("invalid {name} `{value}`: see the options of the log driver {driver}; addresses are IP addresses");
        return Err(invalid(format!("{FIELD}.Options"), why));
    }
    match driver
        .options
        .get("max-file")
        .filter(|text| !text.parse::<u32>().is_ok_and(|count| (1..=10_000).contains(&count)))
    {
        Some(number) => {
            let why = format!("invalid max-file `{number}`: must be between 1 and 10000");
            Err(invalid(format!("{FIELD}.Options"), why))
        }
        None => Ok(()),
    }
}

fn check_update(field: &str, config: &UpdateConfig) -> Result<(), Error> {
    for (name, span) in [("Delay", config.delay_ns), ("Monitor", config.monitor_ns)] {
        if !is_duration(span) {
            return Err(invalid(format!("{field}.{name}"), "must be between 0 and one year"));
        }
    }
    if config.parallelism > MAX_REPLICAS {
        let why = format!("at most {MAX_REPLICAS} tasks at once are allowed; 0 means all");
        return Err(invalid(format!("{field}.Parallelism"), why));
    }
    if !(0.0..=1.0).contains(&config.max_failure_ratio) {
        return Err(invalid(format!("{field}.MaxFailureRatio"), "must be between 0 and 1"));
    }
    Ok(())
}

/// The planner expands these templates for each task, and their work is proportional to this size.
fn check_name_templates(spec: &ServiceSpec) -> Result<(), Error> {
    let (container, size) = (spec.task().container(), std::cell::Cell::new(0));
    let count = |field: &template::Field| {
        if let template::Field::ServiceLabel(name) = field {
            size.update(|size| size + spec.annotations().labels.get(name).map_or(0, String::len));
        }
        String::new()
    };
    let names = container.mounts.iter().map(|mount| &mount.source).chain([&container.hostname]);
    for text in names.filter(|text| text.contains("{{")) {
        size.update(|size| size + text.len());
        // The check of each field reports an invalid template.
        let _ = template::expand(text, count);
    }
    if size.get() > MAX_NAME_TEMPLATES {
        let why = format!(
            "the templates in host name and mounts, with their labels, exceed {MAX_NAME_TEMPLATES} bytes: shorten them"
        );
        return Err(invalid("TaskTemplate", why));
    }
    Ok(())
}
