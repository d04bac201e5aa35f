//! The containers that users created.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value, json};
use skep_image::ImageConfig;

use super::Engine;
use crate::{Result, file};

/// Fields of `HostConfig` that are derived from other fields, or are Docker's defaults.
const DERIVED: [&str; 9] = [
    "ContainerIDFile",
    "ConsoleSize",
    "Isolation",
    "MaskedPaths",
    "ReadonlyPaths",
    "KernelMemory",
    "KernelMemoryTCP",
    "Cgroup",
    "OomKillDisable",
];

/// A container as Docker's engine has stored it.
#[derive(Debug, Clone)]
pub struct Container {
    /// The container id.
    pub id: String,
    /// The name of the container, without a slash.
    pub name: String,
    /// The id of the image that the container uses.
    pub image: String,
    /// Whether it belongs to a task of a swarm.
    pub is_task: bool,
    /// Whether it ran when the engine stopped, or was to be started with it.
    pub is_started: bool,
    /// The body of the request that creates it, with all fields that Docker has stored: the node reports those that it
    /// lacks.
    pub request: Value,
    /// The other networks that the container joins, with its settings in each.
    pub networks: Vec<(String, Value)>,
}

impl Container {
    /// The image as the user has named it.
    #[must_use]
    pub fn image_name(&self) -> &str {
        self.request["Image"].as_str().unwrap_or_default()
    }

