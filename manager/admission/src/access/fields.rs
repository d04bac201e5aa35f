//! The allow-list of fields and labels: those that give nothing of the node to a container.
//!
//! Each message is taken apart without `..`, so a new field does not compile until it is classified here. A new label
//! is refused until it is listed. What a field refers to is checked in [`super::claims`] and [`super::images`].

use std::fmt::Display;

use skep_common::labels::{self, Labels, ServiceSettings};
use skep_common::reach::is_node_only;
use skep_domain::defaults::MAX_PREFERENCES;
use skep_proto::v1::{
    ContainerSpec, DnsConfig, Driver, EndpointSpec, Ipam, Mount, MountType, NetworkAttachmentConfig, NetworkSpec,
    Placement, PortConfig, Privileges, ResourceRequirements, ServiceSpec, TaskSpec, VolumeOptions,
};
use skep_proto::{HOST_NETWORK, STACK_LABEL, network};

use super::denial::Denial;

const LABELS: &[&str] = &[
    labels::SCHEDULE.name,
    labels::TIME_ZONE.name,
    labels::OVERLAP.name,
    labels::MISSED.name,
    labels::RUN_TIMEOUT.name,
    labels::REBALANCE.name,
    labels::REPLICAS.name,
    labels::SCALE_ON.name,
    labels::UPDATE.name,
    labels::NO_VERIFY.name,
    labels::IMAGE_FOLLOW.name,
    labels::READINESS_TIMEOUT.name,
    labels::ALLOW_CALLERS.name,
    labels::DENY_CALLERS.name,
    labels::GROUPS.name,
    labels::ALLOW_FROM.name,
    labels::ALLOW_ON.name,
    labels::HTTP.name,
    labels::HTTP_PORT.name,
    labels::HTTP_REDIRECT.name,
    labels::HTTP_STRIP_PREFIX.name,
    labels::HTTP_TLS.name,
    labels::HTTP_CERTIFICATE.name,
    labels::HTTP_TASK_TLS.name,
    labels::HTTP_H2C.name,
    labels::HTTP_READY.name,
    labels::HTTP_REPLAY.name,
    labels::HTTP_HOLD_TIMEOUT.name,
    labels::HTTP_STICKY.name,
    labels::HTTP_COMPRESS.name,
    labels::HTTP_MAX_BODY.name,
    labels::HTTP_BASIC_AUTH.name,
    labels::HTTP_FORWARD_AUTH.name,
    labels::HTTP_FORWARD_AUTH_HEADERS.name,
    labels::HTTP_DRAIN_TIMEOUT.name,
    labels::SOCKET.name,
    labels::SOCKET_STACKS.name,
    labels::SHM_SIZE.name,
    labels::CPUSET_CPUS.name,
    labels::VOLUME_SHARED.name,
    labels::VOLUME_STANDBY.name,
    labels::VOLUME_STANDBY_MAX_LAG.name,
    labels::VOLUME_SIZE.name,
    // These commands run only in a container whose mount has them. That does not hold for `after`, which outlives it.
    labels::BACKUP_ARCHIVE.name,
    labels::BACKUP_DUMP.name,
    labels::BACKUP_CONTAINER.name,
    labels::BACKUP_EXCLUDE.name,
];
/// Not `rtprio` and `nice`, with which a process takes precedence over the daemon.
const ULIMITS: [&str; 9] = ["as", "core", "cpu", "data", "fsize", "memlock", "nofile", "nproc", "stack"];
/// The other drivers connect to an address from the node.
const LOG_DRIVERS: [&str; 4] = ["", "json-file", "local", "none"];
/// Not `env`, which shows variables to those who read logs.
const LOG_OPTIONS: [&str; 7] = ["compress", "labels", "max-buffer-size", "max-file", "max-size", "mode", "tag"];
const TMPFS_OPTIONS: [&str; 10] = ["exec", "gid", "mode", "nodev", "noexec", "nosuid", "ro", "rw", "size", "uid"];

/// Refuses `what` unless `is_allowed`.
fn allow(is_allowed: bool, what: impl Display) -> Result<(), Denial> {
    if is_allowed {
        Ok(())
    } else {
        Err(Denial::reserved(what, "leave it out, or let an administrator deploy it in another stack"))
    }
}

