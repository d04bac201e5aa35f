//! Lists the snapshots of a repository in the order in which they were made, whatever the clocks showed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;

use rustic_core::TreeId;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use skep_common::Hinted;
use skep_proto::v1::DataVersion;

use super::{Repository, invalid, library_error};

/// Maximum number of volumes or nodes that an error names.
const MAX_NAMES: usize = 20;
/// The start of the tag that has the id of a snapshot's machine.
pub(super) const MACHINE_TAG: &str = "machine=";
/// The start of the tag that says when the volume of a snapshot was created.
pub(super) const CREATED_TAG: &str = "volume-created=";
/// The start of the tag that has the data version of that volume.
const DATA_VERSION_TAG: &str = "volume-stamp=";

/// A backup in a repository.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// When the backup began, by the clock of its machine.
    pub time: Timestamp,
    /// The machine that made it.
    pub hostname: String,
    /// Tells machines with the same host name apart.
    machine_id: Option<String>,
    /// Tells volumes with the same name apart. Earlier versions did not record it.
    volume_created: Option<Timestamp>,
    /// Orders the snapshots of one volume by the age of their data. Earlier versions did not record it.
    pub data_version: Option<DataVersion>,
    pub(super) id: SnapshotId,
    /// The newest snapshot of the same volume when this one was made.
    pub(super) parent: Option<SnapshotId>,
    pub(super) tree: TreeId,
    /// The directories that were read.
    pub(super) paths: Vec<String>,
    /// Size of all files in bytes. Old versions of restic do not record it.
    pub(super) size: Option<u64>,
}

impl Snapshot {
    pub(super) fn new(id: SnapshotId, file: SnapshotFile) -> Self {
        let (time, paths) = (file.time.timestamp(), file.paths.iter().cloned().collect());
        let machine_id = file.tags.iter().find_map(|tag| Some(tag.strip_prefix(MACHINE_TAG)?.to_owned()));
        let size = file.summary.as_ref().map(|summary| summary.total_bytes_processed);
        let volume_created = file.tags.iter().find_map(|tag| tag.strip_prefix(CREATED_TAG)?.parse().ok());
        let data_version = file.tags.iter().find_map(|tag| parse_data_version(tag));
        Self {
            time,
            hostname: file.hostname,
            machine_id,
            volume_created,
            data_version,
            id,
            parent: file.parent,
            tree: file.tree,
            paths,
            size,
        }
    }

    /// Its id, with 64 hexadecimal digits.
    pub fn id(&self) -> String {
        self.id.to_hex().as_str().to_owned()
    }

    /// Whether it is a backup of `/NAME`.
    pub fn is_of(&self, name: &str) -> bool {
        self.volume() == Some(name)
    }

    /// The name of its volume. `None`: another program has backed up other directories.
    fn volume(&self) -> Option<&str> {
        let [path] = self.paths.as_slice() else { return None };
        path.strip_prefix('/').filter(|name| !name.contains('/'))
    }
}

impl Repository {
    /// All snapshots, oldest first.
    pub(crate) fn snapshots(&self) -> io::Result<Vec<Snapshot>> {
        self.snapshots_with_prefix("")
    }

