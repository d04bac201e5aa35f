//! Computes the changes of a deployment. Pure.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use skep_compose::{Difference, Object, Service, Stack, differences};

use super::existing::Existing;
use super::value::At;
use crate::ui::changes;

/// The path of the image in a service's specification.
pub(super) const IMAGE: &str = "TaskTemplate.ContainerSpec.Image";

/// The most lines of a config that are shown.
const MAX_LINES: usize = 10;

/// Default values that the cluster adds to a specification.
const DEFAULTS: [(&str, &str); 9] = [
    ("TaskTemplate.RestartPolicy.Condition", "any"),
    ("TaskTemplate.ContainerSpec.Isolation", "default"),
    ("TaskTemplate.ContainerSpec.Privileges.AppArmor.Mode", "default"),
    ("TaskTemplate.ContainerSpec.Privileges.Seccomp.Mode", "default"),
    ("UpdateConfig.FailureAction", "pause"),
    ("UpdateConfig.Order", "stop-first"),
    ("RollbackConfig.FailureAction", "pause"),
    ("RollbackConfig.Order", "stop-first"),
    ("EndpointSpec.Mode", "vip"),
];

/// What happens to an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    /// The differences, and whether they start the service's tasks again.
    Update(Vec<Difference>, bool),
    /// A secret, whose content only the cluster can compare.
    Compare,
    Remove,
    Keep,
}

/// A change of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    /// `service`, `network`, `secret` or `config`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) action: Action,
    /// Volumes of a service that its tasks could not use any more.
    pub(super) volumes: Vec<UnreachableVolume>,
    /// Notes about changes that the plan can't predict, or that the deployment can't apply.
    pub(super) notes: Vec<String>,
}

/// A volume on a node that the new placement excludes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UnreachableVolume {
    pub(super) name: String,
    pub(super) node: String,
}

impl Change {
    fn new(kind: &'static str, name: &str, action: Action) -> Self {
        Self { kind, name: name.to_owned(), action, volumes: Vec::new(), notes: Vec::new() }
    }

    /// Adds a difference that replaces the tasks of an existing service.
    pub(super) fn replace_tasks(&mut self, difference: Difference) {
        match &mut self.action {
            Action::Update(differences, restarts) => {
                differences.push(difference);
                *restarts = true;
            }
            Action::Keep => self.action = Action::Update(vec![difference], true),
            Action::Create | Action::Compare | Action::Remove => {}
        }
    }

    /// Whether data may be lost or out of reach, so that the user has to agree.
    pub(super) fn needs_consent(&self) -> bool {
        self.action == Action::Remove || !self.volumes.is_empty()
    }
}

/// Compares a stack with its existing objects. `prune`: removes objects that are no longer in the stack.
pub(super) fn changes(wanted: &Stack, existing: &Existing, prune: bool) -> Vec<Change> {
    let mut changes = Vec::new();
    let own = |objects: &[Object]| -> BTreeMap<String, Option<Value>> {
        objects
            .iter()
            .filter(|object| object.spec.is_some())
            .map(|object| (object.name.clone(), object.spec.clone()))
            .collect()
    };
    let services = wanted.services.iter().map(|service| (service.name.clone(), Some(service.spec.clone()))).collect();
    let networks = &existing.network_names;
    for (kind, wanted, existing) in [
        ("network", own(&wanted.networks), &existing.networks),
        ("secret", own(&wanted.secrets), &existing.secrets),
        ("config", own(&wanted.configs), &existing.configs),
        ("service", services, &existing.services),
    ] {
        for (name, spec) in &wanted {
            let mut change = Change::new(kind, name, Action::Create);
            if let (Some(old), Some(spec)) = (existing.get(name), spec) {
                change.action = compare(kind, old, spec, networks);
                if kind == "network" {
                    change.notes.extend(network_note(old, spec));
                }
            }
            changes.push(change);
        }
        let removed = existing.keys().filter(|name| prune && !wanted.contains_key(*name));
        changes.extend(removed.map(|name| Change::new(kind, name, Action::Remove)));
    }
    let replaced =
        changes.iter().filter(|change| change.kind == "config" && matches!(change.action, Action::Update(..)));
    let replaced: Vec<String> = replaced.map(|change| change.name.clone()).collect();
    for service in &wanted.services {
        let own = changes.iter_mut().find(|change| change.kind == "service" && change.name == service.name);
        if let (Some(change), Some(old)) = (own, existing.services.get(&service.name)) {
            add_indirect(change, service, &old["Spec"], existing, &replaced);
        }
    }
    changes
}

