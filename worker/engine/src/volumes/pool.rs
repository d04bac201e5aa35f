//! The directory on btrfs in which a node has its subvolumes. All calls block.
//!
//! If the data directory has another file system, the pool is a mounted image; `image_size` decides how large that is.
//! It returns unused space while the disk is under pressure, and is removed when it is empty.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use backon::{BlockingRetryable as _, ConstantBuilder};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::mount::{UnmountFlags, unmount};
use skep_runtime::btrfs;
use skep_tree::DiskUsage;
use tokio::sync::watch;

use super::image_size::{ImageSize, ImageUsage, STEP_BYTES, Shortage, is_nearly_short};
use super::moves::create_private;

/// Its name among the volumes.
pub(super) const POOL: &str = ".pool";
/// The size of a new image: about the smallest that `mkfs.btrfs` takes.
const FIRST_BYTES: u64 = 128 << 20;
/// On a disk with less free space, data and metadata share their block groups. Otherwise one large file can get all of
/// a small image assigned to data, and then each write fails for lack of metadata space, even after its removal.
const MIXED_BELOW_BYTES: u64 = 8 << 30;
/// The largest part of its device that btrfs assigns at once.
const MAX_CHUNK_BYTES: u64 = 1 << 30;
/// How long the kernel may take to release an image after its last mount.
const RELEASE: ConstantBuilder = ConstantBuilder::new().with_delay(Duration::from_millis(100)).with_max_times(200);
const PROGRAM_DIRECTORIES: &str = "/usr/local/sbin:/usr/sbin:/sbin";

/// What the size of the image depends on, besides labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FreeSpace {
    pool_bytes: u64,
    /// Of the disk, in steps of [`STEP_BYTES`]: logs change it all the time.
    disk_steps: u64,
}

impl FreeSpace {
    /// Whether [`SubvolumePool::shortage`] needs frequent checks.
    pub(super) fn is_nearly_short(self) -> bool {
        is_nearly_short(self.pool_bytes)
    }
}

#[derive(Debug)]
pub(super) struct SubvolumePool {
    root: PathBuf,
    image: PathBuf,
    /// Held while subvolumes appear, disappear or get another name.
    names: Mutex<()>,
    growth: Mutex<()>,
    reserved_bytes: AtomicU64,
    pub(super) exists: watch::Sender<bool>,
    /// Changes when the snapshots for standbys are removed for lack of space.
    pub(super) shortages: watch::Sender<()>,
}

