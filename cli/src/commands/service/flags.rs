//! Flags for single values that `service create` and `service update` share. Flags for lists are in `change`.

use anyhow::{Result, bail};
use serde_json::{Value, json};
use skep_common::schedule_labels as labels;

use crate::client::Client;
use crate::credentials;
use crate::flags::health::HealthFlags;
use crate::flags::parse;
use crate::value::At;

/// Path of the container's specification in a service spec.
pub(super) const CONTAINER: &str = "TaskTemplate.ContainerSpec";

/// Flags that both commands share.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct CommonFlags {
    #[command(flatten)]
    container: ContainerFlags,
    #[command(flatten)]
    resources: ResourceFlags,
    #[command(flatten)]
    restart: RestartFlags,
    #[command(flatten)]
    updates: UpdateFlags,
    #[command(flatten)]
    rollbacks: RollbackFlags,
    #[command(flatten)]
    health: HealthFlags,
    #[command(flatten)]
    image: ImageFlags,
    #[command(flatten)]
    schedule: ScheduleFlags,
    /// Whether tasks move when nodes join or come back: auto or off
    #[arg(long, value_name = "WHEN")]
    rebalance: Option<String>,
    /// Endpoint mode: vip or dnsrr
    #[arg(long)]
    endpoint_mode: Option<String>,
    /// Logging driver for service
    #[arg(long)]
    log_driver: Option<String>,
    /// Logging driver options, name=value
    #[arg(long = "log-opt")]
    log_options: Vec<String>,
    /// Number of tasks
    #[arg(long)]
    replicas: Option<u64>,
    /// Maximum number of tasks per node (0: unlimited)
    #[arg(long)]
    replicas_max_per_node: Option<u64>,
}

/// Flags for resolving the image.
#[derive(Debug, Default, clap::Args)]
struct ImageFlags {
    /// Accepted for compatibility: the managers resolve the image's digest
    #[arg(long, hide = true)]
    no_resolve_image: bool,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    with_registry_auth: bool,
}

/// Flags for the containers.
#[derive(Debug, Default, clap::Args)]
struct ContainerFlags {
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long)]
    entrypoint: Option<String>,
    /// Container hostname
    #[arg(long)]
    hostname: Option<String>,
    /// Use an init inside each service container
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    init: Option<bool>,
    /// Tune host's OOM preferences (-1000 to 1000)
    #[arg(long, allow_negative_numbers = true)]
    oom_score_adj: Option<i64>,
    /// Mount the container's root filesystem as read only
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    read_only: Option<bool>,
    /// Time to wait before force killing a container
    #[arg(long)]
    stop_grace_period: Option<String>,
    /// Signal to stop the container
    #[arg(long)]
    stop_signal: Option<String>,
    /// Allocate a pseudo-TTY
    #[arg(short, long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    tty: Option<bool>,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long)]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long)]
    workdir: Option<String>,
}

/// Flags for the schedule of a job. The schedule is stored in the service's labels, so that stack files and other
/// clients can set it as well.
#[derive(Debug, Default, clap::Args)]
struct ScheduleFlags {
    /// When the runs of a job start, as a cron expression: '0 3 * * *'; '' removes the schedule
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Time zone of the schedule, e.g. Europe/Berlin (default: UTC)
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// What happens to a run that is due while the last one runs: skip (default), allow or replace
    #[arg(long, value_name = "ACTION")]
    schedule_overlap: Option<String>,
    /// What happens to runs that were due while there was no leader: run (once, default) or skip
    #[arg(long, value_name = "ACTION")]
    schedule_missed: Option<String>,
}

/// Flags for resource limits and reservations.
#[derive(Debug, Default, clap::Args)]
struct ResourceFlags {
    /// Limit CPUs
    #[arg(long, alias = "cpus")]
    limit_cpu: Option<String>,
    /// Limit memory
    #[arg(long, alias = "memory")]
    limit_memory: Option<String>,
    /// Limit maximum number of processes
    #[arg(long)]
    limit_pids: Option<i64>,
    /// Reserve CPUs
    #[arg(long)]
    reserve_cpu: Option<String>,
    /// Reserve memory
    #[arg(long)]
    reserve_memory: Option<String>,
}

/// Flags for the restart policy.
#[derive(Debug, Default, clap::Args)]
struct RestartFlags {
    /// Restart when condition is met: none, on-failure, any
    #[arg(long)]
    restart_condition: Option<String>,
    /// Delay between restart attempts
    #[arg(long)]
    restart_delay: Option<String>,
    /// Maximum number of restarts before giving up
    #[arg(long)]
    restart_max_attempts: Option<u64>,
    /// Window used to evaluate the restart policy
    #[arg(long)]
    restart_window: Option<String>,
}

