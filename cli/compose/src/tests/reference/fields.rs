//! Compares two printed projects. The programs differ in which default values they print, so both results are completed
//! first.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::super::STACK;
use crate::Project;
use crate::model::other_keys::PathStep;

/// The values of a project as texts, by their paths.
type Fields = BTreeMap<Vec<String>, String>;

/// One line for each field that differs.
pub(super) fn differences(project: &Project, theirs: &Value) -> Option<String> {
    let [mut ours, mut theirs] = [project.printed().unwrap(), theirs.clone()].map(|mut document| {
        complete(&mut document);
        let mut fields = Fields::new();
        flatten(&document, &mut Vec::new(), &mut fields);
        fields
    });
    // Skep does not interpret the values of keys that it does not honour.
    for other in &project.other_keys {
        let step = |step: &PathStep| match step {
            PathStep::Key(key) => key.clone(),
            PathStep::Index(index) => index.to_string(),
        };
        let prefix: Vec<String> = other.parent.iter().map(step).chain([other.key.clone()]).collect();
        [&mut ours, &mut theirs].into_iter().for_each(|fields| fields.retain(|path, _| !path.starts_with(&prefix)));
    }
    let paths: BTreeSet<&Vec<String>> = ours.keys().chain(theirs.keys()).collect();
    let different = paths.into_iter().filter(|path| ours.get(*path) != theirs.get(*path));
    let lines =
        different.map(|path| format!("{}: Skep {:?}, Compose {:?}", path.join("."), ours.get(path), theirs.get(path)));
    Some(lines.collect::<Vec<_>>().join("\n")).filter(|lines| !lines.is_empty())
}

fn flatten(value: &Value, path: &mut Vec<String>, fields: &mut Fields) {
    let keys: Vec<&str> = path.iter().map(String::as_str).collect();
    // The user chooses the keys of these mappings, and an empty value counts.
    let is_literal =
        matches!(keys[..], [.., "environment" | "args" | "labels" | "options" | "driver_opts" | "sysctls", _])
            && keys.len() > 3
            || matches!(keys[..], ["services", _, "command" | "entrypoint" | "networks", _] | [_, _]);
    let text = match (value, &keys[..]) {
        (_, ["name"]) => return,
        (_, [.., key]) if key.starts_with("x-") && !is_literal => return,
        (Value::Array(words), ["services", _, "command" | "entrypoint"]) => format!("{} words", words.len()),
        (Value::Array(_) | Value::Object(_) | Value::Null, _) if is_literal => "present".to_owned(),
        (Value::String(text), _) if is_literal || !["", "0"].contains(&text.as_str()) => text.clone(),
        (Value::Bool(flag), _) if *flag => flag.to_string(),
        (Value::Number(number), _) if number.as_f64() != Some(0.0) => number.as_f64().unwrap().to_string(),
        _ => String::new(),
    };
    if is_literal || !text.is_empty() {
        fields.insert(path.clone(), text);
    }
    let members = value.as_object().into_iter().flatten().map(|(key, member)| (key.clone(), member));
    let items = value.as_array().into_iter().flatten().enumerate().map(|(index, item)| (index.to_string(), item));
    for (key, below) in members.chain(items) {
        path.push(key);
        flatten(below, path, fields);
        path.pop();
    }
}

fn members<'a>(parent: &'a mut Value, key: &str) -> impl Iterator<Item = (&'a String, &'a mut Value)> + use<'a> {
    parent.get_mut(key).and_then(Value::as_object_mut).into_iter().flatten()
}

fn items<'a>(parent: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    parent.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten()
}

fn set_default(parent: &mut Value, key: &str, value: impl Into<Value>) {
    if parent[key].is_null() {
        parent[key] = value.into();
    }
}

fn complete(document: &mut Value) {
    // Compose also prints this network if only services of other profiles use it.
    set_default(&mut document["networks"], "default", json!({}));
    for kind in ["networks", "volumes", "secrets", "configs"] {
        for (key, object) in members(document, kind) {
            let name = if object["external"] == true { key.clone() } else { format!("{STACK}_{key}") };
            set_default(object, "name", name);
        }
    }
    let active: Vec<String> = members(document, "services").map(|(name, _)| name.clone()).collect();
    for (_, service) in members(document, "services") {
        if let Some(dependencies) = service["depends_on"].as_object_mut() {
            dependencies.retain(|other, _| active.contains(other));
        }
        complete_service(service);
    }
}

fn complete_service(service: &mut Value) {
    for port in items(service, "ports") {
        set_default(port, "mode", "ingress");
        set_default(port, "protocol", "tcp");
    }
    for secret in items(service, "secrets") {
        let target = format!("/run/secrets/{}", secret["source"].as_str().unwrap());
        set_default(secret, "target", target);
    }
    for mount in items(service, "volumes") {
        let creates = mount["bind"].is_object() && mount["bind"]["create_host_path"] != false;
        mount["bind"]["create_host_path"] = json!(creates);
        for key in ["source", "target"] {
            mount[key] = json!(mount[key].as_str().map(|path| crate::files::clean(path.as_ref())));
        }
    }
    for (_, limit) in members(service, "ulimits").filter(|(_, limit)| limit.is_number()) {
        *limit = json!({ "soft": limit, "hard": limit });
    }
    let has_links = service["links"].is_array();
    for (_, dependency) in members(service, "depends_on") {
        set_default(dependency, "condition", "service_started");
        set_default(dependency, "required", true);
        if has_links {
            dependency["restart"] = Value::Null;
        }
    }
    // These keys imply dependencies, and Skep refuses them.
    let joins = |key: &str| service[key].as_str().is_some_and(|mode| mode.starts_with("service:"));
    if ["network_mode", "pid", "ipc"].into_iter().any(joins) || service["volumes_from"].is_array() {
        service["depends_on"] = Value::Null;
    }
    if service["provider"].is_object() {
        service["networks"] = Value::Null;
    }
    if service["pull_policy"] == "if_not_present" {
        service["pull_policy"] = json!("missing");
    }
    // Compose repeats `scale` in `deploy`.
    if service["scale"].is_number() {
        service["deploy"]["replicas"] = service["scale"].clone();
    }
    // Skep has read these files into `labels`.
    service["label_file"] = Value::Null;
    sort_hosts(service);
    if let Some(build) = service.get_mut("build") {
        sort_hosts(build);
        if build["dockerfile_inline"].is_null() {
            set_default(build, "dockerfile", "Dockerfile");
        }
        if let Some(agents) = build["ssh"].as_object() {
            build["ssh"] = agents
                .iter()
                .map(|(id, socket)| format!("{id}={}", socket.as_str().unwrap()).trim_end_matches('=').to_owned())
                .collect();
        }
    }
}

fn sort_hosts(parent: &mut Value) {
    if let Some(hosts) = parent.get_mut("extra_hosts").and_then(Value::as_array_mut) {
        hosts.sort_by_key(ToString::to_string);
        hosts.dedup();
    }
}
