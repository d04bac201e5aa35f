//! `/containers`: lists and inspects containers.

pub(crate) mod archive;
pub(crate) mod attach;
mod description;
pub(crate) mod detach;
pub(crate) mod endpoints;
pub(crate) mod exec;
pub(crate) mod lifecycle;
pub(crate) mod logs;
pub(crate) mod port_forward;
pub(crate) mod stats;
pub(crate) mod top;

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;
use serde_json::{Value, json};
use skep_engine::{Health, HealthStatus};
use skep_image::ImageConfig;
use skep_image::reference::Parts;
use skep_proto::time::{NS_PER_SECOND, UnixTime};
use skep_proto::v1;

use super::convert::inspect;
use super::{ApiError, Images};
use crate::protocol::clock;
use crate::protocol::filters::Filters;
use crate::protocol::params::{Params, Path};
use description::MountPoint;
pub(crate) use description::{Container, ContainerState, Containers};
use endpoints::EndpointSettings;

const FILTERS: [&str; 15] = [
    "ancestor",
    "before",
    "expose",
    "exited",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];

/// Label that only containers of tasks have.
const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// The parameters of a list of containers.
pub(crate) struct ListQuery {
    pub(crate) filters: Filters,
    /// Only this number of the newest containers.
    pub(crate) limit: Option<usize>,
    /// Also those that do not run.
    all: bool,
    with_size: bool,
}

impl ListQuery {
    /// `other_filters`: those that a manager removes before the request reaches [`list`].
    pub(crate) fn parse(params: &Params, other_filters: &[&str]) -> Result<Self, ApiError> {
        let filters = params.filters(&[&FILTERS, other_filters].concat())?;
        filters.known("status", &["created", "running", "paused", "restarting", "removing", "exited", "dead"])?;
        if let Some(code) = filters.get("exited").iter().find(|code| code.parse::<i32>().is_err()) {
            return Err(ApiError::bad_request(format!("invalid filter 'exited={code}': give an exit code")));
        }
        filters.known("health", &["starting", "healthy", "unhealthy", "none"])?;
        let limit = params.limit()?;
        let all = params.flag("all") || limit.is_some() || filters.has("status");
        Ok(Self { filters, limit, all, with_size: params.flag("size") })
    }
}

pub(crate) async fn list(
    State(containers): State<Containers>,
    State(images): State<Images>,
    params: Params,
) -> Result<Response, ApiError> {
    let ListQuery { filters, limit, all, with_size } = ListQuery::parse(&params, &[])?;
    let mut containers = containers.list().await;
    let created = created(&containers, &filters)?;
    let is_task = filters.flag("is-task")?;
    // An image has several names, and containers can be created from its id.
    let mut ancestors = Vec::new();
    for name in filters.get("ancestor") {
        let Ok(base) = images.inspect(name).await else { continue };
        let stored = images.list().await?.into_iter();
        let derived =
            stored.filter(|image| image.layers.starts_with(&base.layers) && image.history.starts_with(&base.history));
        ancestors.extend(derived.map(|image| image.id));
    }
    containers.retain(|container| {
        (all || container.status.state.runs() || container.status.state == ContainerState::Restarting)
            && created.contains(&container.record.created_ns)
            && is_task.is_none_or(|wanted| wanted == container.labels.contains_key(TASK_LABEL))
            && (ancestors.contains(&container.record.image_id) || matches_ancestor(container, &filters))
            && matches_filters(container, &filters)
    });
    containers.sort_by_key(|container| std::cmp::Reverse(container.record.created_ns));
    if let Some(limit) = limit {
        containers.truncate(limit);
    }
    show_moved_names(&images, &mut containers).await;
    let mut found = Vec::new();
    for container in &containers {
        let size = if with_size { Some(size(&images, container).await?) } else { None };
        found.push(summary(container, size));
    }
    Ok(Json(found).into_response())
}