/// Flags for updates.
#[derive(Debug, Default, clap::Args)]
struct UpdateFlags {
    /// Delay between updates
    #[arg(long)]
    update_delay: Option<String>,
    /// Action on update failure: pause, continue, rollback
    #[arg(long)]
    update_failure_action: Option<String>,
    /// Failure rate to tolerate during an update
    #[arg(long)]
    update_max_failure_ratio: Option<f64>,
    /// Duration after each task update to monitor for failure
    #[arg(long)]
    update_monitor: Option<String>,
    /// Update order: start-first, stop-first
    #[arg(long)]
    update_order: Option<String>,
    /// Maximum number of tasks updated simultaneously (0: all at once)
    #[arg(long)]
    update_parallelism: Option<u64>,
}

/// Flags for rollbacks.
#[derive(Debug, Default, clap::Args)]
struct RollbackFlags {
    /// Delay between task rollbacks
    #[arg(long)]
    rollback_delay: Option<String>,
    /// Action on rollback failure: pause, continue
    #[arg(long)]
    rollback_failure_action: Option<String>,
    /// Failure rate to tolerate during a rollback
    #[arg(long)]
    rollback_max_failure_ratio: Option<f64>,
    /// Duration after each task rollback to monitor for failure
    #[arg(long)]
    rollback_monitor: Option<String>,
    /// Rollback order: start-first, stop-first
    #[arg(long)]
    rollback_order: Option<String>,
    /// Maximum number of tasks rolled back simultaneously (0: all at once)
    #[arg(long)]
    rollback_parallelism: Option<u64>,
}

impl CommonFlags {
    /// The client for sending the spec. With `--with-registry-auth` it also sends the credentials for the image's registry.
    pub(super) fn sender(&self, client: &Client, image: &str) -> Result<Client> {
        if self.image.with_registry_auth {
            return Ok(client.with_credentials(credentials::for_image(image)?));
        }
        Ok(client.clone())
    }

