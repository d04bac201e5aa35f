//! Refuses create requests whose values are invalid or exclude each other, with Docker's texts. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard_stubs::models::{ContainerCreateBody, HealthConfig, HostConfig, MountType, ResourcesBlkioWeightDevice};
use skep_common::container::MIN_MEMORY;
use skep_proto::time::duration_ns;

use super::Error;

/// Bounds of `CpuPeriod` and the lower one of `CpuQuota`, in microseconds.
const MIN_CPU_TIME: i64 = 1_000;
const MAX_CPU_PERIOD: i64 = 1_000_000;
/// Names of the default runtime.
const RUNTIMES: [&str; 3] = ["", "runc", "io.containerd.runc.v2"];
/// The shortest interval of a health check.
const MIN_HEALTH_INTERVAL: Duration = Duration::from_millis(1);

fn refuse_if(refused: bool, why: impl Into<String>) -> Result<(), Error> {
    if refused { Err(Error::Refused(why.into())) } else { Ok(()) }
}

pub(crate) fn check(body: &ContainerCreateBody) -> Result<(), Error> {
    let nameless = body.env.iter().flatten().find(|entry| entry.is_empty() || entry.starts_with('='));
    refuse_if(nameless.is_some(), format!("invalid environment variable: {}", nameless.map_or("", String::as_str)))?;
    if let Some(check) = &body.healthcheck {
        health(check)?;
    }
    let directory = body.working_dir.as_deref().unwrap_or_default();
    refuse_if(
        !directory.is_empty() && !directory.starts_with('/'),
        format!("the working directory '{directory}' is invalid, it needs to be an absolute path"),
    )?;
    let signal = body.stop_signal.as_deref().unwrap_or_default();
    refuse_if(
        !signal.is_empty() && skep_common::container::signal(signal).is_none(),
        format!("Invalid signal: {signal}"),
    )?;
    let Some(host) = &body.host_config else { return Ok(()) };
    let is_nameless = host.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(""));
    refuse_if(is_nameless, "invalid Annotations: an annotation needs a name")?;
    memory(host)?;
    limits(host)?;
    modes(host)?;
    namespaces(body, host)?;
    addresses(host)?;
    mounts(host)?;
    mount_points(host)?;
    network(body, host)
}

/// Settings that have no effect, with Docker's texts.
pub(crate) fn warnings(body: &ContainerCreateBody) -> Vec<String> {
    let Some(host) = &body.host_config else { return Vec::new() };
    let has_ports = host.port_bindings.as_ref().is_some_and(|ports| !ports.is_empty());
    let discarded = host.network_mode.as_deref() == Some("host") && has_ports;
    let ports = discarded.then(|| "Published ports are discarded when using host network mode".to_owned());
    let text = "Your kernel does not support OomKillDisable. OomKillDisable discarded.";
    let killer = (host.oom_kill_disable == Some(true)).then(|| text.to_owned());
    ports.into_iter().chain(killer).collect()
}

/// Refuses to change a limit of CPU time in one unit if it was set in another one.
pub(crate) fn cpu_conflicts(before: &HostConfig, change: &HostConfig) -> Result<(), Error> {
    let given = |number: Option<i64>| number.is_some_and(|number| number > 0);
    for (new, old, text) in [
        (change.nano_cpus, before.cpu_period, "Nano CPUs cannot be updated as CPU Period"),
        (change.nano_cpus, before.cpu_quota, "Nano CPUs cannot be updated as CPU Quota"),
        (change.cpu_period, before.nano_cpus, "CPU Period cannot be updated as NanoCPUs"),
        (change.cpu_quota, before.nano_cpus, "CPU Quota cannot be updated as NanoCPUs"),
    ] {
        refuse_if(given(new) && given(old), format!("Conflicting options: {text} has already been set"))?;
    }
    Ok(())
}

/// Checks the weights for the I/O of block devices. Removes those that the node's kernel can't apply, with Docker's
/// warnings.
pub(crate) fn block_weights(
    weight: &mut Option<u16>,
    devices: &mut Option<Vec<ResourcesBlkioWeightDevice>>,
    supported: bool,
) -> Result<Vec<String>, Error> {
    if supported {
        let all = weight.iter().map(|weight| usize::from(*weight)).filter(|weight| *weight != 0);
        let mut all = all.chain(devices.iter().flatten().map(|device| device.weight.unwrap_or(0)));
        let is_valid = all.all(|weight| (10..=1000).contains(&weight));
        return refuse_if(!is_valid, "Range of blkio weight is from 10 to 1000").map(|()| Vec::new());
    }
    let text = |what: &str, value: &str| {
        format!("Your kernel does not support Block I/O {what} or the cgroup is not mounted. {value} discarded.")
    };
    let one = weight.take().filter(|weight| *weight != 0).map(|_| text("weight", "Weight"));
    let each = devices.take().filter(|devices| !devices.is_empty()).map(|_| text("weight_device", "Weight-device"));
    Ok(one.into_iter().chain(each).collect())
}

