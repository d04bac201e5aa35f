//! Cache directories of build steps (`RUN --mount=type=cache`), for instance for downloads and compiled files.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::{PermissionsExt, chown};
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

/// An open cache directory. It is not removed as long as this value exists.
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
            // Steps see only the subdirectory `files`, so this directory can be private.
            ensure_private_dir(&directory)?;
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
}

impl Store {
    fn cache_mounts(&self) -> PathBuf {
        self.path().join("cache-mounts")
    }

    /// Removes the cache directories that no step uses. Returns their number.
    pub fn prune_cache_mounts(&self) -> Result<usize> {
        let Ok(directories) = fs::read_dir(self.cache_mounts()) else { return Ok(0) };
        let mut removed = 0;
        for directory in directories.flatten() {
            let free = File::open(directory.path().join("lock")).is_ok_and(|lock| lock.try_lock().is_ok());
            if free {
                skep_tree::remove(&directory.path()).map_err(io_at("remove", &directory.path()))?;
                removed += 1;
            }
        }
        Ok(removed)
    }
}
