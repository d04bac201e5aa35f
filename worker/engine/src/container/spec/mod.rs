//! Turns the specification of a container and its image into the runtime's specification. Pure. Containers of users and
//! of tasks are described by the same messages.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use skep_common::log_driver::Address;
use skep_common::units;
use skep_image::{Healthcheck, ImageConfig};
use skep_lifecycle::Check;
use skep_proto::NamespaceMode;
use skep_proto::v1::{self, MountType};
use skep_runtime::{
    Device, DeviceRate, FileSystem, LogOptions, Mount, Names, Namespaces, ProcessSpec, Propagation, Relabel, Resources,
    Seccomp, Security, Streams, Tree, Ulimit,
};

use crate::container::health::HEALTH_LABEL;
use crate::container::log_driver;
use crate::error::{Error, Result};
use crate::network::dns::NodeDns;
pub use crate::network::naming::hostname;

/// Label under which a container's record keeps the id of its image: a tag may name another image tomorrow.
pub const IMAGE_LABEL: &str = "io.skep.image.id";
/// Label with the ids of the images that are mounted in a container, separated by commas.
pub const MOUNTED_LABEL: &str = "io.skep.image.mounted";

/// Label that names the task of a container.
pub const TASK_LABEL: &str = "com.docker.swarm.task.id";
/// Label with the id of the service of a task's container.
pub const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
/// Label with the stack of that service. Unlike Docker's label for stacks, the specification of a task can't set it.
pub const SERVICE_STACK_LABEL: &str = "io.skep.service-stack";

/// Time between the stop signal and the kill, unless the specification says otherwise.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);

/// Stands for the address of the node among additional hosts.
pub(super) const HOST_GATEWAY: &str = "host-gateway";

/// The process of a container: its specification, with the image's values where it has none.
///
/// # Errors
/// Neither the specification nor the image has a command.
pub fn process(spec: &v1::ContainerSpec, image: &ImageConfig) -> Result<ProcessSpec> {
    // A command in the specification replaces the image's entry point, and with it the image's own arguments.
    let mut args = match spec.command.as_slice() {
        [] => image.entrypoint.clone().unwrap_or_default(),
        // The user has cleared the image's entry point, which leaves its command.
        [nothing] if nothing.is_empty() => Vec::new(),
        command => command.to_vec(),
    };
    if !spec.args.is_empty() {
        args.extend(spec.args.iter().cloned());
    } else if spec.command.is_empty() || spec.command == [""] {
        args.extend(image.cmd.iter().flatten().cloned());
    }
    if args.is_empty() {
        return Err(Error::Invalid("No command specified".to_owned()));
    }
    let or = |ours: &str, images: &str| if ours.is_empty() { images.to_owned() } else { ours.to_owned() };
    let stop_signal = or(&spec.stop_signal, image.stop_signal.as_deref().unwrap_or_default());
    Ok(ProcessSpec {
        args,
        env: environment(&image.env, &spec.env),
        cwd: or(&spec.dir, &image.working_dir),
        user: or(&spec.user, &image.user),
        stop_signal: if stop_signal.is_empty() { "SIGTERM".to_owned() } else { stop_signal },
        groups: spec.groups.clone(),
        init: spec.init.unwrap_or(false),
        ulimits: spec.ulimits.iter().map(ulimit).collect(),
        oom_score_adj: i32::try_from(spec.oom_score_adj).unwrap_or(0),
    })
}

/// The image's variables, replaced by those of the specification; the runtime removes a `NAME` without a value.
fn environment(image: &[String], spec: &[String]) -> Vec<String> {
    skep_runtime::merge_variables(image.iter().chain(spec))
}

/// `/etc/resolv.conf`: the node's resolver inside the container's namespace, which knows the container's networks and
/// forwards other queries.
pub fn resolv_conf(spec: &v1::ContainerSpec, node: &NodeDns) -> String {
    let dns = spec.dns.clone().unwrap_or_default();
    let mut search = if dns.search.is_empty() { node.search.clone() } else { dns.search };
    // A single dot stands for no domain.
    search.retain(|domain| domain != ".");
    let mut text = "nameserver 127.0.0.11\n".to_owned();
    if !search.is_empty() {
        text.push_str(&format!("search {}\n", search.join(" ")));
    }
    // The resolver waits 1.5 s for a server, so the container would give up before the second one is asked.
    let inherited = node.options.iter().filter(|option| *option != "timeout:1");
    let mut options = if dns.options.is_empty() { inherited.cloned().collect() } else { dns.options };
    if !options.iter().any(|option| option.starts_with("ndots:")) {
        options.push("ndots:0".to_owned());
    }
    text.push_str(&format!("options {}\n", options.join(" ")));
    text
}