/// Adds changes outside of a service's specification that replace its tasks. `replaced`: the configs that get other
/// content.
fn add_indirect(change: &mut Change, service: &Service, old: &Value, existing: &Existing, replaced: &[String]) {
    let mut conditions = Vec::new();
    for (kind, objects) in [("Config", &existing.configs), ("Secret", &existing.secrets)] {
        let (list, member) = (format!("TaskTemplate.ContainerSpec.{kind}s"), format!("{kind}Name"));
        for name in service.spec.list(&list).iter().map(|file| file.text(&member)) {
            let used = old.list(&list).iter().find(|file| file.text(&member) == name);
            let (Some(used), Some(current)) = (used, objects.get(name)) else { continue };
            // After a rollback or an interrupted deployment, a service may have a former version.
            if used[format!("{kind}ID")] != current["ID"]
                || kind == "Config" && replaced.iter().any(|other| other == name)
            {
                let after = format!("new content of {name}");
                change.replace_tasks(Difference { path: format!("{kind}s"), before: String::new(), after });
            } else if kind == "Secret" {
                conditions.push(format!("secret {name} is replaced"));
            }
        }
    }
    conditions.extend(service.build.as_ref().map(|_| "the build gives another image".to_owned()));
    match &change.action {
        Action::Update(_, true) => return,
        Action::Update(found, _)
            if found.iter().any(|difference| difference.path.ends_with("Placement.Constraints")) =>
        {
            conditions.push("the constraints exclude their nodes".to_owned());
        }
        _ => {}
    }
    if !conditions.is_empty() {
        change.notes.push(format!("its tasks are replaced if {}", conditions.join(", or if ")));
    }
}

/// Names the settings in which a network differs from the file.
fn network_note(old: &Value, spec: &Value) -> Option<String> {
    let mut found: Vec<&str> = ["Driver", "Internal", "Attachable", "EnableIPv6", "Labels"]
        .into_iter()
        .filter(|key| !differences(&old[key], &spec[key]).is_empty())
        .collect();
    // The cluster adds options and subnets.
    if spec["Options"].as_object().into_iter().flatten().any(|(key, value)| old["Options"][key] != *value) {
        found.push("Options");
    }
    let exists = |wanted: &Value| old.list("IPAM.Config").iter().any(|pool| pool["Subnet"] == wanted["Subnet"]);
    if !spec.list("IPAM.Config").iter().all(exists) {
        found.push("Subnet");
    }
    (!found.is_empty()).then(|| {
        format!("it differs from the file ({}), but networks can't be changed: give it another name", found.join(", "))
    })
}

/// The protection that the file asks for and that an existing network lacks.
pub(super) fn missing_protection(old: &Value, spec: &Value) -> Option<&'static str> {
    let is_encrypted = |network: &Value| {
        let value = network["Options"].get("encrypted").map(|value| value.as_str().unwrap_or_default().to_lowercase());
        value.is_some_and(|value| !["0", "f", "false"].contains(&value.as_str()))
    };
    let internal = (spec["Internal"] == true && old["Internal"] != true).then_some("internal");
    internal.or((is_encrypted(spec) && !is_encrypted(old)).then_some("encrypted"))
}

/// The port settings that affect tasks: the host-mode ports, and whether the tasks need the ingress network.
fn ports_of_tasks(spec: &Value) -> Value {
    let (host, mesh): (Vec<_>, Vec<_>) =
        spec.list("EndpointSpec.Ports").iter().partition(|port| port.text("PublishMode") == "host");
    let addresses: Vec<_> = host.iter().map(|port| skep_compose::addresses_of(spec, port)).collect();
    json!({ "Host": host, "Addresses": addresses, "Ingress": !mesh.is_empty() })
}

