//! The snapshots of standby copies, on both nodes. The worker decides; all calls block, and can be repeated after a
//! crash.
//!
//! Their names in the pool are `STANDBY.ROLE.NUMBER`. A standby also has the directory `.standby/STANDBY`, with marks.
//! When a copy ends, its last snapshot becomes the retained content of its volumes. A promotion adopts that.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use prost::Message as _;
use skep_common::file;
use skep_lifecycle::volume::admits;
use skep_proto::time::unix_ns;
use skep_proto::v1::{DataVersion, MovedVolume};
use skep_runtime::btrfs::{self, SnapshotMode};

use super::Volumes;
use super::moves::{
    CONTENT, IncomingVolume, RETAINED, create_private, discard, entries, failed, mark_frozen, read_version,
};
use super::subvolumes::subvolume_at;
use crate::error::{Error, Result};

const MARKS: &str = ".standby";
/// The copy has all writes before the time of this file.
const CONTENT_TIME: &str = "content";
/// The standby granted a lease at the time of this file, while its copy was behind.
const GRANT_TIME: &str = "granted";
/// Followed by the name of a volume: its data version in the copy.
const VERSION: &str = "version.";
/// The standby grants no lease.
const REVOKED: &str = "revoked";

/// The role of the primary's snapshots: the one that the standby has, and the one that it gets.
const SENT: &str = "sent";
/// The role of the standby's snapshot after its last complete pass.
const COMPLETE: &str = "complete";
/// The role of subvolumes that only this daemon uses.
const TEMPORARY: &str = "temporary";

/// A snapshot or subvolume with the directories of volumes.
#[derive(Debug)]
pub struct VolumeSnapshot {
    /// It rises, and is the same on both nodes.
    pub number: u64,
    /// The subvolume.
    pub path: PathBuf,
    /// It is removed when this value is dropped.
    is_temporary: bool,
}

impl VolumeSnapshot {
    /// The content of a volume, relative to [`VolumeSnapshot::path`].
    pub fn content(volume: &str) -> PathBuf {
        Path::new(volume).join(CONTENT)
    }

    /// Where a volume is received.
    pub fn incoming(&self, volume: &str) -> IncomingVolume {
        IncomingVolume::within(&self.path.join(volume))
    }
}