impl SubvolumePool {
    /// Mounts the image, if there is one. After a failure, its volumes are missing.
    pub(super) fn open(volumes: &Path) -> Self {
        let (root, image) = (volumes.join(POOL), volumes.join(format!("{POOL}.btrfs")));
        let (names, growth, reserved_bytes, exists, shortages) = Default::default();
        let pool = Self { root, image, names, growth, reserved_bytes, exists, shortages };
        if (pool.image.exists() || btrfs::contains(&pool.root))
            && let Err(error) = pool.lock()
        {
            tracing::error!(
                image = %pool.image.display(), %error,
                "failed to mount the btrfs storage for replicated volumes"
            );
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
        (|| image.try_lock()).retry(RELEASE).call().map_err(|_| {
            io::Error::other("the btrfs disk image that stores replicated volumes is already mounted elsewhere")
        })?;
        btrfs::mount_image(&image, &self.root)?;
        Ok(rustix::fs::chmod(&self.root, rustix::fs::Mode::RWXU)?)
    }

    /// Sets the sum of the sizes that the volumes in the pool have in their labels.
    pub(super) fn set_reserved(&self, bytes: u64) {
        self.reserved_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Adapts the image to the free space of the disk, and allocates its headroom and this many more bytes.
    pub(super) fn make_room(&self, bytes: u64) -> io::Result<()> {
        let _resizing = self.growth.lock();
        let Some((image, usage)) = self.open_image()? else { return Ok(()) };
        let ImageSize { length, allocated } = usage.next_size(bytes);
        if length > usage.size.length {
            image.set_len(length)?;
        }
        if allocated > usage.size.allocated {
            fallocate(&image, FallocateFlags::empty(), 0, allocated)?;
        }
        if length < usage.size.length {
            btrfs::shrink_image(&image, &self.root, length)?;
        } else if length > usage.file_system_bytes + STEP_BYTES || allocated > usage.size.allocated {
            image.sync_all()?;
            btrfs::grow_to_image(&self.root)?;
        }
        Ok(())
    }

    /// Returns one step of unused space to the disk, if that is under pressure.
    pub(super) fn shrink(&self) -> io::Result<()> {
        let _resizing = self.growth.lock();
        if !self.image.exists() || !DiskUsage::of(&self.image)?.is_short_of_bytes() {
            return Ok(());
        }
        let Some((image, usage)) = self.open_image()? else { return Ok(()) };
        let Some(length) = usage.smaller_length(btrfs::allocated_bytes(&self.root)?) else { return Ok(()) };
        // The volumes have less space until the image grows again, so this waits for the end of a large write.
        if btrfs::pending_bytes(&self.root).unwrap_or(0) > 2 * STEP_BYTES {
            return Ok(());
        }
        btrfs::shrink_image(&image, &self.root, length)
    }

    /// `None`: the pool has no image.
    fn open_image(&self) -> io::Result<Option<(File, ImageUsage)>> {
        if !*self.exists.borrow() || !self.image.exists() {
            return Ok(None);
        }
        let image = File::options().write(true).open(&self.image)?;
        let metadata = image.metadata()?;
        // If somebody has unmounted the image, a resize would change the file system of the data directory.
        if fs::metadata(&self.root)?.dev() == metadata.dev() {
            return Err(io::Error::other("the btrfs disk image for volumes is not mounted"));
        }
        let size = ImageSize::of_file(metadata.len(), metadata.blocks() * 512);
        let inner = DiskUsage::of(&self.root)?.bytes;
        let usage = ImageUsage {
            size,
            file_system_bytes: inner.total,
            used: inner.total.saturating_sub(inner.free),
            assigned_end: btrfs::allocated_end(&self.root, size.allocated.saturating_sub(MAX_CHUNK_BYTES))?,
            reserved: self.reserved_bytes.load(Ordering::Relaxed),
            spare: skep_tree::spare_bytes(&image).unwrap_or(0),
            disk_bytes: DiskUsage::of(&self.image)?.bytes.total,
        };
        Ok(Some((image, usage)))
    }

    /// The bytes of the disk that the image occupies, and how many of them have no content. `None`: there is no image.
    pub(super) fn image_bytes(&self) -> Option<(u64, u64)> {
        let (_, usage) = self.open_image().ok()??;
        Some((usage.size.allocated, usage.size.allocated.saturating_sub(usage.used)))
    }

    /// The bytes that can still be written.
    pub(super) fn spare_bytes(&self) -> u64 {
        File::open(&self.root).ok().and_then(skep_tree::spare_bytes).unwrap_or(0)
    }

    /// Why the volumes can afford no snapshots now.
    pub(super) fn shortage(&self) -> Option<Shortage> {
        let disk = statvfs(&self.root).ok()?;
        let pending = btrfs::pending_bytes(&self.root).unwrap_or(0);
        let written = disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize;
        Shortage::of(written + pending, (disk.f_bavail * disk.f_frsize).saturating_sub(pending))
    }

    /// `None`: it can't be read.
    pub(super) fn free_space(&self) -> Option<FreeSpace> {
        let free_bytes = |path: &Path| Some(DiskUsage::of(path).ok()?.bytes.free);
        Some(FreeSpace {
            pool_bytes: free_bytes(&self.root)?,
            disk_steps: free_bytes(self.root.parent()?)? / STEP_BYTES,
        })
    }

    /// Lets the kernel free the space of removed snapshots now, and not within a minute.
    pub(super) fn commit(&self) -> io::Result<()> {
        btrfs::commit(&self.root)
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
    let is_small = skep_tree::spare_bytes(&image).is_some_and(|spare| spare < MIXED_BELOW_BYTES);
    let mut mkfs = Command::new(program);
    // A second copy of the metadata would slow each commit down, and the standby is one already.
    mkfs.args(["--quiet", "--nodiscard", "--metadata", "single", "--data", "single"]);
    let output = mkfs.args(is_small.then_some("--mixed")).arg(path).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("mkfs.btrfs: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    image.sync_all()
}
