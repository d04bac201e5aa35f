//! A container's configuration as `inspect` shows it: as the client gave it, completed from the image and with
//! defaults. Programs read it, change one value and create the container again. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bollard_stubs::models;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use skep_image::{Healthcheck, ImageConfig};
use skep_proto::time::NS_PER_SECOND;
use skep_proto::v1::{self, LocalContainer, LocalNetworkMode};

use super::container_spec::{health_out, mount_out, ulimit_out};
use super::{some_each, some_list, some_map, some_number, some_text, write};

/// Size of `/dev/shm` if the user sets none, in bytes.
const SHM_SIZE: u64 = 64 << 20;

/// Paths that containers can't read, unless they are privileged.
const MASKED_PATHS: [&str; 10] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
];

/// Paths that containers can't change, unless they are privileged.
const READONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// `null` for an empty list, as in Docker.
pub(crate) fn list<T: serde::Serialize>(items: &[T]) -> Value {
    if items.is_empty() { Value::Null } else { json!(items) }
}

/// A set as Docker writes it: an object with empty members; `null` if it is empty.
pub(crate) fn set(items: &BTreeSet<String>) -> Value {
    if items.is_empty() { Value::Null } else { items.iter().map(|item| (item.clone(), json!({}))).collect() }
}

/// A port as the key of a map: `80/tcp`.
pub(crate) fn port_key(port: &v1::PortConfig) -> String {
    format!("{}/{}", port.target_port, port.protocol().word())
}

fn first<'a>(own: &'a str, of_image: &'a str) -> &'a str {
    if own.is_empty() { of_image } else { own }
}

/// The container's `Config`. `image`: the configuration of its image.
pub(crate) fn config(record: &LocalContainer, image: &ImageConfig, hostname: &str) -> Value {
    let spec = record.spec.clone().unwrap_or_default();
    let given: Map<String, Value> = serde_json::from_str(&record.config).unwrap_or_default();
    let (entrypoint, command) = match spec.command.as_slice() {
        [] if spec.args.is_empty() => (image.entrypoint.as_deref(), image.cmd.as_deref().unwrap_or_default()),
        [] => (image.entrypoint.as_deref(), spec.args.as_slice()),
        [cleared] if cleared.is_empty() && spec.args.is_empty() => (None, image.cmd.as_deref().unwrap_or_default()),
        own => (Some(own), spec.args.as_slice()),
    };
    let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    let own: BTreeSet<String> = spec.env.iter().map(|entry| name(entry)).collect();
    let env: Vec<&String> =
        spec.env.iter().chain(image.env.iter().filter(|entry| !own.contains(&name(entry)))).collect();
    let labels: BTreeMap<_, _> = image.labels.iter().chain(&spec.labels).collect();
    let exposed = record.exposed_ports.iter().map(port_key).chain(image.exposed_ports.iter().cloned()).collect();
    let volumes = given.get("Volumes").and_then(Value::as_object).into_iter().flat_map(Map::keys);
    let volumes = volumes.chain(&image.volumes).cloned().collect();
    let mut config = json!({
        "Hostname": hostname, "Domainname": spec.domainname, "User": first(&spec.user, &image.user),
        "AttachStdin": false, "AttachStdout": false, "AttachStderr": false, "Tty": spec.tty,
        "OpenStdin": spec.open_stdin, "StdinOnce": spec.stdin_once, "Env": list(&env), "Cmd": list(command),
        "Image": spec.image, "WorkingDir": first(&spec.dir, &image.working_dir),
        "Entrypoint": list(entrypoint.unwrap_or_default()), "OnBuild": null, "Labels": labels,
    });
    // With `null`, a copy of the container would get the entry point of the image.
    if spec.command == [""] {
        config["Entrypoint"] = json!([]);
    }
    let stop_signal = first(&spec.stop_signal, image.stop_signal.as_deref().unwrap_or_default());
    let stop_timeout = spec.stop_grace_period_ns.map(|grace| grace / NS_PER_SECOND);
    let members = [
        ("ExposedPorts", set(&exposed)),
        ("Healthcheck", health(spec.healthcheck.as_ref(), image.healthcheck.as_ref())),
        ("StopSignal", some_text(stop_signal).map_or(Value::Null, Value::String)),
        ("StopTimeout", stop_timeout.map_or(Value::Null, Value::from)),
        ("Shell", list(&image.shell)),
    ];
    if let Some(config) = config.as_object_mut() {
        config.extend(given);
        config.extend(
            members.into_iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| (name.into(), value)),
        );
        config.insert("Volumes".to_owned(), set(&volumes));
    }
    config
}

