//! Determines which volumes are on one node only, and which data only one container of a slot may use at a time.

use std::path::Path;

use skep_common::labels::{Failover, Labels, VOLUME_SHARED, VOLUME_SIZE, VOLUME_STANDBY};

use crate::v1::{
    ContainerSpec, DataVersion, LocalVolume, Mount, MountType, MovePhase, NodeVolumes, SnapshotSource, Volume,
    VolumeKind, VolumeMove,
};

/// The volume driver that each node has.
const LOCAL_DRIVER: &str = "local";
/// Directories of a node that contain sockets, devices and settings, but no data.
const SYSTEM: [&str; 7] = ["/run", "/var/run", "/dev", "/proc", "/sys", "/etc/localtime", "/etc/timezone"];
/// Network file systems.
const NETWORK: [&str; 4] = ["nfs", "nfs4", "cifs", "smb3"];
/// File systems that lose their content with the last container.
const IN_MEMORY: [&str; 2] = ["tmpfs", "ramfs"];

impl Volume {
    /// The name of the volume on its node, or the path of the directory.
    pub fn name(&self) -> &str {
        self.id.split_once(':').map_or(self.id.as_str(), |(_, name)| name)
    }

    /// The name of the only service that it is for. `None`: it is for all that mount its name.
    pub fn service(&self) -> Option<&str> {
        let (owner, _) = self.id.split_once(':')?;
        match self.kind() {
            VolumeKind::Slot => Some(owner.rsplit_once('.')?.0),
            VolumeKind::Named | VolumeKind::Directory | VolumeKind::Copy => Some(owner),
        }
    }

    /// How the names begin that a node gives to earlier copies of it. The time of the renaming follows.
    pub fn former_prefix(&self) -> String {
        format!("{:.200}-former-", self.name())
    }

    /// The standby copy that the mounts of its services ask for.
    pub fn wanted_failover(&self) -> Option<Failover> {
        VOLUME_STANDBY.read(&self.labels)
    }

    /// The size in its labels, in bytes. 0: it has none.
    pub fn reserved_bytes(&self) -> u64 {
        VOLUME_SIZE.read(&self.labels).map_or(0, |size| size.0.unsigned_abs())
    }

    /// Whether no task may start on the volume, because a move needs its files to stay unchanged, or a recovery is
    /// about to replace them.
    pub fn blocks_tasks(&self) -> bool {
        let blocks =
            |moving: &VolumeMove| moving.purpose() == MovePurpose::Recover || moving.phase() != MovePhase::Copying;
        self.moving.as_ref().is_some_and(blocks)
    }
}

/// Which copy a move makes the primary, and who has chosen it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MovePurpose {
    /// A new copy on another node.
    Move,
    /// A new copy on the same node: in a subvolume, or out of it.
    Convert,
    /// The standby copy, because the primary has a fault.
    Failover,
    /// A copy of the target that a user has chosen.
    Adopt,
    /// A backup or a copy of the target, as [`Volume::recovery`] says.
    Recover,
    /// A backup, in place of the data that its tasks use.
    Restore,
}

impl VolumeMove {
    /// The fields from which this follows are those that earlier versions read.
    pub fn purpose(&self) -> MovePurpose {
        if self.is_failover {
            MovePurpose::Failover
        } else if self.is_restore {
            MovePurpose::Restore
        } else if self.is_recovery {
            MovePurpose::Recover
        } else if self.adopt {
            MovePurpose::Adopt
        } else if self.source_node_id == self.target_node_id {
            MovePurpose::Convert
        } else {
            MovePurpose::Move
        }
    }
}

impl std::fmt::Debug for SnapshotSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { id, repository, .. } = self;
        f.debug_struct("SnapshotSource").field("id", id).field("repository", repository).finish_non_exhaustive()
    }
}

impl crate::v1::NodeFacts {
    /// Whether the node has told these managers which volumes it has.
    pub fn has_volume_report(&self) -> bool {
        self.volumes.as_ref().is_some_and(|report| !report.restored)
    }
}

impl NodeVolumes {
    /// The names of the copies that moves have left: on their source, or after a failure on their target.
    pub fn leftovers(&self) -> impl Iterator<Item = &String> {
        self.retained.keys().chain(&self.incomplete)
    }
}

impl DataVersion {
    /// Orders the data versions of one volume by age.
    pub fn position(self) -> (u64, u64) {
        (self.epoch, self.generation)
    }

    /// The half of the identity that clients may see. It tells volumes with the same name apart.
    pub fn lineage(self) -> u32 {
        (self.identity >> 32) as u32
    }

    /// A version of whose identity only the [lineage](Self::lineage) is known.
    pub fn of_lineage(lineage: u32, epoch: u64, generation: u64) -> Self {
        Self { identity: u64::from(lineage) << 32, epoch, generation }
    }

    /// Whether a copy with this data version has the data of `earlier`, or data that a user has chosen since.
    pub fn continues(self, earlier: Self) -> bool {
        self.epoch > earlier.epoch || self.identity == earlier.identity && self.position() >= earlier.position()
    }

    /// Whether tasks may start on a copy with this data version.
    pub fn satisfies(self, expected: Self) -> bool {
        expected.generation == 0 || self.continues(expected)
    }

    /// Whether a copy with this data version was chosen instead of one with the data version `other`.
    pub fn supersedes(self, other: Self) -> bool {
        self.identity == other.identity && self.epoch > other.epoch
    }