/// `/etc/resolv.conf` where the node's resolver can't be reached: the host's file, with the overrides of the
/// specification.
pub(crate) fn plain_resolv_conf(container: &v1::LocalContainer, host: String) -> String {
    let dns = container.spec.as_ref().and_then(|spec| spec.dns.clone()).unwrap_or_default();
    let own = [("nameserver", &dns.nameservers), ("search", &dns.search), ("options", &dns.options)];
    let replaced = |line: &str| own.iter().any(|(word, values)| !values.is_empty() && line.starts_with(word));
    let mut text: String = host.lines().filter(|line| !replaced(line)).map(|line| format!("{line}\n")).collect();
    text.extend(dns.nameservers.iter().map(|server| format!("nameserver {server}\n")));
    for (word, values) in &own[1..] {
        if !values.is_empty() && *values != &["."] {
            text.push_str(&format!("{word} {}\n", values.join(" ")));
        }
    }
    text
}

/// Lines of `/etc/hosts` that the specification adds (`address name…`). `gateway`: the node, as containers reach it.
pub fn hosts<'a>(spec: &'a v1::ContainerSpec, gateway: &'a str) -> impl Iterator<Item = (String, Vec<String>)> + 'a {
    spec.hosts.iter().filter_map(move |line| {
        let mut words = line.split_whitespace().map(str::to_owned);
        let address = words.next().map(|address| if address == HOST_GATEWAY { gateway.to_owned() } else { address })?;
        let names: Vec<String> = words.collect();
        (!names.is_empty()).then_some((address, names))
    })
}

/// A mount of a container. `source`: where a volume, or the directory of the node, is found.
pub(crate) fn mount(mount: &v1::Mount, source: PathBuf) -> Result<Mount> {
    let target = PathBuf::from(&mount.target);
    if mount.r#type() == MountType::Tmpfs {
        return Ok(Mount::Tmpfs {
            target,
            size: u64::try_from(mount.tmpfs_size_bytes).ok().filter(|bytes| *bytes > 0),
            mode: (mount.tmpfs_mode != 0).then_some(mount.tmpfs_mode),
            read_only: mount.read_only,
            exec: mount.tmpfs_exec,
            options: mount.tmpfs_options.clone(),
        });
    }
    let propagation = match mount.propagation.trim_start_matches('r') {
        "" | "private" => Propagation::Private,
        "slave" => Propagation::Slave,
        "shared" => Propagation::Shared,
        _ => {
            let why = "use private, slave or shared, with or without an r in front";
            return Err(Error::Invalid(format!(
                "mount {}: invalid propagation {:?}: {why}",
                mount.target, mount.propagation
            )));
        }
    };
    let options = mount.volume.as_ref();
    options.map_or(Ok(()), |options| check_subpath(mount, &options.subpath))?;
    Ok(Mount::Bind {
        source,
        subpath: options.map(|options| PathBuf::from(&options.subpath)).unwrap_or_default(),
        target,
        read_only: mount.read_only,
        propagation,
        fill: mount.r#type() == MountType::Volume && options.is_none_or(|options| !options.no_copy),
        of_the_node: mount.r#type() == MountType::Bind,
        relabel: match mount.relabel.as_str() {
            "Z" => Relabel::Private,
            // Containers of services and of users share volumes.
            "z" => Relabel::Shared,
            _ if mount.r#type() == MountType::Volume => Relabel::Once,
            _ => Relabel::No,
        },
    })
}

/// A mount of an image. `layers`: the directories of its layers, the base first.
pub(crate) fn tree(mount: &v1::Mount, layers: Vec<PathBuf>) -> Result<Tree> {
    check_subpath(mount, &mount.image_subpath)?;
    Ok(Tree {
        layers,
        scratch: PathBuf::new(),
        source: Path::new("/").join(&mount.image_subpath),
        target: PathBuf::from(&mount.target),
        read_only: true,
    })
}

fn check_subpath(mount: &v1::Mount, subpath: &str) -> Result<()> {
    if skep_common::container::is_subpath(subpath) {
        return Ok(());
    }
    let why = "it must be relative, and without \"..\"";
    Err(Error::Invalid(format!("mount {}: invalid subpath {subpath:?}: {why}", mount.target)))
}