/// The settings for an image that is committed from a container: the container's `config`, and those that a request has
/// `given`.
pub(crate) fn committed(mut config: Value, given: &Value) -> Map<String, Value> {
    let mut settings = Map::new();
    for name in [
        "Cmd",
        "Entrypoint",
        "Env",
        "ExposedPorts",
        "Healthcheck",
        "Labels",
        "StopSignal",
        "User",
        "Volumes",
        "WorkingDir",
    ] {
        let value = match (config[name].take(), &given[name]) {
            (Value::Object(own), Value::Object(more)) => Value::Object(own.into_iter().chain(more.clone()).collect()),
            (Value::Array(own), Value::Array(more)) if name == "Env" => own.into_iter().chain(more.clone()).collect(),
            (own, given) if given.is_null() || given == "" => own,
            (_, given) => given.clone(),
        };
        settings.insert(name.to_owned(), value);
    }
    settings
}

/// The health check: values that the container does not set are those of its image.
fn health(own: Option<&v1::HealthConfig>, image: Option<&Healthcheck>) -> Value {
    let mut members = Map::new();
    for value in [image.map(write), own.map(|own| write(&health_out(own)))].into_iter().flatten() {
        let set = |value: &Value| !super::lossless::is_empty_value(value);
        members.extend(value.as_object().cloned().into_iter().flatten().filter(|(_, value)| set(value)));
    }
    if members.is_empty() { Value::Null } else { Value::Object(members) }
}

/// The container's `HostConfig` without defaults.
pub(crate) fn given_host_config(record: &LocalContainer) -> Value {
    match record.host_config.as_str() {
        "" => write(&of_task(record)),
        text => serde_json::from_str(text).unwrap_or_default(),
    }
}

/// The part of `HostConfig` that lists have. It takes a fraction of the time of [`host_config`].
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ListedHostConfig {
    network_mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    annotations: Option<BTreeMap<String, String>>,
}

impl ListedHostConfig {
    pub(crate) fn of(record: &LocalContainer) -> Self {
        let given: Self = serde_json::from_str(&record.host_config).unwrap_or_default();
        Self { network_mode: Some(network_mode(record, given.network_mode.as_deref())), ..given }
    }
}

/// `given`: what the client has sent.
fn network_mode(record: &LocalContainer, given: Option<&str>) -> String {
    match (record.network_mode(), given.filter(|given| !given.is_empty())) {
        (LocalNetworkMode::Container, _) => format!("container:{}", record.network_container),
        (_, Some(given)) => given.to_owned(),
        (LocalNetworkMode::Host, None) if record.host_config.is_empty() => "host".to_owned(),
        (_, None) => "default".to_owned(),
    }
}

/// The container's `HostConfig`.
pub(crate) fn host_config(record: &LocalContainer) -> Value {
    let given = given_host_config(record);
    let privileged = record.spec.as_ref().is_some_and(|spec| spec.privileged);
    let mut config = defaults();
    if !privileged {
        (config["MaskedPaths"], config["ReadonlyPaths"]) = (json!(MASKED_PATHS), json!(READONLY_PATHS));
    }
    if let (Some(config), Value::Object(given)) = (config.as_object_mut(), given) {
        config.extend(given.into_iter().filter(|(_, value)| !value.is_null()));
    }
    config["NetworkMode"] = network_mode(record, config["NetworkMode"].as_str()).into();
    if !record.links.is_empty() {
        let shown = |link: &String| {
            let (name, alias) = link.split_once(':').unwrap_or((link, link));
            format!("/{name}:/{}/{alias}", record.name)
        };
        config["Links"] = record.links.iter().map(shown).collect();
    }
    let memory = config["Memory"].as_i64().unwrap_or(0);
    if memory > 0 && config["MemorySwap"] == json!(0) {
        config["MemorySwap"] = json!(memory.saturating_mul(2));
    }
    if config["MemorySwappiness"] == json!(-1) {
        config["MemorySwappiness"] = Value::Null;
    }
    // Clients send these values when the user has set nothing.
    for (path, usual) in [
        ("/LogConfig/Type", json!("json-file")),
        ("/IpcMode", json!("private")),
        ("/ShmSize", json!(SHM_SIZE)),
        ("/CgroupnsMode", json!("private")),
        ("/Runtime", json!("runc")),
        ("/RestartPolicy/Name", json!("no")),
    ] {
        if let Some(given) = config.pointer_mut(path).filter(|given| **given == json!("") || **given == json!(0)) {
            *given = usual;
        }
    }
    config
}

