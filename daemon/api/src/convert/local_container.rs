//! Converts the requests of `docker create`, `docker run` and `docker update`. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use bollard_stubs::models;
use skep_common::Mac;
use skep_common::container::selinux_option;
use skep_common::labels::{self, Labels, Object};
use skep_proto::ONE_CPU;
use skep_proto::time::NS_PER_SECOND;
use skep_proto::v1::{
    self, LocalAttachment, LocalContainer, LocalNetworkMode, LocalRestartCondition, LocalRestartPolicy, PortConfig,
    PublishMode,
};

use super::mounts::{mounts_in, same_path};
use super::{Error, container_spec, lossless, map_in, write};

/// Default network of containers.
const DEFAULT_NETWORK: &str = "bridge";
/// Maximum number of masked or read-only paths, each of which is a mount. Docker masks one path for each CPU.
const MAX_PATHS: usize = 1024;

/// Converts a create request. `name` may be empty.
///
/// # Errors
/// An invalid value, or a field that Skep does not support.
pub fn from_model(name: &str, mut body: models::ContainerCreateBody) -> Result<LocalContainer, Error> {
    let mut host = body.host_config.take().unwrap_or_default();
    let mode = host.network_mode.clone().unwrap_or_default();
    let links: Vec<String> = host.links.iter().flatten().map(|link| link_in(link)).collect();
    // On networks of users, a link is a name on that network.
    let on_default = ["", "default", "none", DEFAULT_NETWORK].contains(&mode.as_str());
    host.links = Some(links.clone()).filter(|links| on_default && !links.is_empty());
    let host_config = write(&host).to_string();
    // The caller adds these mounts.
    host.volumes_from = None;
    let config = only_shown(&mut body);
    let mut endpoints = body.networking_config.take().and_then(|config| config.endpoints_config).unwrap_or_default();
    let network = host.network_mode.take();
    let network_container = network.as_deref().and_then(|mode| mode.strip_prefix("container:")).map(str::to_owned);
    let (network_mode, network) = match body.network_disabled.take() {
        Some(true) => (LocalNetworkMode::None, None),
        _ => network_in(network),
    };
    let mut networks = Vec::new();
    if let Some(network) = network {
        let settings = endpoints.remove(&network).or_else(|| endpoints.remove("default")).unwrap_or_default();
        let mut first = attachment(network, settings)?;
        if !on_default && first.links.is_empty() {
            first.links = links;
        }
        networks.push(first);
        for (network, settings) in endpoints.drain() {
            networks.push(attachment(network, settings)?);
        }
    }
    let (terminal_rows, terminal_columns) = match host.console_size.take().as_deref() {
        Some([rows, columns]) => (small(*rows), small(*columns)),
        _ => (0, 0),
    };
    let exposed: BTreeSet<String> = body.exposed_ports.take().into_iter().flatten().collect();
    let exposed_ports: Vec<_> = exposed.iter().map(|port| port_in(port, "0")).collect::<Result<_, _>>()?;
    let unbound = if host.publish_all_ports.take() == Some(true) { exposed_ports.as_slice() } else { &[] };
    let mut ports = ports_in(host.port_bindings.take(), unbound)?;
    let labels = map_in(body.labels.clone());
    check_labels(&labels, network_mode)?;
    super::endpoint::apply_allow_from(&mut ports, &labels)?;
    let container = LocalContainer {
        name: name.trim_start_matches('/').to_owned(),
        resources: Some(resources_in(&mut host)?),
        log_driver: host
            .log_config
            .take()
            .filter(|config| config.typ.is_some())
            .map(|config| v1::Driver { name: config.typ.unwrap_or_default(), options: map_in(config.config) }),
        network_mode: network_mode.into(),
        network_container: network_container.unwrap_or_default(),
        networks,
        ports,
        exposed_ports,
        restart: Some(restart_in(host.restart_policy.take())?),
        auto_remove: host.auto_remove.take().unwrap_or(false),
        links: host.links.take().unwrap_or_default(),
        spec: Some(spec_in(&mut body, &mut host)?),
        masked_paths: paths_in("HostConfig.MaskedPaths", host.masked_paths.take())?,
        read_only_paths: paths_in("HostConfig.ReadonlyPaths", host.readonly_paths.take())?,
        host_config,
        terminal_rows,
        terminal_columns,
        config,
        ..LocalContainer::default()
    };
    if container.auto_remove && container.restart.is_some_and(|policy| policy.condition() != LocalRestartCondition::No)
    {
        return Err(Error::value("HostConfig.AutoRemove", "can't create 'AutoRemove' container with restart policy"));
    }
    for of_volume in container.spec.iter().flat_map(v1::ContainerSpec::volume_labels) {
        let checked = labels::check(Object::Volume, of_volume, &[]);
        checked.map_err(|error| Error::value("HostConfig.Mounts.VolumeOptions.Labels", error.to_string()))?;
    }
    unused(&body, host)?;
    Ok(container)
}

