//! How many tasks a service has, where they run, with which resources, and how they are replaced. Most settings have
//! two keys: one below `deploy`, and an older one in the service.

use std::collections::HashMap;

use skep_model::docker::{
    EndpointSpec, EndpointSpecModeEnum, GenericResourcesInner, GenericResourcesInnerDiscreteResourceSpec, Limit,
    Platform, ResourceObject, ServiceSpecMode, ServiceSpecModeReplicated, ServiceSpecModeReplicatedJob,
    ServiceSpecRollbackConfig, ServiceSpecRollbackConfigFailureActionEnum as RollbackFailure,
    ServiceSpecRollbackConfigOrderEnum as RollbackOrder, ServiceSpecUpdateConfig,
    ServiceSpecUpdateConfigFailureActionEnum as UpdateFailure, ServiceSpecUpdateConfigOrderEnum as UpdateOrder,
    TaskSpecPlacement, TaskSpecPlacementPreferences, TaskSpecPlacementSpread, TaskSpecResources, TaskSpecRestartPolicy,
    TaskSpecRestartPolicyConditionEnum as RestartCondition,
};

use super::given;
use crate::error::{Problem, Result};
use crate::model::{
    ComposeDuration, ComposeService, DeployEndpointMode, DeployFailureAction, DeployMode, DeployOrder,
    DeployRestartCondition, DeployRestartPolicy, DeploySettings, DeployUpdates, ReservedResource,
};

/// The period of `cpu_quota` in microseconds, if the service has none: the kernel's default.
const DEFAULT_CPU_PERIOD: u32 = 100_000;

/// The value of a setting with two keys.
fn either<T: PartialEq>(key: &str, own: Option<T>, other_key: &'static str, other: Option<T>) -> Result<Option<T>> {
    match (own, other) {
        (Some(own), Some(other)) if own != other => Err(Problem::Contradicts(other_key).at(key)),
        (own, other) => Ok(own.or(other)),
    }
}

/// `is_awaited`: another service waits for its end, which makes it a job. A job runs once, and again when its
/// specification changes.
pub(super) fn mode(service: &ComposeService, is_awaited: bool) -> Result<ServiceSpecMode> {
    let replicas = either("scale", service.scale, "deploy.replicas", service.deploy.replicas)?;
    let (tasks, mut mode) = (Some(replicas.map_or(1, i64::from)), ServiceSpecMode::default());
    match (service.deploy.mode.unwrap_or(DeployMode::Replicated), is_awaited) {
        (DeployMode::Global | DeployMode::GlobalJob, _) if replicas.is_some() => {
            return Err(Problem::Contradicts("the global mode, which has one task on each node").at("deploy.replicas"));
        }
        (DeployMode::Replicated, false) => mode.replicated = Some(ServiceSpecModeReplicated { replicas: tasks }),
        (DeployMode::Global, false) => mode.global = Some(HashMap::new()),
        (DeployMode::Replicated | DeployMode::ReplicatedJob, _) => {
            mode.replicated_job =
                Some(ServiceSpecModeReplicatedJob { max_concurrent: tasks, total_completions: tasks });
        }
        (DeployMode::Global | DeployMode::GlobalJob, _) => mode.global_job = Some(HashMap::new()),
    }
    Ok(mode)
}

pub(super) fn resources(service: &ComposeService) -> Result<Option<TaskSpecResources>> {
    let (limits, reserved) = (&service.deploy.resources.limits, &service.deploy.resources.reservations);
    let nano = |cpus: f64| given((cpus * 1e9).round() as i64);
    let period = f64::from(given(service.cpu_period).unwrap_or(DEFAULT_CPU_PERIOD));
    let cpus = either("cpus", nano(service.cpus), "deploy.resources.limits.cpus", nano(limits.cpus))?;
    let memory = |key, own: i64, other_key, other: i64| either(key, given(own.max(0)), other_key, given(other.max(0)));
    let generic = |resource: &ReservedResource| GenericResourcesInner {
        discrete_resource_spec: Some(GenericResourcesInnerDiscreteResourceSpec {
            kind: Some(resource.discrete_resource_spec.kind.clone()),
            value: Some(resource.discrete_resource_spec.value),
        }),
        named_resource_spec: None,
    };
    Ok(given(TaskSpecResources {
        limits: given(Limit {
            nano_cpus: either("cpu_quota", nano(service.cpu_quota.max(0) as f64 / period), "cpus", cpus)?,
            memory_bytes: memory("mem_limit", service.mem_limit.0, "deploy.resources.limits.memory", limits.memory.0)?,
            pids: either("pids_limit", given(service.pids_limit), "deploy.resources.limits.pids", given(limits.pids))?,
        }),
        reservations: given(ResourceObject {
            nano_cpus: nano(reserved.cpus),
            memory_bytes: memory(
                "mem_reservation",
                service.mem_reservation.0,
                "deploy.resources.reservations.memory",
                reserved.memory.0,
            )?,
            generic_resources: given(reserved.generic_resources.iter().map(generic).collect()),
        }),
        swap_bytes: given(service.memswap_limit.0),
        memory_swappiness: None,
    }))
}

/// The restart condition of a service whose file names none. Compose would never restart it, and a swarm always.
/// `None`: the default of the cluster.
pub(super) fn default_restart(
    service: &ComposeService,
    is_awaited: bool,
    is_server: bool,
) -> Option<DeployRestartCondition> {
    match service.deploy.mode {
        Some(DeployMode::ReplicatedJob | DeployMode::GlobalJob) => None,
        // Another attempt of a migration would find half of the work done.
        _ if is_awaited => {
            (service.deploy.restart_policy == DeployRestartPolicy::default()).then_some(DeployRestartCondition::None)
        }
        _ => (!is_server).then_some(DeployRestartCondition::OnFailure),
    }
}