/// Limits of a container.
///
/// # Errors
/// A device that the node doesn't have.
pub fn resources(wanted: &v1::ResourceRequirements, fine: &v1::FineLimits) -> Result<Resources> {
    let limits = wanted.limits.unwrap_or_default();
    Ok(Resources {
        memory_bytes: u64::try_from(limits.memory_bytes).ok().filter(|bytes| *bytes > 0),
        memory_swap: Some(wanted.memory_swap_bytes).filter(|bytes| *bytes != 0),
        nano_cpus: u64::try_from(limits.nano_cpus).ok().filter(|nano_cpus| *nano_cpus > 0),
        pids: Some(wanted.pids_limit).filter(|limit| *limit != 0),
        memory_reservation: u64::try_from(fine.memory_reservation_bytes).ok().filter(|bytes| *bytes > 0),
        cpu_shares: Some(fine.cpu_shares).filter(|shares| *shares > 0),
        cpuset_cpus: fine.cpuset_cpus.clone(),
        cpuset_mems: fine.cpuset_mems.clone(),
        cpu_period: Some(fine.cpu_period_us).filter(|period| *period > 0),
        memory_swappiness: fine.memory_swappiness,
        block_weight: u16::try_from(fine.block_weight).ok().filter(|weight| *weight > 0),
        device_rates: fine.device_rates.iter().map(device_rate).collect::<Result<_>>()?,
        ..Resources::default()
    })
}

fn device_rate(rate: &v1::DeviceRate) -> Result<DeviceRate> {
    let device = std::fs::metadata(&rate.path).ok().filter(|device| device.file_type().is_block_device());
    let device = device.ok_or_else(|| {
        let is_missing = !Path::new(&rate.path).exists();
        let why = if is_missing { "no such file or directory" } else { "it is not a block device" };
        Error::Invalid(format!("stat {}: {why}", rate.path))
    })?;
    let given = |number: u64| Some(number).filter(|number| *number > 0);
    Ok(DeviceRate {
        major: rustix::fs::major(device.rdev()),
        minor: rustix::fs::minor(device.rdev()),
        weight: u16::try_from(rate.weight).ok().filter(|weight| *weight > 0),
        read_bytes: given(rate.read_bytes),
        write_bytes: given(rate.write_bytes),
        read_ops: given(rate.read_operations),
        write_ops: given(rate.write_operations),
    })
}

/// A path from the root of the control groups, which can't lead out of them.
fn cgroup_parent(path: &str) -> Result<String> {
    let inside = Path::new(path).components().all(|part| matches!(part, Component::Normal(_) | Component::RootDir));
    if inside && path.len() <= 255 {
        return Ok(path.to_owned());
    }
    Err(Error::Invalid(format!("invalid cgroup parent {path:?}: use a path such as /limits/web")))
}

/// A limit per process; negative values mean no limit.
pub fn ulimit(limit: &v1::Ulimit) -> Ulimit {
    let bound = |value: i64| u64::try_from(value).unwrap_or(u64::MAX);
    Ulimit { name: limit.name.clone(), soft: bound(limit.soft), hard: bound(limit.hard) }
}

/// Refuses log drivers and options that have no effect.
///
/// # Errors
/// The first unsupported driver or option.
pub(crate) fn check_log(driver: Option<&v1::Driver>) -> Result<()> {
    let Some(driver) = driver else { return Ok(()) };
    let names = skep_common::log_driver::NAMES;
    if !driver.name.is_empty() && !names.contains(&driver.name.as_str()) {
        let name = &driver.name;
        return Err(Error::Invalid(format!("unknown log driver {name:?}: use one of {}", names.join(", "))));
    }
    if driver.name == "gelf" && !driver.options.contains_key("gelf-address") {
        return Err(Error::Invalid("failed to initialize logging driver: gelf-address is a required parameter".into()));
    }
    for (name, value) in &driver.options {
        let valid = match name.as_str() {
            "max-size" => value == "-1" || units::size(value).is_some_and(|size| size > 0),
            "max-file" => value.parse::<u32>().is_ok_and(|files| files > 0),
            "mode" => ["blocking", "non-blocking"].contains(&value.as_str()),
            "compress" | "labels" | "labels-regex" | "env" | "env-regex" | "tag" => true,
            "max-buffer-size" if driver.options.get("mode").is_none_or(|mode| mode != "non-blocking") => {
                return Err(Error::Invalid("the log option max-buffer-size needs mode=non-blocking".into()));
            }
            "max-buffer-size" => units::size(value).is_some(),
            _ => match skep_common::log_driver::is_valid(&driver.name, name, value) {
                Some(valid) => valid,
                None => return Err(Error::Invalid(format!("unknown log opt '{name}' for {} log driver", driver.name))),
            },
        };
        if !valid {
            return Err(Error::Invalid(format!("failed to initialize logging driver: invalid {name}: {value:?}")));
        }
    }
    Ok(())
}

