//! What the swarm expects of this node's volumes, and what the node tells it about them. The worker connects both to
//! the managers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_common::file;
use skep_lifecycle::volume::may_create;
use skep_proto::time::UnixTime;
use skep_proto::v1::{DataVersion, LocalVolume, OwnBackup, VolumeClaim};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::{ANONYMOUS_LABEL, Volumes};
use crate::error::{Error, Result};

/// How long a request waits until the managers know its result. Without a manager, it succeeds nevertheless.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// What the managers say about the volumes of this node, by name.
pub type VolumeClaims = BTreeMap<String, VolumeClaim>;

/// The results of the backups of a volume.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LastBackup {
    /// The newest snapshot.
    pub good: Option<OwnBackup>,
    /// When the last backup began, also one that has failed or still runs.
    pub attempt: Option<UnixTime>,
    /// The last backup has made no snapshot.
    pub has_failed: bool,
}

/// A named volume whose content is there.
#[derive(Debug, Clone)]
pub struct PresentVolume {
    /// Name, labels and options.
    pub record: Arc<LocalVolume>,
    /// A container that runs has it, or a backup reads it.
    pub is_open: bool,
    /// The subvolume that it is in.
    pub subvolume: Option<String>,
    /// The results of its backups.
    pub backup: LastBackup,
}

/// The named volumes of this node at one moment.
#[derive(Debug, Clone, Default)]
pub struct VolumeInventory {
    /// Those that the managers claim come first.
    pub present: Vec<PresentVolume>,
    /// The claimed volumes that a user has removed.
    pub removed: Vec<String>,
    /// The copies from before a move, with the time and the version of their content. A copy is left out once the
    /// swarm's volume is back on this node.
    pub retained: BTreeMap<String, (UnixTime, Option<DataVersion>)>,
    /// The anonymous volumes with data of ended tasks, each with the name of its service.
    pub left: BTreeMap<String, String>,
    /// The volumes of which a failed move has left a copy.
    pub incomplete: BTreeSet<String>,
    /// What a move may still write. `None`: the disk fails.
    pub free_bytes: Option<u64>,
}

/// The part of [`Volumes`] that is about the swarm.
#[derive(Debug)]
pub(super) struct SwarmSide {
    /// Never locked during a call of the file system.
    known: Mutex<Known>,
    removals: Mutex<RemovalsFile>,
    /// Counts the changes of the inventory.
    changes: watch::Sender<u64>,
    /// The change up to which the managers know the inventory. `None`: nothing reports it.
    reported: watch::Sender<Option<u64>>,
}

impl SwarmSide {
    /// Reads the removals that an earlier daemon may not have reported. `exists`: whether a volume has a record.
    pub(super) fn open(path: PathBuf, exists: impl Fn(&str) -> bool) -> Self {
        let names: Vec<String> =
            std::fs::read_to_string(&path).unwrap_or_default().lines().map(str::to_owned).collect();
        let removed = names.iter().filter(|name| !exists(name)).cloned().collect();
        Self {
            known: Mutex::new(Known { removed, ..Known::default() }),
            removals: Mutex::new(RemovalsFile { path, names }),
            changes: watch::Sender::default(),
            reported: watch::Sender::default(),
        }
    }
}

/// The copy of [`VolumeInventory::removed`] on disk, with one name in each line.
#[derive(Debug)]
struct RemovalsFile {
    path: PathBuf,
    names: Vec<String>,
}

impl RemovalsFile {
    /// Blocks. After an error, the next inventory tries again.
    fn save(&mut self, names: &[String]) {
        if self.names == names {
            return;
        }
        let saved = match names {
            [] => file::remove_durably(&self.path),
            _ => file::replace_durably(&self.path, names.join("\n").as_bytes()),
        };
        match saved {
            Ok(()) => self.names = names.to_vec(),
            Err(error) => tracing::warn!(%error, "the list of removed volumes can't be written"),
        }
    }
}

#[derive(Debug, Default)]
struct Known {
    /// `None`: the node is in no swarm, or has not heard from its managers.
    claims: Option<VolumeClaims>,
    /// Claimed volumes that a user has removed. Each inventory saves them, because the daemon may end before the
    /// managers know. If that fails, they count as missing, which is safe.
    removed: BTreeSet<String>,
    /// Volumes whose data the managers have stopped to expect here since the last inventory.
    released: BTreeSet<String>,
    /// Volumes that were opened or closed since [`Volumes::take_touched`].
    touched: BTreeSet<String>,
    /// A manager has sent the claims to this daemon.
    is_confirmed: bool,
    /// Volumes that were closed since [`Volumes::take_closed`].
    closed: BTreeSet<String>,
    /// Anonymous volumes whose content was read since they were last closed.
    examined: BTreeSet<String>,
    backups: BTreeMap<String, LastBackup>,
}