/// Docker accepts a single string for some lists of a create request.
pub(crate) fn texts_to_lists(request: &mut serde_json::Value) {
    for path in ["/Cmd", "/Entrypoint", "/Shell", "/HostConfig/CapAdd", "/HostConfig/CapDrop"] {
        if let Some(value) = request.pointer_mut(path).filter(|value| value.is_string()) {
            *value = vec![value.take()].into();
        }
    }
}

/// A link as `NAME:ALIAS`. Programs also send the form that `inspect` shows, `/NAME:/OWNER/ALIAS`.
fn link_in(link: &str) -> String {
    let (name, alias) = link.split_once(':').unwrap_or((link, link));
    format!("{}:{}", name.trim_start_matches('/'), alias.rsplit('/').next().unwrap_or(alias))
}

/// Masked or read-only paths.
fn paths_in(field: &str, paths: Option<Vec<String>>) -> Result<Vec<String>, Error> {
    let paths = paths.unwrap_or_default();
    if paths.len() > MAX_PATHS || paths.iter().any(|path| !path.starts_with('/')) {
        return Err(Error::value(field, format!("give at most {MAX_PATHS} paths, and only absolute ones")));
    }
    Ok(paths)
}

/// Sets the Ethernet address that clients before version 1.44 give for the container instead of its first network.
///
/// # Errors
/// `mac` is no Ethernet address.
pub fn set_mac(container: &mut LocalContainer, mac: &str) -> Result<(), Error> {
    let mac = mac_in("MacAddress", mac.to_owned())?;
    let mut shown: serde_json::Value = serde_json::from_str(&container.config).unwrap_or_default();
    shown["MacAddress"] = serde_json::Value::String(mac.clone());
    container.config = shown.to_string();
    if let Some(first) = container.networks.first_mut().filter(|first| first.mac.is_empty()) {
        first.mac = mac;
    }
    Ok(())
}

/// The members of `Config` that have no effect, but that programs read and send again.
fn only_shown(body: &mut models::ContainerCreateBody) -> String {
    let shown = models::ContainerCreateBody {
        // The attach request selects the streams.
        attach_stdin: body.attach_stdin.take(),
        attach_stdout: body.attach_stdout.take(),
        attach_stderr: body.attach_stderr.take(),
        shell: body.shell.take(),
        args_escaped: body.args_escaped.take(),
        on_build: body.on_build.take(),
        volumes: body.volumes.clone(),
        network_disabled: body.network_disabled,
        ..models::ContainerCreateBody::default()
    };
    write(&shown).to_string()
}

/// Refuses fields that Skep does not support: the callers have taken all others out of the request.
pub(super) fn unused(body: &models::ContainerCreateBody, mut host: models::HostConfig) -> Result<(), Error> {
    // These fields concern the client only, or have no meaning in Skep.
    (host.container_id_file, host.annotations) = (None, None);
    (host.cpu_count, host.cpu_percent) = (None, None);
    // `refusals::warnings` names it.
    host.oom_kill_disable = None;
    host.isolation = host.isolation.filter(|isolation| *isolation != models::HostConfigIsolationEnum::DEFAULT);
    host.runtime = host.runtime.filter(|runtime| !["runc", "io.containerd.runc.v2"].contains(&runtime.as_str()));
    let in_host = |error| match error {
        Error::Unsupported { field, value } => Error::Unsupported { field: format!("HostConfig.{field}"), value },
        other => other,
    };
    lossless::check(&write(&host), &serde_json::Value::Null).map_err(in_host)?;
    lossless::check(&write(body), &serde_json::Value::Null)
}