/// Shows the image id instead of the name if the name now refers to another image, as in Docker. Containers of tasks
/// keep the name, because they use their image by digest.
async fn show_moved_names(images: &Images, containers: &mut [Container]) {
    let mut meant: BTreeMap<String, Option<String>> = BTreeMap::new();
    let by_name =
        |container: &&mut Container| !container.image.contains('@') && !container.labels.contains_key(TASK_LABEL);
    for container in containers.iter_mut().filter(by_name) {
        if !meant.contains_key(&container.image) {
            let found = images.inspect(&container.image).await;
            meant.insert(container.image.clone(), found.ok().map(|image| image.id));
        }
        if meant.get(&container.image).is_some_and(|id| id.as_ref() != Some(&container.record.image_id)) {
            container.image.clone_from(&container.record.image_id);
        }
    }
}

/// Bytes that a container has written, and the size of its whole file system.
pub(super) async fn size(images: &Images, container: &Container) -> Result<(u64, u64), ApiError> {
    let own = images.engine.containers().size(&container.record.id).await?;
    let image = images.inspect(&container.record.image_id).await.map_or(0, |image| image.size);
    Ok((own, own + image))
}

/// The range of creation times that the filters `before` and `since` select.
fn created(all: &[Container], filters: &Filters) -> Result<std::ops::Range<i64>, ApiError> {
    let time = |filter: &str| {
        let Some(name) = filters.get(filter).first() else { return Ok(None) };
        // A name such as `db` may also be the beginning of another container's id.
        let named = all.iter().find(|container| container.record.name == name.trim_start_matches('/'));
        let found = named.or_else(|| all.iter().find(|container| container.record.id.starts_with(name.as_str())));
        let found = found.map(|container| Some(container.record.created_ns));
        found.ok_or_else(|| ApiError::not_found(format!("No such container: {name}")))
    };
    Ok(time("since")?.map_or(i64::MIN, |since| since + 1)..time("before")?.unwrap_or(i64::MAX))
}

/// Whether the filter `ancestor` is absent or names the container's image, which another node may have.
fn matches_ancestor(container: &Container, filters: &Filters) -> bool {
    filters.any("ancestor", |wanted| {
        container.image == wanted
            || container.record.image_id == wanted
            || Parts::of(&container.image).repository == wanted
            || container.record.image_id.trim_start_matches("sha256:").starts_with(wanted)
    })
}

fn matches_filters(container: &Container, filters: &Filters) -> bool {
    filters.prefix("id", &container.record.id)
        // With and without the slash before names in the API.
        && (filters.pattern("name", &container.record.name) || filters.pattern("name", &format!("/{}", container.record.name)))
        && filters.exact("status", state_name(container.status.state))
        && filters.any("exited", |code| container.status.state == ContainerState::Exited && code == container.status.exit_code.to_string())
        && filters.any("network", |wanted| {
            container.networks.iter().any(|network| network.id.starts_with(wanted) || network.name == wanted)
        })
        && filters.labels("label", &container.labels)
        && filters.exact("health", container.status.health.as_ref().map_or("none", |health| health.status.word()))
        && filters.any("volume", |wanted| {
            container.mounts.iter().any(|mount| mount.mount.source == wanted || mount.mount.target == wanted)
        })
        && filters.any("publish", |wanted| has_port(container, wanted, |port| port.published_port))
        && filters.any("expose", |wanted| has_port(container, wanted, |port| port.target_port))
}

/// Whether a container has a matching port: `80`, `80/tcp` or `8000-9000/tcp`.
fn has_port(container: &Container, wanted: &str, number: fn(&v1::PortConfig) -> u32) -> bool {
    let (numbers, kind) = wanted.split_once('/').unwrap_or((wanted, "tcp"));
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    let (Ok(first), Ok(last)) = (first.parse::<u32>(), last.parse::<u32>()) else { return false };
    container.ports.iter().any(|port| port.protocol().word() == kind && (first..=last).contains(&number(port)))
}