/// `deploy.restart_policy`, or else what `restart` means for containers.
pub(super) fn restart_policy(
    service: &ComposeService,
    default: Option<DeployRestartCondition>,
) -> Result<Option<TaskSpecRestartPolicy>> {
    let invalid =
        || Problem::NotOneOf(&["no", "always", "unless-stopped", "on-failure", "on-failure:ATTEMPTS"]).at("restart");
    let (condition, attempts) = match service.restart.split_once(':').unwrap_or((&service.restart, "")) {
        ("", "") => (default, None),
        ("always" | "unless-stopped", "") => (Some(DeployRestartCondition::Any), None),
        ("no" | "false", "") => (Some(DeployRestartCondition::None), None),
        ("on-failure", "") => (Some(DeployRestartCondition::OnFailure), None),
        ("on-failure", attempts) => {
            (Some(DeployRestartCondition::OnFailure), Some(attempts.parse().map_err(|_| invalid())?))
        }
        _ => return Err(invalid()),
    };
    let policy = &service.deploy.restart_policy;
    Ok(given(TaskSpecRestartPolicy {
        condition: policy.condition.or(condition).map(|condition| match condition {
            DeployRestartCondition::None | DeployRestartCondition::No => RestartCondition::NONE,
            DeployRestartCondition::OnFailure => RestartCondition::ON_FAILURE,
            DeployRestartCondition::Any | DeployRestartCondition::Always | DeployRestartCondition::UnlessStopped => {
                RestartCondition::ANY
            }
        }),
        delay: policy.delay.map(ComposeDuration::nanoseconds),
        max_attempts: policy.max_attempts.or(attempts).map(i64::from),
        window: policy.window.map(ComposeDuration::nanoseconds),
    }))
}

/// Nodes do not emulate other CPUs, so `platform` selects the nodes.
pub(super) fn placement(service: &ComposeService) -> Result<Option<TaskSpecPlacement>> {
    let platforms = match service.platform.split('/').collect::<Vec<_>>()[..] {
        [""] | ["linux"] => None,
        ["linux", architecture, ..] | [architecture] => {
            Some(vec![Platform { architecture: Some(architecture.to_owned()), os: Some("linux".to_owned()) }])
        }
        _ => return Err(Problem::invalid("platform", &service.platform, "linux/amd64").at("platform")),
    };
    let placement = &service.deploy.placement;
    let preferences = placement.preferences.iter().map(|preference| TaskSpecPlacementPreferences {
        spread: Some(TaskSpecPlacementSpread { spread_descriptor: Some(preference.spread.clone()) }),
    });
    Ok(given(TaskSpecPlacement {
        constraints: given(placement.constraints.clone()),
        preferences: given(preferences.collect()),
        max_replicas: given(placement.max_replicas_per_node.into()),
        platforms,
    }))
}

/// Without this field, all tasks would be replaced at the same time.
fn parallelism(config: &DeployUpdates) -> Option<i64> {
    Some(config.parallelism.map_or(1, i64::from))
}

pub(super) fn update_config(config: &DeployUpdates) -> Option<ServiceSpecUpdateConfig> {
    (*config != DeployUpdates::default()).then(|| ServiceSpecUpdateConfig {
        parallelism: parallelism(config),
        delay: config.delay.map(ComposeDuration::nanoseconds),
        failure_action: config.failure_action.map(|action| match action {
            DeployFailureAction::Pause => UpdateFailure::PAUSE,
            DeployFailureAction::Continue => UpdateFailure::CONTINUE,
            DeployFailureAction::Rollback => UpdateFailure::ROLLBACK,
        }),
        monitor: config.monitor.map(ComposeDuration::nanoseconds),
        max_failure_ratio: given(config.max_failure_ratio),
        order: config.order.map(|order| match order {
            DeployOrder::StopFirst => UpdateOrder::STOP_FIRST,
            DeployOrder::StartFirst => UpdateOrder::START_FIRST,
        }),
    })
}

pub(super) fn rollback_config(config: &DeployUpdates) -> Result<Option<ServiceSpecRollbackConfig>> {
    let failure_action = match config.failure_action {
        None => None,
        Some(DeployFailureAction::Pause) => Some(RollbackFailure::PAUSE),
        Some(DeployFailureAction::Continue) => Some(RollbackFailure::CONTINUE),
        Some(DeployFailureAction::Rollback) => {
            return Err(Problem::NotOneOf(&["pause", "continue"]).at("deploy.rollback_config.failure_action"));
        }
    };
    Ok((*config != DeployUpdates::default()).then(|| ServiceSpecRollbackConfig {
        parallelism: parallelism(config),
        delay: config.delay.map(ComposeDuration::nanoseconds),
        failure_action,
        monitor: config.monitor.map(ComposeDuration::nanoseconds),
        max_failure_ratio: given(config.max_failure_ratio),
        order: config.order.map(|order| match order {
            DeployOrder::StopFirst => RollbackOrder::STOP_FIRST,
            DeployOrder::StartFirst => RollbackOrder::START_FIRST,
        }),
    }))
}

pub(super) fn endpoint(deploy: &DeploySettings) -> Option<EndpointSpec> {
    let mode = match deploy.endpoint_mode? {
        DeployEndpointMode::Vip => EndpointSpecModeEnum::VIP,
        DeployEndpointMode::Dnsrr => EndpointSpecModeEnum::DNSRR,
    };
    Some(EndpointSpec { mode: Some(mode), ports: None })
}