fn spec_in(body: &mut models::ContainerCreateBody, host: &mut models::HostConfig) -> Result<v1::ContainerSpec, Error> {
    let image = body.image.take().unwrap_or_default();
    container_spec::check_image(&image)?;
    // Docker's convention: an empty list disables masking of system paths, a missing one masks the default paths.
    let show_system_paths =
        [&host.masked_paths, &host.readonly_paths].iter().all(|paths| paths.as_ref().is_some_and(Vec::is_empty));
    let dns = v1::DnsConfig {
        nameservers: host.dns.take().unwrap_or_default(),
        search: host.dns_search.take().unwrap_or_default(),
        options: host.dns_options.take().unwrap_or_default(),
    };
    Ok(v1::ContainerSpec {
        image,
        labels: map_in(body.labels.take()),
        command: body.entrypoint.take().unwrap_or_default(),
        args: body.cmd.take().unwrap_or_default(),
        hostname: body.hostname.take().unwrap_or_default(),
        env: body.env.take().unwrap_or_default(),
        dir: body.working_dir.take().unwrap_or_default(),
        user: body.user.take().unwrap_or_default(),
        groups: host.group_add.take().unwrap_or_default(),
        tty: body.tty.take().unwrap_or(false),
        read_only: host.readonly_rootfs.take().unwrap_or(false),
        mounts: mounts_in(body, host)?,
        open_stdin: body.open_stdin.take().unwrap_or(false),
        stdin_once: body.stdin_once.take().unwrap_or(false),
        domainname: body.domainname.take().unwrap_or_default(),
        healthcheck: body.healthcheck.take().map(container_spec::health_in),
        privileged: host.privileged.take().unwrap_or(false),
        devices: devices_in(host)?,
        device_rules: host.device_cgroup_rules.take().unwrap_or_default(),
        shm_size_bytes: host.shm_size.take().unwrap_or(0),
        pid_mode: host.pid_mode.take().unwrap_or_default(),
        ipc_mode: host.ipc_mode.take().unwrap_or_default(),
        uts_mode: host.uts_mode.take().unwrap_or_default(),
        userns_mode: userns_mode(host.userns_mode.take())?,
        host_cgroup_namespace: host.cgroupns_mode.take() == Some(models::HostConfigCgroupnsModeEnum::HOST),
        show_system_paths,
        fine_limits: Some(fine_limits_in(host)?),
        stop_signal: body.stop_signal.take().unwrap_or_default(),
        stop_grace_period_ns: body.stop_timeout.take().map(|seconds| seconds.saturating_mul(NS_PER_SECOND)),
        hosts: host.extra_hosts.take().iter().flatten().map(|host| host_in(host)).collect::<Result<_, _>>()?,
        dns: Some(dns),
        init: host.init.take(),
        capability_add: host.cap_add.take().unwrap_or_default(),
        capability_drop: host.cap_drop.take().unwrap_or_default(),
        sysctls: map_in(host.sysctls.take()),
        ulimits: host.ulimits.take().unwrap_or_default().into_iter().map(container_spec::ulimit_in).collect(),
        oom_score_adj: host.oom_score_adj.take().unwrap_or(0),
        cgroup_parent: host.cgroup_parent.take().unwrap_or_default(),
        privileges: privileges_in(host.security_opt.take().unwrap_or_default())?,
        ..v1::ContainerSpec::default()
    })
}

fn devices_in(host: &mut models::HostConfig) -> Result<Vec<v1::Device>, Error> {
    let described = described_devices(host.device_requests.take().unwrap_or_default())?;
    Ok(host.devices.take().unwrap_or_default().into_iter().map(device_in).chain(described).collect())
}

fn userns_mode(mode: Option<String>) -> Result<String, Error> {
    match mode.as_deref() {
        None | Some("" | "host") => Ok(mode.unwrap_or_default()),
        Some(other) => {
            Err(Error::value("HostConfig.UsernsMode", format!("invalid user namespace {other:?}: use host")))
        }
    }
}

fn device_in(device: models::DeviceMapping) -> v1::Device {
    v1::Device {
        source: device.path_on_host.unwrap_or_default(),
        target: device.path_in_container.unwrap_or_default(),
        access: device.cgroup_permissions.unwrap_or_default(),
    }
}

/// Converts device requests with CDI names: `--gpus`, and `--device vendor.com/class=name`.
fn described_devices(requests: Vec<models::DeviceRequest>) -> Result<Vec<v1::Device>, Error> {
    let mut names = Vec::new();
    for request in requests {
        let named = skep_model::devices::cdi_names(request);
        names.extend(named.map_err(|error| Error::value("HostConfig.DeviceRequests", error.to_string()))?);
    }
    Ok(names.into_iter().map(|source| v1::Device { source, ..v1::Device::default() }).collect())
}

