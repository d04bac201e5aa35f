//! Formats a service for `service inspect --pretty`.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use skep_client::services::{ContainerSpecExt, Mode, ServiceSpecExt};
use skep_model::docker::{ServiceUpdateStatus, TaskSpecContainerSpec, TaskSpecPlacement, TaskSpecResources};
use skep_model::service::{Endpoint, Service};

use super::spec::{configs, secrets, text};
use crate::ui::human;

/// A service with the names of its networks.
pub(super) struct Pretty<'a> {
    pub(super) service: &'a Service,
    pub(super) networks: &'a [String],
}

/// The settings for updates and for rollbacks, which have different types with the same members.
macro_rules! policy {
    ($f:expr, $title:literal, $config:expr) => {
        if let Some(config) = $config {
            writeln!($f, "{}Config:\n Parallelism:\t{}", $title, config.parallelism.unwrap_or(0))?;
            if let Some(delay) = non_zero(config.delay) {
                writeln!($f, " Delay:\t\t{}", human::duration(delay))?;
            }
            writeln!($f, " On failure:\t{}", word(config.failure_action))?;
            if let Some(monitor) = non_zero(config.monitor) {
                writeln!($f, " Monitoring Period: {}", human::duration(monitor))?;
            }
            writeln!($f, " Max failure ratio: {}", config.max_failure_ratio.unwrap_or(0.0))?;
            writeln!($f, " {:<19}{}", concat!($title, " order:"), word(config.order))?;
        }
    };
}

impl Display for Pretty<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Service { id, spec, update_status, endpoint: ports, .. } = self.service;
        writeln!(f, "\nID:\t\t{id}\nName:\t\t{}", spec.name())?;
        let labels: BTreeMap<_, _> = spec.labels.iter().flatten().collect();
        if !labels.is_empty() {
            writeln!(f, "Labels:")?;
        }
        labels.iter().try_for_each(|(name, value)| writeln!(f, " {name}={value}"))?;
        mode(f, spec.mode())?;
        if let Some(status) = update_status {
            update(f, status)?;
        }
        let task = spec.task_template.clone().unwrap_or_default();
        placement(f, &task.placement.unwrap_or_default())?;
        policy!(f, "Update", &spec.update_config);
        policy!(f, "Rollback", &spec.rollback_config);
        writeln!(f, "ContainerSpec:\n Image:\t\t{}", spec.image())?;
        container(f, &task.container_spec.unwrap_or_default())?;
        resources(f, task.resources.unwrap_or_default())?;
        if !self.networks.is_empty() {
            writeln!(f, "Networks: {} ", self.networks.join(" "))?;
        }
        endpoint(f, ports)
    }
}

fn word(variant: Option<impl Display>) -> String {
    variant.map(|variant| variant.to_string()).unwrap_or_default()
}

fn non_zero(number: Option<i64>) -> Option<i64> {
    number.filter(|number| *number != 0)
}

fn joined(list: &Option<Vec<String>>) -> Option<String> {
    list.as_ref().filter(|list| !list.is_empty()).map(|list| list.join(" "))
}

fn mode(f: &mut Formatter<'_>, mode: Mode) -> fmt::Result {
    write!(f, "Service Mode:\t")?;
    match mode {
        Mode::Replicated { replicas } => writeln!(f, "Replicated\n Replicas:\t{replicas}"),
        Mode::ReplicatedJob { max_concurrent, total_completions } => {
            writeln!(f, "Replicated Job\n Max Concurrent:\t{max_concurrent}\n Total Completions:\t{total_completions}")
        }
        Mode::Global => writeln!(f, "Global"),
        Mode::GlobalJob => writeln!(f, "Global Job"),
    }
}