    /// What managers expect after a move or adoption that began at this time. The time exceeds also the epochs that a
    /// restored swarm does not know.
    #[must_use]
    pub fn chosen_at(self, unix_ns: i64) -> Self {
        let epoch = self.epoch.saturating_add(1).max(u64::try_from(unix_ns).unwrap_or(0));
        Self { epoch, generation: 0, ..self }
    }
}

impl Mount {
    /// The volume driver, if it is one that no node has.
    pub fn missing_driver(&self) -> Option<&str> {
        let driver = self.volume.as_ref()?.driver.as_ref()?.name.as_str();
        (self.r#type() == MountType::Volume && !["", LOCAL_DRIVER].contains(&driver)).then_some(driver)
    }

    /// Whether the mount is a persistent volume that is on one node only.
    pub fn is_of_node(&self) -> bool {
        let shared = self.volume.as_ref().is_some_and(|volume| is_shared(&volume.labels));
        self.r#type() == MountType::Volume
            && !self.source.is_empty()
            && !shared
            && !NETWORK.contains(&self.file_system())
    }

    /// The standby copy that the mount asks for.
    pub fn wanted_failover(&self) -> Option<Failover> {
        VOLUME_STANDBY.read(&self.volume.as_ref()?.labels)
    }

    /// Whether the mount is a volume that keeps no data when its containers have ended.
    pub fn is_in_memory(&self) -> bool {
        IN_MEMORY.contains(&self.file_system())
    }

    /// The option `type` of a volume; empty if it has none.
    fn file_system(&self) -> &str {
        let driver = self.volume.as_ref().and_then(|volume| volume.driver.as_ref());
        driver.and_then(|driver| driver.options.get("type")).map_or("", String::as_str)
    }

    /// Whether the container can write to a directory or file of the node that contains data.
    fn is_writable_data(&self) -> bool {
        let is_system = || SYSTEM.iter().any(|directory| Path::new(&self.source).starts_with(directory));
        self.r#type() == MountType::Bind && !self.read_only && !is_system()
    }
}

impl LocalVolume {
    /// Whether a volume with these options and labels has the same data on each node.
    pub fn is_shared(&self) -> bool {
        is_shared(&self.labels) || self.options.get("type").is_some_and(|kind| NETWORK.contains(&kind.as_str()))
    }
}

fn is_shared(labels: &Labels) -> bool {
    // Earlier versions accepted any value, and only `false` meant "not shared".
    VOLUME_SHARED.parse(labels).unwrap_or(true)
}

impl ContainerSpec {
    /// The mounts with data that only one container of a slot may use at a time: volumes that are on one node only, and
    /// writable bind mounts.
    pub fn exclusive_mounts(&self) -> impl Iterator<Item = &Mount> {
        let directories = !is_shared(&self.labels);
        self.mounts.iter().filter(move |mount| mount.is_of_node() || directories && mount.is_writable_data())
    }

    /// The labels of the volumes that the mounts create.
    pub fn volume_labels(&self) -> impl Iterator<Item = &Labels> {
        self.mounts.iter().filter_map(|mount| Some(&mount.volume.as_ref()?.labels))
    }

    /// Whether the next container of the same slot has to run on the same node.
    pub fn stays_on_node(&self) -> bool {
        self.volumes_of_node().next().is_some()
    }

    /// The volumes that are on one node only.
    pub fn volumes_of_node(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.iter().filter(|mount| mount.is_of_node())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::v1::{Driver, VolumeOptions};

    #[test]
    fn a_named_volume_is_of_its_node_unless_it_is_shared() {
        let map = |name: &str, value: &str| BTreeMap::from([(name.to_owned(), value.to_owned())]);
        let mount = |source: &str, labels, options| Mount {
            r#type: MountType::Volume.into(),
            source: source.into(),
            volume: Some(VolumeOptions {
                labels,
                driver: Some(Driver { options, ..Driver::default() }),
                ..VolumeOptions::default()
            }),
            ..Mount::default()
        };
        let none = BTreeMap::new;
        for (what, mount, of_node) in [
            ("named", mount("data", none(), none()), true),
            ("without a name", mount("", none(), none()), false),
            ("marked", mount("data", map(VOLUME_SHARED.name, "true"), none()), false),
            ("marked in an earlier version", mount("data", map(VOLUME_SHARED.name, "yes"), none()), false),
            ("marked as not shared", mount("data", map(VOLUME_SHARED.name, "false"), none()), true),
            ("on a server", mount("data", none(), map("type", "nfs")), false),
            ("a directory", Mount { source: "/srv".into(), ..Mount::default() }, false),
        ] {
            assert_eq!(mount.is_of_node(), of_node, "{what}");
        }
    }

    #[test]
    fn writable_directories_of_a_node_are_exclusive_unless_they_are_shared() {
        for (source, read_only, label, exclusive) in [
            ("/srv/data", false, None, true),
            ("/runner/data", false, None, true),
            ("/srv/data", true, None, false),
            ("/srv/data", false, Some("true"), false),
            ("/srv/data", false, Some("false"), true),
            ("/var/run/docker.sock", false, None, false),
        ] {
            let mount = Mount { r#type: MountType::Bind.into(), source: source.into(), read_only, ..Mount::default() };
            let labels = label.map(|value| (VOLUME_SHARED.name.to_owned(), value.to_owned())).into_iter().collect();
            let container = ContainerSpec { mounts: vec![mount], labels, ..ContainerSpec::default() };
            let found = container.exclusive_mounts().next().is_some();
            assert_eq!(found, exclusive, "{source}, read-only: {read_only}, label: {label:?}");
            assert!(!container.stays_on_node());
        }
    }
}
