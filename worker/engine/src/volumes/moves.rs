//! The copies of a volume that moves between nodes. The worker decides; all calls block, and can be repeated after a
//! crash.
//!
//! - On the source, the volume is *frozen* before its last copy: a file beside its content keeps containers from
//!   mounting it. Later it is either thawed, or *retired*: its directory is renamed into `.kept`, and removed after a
//!   day, unless it may be the last data of the volume.
//! - On the target, the copy grows in `.incoming`, and is *installed* when the volume belongs to this node.
//!   After a failed move it stays in `.incomplete` while it may be the last data.
//!
//! Names of volumes can't start with a dot, and the copies are on the file system of the volumes, so each step is a
//! rename.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use prost::Message as _;
use skep_common::file;
use skep_lifecycle::moves::{Incoming, LocalCopies, former_name};
use skep_proto::time::{UnixTime, unix_ns};
use skep_proto::v1::{self, DataVersion, LocalVolume, MovedVolume};
use skep_runtime::VolumeSource;

use super::content::fill_durably;
use super::pool::POOL;
use super::subvolumes::subvolume_at;
use super::{NewVolume, VolumeTable, Volumes, missing, names_of};
use crate::error::{Error, Result};
use crate::events::VolumeAction;
use crate::{names, new_id};

/// How long the source keeps its copy.
const KEEP: Duration = Duration::from_hours(24);
/// How long the target of a failed move keeps its copy. In this time the managers learn of a loss on the source.
const KEEP_INCOMPLETE: Duration = Duration::from_secs(60);
/// How long a task waits for its volume to thaw. After a failed move, the node learns of both at the same time.
const THAW_TIMEOUT: Duration = Duration::from_secs(30);
const THAW_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) const RETAINED: &str = ".kept";
const INCOMING: &str = ".incoming";
const INCOMPLETE: &str = ".incomplete";
pub(super) const COPY_DIRECTORIES: [&str; 3] = [RETAINED, INCOMING, INCOMPLETE];
/// Prefix of the directories in these three that wait for their removal.
const DISCARDED: &str = ".discarded-";
pub(super) const CONTENT: &str = "_data";
/// Its time is that of the content. It has the data version, unless the disk was full.
pub(super) const FROZEN: &str = "_frozen";
/// Contains the id of the move whose last copy is on disk.
const COMPLETE: &str = "_complete";

/// Where the target of a move puts a copy. Neither directory exists yet.
#[derive(Debug)]
pub struct IncomingVolume {
    /// Becomes the content of the volume.
    pub content: PathBuf,
    /// For other files of the transfer.
    pub scratch: PathBuf,
}

impl IncomingVolume {
    pub(super) fn within(directory: &Path) -> Self {
        Self { content: directory.join(CONTENT), scratch: directory.join("_scratch") }
    }
}

impl Volumes {
    /// The containers and operations that have a volume open.
    pub(crate) fn opened_by(&self, name: &str) -> Vec<String> {
        let table = self.0.table.lock();
        table.running.iter().filter(|(_, names)| names.contains(name)).map(|(id, _)| id.clone()).collect()
    }

    /// Stops counting these containers as users of a volume.
    pub(crate) fn remove_users(&self, name: &str, users: &[String]) {
        let mut table = self.0.table.lock();
        for id in users {
            table.users.entry(id.clone()).and_modify(|names| _ = names.remove(name));
        }
    }

    /// The volumes that are frozen.
    pub fn frozen(&self) -> BTreeSet<String> {
        self.0.table.lock().frozen.clone()
    }

    /// Keeps further containers from mounting a volume, also after a restart.
    ///
    /// # Errors
    /// The volume does not exist, or the disk fails.
    pub fn freeze(&self, name: &str) -> Result<()> {
        let version = self.find(name)?.data_version;
        self.0.table.lock().frozen.insert(name.to_owned());
        mark_frozen(&self.0.dir.join(name), version, SystemTime::now()).map_err(failed(name, "frozen"))
    }

    /// Lets containers mount a frozen volume again.
    ///
    /// # Errors
    /// The mark can not be removed from the disk.
    pub fn thaw(&self, name: &str) -> Result<()> {
        if self.is_frozen(name) {
            file::remove_durably(&self.0.dir.join(name).join(FROZEN)).map_err(failed(name, "thawed"))?;
            self.0.table.lock().frozen.remove(name);
        }
        Ok(())
    }