/// Checks the memory limits of a new container. An update may change only one of them.
fn memory(host: &HostConfig) -> Result<(), Error> {
    let given = |number: Option<i64>| number.unwrap_or(0);
    let (memory, swap) = (given(host.memory), given(host.memory_swap));
    refuse_if(is_small(memory), "Minimum memory limit allowed is 6MB")?;
    refuse_if(memory == 0 && swap > 0, "You should always set the Memory limit when using Memoryswap limit, see usage")
}

fn is_small(bytes: i64) -> bool {
    u64::try_from(bytes).is_ok_and(|bytes| bytes != 0 && bytes < MIN_MEMORY)
}

fn namespaces(body: &ContainerCreateBody, host: &HostConfig) -> Result<(), Error> {
    let [ipc, pid, uts] =
        [&host.ipc_mode, &host.pid_mode, &host.uts_mode].map(|mode| mode.as_deref().unwrap_or_default());
    let is_known = ["", "none", "private", "shareable", "host"].contains(&ipc) || ipc.starts_with("container:");
    refuse_if(!is_known, format!("Invalid IPC mode: {ipc}"))?;
    refuse_if(!["", "host"].contains(&pid) && !pid.starts_with("container:"), format!("invalid PID mode: {pid}"))?;
    refuse_if(!["", "host"].contains(&uts), format!("invalid UTS mode: {uts}"))?;
    let is_named = body.hostname.as_ref().is_some_and(|name| !name.is_empty());
    refuse_if(uts == "host" && is_named, "conflicting options: hostname and the UTS mode")
}

/// Checks the addresses for the container's `resolv.conf` and `hosts`.
fn addresses(host: &HostConfig) -> Result<(), Error> {
    // An IPv6 address may have brackets, and the name of a link.
    let is_address = |text: &str| {
        text.trim_matches(['[', ']']).split('%').next().is_some_and(|address| address.parse::<IpAddr>().is_ok())
    };
    for server in host.dns.iter().flatten() {
        refuse_if(!is_address(server), format!("invalid IP address of a DNS server: {server:?}"))?;
    }
    for (_, address) in host.extra_hosts.iter().flatten().filter_map(|entry| entry.split_once([':', '='])) {
        let is_valid = address == "host-gateway" || is_address(address);
        refuse_if(!is_valid, format!("invalid IP address in add-host: {address:?}"))?;
    }
    Ok(())
}

/// Checks values that select something by name or number.
fn modes(host: &HostConfig) -> Result<(), Error> {
    let score = host.oom_score_adj.unwrap_or(0);
    refuse_if(
        !(-1000..=1000).contains(&score),
        format!("Invalid value {score}, range for oom score adj is [-1000, 1000]"),
    )?;
    let runtime = host.runtime.as_deref().unwrap_or_default();
    refuse_if(!RUNTIMES.contains(&runtime), format!("Unknown runtime specified {runtime}"))?;
    let policy = host.restart_policy.clone().unwrap_or_default();
    let name = policy.name.map(|name| name.to_string()).unwrap_or_default();
    let retries = policy.maximum_retry_count.unwrap_or(0);
    refuse_if(
        retries != 0 && name != "on-failure",
        format!("maximum retry count cannot be used with restart policy '{name}'"),
    )?;
    refuse_if(retries < 0, "maximum retry count cannot be negative")
}

