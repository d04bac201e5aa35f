//! The typed settings that the labels of a service and of its containers stand for.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::{
    Autoscaling, CPU_SHARES, CPUSET_CPUS, Callers, CpuSet, DEVICES, Device, GROUPS, HttpProbe, HttpSettings,
    IMAGE_FOLLOW, IPC, InvalidLabel, Labels, Namespace, PID, PRIVILEGED, READINESS_TIMEOUT, REBALANCE, Rebalance,
    SHM_SIZE, Schedule, Size, UPDATE,
};

/// The settings of a service that managers apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceSettings {
    /// When the runs of a job start; `None`: it runs once for each specification.
    pub schedule: Option<Schedule>,
    /// When the tasks are spread over the nodes again.
    pub rebalance: Rebalance,
    /// How the number of replicas follows the load; `None`: it is fixed.
    pub autoscaling: Option<Autoscaling>,
    /// Whether an update begins with one task, and stops first where there is no room.
    pub has_automatic_updates: bool,
    /// After how long it gets a new image of its tag; `None`: it does not follow the tag.
    pub image_delay: Option<Duration>,
    /// The groups of callers that the service is in.
    pub groups: BTreeSet<String>,
    /// How routers treat its requests; `None`: they don't connect to it.
    pub http: Option<Arc<HttpSettings>>,
}

impl ServiceSettings {
    /// Reads the stored labels of a service.
    pub fn read(labels: &Labels) -> Self {
        Self {
            schedule: Schedule::read(labels),
            rebalance: REBALANCE.read(labels),
            autoscaling: Autoscaling::read(labels),
            has_automatic_updates: UPDATE.read(labels).is_some(),
            image_delay: IMAGE_FOLLOW.read(labels).map(|delay| delay.0),
            groups: GROUPS.read(labels).unwrap_or_default().0,
            http: HttpSettings::read(labels).map(Arc::new),
        }
    }
}

impl Default for ServiceSettings {
    fn default() -> Self {
        Self::read(&Labels::new())
    }
}

/// The settings of a service that the node of a task applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskSettings {
    /// The services that may connect to the task; `None`: all.
    pub callers: Option<Callers>,
    /// How long balancers wait for the task to accept connections; `None`: they don't wait.
    pub readiness_timeout: Option<Duration>,
    /// The request that the task has to answer in that time.
    pub http_probe: Option<HttpProbe>,
}

impl TaskSettings {
    /// Reads the stored labels of a service.
    pub fn read(labels: &Labels) -> Self {
        Self {
            callers: Callers::read(labels),
            readiness_timeout: READINESS_TIMEOUT.read(labels).0,
            http_probe: HttpProbe::read(labels),
        }
    }
}

/// The settings of a service's containers that `docker run` has and the specification of a service lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerSettings {
    /// Whether the container is privileged.
    pub privileged: bool,
    /// Devices of the node.
    pub devices: Option<Vec<Device>>,
    /// The PID namespace.
    pub pid: Option<Namespace>,
    /// The IPC namespace.
    pub ipc: Option<Namespace>,
    /// The size of `/dev/shm`.
    pub shm_size: Option<Size>,
    /// The CPUs that the container may use.
    pub cpuset_cpus: Option<CpuSet>,
    /// The weight for CPU time.
    pub cpu_shares: Option<u64>,
}

impl ContainerSettings {
    /// Parses the labels of a service's containers.
    ///
    /// # Errors
    /// A value is not valid. Managers of earlier versions store such values, and the container must not run without its
    /// limits.
    pub fn parse(labels: &Labels) -> Result<Self, InvalidLabel> {
        Ok(Self {
            privileged: PRIVILEGED.parse(labels)?,
            devices: DEVICES.parse(labels)?,
            pid: PID.parse(labels)?,
            ipc: IPC.parse(labels)?,
            shm_size: SHM_SIZE.parse(labels)?,
            cpuset_cpus: CPUSET_CPUS.parse(labels)?,
            cpu_shares: CPU_SHARES.parse(labels)?,
        })
    }

    /// The permissions that a node has to allow, each with the label that asks for it.
    pub fn permissions(&self) -> impl Iterator<Item = (Permission, &'static str)> + use<> {
        let all = [
            self.devices.is_some().then_some((Permission::Devices, DEVICES.name)),
            (self.ipc == Some(Namespace::Host)).then_some((Permission::Namespaces, IPC.name)),
            (self.pid == Some(Namespace::Host)).then_some((Permission::Namespaces, PID.name)),
            self.privileged.then_some((Permission::Privileged, PRIVILEGED.name)),
        ];
        all.into_iter().flatten()
    }
}

/// A permission that a node can allow to services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// Privileged containers.
    Privileged,
    /// Devices of the node.
    Devices,
    /// The PID and IPC namespaces of the node.
    Namespaces,
}

impl Permission {
    /// All permissions with their names in the settings.
    pub const ALL: [(&'static str, Permission); 3] = [
        ("privileged", Permission::Privileged),
        ("devices", Permission::Devices),
        ("namespaces", Permission::Namespaces),
    ];

    /// Its name in the setting `allow-services`.
    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(_, known)| *known == self).map_or("", |(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::{Overlap, labels};

    #[test]
    fn defaults_replace_invalid_stored_values() {
        let stored = labels(&[
            ("skep.schedule", "0 3 * * *"),
            ("skep.schedule.overlap", "queue"),
            ("skep.rebalance", "yes"),
            ("skep.groups", "a,b"),
            ("skep.readiness.timeout", "soon"),
            ("skep.unknown", "x"),
        ]);
        let settings = ServiceSettings::read(&stored);
        let schedule = settings.schedule.map(|schedule| (schedule.text, schedule.overlap));
        assert_eq!(schedule, Some(("0 3 * * * ".to_owned(), Overlap::Skip)));
        assert_eq!((settings.rebalance, settings.groups.len()), (Rebalance::Off, 2));
        assert_eq!(TaskSettings::read(&stored).readiness_timeout, Some(Duration::from_secs(10)));
    }
}