/// Limits the lists that managers or nodes process for each node, service or name. The quota of bytes counts them only
/// once, and the planner and the resolver have no budget.
pub(super) fn lengths(spec: &ServiceSpec) -> Result<(), Denial> {
    let (task, groups) = (spec.task(), ServiceSettings::read(&spec.annotations().labels).groups);
    let Placement { constraints, spread, platforms, max_replicas: _ } = task.placement();
    let lists = [
        ("mounts", task.container().mounts.len(), 64),
        ("aliases", task.networks.iter().map(|network| network.aliases.len()).sum(), 64),
        ("groups", groups.len(), 64),
        ("constraints", constraints.len(), 64),
        ("platforms", platforms.len(), 64),
        ("generic resources", task.generic_resources.len(), 64),
        ("placement preferences", spread.len(), MAX_PREFERENCES),
    ];
    match lists.into_iter().find(|(_, length, most)| length > most) {
        Some((items, _, most)) => {
            Err(Denial::reserved(format_args!("a service with more than {most} {items}"), "use fewer"))
        }
        None => Ok(()),
    }
}

/// Checks a service of a stack.
pub(super) fn service(spec: &ServiceSpec, stack: &str) -> Result<(), Denial> {
    let ServiceSpec { annotations: _, task: _, mode: _, update: _, rollback: _, endpoint: _, inert_fields: _ } = spec;
    let EndpointSpec { mode: _, ports } = spec.endpoint();
    for port in ports {
        let PortConfig {
            name: _,
            protocol: _,
            target_port: _,
            published_port: _,
            mode: _,
            sources: _,
            host_ips: _,
            host_address,
            last_port,
        } = port;
        allow(host_address.is_empty() && *last_port == 0, "a range of ports")?;
    }
    known_labels(&spec.annotations().labels, stack)?;
    task(spec.task(), stack)
}

/// Checks what the containers of a service get.
pub(super) fn task(spec: &TaskSpec, stack: &str) -> Result<(), Denial> {
    let TaskSpec {
        container: _,
        restart: _,
        placement: _,
        force_update: _,
        generic_resources: _,
        on_bridge,
        resources,
        networks,
        log_driver,
        attached_container_id,
        one_off: _,
    } = spec;
    let ResourceRequirements { limits: _, reservations: _, pids_limit: _, memory_swap_bytes: _ } =
        resources.unwrap_or_default();
    allow(attached_container_id.is_empty(), "the attachment of a container")?;
    // The containers on it reach each other.
    allow(!on_bridge, "the network bridge")?;
    for NetworkAttachmentConfig { target, aliases: _, driver_options, address, ipv6_address } in networks {
        allow(target != "host" && target != HOST_NETWORK, "the network host")?;
        allow(driver_options.is_empty(), "a driver option for a network")?;
        allow(address.is_empty() && ipv6_address.is_empty(), "a fixed address")?;
    }
    if let Some(Driver { name, options }) = log_driver {
        allow(LOG_DRIVERS.contains(&name.as_str()), format_args!("the log driver {name}"))?;
        options
            .keys()
            .try_for_each(|name| allow(LOG_OPTIONS.contains(&name.as_str()), format_args!("the log option {name}")))?;
    }
    container(spec.container(), stack)
}