pub(super) fn fine_limits_in(host: &mut models::HostConfig) -> Result<v1::FineLimits, Error> {
    let mut rates: BTreeMap<String, v1::DeviceRate> = BTreeMap::new();
    let mut add = |devices: Option<Vec<models::ThrottleDevice>>, set: fn(&mut v1::DeviceRate, u64)| {
        for device in devices.unwrap_or_default() {
            let path = device.path.unwrap_or_default();
            let rate = super::unsigned("HostConfig.BlkioDevice", device.rate)?;
            set(
                rates.entry(path.clone()).or_insert_with(|| v1::DeviceRate { path, ..v1::DeviceRate::default() }),
                rate,
            );
        }
        Ok(())
    };
    add(host.blkio_device_read_bps.take(), |device, rate| device.read_bytes = rate)?;
    add(host.blkio_device_write_bps.take(), |device, rate| device.write_bytes = rate)?;
    add(host.blkio_device_read_iops.take(), |device, rate| device.read_operations = rate)?;
    add(host.blkio_device_write_iops.take(), |device, rate| device.write_operations = rate)?;
    for device in host.blkio_weight_device.take().unwrap_or_default() {
        let path = device.path.unwrap_or_default();
        let entry = rates.entry(path.clone());
        // `refusals::block_weights` has checked the bounds.
        entry.or_insert_with(|| v1::DeviceRate { path, ..v1::DeviceRate::default() }).weight =
            device.weight.and_then(|weight| u32::try_from(weight).ok()).unwrap_or(0);
    }
    Ok(v1::FineLimits {
        memory_reservation_bytes: host.memory_reservation.take().unwrap_or(0),
        cpu_shares: super::unsigned("HostConfig.CpuShares", host.cpu_shares.take())?,
        cpuset_cpus: host.cpuset_cpus.take().unwrap_or_default(),
        cpuset_mems: host.cpuset_mems.take().unwrap_or_default(),
        block_weight: host.blkio_weight.take().unwrap_or(0).into(),
        device_rates: rates.into_values().collect(),
        // `refusals::limits` has checked the bounds. -1 means the default swappiness.
        cpu_period_us: super::unsigned("HostConfig.CpuPeriod", host.cpu_period.take())?,
        memory_swappiness: host.memory_swappiness.take().and_then(|value| u32::try_from(value).ok()),
    })
}

/// Adds mounts of another container, except for paths where this container has a mount of its own. They are not filled
/// with the files of this container's image.
pub fn add_mounts(container: &mut LocalContainer, mounts: Vec<v1::Mount>, read_only: bool) {
    let own = &mut container.spec.get_or_insert_default().mounts;
    let is_new = |mount: &v1::Mount| !own.iter().any(|other| same_path(&other.target, &mount.target));
    let new: Vec<v1::Mount> = mounts.into_iter().filter(is_new).collect();
    own.extend(new.into_iter().map(|mut mount| {
        mount.read_only |= read_only;
        if mount.r#type() == v1::MountType::Volume {
            mount.volume.get_or_insert_default().no_copy = true;
        }
        mount
    }));
}

/// A number of rows or columns; 0 if it is too large.
fn small(number: usize) -> u32 {
    u16::try_from(number).unwrap_or(0).into()
}

fn privileges_in(options: Vec<String>) -> Result<Option<v1::Privileges>, Error> {
    let mut privileges = v1::Privileges::default();
    for option in &options {
        match (option.as_str(), option.split_once(['=', ':'])) {
            ("seccomp=builtin", _) | (_, Some(("no-new-privileges", "false"))) => {}
            ("no-new-privileges", _) | (_, Some(("no-new-privileges", "true"))) => privileges.no_new_privileges = true,
            (_, Some(("seccomp", "unconfined"))) => privileges.seccomp_unconfined = true,
            // The client has replaced the file's path with its content.
            (_, Some(("seccomp", profile))) => profile.clone_into(&mut privileges.seccomp_profile),
            (_, Some(("apparmor", profile))) => profile.clone_into(&mut privileges.apparmor),
            (_, Some(("label", label))) => privileges.selinux.push(selinux_in(label)?),
            _ => return Err(Error::unsupported("HostConfig.SecurityOpt", option)),
        }
    }
    Ok((!options.is_empty()).then_some(privileges))
}