/// All members that clients read without checking that they exist.
fn defaults() -> Value {
    let mut all = json!({
        "Binds": null, "ContainerIDFile": "", "LogConfig": { "Type": "json-file", "Config": {} },
        "NetworkMode": "default", "PortBindings": {}, "RestartPolicy": { "Name": "no", "MaximumRetryCount": 0 },
        "AutoRemove": false, "VolumeDriver": "", "VolumesFrom": null, "ConsoleSize": [0, 0], "CapAdd": null,
        "CapDrop": null, "CgroupnsMode": "private", "Dns": [], "DnsOptions": [], "DnsSearch": [], "ExtraHosts": null,
        "GroupAdd": null, "IpcMode": "private", "Cgroup": "", "Links": null, "OomScoreAdj": 0, "PidMode": "",
        "Privileged": false, "PublishAllPorts": false, "ReadonlyRootfs": false, "SecurityOpt": null, "UTSMode": "",
        "UsernsMode": "", "ShmSize": SHM_SIZE, "Runtime": "runc", "Isolation": "", "MaskedPaths": null,
        "ReadonlyPaths": null,
    });
    let resources = json!({
        "CpuShares": 0, "Memory": 0, "NanoCpus": 0, "CgroupParent": "", "BlkioWeight": 0, "BlkioWeightDevice": [],
        "BlkioDeviceReadBps": [], "BlkioDeviceWriteBps": [], "BlkioDeviceReadIOps": [], "BlkioDeviceWriteIOps": [],
        "CpuPeriod": 0, "CpuQuota": 0, "CpuRealtimePeriod": 0, "CpuRealtimeRuntime": 0, "CpusetCpus": "",
        "CpusetMems": "", "Devices": [], "DeviceCgroupRules": null, "DeviceRequests": null, "MemoryReservation": 0,
        "MemorySwap": 0, "MemorySwappiness": null, "OomKillDisable": false, "PidsLimit": null, "Ulimits": [],
        "CpuCount": 0, "CpuPercent": 0, "IOMaximumIOps": 0, "IOMaximumBandwidth": 0,
    });
    if let (Some(all), Value::Object(resources)) = (all.as_object_mut(), resources) {
        all.extend(resources);
    }
    all
}

/// The `HostConfig` of a task's container: no client has sent one.
fn of_task(record: &LocalContainer) -> models::HostConfig {
    let spec = record.spec.clone().unwrap_or_default();
    let resources = record.resources.unwrap_or_default();
    let (limits, fine) = (resources.limits.unwrap_or_default(), spec.fine_limits.unwrap_or_default());
    let dns = spec.dns.unwrap_or_default();
    let privileges = spec.privileges.unwrap_or_default();
    let host = |line: &String| {
        let (address, names) = line.split_once(' ')?;
        Some(names.split(' ').map(|name| format!("{name}:{address}")).collect::<Vec<_>>())
    };
    let mut security: Vec<String> = privileges.selinux.iter().map(|label| format!("label={label}")).collect();
    if privileges.no_new_privileges {
        security.push("no-new-privileges".to_owned());
    }
    if privileges.seccomp_unconfined {
        security.push("seccomp=unconfined".to_owned());
    }
    security.extend(some_text(&privileges.seccomp_profile).map(|profile| format!("seccomp={profile}")));
    security.extend(some_text(&privileges.apparmor).map(|profile| format!("apparmor={profile}")));
    models::HostConfig {
        memory: some_number(limits.memory_bytes),
        nano_cpus: some_number(limits.nano_cpus),
        pids_limit: some_number(resources.pids_limit),
        memory_swap: some_number(resources.memory_swap_bytes),
        memory_reservation: some_number(fine.memory_reservation_bytes),
        log_config: record.log_driver.as_ref().map(|driver| models::HostConfigLogConfig {
            typ: some_text(&driver.name),
            config: some_map(&driver.options),
        }),
        network_mode: (record.network_mode() == LocalNetworkMode::Host).then(|| "host".to_owned()),
        port_bindings: (!record.ports.is_empty()).then(|| bindings(&record.ports)),
        mounts: some_each(&spec.mounts, mount_out),
        cap_add: some_list(&spec.capability_add),
        cap_drop: some_list(&spec.capability_drop),
        dns: some_list(&dns.nameservers),
        dns_options: some_list(&dns.options),
        dns_search: some_list(&dns.search),
        extra_hosts: some_list(&spec.hosts.iter().filter_map(host).flatten().collect::<Vec<_>>()),
        group_add: some_list(&spec.groups),
        oom_score_adj: some_number(spec.oom_score_adj),
        privileged: spec.privileged.then_some(true),
        readonly_rootfs: spec.read_only.then_some(true),
        security_opt: some_list(&security),
        shm_size: some_number(spec.shm_size_bytes),
        sysctls: some_map(&spec.sysctls),
        ulimits: some_each(&spec.ulimits, ulimit_out),
        init: spec.init,
        ..models::HostConfig::default()
    }
}