fn container(spec: &ContainerSpec, stack: &str) -> Result<(), Denial> {
    #[rustfmt::skip]
    let ContainerSpec {
        // These have an effect in the container only.
        command: _, args: _, env: _, dir: _, user: _, groups: _, tty: _, open_stdin: _, stdin_once: _, read_only: _,
        stop_signal: _, stop_grace_period_ns: _, hosts: _, init: _, capability_drop: _, healthcheck: _, isolation: _,
        domainname: _, shm_size_bytes: _,
        // These refer to other objects.
        image: _, image_digest: _, registry_auth: _, hostname: _, secrets: _, configs: _,
        // These are checked below.
        labels, mounts, dns, capability_add, sysctls, ulimits, oom_score_adj, privileges, privileged, devices,
        device_rules, pid_mode, ipc_mode, uts_mode, userns_mode, host_cgroup_namespace, show_system_paths, fine_limits,
        cgroup_parent,
    } = spec;
    allow(capability_add.is_empty(), format_args!("the capability {}", capability_add.join(", ")))?;
    allow(sysctls.is_empty(), "a sysctl")?;
    allow(*oom_score_adj >= 0, "a negative OOM score")?;
    allow(!privileged && !show_system_paths, "a privileged container")?;
    allow(devices.is_empty() && device_rules.is_empty(), "a device")?;
    allow(
        [pid_mode, ipc_mode, uts_mode, userns_mode].iter().all(|mode| mode.is_empty()) && !host_cgroup_namespace,
        "a shared namespace",
    )?;
    allow(fine_limits.is_none() && cgroup_parent.is_empty(), "a setting of the control group")?;
    if let Some(Privileges { no_new_privileges: _, seccomp_unconfined, seccomp_profile, apparmor, selinux }) =
        privileges
    {
        allow(!seccomp_unconfined && seccomp_profile.is_empty(), "another seccomp profile")?;
        allow(apparmor.is_empty() && selinux.is_empty(), "another AppArmor or SELinux profile")?;
    }
    if let Some(DnsConfig { nameservers, search: _, options: _ }) = dns {
        nameservers.iter().try_for_each(|server| {
            allow(!server.parse().is_ok_and(is_node_only), format_args!("the DNS server {server}"))
        })?;
    }
    ulimits.iter().try_for_each(|limit| {
        allow(ULIMITS.contains(&limit.name.as_str()), format_args!("the ulimit {}", limit.name))
    })?;
    known_labels(labels, stack)?;
    mounts.iter().try_for_each(|requested| mount(requested, stack))
}

fn mount(mount: &Mount, stack: &str) -> Result<(), Denial> {
    #[rustfmt::skip]
    let Mount {
        r#type: _, target: _, read_only: _, tmpfs_size_bytes: _, tmpfs_mode: _, tmpfs_exec: _, image_subpath: _,
        image_digest: _, source, propagation, create_source, volume, relabel, tmpfs_options, image_id,
    } = mount;
    match mount.r#type() {
        MountType::Bind => {
            return Err(Denial::reserved(
                format_args!("the bind mount of {source}"),
                "use a volume or a config; for the API, use the label skep.socket",
            ));
        }
        MountType::Volume | MountType::Tmpfs | MountType::Image => {}
    }
    allow(
        propagation.is_empty() && !create_source && relabel.is_empty() && image_id.is_empty(),
        "an option of a bind mount",
    )?;
    for option in tmpfs_options {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        allow(
            TMPFS_OPTIONS.contains(&name) && value.chars().all(char::is_alphanumeric),
            format_args!("the tmpfs option {option}"),
        )?;
    }
    let Some(VolumeOptions { no_copy: _, subpath: _, only_of_stack: _, labels, driver }) = volume else {
        return Ok(());
    };
    if let Some(Driver { name, options }) = driver {
        allow(["", "local"].contains(&name.as_str()) && options.is_empty(), "a driver or driver option for a volume")?;
    }
    known_labels(labels, stack)
}

/// Checks a new network.
pub(super) fn network(spec: &NetworkSpec, stack: &str) -> Result<(), Denial> {
    let NetworkSpec {
        annotations: _,
        driver: _,
        ipam: _,
        internal: _,
        attachable: _,
        ipv6: _,
        ipv6_only: _,
        ingress,
        config_from,
    } = spec;
    allow(!ingress, "an ingress network")?;
    let Driver { name, options } = spec.driver();
    allow(
        ["", "overlay"].contains(&name.as_str()) && config_from.is_empty(),
        format_args!("a network with the driver {name}"),
    )?;
    for name in options.keys() {
        allow([network::ENCRYPTED, network::MTU].contains(&name.as_str()), format_args!("the network option {name}"))?;
    }
    // A subnet could use up the pool, or keep the machines in it from joining.
    let Ipam { driver: _, options, configs } = spec.ipam();
    allow(options.is_empty() && configs.is_empty(), "a network with a chosen subnet")?;
    known_labels(&spec.annotations().labels, stack)
}

fn known_labels(given: &Labels, stack: &str) -> Result<(), Denial> {
    given.iter().try_for_each(|(name, value)| {
        let is_allowed = match labels::ALL.iter().find(|definition| definition.matches(name)) {
            Some(definition) => LABELS.contains(&definition.name),
            None if name == STACK_LABEL => value == stack,
            // Validation refuses unknown names with `skep.`, and suggests the right one.
            None => !name.starts_with("com.docker.swarm."),
        };
        allow(is_allowed, format_args!("the label {name}"))
    })
}
