//! Serialises commands that create or remove the same lab.
//!
//! The kernel releases the file lock when its holder exits. The holder deletes the file, so that no lab leaves one
//! behind. A command that waited on a deleted file retries with the new file.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::layout::Layout;

/// How long a command waits for the one before it: longer than a large lab takes to come up on a busy machine.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1800);
/// Interval between attempts to take the lock.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The right to change a lab, until dropped.
#[derive(Debug)]
pub(crate) struct LabLock {
    path: PathBuf,
    _file: File,
}

impl LabLock {
    /// Waits for the lock. Calls `say` if another command holds it.
    pub(crate) fn wait(layout: &Layout, say: &mut dyn FnMut(&str)) -> Result<Self> {
        Self::within(LOCK_TIMEOUT, layout.lock_file(), layout.name(), say)
    }

    fn within(time_limit: Duration, path: PathBuf, lab: &str, say: &mut dyn FnMut(&str)) -> Result<Self> {
        let until = Instant::now() + time_limit;
        let mut said = false;
        loop {
            if let Some(file) = take(&path).with_context(|| format!("failed to lock {}", path.display()))? {
                return Ok(Self { path, _file: file });
            }
            if !said {
                say(&format!("another command is at work on lab {lab}; waiting for it"));
                said = true;
            }
            if Instant::now() > until {
                bail!(
                    "another skep lab command has been at work on lab {lab} for {} s; wait for it or stop \
                     it, then try again",
                    time_limit.as_secs()
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Tries to take the lock. Fails if another command holds it or has just deleted its file.
fn take(path: &Path) -> io::Result<Option<File>> {
    let file = match open(path) {
        // The previous holder is removing the directory.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::AlreadyExists) => {
            return Ok(None);
        }
        opened => opened?,
    };
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    let of_path = fs::metadata(path).map(|found| (found.dev(), found.ino()));
    let own = file.metadata()?;
    Ok((of_path.ok() == Some((own.dev(), own.ino()))).then_some(file))
}

fn open(path: &Path) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    // Only root may open the file, because any user who can open it can lock it.
    File::options().create(true).truncate(false).write(true).mode(0o600).open(path)
}

impl Drop for LabLock {
    fn drop(&mut self) {
        // Deletes the file while it is locked. Afterwards it may belong to the next holder.
        let _ = fs::remove_file(&self.path);
        if let Some(dir) = self.path.parent() {
            // The parent directory is removed with the last lab.
            let _ = fs::remove_dir(dir);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// A directory of this test's own.
    fn directory(of: &str) -> PathBuf {
        std::env::temp_dir().join(format!("skep-turn-{of}-{}", std::process::id()))
    }

    #[test]
    fn the_lock_is_exclusive_and_leaves_no_file() -> Result<()> {
        let dir = directory("many");
        let (inside, turns) = (AtomicUsize::new(0), AtomicUsize::new(0));
        std::thread::scope(|scope| {
            let one = || -> Result<()> {
                for _ in 0..50 {
                    let _lock = LabLock::within(Duration::from_secs(60), dir.join("lock"), "x", &mut |_| {})?;
                    anyhow::ensure!(inside.fetch_add(1, Ordering::SeqCst) == 0, "two at a time");
                    std::thread::yield_now();
                    inside.fetch_sub(1, Ordering::SeqCst);
                    turns.fetch_add(1, Ordering::SeqCst);
                }
                Ok(())
            };
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(one)).collect();
            threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|_| bail!("a thread ended")))
        })?;
        assert_eq!(turns.into_inner(), 200);
        assert!(!dir.exists());
        Ok(())
    }

    #[test]
    fn a_lock_timeout_names_the_other_command() -> Result<()> {
        let (dir, mut said) = (directory("late"), Vec::new());
        let lock = LabLock::within(Duration::ZERO, dir.join("lock"), "x", &mut |_| {})?;
        let late = LabLock::within(Duration::ZERO, dir.join("lock"), "x", &mut |line| said.push(line.to_owned()));
        let why = late.map_or_else(|error| error.to_string(), |_| String::new());
        assert!(why.contains("at work on lab x"), "{why}");
        assert_eq!(said.len(), 1, "{said:?}");
        drop(lock);
        drop(LabLock::within(Duration::ZERO, dir.join("lock"), "x", &mut |_| {})?);
        assert!(!dir.exists());
        Ok(())
    }
}