fn mounts(host: &HostConfig) -> Result<(), Error> {
    for mount in host.mounts.iter().flatten() {
        let source = mount.source.as_deref().unwrap_or_default();
        let is_anonymous = mount.typ == Some(MountType::VOLUME) && source.is_empty();
        let subpath = mount.volume_options.as_ref().and_then(|options| options.subpath.as_deref()).unwrap_or_default();
        let options = [
            (MountType::BIND, "BindOptions", is_set(&mount.bind_options)),
            (MountType::VOLUME, "VolumeOptions", is_set(&mount.volume_options)),
            (MountType::TMPFS, "TmpfsOptions", is_set(&mount.tmpfs_options)),
            (MountType::IMAGE, "ImageOptions", is_set(&mount.image_options)),
        ];
        let misplaced = options.into_iter().find(|(kind, _, is_set)| *is_set && mount.typ != Some(*kind));
        let why = match mount.typ {
            Some(MountType::BIND | MountType::IMAGE) if source.is_empty() => {
                "field Source must not be empty".to_owned()
            }
            Some(MountType::BIND) if !source.starts_with('/') => {
                format!("invalid mount path: '{source}' mount path must be absolute")
            }
            Some(MountType::TMPFS) if !source.is_empty() => "field Source must not be specified".to_owned(),
            _ if mount.target.as_deref() == Some("/") => "invalid specification: destination can't be '/'".to_owned(),
            _ if is_anonymous && mount.read_only == Some(true) => {
                "must not set ReadOnly mode when using anonymous volumes".to_owned()
            }
            _ if is_anonymous && !subpath.is_empty() => "must not set Subpath when using anonymous volumes".to_owned(),
            _ => match misplaced {
                Some((_, field, _)) => format!("field {field} must not be specified"),
                None => continue,
            },
        };
        let kind = mount.typ.map(|kind| kind.to_string()).unwrap_or_default();
        return Err(Error::Refused(format!("invalid mount config for type {kind:?}: {why}")));
    }
    Ok(())
}

/// Some clients send empty options of all kinds.
fn is_set(options: &impl serde::Serialize) -> bool {
    !super::lossless::is_empty_value(&super::write(options))
}

fn health(check: &HealthConfig) -> Result<(), Error> {
    for (name, duration) in [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ] {
        let too_short = duration.is_some_and(|duration| duration != 0 && duration < duration_ns(MIN_HEALTH_INTERVAL));
        refuse_if(too_short, format!("{name} in Healthcheck cannot be less than 1ms"))?;
    }
    refuse_if(check.retries.is_some_and(|retries| retries < 0), "Retries in Healthcheck cannot be negative")
}

/// Checks the limits of a container that is created or updated.
pub(super) fn limits(host: &HostConfig) -> Result<(), Error> {
    let given = |number: Option<i64>| number.unwrap_or(0);
    let (cpus, period, quota) = (given(host.nano_cpus), given(host.cpu_period), given(host.cpu_quota));
    let (memory, reservation) = (given(host.memory), given(host.memory_reservation));
    refuse_if(cpus > 0 && period > 0, "Conflicting options: Nano CPUs and CPU Period cannot both be set")?;
    refuse_if(cpus > 0 && quota > 0, "Conflicting options: Nano CPUs and CPU Quota cannot both be set")?;
    refuse_if(
        period != 0 && !(MIN_CPU_TIME..=MAX_CPU_PERIOD).contains(&period),
        "CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. 1000000)",
    )?;
    refuse_if(quota > 0 && quota < MIN_CPU_TIME, "CPU cfs quota can not be less than 1ms (i.e. 1000)")?;
    refuse_if(
        (1..memory).contains(&given(host.memory_swap)),
        "Minimum memoryswap limit should be larger than memory limit, see usage",
    )?;
    refuse_if(is_small(reservation), "Minimum memory reservation allowed is 6MB")?;
    refuse_if(
        memory > 0 && reservation > memory,
        "Minimum memory limit can not be less than memory reservation limit, see usage",
    )?;
    let swappiness = host.memory_swappiness.unwrap_or(-1);
    refuse_if(
        !(-1..=100).contains(&swappiness),
        format!("Invalid value: {swappiness}, valid memory swappiness range is 0-100"),
    )?;
    for (kind, set) in [("cpus", &host.cpuset_cpus), ("mems", &host.cpuset_mems)] {
        let set = set.as_deref().unwrap_or_default();
        refuse_if(
            skep_common::units::cpu_set(set).is_none(),
            format!("Invalid value {set} for cpuset {kind}: invalid format: {set}"),
        )?;
    }
    Ok(())
}

fn mount_points(host: &HostConfig) -> Result<(), Error> {
    let binds = host.binds.iter().flatten().filter_map(|bind| bind.split(':').nth(1));
    let mounts = host.mounts.iter().flatten().filter_map(|mount| mount.target.as_deref());
    let tmpfs = host.tmpfs.iter().flatten().map(|(path, _)| path.as_str());
    let mut seen = BTreeSet::new();
    for path in tmpfs.chain(binds).chain(mounts).map(Path::new) {
        let clean: PathBuf = path.components().collect();
        refuse_if(!seen.insert(path), format!("Duplicate mount point: {}", clean.display()))?;
    }
    Ok(())
}