fn selinux_in(label: &str) -> Result<String, Error> {
    if label == "disable" || selinux_option(label).is_some() {
        return Ok(label.to_owned());
    }
    let why = "use label=disable, or label= with user:, role:, type:, level: or filetype: and a value";
    Err(Error::value("HostConfig.SecurityOpt", format!("invalid SELinux option {label:?}: {why}")))
}

/// Checks an extra host, `name:address`.
fn host_in(host: &str) -> Result<String, Error> {
    match host.split_once([':', '=']) {
        Some((name, address)) if !name.is_empty() && !address.is_empty() => Ok(format!("{address} {name}")),
        _ => Err(Error::value("HostConfig.ExtraHosts", format!("invalid extra host {host:?}: write name:address"))),
    }
}

pub(super) fn resources_in(host: &mut models::HostConfig) -> Result<v1::ResourceRequirements, Error> {
    let positive = |field: &str, number: Option<i64>| match number.unwrap_or(0) {
        number if number < 0 => Err(Error::value(field, "must not be negative")),
        number => Ok(number),
    };
    let quota = match (host.cpu_quota.take().unwrap_or(0), host.cpu_period.unwrap_or(0)) {
        (quota, _) if quota <= 0 => 0,
        (quota, period) => quota.saturating_mul(ONE_CPU) / if period > 0 { period } else { 100_000 },
    };
    let nano_cpus = positive("HostConfig.NanoCpus", host.nano_cpus.take())?;
    let limits = v1::Resources {
        nano_cpus: if nano_cpus == 0 { quota } else { nano_cpus },
        memory_bytes: positive("HostConfig.Memory", host.memory.take())?,
    };
    Ok(v1::ResourceRequirements {
        limits: Some(limits),
        pids_limit: host.pids_limit.take().unwrap_or(0).max(0),
        memory_swap_bytes: host.memory_swap.take().unwrap_or(0),
        ..v1::ResourceRequirements::default()
    })
}

pub(super) fn restart_in(policy: Option<models::RestartPolicy>) -> Result<LocalRestartPolicy, Error> {
    use models::RestartPolicyNameEnum as Name;
    let policy = policy.unwrap_or_default();
    let condition = match policy.name {
        None | Some(Name::EMPTY | Name::NO) => LocalRestartCondition::No,
        Some(Name::ALWAYS) => LocalRestartCondition::Always,
        Some(Name::UNLESS_STOPPED) => LocalRestartCondition::UnlessStopped,
        Some(Name::ON_FAILURE) => LocalRestartCondition::OnFailure,
    };
    let max_attempts = super::unsigned("HostConfig.RestartPolicy.MaximumRetryCount", policy.maximum_retry_count)?;
    if max_attempts > 0 && condition != LocalRestartCondition::OnFailure {
        let message = "maximum retry count can only be used with 'on-failure'";
        return Err(Error::value("HostConfig.RestartPolicy", message));
    }
    Ok(LocalRestartPolicy { condition: condition.into(), max_attempts })
}

/// The network mode, and the first network if the mode has one.
fn network_in(mode: Option<String>) -> (LocalNetworkMode, Option<String>) {
    match mode.as_deref() {
        None | Some("" | "default" | "bridge") => (LocalNetworkMode::Bridge, Some(DEFAULT_NETWORK.to_owned())),
        Some("host") => (LocalNetworkMode::Host, None),
        Some("none") => (LocalNetworkMode::None, None),
        Some(other) if other.starts_with("container:") => (LocalNetworkMode::Container, None),
        Some(other) => (LocalNetworkMode::Bridge, Some(other.to_owned())),
    }
}

fn mac_in(field: &str, mac: String) -> Result<String, Error> {
    if mac.is_empty() || mac.parse::<Mac>().is_ok() {
        return Ok(mac);
    }
    Err(Error::value(field, format!("invalid Ethernet address {mac:?}")))
}