fn state_name(state: ContainerState) -> &'static str {
    match state {
        ContainerState::Created => "created",
        ContainerState::Running => "running",
        ContainerState::Paused => "paused",
        ContainerState::Restarting => "restarting",
        ContainerState::Exited => "exited",
    }
}

/// `Up 5 minutes`, `Exited (1) 3 seconds ago`.
fn status_text(container: &Container, now_ns: i64) -> String {
    let since = |ns: i64| skep_common::units::human_duration((now_ns - ns) / NS_PER_SECOND);
    match container.status.state {
        ContainerState::Created => "Created".to_owned(),
        ContainerState::Paused => format!("Up {} (Paused)", since(container.status.started_ns)),
        ContainerState::Running => {
            let health = match container.status.health.as_ref().map(|health| health.status) {
                Some(HealthStatus::Starting) => " (health: starting)",
                Some(HealthStatus::Healthy) => " (healthy)",
                Some(HealthStatus::Unhealthy) => " (unhealthy)",
                None => "",
            };
            format!("Up {}{health}", since(container.status.started_ns))
        }
        ContainerState::Restarting => {
            format!("Restarting ({}) {} ago", container.status.exit_code, since(container.status.finished_ns))
        }
        ContainerState::Exited => {
            format!("Exited ({}) {} ago", container.status.exit_code, since(container.status.finished_ns))
        }
    }
}

/// A container as in `GET /containers/json`. `size`: bytes that it has written, and the size of its whole file system.
pub(super) fn summary(container: &Container, size: Option<(u64, u64)>) -> Summary<'_> {
    let Container { record, status, .. } = container;
    let health = |health: &Health| json!({ "Status": health.status.word(), "FailingStreak": health.failing_streak });
    let (size_rw, size_root_fs) = size.unzip();
    Summary {
        id: &record.id,
        names: [format!("/{}", record.name)],
        image: &container.image,
        image_id: &record.image_id,
        command: command_line(&container.command),
        created: UnixTime::from_ns(record.created_ns).as_secs(),
        ports: port_list(&container.ports),
        labels: &container.labels,
        state: state_name(status.state),
        status: status_text(container, clock::now_ns()),
        host_config: inspect::ListedHostConfig::of(record),
        network_settings: ListedNetworks { networks: networks(container) },
        mounts: mounts(container),
        health: status.health.as_ref().map(health),
        size_rw,
        size_root_fs,
    }
}

/// `ContainerSummary` of the Engine API. It borrows its texts, because a list has hundreds.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Summary<'a> {
    id: &'a str,
    names: [String; 1],
    image: &'a str,
    #[serde(rename = "ImageID")]
    image_id: &'a str,
    command: String,
    created: i64,
    ports: Vec<Value>,
    labels: &'a BTreeMap<String, String>,
    state: &'static str,
    status: String,
    host_config: inspect::ListedHostConfig,
    network_settings: ListedNetworks<'a>,
    mounts: Vec<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    health: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_rw: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_root_fs: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ListedNetworks<'a> {
    networks: BTreeMap<&'a str, EndpointSettings<'a>>,
}

/// Formats a command line; arguments with spaces are quoted.
fn command_line(words: &[String]) -> String {
    let quoted = |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// The host address to which a port is bound.
fn host_address(port: &v1::PortConfig) -> &str {
    if port.host_address.is_empty() { "0.0.0.0" } else { &port.host_address }
}

fn port_list(ports: &[v1::PortConfig]) -> Vec<Value> {
    ports
        .iter()
        .map(|port| match port.published_port {
            0 => json!({ "PrivatePort": port.target_port, "Type": port.protocol().word() }),
            published => json!({
                "IP": host_address(port), "PrivatePort": port.target_port, "PublicPort": published,
                "Type": port.protocol().word(),
            }),
        })
        .collect()
}

fn networks(container: &Container) -> BTreeMap<&str, EndpointSettings<'_>> {
    container.networks.iter().map(|network| (network.name.as_str(), EndpointSettings::of(container, network))).collect()
}