    /// Makes the request name the image by its id.
    pub fn pin_image(&mut self) {
        self.request["Image"] = json!(self.image);
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Description {
    name: String,
    #[serde(default)]
    image: String,
    config: Map<String, Value>,
    /// Whether it belongs to a task. Labels do not tell, because Docker copies those of the image.
    #[serde(default)]
    managed: bool,
    #[serde(default)]
    state: DockerState,
    #[serde(default)]
    has_been_manually_stopped: bool,
    #[serde(default)]
    network_settings: NetworkSettings,
    #[serde(default)]
    mount_points: Option<BTreeMap<String, MountPoint>>,
}

/// A directory of a container, with the name of its volume.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct MountPoint {
    name: String,
    destination: String,
    #[serde(rename = "RW")]
    writable: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DockerState {
    running: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkSettings {
    networks: Option<BTreeMap<String, Map<String, Value>>>,
}

impl Engine {
    /// All containers, by name.
    ///
    /// # Errors
    /// A file that is damaged.
    pub fn containers(&self) -> Result<Vec<Container>> {
        let directory = self.root().join("containers");
        let mut containers = Vec::new();
        for id in file::names(&directory)? {
            let files = directory.join(&id);
            let description: Option<Description> = file::json(&files.join("config.v2.json"))?;
            // A container whose creation or removal was interrupted.
            let Some(description) = description else { continue };
            let host: Option<Map<String, Value>> = file::json(&files.join("hostconfig.json"))?;
            containers.push(container(id, description, host.unwrap_or_default()));
        }
        containers.sort_by(|a, b| a.name.cmp(&b.name));
        use_names(&mut containers);
        Ok(containers)
    }
}

/// Replaces the ids of other containers by their names, because the new containers have other ids. Containers that need
/// others come last.
fn use_names(containers: &mut [Container]) {
    let names: BTreeMap<String, String> =
        containers.iter().map(|container| (container.id.clone(), container.name.clone())).collect();
    let renamed = |value: &str, prefix: &str| Some(format!("{prefix}{}", names.get(value.strip_prefix(prefix)?)?));
    let needs_others = |container: &mut Container| {
        let Some(host) = container.request.get_mut("HostConfig").and_then(Value::as_object_mut) else { return false };
        let mut needs = host.get("VolumesFrom").is_some_and(|others| !others.as_array().is_none_or(Vec::is_empty));
        for mode in ["NetworkMode", "PidMode", "IpcMode"] {
            if let Some(name) = host.get(mode).and_then(Value::as_str).and_then(|mode| renamed(mode, "container:")) {
                host.insert(mode.to_owned(), json!(name));
                needs = true;
            }
        }
        for other in host.get_mut("VolumesFrom").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(name) = other.as_str().and_then(|other| renamed(other, "")) {
                *other = json!(name);
            }
        }
        needs
    };
    containers.sort_by_cached_key(|container| needs_others(&mut container.clone()));
    containers.iter_mut().for_each(|container| _ = needs_others(container));
}

/// Adds the volumes without a name that Docker created for paths of the image, so that the new container gets the same
/// ones.
fn keep_volumes(config: &mut Map<String, Value>, host: &mut Map<String, Value>, mounts: Vec<MountPoint>) {
    for mount in mounts.into_iter().filter(|mount| !mount.name.is_empty()) {
        let is_bind = |bind: &Value| {
            bind.as_str().and_then(|bind| bind.split(':').nth(1)).is_some_and(|target| target == mount.destination)
        };
        let is_mount = |other: &Value| other["Target"].as_str() == Some(mount.destination.as_str());
        let mut others = host.get_mut("Mounts").and_then(Value::as_array_mut).into_iter().flatten();
        if let Some(other) = others.find(|other| is_mount(other)) {
            // With `--mount` and with Compose, a volume without a name has no source.
            if other["Type"] == "volume" {
                other["Source"] = json!(mount.name);
            }
            continue;
        }
        if host.get("Binds").and_then(Value::as_array).is_some_and(|binds| binds.iter().any(is_bind)) {
            continue;
        }
        if let Some(volumes) = config.get_mut("Volumes").and_then(Value::as_object_mut) {
            volumes.remove(&mount.destination);
        }
        let added = json!({
            "Type": "volume", "Source": mount.name, "Target": mount.destination, "ReadOnly": !mount.writable,
        });
        match host.get_mut("Mounts").and_then(Value::as_array_mut) {
            Some(mounts) => mounts.push(added),
            None => _ = host.insert("Mounts".to_owned(), json!([added])),
        }
    }
}

fn container(id: String, description: Description, mut host: Map<String, Value>) -> Container {
    let Description {
        name,
        image,
        mut config,
        managed,
        state,
        has_been_manually_stopped,
        network_settings,
        mount_points,
    } = description;
    keep_volumes(&mut config, &mut host, mount_points.unwrap_or_default().into_values().collect());
    for member in DERIVED {
        host.remove(member);
    }
    // The default host name is the beginning of the id, or the machine's name in its UTS namespace.
    if config.get("Hostname").and_then(Value::as_str).is_some_and(|hostname| id.starts_with(hostname))
        || host.get("UTSMode").is_some_and(|mode| mode == "host")
    {
        config.remove("Hostname");
    }
    if let Some(labels) = config.get_mut("Labels").and_then(Value::as_object_mut) {
        // They may come from the image. Those of Compose are needed to find the container.
        labels.retain(|name, _| !ImageConfig::is_reserved_label(name) || name.starts_with("com.docker.compose."));
    }
    let policy = host.get("RestartPolicy").and_then(|policy| policy["Name"].as_str()).unwrap_or_default();
    let restarts = policy == "always" || policy == "unless-stopped" && !has_been_manually_stopped;
    let mode = host.get("NetworkMode").and_then(Value::as_str).unwrap_or("default").to_owned();
    if mode.starts_with("container:") {
        // Docker has copied these fields from the other container or from the image.
        for member in ["Hostname", "Domainname", "ExposedPorts"] {
            config.remove(member);
        }
    }
    let mut first = Map::new();
    let mut networks = Vec::new();
    for (network, settings) in network_settings.networks.unwrap_or_default() {
        let settings = endpoint(settings, &id);
        if network == mode {
            first.insert(network, settings);
        } else if !["bridge", "host", "none"].contains(&network.as_str()) {
            networks.push((network, settings));
        }
    }
    config.insert("HostConfig".to_owned(), Value::Object(host));
    config.insert("NetworkingConfig".to_owned(), json!({ "EndpointsConfig": first }));
    Container {
        name: name.trim_start_matches('/').to_owned(),
        image,
        is_task: managed,
        is_started: state.running || restarts,
        request: Value::Object(config),
        networks,
        id,
    }
}

/// The settings of a container on a network that its user chose.
fn endpoint(mut settings: Map<String, Value>, id: &str) -> Value {
    settings.retain(|name, _| ["IPAMConfig", "Links", "Aliases", "DriverOpts"].contains(&name.as_str()));
    // Docker adds the beginning of the id as an alias.
    if let Some(aliases) = settings.get_mut("Aliases").and_then(Value::as_array_mut) {
        aliases.retain(|alias| alias.as_str().is_none_or(|alias| !id.starts_with(alias)));
    }
    Value::Object(settings)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn created(id: &str, name: &str, host: Value, mounts: Value) -> Container {
        let config = json!({ "Hostname": "of-a", "Image": "x", "Volumes": { "/data": {} } });
        let description = json!({ "Name": name, "Config": config, "MountPoints": mounts });
        container(id.to_owned(), serde_json::from_value(description).unwrap(), host.as_object().unwrap().clone())
    }

    #[test]
    fn a_container_keeps_its_volumes_without_a_name() {
        let mount = |name: &str, path: &str| json!({ "Name": name, "Destination": path, "RW": true });
        let mounts =
            json!({ "/data": mount("0a1b", "/data"), "/named": mount("named", "/named"), "/dir": mount("", "/dir") });
        let host = json!({ "Binds": ["named:/named", "/srv:/dir:ro"] });
        let request = created("1", "/db", host, mounts).request;
        let added = json!([{ "Type": "volume", "Source": "0a1b", "Target": "/data", "ReadOnly": false }]);
        assert_eq!((&request["HostConfig"]["Mounts"], &request["Volumes"]), (&added, &json!({})));
        let host = json!({ "Mounts": [{ "Type": "volume", "Target": "/data", "ReadOnly": false }] });
        let request = created("1", "/db", host, json!({ "/data": mount("0a1b", "/data") })).request;
        assert_eq!(request["HostConfig"]["Mounts"], added);
    }

    #[test]
    fn containers_that_need_others_come_last_and_name_them() {
        let mut containers = vec![
            created("1", "/a", json!({ "NetworkMode": "container:2", "VolumesFrom": ["2"] }), json!(null)),
            created("2", "/b", json!({ "NetworkMode": "host" }), json!(null)),
        ];
        use_names(&mut containers);
        assert_eq!((containers[0].name.as_str(), containers[1].name.as_str()), ("b", "a"));
        assert_eq!(
            (&containers[0].request["Hostname"], &containers[1].request["Hostname"]),
            (&json!("of-a"), &json!(null))
        );
        let host = &containers[1].request["HostConfig"];
        assert_eq!((&host["NetworkMode"], &host["VolumesFrom"]), (&json!("container:b"), &json!(["b"])));
    }

    #[test]
    fn labels_of_an_image_have_no_effect() {
        let labels =
            json!({ "skep.groups": "front", "com.docker.swarm.task.id": "t", "com.docker.compose.service": "db" });
        let description = json!({ "Name": "/a", "Managed": false, "Config": { "Labels": labels } });
        let found = container("1".to_owned(), serde_json::from_value(description).unwrap(), Map::new());
        assert_eq!((found.is_task, &found.request["Labels"]), (false, &json!({ "com.docker.compose.service": "db" })));
    }
}
