//! Cache directories of build steps (`RUN --mount=type=cache`), for instance for downloads and compiled files.
//!
//! A directory has two locks. Steps lock its file `lock` against each other. A build locks the directory itself against
//! removal, from its first use until the build ends, because a later step may need what an earlier one has downloaded.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use crate::digest::Digest;
use crate::error::{Result, io_at};
use crate::snapshot::Workspace;
use crate::store::Store;
use crate::store::staging::ensure_private_dir;

/// Maximum number of directories with one id, for steps that do not share them.
const MAX_PRIVATE: usize = 64;

/// Who may use a new cache directory.
#[derive(Clone, Copy, Debug)]
pub struct DirectoryAccess {
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Permission bits.
    pub mode: u32,
}

/// An open cache directory. It is not removed as long as its workspace exists.
#[derive(Debug)]
pub struct CacheMount {
    path: PathBuf,
    _lock: File,
}

impl CacheMount {
    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Workspace {
    /// Opens the cache directory of an id.
    ///
    /// - `private`: a directory that no other step uses at the same time. There can be several for one id.
    /// - `alone`: exclusive use of the one directory of this id.
    /// - `new`: owner, group and mode of a new directory.
    ///
    /// Returns `None` if another step uses the directory.
    pub fn cache_mount(
        &self,
        id: &str,
        private: bool,
        alone: bool,
        new: DirectoryAccess,
    ) -> Result<Option<CacheMount>> {
        let root = self.store().cache_mounts();
        fs::create_dir_all(&root).map_err(io_at("create", &root))?;
        let id = Digest::of(id.as_bytes());
        for number in 0..if private { MAX_PRIVATE } else { 1 } {
            let directory = root.join(format!("{}-{number}", id.hex()));
            self.pin_cache_mount(&directory)?;
            let path = directory.join("lock");
            let lock = OpenOptions::new().write(true).create(true).truncate(false).open(&path);
            let lock = lock.map_err(io_at("open", &path))?;
            match if private || alone { lock.try_lock() } else { lock.try_lock_shared() } {
                Err(TryLockError::WouldBlock) => continue,
                Err(TryLockError::Error(error)) => return Err(io_at("lock", &path)(error)),
                Ok(()) => {}
            }
            let path = directory.join("files");
            if !path.exists() {
                let DirectoryAccess { uid, gid, mode } = new;
                let made = fs::create_dir(&path).and_then(|()| chown(&path, Some(uid), Some(gid)));
                let made = made.and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(mode)));
                made.map_err(io_at("create", &path))?;
            }
            return Ok(Some(CacheMount { path, _lock: lock }));
        }
        Ok(None)
    }

    /// Creates a cache directory if necessary, and protects it from removal while this workspace exists.
    fn pin_cache_mount(&self, directory: &Path) -> Result<()> {
        let _store = self.store().lock()?;
        // Steps see only the subdirectory `files`, so this directory can be private.
        ensure_private_dir(directory)?;
        let pin = File::open(directory).map_err(io_at("open", directory))?;
        pin.lock_shared().map_err(io_at("lock", directory))?;
        self.cache_mounts.lock().insert(directory.to_owned(), pin);
        Ok(())
    }
}

impl Store {
    fn cache_mounts(&self) -> PathBuf {
        self.path().join("cache-mounts")
    }

    /// Removes the cache directories that no running build has used. Returns their number.
    pub fn prune_cache_mounts(&self) -> Result<usize> {
        let Ok(directories) = fs::read_dir(self.cache_mounts()) else { return Ok(0) };
        let mut removed = 0;
        for directory in directories.flatten() {
            if let Some((path, _lock)) = self.detach_cache_mount(&directory.path())? {
                skep_tree::remove(&path).map_err(io_at("remove", &path))?;
                removed += 1;
            }
        }
        Ok(removed)
    }

    /// Renames an unused directory, so that no step finds it half removed, even after a crash. Returns its new path and
    /// its lock. `None`: it is in use, or gone.
    fn detach_cache_mount(&self, directory: &Path) -> Result<Option<(PathBuf, File)>> {
        let _store = self.lock()?;
        let Some(lock) = File::open(directory).ok().filter(|opened| opened.try_lock().is_ok()) else { return Ok(None) };
        let inode = lock.metadata().map_err(io_at("read", directory))?.ino();
        let detached = directory.with_file_name(format!("removed-{inode}"));
        fs::rename(directory, &detached).map_err(io_at("rename", directory))?;
        Ok(Some((detached, lock)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Runs a step that writes a file. Returns whether the file was there before.
    fn run_step(build: &Workspace, id: &str) -> bool {
        let owner = fs::metadata(build.store().path()).unwrap();
        let access = DirectoryAccess { uid: owner.uid(), gid: owner.gid(), mode: 0o755 };
        let mount = build.cache_mount(id, false, true, access).unwrap().unwrap();
        File::create_new(mount.path().join("download")).is_err()
    }

    #[test]
    fn a_cache_mount_stays_between_the_steps_of_a_build() {
        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path()).unwrap();
        run_step(&store.workspace().unwrap(), "of an ended build");
        let build = store.workspace().unwrap();
        run_step(&build, "packages");
        assert_eq!(store.prune_cache_mounts().unwrap(), 1);
        assert!(run_step(&build, "packages"));
        drop(build);
        assert_eq!(store.prune_cache_mounts().unwrap(), 1);
    }

    #[test]
    fn a_half_removed_cache_mount_is_never_used_and_is_pruned_later() {
        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path()).unwrap();
        run_step(&store.workspace().unwrap(), "packages");
        let directory = fs::read_dir(store.cache_mounts()).unwrap().next().unwrap().unwrap().path();
        let (detached, lock) = store.detach_cache_mount(&directory).unwrap().unwrap();
        fs::remove_file(detached.join("lock")).unwrap();
        assert!(!run_step(&store.workspace().unwrap(), "packages"));
        drop(lock);
        assert_eq!(store.prune_cache_mounts().unwrap(), 2);
        assert_eq!(fs::read_dir(store.cache_mounts()).unwrap().count(), 0);
    }
}
