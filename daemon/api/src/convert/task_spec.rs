//! Converts the task template of a service.

use bollard_stubs::models;
use skep_domain::defaults;
use skep_proto::time::duration_ns;
use skep_proto::v1;

use super::{Error, container_spec, map_in, signed, some_each, some_list, some_map, some_number, some_text, unsigned};

/// The only supported runtime.
const RUNTIME: &str = "container";

pub(super) fn from_model(model: models::TaskSpec) -> Result<v1::TaskSpec, Error> {
    if let Some(runtime) = model.runtime.filter(|runtime| runtime != RUNTIME) {
        return Err(Error::unsupported("TaskTemplate.Runtime", runtime));
    }
    let Some(container) = model.container_spec else {
        return Err(Error::value("TaskTemplate.ContainerSpec", "a service needs a container"));
    };
    let mut networks = model.networks.unwrap_or_default();
    let named = networks.len();
    networks.retain(|network| !is_bridge(network));
    Ok(v1::TaskSpec {
        on_bridge: networks.len() < named,
        container: Some(container_spec::from_model(container)?),
        generic_resources: generic_in(model.resources.as_ref())?,
        resources: model.resources.map(resources_in).transpose()?,
        restart: model.restart_policy.map(restart_in).transpose()?,
        placement: model.placement.map(placement_in).transpose()?,
        networks: networks.into_iter().map(attachment_in).collect::<Result<_, _>>()?,
        log_driver: model.log_driver.map(log_driver_in).transpose()?,
        force_update: model.force_update.unwrap_or(0),
        // Only nodes and managers set these fields.
        attached_container_id: String::new(),
        one_off: None,
    })
}

pub(super) fn to_model(spec: &v1::TaskSpec) -> models::TaskSpec {
    models::TaskSpec {
        plugin_spec: None,
        container_spec: Some(spec.container.as_ref().map(container_spec::to_model).unwrap_or_default()),
        network_attachment_spec: None,
        resources: resources_out(spec),
        restart_policy: spec.restart.as_ref().map(restart_out),
        placement: spec.placement.as_ref().map(placement_out),
        force_update: Some(spec.force_update),
        runtime: Some(RUNTIME.to_owned()),
        networks: Some(networks_out(spec)).filter(|networks| !networks.is_empty()),
        log_driver: spec.log_driver.as_ref().map(|driver| models::TaskSpecLogDriver {
            name: Some(driver.name.clone()),
            options: some_map(&driver.options),
        }),
    }
}

fn log_driver_in(model: models::TaskSpecLogDriver) -> Result<v1::Driver, Error> {
    let name = model.name.unwrap_or_default();
    if !name.is_empty() && !skep_common::log_driver::NAMES.contains(&name.as_str()) {
        return Err(Error::unsupported("TaskTemplate.LogDriver.Name", name));
    }
    Ok(v1::Driver { name, options: map_in(model.options) })
}

fn resources_in(model: models::TaskSpecResources) -> Result<v1::ResourceRequirements, Error> {
    let limits = model.limits.unwrap_or_default();
    let reservations = model.reservations.unwrap_or_default();
    let amount = |field: &str, nano_cpus: Option<i64>, memory_bytes: Option<i64>| {
        let (nano_cpus, memory_bytes) = (nano_cpus.unwrap_or(0), memory_bytes.unwrap_or(0));
        if nano_cpus < 0 || memory_bytes < 0 {
            return Err(Error::value(&format!("TaskTemplate.Resources.{field}"), "must not be negative"));
        }
        let given = nano_cpus != 0 || memory_bytes != 0;
        Ok(given.then_some(v1::Resources { nano_cpus, memory_bytes }))
    };
    Ok(v1::ResourceRequirements {
        limits: amount("Limits", limits.nano_cpus, limits.memory_bytes)?,
        reservations: amount("Reservations", reservations.nano_cpus, reservations.memory_bytes)?,
        pids_limit: limits.pids.unwrap_or(0),
        memory_swap_bytes: model.swap_bytes.unwrap_or(0),
    })
}

