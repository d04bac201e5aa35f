//! The directory on btrfs in which a node has its subvolumes. All calls block.
//!
//! If the data directory has another file system, the pool is a mounted image. All blocks of that are allocated, so a
//! full disk never fails a write of btrfs. It grows before it is full, returns unused space while the disk is under
//! pressure, and is removed when it is empty.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use backon::{BlockingRetryable as _, ConstantBuilder};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::mount::{UnmountFlags, unmount};
use skep_runtime::btrfs;
use skep_tree::{DiskUsage, Supply};
use tokio::sync::watch;

use super::moves::create_private;

/// Its name among the volumes.
pub(super) const POOL: &str = ".pool";
/// The size of a new image: about the smallest that `mkfs.btrfs` takes.
const FIRST_BYTES: u64 = 128 << 20;
/// The free space that an image keeps: what a fast disk writes until the next check, or a quarter of its content.
const HEADROOM_BYTES: u64 = 2 << 30;
/// An image grows by multiples of this.
const STEP_BYTES: u64 = 32 << 20;
/// An image shrinks by this much at a time. It can't grow meanwhile, so each step must be short.
const SHRINK_BYTES: u64 = 512 << 20;
/// Shrinking leaves this much unallocated. Without it, btrfs can run out of space for metadata while data has room.
const UNALLOCATED_BYTES: u64 = 1 << 30;
/// With less free space, sent snapshots are removed, and no new ones are taken.
const SHORTAGE_BYTES: u64 = 64 << 20;
/// How long the kernel may take to release an image after its last mount.
const RELEASE: ConstantBuilder = ConstantBuilder::new().with_delay(Duration::from_millis(100)).with_max_times(200);
const PROGRAM_DIRECTORIES: &str = "/usr/local/sbin:/usr/sbin:/sbin";

#[derive(Debug)]
pub(super) struct SubvolumePool {
    root: PathBuf,
    image: PathBuf,
    /// Held while subvolumes appear, disappear or get another name.
    names: Mutex<()>,
    growth: Mutex<()>,
    pub(super) exists: watch::Sender<bool>,
}

impl SubvolumePool {
    /// Mounts the image, if there is one. After a failure, its volumes are missing.
    pub(super) fn open(volumes: &Path) -> Self {
        let (root, (names, growth, exists)) = (volumes.join(POOL), Default::default());
        let pool = Self { image: volumes.join(format!("{POOL}.btrfs")), root, names, growth, exists };
        if (pool.image.exists() || btrfs::contains(&pool.root))
            && let Err(error) = pool.lock()
        {
            tracing::error!(image = %pool.image.display(), %error, "the volumes with standby copies can't be mounted");
        }
        pool
    }

    pub(super) fn path(&self, subvolume: &str) -> PathBuf {
        self.root.join(subvolume)
    }

    /// The names of all subvolumes.
    pub(super) fn list(&self) -> io::Result<Vec<String>> {
        if !*self.exists.borrow() {
            return Ok(Vec::new());
        }
        fs::read_dir(&self.root)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    /// Why this node can have no pool: the end of a sentence about it.
    pub(super) fn unsupported_reason(&self) -> Option<&'static str> {
        if *self.exists.borrow() || self.root.parent().is_some_and(btrfs::contains) {
            return None;
        }
        let module = format!("/lib/modules/{}/kernel/fs/btrfs", rustix::system::uname().release().to_string_lossy());
        match [module.as_str(), "/sys/fs/btrfs", "/dev/loop-control"].map(|path| Path::new(path).exists()) {
            [false, false, _] => Some("has no btrfs in its kernel"),
            [_, _, false] => Some("has no loop devices"),
            _ => mkfs().is_none().then_some("lacks mkfs.btrfs: install the package btrfs-progs there"),
        }
    }

