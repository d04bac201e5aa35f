//! Volumes in subvolumes of btrfs. The directory of such a volume is a link to `.pool/SUBVOLUME/NAME`, so all other
//! code finds it in its usual place, and a move renames only the link.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use skep_common::file;
use skep_proto::time::unix_ns;
use skep_proto::v1::{LocalVolume, Mount, MovedVolume};
use skep_runtime::btrfs;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::moves::{COPY_DIRECTORIES, FROZEN, RETAINED, create_private, failed, frozen_version};
use super::pool::{FreeSpace, POOL};
use super::{Volumes, missing, wanted};
use crate::error::{Error, Result};
use crate::events::VolumeAction;
use crate::{names, new_id};

/// How often the free space of the pool is checked.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the size of the pool is checked while the free space stays the same. A label may have changed, or the pool
/// may be empty.
const RESIZE_INTERVAL: Duration = Duration::from_secs(10);
/// How often a pool with little free space is checked for a shortage.
const SHORTAGE_INTERVAL: Duration = Duration::from_millis(100);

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

    /// The bytes of the disk that the btrfs image occupies, and how many of them have no content. `None`: there is no
    /// image. Blocks.
    pub fn image_bytes(&self) -> Option<(u64, u64)> {
        self.0.pool.image_bytes()
    }

    /// Changes when the snapshots for standbys are removed for lack of space. Their readers have to close them.
    pub fn shortages(&self) -> tokio::sync::watch::Receiver<()> {
        self.0.pool.shortages.subscribe()
    }

    /// Keeps enough space free in the pool, but not too much, until the future is dropped.
    pub(crate) async fn maintain_pool(&self) {
        // A resize may take long, and must not delay the removal of snapshots.
        let needs_resize = Notify::new();
        tokio::join!(self.monitor_space(&needs_resize), self.resize_pool(&needs_resize));
    }

    /// Removes snapshots when space is short, and asks for a resize when the free space has changed. A resize reads
    /// the trees of btrfs, which would be most of the CPU time of an idle node.
    async fn monitor_space(&self, needs_resize: &Notify) {
        let (mut exists, mut interval) = (self.0.pool.exists.subscribe(), SPACE_INTERVAL);
        let (mut known_space, mut resized_at) = (None, Instant::now());
        while exists.wait_for(|exists| *exists).await.is_ok() {
            sleep(interval).await;
            let this = self.clone();
            let Ok(space) = spawn_blocking(move || this.relieve_shortage()).await else { continue };
            interval = if space.is_some_and(FreeSpace::is_nearly_short) { SHORTAGE_INTERVAL } else { SPACE_INTERVAL };
            if space != known_space || resized_at.elapsed() >= RESIZE_INTERVAL {
                (known_space, resized_at) = (space, Instant::now());
                needs_resize.notify_one();
            }
        }
    }

    fn relieve_shortage(&self) -> Option<FreeSpace> {
        if self.0.pool.shortage().is_some()
            && let Err(error) = self.remove_sent_snapshots()
        {
            tracing::debug!(%error, "the snapshots for standbys can't be removed yet");
        }
        self.0.pool.free_space()
    }

    async fn resize_pool(&self, needs_resize: &Notify) {
        loop {
            needs_resize.notified().await;
            let this = self.clone();
            let resize = move || {
                this.0.pool.set_reserved(this.reserved_bytes());
                // A move makes room for its whole copy in advance.
                let shrunk = if this.has_incoming() { Ok(()) } else { this.0.pool.shrink() };
                this.make_room(0);
                this.0.pool.remove_if_empty().and(shrunk)
            };
            let (resized, ()) = tokio::join!(spawn_blocking(resize), sleep(SPACE_INTERVAL));
            if let Ok(Err(error)) = resized {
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
            tracing::warn!(%error, "the btrfs subvolume for a new volume can't be created");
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
        let (record, directory) = match table.volumes.get(name) {
            _ if is_retained => {
                let retained = self.0.dir.join(RETAINED).join(name);
                let (created_ns, data_version) = (unix_ns(SystemTime::now()), frozen_version(&retained));
                file::remove_durably(&retained.join(FROZEN)).map_err(failed(name, "renamed"))?;
                (LocalVolume { created_ns, data_version, ..LocalVolume::default() }, retained)
            }
            Some(record) => (LocalVolume::clone(record), self.0.dir.join(name)),
            None => return Err(missing(name)),
        };
        // By the data version, the managers still know it as a copy of the volume.
        let LocalVolume { created_ns, mut labels, options, data_version, .. } = record;
        labels.retain(|label, _| label == skep_proto::STACK_LABEL);
        let mut new = format!("{name:.200}-former-{}", jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S"));
        while table.volumes.contains_key(&new) {
            new.push_str("-2");
        }
        let renamed =
            LocalVolume { name: new.clone(), created_ns, labels, options, data_version, ..LocalVolume::default() };
        self.0.records.save(&new, &renamed)?;
        let path = self.0.dir.join(&new);
        fs::rename(directory, &path).map_err(failed(name, "renamed"))?;
        table.volumes.remove(name);
        table.volumes.insert(new.clone(), renamed.into());
        drop(table);
        tracing::warn!(
            volume = name,
            kept_as = new,
            "the volume failed over to another copy; the local copy was renamed"
        );
        self.announce(name, VolumeAction::Destroy);
        self.announce(&new, VolumeAction::Create);
        file::sync_parent(&path).map_err(failed(name, "renamed"))?;
        self.0.records.remove(name)
    }

    /// Undoes [`Volumes::displace`]: the volume `former` becomes this one, of which the node has no other data.
    ///
    /// # Errors
    /// A container has it, or the disk fails.
    pub fn take_former(&self, volume: &MovedVolume, former: &str) -> Result<()> {
        let name = &volume.name;
        let mut table = self.0.table.lock();
        if table.users.values().any(|names| names.contains(former)) {
            return Err(Error::conflict(format!("volume {former} is in use"), "remove its containers"));
        }
        let own = self.0.dir.join(name);
        let rename = || {
            self.remove_directory(&own)?;
            fs::rename(self.0.dir.join(former), &own)?;
            file::sync_parent(&own)
        };
        self.note_removal(former);
        rename().map_err(failed(former, "renamed"))?;
        table.volumes.remove(former);
        drop(table);
        self.announce(former, VolumeAction::Destroy);
        self.0.records.remove(former)?;
        self.adopt(volume)
    }
}

/// The subvolume into which a link leads.
pub(super) fn subvolume_at(link: &Path) -> Option<String> {
    Some(fs::read_link(link).ok()?.strip_prefix(POOL).ok()?.parent()?.to_str()?.to_owned())
}
