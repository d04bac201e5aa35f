//! Volumes in subvolumes of btrfs. The directory of such a volume is a link to `.pool/SUBVOLUME/NAME`, so all other
//! code finds it in its usual place, and a move renames only the link.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use skep_common::file;
use skep_proto::time::unix_ns;
use skep_proto::v1::{LocalVolume, Mount};
use skep_runtime::btrfs;
use tokio::task::spawn_blocking;

use super::moves::{COPY_DIRECTORIES, FROZEN, RETAINED, create_private, failed};
use super::pool::POOL;
use super::{Volumes, missing, wanted};
use crate::error::{Error, Result};
use crate::events::VolumeAction;
use crate::{names, new_id};

/// How often the free space of the pool is checked.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);

impl Volumes {
    /// Why this node can have no subvolumes: the end of a sentence about it.
    pub fn why_no_snapshots(&self) -> Option<&'static str> {
        self.0.pool.unsupported_reason()
    }

    /// Whether this node stores anything in subvolumes.
    pub fn has_subvolumes(&self) -> bool {
        *self.0.pool.exists.borrow()
    }

    /// The name of the subvolume whose snapshots have a volume. They don't have a displaced one under its new name.
    pub fn subvolume_of(&self, name: &str) -> Option<String> {
        let link = self.0.dir.join(name);
        subvolume_at(&link).filter(|_| fs::read_link(&link).is_ok_and(|directory| directory.ends_with(name)))
    }

    /// Gives the subvolumes space for this many more bytes, if the disk has it.
    pub fn make_room(&self, bytes: u64) {
        if let Err(error) = self.0.pool.make_room(bytes) {
            tracing::debug!(%error, "the space for volumes with standby copies can't grow");
        }
    }

    /// The bytes of the disk that the btrfs image occupies without content. 0: there is no image.
    pub fn pool_headroom(&self) -> u64 {
        self.0.pool.unused_bytes()
    }

    /// Keeps enough space free in the pool, but not too much, until the future is dropped.
    pub(crate) async fn maintain_pool(&self) {
        let mut exists = self.0.pool.exists.subscribe();
        while exists.wait_for(|exists| *exists).await.is_ok() {
            tokio::time::sleep(SPACE_INTERVAL).await;
            let this = self.clone();
            let maintain = move || {
                this.make_room(0);
                if this.0.pool.is_short_of_space() {
                    this.remove_sent_snapshots()?;
                }
                this.0.pool.remove_if_empty()?;
                // A move makes room for its whole copy in advance.
                if this.has_incoming() { Ok(()) } else { this.0.pool.shrink() }
            };
            if let Ok(Err(error)) = spawn_blocking(maintain).await {
                tracing::debug!(%error, "space of the subvolumes can't be freed");
            }
        }
    }

    /// Puts the new volumes of a task into one subvolume if it asks for a standby copy.
    pub(crate) async fn place_new_volumes(&self, mounts: &[Mount]) {
        if mounts.iter().any(|mount| mount.wanted_failover().is_some()) {
            let plain = mounts.iter().filter(|mount| mount.is_of_node() && wanted(mount).options.is_empty());
            let is_placeable = |name: &String| {
                let claim = self.claim(name);
                claim.named && (!claim.has_data || self.is_present(name))
            };
            self.place_together(plain.map(|mount| mount.source.clone()).filter(is_placeable).collect()).await;
        }
    }

    /// Makes those of these volumes that do not exist yet appear in one subvolume with the others. That spares their
    /// services the restart of a conversion, which the managers order if this fails.
    pub async fn place_together(&self, names: Vec<String>) {
        let this = self.clone();
        let place = move || {
            if let Some(reason) = this.why_no_snapshots() {
                return Err(io::Error::other(format!("this node {reason}")));
            }
            let names = Vec::from_iter(names.iter().filter(|name| names::check("volume", name).is_ok()));
            let subvolume = names.iter().find_map(|name| this.subvolume_of(name)).unwrap_or_else(new_id);
            let mut new = names.into_iter().filter(|name| !this.0.dir.join(name).exists());
            new.try_for_each(|name| this.create_in(&subvolume, name, &this.0.dir.join(name)))
        };
        if let Ok(Err(error)) = spawn_blocking(place).await {
            tracing::warn!(%error, "a new volume can't be in a subvolume");
        }
    }

    /// Creates the directory of a volume in a subvolume, and a link to it.
    pub(super) fn create_in(&self, subvolume: &str, name: &str, link: &Path) -> io::Result<()> {
        let (_pool, path) = (self.0.pool.lock()?, self.0.pool.path(subvolume));
        if !path.exists() {
            btrfs::create_subvolume(&path)?;
        }
        fs::create_dir(path.join(name))?;
        rustix::fs::syncfs(fs::File::open(&path)?)?;
        self.link(subvolume, name, link).inspect_err(|_| drop(fs::remove_dir(path.join(name))))
    }

    pub(super) fn link(&self, subvolume: &str, name: &str, link: &Path) -> io::Result<()> {
        // Links are relative, so that the data directory can be moved. These make them valid wherever a copy is.
        for directory in COPY_DIRECTORIES.map(|directory| self.0.dir.join(directory)) {
            if !directory.join(POOL).is_symlink() {
                create_private(&directory)?;
                symlink(Path::new("..").join(POOL), directory.join(POOL))?;
            }
        }
        symlink(Path::new(POOL).join(subvolume).join(name), link)?;
        file::sync_parent(link)
    }

    /// Removes the directory of a volume or of a copy. A subvolume goes with its last volume.
    pub(super) fn remove_directory(&self, path: &Path) -> io::Result<()> {
        if let Some(subvolume) = subvolume_at(path) {
            skep_tree::remove(&self.0.dir.join(fs::read_link(path)?))?;
            let _pool = self.0.pool.lock()?;
            let _ = fs::remove_dir(self.0.pool.path(&subvolume));
        }
        skep_tree::remove(path)
    }

    /// Gives a volume or its retained content another name, because another copy takes over. It may have writes which
    /// that one lacks, so only a user removes it.
    ///
    /// # Errors
    /// A container has it open, or the disk fails.
    pub fn displace(&self, name: &str) -> Result<()> {
        let is_retained = !self.is_present(name) && self.has_retained_copy(name);
        let mut table = self.0.table.lock();
        if table.running.values().any(|names| names.contains(name)) {
            return Err(Error::Conflict(format!("another volume {name} is in use on this node")));
        }
        let (LocalVolume { created_ns, mut labels, options, .. }, directory) = match table.volumes.get(name) {
            _ if is_retained => {
                let retained = self.0.dir.join(RETAINED).join(name);
                file::remove_durably(&retained.join(FROZEN)).map_err(failed(name, "renamed"))?;
                (LocalVolume { created_ns: unix_ns(SystemTime::now()), ..LocalVolume::default() }, retained)
            }
            Some(record) => (LocalVolume::clone(record), self.0.dir.join(name)),
            None => return Err(missing(name)),
        };
        labels.retain(|label, _| label == skep_proto::STACK_LABEL);
        let new = format!("{name:.200}-former-{}", jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S"));
        let renamed = LocalVolume { name: new.clone(), created_ns, labels, options, ..LocalVolume::default() };
        self.0.records.save(&new, &renamed)?;
        let path = self.0.dir.join(&new);
        fs::rename(directory, &path).map_err(failed(name, "renamed"))?;
        table.volumes.remove(name);
        table.volumes.insert(new.clone(), renamed.into());
        drop(table);
        tracing::warn!(volume = name, kept_as = new, "another copy of this volume has taken over");
        self.announce(name, VolumeAction::Destroy);
        self.announce(&new, VolumeAction::Create);
        file::sync_parent(&path).map_err(failed(name, "renamed"))?;
        self.0.records.remove(name)
    }
}

/// The subvolume into which a link leads.
pub(super) fn subvolume_at(link: &Path) -> Option<String> {
    Some(fs::read_link(link).ok()?.strip_prefix(POOL).ok()?.parent()?.to_str()?.to_owned())
}
