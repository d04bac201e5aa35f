//! Locks of a repository: while one program removes data, no other one may use the repository.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};

use super::format::{Id, Lock};
use super::store::FileKind;
use super::{Repository, cancelled};

/// Time after which other programs remove a lock, because its owner has ended without doing so.
const STALE: SignedDuration = SignedDuration::from_mins(30);
/// Time after which a lock is renewed.
const RENEW: Duration = Duration::from_secs(300);
/// Maximum time that this program waits for others.
const MAX_WAIT: Duration = Duration::from_secs(3600);
/// Pauses between two attempts.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LAST_PAUSE: Duration = Duration::from_secs(10);

/// The lock that this program has.
#[derive(Debug)]
pub(super) struct OwnLock {
    id: Id,
    content: Lock,
    written: Instant,
}

impl Repository {
    /// Calls `work` while the repository is locked. `exclusive`: no other program may use it meanwhile.
    pub(super) fn with_lock<T>(
        &mut self,
        exclusive: bool,
        work: impl FnOnce(&mut Self) -> io::Result<T>,
    ) -> io::Result<T> {
        self.acquire(exclusive)?;
        let result = work(self);
        self.release();
        result
    }

    /// Waits for the lock: nodes that share a repository often have the same schedule.
    fn acquire(&mut self, exclusive: bool) -> io::Result<()> {
        let (started, mut pause) = (Instant::now(), FIRST_PAUSE);
        loop {
            let mut other = self.conflicting_lock(exclusive)?;
            if other.is_none() {
                let content = Lock {
                    time: Timestamp::now(),
                    exclusive,
                    hostname: self.hostname.clone(),
                    username: "root".to_owned(),
                    pid: std::process::id(),
                };
                let id = self.write_file(FileKind::Lock, &content)?;
                self.lock = Some(OwnLock { id, content, written: Instant::now() });
                // Another program may have locked the repository at the same time.
                match self.conflicting_lock(exclusive) {
                    Ok(None) => return Ok(()),
                    found => {
                        self.release();
                        other = found?;
                    }
                }
            }
            if let Some(Lock { hostname, pid, time, .. }) = other
                && started.elapsed() > MAX_WAIT
            {
                return Err(io::Error::other(format!(
                    "the repository is in use by process {pid} on {hostname} since {time}; if that process has ended, \
                     `restic unlock` removes its lock"
                )));
            }
            self.check_stop()?;
            // Two programs that wait for each other must not try again at the same moment.
            std::thread::sleep(pause.mul_f64(rand::random_range(0.5..1.0)));
            pause = (pause * 2).min(LAST_PAUSE);
        }
    }

    fn release(&mut self) {
        if let Some(lock) = self.lock.take()
            && let Err(error) = self.store.remove(&FileKind::Lock.path(&lock.id))
        {
            tracing::warn!(%error, "the lock of the repository can't be removed; it expires after 30 minutes");
        }
    }

    /// Finds a lock of another program that excludes ours. Removes locks whose owners have ended.
    fn conflicting_lock(&self, exclusive: bool) -> io::Result<Option<Lock>> {
        let own = self.lock.as_ref().map(|lock| lock.id);
        for id in self.store.list(FileKind::Lock)?.into_iter().filter(|id| Some(*id) != own) {
            // Its owner may remove it at this moment.
            let Some(lock) = self.file::<Lock>(FileKind::Lock, &id)? else { continue };
            // The owner was killed, or its machine is off.
            let has_ended = lock.hostname == self.hostname && !Path::new(&format!("/proc/{}", lock.pid)).exists();
            if has_ended || Timestamp::now().duration_since(lock.time) > STALE {
                self.store.remove(&FileKind::Lock.path(&id))?;
            } else if exclusive || lock.exclusive {
                return Ok(Some(lock));
            }
        }
        Ok(None)
    }

    /// Fails if the work was cancelled. Long work calls this regularly, which also renews the lock.
    pub(super) fn check_stop(&mut self) -> io::Result<()> {
        if self.stop.is_cancelled() {
            return Err(cancelled());
        }
        let Some(lock) = self.lock.take_if(|lock| lock.written.elapsed() > RENEW) else { return Ok(()) };
        let content = Lock { time: Timestamp::now(), ..lock.content };
        let id = self.write_file(FileKind::Lock, &content)?;
        self.lock = Some(OwnLock { id, content, written: Instant::now() });
        self.store.remove(&FileKind::Lock.path(&lock.id))
    }
}