fn update(f: &mut Formatter<'_>, status: &ServiceUpdateStatus) -> fmt::Result {
    writeln!(f, "UpdateStatus:\n State:\t\t{}", word(status.state))?;
    for (label, time) in [("Started", &status.started_at), ("Completed", &status.completed_at)] {
        if let Some(time) = time {
            writeln!(f, " {label}:\t{}", human::ago(time).to_lowercase())?;
        }
    }
    writeln!(f, " Message:\t{}", text(&status.message))
}

fn placement(f: &mut Formatter<'_>, placement: &TaskSpecPlacement) -> fmt::Result {
    writeln!(f, "Placement:")?;
    if let Some(constraints) = joined(&placement.constraints) {
        writeln!(f, " Constraints:\t[{constraints}]")?;
    }
    for spread in placement.preferences.iter().flatten().filter_map(|preference| preference.spread.as_ref()) {
        writeln!(f, " Preferences:\tspread={}", text(&spread.spread_descriptor))?;
    }
    non_zero(placement.max_replicas).map_or(Ok(()), |max| writeln!(f, " Max Replicas Per Node:\t{max}"))
}

fn container(f: &mut Formatter<'_>, container: &TaskSpecContainerSpec) -> fmt::Result {
    for (label, list) in [("Args", &container.args), ("Env", &container.env), ("Groups", &container.groups)] {
        if let Some(words) = joined(list) {
            writeln!(f, " {label}:\t\t{words} ")?;
        }
    }
    for (label, value) in [("Dir", &container.dir), ("User", &container.user), ("Hostname", &container.hostname)] {
        if !text(value).is_empty() {
            writeln!(f, " {label}:\t\t{}", text(value))?;
        }
    }
    for mount in container.mounts.iter().flatten() {
        writeln!(f, " Mounts:\n  Target:\t{}\n  Source:\t{}", text(&mount.target), text(&mount.source))?;
        writeln!(f, "  Type:\t{}\n  ReadOnly:\t{}", word(mount.typ), mount.read_only.unwrap_or(false))?;
    }
    for (label, files) in [("Secrets", secrets(container)), ("Configs", configs(container))] {
        for file in files {
            writeln!(f, " {label}:\n  Target:\t{}\n  Source:\t{}", file.target, file.name)?;
        }
    }
    writeln!(f, " Init:\t\t{}", container.init.unwrap_or(false))
}

fn resources(f: &mut Formatter<'_>, resources: TaskSpecResources) -> fmt::Result {
    writeln!(f, "Resources:")?;
    let (reservations, limits) = (resources.reservations.unwrap_or_default(), resources.limits.unwrap_or_default());
    for (group, cpus, memory) in [
        ("Reservations", non_zero(reservations.nano_cpus), non_zero(reservations.memory_bytes)),
        ("Limits", non_zero(limits.nano_cpus), non_zero(limits.memory_bytes)),
    ] {
        if cpus.or(memory).is_some() {
            writeln!(f, " {group}:")?;
        }
        if let Some(cpus) = cpus {
            writeln!(f, "  CPU:\t\t{}", cpus as f64 / 1e9)?;
        }
        if let Some(memory) = memory {
            writeln!(f, "  Memory:\t{}", human::binary_size(memory as f64))?;
        }
    }
    Ok(())
}

fn endpoint(f: &mut Formatter<'_>, endpoint: &Endpoint) -> fmt::Result {
    writeln!(f, "Endpoint Mode:\t{}", word(endpoint.spec.mode))?;
    if !endpoint.ports.is_empty() {
        writeln!(f, "Ports:")?;
    }
    for port in &endpoint.ports {
        writeln!(f, " PublishedPort = {}", port.config.published_port.unwrap_or(0))?;
        writeln!(f, "  Protocol = {}", word(port.config.protocol))?;
        writeln!(f, "  TargetPort = {}", port.config.target_port.unwrap_or(0))?;
        writeln!(f, "  PublishMode = {}", word(port.config.publish_mode))?;
        port.host_ips.iter().try_for_each(|address| writeln!(f, "  HostIP = {address}"))?;
    }
    Ok(())
}