pub(crate) fn attachment(network: String, settings: models::EndpointSettings) -> Result<LocalAttachment, Error> {
    let mac = settings.mac_address.unwrap_or_default();
    let ipam = settings.ipam_config.unwrap_or_default();
    let wanted_ipv6_address = ipam.ipv6_address.unwrap_or_default();
    if !wanted_ipv6_address.is_empty() && wanted_ipv6_address.parse::<Ipv6Addr>().is_err() {
        let message = format!("invalid IPv6 address {wanted_ipv6_address:?}");
        return Err(Error::value("NetworkingConfig.IPAMConfig.IPv6Address", message));
    }
    Ok(LocalAttachment {
        network_id: network,
        wanted_address: ipam.ipv4_address.unwrap_or_default(),
        wanted_ipv6_address,
        mac: mac_in("NetworkingConfig.MacAddress", mac)?,
        links: settings.links.unwrap_or_default(),
        link_local_addresses: ipam.link_local_ips.unwrap_or_default(),
        driver_options: map_in(settings.driver_opts),
        aliases: settings.aliases.unwrap_or_default(),
        ..LocalAttachment::default()
    })
}

/// Refuses labels that are unknown or invalid, and those that would not limit the access to a container as they are
/// meant to.
fn check_labels(labels: &Labels, network_mode: LocalNetworkMode) -> Result<(), Error> {
    if let Some(label) = labels.keys().find(|label| labels::ports::is_address_label(label)) {
        let why = format!("label {label} is for services: give the address with the port, as in -p 127.0.0.1:80:80");
        return Err(Error::value("Labels", why));
    }
    labels::check(Object::Container, labels, &[]).map_err(|error| Error::value("Labels", error.to_string()))?;
    match labels.keys().find(|label| network_mode == LocalNetworkMode::Host && labels::limits_access(label)) {
        Some(label) => {
            Err(Error::value("Labels", format!("label {label} has no effect on the network host: remove it")))
        }
        None => Ok(()),
    }
}

/// The published ports. Those of `unbound` that have no binding get a free port of the node.
fn ports_in(bindings: Option<models::PortMap>, unbound: &[PortConfig]) -> Result<Vec<PortConfig>, Error> {
    let mut ports = Vec::new();
    for (port, bindings) in bindings.unwrap_or_default() {
        for binding in bindings.unwrap_or_default() {
            let host_address = host_address_in(binding.host_ip.unwrap_or_default())?;
            let published = binding.host_port.unwrap_or_default();
            let port = port_in(&port, if published.is_empty() { "0" } else { &published })?;
            ports.push(PortConfig { host_address, ..port });
        }
    }
    let published: BTreeSet<_> = ports.iter().map(|port| (port.target_port, port.protocol)).collect();
    ports.extend(unbound.iter().filter(|port| !published.contains(&(port.target_port, port.protocol))).cloned());
    ports.sort_by_key(|port| (port.target_port, port.protocol, port.published_port));
    // Both `0.0.0.0` and `::` mean all addresses.
    ports.dedup_by(|port, other| port.published_port != 0 && port == other);
    Ok(ports)
}

/// Parses the host address to which a port is bound; empty: all addresses.
fn host_address_in(text: String) -> Result<String, Error> {
    const FIELD: &str = "HostConfig.PortBindings.HostIp";
    match text.parse::<IpAddr>() {
        _ if text.is_empty() => Ok(text),
        Ok(address) if address.is_unspecified() => Ok(String::new()),
        Ok(address) => Ok(address.to_string()),
        Err(_) => Err(Error::value(FIELD, format!("invalid address {text:?}: give an address of the node"))),
    }
}

