//! The container of a service: its process, and its files of secrets and configs.

use skep_model::docker::{
    HealthConfig, ResourcesUlimits, TaskSpecContainerSpec, TaskSpecContainerSpecDnsConfig, TaskSpecLogDriver,
};

use super::mounts::ContainerFiles;
use super::{Converter, given, options};
use crate::error::{Problem, Result};
use crate::model::{ComposeDuration, ComposeService, ServiceHealthcheck, ServiceLogging, ServiceUlimit};

impl Converter<'_> {
    pub(super) fn container(&mut self, image: String, service: &ComposeService) -> Result<TaskSpecContainerSpec> {
        let ContainerFiles { mounts, secrets, configs, .. } = self.container_files(service)?;
        let variable = |(name, value): (&String, &Option<String>)| match value {
            Some(value) => format!("{name}={value}"),
            None => name.clone(),
        };
        let host = |entry: &String| entry.split_once('=').map(|(name, address)| format!("{address} {name}"));
        Ok(TaskSpecContainerSpec {
            image: Some(image),
            labels: Some(self.container_labels(service)?),
            command: service.entrypoint.as_deref().map(entrypoint),
            args: service.command.clone().and_then(given),
            hostname: given(service.hostname.clone()),
            env: given(service.environment.iter().map(variable).collect()),
            dir: given(service.working_dir.clone()),
            user: given(service.user.clone()),
            groups: given(service.group_add.clone()),
            privileges: self.privileges(service)?,
            tty: given(service.tty),
            open_stdin: given(service.stdin_open),
            read_only: given(service.read_only),
            mounts: given(mounts),
            stop_signal: given(service.stop_signal.clone()),
            stop_grace_period: service.stop_grace_period.map(ComposeDuration::nanoseconds),
            health_check: service.healthcheck.as_ref().map(health_check).and_then(given),
            hosts: given(service.extra_hosts.iter().filter_map(host).collect()),
            dns_config: given(TaskSpecContainerSpecDnsConfig {
                nameservers: given(service.dns.clone()),
                search: given(service.dns_search.clone()),
                options: given(service.dns_opt.clone()),
            }),
            secrets: given(secrets),
            configs: given(configs),
            oom_score_adj: given(service.oom_score_adj),
            isolation: None,
            init: service.init,
            sysctls: options(&service.sysctls),
            capability_add: given(service.cap_add.clone()),
            capability_drop: given(service.cap_drop.clone()),
            ulimits: given(service.ulimits.iter().map(ulimit).collect::<Result<_>>()?),
        })
    }
}

/// In a specification, one empty word removes the entry point of the image. As with Compose, the image's command stays.
fn entrypoint(words: &[String]) -> Vec<String> {
    if words.is_empty() { vec![String::new()] } else { words.to_vec() }
}

pub(super) fn is_disabled(check: &ServiceHealthcheck) -> bool {
    check.disable || check.test.first().is_some_and(|kind| kind == "NONE")
}

fn health_check(check: &ServiceHealthcheck) -> HealthConfig {
    HealthConfig {
        test: if is_disabled(check) { Some(vec!["NONE".to_owned()]) } else { given(check.test.clone()) },
        interval: check.interval.map(ComposeDuration::nanoseconds),
        timeout: check.timeout.map(ComposeDuration::nanoseconds),
        retries: check.retries.map(i64::from),
        start_period: check.start_period.map(ComposeDuration::nanoseconds),
        start_interval: check.start_interval.map(ComposeDuration::nanoseconds),
    }
}

fn ulimit((name, limit): (&String, &ServiceUlimit)) -> Result<ResourcesUlimits> {
    if limit.soft.is_none() || limit.hard.is_none() {
        return Err(Problem::Expected("a number, or both soft and hard").at(format!("ulimits.{name}")));
    }
    Ok(ResourcesUlimits { name: Some(name.clone()), soft: limit.soft, hard: limit.hard })
}

pub(super) fn log_driver(logging: &ServiceLogging) -> Option<TaskSpecLogDriver> {
    given(TaskSpecLogDriver { name: given(logging.driver.clone()), options: options(&logging.options) })
}
