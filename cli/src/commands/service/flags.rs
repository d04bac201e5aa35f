//! Flags for single values that `service create` and `service update` share. Flags for lists are in `change`.

use std::collections::HashMap;
use std::str::FromStr;

use anyhow::{Context, Result, bail};
use skep_client::Client;
use skep_common::labels;
use skep_model::docker::{
    ServiceSpec, ServiceSpecRollbackConfig, ServiceSpecUpdateConfig, TaskSpecContainerSpec, TaskSpecResources,
    TaskSpecRestartPolicy,
};

use super::spec::{edit, set, set_replicas, signed, words};
use crate::credentials;
use crate::flags::health::HealthFlags;
use crate::flags::parse::{self, given};

/// The parallelism of a service without settings for updates or rollbacks. It stays if other settings are added.
const ONE_BY_ONE: Option<i64> = Some(1);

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
    /// Spread the tasks again when nodes join or come back: auto or off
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
    /// Number of tasks, or a range such as 2..10 for autoscaling with --scale-on
    #[arg(long, value_parser = replicas)]
    replicas: Option<Replicas>,
    /// Autoscale to this target load per task: cpu=PERCENT, requests=PER_SECOND, or both
    #[arg(long, value_name = "GOAL")]
    scale_on: Option<String>,
    /// Maximum number of tasks per node (0: unlimited)
    #[arg(long)]
    replicas_max_per_node: Option<u64>,
}

/// The value of `--replicas`.
#[derive(Debug, Clone)]
enum Replicas {
    Fixed(u64),
    /// The value of a label, which the managers check.
    Range(String),
}

fn replicas(text: &str) -> Result<Replicas, std::num::ParseIntError> {
    if text.contains("..") { Ok(Replicas::Range(text.to_owned())) } else { text.parse().map(Replicas::Fixed) }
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
    /// Run the job on a cron schedule (e.g. '0 3 * * *'). An empty value removes the schedule
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Time zone of the schedule, e.g. Europe/Berlin (default: UTC)
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// What to do if a run is due while the previous run is still going: skip (default), allow or replace
    #[arg(long, value_name = "ACTION")]
    schedule_overlap: Option<String>,
    /// What to do about runs that were missed while the managers were down: run (default; catches up once) or skip
    #[arg(long, value_name = "ACTION")]
    schedule_missed: Option<String>,
    /// Stop and fail a run that takes longer than this (e.g. 30m). 0s removes the limit
    #[arg(long, value_name = "DURATION")]
    schedule_timeout: Option<String>,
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
#[derive(Debug, Default, PartialEq, clap::Args)]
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
#[derive(Debug, Default, PartialEq, clap::Args)]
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
    /// The client for sending the spec. With `--with-registry-auth` it also sends the credentials for the image's
    /// registry.
    pub(super) fn sender(&self, client: &Client, image: &str) -> Result<Client> {
        if self.image.with_registry_auth {
            return Ok(client.with_credentials(credentials::for_image(image)?));
        }
        Ok(client.clone())
    }

    /// Writes the given values to a spec.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<()> {
        let task = spec.task_template.get_or_insert_default();
        let container = task.container_spec.get_or_insert_default();
        self.container.apply(container)?;
        self.health.apply(&mut container.health_check)?;
        edit(&mut task.resources, |resources| self.resources.apply(resources))?;
        edit(&mut task.restart_policy, |policy| self.restart.apply(policy))?;
        edit(&mut task.placement, |placement| set(&mut placement.max_replicas, self.replicas_max_per_node.map(signed)));
        edit(&mut task.log_driver, |driver| {
            set(&mut driver.name, self.log_driver.clone());
            edit(&mut driver.options, |options| options.extend(parse::pairs(&self.log_options)));
        });
        self.updates.apply(&mut spec.update_config)?;
        self.rollbacks.apply(&mut spec.rollback_config)?;
        edit(&mut spec.labels, |labels| self.labels(labels));
        let mode = choice("EndpointSpec.Mode", &self.endpoint_mode, "vip or dnsrr")?;
        edit(&mut spec.endpoint_spec, |endpoint| set(&mut endpoint.mode, mode));
        match (&self.replicas, &self.scale_on) {
            (Some(Replicas::Fixed(_)), Some(_)) => bail!("--scale-on needs a range, such as --replicas 2..10"),
            (Some(Replicas::Fixed(replicas)), None) => set_replicas(spec, *replicas),
            (Some(Replicas::Range(_)) | None, _) => Ok(()),
        }
    }

    fn labels(&self, map: &mut HashMap<String, String>) {
        let flags = &self.schedule;
        let range = if let Some(Replicas::Range(range)) = &self.replicas { Some(range.clone()) } else { None };
        for (label, value) in [
            (labels::SCHEDULE.name, &flags.schedule),
            (labels::TIME_ZONE.name, &flags.time_zone),
            (labels::OVERLAP.name, &flags.schedule_overlap),
            (labels::MISSED.name, &flags.schedule_missed),
            (labels::RUN_TIMEOUT.name, &flags.schedule_timeout),
            (labels::REBALANCE.name, &self.rebalance),
            (labels::REPLICAS.name, &range),
            (labels::SCALE_ON.name, &self.scale_on),
        ] {
            let Some(value) = value else { continue };
            if label == labels::SCHEDULE.name && value.is_empty() {
                map.retain(|name, _| !name.starts_with(labels::SCHEDULE.name));
            } else {
                map.insert(label.to_owned(), value.clone());
            }
        }
    }
}