/// Reserved generic resources: `GPU=2`, or with names `GPU=UUID1`.
fn generic_in(resources: Option<&models::TaskSpecResources>) -> Result<Vec<v1::GenericResource>, Error> {
    const FIELD: &str = "TaskTemplate.Resources.Reservations.GenericResources";
    let given =
        resources.and_then(|resources| resources.reservations.as_ref()?.generic_resources.clone()).unwrap_or_default();
    let resource = |model: models::GenericResourcesInner| {
        let (kind, count, name) = match (model.discrete_resource_spec, model.named_resource_spec) {
            (Some(counted), None) => (counted.kind, counted.value.unwrap_or(0), String::new()),
            (None, Some(named)) => (named.kind, 0, named.value.unwrap_or_default()),
            _ => return Err(Error::value(FIELD, "give DiscreteResourceSpec or NamedResourceSpec")),
        };
        match kind {
            Some(kind) if !kind.is_empty() && (count > 0 || !name.is_empty()) => {
                Ok(v1::GenericResource { kind, count, name })
            }
            _ => Err(Error::value(FIELD, "give each resource a kind and a value")),
        }
    };
    given.into_iter().map(resource).collect()
}

fn generic_out(resource: &v1::GenericResource) -> models::GenericResourcesInner {
    let kind = Some(resource.kind.clone());
    if resource.name.is_empty() {
        let counted = models::GenericResourcesInnerDiscreteResourceSpec { kind, value: Some(resource.count) };
        return models::GenericResourcesInner { discrete_resource_spec: Some(counted), ..Default::default() };
    }
    let named = models::GenericResourcesInnerNamedResourceSpec { kind, value: Some(resource.name.clone()) };
    models::GenericResourcesInner { named_resource_spec: Some(named), ..Default::default() }
}

fn resources_out(spec: &v1::TaskSpec) -> Option<models::TaskSpecResources> {
    if spec.resources.is_none() && spec.generic_resources.is_empty() {
        return None;
    }
    let resources = spec.resources.unwrap_or_default();
    let limits = resources.limits.unwrap_or_default();
    let reservations = resources.reservations.unwrap_or_default();
    let limits = models::Limit {
        nano_cpus: some_number(limits.nano_cpus),
        memory_bytes: some_number(limits.memory_bytes),
        pids: some_number(resources.pids_limit),
    };
    let reservations = models::ResourceObject {
        nano_cpus: some_number(reservations.nano_cpus),
        memory_bytes: some_number(reservations.memory_bytes),
        generic_resources: some_each(&spec.generic_resources, generic_out),
    };
    Some(models::TaskSpecResources {
        limits: (limits != models::Limit::default()).then_some(limits),
        reservations: (reservations != models::ResourceObject::default()).then_some(reservations),
        swap_bytes: some_number(resources.memory_swap_bytes),
        memory_swappiness: None,
    })
}

fn restart_in(model: models::TaskSpecRestartPolicy) -> Result<v1::RestartPolicy, Error> {
    use models::TaskSpecRestartPolicyConditionEnum as Condition;
    let condition = match model.condition {
        Some(Condition::NONE) => v1::RestartCondition::None,
        Some(Condition::ON_FAILURE) => v1::RestartCondition::OnFailure,
        Some(Condition::ANY | Condition::EMPTY) | None => v1::RestartCondition::Any,
    };
    Ok(v1::RestartPolicy {
        condition: condition.into(),
        delay_ns: model.delay,
        max_attempts: unsigned("TaskTemplate.RestartPolicy.MaxAttempts", model.max_attempts)?,
        window_ns: model.window,
    })
}

fn restart_out(policy: &v1::RestartPolicy) -> models::TaskSpecRestartPolicy {
    use models::TaskSpecRestartPolicyConditionEnum as Condition;
    models::TaskSpecRestartPolicy {
        condition: Some(match policy.condition() {
            v1::RestartCondition::Any => Condition::ANY,
            v1::RestartCondition::OnFailure => Condition::ON_FAILURE,
            v1::RestartCondition::None => Condition::NONE,
        }),
        delay: policy.delay_ns,
        max_attempts: Some(signed(policy.max_attempts)),
        window: policy.window_ns,
    }
}