impl Drop for VolumeSnapshot {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        // After a failure, the next daemon removes it.
        let remove = move || drop(btrfs::remove_subvolume(&path));
        match tokio::runtime::Handle::try_current() {
            _ if !self.is_temporary => {}
            Ok(runtime) => drop(runtime.spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }
}

/// The space that a standby has for a new copy of some volumes.
#[derive(Debug)]
pub struct Reclaimable {
    /// The content of the copies that it may remove.
    pub removed: Vec<PathBuf>,
    /// The content that it had as their primary. That stays, and the other copies may share its blocks.
    pub displaced: Vec<PathBuf>,
    /// What is free besides all of them.
    pub spare_bytes: u64,
}

/// What a node stores for one standby copy.
#[derive(Debug, Clone)]
pub struct StandbyStore {
    volumes: Volumes,
    id: String,
}

impl StandbyStore {
    /// The primary takes a snapshot of some volumes. Returns the snapshot `base`, if it still has that, and the new
    /// one. They are the same if nothing has changed.
    ///
    /// # Errors
    /// The volumes are not the expected data in one subvolume, or the disk fails. [`io::ErrorKind::QuotaExceeded`]: the
    /// volumes can't spare the space for a snapshot.
    pub fn take_snapshot(&self, names: &[String], base: u64) -> io::Result<(Option<VolumeSnapshot>, VolumeSnapshot)> {
        let (volumes, pool) = (&self.volumes, &self.volumes.0.pool);
        let base = Some(self.snapshot(SENT, base)).filter(|base| base.path.exists());
        // Other or older data must never replace the copy. A common snapshot proves the same as a manager's data
        // version.
        let is_expected = |name: &String| match (volumes.confirmed_claim(name), volumes.find(name)) {
            (Some(claim), Ok(record)) => claim.named && admits(&claim, record.data_version),
            _ => base.is_some(),
        };
        let subvolume_of =
            |name: &String| volumes.subvolume_of(name).filter(|_| volumes.is_present(name) && is_expected(name));
        let subvolumes = Vec::from_iter(names.iter().map(subvolume_of).collect::<BTreeSet<_>>());
        let [Some(subvolume)] = subvolumes.as_slice() else {
            return Err(io::Error::other(
                "the volumes to replicate are missing, or are not in the same btrfs subvolume",
            ));
        };
        let known = base.as_ref().map_or(0, |base| base.number);
        self.remove(|role, number| role == SENT && number != known)?;
        if let Some(old) = &base
            && !btrfs::has_changed(&pool.path(subvolume), &old.path)?
        {
            return Ok((base, self.snapshot(SENT, known)));
        }
        // The space of removed snapshots counts only after a commit.
        if pool.shortage().is_some()
            && let Some(shortage) = pool.commit().map(|()| pool.shortage())?
        {
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, shortage));
        }
        let new = self.snapshot(SENT, unix_ns(SystemTime::now()).unsigned_abs().max(known + 1));
        btrfs::snapshot(&pool.path(subvolume), &new.path, SnapshotMode::ReadOnly)?;
        Ok((base, new))
    }

    /// A temporary, writable snapshot of the snapshot with this number, on either node. For 0, an empty subvolume.
    ///
    /// # Errors
    /// The snapshot is gone, or the disk fails.
    pub fn branch(&self, number: u64) -> io::Result<VolumeSnapshot> {
        let mut known = [COMPLETE, SENT].into_iter().map(|role| self.snapshot(role, number));
        let source = known.find(|snapshot| snapshot.path.exists());
        if source.is_none() && number != 0 {
            return Err(io::Error::new(io::ErrorKind::NotFound, format!("snapshot {number} is gone")));
        }
        let mut branch = self.volumes.temporary(source.as_ref().map(|source| source.path.as_path()))?;
        branch.number = number;
        Ok(branch)
    }

    /// A temporary, writable snapshot of the earlier copy of some volumes that is most likely to have their present
    /// blocks: this standby's, that of an ended one, or what this node had as their primary. `None`: there is none.
    ///
    /// # Errors
    /// The disk fails.
    pub fn branch_earlier_copy(&self, names: &[String]) -> io::Result<Option<VolumeSnapshot>> {
        let Some(earlier) = self.earlier_copy(names) else { return Ok(None) };
        let branch = self.volumes.temporary(Some(&earlier))?;
        for name in names {
            // The marks of its former role.
            let mut others = entries(&branch.path.join(name)).into_iter().filter(|(entry, _)| entry != CONTENT);
            others.try_for_each(|(_, path)| skep_tree::remove(&path))?;
            fs::create_dir_all(branch.path.join(VolumeSnapshot::content(name)))?;
        }
        Ok(Some(branch))
    }

    fn earlier_copy(&self, names: &[String]) -> Option<PathBuf> {
        let pool = &self.volumes.0.pool;
        let mut subvolumes = pool.list().ok()?;
        subvolumes.retain(|name| parse(name).is_none_or(|(_, role, _)| role == COMPLETE));
        let rank = |path: PathBuf| {
            let count = names.iter().filter(|name| path.join(VolumeSnapshot::content(name)).exists()).count();
            (count > 0).then(|| (count, btrfs::last_change(&path).unwrap_or(0), path))
        };
        subvolumes.iter().filter_map(|name| rank(pool.path(name))).max().map(|(.., path)| path)
    }

    /// What [`StandbyStore::discard_all`] would gain for some volumes.
    ///
    /// # Errors
    /// The disk fails.
    pub fn reclaimable(&self, names: &[String]) -> io::Result<Reclaimable> {
        let volumes = &self.volumes;
        let complete = self.complete_copy().map(|(number, _)| self.snapshot(COMPLETE, number).path.clone());
        let of_standby = |name: &String| Some(complete.as_ref()?.join(VolumeSnapshot::content(name)));
        let mut retained = volumes.retained_directories();
        let contents = names.iter().filter_map(|name| of_standby(name).or_else(|| retained.remove(name)));
        let is_displaced =
            |link: &PathBuf| fs::read_link(link).is_ok_and(|target| names.iter().any(|name| target.ends_with(name)));
        let displaced = entries(&volumes.0.dir).into_iter().map(|(_, link)| link).filter(is_displaced);
        Ok(Reclaimable {
            removed: contents.collect(),
            displaced: displaced.map(|link| link.join(CONTENT)).collect(),
            spare_bytes: volumes.0.pool.commit().map(|()| volumes.0.pool.spare_bytes())?,
        })
    }

    /// Lets the kernel free the space of removed snapshots now, and not within a minute.
    ///
    /// # Errors
    /// The disk fails.
    pub fn release_space(&self) -> io::Result<()> {
        self.volumes.0.pool.commit()
    }

    /// Makes room for a new copy of some volumes: removes the complete copy, and their retained ones.
    ///
    /// # Errors
    /// The disk fails.
    pub fn discard_all(&self, names: &[String]) -> Result<()> {
        let failed = |error| Error::failed("the standby copy can't be removed", &error);
        self.discard().map_err(failed)?;
        names.iter().try_for_each(|name| self.volumes.remove_retained(name).map(drop))?;
        self.volumes.0.pool.commit().map_err(failed)
    }

    /// The number of the standby's complete copy, and a time before which that has all writes.
    pub fn complete_copy(&self) -> Option<(u64, SystemTime)> {
        let number =
            self.numbers().ok()?.into_iter().filter(|(role, _)| role == COMPLETE).map(|snapshot| snapshot.1).max()?;
        Some((number, fs::metadata(self.mark(CONTENT_TIME)).and_then(|mark| mark.modified()).ok()?))
    }

    /// The standby keeps these volumes of a complete pass, in place of the pass before.
    ///
    /// # Errors
    /// The copy has ended, or the disk fails.
    pub fn complete(&self, branch: &VolumeSnapshot, names: &[String]) -> io::Result<()> {
        let mut removed = entries(&branch.path).into_iter().filter(|(name, _)| !names.contains(name));
        removed.try_for_each(|(_, directory)| skep_tree::remove(&directory))?;
        let _pool = self.volumes.0.pool.lock()?;
        if self.volumes.0.pool.path(&self.id).exists() {
            return Err(io::Error::other("replication stopped because the standby copy was promoted to primary"));
        }
        create_private(&self.mark(""))?;
        btrfs::snapshot(&branch.path, &self.snapshot(COMPLETE, branch.number).path, SnapshotMode::Writable)?;
        self.remove(|role, number| role == COMPLETE && number != branch.number)
    }

    /// Removes the complete copy, so that nothing can promote it.
    ///
    /// # Errors
    /// The disk fails.
    pub fn discard(&self) -> io::Result<()> {
        file::remove_durably(&self.mark(CONTENT_TIME))?;
        self.remove(|role, _| role == COMPLETE)
    }

    /// Notes that the complete copy has all writes before a time. A power failure may bring an earlier time back.
    ///
    /// # Errors
    /// The disk fails.
    pub fn set_content_time(&self, time: SystemTime) -> io::Result<()> {
        let mark = self.mark(CONTENT_TIME);
        if let Ok(file) = File::open(&mark) {
            return file.set_modified(time);
        }
        let file = File::create(&mark)?;
        file.set_modified(time).and_then(|()| file.sync_all()).and_then(|()| file::sync_parent(&mark))
    }

    /// The data versions of the volumes in the complete copy.
    pub fn versions(&self) -> BTreeMap<String, DataVersion> {
        let marks = entries(&self.mark("")).into_iter();
        marks.filter_map(|(mark, path)| Some((mark.strip_prefix(VERSION)?.to_owned(), read_version(&path)?))).collect()
    }

    /// Notes the data version of a volume in the complete copy.
    ///
    /// # Errors
    /// The disk fails.
    pub fn set_version(&self, name: &str, version: DataVersion) -> io::Result<()> {
        file::replace_durably(&self.mark(&format!("{VERSION}{name}")), &version.encode_to_vec())
    }

    /// The time that [`StandbyStore::set_grant_time`] has stored last.
    pub fn grant_time(&self) -> Option<SystemTime> {
        fs::metadata(self.mark(GRANT_TIME)).and_then(|mark| mark.modified()).ok()
    }

    /// Stores the time of a lease. The file is empty, so a full disk can take it.
    ///
    /// # Errors
    /// The copy has ended, or the disk fails.
    pub fn set_grant_time(&self, time: SystemTime) -> io::Result<()> {
        let mark = self.mark(GRANT_TIME);
        let file = File::create(&mark)?;
        file.set_modified(time).and_then(|()| file.sync_all()).and_then(|()| file::sync_parent(&mark))
    }

    /// Whether the standby has promised to grant no further lease.
    pub fn is_revoked(&self) -> bool {
        self.mark(REVOKED).try_exists().unwrap_or(true)
    }

    /// Stores or ends that promise.
    ///
    /// # Errors
    /// The disk fails.
    pub fn set_revoked(&self, is_revoked: bool) -> io::Result<()> {
        let mark = self.mark(REVOKED);
        if is_revoked { file::replace_durably(&mark, &[]) } else { file::remove_durably(&mark) }
    }

    /// Makes the complete copy of a volume the volume of this node, which has no other one with that name.
    ///
    /// # Errors
    /// The copy lacks it, or the disk fails.
    pub fn promote(&self, volume: &MovedVolume) -> Result<()> {
        self.keep().map_err(|error| Error::failed("the standby copy can't be promoted", &error))?;
        let content = self.volumes.0.pool.path(&self.id).join(VolumeSnapshot::content(&volume.name));
        File::open(content).map_err(failed(&volume.name, "found in the standby copy"))?;
        self.volumes.adopt(volume)
    }

    /// Makes the complete copy the retained content of its volumes.
    fn keep(&self) -> io::Result<()> {
        let (volumes, subvolume) = (&self.volumes, self.volumes.0.pool.path(&self.id));
        let _pool = volumes.0.pool.lock()?;
        if let Some((number, time)) = self.complete_copy().filter(|_| !subvolume.exists()) {
            let copy = self.snapshot(COMPLETE, number);
            let versions = self.versions();
            for (name, directory) in entries(&copy.path) {
                mark_frozen(&directory, versions.get(&name).copied(), time)?;
            }
            fs::rename(&copy.path, &subvolume)?;
            rustix::fs::syncfs(File::open(&subvolume)?)?;
        }
        for (name, _) in entries(&subvolume) {
            let retained = volumes.0.dir.join(RETAINED).join(&name);
            if ![volumes.subvolume_of(&name), subvolume_at(&retained)].contains(&Some(self.id.clone())) {
                discard(&retained)?;
                volumes.link(&self.id, &name, &retained)?;
            }
        }
        Ok(())
    }

    fn end(&self) -> io::Result<()> {
        if self.mark("").exists() {
            self.keep()?;
            skep_tree::remove(&self.mark(""))?;
            self.volumes.notify();
        }
        self.remove(|_, _| true)
    }

    fn mark(&self, name: &str) -> PathBuf {
        self.volumes.0.dir.join(MARKS).join(&self.id).join(name)
    }

    fn snapshot(&self, role: &str, number: u64) -> VolumeSnapshot {
        let path = self.volumes.0.pool.path(&format!("{}.{role}.{number}", self.id));
        VolumeSnapshot { number, path, is_temporary: false }
    }

    /// The role and number of each snapshot.
    fn numbers(&self) -> io::Result<Vec<(String, u64)>> {
        let names = self.volumes.0.pool.list()?;
        let own = names.iter().filter_map(|name| parse(name)).filter(|(id, ..)| *id == self.id);
        Ok(own.map(|(_, role, number)| (role.to_owned(), number)).collect())
    }

    fn remove(&self, is_selected: impl Fn(&str, u64) -> bool) -> io::Result<()> {
        self.volumes.remove_snapshots(|id, role, number| id == self.id && is_selected(role, number))
    }
}

