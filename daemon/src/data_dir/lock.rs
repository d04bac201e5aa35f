//! One daemon per data directory: two would write the same log and supervise the same containers.

use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;
use skep_common::Hinted;

/// How often to try again while another process holds the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The lock. The kernel releases it when the process ends, also after a crash.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: File,
}

/// Why the data directory could not be locked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// Another daemon holds the lock.
    #[error("{}", Hinted::new(
        format!("another skep daemon uses {}", .0.display()),
        "stop it first, or give this one a --data-dir of its own",
    ))]
    Taken(PathBuf),
    /// The directory can't be used.
    #[error("failed to create or lock {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// Locks a data directory, and creates it if it does not exist. Waits up to `timeout`: after a daemon was killed, the
/// kernel needs a moment to release the lock.
pub(crate) fn take(data_dir: &Path, timeout: Duration) -> Result<Lock, Error> {
    let until = Instant::now() + timeout;
    loop {
        match try_take(data_dir) {
            Err(Error::Taken(_)) if Instant::now() < until => std::thread::sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
}

fn try_take(data_dir: &Path) -> Result<Lock, Error> {
    let path = data_dir.join("daemon.lock");
    let io = |source| Error::Io { path: path.clone(), source };
    std::fs::create_dir_all(data_dir).map_err(io)?;
    remove_access_of_others(data_dir).map_err(io)?;
    let file = File::options().create(true).write(true).truncate(false).open(&path).map_err(io)?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Lock { _file: file }),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::Taken(data_dir.to_owned())),
        Err(errno) => Err(io(errno.into())),
    }
}

/// Removes the access of other users: images and volumes may contain set-user-ID programs.
fn remove_access_of_others(data_dir: &Path) -> std::io::Result<()> {
    const OTHERS: u32 = 0o007;
    let mut permissions = std::fs::metadata(data_dir)?.permissions();
    if permissions.mode() & OTHERS == 0 {
        return Ok(());
    }
    permissions.set_mode(permissions.mode() & !OTHERS);
    std::fs::set_permissions(data_dir, permissions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_daemon_gets_the_lock_only_after_the_first_has_released_it() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let first = take(dir.path(), Duration::ZERO)?;
        assert!(matches!(take(dir.path(), Duration::ZERO), Err(Error::Taken(_))));
        let path = dir.path().to_owned();
        // With a timeout, the second one waits for the first.
        let second = std::thread::spawn(move || take(&path, Duration::from_secs(60)).map(drop));
        drop(first);
        second.join().map_err(|_| anyhow::anyhow!("the thread panicked"))??;
        Ok(())
    }
}
