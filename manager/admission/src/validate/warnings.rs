//! Warnings about settings without an effect. They are no errors, because many stack files have such settings. Clients
//! print the warnings after they create or update a service.

use std::collections::BTreeMap;

use skep_common::labels::VOLUME_SHARED;
use skep_common::log_driver;
use skep_domain::constraint::{Constraint, is_spread};
use skep_domain::services::canonical::replaces_tasks;
use skep_proto::network::{ENCRYPTED, MTU};
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{MountType, NetworkSpec, ServiceSpec, UpdateOrder};
use skep_state::State;

use super::Valid;

/// Options of all log drivers. The last three show in `service logs --details`, or are sent with each line.
const LOG_OPTIONS: [&str; 5] = ["max-size", "max-file", "tag", "labels", "env"];

/// One line for each setting of a specification that has no effect.
pub fn warnings(spec: &Valid<ServiceSpec>) -> Vec<String> {
    let mut lines = Vec::new();
    let task = spec.task();
    if let Some(driver) = &task.log_driver {
        let is_used =
            |name: &str| LOG_OPTIONS.contains(&name) || log_driver::is_valid(&driver.name, name, "").is_some();
        let ignored = names(&driver.options, |name| !is_used(name));
        if !ignored.is_empty() {
            lines.push(format!(
                "TaskTemplate.LogDriver.Options: {ignored} without effect: logs are kept in files on the node, bounded by \
                 max-size and max-file"
            ));
        }
    }
    if !task.generic_resources.is_empty() {
        let kinds: Vec<&str> = task.generic_resources.iter().map(|resource| resource.kind.as_str()).collect();
        lines.push(format!(
            "TaskTemplate.Resources.Reservations.GenericResources: no node has {}: tasks stay pending",
            kinds.join(", ")
        ));
    }
    let constraints = task.placement().constraints.iter();
    let concerns = constraints.filter_map(|text| Constraint::parse(text).ok()?.concern(text));
    lines.extend(concerns.map(|why| format!("TaskTemplate.Placement.Constraints: tasks stay pending: {why}")));
    let missing = task.container().mounts.iter().filter_map(|mount| mount.missing_driver());
    lines.extend(missing.map(|driver| {
        format!(
            "TaskTemplate.ContainerSpec.Mounts: no node has the volume driver {driver}: tasks stay pending; use local"
        )
    }));
    for descriptor in task.placement().spread.iter().filter(|descriptor| !is_spread(descriptor)) {
        lines.push(format!(
            "TaskTemplate.Placement.Preferences: {descriptor} without effect: use node.labels.NAME or engine.labels.NAME"
        ));
    }
    let start_first = [("UpdateConfig", &spec.update), ("RollbackConfig", &spec.rollback)].into_iter();
    let start_first =
        start_first.filter(|(_, config)| config.is_some_and(|config| config.order() == UpdateOrder::StartFirst));
    if let Some(mount) = task.container().exclusive_mounts().next() {
        let (kind, owner) = match mount.r#type() {
            MountType::Volume => ("volume", "it"),
            _ => ("directory", "the container"),
        };
        lines.extend(start_first.map(|(field, _)| {
            format!(
                "{field}.Order: start-first without effect: two tasks must not write to {kind} {}; if they may, give {owner} \
                 the label {VOLUME_SHARED}=true",
                mount.source
            )
        }));
    } else if matches!(spec.mode, Some(Mode::Global(_))) {
        lines.extend(start_first.map(|(field, _)| {
            format!("{field}.Order: start-first without effect: a node runs one task of a global service at a time")
        }));
    }
    for network in task.networks.iter().filter(|network| !network.driver_options.is_empty()) {
        let ignored = names(&network.driver_options, |_| true);
        lines.push(format!("TaskTemplate.Networks.DriverOpts: {ignored} without effect on network {}", network.target));
    }
    lines
}

/// Warns if a node has more tasks of a service than its new specification allows, and the change does not replace them.
pub fn replica_limit_warning(state: &State, spec: &ServiceSpec) -> Option<String> {
    let (name, limit) = (&spec.annotations().name, spec.task().placement().max_replicas);
    let service = state.find_service(name).ok().filter(|service| limit > 0 && service.name() == name)?;
    let (node, tasks) = state.placed(service.id()).find(|(_, tasks)| u64::from(*tasks) > limit)?;
    let node = state.node(node).filter(|_| !replaces_tasks(service.spec(), spec))?;
    Some(format!(
        "TaskTemplate.Placement.MaxReplicas: node {} has {tasks} tasks, and the limit applies only to new ones; to replace them, \
         run: skep service update --force {name}",
        node.name()
    ))
}

/// A warning about the options of a new network that have no effect. Empty if there are none.
pub fn network_warnings(spec: &NetworkSpec) -> String {
    let ignored = [
        names(&spec.driver().options, |name| ![ENCRYPTED, MTU].contains(&name)),
        names(&spec.ipam().options, |_| true),
    ];
    let ignored = ignored.into_iter().filter(|names| !names.is_empty()).collect::<Vec<_>>().join(", ");
    if ignored.is_empty() { ignored } else { format!("options without effect: {ignored}") }
}

fn names(options: &BTreeMap<String, String>, ignored: impl Fn(&str) -> bool) -> String {
    options.keys().map(String::as_str).filter(|name| ignored(name)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_proto::v1::{Driver, NetworkAttachmentConfig, Placement, TaskSpec};

    fn lines(change: impl FnOnce(&mut TaskSpec)) -> Vec<String> {
        let mut task = TaskSpec::default();
        change(&mut task);
        warnings(&Valid(ServiceSpec { task: Some(task), ..ServiceSpec::default() }))
    }

    #[test]
    fn settings_without_an_effect_are_named() {
        type Change = fn(&mut TaskSpec);
        let table: &[(&str, Change)] = &[
            ("", |_| {}),
            ("Options: compress, mode without", |task| {
                let options =
                    ["compress", "mode", "labels", "max-size"].map(|name| (name.to_owned(), "1".to_owned())).into();
                task.log_driver = Some(Driver { name: "json-file".into(), options });
            }),
            ("", |task| {
                let options = [("max-file".to_owned(), "1".to_owned())].into();
                task.log_driver = Some(Driver { name: "json-file".into(), options });
            }),
            ("Constraints: tasks stay pending: constraint `node.role==x` has an unknown role", |task| {
                task.placement = Some(Placement { constraints: vec!["node.role==x".to_owned()], ..Default::default() });
            }),
            ("DriverOpts: a without effect on network n", |task| {
                let driver_options = [("a".to_owned(), "b".to_owned())].into();
                let network = NetworkAttachmentConfig { target: "n".into(), driver_options, ..Default::default() };
                task.networks.push(network);
            }),
        ];
        for (part, change) in table {
            let lines = lines(change);
            assert_eq!(lines.len(), usize::from(!part.is_empty()), "{part}: {lines:?}");
            assert!(lines.iter().all(|line| line.contains(part)), "{part}: {lines:?}");
        }
    }
}