impl Volumes {
    /// What this node stores for the standby copy with an id of the managers.
    pub fn standby(&self, id: &str) -> StandbyStore {
        StandbyStore { volumes: self.clone(), id: id.to_owned() }
    }

    /// The content of each standby copy on this node, by the name of its volume: the last complete pass, or else the
    /// pass that is running.
    pub fn standby_directories(&self) -> BTreeMap<String, PathBuf> {
        let snapshots = self.0.pool.list().unwrap_or_default();
        let mut found = BTreeMap::new();
        for wanted in [TEMPORARY, COMPLETE] {
            let with_role = snapshots.iter().filter(|name| parse(name).is_some_and(|(_, role, _)| role == wanted));
            for (volume, directory) in with_role.flat_map(|snapshot| entries(&self.0.pool.path(snapshot))) {
                // The primary has temporary snapshots, too. They share the blocks of the volume.
                if wanted == COMPLETE || !self.is_present(&volume) {
                    found.insert(volume, directory.join(CONTENT));
                }
            }
        }
        found
    }

    /// Ends all other standby copies from and to this node.
    ///
    /// # Errors
    /// A snapshot is still being sent, or the disk fails.
    pub fn retain_standbys(&self, ids: &BTreeSet<String>) -> io::Result<()> {
        let names = self.0.pool.list()?;
        let of_snapshots = names.iter().filter_map(|name| parse(name)).filter(|(_, role, _)| *role != TEMPORARY);
        let mut known: BTreeSet<String> = of_snapshots.map(|(id, ..)| id.to_owned()).collect();
        known.extend(entries(&self.0.dir.join(MARKS)).into_iter().map(|(id, _)| id));
        known.difference(ids).try_for_each(|id| self.standby(id).end())
    }