impl ContainerFlags {
    fn apply(&self, container: &mut TaskSpecContainerSpec) -> Result<()> {
        set(&mut container.command, self.entrypoint.as_deref().map(words).transpose()?);
        set(&mut container.hostname, self.hostname.clone());
        set(&mut container.init, self.init);
        set(&mut container.oom_score_adj, self.oom_score_adj);
        set(&mut container.read_only, self.read_only);
        set(&mut container.stop_signal, self.stop_signal.clone());
        set(&mut container.stop_grace_period, given(&self.stop_grace_period, parse::nanoseconds)?);
        set(&mut container.tty, self.tty);
        set(&mut container.user, self.user.clone());
        set(&mut container.dir, self.workdir.clone());
        Ok(())
    }
}

impl ResourceFlags {
    fn apply(&self, resources: &mut TaskSpecResources) -> Result<()> {
        edit(&mut resources.limits, |limits| {
            set(&mut limits.nano_cpus, given(&self.limit_cpu, parse::cpus)?);
            set(&mut limits.memory_bytes, given(&self.limit_memory, parse::bytes)?);
            set(&mut limits.pids, self.limit_pids);
            anyhow::Ok(())
        })?;
        edit(&mut resources.reservations, |reservations| {
            set(&mut reservations.nano_cpus, given(&self.reserve_cpu, parse::cpus)?);
            set(&mut reservations.memory_bytes, given(&self.reserve_memory, parse::bytes)?);
            Ok(())
        })
    }
}

impl RestartFlags {
    fn apply(&self, policy: &mut TaskSpecRestartPolicy) -> Result<()> {
        let condition =
            choice("TaskTemplate.RestartPolicy.Condition", &self.restart_condition, "none, on-failure or any")?;
        set(&mut policy.condition, condition);
        set(&mut policy.delay, given(&self.restart_delay, parse::nanoseconds)?);
        set(&mut policy.max_attempts, self.restart_max_attempts.map(signed));
        set(&mut policy.window, given(&self.restart_window, parse::nanoseconds)?);
        Ok(())
    }
}

impl UpdateFlags {
    fn apply(&self, config: &mut Option<ServiceSpecUpdateConfig>) -> Result<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let config =
            config.get_or_insert_with(|| ServiceSpecUpdateConfig { parallelism: ONE_BY_ONE, ..Default::default() });
        let action = choice("UpdateConfig.FailureAction", &self.update_failure_action, "continue, pause or rollback")?;
        set(&mut config.failure_action, action);
        set(&mut config.order, choice("UpdateConfig.Order", &self.update_order, "stop-first or start-first")?);
        set(&mut config.delay, given(&self.update_delay, parse::nanoseconds)?);
        set(&mut config.monitor, given(&self.update_monitor, parse::nanoseconds)?);
        set(&mut config.max_failure_ratio, self.update_max_failure_ratio);
        set(&mut config.parallelism, self.update_parallelism.map(signed));
        Ok(())
    }
}

impl RollbackFlags {
    fn apply(&self, config: &mut Option<ServiceSpecRollbackConfig>) -> Result<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let config =
            config.get_or_insert_with(|| ServiceSpecRollbackConfig { parallelism: ONE_BY_ONE, ..Default::default() });
        let action = choice("RollbackConfig.FailureAction", &self.rollback_failure_action, "continue or pause")?;
        set(&mut config.failure_action, action);
        set(&mut config.order, choice("RollbackConfig.Order", &self.rollback_order, "stop-first or start-first")?);
        set(&mut config.delay, given(&self.rollback_delay, parse::nanoseconds)?);
        set(&mut config.monitor, given(&self.rollback_monitor, parse::nanoseconds)?);
        set(&mut config.max_failure_ratio, self.rollback_max_failure_ratio);
        set(&mut config.parallelism, self.rollback_parallelism.map(signed));
        Ok(())
    }
}

/// Parses a variant of one of the API's enums. The error has the text that the node sends to other clients.
fn choice<T: FromStr>(path: &str, text: &Option<String>, allowed: &str) -> Result<Option<T>> {
    let Some(text) = text else { return Ok(None) };
    let member = path.rsplit('.').next().unwrap_or(path).to_lowercase();
    text.parse().ok().map(Some).with_context(|| format!("{path}: invalid {member} {text:?}: use {allowed}"))
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};
    use serde_json::json;

    use super::*;

    fn applied(line: &str) -> Result<serde_json::Value> {
        let matches = CommonFlags::augment_args(clap::Command::new("")).no_binary_name(true);
        let flags = CommonFlags::from_arg_matches(&matches.try_get_matches_from(line.split_whitespace())?)?;
        let mut spec = ServiceSpec::default();
        flags.apply(&mut spec)?;
        Ok(serde_json::to_value(spec)?)
    }

    #[test]
    fn only_given_flags_change_a_spec() -> Result<()> {
        assert_eq!(applied("")?, json!({ "TaskTemplate": { "ContainerSpec": {} } }));
        let expected = json!({
            "TaskTemplate": { "ContainerSpec": {}, "Resources": { "Limits": { "Pids": 0 } } },
            "UpdateConfig": { "Parallelism": 1, "Order": "start-first" },
        });
        assert_eq!(applied("--limit-pids 0 --update-order start-first")?, expected);
        let refused = applied("--endpoint-mode x").map_err(|error| error.to_string());
        assert_eq!(refused, Err("EndpointSpec.Mode: invalid mode \"x\": use vip or dnsrr".to_owned()));
        Ok(())
    }
}
