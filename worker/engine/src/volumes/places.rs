//! Tells the worker where the volumes in use are stored, so that it can watch their disks.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_runtime::VolumeSource;

use super::Volumes;

/// Where the content of a volume is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumePlace {
    /// Its directory on this node.
    pub path: PathBuf,
    /// Whether a file system is mounted there only while a container runs.
    pub is_mounted_on_demand: bool,
    /// Whether the engine chose the place. Otherwise the user did, and it may be read-only on purpose.
    pub is_managed: bool,
}

impl Volumes {
    /// The volumes that containers have, by name. Never waits. `None`: a change holds the table, which lasts as long as
    /// its disk hangs.
    pub fn try_list_used(&self) -> Option<BTreeMap<String, VolumePlace>> {
        let table = self.0.table.try_lock()?;
        let place = |name: &String| {
            let source = VolumeSource::parse(&table.volumes.get(name)?.options).ok()?;
            let is_managed = matches!(source, VolumeSource::Own);
            let (path, is_mounted_on_demand) = match source {
                VolumeSource::Own => (self.mountpoint(name), false),
                VolumeSource::Directory(path) => (path, false),
                VolumeSource::FileSystem { .. } => (self.mountpoint(name), true),
            };
            Some((name.clone(), VolumePlace { path, is_mounted_on_demand, is_managed }))
        };
        Some(table.users.values().flatten().filter_map(place).collect())
    }
}