fn bindings(ports: &[v1::PortConfig]) -> models::PortMap {
    let mut bindings: models::PortMap = HashMap::new();
    for port in ports {
        let list = bindings.entry(port_key(port)).or_default();
        list.get_or_insert_default().push(models::PortBinding {
            host_ip: Some(port.host_address.clone()),
            host_port: Some(port.published_port.to_string()),
        });
    }
    bindings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(spec: v1::ContainerSpec) -> LocalContainer {
        LocalContainer { spec: Some(spec), ..LocalContainer::default() }
    }

    #[test]
    fn values_of_the_image_complete_those_of_the_container() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let labels =
            |labels: &[(&str, &str)]| labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        let image = ImageConfig {
            entrypoint: Some(texts(&["/entry"])),
            cmd: Some(texts(&["default"])),
            env: texts(&["A=image", "B=image"]),
            working_dir: "/srv".to_owned(),
            labels: labels(&[("a", "image"), ("b", "image")]),
            ..ImageConfig::default()
        };
        let own = v1::ContainerSpec {
            args: texts(&["own"]),
            env: texts(&["B=own"]),
            labels: labels(&[("b", "own")]),
            ..v1::ContainerSpec::default()
        };
        let other = v1::ContainerSpec { command: texts(&["/own"]), ..v1::ContainerSpec::default() };
        for (spec, name, expected) in [
            (v1::ContainerSpec::default(), "Cmd", json!(["default"])),
            (own.clone(), "Cmd", json!(["own"])),
            (own.clone(), "Entrypoint", json!(["/entry"])),
            (other.clone(), "Entrypoint", json!(["/own"])),
            (other, "Cmd", Value::Null),
            (own.clone(), "Env", json!(["B=own", "A=image"])),
            (own.clone(), "Labels", json!({ "a": "image", "b": "own" })),
            (own, "WorkingDir", json!("/srv")),
        ] {
            assert_eq!(config(&record(spec), &image, "host")[name], expected, "{name}");
        }
    }

    #[test]
    fn the_container_of_a_task_shows_its_limits_and_capabilities() {
        let limits = v1::Resources { nano_cpus: 5, memory_bytes: 7 };
        let spec = v1::ContainerSpec {
            capability_add: vec!["net_admin".to_owned()],
            hosts: vec!["192.0.2.1 a b".to_owned()],
            init: Some(true),
            ..v1::ContainerSpec::default()
        };
        let resources = v1::ResourceRequirements { limits: Some(limits), ..v1::ResourceRequirements::default() };
        let shown = host_config(&LocalContainer { resources: Some(resources), ..record(spec) });
        for (name, expected) in [
            ("Memory", json!(7)),
            ("NanoCpus", json!(5)),
            // Returned unchanged, because clients compare it with their request.
            ("CapAdd", json!(["net_admin"])),
            ("ExtraHosts", json!(["a:192.0.2.1", "b:192.0.2.1"])),
            ("Init", json!(true)),
            ("ShmSize", json!(SHM_SIZE)),
        ] {
            assert_eq!(shown[name], expected, "{name}");
        }
    }
}
