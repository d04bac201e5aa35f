//! The types below the key `deploy` of a service.

use super::{ByteSize, ComposeDuration, TextMap};

mappings! {
    struct DeploySettings ["deploy"] {
        mode: Option<DeployMode>,
        replicas: Option<u32>,
        labels: TextMap,
        endpoint_mode: Option<DeployEndpointMode>,
        resources: DeployResources,
        restart_policy: DeployRestartPolicy,
        placement: DeployPlacement,
        update_config: DeployUpdates,
        rollback_config: DeployUpdates,
    }

    struct DeployResources ["resources"] {
        limits: DeployLimits,
        reservations: DeployReservations,
    }

    struct DeployLimits ["deploy.resources.limits"] {
        cpus: f64,
        memory: ByteSize,
        pids: i64,
    }

    struct DeployReservations ["deploy.resources.reservations"] {
        cpus: f64,
        memory: ByteSize,
        generic_resources: Vec<ReservedResource>,
        devices: Vec<RequestedDevices>,
    }

    struct RequestedDevices ["a request for GPUs"] {
        driver: String,
        count: i64,
        device_ids: Vec<String>,
        capabilities: Vec<String>,
    }

    struct ReservedResource ["generic_resources"] {
        discrete_resource_spec: ReservedCount,
    }

    struct ReservedCount ["discrete_resource_spec"] {
        kind: String,
        value: i64,
    }

    struct DeployRestartPolicy ["restart_policy"] {
        condition: Option<DeployRestartCondition>,
        delay: Option<ComposeDuration>,
        max_attempts: Option<u32>,
        window: Option<ComposeDuration>,
    }

    struct DeployPlacement ["placement"] {
        constraints: Vec<String>,
        preferences: Vec<DeployPreference>,
        max_replicas_per_node: u32,
    }

    struct DeployPreference ["preferences"] {
        spread: String,
    }

    struct DeployUpdates ["update_config"] {
        parallelism: Option<u32>,
        delay: Option<ComposeDuration>,
        failure_action: Option<DeployFailureAction>,
        monitor: Option<ComposeDuration>,
        max_failure_ratio: f64,
        order: Option<DeployOrder>,
    }
}

keywords! {
    enum DeployMode ["kebab-case"] { Replicated, Global, ReplicatedJob, GlobalJob }
    enum DeployEndpointMode ["lowercase"] { Vip, Dnsrr }
    /// Compose also accepts the words of `restart` here.
    enum DeployRestartCondition ["kebab-case"] { None, OnFailure, Any, No, Always, UnlessStopped }
    enum DeployFailureAction ["lowercase"] { Pause, Continue, Rollback }
    enum DeployOrder ["kebab-case"] { StopFirst, StartFirst }
}
