//! Locks of a repository: while one program removes data, no other one may use the repository.
//!
//! The library has no locks. Without them, `restic prune` or another node would remove the data of a backup that runs.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Read as _};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use jiff::Timestamp;
use parking_lot::Mutex;
use rustic_core::Id;
use serde::{Deserialize, Serialize};
use skep_common::Hinted;

use super::backend::COMPRESSED;
use super::store::FileKind;
use super::{Repository, with_context};
use crate::machine::Machine;

/// Time after which other programs remove a lock, because its owner has ended without doing so.
const STALE: Duration = Duration::from_secs(1800);
/// Time after which a lock is renewed.
const RENEW: Duration = Duration::from_secs(300);
/// Maximum time that Skep waits for other programs.
const MAX_WAIT: Duration = Duration::from_secs(3600);
/// Pauses between two attempts.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LAST_PAUSE: Duration = Duration::from_secs(10);
/// Maximum size of a lock in bytes. Locks have about 200.
const MAX_SIZE: u32 = 4096;

/// The locks that this process has, in all repositories.
static HELD: Mutex<BTreeSet<Id>> = Mutex::new(BTreeSet::new());

/// A file in `locks`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Lock {
    /// As in RFC 3339.
    pub(super) time: String,
    pub(super) exclusive: bool,
    pub(super) hostname: String,
    pub(super) username: String,
    pub(super) pid: u32,
    /// Only Skep writes this: see [`process_start`].
    pub(super) process_start: Option<String>,
    /// Only Skep writes this: see [`Machine::id`].
    pub(super) machine_id: Option<String>,
}

/// A lock of this process. Dropping it removes the file.
struct OwnLock<'a> {
    repository: &'a Repository,
    id: Id,
}

impl Lock {
    /// Whether it belongs to a process of this machine that has ended. The caller knows that this process does not hold
    /// it.
    fn is_abandoned(&self, machine: &Machine) -> bool {
        // After a reboot, another process may have the same id: often the daemon itself.
        let is_other = |start: String| self.process_start.as_ref().is_some_and(|own| *own != start);
        machine.is(&self.hostname, self.machine_id.as_deref())
            && (self.pid == std::process::id() || process_start(self.pid).is_none_or(is_other))
    }
}

impl Drop for OwnLock<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.repository.backend.store.remove(&FileKind::Lock.path(&self.id)) {
            tracing::warn!(%error, "failed to unlock the backup repository; the lock expires after 30 minutes");
        }
        HELD.lock().remove(&self.id);
    }
}

impl Repository {
    /// Calls `work` while the repository is locked. `exclusive`: no other program may use it meanwhile.
    pub(super) fn with_lock<T: Send>(
        &self,
        exclusive: bool,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        self.while_holding(self.acquire(exclusive)?, exclusive, work)
    }

    /// Calls `work` with the exclusive lock. Does nothing if the repository is in use.
    pub(super) fn if_unused(&self, work: impl FnOnce() -> io::Result<()> + Send) -> io::Result<()> {
        let own = self.write_lock(true)?;
        match self.conflicting_lock(&own.id, true, &mut HashMap::new())? {
            Some(_) => Ok(()),
            None => self.while_holding(own, true, work),
        }
    }

