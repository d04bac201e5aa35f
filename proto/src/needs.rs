//! What a container needs from its node. The node checks it before it accepts a task, and managers before they accept a
//! deployment.

use std::path::Path;

use skep_common::labels::{ContainerSettings, CpuSet, Permission};
use skep_common::units;

use crate::v1::{ContainerSpec, Mount, MountType, NodeDescription};

/// A path that has to exist on the node of a container.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{used_as} {path}")]
pub struct RequiredPath {
    /// Why the container needs it.
    pub used_as: PathUse,
    /// The absolute path.
    pub path: String,
}

/// Why a container needs a path of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum PathUse {
    /// It is the source of a bind mount.
    #[display("bind source path")]
    BindSource,
    /// It is a device.
    #[display("device")]
    Device,
    /// It stands for the last CPU of the container's `cpuset`.
    #[display("CPU")]
    Cpu,
}

impl ContainerSpec {
    /// The paths that a node must have for a service's container. Sources with placeholders are left out.
    pub fn required_paths(&self) -> Vec<RequiredPath> {
        let is_required = |mount: &&Mount| {
            mount.r#type() == MountType::Bind
                && !mount.source.contains("{{")
                && !self.mounts.iter().any(|other| other.creates(&mount.source))
        };
        let sources = self.mounts.iter().filter(is_required).map(|mount| (PathUse::BindSource, mount.source.clone()));
        let settings = ContainerSettings::parse(&self.labels).ok();
        let (devices, cpuset) = settings.map(|settings| (settings.devices, settings.cpuset_cpus)).unwrap_or_default();
        // The others are names of CDI devices.
        let devices = devices.into_iter().flatten().filter(|device| device.source.starts_with('/'));
        let last = cpuset.and_then(|CpuSet(text)| units::cpu_set(&text)?.iter().map(|range| *range.end()).max());
        sources
            .chain(devices.map(|device| (PathUse::Device, device.source)))
            .chain(last.map(|number| (PathUse::Cpu, format!("/sys/devices/system/cpu/cpu{number}"))))
            .map(|(used_as, path)| RequiredPath { used_as, path })
            .collect()
    }

    /// The permissions that a node must allow for a service's container.
    pub fn required_permissions(&self) -> Vec<Permission> {
        let settings = ContainerSettings::parse(&self.labels).ok();
        settings.iter().flat_map(ContainerSettings::permissions).map(|(permission, _)| permission).collect()
    }
}

impl Mount {
    /// Whether a path exists on a node that has prepared this mount.
    pub fn creates(&self, path: &str) -> bool {
        self.r#type() == MountType::Bind && self.create_source && Path::new(&self.source).starts_with(path)
    }
}

impl NodeDescription {
    /// Whether the node is known to refuse a permission to services.
    pub fn forbids(&self, permission: Permission) -> bool {
        self.allowed.as_ref().is_some_and(|allowed| allowed.names.iter().all(|name| name != permission.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_the_node_creates_or_expands_are_not_required() {
        let bind = |source: &str, create_source| Mount {
            r#type: MountType::Bind.into(),
            source: source.into(),
            create_source,
            ..Mount::default()
        };
        let labels = [("skep.devices", "/dev/fuse:/dev/x,nvidia.com/gpu=all"), ("skep.cpuset-cpus", "2-5,0")];
        let spec = ContainerSpec {
            mounts: vec![bind("/a/b", true), bind("/a", false), bind("/c", false), bind("/{{.Task.Slot}}", false)],
            labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            ..ContainerSpec::default()
        };
        let paths: Vec<String> = spec.required_paths().iter().map(ToString::to_string).collect();
        assert_eq!(paths, ["bind source path /c", "device /dev/fuse", "CPU /sys/devices/system/cpu/cpu5"]);
        assert_eq!(spec.required_permissions(), [Permission::Devices]);
    }
}