impl Volumes {
    /// Sets what the managers expect. Call before their tasks start.
    pub fn set_claims(&self, claims: Option<VolumeClaims>) {
        let mut known = self.0.swarm.known.lock();
        if known.claims != claims {
            known.removed.retain(|name| claims.as_ref().is_some_and(|claims| claims.contains_key(name)));
            if let (Some(before), Some(now)) = (known.claims.take(), &claims) {
                let had_data = before.into_values().filter(|claim| claim.has_data).map(|claim| claim.name);
                known.released.extend(had_data.filter(|name| now.get(name).is_none_or(|claim| !claim.has_data)));
            }
            known.is_confirmed &= claims.is_some();
            known.claims = claims;
            self.notify();
        }
    }

    /// Says whether the claims are from a manager, and not from the disk. Call after [`Volumes::set_claims`].
    pub fn confirm_claims(&self, is_confirmed: bool) {
        if std::mem::replace(&mut self.0.swarm.known.lock().is_confirmed, is_confirmed) != is_confirmed {
            self.notify();
        }
    }

    pub(super) fn confirmed_claim(&self, name: &str) -> Option<VolumeClaim> {
        let known = self.0.swarm.known.lock();
        known.claims.as_ref().filter(|_| known.is_confirmed)?.get(name).cloned()
    }

    /// What the managers expect. `None`: this node is in no swarm, or has not heard from its managers.
    pub fn claims(&self) -> Option<VolumeClaims> {
        self.0.swarm.known.lock().claims.clone()
    }

    /// What the managers expect of a volume, or of the directory with this path.
    pub fn claim(&self, name: &str) -> VolumeClaim {
        let known = self.0.swarm.known.lock();
        known.claims.as_ref().and_then(|claims| claims.get(name)).cloned().unwrap_or_default()
    }

    /// The sum of the sizes that the volumes in subvolumes have in their labels. Blocks.
    pub(super) fn reserved_bytes(&self) -> u64 {
        let known = self.0.swarm.known.lock();
        let sized = known.claims.iter().flat_map(BTreeMap::values).filter(|claim| claim.reserved_bytes > 0);
        let sized: Vec<(String, u64)> = sized.map(|claim| (claim.name.clone(), claim.reserved_bytes)).collect();
        drop(known);
        let in_pool = sized.into_iter().filter(|(name, _)| self.subvolume_of(name).is_some());
        in_pool.map(|(_, bytes)| bytes).fold(0, u64::saturating_add)
    }

    /// Has the inventory reported again.
    pub fn notify(&self) {
        self.0.swarm.changes.send_modify(|count| *count += 1);
    }