/// `max-size` and `max-file` of a log driver, as users write them.
pub fn log_options(driver: Option<&v1::Driver>) -> LogOptions {
    let mut options = LogOptions::default();
    let Some(driver) = driver else { return options };
    options.discard = driver.name == "none";
    if let Some(size) = driver.options.get("max-size").and_then(|text| units::size(text)) {
        options.max_size = size.max(4096);
    }
    if let Some(files) = driver.options.get("max-file").and_then(|text| text.parse().ok()) {
        options.max_files = files;
    }
    options
}

/// Which system calls a container may make.
pub fn seccomp(spec: &v1::ContainerSpec) -> Seccomp {
    match &spec.privileges {
        Some(privileges) if privileges.seccomp_unconfined => Seccomp::Unconfined,
        Some(privileges) if !privileges.seccomp_profile.is_empty() => {
            Seccomp::Profile(privileges.seccomp_profile.clone())
        }
        _ => Seccomp::Default,
    }
}

/// The inputs of [`of_container`], besides the container's record.
pub(crate) struct SpecInputs<'a> {
    pub(crate) image: &'a skep_image::Image,
    /// Directories of the image's layers, the base first.
    pub(crate) layers: Vec<PathBuf>,
    pub(crate) dns: &'a NodeDns,
    /// The container that provides the host names: this container, or the container whose network it shares.
    pub(crate) named: &'a v1::LocalContainer,
    /// The node's address, as the container reaches it.
    pub(crate) gateway: String,
    /// With the node's own network: its `/etc/resolv.conf`.
    pub(crate) host_resolver: Option<String>,
    pub(crate) mounts: Vec<Mount>,
    /// The images that are mounted in it.
    pub(crate) trees: Vec<Tree>,
    /// The namespaces that the container shares.
    pub(crate) namespaces: Namespaces,
    /// The server of its log driver.
    pub(crate) log_server: Option<Address>,
}

/// The addresses of a container on a network.
fn own_addresses(at: &v1::LocalAttachment) -> Vec<String> {
    let without_prefix = |address: &String| address.split('/').next().unwrap_or_default().to_owned();
    if at.shown.is_empty() { vec![at.address.clone()] } else { at.shown.iter().map(without_prefix).collect() }
}

/// Rows and columns of a container's terminal.
fn terminal_size(record: &v1::LocalContainer) -> Option<(u16, u16)> {
    let size = (u16::try_from(record.terminal_rows).ok()?, u16::try_from(record.terminal_columns).ok()?);
    Some(size).filter(|size| *size != (0, 0))
}

/// The health check of an image, as a specification has it.
fn health_config(image: &Healthcheck) -> v1::HealthConfig {
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    v1::HealthConfig {
        test: image.test.clone(),
        interval_ns: number(image.interval),
        timeout_ns: number(image.timeout),
        retries: number(image.retries),
        start_period_ns: number(image.start_period),
        start_interval_ns: number(image.start_interval),
    }
}