    /// A snapshot of a subvolume, or an empty one, that is removed with the result.
    pub(super) fn temporary(&self, source: Option<&Path>) -> io::Result<VolumeSnapshot> {
        let (_pool, path) = (self.0.pool.lock()?, self.0.pool.path(&format!("{}.{TEMPORARY}.0", crate::new_id())));
        match source {
            Some(source) => btrfs::snapshot(source, &path, SnapshotMode::Writable)?,
            None => btrfs::create_subvolume(&path)?,
        }
        Ok(VolumeSnapshot { number: 0, path, is_temporary: true })
    }

    /// Frees the old blocks that are kept for standbys. These copies continue with a resync.
    pub(super) fn remove_sent_snapshots(&self) -> io::Result<()> {
        let pool = &self.0.pool;
        if pool.list()?.iter().filter_map(|name| parse(name)).all(|(_, role, _)| role != SENT) {
            return Ok(());
        }
        pool.shortages.send_replace(());
        self.remove_snapshots(|_, role, _| role == SENT)?;
        pool.commit()
    }

    /// Removes what an earlier daemon has left.
    pub(super) fn remove_temporary_snapshots(&self) -> io::Result<()> {
        self.remove_snapshots(|_, role, _| role == TEMPORARY)
    }

    fn remove_snapshots(&self, is_selected: impl Fn(&str, &str, u64) -> bool) -> io::Result<()> {
        let mut names = self.0.pool.list()?;
        names.retain(|name| parse(name).is_some_and(|(id, role, number)| is_selected(id, role, number)));
        names.iter().try_for_each(|name| btrfs::remove_subvolume(&self.0.pool.path(name)))
    }
}

/// The standby, role and number in the name of a snapshot.
fn parse(name: &str) -> Option<(&str, &str, u64)> {
    let mut parts = name.split('.');
    Some((parts.next()?, parts.next()?, parts.next()?.parse().ok()?))
}
