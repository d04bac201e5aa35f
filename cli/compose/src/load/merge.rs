//! Merges two values, as several Compose files, `include` and `extends` need it. Both have only long forms.

use std::collections::BTreeMap;

use crate::syntax::Yaml;

/// Merges a later document into an earlier one.
pub(super) fn document(base: &mut Yaml, over: Yaml) {
    merge(base, over, &[]);
    base.each_mut("services").for_each(|(_, service)| remove_repeated(service));
}

/// Merges a service into the one that it extends.
pub(super) fn service(base: &mut Yaml, over: Yaml) {
    merge(base, over, &["services", ""]);
    remove_repeated(base);
}

fn merge(base: &mut Yaml, over: Yaml, path: &[&str]) {
    let is_replaced = match path {
        ["services", _, "command" | "entrypoint"] | ["services", _, "healthcheck", "test"] => true,
        // Here, null is a value: it asks for the variable of the user, or is an empty label.
        ["services", _, "environment" | "labels" | "annotations" | "sysctls", _]
        | ["services", _, "build" | "deploy", "args" | "labels", _]
        | ["networks" | "volumes", _, "labels", _]
        | ["services", _, "ulimits", _] => true,
        // The options of one driver mean nothing to another one.
        ["services", _, "logging"] => base.get("driver").zip(over.get("driver")).is_some_and(|(old, new)| old != new),
        _ => false,
    };
    match (base, over) {
        (base, over) if is_replaced => *base = over,
        (Yaml::Mapping(base), Yaml::Mapping(over)) => {
            for (key, value) in over {
                match base.get_mut(&key) {
                    Some(old) => merge(old, value, &[path, &[key.as_str()]].concat()),
                    None => drop(base.insert(key, value)),
                }
            }
        }
        (Yaml::List(base), Yaml::List(over)) if matches!(path, ["networks", _, "ipam", "config"]) => {
            *base = over.into_iter().map(|subnet| with_earlier_settings(base, subnet)).collect();
        }
        (Yaml::List(base), Yaml::List(over)) => base.extend(over),
        (_, Yaml::Null) => {}
        (base, over) => *base = over,
    }
}

/// The subnets of a later file replace the earlier ones. One that both have keeps its other settings.
fn with_earlier_settings(earlier: &[Yaml], subnet: Yaml) -> Yaml {
    let mut merged = earlier.iter().find(|old| old.get("subnet") == subnet.get("subnet")).cloned().unwrap_or_default();
    merge(&mut merged, subnet, &[]);
    merged
}

/// Of the items of a list that describe the same thing, keeps the last one, in the position of the first one.
fn remove_repeated(service: &mut Yaml) {
    service.each_mut("networks").for_each(|(_, network)| remove_repeated_items(network));
    service.get_mut("build").into_iter().for_each(remove_repeated_items);
    remove_repeated_items(service);
}

fn remove_repeated_items(parent: &mut Yaml) {
    for (key, value) in parent.members_mut().into_iter().flatten() {
        let Yaml::List(items) = value else { continue };
        let mut positions = BTreeMap::new();
        for item in std::mem::take(items) {
            let position =
                identity(key, &item).map_or(items.len(), |name| *positions.entry(name).or_insert(items.len()));
            match items.get_mut(position) {
                Some(earlier) => *earlier = item,
                None => items.push(item),
            }
        }
    }
}

/// What identifies an item of the list below `key`. `None`: the list may repeat it.
fn identity(key: &str, item: &Yaml) -> Option<String> {
    let member = |name: &str, default: &str| item.text_of(name).unwrap_or_else(|| default.to_owned());
    match key {
        "command" | "entrypoint" => None,
        "volumes" | "devices" => item.text_of("target"),
        "env_file" => item.text_of("path"),
        "configs" => Some(member("target", &format!("/{}", member("source", "")))),
        "secrets" => Some(member("target", &format!("/run/secrets/{}", member("source", "")))),
        "ports" => {
            let parts = [("host_ip", "0.0.0.0"), ("published", ""), ("target", ""), ("protocol", "tcp")];
            Some(parts.map(|(name, default)| member(name, default)).join(" "))
        }
        _ => item.scalar(),
    }
}