/// Builds the runtime's specification of a container.
pub(crate) fn of_container(record: &v1::LocalContainer, given: SpecInputs<'_>) -> Result<skep_runtime::ContainerSpec> {
    let wanted = record.spec.clone().unwrap_or_default();
    let process = process(&wanted, &given.image.config)?;
    let named = given.named.spec.clone().unwrap_or_default();
    let hostname = hostname(if wanted.hostname.is_empty() { given.named } else { record });
    let own =
        given.named.networks.iter().find(|network| !network.address.is_empty()).map(own_addresses).unwrap_or_default();
    // The first name is the fully qualified name.
    let domain = Some(&named.domainname).filter(|domain| !domain.is_empty());
    let short = hostname.split_once('.').map(|(short, _)| short.to_owned());
    let names = domain.map(|domain| format!("{hostname}.{domain}")).into_iter().chain([hostname.clone()]);
    let names: Vec<_> = names.chain(short).collect();
    let own: Vec<_> = own.into_iter().map(|address| (address, names.clone())).collect();
    let labels = given.image.config.inherited_labels().chain(wanted.labels.clone());
    let of_image = given.image.config.healthcheck.as_ref().map(health_config).unwrap_or_default();
    let check = Check::of(&wanted.healthcheck.clone().unwrap_or_default(), &of_image);
    let check = check.and_then(|check| Some((HEALTH_LABEL.to_owned(), serde_json::to_string(&check).ok()?)));
    let own_labels = [(IMAGE_LABEL.to_owned(), given.image.id.clone())].into_iter().chain(check);
    let labels: BTreeMap<_, _> = labels.chain(own_labels).collect();
    Ok(skep_runtime::ContainerSpec {
        id: record.id.clone(),
        process,
        streams: Streams {
            tty: wanted.tty,
            terminal_size: terminal_size(record),
            open_stdin: wanted.open_stdin,
            stdin_once: wanted.stdin_once,
        },
        names: Names {
            hostname,
            domainname: wanted.domainname.clone(),
            base_hosts: String::new(),
            hosts: hosts(&named, &given.gateway).chain(own).collect(),
            resolv_conf: given.host_resolver.unwrap_or_else(|| resolv_conf(&named, given.dns)),
        },
        namespaces: given.namespaces,
        filesystem: FileSystem {
            layers: given.layers,
            mounts: given.mounts,
            trees: given.trees,
            files: Vec::new(),
            read_only: wanted.read_only,
            keep_hostname_file: false,
            shm_size: match NamespaceMode::of(&wanted.ipc_mode) {
                NamespaceMode::WithoutShm => Some(0),
                _ => u64::try_from(wanted.shm_size_bytes).ok().filter(|size| *size > 0),
            },
        },
        security: security(record, &wanted),
        resources: Resources {
            cgroup_parent: cgroup_parent(&wanted.cgroup_parent)?,
            service: wanted.labels.get(SERVICE_LABEL).cloned().unwrap_or_default(),
            ..resources(&record.resources.unwrap_or_default(), &wanted.fine_limits.clone().unwrap_or_default())?
        },
        hooks: Vec::new(),
        labels: labels.into_iter().collect(),
        log: LogOptions {
            forward: given
                .log_server
                .and_then(|address| log_driver::of_container(record, &wanted, &given.image.id, address)),
            ..log_options(record.log_driver.as_ref())
        },
    })
}

fn security(record: &v1::LocalContainer, wanted: &v1::ContainerSpec) -> Security {
    let device = |device: &v1::Device| Device {
        source: PathBuf::from(&device.source),
        target: PathBuf::from(if device.target.is_empty() { &device.source } else { &device.target }),
        access: if device.access.is_empty() { "rwm".to_owned() } else { device.access.clone() },
    };
    Security {
        privileged: wanted.privileged,
        no_new_privileges: wanted.privileges.as_ref().is_some_and(|privileges| privileges.no_new_privileges),
        show_system_paths: wanted.show_system_paths,
        masked_paths: record.masked_paths.iter().map(PathBuf::from).collect(),
        read_only_paths: record.read_only_paths.iter().map(PathBuf::from).collect(),
        cap_add: wanted.capability_add.clone(),
        cap_drop: wanted.capability_drop.clone(),
        seccomp: seccomp(wanted),
        fence: None,
        apparmor: wanted.privileges.as_ref().map(|privileges| privileges.apparmor.clone()).unwrap_or_default(),
        selinux: wanted.privileges.as_ref().map(|privileges| privileges.selinux.clone()).unwrap_or_default(),
        sysctls: wanted.sysctls.clone().into_iter().collect(),
        devices: wanted.devices.iter().map(device).collect(),
        device_rules: wanted.device_rules.clone(),
    }
}

/// The value of a label in the runtime's record.
pub(crate) fn label<'a>(labels: &'a [(String, String)], name: &str) -> Option<&'a str> {
    labels.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
}

/// How long the process may take to end after the stop signal.
pub(crate) fn grace(record: &v1::LocalContainer) -> Duration {
    let own = record.spec.as_ref().and_then(|spec| spec.stop_grace_period_ns);
    // A negative time means no limit.
    own.map_or(DEFAULT_GRACE, |ns| u64::try_from(ns).map_or(Duration::MAX, Duration::from_nanos))
}

#[cfg(test)]
mod tests;