fn placement_in(model: models::TaskSpecPlacement) -> Result<v1::Placement, Error> {
    let spread = model.preferences.unwrap_or_default().into_iter().map(|preference| {
        let descriptor = preference.spread.and_then(|spread| spread.spread_descriptor).unwrap_or_default();
        let hint = "the only preference is Spread, with a descriptor such as node.labels.zone";
        if descriptor.is_empty() {
            Err(Error::value("TaskTemplate.Placement.Preferences", hint))
        } else {
            Ok(descriptor)
        }
    });
    Ok(v1::Placement {
        constraints: model.constraints.unwrap_or_default(),
        spread: spread.collect::<Result<_, _>>()?,
        platforms: model
            .platforms
            .unwrap_or_default()
            .into_iter()
            .map(|platform| v1::Platform {
                architecture: platform.architecture.unwrap_or_default(),
                os: platform.os.unwrap_or_default(),
            })
            .collect(),
        max_replicas: unsigned("TaskTemplate.Placement.MaxReplicas", model.max_replicas)?,
    })
}

fn placement_out(placement: &v1::Placement) -> models::TaskSpecPlacement {
    let spread = |descriptor: &String| models::TaskSpecPlacementPreferences {
        spread: Some(models::TaskSpecPlacementSpread { spread_descriptor: Some(descriptor.clone()) }),
    };
    let platform = |platform: &v1::Platform| models::Platform {
        architecture: some_text(&platform.architecture),
        os: some_text(&platform.os),
    };
    models::TaskSpecPlacement {
        constraints: some_list(&placement.constraints),
        preferences: some_each(&placement.spread, spread),
        max_replicas: some_number(signed(placement.max_replicas)),
        platforms: some_each(&placement.platforms, platform),
    }
}

/// The network that exists on each node, and that services can name.
pub(crate) const BRIDGE: &str = "bridge";

/// Whether a service names the network `bridge`.
pub(super) fn is_bridge(attachment: &models::NetworkAttachmentConfig) -> bool {
    attachment.target.as_deref() == Some(BRIDGE)
}

/// The networks of a service. `bridge` comes last.
fn networks_out(spec: &v1::TaskSpec) -> Vec<models::NetworkAttachmentConfig> {
    let bridge = models::NetworkAttachmentConfig { target: Some(BRIDGE.to_owned()), ..Default::default() };
    spec.networks.iter().map(attachment_out).chain(spec.on_bridge.then_some(bridge)).collect()
}

fn attachment_in(model: models::NetworkAttachmentConfig) -> Result<v1::NetworkAttachmentConfig, Error> {
    let target = model.target.filter(|target| !target.is_empty());
    Ok(v1::NetworkAttachmentConfig {
        target: target.ok_or_else(|| Error::value("TaskTemplate.Networks.Target", "give a network's name or id"))?,
        aliases: model.aliases.unwrap_or_default(),
        driver_options: map_in(model.driver_opts),
        ..v1::NetworkAttachmentConfig::default()
    })
}

fn attachment_out(attachment: &v1::NetworkAttachmentConfig) -> models::NetworkAttachmentConfig {
    models::NetworkAttachmentConfig {
        target: Some(attachment.target.clone()),
        aliases: some_list(&attachment.aliases),
        driver_opts: some_map(&attachment.driver_options),
    }
}

/// Adds defaults for everything that a spec leaves out.
pub(super) fn fill_defaults(spec: &mut v1::TaskSpec) {
    let container = spec.container.get_or_insert_default();
    container.stop_grace_period_ns.get_or_insert(duration_ns(defaults::STOP_GRACE));
    container.dns.get_or_insert_default();
    spec.resources.get_or_insert_default();
    spec.restart.get_or_insert_default().delay_ns.get_or_insert(duration_ns(defaults::RESTART_DELAY));
    spec.placement.get_or_insert_default();
}