/// Parses a container port such as `80/tcp`, and the host port.
fn port_in(port: &str, published: &str) -> Result<PortConfig, Error> {
    let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
    let protocol = match protocol {
        "tcp" => v1::Protocol::Tcp,
        "udp" => v1::Protocol::Udp,
        "sctp" => v1::Protocol::Sctp,
        other => return Err(Error::unsupported("HostConfig.PortBindings", other)),
    };
    let (published, last) = published.split_once('-').unwrap_or((published, "0"));
    let parse = |text: &str, least: u16| {
        let number = text.parse::<u16>().ok().filter(|number| *number >= least);
        let invalid = || {
            Error::value("HostConfig.PortBindings", format!("invalid port {text:?}: must be a number from 1 to 65535"))
        };
        number.map(u32::from).ok_or_else(invalid)
    };
    Ok(PortConfig {
        protocol: protocol.into(),
        target_port: parse(number, 1)?,
        published_port: parse(published, 0)?,
        last_port: parse(last, 0)?,
        mode: PublishMode::Host.into(),
        ..PortConfig::default()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use serde_json::json;

    use super::*;

    fn convert(body: serde_json::Value) -> Result<LocalContainer, String> {
        let model = serde_json::from_value(body).map_err(|error| error.to_string())?;
        from_model("web", model).map_err(|error| error.to_string())
    }

    #[test]
    fn a_create_request_of_docker_run_is_converted() {
        let container = convert(json!({
            "Hostname": "", "AttachStdout": false, "Tty": false, "Env": null, "Cmd": null, "Image": "whoami",
            "Volumes": {}, "Entrypoint": null, "OnBuild": null, "Labels": {"a": "b"}, "ExposedPorts": {"80/tcp": {}},
            "HostConfig": {
                "Binds": ["/srv:/data:ro"], "ContainerIDFile": "", "LogConfig": {"Type": "", "Config": {}},
                "NetworkMode": "default", "PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "8080"}]},
                "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}, "AutoRemove": false,
                "ConsoleSize": [24, 80], "CapAdd": null, "Dns": [], "ShmSize": 0, "Memory": 0, "MemorySwappiness": -1,
                "OomKillDisable": false, "PidsLimit": 0, "Ulimits": [], "MaskedPaths": null,
            },
            "NetworkingConfig": {"EndpointsConfig": {}},
        }))
        .unwrap();
        let spec = container.spec.clone().unwrap();
        assert_eq!((container.name.as_str(), spec.image.as_str()), ("web", "whoami"));
        assert_eq!((container.ports[0].published_port, container.ports[0].target_port), (8080, 80));
        assert_eq!(container.restart.unwrap().max_attempts, 3);
        assert_eq!((container.terminal_rows, container.terminal_columns), (24, 80));
        assert!(spec.mounts[0].read_only);
        assert_eq!(container.networks[0].network_id, "bridge");
    }

    #[test]
    fn a_published_port_may_be_bound_to_one_address() {
        for (given, address) in [
            ("", Ok("")),
            ("0.0.0.0", Ok("")),
            ("::", Ok("")),
            ("127.0.0.1", Ok("127.0.0.1")),
            ("fd00::1", Ok("fd00::1")),
            ("localhost", Err("invalid address")),
        ] {
            let host = json!({"PortBindings": {"80/tcp": [{"HostIp": given, "HostPort": "8080"}]}});
            match (convert(json!({"Image": "whoami", "HostConfig": host})), address) {
                (Ok(container), Ok(address)) => assert_eq!(container.ports[0].host_address, address, "{given}"),
                (Err(error), Err(part)) => assert!(error.contains(part), "{given}: {error}"),
                other => panic!("{given}: {other:?}"),
            }
        }
    }

    #[test]
    fn a_label_that_limits_access_is_refused_on_the_host_network() {
        for (mode, is_refused) in [("host", true), ("bridge", false)] {
            let labels = json!({"skep.allow-from": "10.0.0.0/8"});
            let host = json!({"NetworkMode": mode, "PortBindings": {"80/tcp": [{"HostPort": "8080"}]}});
            let error = convert(json!({"Image": "whoami", "Labels": labels, "HostConfig": host})).err();
            assert_eq!(
                error.is_some_and(|error| error.contains("no effect on the network host")),
                is_refused,
                "{mode}"
            );
        }
    }

    #[test]
    fn unsupported_fields_are_refused_by_name() {
        for (host, field) in [
            (json!({"CpuRealtimePeriod": 5}), "HostConfig.CpuRealtimePeriod"),
            (json!({"Binds": ["data:/data:fast"]}), "invalid mode: fast"),
            (json!({"Binds": ["data:/data:z,Z"]}), "invalid mode: z,Z"),
            (json!({"Binds": ["data:/data:shared"]}), "a propagation is for directories"),
            (json!({"Binds": ["/tmp:/data:nocopy"]}), "nocopy is for volumes"),
            (json!({"Binds": [":/data"]}), "invalid mount"),
            (json!({"AutoRemove": true, "RestartPolicy": {"Name": "always"}}), "HostConfig.AutoRemove"),
            (json!({"PortBindings": {"80/tcp": [{"HostPort": "70000"}]}}), "HostConfig.PortBindings"),
        ] {
            let error = convert(json!({"Image": "whoami", "HostConfig": host})).unwrap_err();
            assert!(error.contains(field), "{field}: {error}");
        }
    }
}