    /// Removes a frozen volume, also if stopped containers have it, and keeps its content for a day.
    ///
    /// # Errors
    /// The disk fails. The volume stays frozen then.
    pub fn retire(&self, name: &str) -> Result<()> {
        if !self.is_frozen(name) {
            return Ok(());
        }
        let own = self.0.dir.join(name);
        if own.exists() {
            self.set_aside(&own, RETAINED, name).map_err(failed(name, "retired"))?;
        }
        self.0.records.remove(name)?;
        {
            let mut table = self.0.table.lock();
            table.volumes.remove(name);
            table.frozen.remove(name);
        }
        self.announce(name, VolumeAction::Destroy);
        Ok(())
    }

    /// Renames a copy into a directory whose entries expire.
    fn set_aside(&self, copy: &Path, directory: &str, name: &str) -> io::Result<()> {
        let retained = self.0.dir.join(directory).join(name);
        create_private(&self.0.dir.join(directory))?;
        discard(&retained)?;
        File::open(copy)?.set_modified(SystemTime::now())?;
        fs::rename(copy, &retained)?;
        file::sync_parent(&retained)
    }

    /// Prepares an empty place for a copy. An unused volume with this name and without files is removed.
    ///
    /// # Errors
    /// This node has other data under the name, or its disk fails.
    pub fn begin_incoming(&self, name: &str, subvolume: Option<&str>) -> Result<IncomingVolume> {
        // First, so that the volume can't be created after the check.
        let place = self.begin_conversion(name, subvolume)?;
        if self.delete_if_empty(name) {
            self.announce(name, VolumeAction::Destroy);
        }
        if self.find(name).is_ok() || fs::read_dir(self.mountpoint(name)).is_ok_and(|mut files| files.next().is_some())
        {
            let hint = "\"skep volume ls --all\" shows both, with the names that \"skep volume rm\" takes";
            return Err(Error::conflict(format!("it has a volume {name} of its own"), hint));
        }
        Ok(place)
    }

    /// Prepares an empty place for a copy, beside the volume of this node that it will replace.
    ///
    /// # Errors
    /// The disk fails.
    pub fn begin_conversion(&self, name: &str, subvolume: Option<&str>) -> Result<IncomingVolume> {
        names::check("volume", name)?;
        let directory = self.incoming(name);
        let create = || {
            discard(&self.0.dir.join(INCOMPLETE).join(name))?;
            match subvolume {
                // The copy of an earlier attempt has the same place.
                Some(subvolume) => {
                    self.remove_directory(&directory).and_then(|()| self.create_in(subvolume, name, &directory))
                }
                None => discard(&directory).and_then(|()| create_private(&directory)),
            }
        };
        create().map(|()| IncomingVolume::within(&directory)).map_err(failed(name, "received"))
    }

