//! Staging directories, in which images are prepared, and the store's locks.
//!
//! The owner of a staging directory locks it. Directories without a lock are left from a crash, and are removed when
//! the store is opened.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::error::{Error, Result, io_at};

const LOCK_WAIT: Duration = Duration::from_secs(60);
const LOCK_POLL: Duration = Duration::from_millis(2);
const OWNER: &str = "owner";

/// An exclusive lock. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: File,
}

/// Takes the lock at `path`. Waits at most a minute, because other processes hold it only for renames.
pub(crate) fn lock(path: &Path) -> Result<Lock> {
    let file = open_lock(path)?;
    let since = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(Lock { _file: file }),
            Err(TryLockError::WouldBlock) if since.elapsed() < LOCK_WAIT => thread::sleep(LOCK_POLL),
            Err(TryLockError::WouldBlock) => {
                return Err(Error::Busy { path: path.display().to_string(), seconds: LOCK_WAIT.as_secs() });
            }
            Err(TryLockError::Error(source)) => return Err(io_at("lock", path)(source)),
        }
    }
}

fn open_lock(path: &Path) -> Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).map_err(io_at("open", path))
}

/// A temporary directory. Dropping it removes the directory.
#[derive(Debug)]
pub(crate) struct Staging {
    path: PathBuf,
    next: u64,
    _owner: Lock,
}

impl Staging {
    /// Creates a directory below `tmp`. The caller must hold the store's lock, so that `sweep` does not see it before
    /// it is locked.
    pub(crate) fn new(tmp: &Path) -> Result<Self> {
        static COUNTER: AtomicU64 = AtomicU64::new(0);
        loop {
            let number = COUNTER.fetch_add(1, Ordering::Relaxed);
            let path = tmp.join(format!("{}-{number}", std::process::id()));
            match private_dir(&path) {
                Ok(()) => {
                    let owner = open_lock(&path.join(OWNER))?;
                    owner.lock().map_err(io_at("lock", &path))?;
                    return Ok(Self { path, next: 0, _owner: Lock { _file: owner } });
                }
                // The directory of an ended process with the same process id.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(io_at("create", &path)(error)),
            }
        }
    }

    /// A new path in the directory.
    pub(crate) fn fresh(&mut self) -> PathBuf {
        self.next += 1;
        self.path.join(self.next.to_string())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // It may have millions of files, and an async task may be its last owner.
        if let Err(error) = skep_budget::aside(|| skep_tree::remove(&self.path)) {
            tracing::warn!(
                path = %self.path.display(), %error,
                "failed to remove a temporary directory of the image store"
            );
        }
    }
}

/// Removes the staging directories of ended processes. The caller must hold the store's lock. Returns whether there was
/// one.
pub(crate) fn sweep(tmp: &Path) -> Result<bool> {
    let mut found = false;
    for entry in fs::read_dir(tmp).map_err(io_at("read", tmp))? {
        let path = entry.map_err(io_at("read", tmp))?.path();
        let owned = match File::open(path.join(OWNER)) {
            Ok(file) => matches!(file.try_lock(), Err(TryLockError::WouldBlock)),
            Err(_) => false,
        };
        if !owned {
            tracing::info!(path = %path.display(), "removing the staging directory of an ended process");
            skep_tree::remove(&path).map_err(io_at("remove", &path))?;
            found = true;
        }
    }
    Ok(found)
}

/// Creates a directory that only its owner can read, because layers can contain setuid programs.
fn private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// Like [`private_dir`], but the directory may exist.
pub(crate) fn ensure_private_dir(path: &Path) -> Result<()> {
    match private_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(io_at("create", path)(error)),
        _ => Ok(()),
    }
}

/// Syncs the parent directory of `path`, so that renames survive a crash.
pub(crate) fn sync_parent(path: &Path) -> Result<()> {
    let parent = path.parent().unwrap_or(path);
    File::open(parent).and_then(|dir| dir.sync_all()).map_err(io_at("sync", parent))
}