    /// Writes the given values to a spec.
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        self.container(spec)?;
        let path = format!("{CONTAINER}.Healthcheck");
        let mut check = serde_json::from_value(spec.at(&path).clone())?;
        self.health.apply(&mut check)?;
        if let Some(check) = check {
            spec.set(&path, json!(check));
        }
        self.resources(spec)?;
        self.restart(spec)?;
        self.updates(spec)?;
        self.labels(spec);
        if let Some(mode) = &self.endpoint_mode {
            spec.set("EndpointSpec.Mode", json!(mode));
        }
        if let Some(replicas) = self.replicas {
            set_replicas(spec, replicas)?;
        }
        if let Some(max) = self.replicas_max_per_node {
            spec.set("TaskTemplate.Placement.MaxReplicas", json!(max));
        }
        if let Some(driver) = &self.log_driver {
            spec.set("TaskTemplate.LogDriver.Name", json!(driver));
        }
        if !self.log_options.is_empty() {
            spec.with_map("TaskTemplate.LogDriver.Options", |o| {
                o.extend(parse::pairs(&self.log_options).into_iter().map(|(name, value)| (name, value.into())))
            });
        }
        Ok(())
    }

    fn labels(&self, spec: &mut Value) {
        let flags = &self.schedule;
        let given = [
            (labels::SCHEDULE, &flags.schedule),
            (labels::TIME_ZONE, &flags.time_zone),
            (labels::OVERLAP, &flags.schedule_overlap),
            (labels::MISSED, &flags.schedule_missed),
            (labels::REBALANCE, &self.rebalance),
        ];
        let given: Vec<_> = given.into_iter().filter_map(|(label, value)| Some((label, value.as_ref()?))).collect();
        if given.is_empty() {
            return;
        }
        spec.with_map("Labels", |map| {
            for (label, value) in given {
                if label == labels::SCHEDULE && value.is_empty() {
                    map.retain(|name, _| !name.starts_with(labels::SCHEDULE));
                } else {
                    map.insert(label.to_owned(), json!(value));
                }
            }
        });
    }

    fn container(&self, spec: &mut Value) -> Result<()> {
        let mut set = |name: &str, value: Option<Value>| {
            if let Some(value) = value {
                spec.set(&format!("{CONTAINER}.{name}"), value);
            }
        };
        let words = |text: &String| json!(text.split_whitespace().collect::<Vec<_>>());
        set("Command", self.container.entrypoint.as_ref().map(words));
        set("Hostname", self.container.hostname.as_ref().map(|v| json!(v)));
        set("Init", self.container.init.map(|v| json!(v)));
        set("OomScoreAdj", self.container.oom_score_adj.map(|v| json!(v)));
        set("ReadOnly", self.container.read_only.map(|v| json!(v)));
        set("StopSignal", self.container.stop_signal.as_ref().map(|v| json!(v)));
        set("StopGracePeriod", duration(&self.container.stop_grace_period)?);
        set("TTY", self.container.tty.map(|v| json!(v)));
        set("User", self.container.user.as_ref().map(|v| json!(v)));
        set("Dir", self.container.workdir.as_ref().map(|v| json!(v)));
        Ok(())
    }

    fn resources(&self, spec: &mut Value) -> Result<()> {
        for (group, cpu, memory) in [
            ("Limits", &self.resources.limit_cpu, &self.resources.limit_memory),
            ("Reservations", &self.resources.reserve_cpu, &self.resources.reserve_memory),
        ] {
            if let Some(cpu) = cpu {
                spec.set(&format!("TaskTemplate.Resources.{group}.NanoCPUs"), json!(parse::cpus(cpu)?));
            }
            if let Some(memory) = memory {
                spec.set(&format!("TaskTemplate.Resources.{group}.MemoryBytes"), json!(parse::bytes(memory)?));
            }
        }
        if let Some(pids) = self.resources.limit_pids {
            spec.set("TaskTemplate.Resources.Limits.Pids", json!(pids));
        }
        Ok(())
    }

    fn restart(&self, spec: &mut Value) -> Result<()> {
        let mut set = |name: &str, value: Option<Value>| {
            if let Some(value) = value {
                spec.set(&format!("TaskTemplate.RestartPolicy.{name}"), value);
            }
        };
        set("Condition", self.restart.restart_condition.as_ref().map(|v| json!(v)));
        set("Delay", duration(&self.restart.restart_delay)?);
        set("MaxAttempts", self.restart.restart_max_attempts.map(|v| json!(v)));
        set("Window", duration(&self.restart.restart_window)?);
        Ok(())
    }

    fn updates(&self, spec: &mut Value) -> Result<()> {
        let groups = [
            (
                "UpdateConfig",
                duration(&self.updates.update_delay)?,
                &self.updates.update_failure_action,
                self.updates.update_max_failure_ratio,
                duration(&self.updates.update_monitor)?,
                &self.updates.update_order,
                self.updates.update_parallelism,
            ),
            (
                "RollbackConfig",
                duration(&self.rollbacks.rollback_delay)?,
                &self.rollbacks.rollback_failure_action,
                self.rollbacks.rollback_max_failure_ratio,
                duration(&self.rollbacks.rollback_monitor)?,
                &self.rollbacks.rollback_order,
                self.rollbacks.rollback_parallelism,
            ),
        ];
        for (group, delay, action, ratio, monitor, order, parallelism) in groups {
            let fields = [
                ("Delay", delay),
                ("FailureAction", action.as_ref().map(|v| json!(v))),
                ("MaxFailureRatio", ratio.map(|v| json!(v))),
                ("Monitor", monitor),
                ("Order", order.as_ref().map(|v| json!(v))),
                ("Parallelism", parallelism.map(|v| json!(v))),
            ];
            let given: Vec<_> = fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
            if !given.is_empty() && !spec[group].is_object() {
                // Without the whole group, tasks are updated one by one. Keep that if parallelism is not given.
                spec.set(&format!("{group}.Parallelism"), json!(1));
            }
            for (name, value) in given {
                spec.set(&format!("{group}.{name}"), value);
            }
        }
        Ok(())
    }
}

/// Sets the number of replicas, or the number of tasks of a job that have to succeed.
pub(super) fn set_replicas(spec: &mut Value, replicas: u64) -> Result<()> {
    let field = match &spec["Mode"] {
        mode if mode["Replicated"].is_object() => "Mode.Replicated.Replicas",
        mode if mode["ReplicatedJob"].is_object() => "Mode.ReplicatedJob.TotalCompletions",
        _ => bail!("replicas can only be used with replicated or replicated-job mode"),
    };
    spec.set(field, json!(replicas));
    Ok(())
}

fn duration(text: &Option<String>) -> Result<Option<Value>> {
    Ok(text.as_deref().map(parse::nanoseconds).transpose()?.map(Value::from))
}