    /// Writes the copy of a recovery with `fill`, and waits until it is on disk. A volume with driver options is filled
    /// in place, because its content can't be renamed.
    ///
    /// # Errors
    /// An error of `fill`, the place of a volume with options has files, or the disk fails.
    pub fn fill_incoming(
        &self,
        volume: &MovedVolume,
        move_id: &str,
        subvolume: Option<&str>,
        fill: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<()> {
        let name = &volume.name;
        let failed = failed(name, "restored");
        if volume.options.is_empty() {
            let content = self.begin_conversion(name, subvolume)?.content;
            self.sweep();
            fs::create_dir(&content).map_err(&failed)?;
            fill_durably(&content, fill, &failed)?;
            self.complete_incoming(name, move_id)
        } else {
            if !self.opened_by(name).is_empty() {
                let message =
                    format!("can't replace the content of volume {name}: it has driver options and is in use");
                return Err(Error::conflict(message, "stop its tasks on this node, empty it, and try again"));
            }
            if let VolumeSource::Directory(path) = VolumeSource::parse(&volume.options)? {
                fs::create_dir_all(path).map_err(&failed)?;
            }
            let (labels, options) = (volume.labels.clone(), volume.options.clone());
            self.insert(NewVolume { name: name.clone(), labels, options, ..NewVolume::default() })?;
            self.open_content(name)?.replace(false, || Ok(()), fill)?;
            self.mark_installed(name, move_id)
        }
    }

    /// Records that a volume gets the data of this move without an incoming copy: see [`Incoming::Installed`].
    ///
    /// # Errors
    /// The mark can not be written to the disk.
    pub fn mark_installed(&self, name: &str, move_id: &str) -> Result<()> {
        self.begin_conversion(name, None)?;
        self.complete_incoming(name, move_id)
    }

    /// Records that the last copy of a move is on disk.
    ///
    /// # Errors
    /// The mark can not be written to the disk.
    pub fn complete_incoming(&self, name: &str, move_id: &str) -> Result<()> {
        file::replace_durably(&self.incoming(name).join(COMPLETE), move_id.as_bytes()).map_err(failed(name, "received"))
    }

    /// Whether this node has the last copy of a move.
    pub fn is_incoming_complete(&self, name: &str, move_id: &str) -> bool {
        fs::read(self.incoming(name).join(COMPLETE)).is_ok_and(|stored| stored == move_id.as_bytes())
    }

    /// What this node has under the name of a volume that moves to it.
    pub fn local_copies(&self, volume: &MovedVolume, move_id: &str) -> LocalCopies {
        let name = &volume.name;
        let incoming = match (self.is_incoming_complete(name, move_id), self.incoming(name).join(CONTENT).exists()) {
            (false, _) if self.subvolume_of(name).as_deref() == Some(move_id) => Incoming::Installed,
            (false, _) => Incoming::Incomplete,
            (true, true) => Incoming::Complete,
            (true, false) => Incoming::Installed,
        };
        LocalCopies {
            volume: self.is_present(name).then(|| self.subvolume_of(name).unwrap_or_default()),
            has_retained: self.has_retained_copy(name),
            has_former: former_name(volume).is_some_and(|former| self.is_present(former)),
            incoming,
        }
    }

    /// Makes the last copy of a move the volume.
    ///
    /// # Errors
    /// This node has no such copy, or its disk fails.
    pub fn install_incoming(&self, volume: &MovedVolume, move_id: &str) -> Result<()> {
        let name = &volume.name;
        if !self.is_incoming_complete(name, move_id) && self.subvolume_of(name).as_deref() != Some(move_id) {
            return Err(Error::Failed(format!("the copy of volume {name} on the target node is missing")));
        }
        self.install(volume, &self.incoming(name).join(CONTENT))
    }

    /// Leaves the copies of all other volumes, whose moves have ended, to [`Volumes::expire_retained`].
    ///
    /// # Errors
    /// A copy can not be removed from the disk.
    pub fn retain_incoming(&self, names: &BTreeSet<&str>) -> Result<()> {
        for (name, path) in entries(&self.0.dir.join(INCOMING)) {
            if !name.starts_with(DISCARDED) && !names.contains(name.as_str()) {
                if fs::read_dir(path.join(CONTENT)).is_ok_and(|mut files| files.next().is_some())
                    && let Err(error) = self.set_aside(&path, INCOMPLETE, &name)
                {
                    tracing::warn!(
                        volume = name, %error,
                        "failed to keep the partial copy from an interrupted volume move"
                    );
                }
                discard(&path).map_err(failed(&name, "discarded"))?;
                self.notify();
            }
        }
        Ok(())
    }

    /// Makes the retained content of a volume the volume again, unless this node has one with the name.
    ///
    /// # Errors
    /// It has neither, or the disk fails.
    pub fn adopt(&self, volume: &MovedVolume) -> Result<()> {
        let name = &volume.name;
        if self.is_present(name) {
            return Ok(());
        }
        // After a crash in `install`, the content is in its place already.
        if !self.mountpoint(name).exists() && !self.has_retained_copy(name) {
            return Err(missing(name));
        }
        self.install(volume, &self.0.dir.join(RETAINED).join(name).join(CONTENT))
    }

    /// The copies from before a move, each with the moment since which it has not changed.
    pub(super) fn retained(&self) -> BTreeMap<String, UnixTime> {
        let copies = entries(&self.0.dir.join(RETAINED)).into_iter().filter(|(name, _)| self.has_retained_copy(name));
        let frozen_at = |copy: PathBuf| fs::metadata(copy.join(FROZEN)).and_then(|marker| marker.modified());
        copies.map(|(name, copy)| (name, frozen_at(copy).map_or(UnixTime::EPOCH, UnixTime::from))).collect()
    }

    /// `None`: there is no retained copy, or its version is unknown.
    pub(super) fn retained_version(&self, name: &str) -> Option<DataVersion> {
        frozen_version(&self.0.dir.join(RETAINED).join(name))
    }

    /// The volumes of which a failed move has left a copy.
    pub(super) fn incomplete(&self) -> BTreeSet<String> {
        let all = entries(&self.0.dir.join(INCOMPLETE)).into_iter().map(|(name, _)| name);
        all.filter(|name| !name.starts_with(DISCARDED)).collect()
    }

    /// Discards the retained and incomplete copies whose time is over. One that may be the last data gets that time
    /// again. Returns the time until the next one expires.
    pub fn expire_retained(&self, now: SystemTime, may_be_last: impl Fn(&str) -> bool) -> Option<Duration> {
        let copies = [(RETAINED, KEEP), (INCOMPLETE, KEEP_INCOMPLETE)].into_iter().flat_map(|(directory, period)| {
            entries(&self.0.dir.join(directory)).into_iter().map(move |(name, path)| (name, path, period))
        });
        let copies = copies.filter(|(name, ..)| !name.starts_with(DISCARDED));
        let time_left = |(name, path, period): (String, PathBuf, Duration)| {
            let retired = fs::metadata(&path).and_then(|directory| directory.modified()).ok()?;
            if let Ok(left) = (retired + period).duration_since(now) {
                return Some(left);
            }
            if may_be_last(&name) {
                tracing::debug!(volume = name, "a volume move's leftover copy can't be removed: there may be no other");
                // If this fails, the next call only asks earlier.
                let _ = File::open(&path).and_then(|directory| directory.set_modified(now));
                return Some(period);
            }
            match discard(&path) {
                Ok(()) => {
                    tracing::info!(volume = name, "removing the copy that a move has left");
                    self.notify();
                }
                Err(error) => tracing::warn!(
                    volume = name, %error,
                    "failed to remove a copy left over from a volume move"
                ),
            }
            None
        };
        copies.filter_map(time_left).min()
    }

    /// Removes discarded copies.
    pub fn sweep(&self) {
        for (name, path) in COPY_DIRECTORIES.into_iter().flat_map(|directory| entries(&self.0.dir.join(directory))) {
            if name.starts_with(DISCARDED)
                && let Err(error) = self.remove_directory(&path)
            {
                tracing::warn!(path = %path.display(), %error, "failed to remove a discarded copy of a volume");
            }
        }
    }

    /// Finds the frozen volumes when the engine starts. One whose retirement was interrupted has only its record left.
    pub(super) fn load_frozen(&self) {
        // A full disk is a reason for a move, and would have no block for it then. `retire` tries again, and reports
        // errors.
        let _ = create_private(&self.0.dir.join(RETAINED));
        let is_frozen = |name: &String| {
            let own = self.0.dir.join(name);
            own.join(FROZEN).exists() || (!own.exists() && self.has_retained_copy(name))
        };
        let frozen = self.list().iter().map(|volume| volume.name.clone()).filter(is_frozen).collect();
        self.0.table.lock().frozen = frozen;
    }

    /// Removes the retained content of a volume before its day is over. Returns whether there was any.
    pub(super) fn remove_retained(&self, name: &str) -> Result<bool> {
        if !self.has_retained_copy(name) {
            return Ok(false);
        }
        let discarded = discarded_name(&self.0.dir.join(RETAINED).join(name));
        let renamed = fs::rename(self.0.dir.join(RETAINED).join(name), &discarded);
        self.notify();
        renamed.and_then(|()| self.remove_directory(&discarded)).map_err(failed(name, "removed"))?;
        Ok(true)
    }

    /// Refuses to create the directory of a volume while it leaves, or while a copy of it arrives.
    pub(super) fn require_not_moving(&self, table: &VolumeTable, name: &str) -> Result<()> {
        if table.frozen.contains(name) || self.incoming(name).exists() { Err(moving(name)) } else { Ok(()) }
    }

    /// Refuses a user's container that would get an empty volume in place of one that has moved away.
    pub(crate) fn require_not_moved(&self, mounts: &[v1::Mount]) -> Result<()> {
        names_of(mounts).try_for_each(|name| self.require_not_retained(&name))
    }

    /// The error for a volume that a container needs, and that does not exist.
    pub(super) fn absent(&self, name: &str) -> Error {
        if !self.has_retained_copy(name) {
            return missing(name);
        }
        let hint = format!(
            "use it there. This node keeps its content from before the move: \"skep volume move --adopt --force {name} NODE\" returns \
             to that, and \"skep volume rm NODE/{name}\" removes it"
        );
        Error::conflict(format!("volume {name} was moved to another node"), hint)
    }

    /// Checks that a new volume with this name would not hide a copy from before a move, which may be the last data.
    ///
    /// # Errors
    /// This node keeps such a copy.
    pub fn require_not_retained(&self, name: &str) -> Result<()> {
        if self.find(name).is_err() && self.has_retained_copy(name) { Err(self.absent(name)) } else { Ok(()) }
    }

    /// Waits until none of these volumes is frozen or lacks its lease, or until the timeout.
    pub(crate) async fn wait_until_thawed(&self, names: &[String]) {
        let thawed = async {
            while names.iter().any(|name| self.is_frozen(name) || self.require_lease(name).is_err()) {
                tokio::time::sleep(THAW_POLL_INTERVAL).await;
            }
        };
        // After the timeout, the mount fails with the reason.
        let _ = tokio::time::timeout(THAW_TIMEOUT, thawed).await;
    }

    /// Waits until the managers have ended a move to this node. Only then does the volume get its data version, without
    /// which a recovery would take a backup for one of another volume.
    pub(super) async fn await_arrival(&self, name: &str) -> Result<()> {
        let arrived = async {
            while self.confirmed_claim(name).is_some_and(|claim| claim.arriving) {
                tokio::time::sleep(THAW_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(THAW_TIMEOUT, arrived).await.map_err(|_| moving(name))
    }

    /// Renames a directory to the content of a new volume. If the directory is gone, an earlier attempt has done that.
    fn install(&self, volume: &MovedVolume, content: &Path) -> Result<()> {
        let name = volume.name.as_str();
        let own = self.mountpoint(name);
        let rename = || {
            if content.exists() {
                self.rename_into_place(name, content)?;
            }
            File::open(&own)?;
            // The volume is back, so the content from before it left is of no use.
            discard(&self.0.dir.join(RETAINED).join(name))?;
            file::sync_parent(&own).and_then(|()| file::sync_parent(&self.0.dir.join(name)))
        };
        rename().map_err(failed(name, "installed"))?;
        self.notify();
        if self.find(name).is_err() {
            // With another time, its backups would count as those of another volume.
            let created_ns = if volume.created_ns == 0 { unix_ns(SystemTime::now()) } else { volume.created_ns };
            let labels = volume.labels.clone();
            let volume = LocalVolume { name: name.to_owned(), created_ns, labels, ..LocalVolume::default() };
            self.0.records.save(name, &volume)?;
            self.0.table.lock().volumes.insert(name.to_owned(), volume.into());
            self.announce(name, VolumeAction::Create);
        }
        Ok(())
    }

    fn rename_into_place(&self, name: &str, content: &Path) -> io::Result<()> {
        let (copy, own) = (content.parent().unwrap_or(content), self.0.dir.join(name));
        // A conversion replaces the volume.
        if self.is_frozen(name) && self.mountpoint(name).exists() {
            self.set_aside(&own, RETAINED, name)?;
        }
        match fs::remove_dir(self.mountpoint(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.remove_directory(&own)?,
        }
        if subvolume_at(copy).is_none() {
            return fs::create_dir(&own).and_then(|()| fs::rename(content, self.mountpoint(name)));
        }
        file::remove_durably(&copy.join(FROZEN))?;
        fs::rename(copy, own)
    }

    /// Returns whether there was a volume without files and without containers.
    fn delete_if_empty(&self, name: &str) -> bool {
        // No container can get the volume while the table is locked.
        let mut table = self.0.table.lock();
        table.volumes.get(name).is_some_and(|volume| volume.options.is_empty())
            && fs::read_dir(self.mountpoint(name)).is_ok_and(|mut files| files.next().is_none())
            && self.delete_locked(&mut table, name).is_ok()
    }

    pub(super) fn announce(&self, name: &str, action: VolumeAction) {
        match action {
            VolumeAction::Create => self.note_created(name),
            _ => self.notify(),
        }
        // A lease belongs to one volume, and not to the next with its name.
        if matches!(action, VolumeAction::Create | VolumeAction::Destroy)
            && let Err(error) = self.0.leases.remove(name)
        {
            tracing::warn!(volume = name, %error, "the failover state of a removed volume can't be deleted");
        }
        self.0.observer.volume(name, action);
    }

    fn is_frozen(&self, name: &str) -> bool {
        self.0.table.lock().frozen.contains(name)
    }

    /// Whether this node keeps the content that a volume had before a move.
    pub fn has_retained_copy(&self, name: &str) -> bool {
        names::check("volume", name).is_ok() && self.0.dir.join(RETAINED).join(name).join(CONTENT).exists()
    }

    /// The content of each retained copy, by the name of its volume.
    pub fn retained_directories(&self) -> BTreeMap<String, PathBuf> {
        let copies = entries(&self.0.dir.join(RETAINED)).into_iter().filter(|(name, _)| self.has_retained_copy(name));
        copies.map(|(name, directory)| (name, directory.join(CONTENT))).collect()
    }

    /// Whether a move to this node has begun its copy.
    pub(super) fn has_incoming(&self) -> bool {
        entries(&self.0.dir.join(INCOMING)).iter().any(|(name, _)| !name.starts_with(DISCARDED))
    }

    fn incoming(&self, name: &str) -> PathBuf {
        self.0.dir.join(INCOMING).join(name)
    }
}

/// The error for the use of a volume that is frozen or arrives.
pub(super) fn moving(name: &str) -> Error {
    Error::conflict(format!("volume {name} is being moved between nodes"), "try again when the move has ended")
}

pub(super) fn failed(name: &str, verb: &str) -> impl Fn(io::Error) -> Error {
    let what = format!("volume {name} can't be {verb}");
    move |error| Error::failed(&what, &error)
}

/// Writes the file [`FROZEN`] into the directory of a copy.
pub(super) fn mark_frozen(copy: &Path, version: Option<DataVersion>, content_time: SystemTime) -> io::Result<()> {
    let path = copy.join(FROZEN);
    let mut marker = File::create(&path)?;
    // A full disk is a reason for a move, and may still take an empty file.
    let _ = marker.write_all(&version.unwrap_or_default().encode_to_vec());
    marker.set_modified(content_time)?;
    marker.sync_all().and_then(|()| file::sync_parent(&path))
}

/// The version that [`mark_frozen`] has stored.
pub(super) fn frozen_version(copy: &Path) -> Option<DataVersion> {
    read_version(&copy.join(FROZEN))
}

pub(super) fn read_version(file: &Path) -> Option<DataVersion> {
    let encoded = fs::read(file).ok().filter(|encoded| !encoded.is_empty())?;
    DataVersion::decode(encoded.as_slice()).ok()
}

/// Only root may enter: a copy can contain devices and setuid programs.
pub(super) fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Frees the name of a copy at once. Its removal may take minutes.
pub(super) fn discard(copy: &Path) -> io::Result<()> {
    match fs::rename(copy, discarded_name(copy)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        renamed => renamed,
    }
}

fn discarded_name(copy: &Path) -> PathBuf {
    copy.with_file_name(format!("{DISCARDED}{}", new_id()))
}

/// The names and paths in a directory that may be missing.
pub(super) fn entries(directory: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().filter(|entry| entry.file_name() != POOL);
    entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path())).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::tests::{open, volume};
    use super::*;

    fn moved() -> MovedVolume {
        MovedVolume { name: "data".into(), created_ns: 7, ..MovedVolume::default() }
    }

    fn content(volumes: &Volumes) -> String {
        fs::read_to_string(volumes.open_for("c", "data").unwrap().join("file")).unwrap()
    }

    #[test]
    fn a_frozen_or_retired_volume_cannot_be_mounted_and_is_retained_for_a_day() {
        let dir = tempfile::tempdir().unwrap();
        let restart = || open(dir.path()).unwrap();
        restart().insert(volume("data")).unwrap();
        fs::write(restart().mountpoint("data").join("file"), "rows").unwrap();
        restart().retire("data").unwrap();
        assert_eq!(content(&restart()), "rows", "only a frozen volume is retired");
        restart().freeze("data").unwrap();
        assert!(restart().open_for("c", "data").is_err() && restart().delete("data").is_err());
        restart().thaw("data").unwrap();
        assert_eq!(content(&restart()), "rows");
        for is_adopted in [true, false] {
            restart().freeze("data").unwrap();
            restart().retire("data").unwrap();
            assert!(restart().open_for("c", "data").unwrap_err().to_string().contains("was moved"));
            assert!(restart().expire_retained(SystemTime::now() + KEEP / 2, |_| false).is_some());
            assert!(restart().retained()["data"] > UnixTime::EPOCH);
            if is_adopted {
                restart().adopt(&moved()).unwrap();
                assert!(restart().retained().is_empty());
                assert_eq!(content(&restart()), "rows");
            }
        }
        let late = SystemTime::now() + KEEP * 2;
        assert_eq!(restart().expire_retained(late, |name| name == "data"), Some(KEEP));
        assert!(restart().expire_retained(late + KEEP / 2, |_| false).is_some(), "the last data has got another day");
        assert_eq!(restart().expire_retained(late + KEEP * 2, |_| false), None);
        restart().sweep();
        assert!(restart().adopt(&moved()).is_err() && entries(&restart().0.dir.join(RETAINED)).is_empty());
    }

    #[test]
    fn retained_content_that_is_displaced_becomes_a_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = open(dir.path()).unwrap();
        volumes.insert(volume("data")).unwrap();
        fs::write(volumes.mountpoint("data").join("file"), "rows").unwrap();
        volumes.freeze("data").and_then(|()| volumes.retire("data")).and_then(|()| volumes.displace("data")).unwrap();
        let volumes = open(dir.path()).unwrap();
        let former = volumes.open_for("c", &volumes.list()[0].name).unwrap();
        assert!(volumes.retained().is_empty() && former.join("file").exists());
    }

    #[test]
    fn the_copy_of_a_failed_move_stays_while_it_may_be_the_last_data() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = open(dir.path()).unwrap();
        fs::create_dir_all(volumes.begin_incoming("data", None).unwrap().content.join("part")).unwrap();
        fs::create_dir(volumes.begin_incoming("empty", None).unwrap().content).unwrap();
        volumes.retain_incoming(&BTreeSet::new()).unwrap();
        assert!(volumes.adopt(&moved()).is_err());
        volumes.insert(volume("data")).unwrap();
        for (days, may_be_last, copies) in [(0, false, 1), (1, true, 1), (2, false, 0)] {
            volumes.expire_retained(SystemTime::now() + KEEP * days, |_| may_be_last);
            assert_eq!(volumes.incomplete().len(), copies, "day {days}");
        }
    }

    #[test]
    fn only_a_complete_copy_is_installed_and_never_over_other_data() {
        let dir = tempfile::tempdir().unwrap();
        let restart = || open(dir.path()).unwrap();
        restart().insert(volume("data")).unwrap();
        let incoming = restart().begin_incoming("data", None).unwrap();
        assert!(restart().insert(volume("data")).is_err(), "the empty volume is gone, and no other can be created");
        fs::create_dir(&incoming.content).unwrap();
        fs::write(incoming.content.join("file"), "rows").unwrap();
        restart().complete_incoming("data", "earlier").unwrap();
        assert!(restart().install_incoming(&moved(), "move").is_err());
        restart().complete_incoming("data", "move").unwrap();
        for _ in 0..2 {
            restart().install_incoming(&moved(), "move").unwrap();
            assert_eq!(restart().find("data").unwrap().created_ns, 7);
            assert_eq!(content(&restart()), "rows");
        }
        assert!(restart().begin_incoming("data", None).is_err());
        restart().retain_incoming(&BTreeSet::new()).unwrap();
        restart().sweep();
        assert_eq!((content(&restart()).as_str(), entries(&restart().0.dir.join(INCOMING)).len()), ("rows", 0));
    }
}