fn compare(kind: &str, old: &Value, spec: &Value, networks: &BTreeMap<String, String>) -> Action {
    let found = match kind {
        // Networks can't be changed.
        "network" => Vec::new(),
        "secret" => return Action::Compare,
        "config" => return compare_content(old["Spec"].text("Data"), spec.text("Data")),
        _ => differences(&comparable(&old["Spec"], spec, networks), spec),
    };
    let mut of_tasks = found.iter().filter_map(|difference| difference.path.strip_prefix("TaskTemplate."));
    let restarts = of_tasks
        .any(|path| is_job(spec) || !(path.starts_with("Placement") || path.starts_with("RestartPolicy")))
        || !differences(&ports_of_tasks(&old["Spec"]), &ports_of_tasks(spec)).is_empty();
    if found.is_empty() { Action::Keep } else { Action::Update(found, restarts) }
}

fn is_job(spec: &Value) -> bool {
    ["Mode.ReplicatedJob", "Mode.GlobalJob"].iter().any(|mode| spec.at(mode).is_object())
}

/// Compares the content of a config, in Base64. Shows the lines that differ.
fn compare_content(old: &str, new: &str) -> Action {
    if old == new {
        return Action::Keep;
    }
    let decode = |text: &str| BASE64_STANDARD.decode(text).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let (Some(old), Some(new)) = (decode(old), decode(new)) else {
        let (path, after) = ("Content".to_owned(), "other data".to_owned());
        return Action::Update(vec![Difference { path, before: String::new(), after }], false);
    };
    let lines = |text: &str| json!({ "Content": text.lines().collect::<Vec<_>>() });
    let mut found = differences(&lines(&old), &lines(&new));
    let more = found.len().saturating_sub(MAX_LINES);
    found.truncate(MAX_LINES);
    if more > 0 || found.is_empty() {
        let after =
            if more > 0 { format!("{more} more lines that differ") } else { "lines in another order".to_owned() };
        found.push(Difference { path: "Content".to_owned(), before: String::new(), after });
    }
    Action::Update(found, false)
}

/// The specification of a service as the Compose file would have it: with names instead of ids, and without what the cluster adds.
fn comparable(old: &Value, wanted: &Value, networks: &BTreeMap<String, String>) -> Value {
    let mut old = old.clone();
    if let Some(task) = old["TaskTemplate"].as_object_mut() {
        task.remove("ForceUpdate");
        task.remove("Runtime");
    }
    for (list, id) in [("Secrets", "SecretID"), ("Configs", "ConfigID")] {
        let files = old["TaskTemplate"]["ContainerSpec"][list].as_array_mut().into_iter().flatten();
        files.filter_map(Value::as_object_mut).for_each(|file| drop(file.remove(id)));
    }
    for network in old["TaskTemplate"]["Networks"].as_array_mut().into_iter().flatten() {
        if let Some(name) = networks.get(network.text("Target")) {
            network["Target"] = json!(name);
        }
    }
    // The cluster adds the digest, and a tag if there is none.
    let image = old.text(IMAGE).split('@').next().unwrap_or_default().to_owned();
    let named = wanted.text(IMAGE);
    if !named.contains('@') {
        old.set(IMAGE, json!(if crate::flags::parse::image(named) == image { named } else { &image }));
    }
    // The `docker` command adds the platforms of the image.
    old.set("TaskTemplate.Placement.Platforms", Value::Null);
    // A job never starts a task again that has succeeded.
    let condition = "TaskTemplate.RestartPolicy.Condition";
    if is_job(wanted) && old.text(condition) == "on-failure" && wanted.text(condition) != "none" {
        old.set(condition, wanted.at(condition).clone());
    }
    for (path, default) in DEFAULTS {
        if wanted.at(path).is_null() && old.text(path) == default {
            old.set(path, Value::Null);
        }
    }
    old
}

