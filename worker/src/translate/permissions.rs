//! Applies the settings of a service's containers, and checks that the node allows those that give permissions over it.
//! Pure.
//!
//! Only the node's own settings can allow permissions over the node, never an image.

use skep_common::labels::{self, ContainerSettings, CpuSet, InvalidLabel, Namespace, Permission, Size};
use skep_proto::v1::{ContainerSpec, Device};

/// Why a container can't get its settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("this node does not allow services {label}: add {:?} to its setting allow-services", .permission.name())]
    NotAllowed { label: &'static str, permission: Permission },
    #[error("label {0}")]
    Invalid(#[from] InvalidLabel),
}

/// Sets the fields of a container that its service gives as labels.
pub(crate) fn apply(spec: &mut ContainerSpec, allowed: &[Permission]) -> Result<(), Error> {
    let settings = ContainerSettings::parse(&spec.labels)?;
    if let Some((permission, label)) = settings.permissions().find(|(permission, _)| !allowed.contains(permission)) {
        return Err(Error::NotAllowed { label, permission });
    }
    let ContainerSettings { privileged, devices, pid, ipc, shm_size, cpuset_cpus, cpu_shares } = settings;
    if let Some(devices) = devices {
        let device = |labels::Device { source, target, access }| Device { source, target, access };
        spec.devices = devices.into_iter().map(device).collect();
    }
    for (namespace, mode) in [(ipc, &mut spec.ipc_mode), (pid, &mut spec.pid_mode)] {
        if namespace == Some(Namespace::Host) {
            *mode = Namespace::Host.to_string();
        }
    }
    spec.privileged |= privileged;
    if let Some(Size(bytes)) = shm_size {
        spec.shm_size_bytes = bytes;
    }
    if let Some(CpuSet(cpus)) = cpuset_cpus {
        spec.fine_limits.get_or_insert_default().cpuset_cpus = cpus;
    }
    if let Some(shares) = cpu_shares {
        spec.fine_limits.get_or_insert_default().cpu_shares = shares;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(label: &str, value: &str, allowed: &[Permission]) -> Result<ContainerSpec, Error> {
        let labels = [(label.to_owned(), value.to_owned())].into();
        let mut spec = ContainerSpec { labels, ..ContainerSpec::default() };
        apply(&mut spec, allowed).map(|()| ContainerSpec { labels: Default::default(), ..spec })
    }

    #[test]
    fn permissions_must_be_allowed() {
        let spec = ContainerSpec::default;
        let fuse = Device { source: "/dev/fuse".into(), ..Device::default() };
        for (label, value, right, expected) in [
            ("skep.privileged", "true", Permission::Privileged, ContainerSpec { privileged: true, ..spec() }),
            ("skep.devices", "/dev/fuse", Permission::Devices, ContainerSpec { devices: vec![fuse], ..spec() }),
            ("skep.pid", "host", Permission::Namespaces, ContainerSpec { pid_mode: "host".into(), ..spec() }),
        ] {
            assert_eq!(applied(label, value, &[right]), Ok(expected), "{label}");
            let refused = applied(label, value, &[]).map_err(|error| error.to_string());
            assert!(refused.is_err_and(|why| why.contains("allow-services") && why.contains(label)), "{label}");
        }
        assert_eq!(applied("skep.shm-size", "1m", &[]), Ok(ContainerSpec { shm_size_bytes: 1 << 20, ..spec() }));
        for (label, value) in [("skep.devices", "fuse"), ("skep.shm-size", "big"), ("skep.privileged", "yes")] {
            assert!(applied(label, value, &Permission::ALL.map(|(_, right)| right)).is_err(), "{label}={value}");
        }
        assert_eq!(applied("tier", "front", &[]), Ok(spec()));
    }
}