    /// Counts the changes of the inventory and of the claims.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.swarm.changes.subscribe()
    }

    /// Notes up to which of the [`Volumes::changes`] the managers know the inventory. `None`: it is not reported any
    /// more.
    pub fn set_reported(&self, change: Option<u64>) {
        self.0.swarm.reported.send_replace(change);
    }

    /// Waits a moment for the managers to learn of all changes so far, so that the user's next command finds them.
    pub async fn wait_until_reported(&self) {
        let (change, mut reported) = (*self.0.swarm.changes.borrow(), self.0.swarm.reported.subscribe());
        let known = reported.wait_for(|reported| reported.is_none_or(|reported| reported >= change));
        if tokio::time::timeout(REPORT_TIMEOUT, known).await.is_err() {
            tracing::debug!("the managers do not know the last change of the volumes yet");
        }
    }

    /// Sets the results of a volume's backups.
    pub fn set_last_backup(&self, name: &str, backup: LastBackup) {
        if self.0.swarm.known.lock().backups.insert(name.to_owned(), backup.clone()) != Some(backup) {
            self.notify();
        }
    }

    /// The volumes whose content may have changed since the last call.
    pub fn take_touched(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.swarm.known.lock().touched)
    }

    /// The named volumes.
    ///
    /// # Errors
    /// The daemon stops.
    pub async fn inventory(&self) -> Result<VolumeInventory> {
        let this = self.clone();
        let take = move || {
            let mut removals = this.0.swarm.removals.lock();
            let inventory = this.take_inventory();
            removals.save(&inventory.removed);
            inventory
        };
        Ok(spawn_blocking(take).await?)
    }

    fn take_inventory(&self) -> VolumeInventory {
        let released = std::mem::take(&mut self.0.swarm.known.lock().released);
        released.iter().for_each(|name| self.forget_lost(name));
        let open = self.open_names();
        let left = self.left(&open);
        let claims = self.claims().unwrap_or_default();
        let mut records = self.list();
        records.retain(|record| claims.contains_key(&record.name) || !record.labels.contains_key(ANONYMOUS_LABEL));
        records.retain(|record| self.has_directory(record));
        records.sort_by_key(|record| !claims.contains_key(&record.name));
        let free_bytes = File::open(&self.0.dir).ok().and_then(skep_tree::spare_bytes);
        let subvolumes: Vec<_> = records.iter().map(|record| self.subvolume_of(&record.name)).collect();
        let incomplete = self.incomplete();
        let mut retained = self.retained();
        retained.retain(|name, _| self.find(name).is_err() || !claims.get(name).is_some_and(|claim| claim.named));
        let retained = retained.into_iter().map(|(name, time)| (name.clone(), (time, self.retained_version(&name))));
        let retained = retained.collect();
        // Read after the directories: a volume that is being removed is already listed here.
        let known = self.0.swarm.known.lock();
        let removed = known.removed.iter().filter(|name| !records.iter().any(|record| record.name == **name));
        let removed = removed.cloned().collect();
        let present = records.into_iter().zip(subvolumes).map(|(record, subvolume)| PresentVolume {
            subvolume,
            is_open: open.contains(&record.name),
            backup: known.backups.get(&record.name).cloned().unwrap_or_default(),
            record,
        });
        VolumeInventory { present: present.collect(), removed, retained, left, incomplete, free_bytes }
    }

    /// Removes the record of a volume whose directory is gone. Its schedule would create an empty one, and back that
    /// up.
    fn forget_lost(&self, name: &str) {
        let mut table = self.0.table.lock();
        if table.frozen.contains(name) || table.volumes.get(name).is_none_or(|record| self.has_directory(record)) {
            return;
        }
        match self.0.records.remove(name) {
            Ok(()) => drop(table.volumes.remove(name)),
            Err(error) => tracing::warn!(
                volume = name, %error,
                "failed to remove the metadata of a volume whose data is missing"
            ),
        }
    }

    /// Whether a volume exists, and nobody has removed its directory. Blocks.
    pub fn is_present(&self, name: &str) -> bool {
        self.find(name).is_ok_and(|record| self.has_directory(&record))
    }

    /// An error of the disk does not mean that the directory is gone. A volume with options has its content elsewhere.
    pub(super) fn has_directory(&self, record: &LocalVolume) -> bool {
        !record.options.is_empty() || self.mountpoint(&record.name).try_exists().unwrap_or(true)
    }

    /// Refuses to replace lost data by an empty directory. The managers learn of the loss only with the next report.
    /// Blocks.
    pub(super) fn require_data(&self, name: &str) -> Result<()> {
        if may_create(&self.claim(name), self.was_removed(name)) || self.is_present(name) {
            return Ok(());
        }
        self.notify();
        Err(Error::conflict(
            format!("volume {name} is missing: its data was on this node, and is gone"),
            "restore it, or start with an empty one: \"skep status\" on a manager shows the command",
        ))
    }

    /// The volumes of containers that run, and those that a backup reads.
    pub(super) fn open_names(&self) -> BTreeSet<String> {
        self.0.table.lock().running.values().flatten().cloned().collect()
    }

    /// Whether a user has removed a volume that the managers still claim.
    pub(super) fn was_removed(&self, name: &str) -> bool {
        self.0.swarm.known.lock().removed.contains(name)
    }

    pub(super) fn take_closed(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.swarm.known.lock().closed)
    }

    pub(super) fn note_closed(&self, name: &str) {
        let mut known = self.0.swarm.known.lock();
        known.examined.remove(name);
        if known.claims.is_some() {
            known.closed.insert(name.to_owned());
        }
        drop(known);
        self.note_touched(name);
    }

    /// Returns whether the content may have changed since the last call.
    pub(super) fn note_examined(&self, name: &str) -> bool {
        self.0.swarm.known.lock().examined.insert(name.to_owned())
    }

    pub(super) fn note_created(&self, name: &str) {
        self.0.swarm.known.lock().removed.remove(name);
        self.note_touched(name);
    }

    pub(super) fn note_touched(&self, name: &str) {
        let mut known = self.0.swarm.known.lock();
        if known.claims.is_some() {
            known.touched.insert(name.to_owned());
        }
        self.notify();
    }

    /// Call before the files are removed.
    pub(super) fn note_removal(&self, name: &str) {
        let mut known = self.0.swarm.known.lock();
        known.backups.remove(name);
        known.examined.remove(name);
        if known.claims.as_ref().is_some_and(|claims| claims.contains_key(name)) {
            known.removed.insert(name.to_owned());
        }
    }
}