    /// Creates and mounts the pool if necessary. It stays while the result exists.
    pub(super) fn lock(&self) -> io::Result<MutexGuard<'_, ()>> {
        let guard = self.names.lock();
        if !*self.exists.borrow() {
            create_private(&self.root)?;
            if !btrfs::contains(&self.root) {
                self.mount()?;
            }
            self.exists.send_replace(true);
            self.make_room(0)?;
        }
        Ok(guard)
    }

    fn mount(&self) -> io::Result<()> {
        if !self.image.try_exists()? {
            let unfinished = self.image.with_extension("new");
            let formatted = format(&unfinished).and_then(|()| fs::rename(&unfinished, &self.image));
            formatted.inspect_err(|_| drop(fs::remove_file(&unfinished)))?;
            skep_common::file::sync_parent(&self.image)?;
        }
        let image = File::options().read(true).write(true).open(&self.image)?;
        // Two mounts through different devices would destroy it.
        (|| image.try_lock()).retry(RELEASE).call().map_err(|_| io::Error::other("its image is mounted elsewhere"))?;
        btrfs::mount_image(&image, &self.root)?;
        Ok(rustix::fs::chmod(&self.root, rustix::fs::Mode::RWXU)?)
    }

    /// Lets the image grow, so that it has its headroom after this many more bytes. It leaves the node's reserve, and
    /// takes at most half of the rest as headroom.
    pub(super) fn make_room(&self, bytes: u64) -> io::Result<()> {
        let _growing = self.growth.lock();
        if !*self.exists.borrow() || !self.image.exists() {
            return Ok(());
        }
        let (image, inner) = (File::options().write(true).open(&self.image)?, statvfs(&self.root)?);
        let (total, free) = (inner.f_blocks * inner.f_frsize, inner.f_bavail * inner.f_frsize);
        let (spare, metadata) = (skep_tree::spare_bytes(&image).unwrap_or(0), image.metadata()?);
        let headroom = full_headroom(total.saturating_sub(free)).min((spare + free).saturating_sub(bytes) / 2);
        let missing = bytes.saturating_add(headroom).saturating_sub(free);
        // Space for a part of a copy would be of no use.
        let growth = if missing <= spare { missing / STEP_BYTES * STEP_BYTES } else { 0 };
        // `fstrim` makes holes.
        if growth > 0 || metadata.blocks() * 512 < metadata.len() {
            fallocate(&image, FallocateFlags::empty(), 0, total + growth)?;
            image.sync_all()?;
            btrfs::grow_to_image(&self.root)?;
        }
        Ok(())
    }

    /// Returns one step of unused space to the disk, if that is under pressure. Holes would be simpler, but then a full
    /// disk could fail a write of btrfs.
    pub(super) fn shrink(&self) -> io::Result<()> {
        let _resizing = self.growth.lock();
        if !*self.exists.borrow() || !self.image.exists() || !DiskUsage::of(&self.image)?.is_short_of_bytes() {
            return Ok(());
        }
        let image = File::options().write(true).open(&self.image)?;
        // If somebody has unmounted the image, the call would resize the file system of the data directory.
        if fs::metadata(&self.root)?.dev() == image.metadata()?.dev() {
            return Err(io::Error::other("its image is not mounted"));
        }
        let (inner, allocated) = (DiskUsage::of(&self.root)?.bytes, btrfs::allocated_bytes(&self.root)?);
        let Some(size) = smaller_size(image.metadata()?.len(), inner, allocated) else { return Ok(()) };
        btrfs::shrink_image(&image, &self.root, size)
    }

    /// The bytes of the disk that the image occupies without content. 0: there is no image.
    pub(super) fn unused_bytes(&self) -> u64 {
        if !*self.exists.borrow() || !self.image.exists() {
            return 0;
        }
        DiskUsage::of(&self.root).map_or(0, |inner| inner.bytes.free)
    }

    pub(super) fn is_short_of_space(&self) -> bool {
        statvfs(&self.root).is_ok_and(|disk| disk.f_bavail * disk.f_frsize < SHORTAGE_BYTES)
    }

    pub(super) fn remove_if_empty(&self) -> io::Result<()> {
        let (Some(_names), Some(_growth)) = (self.names.try_lock(), self.growth.try_lock()) else { return Ok(()) };
        if *self.exists.borrow() && fs::read_dir(&self.root)?.next().is_none() {
            if self.image.exists() {
                // This also fails if the directory is empty because somebody has unmounted it.
                unmount(&self.root, UnmountFlags::empty())?;
            }
            self.exists.send_replace(false);
            skep_common::file::remove_durably(&self.image)?;
            fs::remove_dir(&self.root)?;
        }
        Ok(())
    }
}

/// The free space of an image with this much content, if the disk has room.
fn full_headroom(used: u64) -> u64 {
    HEADROOM_BYTES.max(used / 4)
}

/// The size of an image after one step of shrinking. `inner`: its file system. `None`: it would lose its headroom.
fn smaller_size(image_bytes: u64, inner: Supply, allocated: u64) -> Option<u64> {
    let used = inner.total.saturating_sub(inner.free);
    let smallest = (used + full_headroom(used)).max(allocated + UNALLOCATED_BYTES);
    image_bytes.checked_sub(SHRINK_BYTES).filter(|size| *size >= smallest)
}

/// Unmounts the pool of the engine with this data directory, while no daemon and no container runs.
///
/// # Errors
/// The kernel refuses that.
pub fn unmount_pool(data_dir: &Path) -> io::Result<()> {
    let root = data_dir.join("volumes").join(POOL);
    if root.exists() { skep_runtime::unmount_volume(&root) } else { Ok(()) }
}

fn mkfs() -> Option<PathBuf> {
    let directories = format!("{}:{PROGRAM_DIRECTORIES}", std::env::var("PATH").unwrap_or_default());
    let mut programs = std::env::split_paths(&directories).map(|directory| directory.join("mkfs.btrfs"));
    programs.find(|program| program.is_absolute() && program.exists())
}

fn format(path: &Path) -> io::Result<()> {
    let image = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    skep_tree::check_room(&image, FIRST_BYTES)?;
    fallocate(&image, FallocateFlags::empty(), 0, FIRST_BYTES)?;
    let program = mkfs().ok_or_else(|| io::Error::other("mkfs.btrfs is missing"))?;
    // A second copy of the metadata would slow each commit down, and the standby is one already.
    let output = Command::new(program).args(["--quiet", "--nodiscard", "--metadata", "single"]).arg(path).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("mkfs.btrfs: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    image.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_shrinks_in_steps_and_keeps_its_headroom() {
        let smaller = |image: u64, total: u64, used: u64| {
            let inner = Supply { free: (total - used) << 20, total: total << 20 };
            smaller_size(image << 20, inner, used << 20).map(|size| size >> 20)
        };
        assert_eq!(smaller(10_240, 10_240, 100), Some(9728));
        assert_eq!(smaller(2560, 2560, 100), None);
        assert_eq!(smaller(128, 128, 10), None);
        assert_eq!(smaller(50_000, 50_000, 40_000), None, "a quarter of the content stays free");
        assert_eq!(smaller(3072, 2560, 100), Some(2560), "a crash has left the end of the image");
        assert_eq!(smaller_size(10 << 30, Supply { free: 9 << 30, total: 10 << 30 }, 9 << 30), None, "it is allocated");
    }
}