    /// Renews the lock until `work` has ended, and removes it then.
    fn while_holding<'a, T: Send>(
        &'a self,
        lock: OwnLock<'a>,
        exclusive: bool,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        std::thread::scope(|scope| {
            let (_working, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                let mut lock = lock;
                while ended.recv_timeout(RENEW) == Err(RecvTimeoutError::Timeout) {
                    match self.write_lock(exclusive) {
                        Ok(renewed) => drop(std::mem::replace(&mut lock, renewed)),
                        Err(error) => self.backend.fail(with_context("the lock can't be renewed", &error)),
                    }
                }
            });
            self.isolated(work)
        })
    }

    /// Waits for the lock: nodes that share a repository often have the same schedule.
    fn acquire(&self, exclusive: bool) -> io::Result<OwnLock<'_>> {
        let (context, started) = (&self.backend.context, Instant::now());
        let mut pauses = ExponentialBuilder::new()
            .with_min_delay(FIRST_PAUSE)
            .with_max_delay(LAST_PAUSE)
            .without_max_times()
            .build();
        let mut first_seen = HashMap::new();
        loop {
            self.backend.check()?;
            let own = self.write_lock(exclusive)?;
            let Some(other) = self.conflicting_lock(&own.id, exclusive, &mut first_seen)? else {
                context.progress.send_modify(|progress| progress.waiting = None);
                return Ok(own);
            };
            drop(own);
            let waiting = Hinted::new(
                format!("the repository is locked by process {} on {}", other.pid, other.hostname.escape_debug()),
                "if that process has ended, its lock expires within 30 minutes; `restic unlock --remove-all` removes it now",
            );
            if started.elapsed() > MAX_WAIT {
                return Err(io::Error::other(waiting.to_string()));
            }
            let pause = pauses.next().unwrap_or(LAST_PAUSE);
            if pause <= FIRST_PAUSE {
                tracing::warn!(reason = waiting.message, "a backup or restore is waiting for the repository lock");
            }
            context.progress.send_modify(|progress| progress.waiting = Some(waiting.to_string()));
            context.pause(pause)?;
        }
    }

    /// Whether a restore would have to wait.
    pub(super) fn is_locked_exclusively(&self) -> io::Result<bool> {
        Ok(self.conflicting_lock(&Id::default(), false, &mut HashMap::new())?.is_some())
    }

    fn write_lock(&self, exclusive: bool) -> io::Result<OwnLock<'_>> {
        let (id, sealed) = self.seal_file(&serde_json::to_vec(&Lock {
            time: Timestamp::now().to_string(),
            exclusive,
            hostname: self.machine.hostname.clone(),
            machine_id: self.machine.id.clone(),
            username: "root".to_owned(),
            pid: std::process::id(),
            process_start: process_start(std::process::id()),
        })?)?;
        HELD.lock().insert(id);
        let lock = OwnLock { repository: self, id };
        self.backend.store.write(&FileKind::Lock.path(&id), sealed)?;
        Ok(lock)
    }

    /// Encrypts the content of a file. Returns it with its id.
    pub(super) fn seal_file(&self, content: &[u8]) -> io::Result<(Id, Vec<u8>)> {
        let sealed = self.backend.cipher()?.seal(content)?;
        let digest = ring::digest::digest(&ring::digest::SHA256, &sealed);
        Ok((Id::new(digest.as_ref().try_into().map_err(io::Error::other)?), sealed))
    }

    /// Finds a lock that excludes our own. Removes locks whose owners have ended. `first_seen`: since when we wait for
    /// each lock.
    fn conflicting_lock(
        &self,
        own: &Id,
        exclusive: bool,
        first_seen: &mut HashMap<Id, Instant>,
    ) -> io::Result<Option<Lock>> {
        let files = self.backend.store.list(FileKind::Lock)?;
        // The age of a lock is measured with the clock of the store, because the clocks of two nodes may differ.
        let now = files.iter().find(|file| file.id == *own).and_then(|file| file.modified);
        for file in files.iter().filter(|file| file.id != *own && file.size <= MAX_SIZE) {
            let Some(lock) = self.read_lock(&file.id)? else { continue };
            let age = now.zip(file.modified).and_then(|(now, modified)| now.duration_since(modified).ok());
            let age = age.unwrap_or_default().max(first_seen.entry(file.id).or_insert_with(Instant::now).elapsed());
            let is_held = HELD.lock().contains(&file.id);
            if !is_held && (age > STALE || lock.is_abandoned(&self.machine)) {
                self.backend.store.remove(&FileKind::Lock.path(&file.id))?;
            } else if exclusive || lock.exclusive {
                return Ok(Some(lock));
            }
        }
        Ok(None)
    }

    /// `None`: its owner has removed it at this moment, or it is damaged.
    fn read_lock(&self, id: &Id) -> io::Result<Option<Lock>> {
        let Some(sealed) = self.backend.store.read(&FileKind::Lock.path(id))? else { return Ok(None) };
        let Some(content) = self.backend.cipher()?.open(&sealed) else { return Ok(None) };
        Ok(match content.strip_prefix(&[COMPRESSED]) {
            Some(rest) => serde_json::from_reader(zstd::Decoder::with_buffer(rest)?.take(MAX_SIZE.into())).ok(),
            None => serde_json::from_slice(&content).ok(),
        })
    }
}

/// The boot and the moment in which a process has started. `None`: it does not exist.
fn process_start(pid: u32) -> Option<String> {
    let ticks = procfs::process::Process::new(pid.try_into().ok()?).ok()?.stat().ok()?.starttime;
    let boot = procfs::sys::kernel::random::boot_id().unwrap_or_default();
    Some(format!("{} {ticks}", boot.trim()))
}
