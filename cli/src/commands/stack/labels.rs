//! Checks the labels of a stack as the managers would, so that a deployment does not stop halfway. Pure.

use anyhow::{Context, Result};
use serde_json::Value;
use skep_common::labels::{self, Labels, Object};
use skep_compose::Stack;

use super::existing::Existing;
use super::value::At;

/// The path of the containers' labels in a service's specification.
const OF_CONTAINERS: &str = "TaskTemplate.ContainerSpec.Labels";

/// Refuses labels that are unknown, invalid or without effect, unless the existing object has them too.
pub(super) fn check(stack: &Stack, existing: &Existing) -> Result<()> {
    for (word, kind, wanted, old, path) in [
        ("network", Object::Network, &stack.networks, &existing.networks, "Labels"),
        ("secret", Object::Secret, &stack.secrets, &existing.secrets, "Spec.Labels"),
        ("config", Object::Config, &stack.configs, &existing.configs, "Spec.Labels"),
    ] {
        for object in wanted {
            let Some(spec) = &object.spec else { continue };
            let stored = old.get(&object.name).map(|old| read(old, path)).unwrap_or_default();
            labels::check(kind, &read(spec, "Labels"), &[&stored])
                .with_context(|| format!("{word} {}", object.name))?;
        }
    }
    for service in &stack.services {
        let old = existing.services.get(&service.name).unwrap_or(&Value::Null);
        check_service(&service.spec, old).with_context(|| format!("service {}", service.name))?;
    }
    Ok(())
}

fn check_service(spec: &Value, old: &Value) -> Result<(), labels::Error> {
    let (current, previous) = (old.at("Spec"), old.at("PreviousSpec"));
    let (own, of_containers) = labels::without_copies(&read(spec, "Labels"), &read(spec, OF_CONTAINERS));
    labels::check(Object::Service, &own, &[&read(current, "Labels"), &read(previous, "Labels")])?;
    let stored = [read(current, OF_CONTAINERS), read(previous, OF_CONTAINERS)];
    labels::check(Object::ServiceContainer, &of_containers, &stored.each_ref())?;

    let stored = [of_volumes(current), of_volumes(previous)].concat();
    let stored: Vec<&Labels> = stored.iter().collect();
    of_volumes(spec).iter().try_for_each(|given| labels::check(Object::Volume, given, &stored))
}

fn of_volumes(spec: &Value) -> Vec<Labels> {
    spec.list("TaskTemplate.ContainerSpec.Mounts").iter().map(|mount| read(mount, "VolumeOptions.Labels")).collect()
}

fn read(value: &Value, path: &str) -> Labels {
    serde_json::from_value(value.at(path).clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wrong_labels_are_refused_unless_the_service_has_them() {
        let groups = json!({ "skep.groups": "a" });
        let mounts = json!([{ "VolumeOptions": { "Labels": groups } }]);
        for (spec, is_accepted) in [
            (json!({ "Labels": { "skep.alow-callers": "a" } }), false),
            (json!({ "TaskTemplate": { "ContainerSpec": { "Labels": groups } } }), false),
            (json!({ "TaskTemplate": { "ContainerSpec": { "Mounts": mounts } } }), false),
            (json!({ "Labels": groups, "TaskTemplate": { "ContainerSpec": { "Labels": groups } } }), true),
        ] {
            assert_eq!(check_service(&spec, &Value::Null).is_ok(), is_accepted, "{spec}");
            assert_eq!(check_service(&spec, &json!({ "Spec": spec })), Ok(()), "{spec}");
        }
    }
}