    /// Reads only the snapshots whose ids begin with `prefix`, so that another one may be damaged.
    fn snapshots_with_prefix(&self, prefix: &str) -> io::Result<Vec<Snapshot>> {
        let (library, mut found) = (self.library()?, Vec::new());
        let ids = library.list::<SnapshotId>().map_err(library_error)?;
        for id in ids.filter(|id| id.to_hex().as_str().starts_with(prefix)) {
            match library.get_file::<SnapshotFile>(&id).map_err(library_error) {
                Ok(file) => found.push(Snapshot::new(id, file)),
                // Another program has removed it at this moment.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    let message = format!("the file snapshots/{} can't be read: {error}", id.to_hex().as_str());
                    return Err(invalid(Hinted::new(message, "move it out of the repository")));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(in_order(found))
    }

    /// The snapshots of `/NAME` of this machine or its swarm, oldest first.
    pub(super) fn own_snapshots(&self, name: &str) -> io::Result<Vec<Snapshot>> {
        let mut all = self.snapshots()?;
        all.retain(|snapshot| {
            snapshot.is_of(name)
                && (self.is_of_swarm || self.machine.is(&snapshot.hostname, snapshot.machine_id.as_deref()))
        });
        Ok(all)
    }

    /// Fails if the volume has older data than at the last snapshot of `/NAME` of this machine.
    pub(crate) fn require_progress(&self, name: &str) -> io::Result<()> {
        let last = self.own_snapshots(name)?.pop().and_then(|last| last.data_version);
        if self.data_version.zip(last).is_some_and(|(own, last)| own.identity == last.identity && !own.continues(last))
        {
            let hint = format!("restore that backup, or continue with this data: skep backup create {name}");
            return Err(invalid(Hinted::new(
                "can't back up the volume: its data is older than the data in its last backup",
                hint,
            )));
        }
        Ok(())
    }

    /// Fails if `newest` may be the backup of an empty successor: after a volume was lost, its schedule backs up the
    /// next volume with its name. `created`: when the volume of this node was created, for snapshots that do not say
    /// it.
    pub(crate) fn require_one_volume(
        &self,
        name: &str,
        newest: &Snapshot,
        created: Option<Timestamp>,
    ) -> io::Result<()> {
        let mut others = self.snapshots()?;
        others.retain(|snapshot| snapshot.is_of(name) && snapshot.id != newest.id);
        let created = newest.volume_created.or(created.filter(|created| newest.time >= *created));
        let of_predecessor = created.and_then(|created| {
            let is_earlier =
                |snapshot: &&Snapshot| snapshot.volume_created.map_or(snapshot.time < created, |own| own != created);
            let message = format!(
                "volume {name} was recreated at {created:.0}, and both the old and the new volume have backups"
            );
            Some((others.iter().rfind(is_earlier)?, message))
        });
        let with_data = || {
            let earlier = others.iter().rfind(|snapshot| newest.size == Some(0) && snapshot.size != Some(0))?;
            Some((earlier, format!("the newest backup of volume {name} has no data, but an earlier one has")))
        };
        let Some((earlier, message)) = of_predecessor.or_else(with_data) else { return Ok(()) };
        let hint = format!(
            "add --snapshot {:.8} for the last one before, or --snapshot {:.8} for the newest",
            earlier.id(),
            newest.id()
        );
        Err(invalid(Hinted::new(message, hint)))
    }

    /// Finds a snapshot by the beginning of its id, whatever it is a backup of.
    ///
    /// # Errors
    /// No snapshot matches, or several do.
    pub(crate) fn find_by_id(&self, id: &str) -> io::Result<Snapshot> {
        let mut all = self.snapshots_with_prefix(id)?;
        match (all.pop(), all.is_empty()) {
            (Some(found), true) => Ok(found),
            (None, _) => Err(invalid(format!("the repository has no snapshot {id}"))),
            (Some(_), false) => {
                Err(invalid(Hinted::new(format!("several snapshots begin with {id}"), "give more digits")))
            }
        }
    }

    /// Finds a snapshot by the beginning of its id; without an id, the newest one of `/NAME`.
    ///
    /// # Errors
    /// No snapshot matches, or several do.
    pub(crate) fn find(&self, name: &str, id: &str) -> io::Result<Snapshot> {
        if !id.is_empty() {
            let found = self.find_by_id(id)?;
            let Some(other) = found.volume().filter(|volume| *volume != name) else { return Ok(found) };
            let other = skep_common::text::line(other, 255);
            let message = format!("snapshot {id} is a backup of volume {other}, not of {name}");
            return Err(invalid(Hinted::new(message, format!("add --from {other} to restore it nevertheless"))));
        }
        let mut all = self.snapshots()?;
        let volumes: BTreeSet<&str> =
            all.iter().flat_map(|snapshot| &snapshot.paths).map(|path| path.trim_start_matches('/')).collect();
        let volumes = volumes.into_iter().take(MAX_NAMES).collect::<Vec<_>>().join(", ");
        all.retain(|snapshot| snapshot.is_of(name));
        let nodes: BTreeSet<&str> = all.iter().map(|snapshot| snapshot.hostname.as_str()).collect();
        let machines: BTreeSet<&String> = all.iter().filter_map(|snapshot| snapshot.machine_id.as_ref()).collect();
        if (nodes.len() > 1 || machines.len() > 1) && !self.is_of_swarm && !is_one_history(&all) {
            // Either each machine has its own volume with this name, or several have a copy. The user must choose.
            let nodes = nodes.into_iter().collect::<Vec<_>>().join(", ");
            let message = format!("several nodes have backed up volume {name} ({nodes})");
            let mut seen = BTreeSet::new();
            let newest = all.iter().rev().filter(|snapshot| seen.insert((&snapshot.hostname, &snapshot.machine_id)));
            let described = |snapshot: &Snapshot| {
                let node = skep_common::text::line(&snapshot.hostname, 255);
                format!("{:.8} of {node} at {:.0}", snapshot.id(), snapshot.time)
            };
            let newest = newest.take(MAX_NAMES).map(described).collect::<Vec<_>>().join(", ");
            let hint = format!("choose one with --snapshot; the last of each node, newest first: {newest}");
            return Err(invalid(Hinted::new(message, hint)));
        }
        let missing = format!("the repository has no backup of volume {name}");
        all.pop().ok_or_else(|| match volumes.is_empty() {
            true => invalid(format!("{missing}, and of no other one")),
            false => invalid(Hinted::new(missing, format!("choose with --from: {volumes}"))),
        })
    }
}

pub(super) fn data_version_tag(DataVersion { identity, epoch, generation }: DataVersion) -> String {
    format!("{DATA_VERSION_TAG}{identity}.{epoch}.{generation}")
}

fn parse_data_version(tag: &str) -> Option<DataVersion> {
    let mut numbers = tag.strip_prefix(DATA_VERSION_TAG)?.split('.');
    let mut next = || numbers.next()?.parse::<u64>().ok();
    Some(DataVersion { identity: next()?, epoch: next()?, generation: next()? })
}

/// Whether sorted snapshots are those of one volume that has moved: no machine has made one after its successor began.
fn is_one_history(all: &[Snapshot]) -> bool {
    let created = all.first().and_then(|first| first.volume_created);
    let mut machines: Vec<_> = all.iter().map(|snapshot| (&snapshot.hostname, &snapshot.machine_id)).collect();
    machines.dedup();
    created.is_some()
        && all.iter().all(|snapshot| snapshot.volume_created == created)
        && machines.iter().collect::<BTreeSet<_>>().len() == machines.len()
}

/// Sorts by time, but each snapshot after its parent: a clock may have been wrong.
fn in_order(snapshots: Vec<Snapshot>) -> Vec<Snapshot> {
    let present: HashSet<SnapshotId> = snapshots.iter().map(|snapshot| snapshot.id).collect();
    let mut children: HashMap<Option<SnapshotId>, Vec<Snapshot>> = HashMap::new();
    for snapshot in snapshots {
        children.entry(snapshot.parent.filter(|parent| present.contains(parent))).or_default().push(snapshot);
    }
    let (mut sorted, mut ready, mut last) = (Vec::new(), BTreeMap::new(), None);
    loop {
        ready.extend(children.remove(&last).into_iter().flatten().map(|child| ((child.time, child.id), child)));
        let Some((_, next)) = ready.pop_first() else { return sorted };
        last = Some(next.id);
        sorted.push(next);
    }
}
