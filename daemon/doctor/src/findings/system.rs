//! Findings about kernel, control groups, clock, disk and memory.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{finding, or_ok, size};
use crate::Severity::{Error, Note, Warning};
use crate::{CgroupVersion, Clock, Disk, Feature, Finding, Kernel, Memory, Severity};

/// Below this, the managers' log and the node's own state can soon no longer be written.
const DISK_FULL: u64 = 256 << 20;
/// Below this, there is no space for many images.
const DISK_LOW: u64 = 2 << 30;
/// The daemon needs about 20 MiB, and containers need the rest.
const MEMORY_SMALL: u64 = 400 << 20;
const MEMORY_LOW: u64 = 64 << 20;

/// A clock may differ by this much from the time of a file.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);
/// Certificates are valid from an hour before their creation.
const CLOCK_ERROR: Duration = Duration::from_secs(3600);

const INSTALL_KERNEL: &str = "Install the distribution's standard kernel with its modules, and restart the machine.";

/// The name of a feature, the severity and effect of its absence, and advice.
fn feature(feature: Feature) -> (&'static str, Severity, &'static str, &'static str) {
    let needed = |name| (name, Error, "Skep needs it", INSTALL_KERNEL);
    match feature {
        Feature::Namespaces => needed("network namespaces"),
        Feature::Seccomp => needed("filters for system calls (seccomp)"),
        Feature::Bridge => needed("bridges"),
        Feature::Veth => needed("veth links"),
        Feature::Vxlan => needed("VXLAN"),
        Feature::Nftables => needed("nftables"),
        Feature::Nat => needed("address translation with nftables"),
        Feature::ConnectionTracking => needed("connection tracking with nftables"),
        Feature::Numgen => needed("load balancing with nftables (numgen)"),
        Feature::Ingress => needed("ingress hook of nftables"),
        Feature::BridgeFilter => needed("nftables for bridges"),
        Feature::Egress => {
            let advice = "Install Linux 5.16 or newer, with CONFIG_NETFILTER_EGRESS.";
            ("egress hook of nftables", Error, "Skep needs it", advice)
        }
        Feature::WireGuard => ("WireGuard", Note, "encrypted networks use a slower program instead", ""),
        Feature::Tun => (
            "TUN devices",
            Warning,
            "encrypted networks can't be used, so a swarm needs the plain data path",
            "Load the module: modprobe tun",
        ),
    }
}

pub(super) fn kernel(kernel: &Kernel) -> Vec<Finding> {
    let release = &kernel.release;
    let Some(missing) = &kernel.missing else { return Vec::new() };
    let problems = missing.iter().map(|(missing, error)| {
        let (name, severity, effect, advice) = feature(*missing);
        finding("kernel", severity, format!("Linux {release} has no {name} ({error}): {effect}"), advice)
    });
    or_ok("kernel", problems.collect(), format!("Linux {release} has all features that Skep uses"))
}

pub(super) fn cgroups(found: Option<&(CgroupVersion, BTreeSet<String>)>) -> Vec<Finding> {
    let Some((version, controllers)) = found else {
        let advice = "Mount them: mount -t cgroup2 cgroup2 /sys/fs/cgroup";
        return vec![finding("cgroups", Error, "no control groups are mounted at /sys/fs/cgroup", advice)];
    };
    let missing = ["cpu", "memory", "pids"].into_iter().filter(|name| !controllers.contains(*name));
    let problem = |name: &str| {
        let advice = match name {
            "memory" => "Add cgroup_enable=memory to the kernel's command line, and restart the machine.",
            _ => "Enable the controller in the kernel's configuration or command line.",
        };
        finding("cgroups", Warning, format!("the controller {name} is missing: its limits have no effect"), advice)
    };
    let version = if *version == CgroupVersion::V1 { 1 } else { 2 };
    let ok = format!("version {version}, with the controllers cpu, memory and pids");
    or_ok("cgroups", missing.map(problem).collect(), ok)
}

pub(super) fn clock(clock: &Clock) -> Vec<Finding> {
    let mut problems = Vec::new();
    let behind = clock.newest_file.and_then(|newest| newest.duration_since(clock.now).ok()).unwrap_or_default();
    if behind > CLOCK_TOLERANCE {
        let severity = if behind > CLOCK_ERROR { Error } else { Warning };
        let message = format!(
            "the clock is {} minutes behind the last change of Skep's files: certificates may not be valid yet",
            behind.as_secs() / 60
        );
        problems.push(finding("clock", severity, message, "Set the clock, and synchronise it with a time server."));
    }
    if clock.is_synchronized == Some(false) {
        let message =
            "the clock is not synchronized with NTP: nodes whose clocks differ refuse each other's certificates";
        let advice = "Install a client for time servers: apt-get install chrony, or timedatectl set-ntp true";
        problems.push(finding("clock", Warning, message, advice));
    }
    or_ok("clock", problems, "synchronised")
}

pub(super) fn disk(disk: &Disk) -> Vec<Finding> {
    let (directory, free) = (disk.directory.display(), size(disk.free));
    let mut problems = Vec::new();
    if let Some(error) = &disk.overlay_error {
        let message = format!("{directory} is on a file system ({}) that can't hold containers ({error})", disk.kind);
        let advice = "Set data-dir to a directory on ext4, or on XFS with ftype=1.";
        problems.push(finding("disk", Error, message, advice));
    }
    let advice = "Free some space: skep system prune; or set data-dir to a larger file system.";
    if disk.free < DISK_FULL {
        problems.push(finding("disk", Error, format!("{directory} has only {free} of free space"), advice));
    } else if disk.free < DISK_LOW {
        problems.push(finding("disk", Warning, format!("{directory} has only {free} of free space"), advice));
    }
    let (free_inodes, inodes) = disk.inodes;
    if inodes > 0 && free_inodes < inodes / 50 {
        problems.push(finding("disk", Warning, format!("{directory} has only {free_inodes} free inodes"), advice));
    }
    or_ok("disk", problems, format!("{directory} has {free} of free space ({})", disk.kind))
}

pub(super) fn memory(memory: Memory) -> Vec<Finding> {
    let (total, available) = (size(memory.total), size(memory.available));
    let mut problems = Vec::new();
    if memory.total > 0 && memory.total < MEMORY_SMALL {
        let message = format!("the machine has only {total} of memory: enough for a worker with small containers");
        problems.push(finding("memory", Warning, message, "Use it as a worker, and set limits for containers."));
    } else if memory.total > 0 && memory.available < MEMORY_LOW {
        let message = format!("only {available} of {total} of memory is available");
        problems.push(finding("memory", Warning, message, "End programs that are not needed, or add memory."));
    }
    or_ok("memory", problems, format!("{available} of {total} are available"))
}