/// A container without a network of its own can't have settings for one.
fn network(body: &ContainerCreateBody, host: &HostConfig) -> Result<(), Error> {
    let mode = host.network_mode.as_deref().unwrap_or_default();
    let has = |list: &Option<Vec<String>>| list.as_ref().is_some_and(|list| !list.is_empty());
    let undefined = "can't be used with links. This would result in undefined behavior";
    refuse_if(mode == "host" && has(&host.links), format!("conflicting options: host type networking {undefined}"))?;
    for (name, endpoint) in body.networking_config.iter().flat_map(|config| &config.endpoints_config).flatten() {
        // `default` stands for the network of the mode.
        let name = if name == "default" { mode } else { name.as_str() };
        let is_second = ["none", "host"].contains(&mode) && name != mode;
        refuse_if(is_second, format!("conflicting options: a container on the network {mode} can't join {name}"))?;
        if ["", "default", "bridge", "none", "host"].contains(&name) || name.starts_with("container:") {
            let wanted = endpoint.ipam_config.iter().flat_map(|ipam| [&ipam.ipv4_address, &ipam.ipv6_address]);
            let has_address = wanted.flatten().any(|address| !address.is_empty());
            refuse_if(has_address, "user specified IP address is supported on user defined networks only")?;
            let text = "network-scoped alias is supported only for containers in user defined networks";
            refuse_if(has(&endpoint.aliases), text)?;
        }
    }
    let Some(other) = mode.strip_prefix("container:") else { return Ok(()) };
    refuse_if(other.is_empty(), "Invalid network mode: invalid container format container:<name|id>")?;
    let is_named = body.hostname.as_ref().is_some_and(|name| !name.is_empty());
    let ports =
        host.port_bindings.as_ref().is_some_and(|ports| !ports.is_empty()) || host.publish_all_ports == Some(true);
    for (refused, why) in [
        (is_named, "hostname and the network mode"),
        (has(&host.dns), "dns and the network mode"),
        (has(&host.extra_hosts), "custom host-to-IP mapping and the network mode"),
        (ports, "port publishing and the container type network mode"),
        (has(&body.exposed_ports), "port exposing and the container type network mode"),
    ] {
        refuse_if(refused, format!("conflicting options: {why}"))?;
    }
    refuse_if(has(&host.links), format!("conflicting options: container type network {undefined}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn weights_are_removed_if_the_kernel_can_t_apply_them() {
        let given = |weight| {
            let device = ResourcesBlkioWeightDevice { path: Some("/dev/sda".into()), weight: Some(weight) };
            (Some(300), Some(vec![device]))
        };
        let (mut one, mut each) = given(200);
        assert_eq!(block_weights(&mut one, &mut each, true).unwrap(), Vec::<String>::new());
        assert_eq!((one, each.clone()), given(200));
        assert_eq!(block_weights(&mut one, &mut each, false).unwrap().len(), 2);
        assert_eq!((one, each), (None, None));
        let (mut one, mut each) = given(5);
        assert!(block_weights(&mut one, &mut each, true).is_err());
    }

    #[test]
    fn values_that_exclude_each_other_are_refused() {
        let shared = "container:x";
        let mounted = |mount: serde_json::Value| json!({ "HostConfig": { "Mounts": [mount] } });
        let joined = |mode: &str, networks: serde_json::Value| json!({ "HostConfig": { "NetworkMode": mode }, "NetworkingConfig": { "EndpointsConfig": networks } });
        for (request, expected) in [
            (json!({ "Env": ["A=1", "B"] }), ""),
            (json!({ "Env": [""] }), "invalid environment variable: "),
            (json!({ "Env": ["=x"] }), "invalid environment variable: =x"),
            (json!({ "HostConfig": { "Annotations": { "": "x" } } }), "invalid Annotations"),
            (json!({ "Healthcheck": { "Interval": 0 } }), ""),
            (json!({ "Healthcheck": { "Interval": 1 } }), "Interval in Healthcheck"),
            (json!({ "HostConfig": { "NanoCpus": 5, "CpuQuota": 5000 } }), "CPU Quota cannot both"),
            (json!({ "HostConfig": { "CpuPeriod": 5 } }), "CPU cfs period"),
            (json!({ "HostConfig": { "Memory": 10 << 20, "MemoryReservation": 20 << 20 } }), "memory reservation"),
            (json!({ "HostConfig": { "MemoryReservation": 20 << 20 } }), ""),
            (json!({ "HostConfig": { "MemoryReservation": 6 } }), "reservation allowed is 6MB"),
            (json!({ "HostConfig": { "MemorySwap": 20 << 20 } }), "always set the Memory limit"),
            (json!({ "HostConfig": { "IpcMode": "bad" } }), "Invalid IPC mode: bad"),
            (json!({ "HostConfig": { "Runtime": "bad" } }), "Unknown runtime specified bad"),
            (json!({ "HostConfig": { "RestartPolicy": { "Name": "always", "MaximumRetryCount": 3 } } }), "'always'"),
            (json!({ "HostConfig": { "Mounts": [{ "Type": "bind", "Source": "x", "Target": "/x" }] } }), "absolute"),
            (
                json!({ "HostConfig": { "Mounts": [{ "Type": "tmpfs", "Source": "x", "Target": "/x" }] } }),
                "not be specified",
            ),
            (mounted(json!({ "Type": "tmpfs", "VolumeOptions": { "NoCopy": true } })), "field VolumeOptions"),
            (mounted(json!({ "Type": "volume", "TmpfsOptions": { "SizeBytes": 5 } })), "field TmpfsOptions"),
            (mounted(json!({ "Type": "volume", "BindOptions": { "NonRecursive": false }, "TmpfsOptions": {} })), ""),
            (mounted(json!({ "Type": "volume", "ReadOnly": true })), "anonymous volumes"),
            (json!({ "Hostname": "a", "HostConfig": { "UTSMode": "host" } }), "hostname and the UTS mode"),
            (json!({ "HostConfig": { "UTSMode": "private" } }), "invalid UTS mode"),
            (json!({ "HostConfig": { "PidMode": "bad" } }), "invalid PID mode"),
            (json!({ "HostConfig": { "Dns": ["fe80::1%eth0"], "ExtraHosts": ["a:host-gateway", "b:::1"] } }), ""),
            (json!({ "HostConfig": { "Dns": ["bad"] } }), "DNS server"),
            (json!({ "HostConfig": { "ExtraHosts": ["a:bad"] } }), "in add-host"),
            (joined("own", json!({ "default": { "Aliases": ["a"] } })), ""),
            (joined("default", json!({ "default": { "Aliases": ["a"] } })), "network-scoped alias"),
            (joined("none", json!({ "own": {} })), "can't join own"),
            (json!({ "HostConfig": { "Binds": ["a:/d", "b://d/."] } }), "Duplicate mount point: /d"),
            (json!({ "WorkingDir": "rel" }), "needs to be an absolute path"),
            (json!({ "StopSignal": "SIGRTMIN+3" }), ""),
            (json!({ "StopSignal": "BAD" }), "Invalid signal: BAD"),
            (json!({ "HostConfig": { "CpusetCpus": "0-3,5" } }), ""),
            (json!({ "HostConfig": { "CpusetCpus": "0-x" } }), "Invalid value 0-x for cpuset cpus"),
            (json!({ "HostConfig": { "Binds": ["a:/d", "b:/d/"] } }), "Duplicate mount point: /d"),
            (json!({ "HostConfig": { "Binds": ["a:/d"], "Tmpfs": { "/d": "" } } }), "Duplicate mount point: /d"),
            (json!({ "HostConfig": { "Binds": ["a:/d", "b:/e"] } }), ""),
            (json!({ "HostConfig": { "NetworkMode": shared } }), ""),
            (json!({ "HostConfig": { "NetworkMode": shared, "Dns": ["192.0.2.1"] } }), "dns and the network mode"),
            (json!({ "HostConfig": { "NetworkMode": shared, "PublishAllPorts": true } }), "port publishing"),
            (json!({ "ExposedPorts": { "80/tcp": {} }, "HostConfig": { "NetworkMode": shared } }), "port exposing"),
        ] {
            let refused = check(&serde_json::from_value(request.clone()).unwrap());
            let text = refused.err().map(|error| error.to_string()).unwrap_or_default();
            assert!(text.contains(expected) && text.is_empty() == expected.is_empty(), "{request}: {text:?}");
        }
    }
}