/// Formats the changes: one object per line, with its differences below. `width`: the width of the terminal.
pub(super) fn text(changes: &[Change], width: usize) -> String {
    let (mut out, mut kept) = (String::new(), 0);
    for Change { kind, name, action, volumes, notes } in changes {
        let line = match action {
            Action::Create => format!("+ {kind} {name}\n"),
            Action::Remove => format!("- {kind} {name}\n"),
            Action::Compare => format!("? {kind} {name}: replaced if its content has changed\n"),
            Action::Update(_, true) => format!("~ {kind} {name}: its tasks are replaced\n"),
            Action::Update(..) => format!("~ {kind} {name}\n"),
            Action::Keep if !notes.is_empty() => format!("? {kind} {name}\n"),
            Action::Keep => {
                kept += 1;
                continue;
            }
        };
        out.push_str(&line);
        if let Action::Update(differences, _) = action {
            out.push_str(&changes::lines(differences, width));
        }
        for note in notes {
            out.push_str(&format!("{}\n", changes::wrap(&format!("    {note}"), width, "    ")));
        }
        for UnreachableVolume { name, node } in volumes {
            let warning = format!(
                "    WARNING: its volume {name} is on node {node}, which the new placement excludes: the task that uses the \
                 volume can't start until the placement is changed"
            );
            out.push_str(&format!("{}\n", changes::wrap(&warning, width, "    ")));
        }
    }
    match kept {
        0 => {}
        1 => out.push_str("= 1 object stays as it is\n"),
        kept => out.push_str(&format!("= {kept} objects stay as they are\n")),
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_found_and_shown() {
        let service = |name: &str, image: &str, env: &str| Service {
            name: name.to_owned(),
            spec: json!({
                "Name": name, "Mode": { "Replicated": { "Replicas": 1 } },
                "TaskTemplate": { "ContainerSpec": { "Image": image, "Env": [env] }, "Networks": [{ "Target": "s_net" }] },
            }),
            needs: Vec::new(),
            build: None,
        };
        let stack = Stack {
            services: vec![service("s_a", "a", "X=2"), service("s_b", "b:1", "Y"), service("s_c", "c", "")],
            ..Stack::default()
        };
        let old = |name: &str, image: &str, env: &str| {
            let mut spec = service(name, image, env).spec;
            spec["TaskTemplate"]["Networks"][0]["Target"] = json!("net-id");
            spec["TaskTemplate"]["RestartPolicy"] = json!({ "Condition": "any" });
            (name.to_owned(), json!({ "ID": "x", "Spec": spec }))
        };
        let existing = Existing {
            services: [old("s_a", "a:latest@sha256:12", "X=1"), old("s_b", "b:1", "Y"), old("s_d", "d", "")].into(),
            network_names: [("net-id".to_owned(), "s_net".to_owned())].into(),
            ..Existing::default()
        };
        let expected = "~ service s_a: its tasks are replaced\n    Env: - X=1\n    Env: + X=2\n+ service s_c\n- service s_d\n\
                        = 1 object stays as it is\n";
        let found = changes(&stack, &existing, true);
        let services: Vec<Change> = found.into_iter().filter(|change| change.kind == "service").collect();
        assert_eq!(text(&services, usize::MAX), expected);
    }

    #[test]
    fn the_lines_of_a_config_that_differ_are_shown() {
        let data = |text: &str| BASE64_STANDARD.encode(text);
        let many = (0..20).map(|n| n.to_string()).collect::<Vec<_>>().join("\n");
        for (old, new, expected) in [
            ("a\nb\n", "a\nb\n", None),
            ("a\nb\n", "a\nc\n", Some(vec!["- b", "+ c"])),
            ("a\nb\n", "b\na\n", Some(vec!["+ lines in another order"])),
        ] {
            let found = match compare_content(&data(old), &data(new)) {
                Action::Update(found, false) => Some(found.iter().map(ToString::to_string).collect::<Vec<_>>()),
                _ => None,
            };
            assert_eq!(found, expected.map(|lines| lines.into_iter().map(str::to_owned).collect()));
        }
        let Action::Update(found, _) = compare_content("", &data(&many)) else { unreachable!() };
        assert_eq!(found.last().map(ToString::to_string).as_deref(), Some("+ 10 more lines that differ"));
    }

    #[test]
    fn a_plan_fits_on_narrow_and_wide_terminals() {
        let difference = |path: &str, before: &str, after: &str| Difference {
            path: path.to_owned(),
            before: before.to_owned(),
            after: after.to_owned(),
        };
        let differences = vec![
            difference(
                "TaskTemplate.ContainerSpec.Image",
                "registry.example.com/shop/frontend:2026.1",
                "registry.example.com/shop/frontend:2026.2",
            ),
            difference("TaskTemplate.ContainerSpec.Env", "", "DATABASE_URL=postgres://shop@db/shop?sslmode=disable"),
            difference("TaskTemplate.Placement.Constraints", "", "node.labels.zone==b"),
        ];
        let volume = UnreachableVolume { name: "shop_data".to_owned(), node: "storage-1.example.com".to_owned() };
        let changes = [
            Change::new("network", "shop_default", Action::Create),
            Change::new("secret", "shop_password", Action::Compare),
            Change {
                volumes: vec![volume],
                ..Change::new("service", "shop_frontend", Action::Update(differences, true))
            },
            Change::new("service", "shop_old", Action::Remove),
            Change::new("service", "shop_db", Action::Keep),
        ];
        let shown = [80, 160].map(|width| format!("{width} columns\n{}", text(&changes, width)));
        for (shown, width) in shown.iter().zip([80, 160]) {
            assert!(shown.lines().all(|line| line.chars().count() <= width), "{shown}");
        }
        insta::assert_snapshot!(shown.join("\n"));
    }

    #[test]
    fn only_some_changes_replace_tasks() {
        let ports = |port: u16, mode: &str| json!([{ "PublishedPort": port, "PublishMode": mode }]);
        for (path, old, new, expected) in [
            ("TaskTemplate.Resources.Limits.Pids", json!(5), Value::Null, Some(true)),
            ("TaskTemplate.LogDriver.Name", json!("none"), Value::Null, Some(true)),
            ("TaskTemplate.Placement.Constraints", json!(["a==b"]), Value::Null, Some(false)),
            ("TaskTemplate.RestartPolicy.Condition", json!("none"), Value::Null, Some(false)),
            ("UpdateConfig.Order", json!("start-first"), Value::Null, Some(false)),
            ("EndpointSpec.Ports", ports(1, "ingress"), ports(2, "ingress"), Some(false)),
            ("EndpointSpec.Ports", ports(1, "host"), ports(2, "host"), Some(true)),
            ("EndpointSpec.Ports", Value::Null, ports(1, "ingress"), Some(true)),
            (IMAGE, json!("a@sha256:1"), json!("a@sha256:1"), None),
        ] {
            let [old, new] = [old, new].map(|value| {
                let mut spec = json!({});
                if !value.is_null() {
                    spec.set(path, value);
                }
                spec
            });
            let found = compare("service", &json!({ "Spec": old }), &new, &BTreeMap::new());
            assert_eq!(if let Action::Update(_, restarts) = found { Some(restarts) } else { None }, expected, "{path}");
        }
    }

    #[test]
    fn a_network_that_differs_from_its_file_is_named() {
        let old = json!({ "Options": { "id": "4097" }, "IPAM": { "Config": [{ "Subnet": "10.0.1.0/24" }] } });
        assert_eq!(network_note(&old, &json!({ "Internal": false })), None);
        let note = network_note(&old, &json!({ "Internal": true, "Options": { "encrypted": "" } }));
        assert!(note.is_some_and(|note| note.contains("(Internal, Options)")));
        for (spec, missing) in [
            (json!({ "Internal": true }), Some("internal")),
            (json!({ "Options": { "encrypted": "" } }), Some("encrypted")),
            (json!({ "Attachable": true, "Options": { "encrypted": "false" } }), None),
        ] {
            assert_eq!((missing_protection(&old, &spec), missing_protection(&spec, &spec)), (missing, None), "{spec}");
        }
    }
}