fn mounts(container: &Container) -> Vec<Value> {
    if container.mounts.is_empty() {
        return Vec::new();
    }
    let given: Value = serde_json::from_str(&container.record.host_config).unwrap_or_default();
    // As in Docker, what `--tmpfs` mounts is only in `HostConfig`.
    let is_shown = |point: &&MountPoint| given["Tmpfs"].get(&point.mount.target).is_none();
    let binds = given["Binds"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let modes: BTreeMap<&str, &str> = binds.filter_map(|bind| bind.split_once(':')?.1.split_once(':')).collect();
    let entry = |MountPoint { mount, volume_path }: &MountPoint| {
        let mode = modes.get(mount.target.as_str()).copied().unwrap_or_default();
        let mut entry = json!({
            "Source": mount.source, "Destination": mount.target, "Mode": mode, "RW": !mount.read_only,
            "Propagation": mount.propagation,
        });
        match mount.r#type() {
            v1::MountType::Bind => {
                entry["Type"] = json!("bind");
                if mount.propagation.is_empty() {
                    entry["Propagation"] = json!("rprivate");
                }
            }
            v1::MountType::Volume => {
                let is_anonymous =
                    mount.source.len() == 64 && mount.source.bytes().all(|byte| byte.is_ascii_hexdigit());
                if mode.is_empty() && !is_anonymous {
                    entry["Mode"] = json!("z");
                }
                (entry["Type"], entry["Name"], entry["Driver"]) =
                    (json!("volume"), json!(mount.source), json!("local"));
                entry["Source"] = json!(volume_path);
            }
            v1::MountType::Tmpfs => entry["Type"] = json!("tmpfs"),
            v1::MountType::Image => {
                (entry["Type"], entry["Name"], entry["RW"]) = (json!("image"), json!(mount.source), json!(false));
                entry["Source"] = json!(mount.image_id);
            }
        }
        entry
    };
    container.mounts.iter().filter(is_shown).map(entry).collect()
}

pub(crate) async fn describe(
    State(containers): State<Containers>,
    State(images): State<Images>,
    Path(name): Path,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let container = containers.inspect(&name).await?;
    // The image may have been removed by force.
    let image = images.inspect(&container.record.image_id).await.map(|image| image.config).unwrap_or_default();
    let mut found = full(&container, &image);
    if params.flag("size") {
        let (written, all) = size(&images, &container).await?;
        (found["SizeRw"], found["SizeRootFs"]) = (written.into(), all.into());
    }
    Ok(Json(found))
}

/// The health check's state as in `docker inspect`.
fn health(health: &Health) -> Value {
    let log = health.log.iter().map(|probe| {
        json!({
            "Start": clock::rfc3339(probe.started_ns), "End": clock::rfc3339(probe.ended_ns),
            "ExitCode": probe.exit_code, "Output": probe.output,
        })
    });
    json!({ "Status": health.status.word(), "FailingStreak": health.failing_streak, "Log": log.collect::<Vec<_>>() })
}

fn full(container: &Container, image: &ImageConfig) -> Value {
    let (path, args) = container
        .command
        .split_first()
        .map_or((String::new(), &[][..]), |(program, arguments)| (program.clone(), arguments));
    let first = container.networks.first().cloned().unwrap_or_default();
    let paused = container.status.state == ContainerState::Paused;
    let restarting = container.status.state == ContainerState::Restarting;
    let execs = inspect::list(&container.status.execs);
    let mut found = json!({
        "Id": container.record.id, "Created": clock::rfc3339(container.record.created_ns), "Path": path, "Args": args,
        "State": {
            "Status": state_name(container.status.state), "Running": container.status.state.runs() || restarting, "Paused": paused, "Restarting": restarting,
            "OOMKilled": container.status.oom_killed, "Dead": false, "Pid": container.status.pid,
            "ExitCode": container.status.exit_code, "Error": container.status.error,
            "StartedAt": clock::rfc3339(container.status.started_ns), "FinishedAt": clock::rfc3339(container.status.finished_ns),
        },
        "Image": container.record.image_id, "ResolvConfPath": "", "HostnamePath": "", "HostsPath": "", "LogPath": "",
        "Name": format!("/{}", container.record.name), "RestartCount": container.record.restarts, "Driver": "overlay2", "Platform": "linux",
        "MountLabel": container.selinux.as_ref().map_or("", |labels| &labels.files),
        "ProcessLabel": container.selinux.as_ref().map_or("", |labels| &labels.process), "AppArmorProfile": "", "ExecIDs": execs,
        "HostConfig": inspect::host_config(&container.record),
        "GraphDriver": { "Name": "overlay2", "Data": null }, "Mounts": mounts(container),
        "Config": inspect::config(&container.record, image, &container.hostname),
        "NetworkSettings": {
            "Bridge": "", "SandboxID": "", "HairpinMode": false, "SandboxKey": "",
            "Ports": bindings(&container.ports), "EndpointID": "", "Gateway": first.gateway,
            "IPAddress": first.address, "IPPrefixLen": first.prefix_len, "MacAddress": first.mac,
            "Networks": networks(container),
        },
    });
    if let Some(known) = &container.status.health {
        found["State"]["Health"] = health(known);
    }
    found
}

fn bindings(ports: &[v1::PortConfig]) -> Value {
    let mut bindings: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for port in ports {
        let list = bindings.entry(inspect::port_key(port)).or_default();
        if port.published_port != 0 {
            list.push(json!({ "HostIp": host_address(port), "HostPort": port.published_port.to_string() }));
        }
    }
    bindings.into_iter().map(|(port, list)| (port, inspect::list(&list))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_texts_match_docker_s() {
        let at = |seconds: i64| seconds * 1_000_000_000;
        let mut container = Container::default();
        container.status.started_ns = at(10);
        assert_eq!(status_text(&container, at(100)), "Created");
        container.status.state = ContainerState::Running;
        assert_eq!(status_text(&container, at(100)), "Up About a minute");
        container.status.state = ContainerState::Exited;
        container.status.exit_code = 137;
        container.status.finished_ns = at(97);
        assert_eq!(status_text(&container, at(100)), "Exited (137) 3 seconds ago");
    }

    #[test]
    fn an_ancestor_without_a_tag_is_the_repository() -> Result<(), ApiError> {
        for (image, wanted, expected) in [
            ("web:1", "web", true),
            ("web:1", "web:2", false),
            ("web@sha256:12", "web", true),
            ("localhost:5000/web:1", "localhost:5000/web", true),
            ("localhost:5000/web:1", "localhost", false),
        ] {
            let filters = Filters::parse(Some(&json!({ "ancestor": [wanted] }).to_string()), &FILTERS)?;
            let container = Container { image: image.to_owned(), ..Container::default() };
            assert_eq!(matches_ancestor(&container, &filters), expected, "{image} {wanted}");
        }
        Ok(())
    }

    #[test]
    fn ports_are_shown_with_their_bindings() {
        for (host_address, shown) in [("", "0.0.0.0"), ("127.0.0.1", "127.0.0.1")] {
            let host_address = host_address.to_owned();
            let ports = [v1::PortConfig { target_port: 80, published_port: 8080, host_address, ..Default::default() }];
            assert_eq!(bindings(&ports), json!({ "80/tcp": [{ "HostIp": shown, "HostPort": "8080" }] }));
            assert_eq!(port_list(&ports)[0]["IP"], json!(shown));
        }
    }
}
