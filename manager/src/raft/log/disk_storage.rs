//! The log's tables, with handling of a full disk.
//!
//! A write to a full disk may be incomplete. So the tables are closed, and opened again before the next attempt: this drops an
//! incomplete write, and checks that no acknowledged entry is missing. A reserve file is removed when other programs have
//! filled the disk, so that the log can continue for some time.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::anchor::{Anchor, LogPosition};
use super::crypt::Cipher;
use super::disk::{Disk, DiskError, Loaded, check_complete};
use super::storage::{Changes, Storage, is_full};
use crate::raft::types::{Entry, LogId};

/// Free bytes that are needed to open the tables and write to them: the next part of the journal, and one full table.
const MIN_FREE_BYTES: u64 = 16 << 20;
/// Size of the reserve file.
const RESERVE_BYTES: u64 = 32 << 20;
const RESERVE_FILE: &str = "reserve";
/// The reserve file is created only if this many bytes remain free.
const FREE_BESIDE_RESERVE: u64 = 8 * RESERVE_BYTES;
/// Pause of a reader while the tables are closed.
const READ_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The log's tables in a directory.
pub(crate) struct DiskStorage {
    dir: PathBuf,
    cipher: Arc<Cipher>,
    /// `None` after a write to a full disk.
    disk: RwLock<Option<Disk>>,
    durable: Mutex<Durable>,
    /// The reserve file exists, or could not be created.
    has_reserve: AtomicBool,
    closing: AtomicBool,
}

/// The durable state that the tables must contain.
struct Durable {
    anchor: Anchor,
    position: LogPosition,
    /// The lowest stored index.
    first: u64,
}

impl DiskStorage {
    /// Opens or creates the tables in `dir`, and checks their content.
    pub(crate) fn open(dir: &Path, cipher: Arc<Cipher>) -> Result<(Self, Loaded), DiskError> {
        let io = |source| DiskError::Io { dir: dir.into(), source };
        let (disk, loaded) = Disk::open(dir, Arc::clone(&cipher))?;
        let (mut anchor, anchored) = Anchor::open(&dir.join("anchor"), Arc::clone(&cipher)).map_err(io)?;
        let position = LogPosition { last: loaded.last, vote: loaded.vote };
        if let Some(anchored) = anchored {
            check_complete(&anchored, &position)
                .map_err(|loss| DiskError::Damaged { dir: dir.into(), reason: loss.to_string() })?;
        }
        anchor.write(&position, true).map_err(io)?;
        let durable = Durable { anchor, position, first: disk.first_index().unwrap_or(0) };
        let storage = Self {
            dir: dir.into(),
            cipher,
            disk: RwLock::new(Some(disk)),
            durable: Mutex::new(durable),
            has_reserve: AtomicBool::new(dir.join(RESERVE_FILE).exists()),
            closing: AtomicBool::new(false),
        };
        storage.create_reserve();
        Ok((storage, loaded))
    }

    /// Writes to the tables. If the disk is full, closes the tables, and repeats the write after removing the reserve file.
    fn change(&self, write: impl Fn(&Disk, &mut Durable) -> io::Result<()>) -> io::Result<()> {
        let mut durable = self.durable();
        let mut was_poisoned = false;
        loop {
            let Err(error) = self.attempt(&write, &mut durable) else {
                self.create_reserve();
                return Ok(());
            };
            let is_full = is_full(&error) || self.free_bytes() < MIN_FREE_BYTES;
            // A failed compaction also stops the storage engine. Open the tables again once.
            let is_poisoned = is_poisoned(&error) && !was_poisoned;
            if is_full || is_poisoned {
                *self.disk.write() = None;
            }
            if is_poisoned {
                was_poisoned = true;
            } else if !is_full {
                return Err(error);
            } else if !self.remove_reserve() {
                return Err(io::Error::new(io::ErrorKind::StorageFull, error));
            }
        }
    }

    /// Opens the tables if they are closed, and writes to them.
    fn attempt(&self, write: impl Fn(&Disk, &mut Durable) -> io::Result<()>, durable: &mut Durable) -> io::Result<()> {
        let mut disk = self.disk.read();
        if disk.is_none() {
            drop(disk);
            let reopened = self.reopen(&durable.position)?;
            *self.disk.write() = Some(reopened);
            disk = self.disk.read();
        }
        match disk.as_ref() {
            Some(disk) => write(disk, durable),
            // Not reachable: the tables are opened and closed only with the lock of `durable`.
            None => Err(io::Error::other("the raft log is closed")),
        }
    }

    fn reopen(&self, durable: &LogPosition) -> io::Result<Disk> {
        if self.free_bytes() < MIN_FREE_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let (disk, loaded) = Disk::open(&self.dir, Arc::clone(&self.cipher)).map_err(io::Error::other)?;
        let found = LogPosition { last: loaded.last, vote: loaded.vote };
        check_complete(durable, &found).map_err(io::Error::other)?;
        Ok(disk)
    }

    fn durable(&self) -> MutexGuard<'_, Durable> {
        self.durable.lock()
    }

    /// Free bytes of the disk, including those that are reserved for root. The maximum if this is unknown.
    fn free_bytes(&self) -> u64 {
        statvfs(&self.dir).map_or(u64::MAX, |fs| fs.f_bfree.saturating_mul(fs.f_frsize))
    }

    /// Creates the reserve file if it does not exist and the disk has enough space.
    fn create_reserve(&self) {
        if self.has_reserve.load(Ordering::Relaxed) || self.free_bytes() < RESERVE_BYTES + FREE_BESIDE_RESERVE {
            return;
        }
        let path = self.dir.join(RESERVE_FILE);
        let allocate =
            |file: File| fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES).map_err(io::Error::from);
        if let Err(error) = OpenOptions::new().write(true).create(true).truncate(true).open(&path).and_then(allocate) {
            tracing::debug!(error = %error, path = %path.display(), "no disk space is reserved for the raft log");
            std::fs::remove_file(&path).ok();
        }
        // Set the flag after an error too, because another attempt would also fail.
        self.has_reserve.store(true, Ordering::Relaxed);
    }

    /// Removes the reserve file. Returns false if there is none.
    fn remove_reserve(&self) -> bool {
        self.has_reserve.store(false, Ordering::Relaxed);
        let released = std::fs::remove_file(self.dir.join(RESERVE_FILE)).is_ok();
        if released {
            tracing::warn!(dir = %self.dir.display(), "the disk is full; the raft log uses its reserved space");
        }
        released
    }
}

/// Whether the storage engine has stopped because of an earlier error.
fn is_poisoned(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|inner| inner.downcast_ref()), Some(fjall::Error::Poisoned))
}

impl Storage for DiskStorage {
    fn write(&self, changes: &Changes) -> io::Result<()> {
        self.change(|disk, durable| {
            disk.write(changes)?;
            if !changes.must_be_durable() {
                return Ok(());
            }
            durable.position.last = changes.last().or(durable.position.last);
            durable.position.vote = changes.vote.or(durable.position.vote);
            durable.anchor.write(&durable.position, false)
        })
    }

    fn truncate(&self, first: u64, last: u64, end: Option<LogId>) -> io::Result<()> {
        self.change(|disk, durable| {
            durable.position.last = end;
            durable.anchor.write(&durable.position, true)?;
            disk.truncate(first, last)
        })
    }

    fn purge(&self, upto: &LogId, end: Option<LogId>) -> io::Result<()> {
        self.change(|disk, durable| {
            disk.purge(durable.first, upto)?;
            durable.first = upto.index + 1;
            // The last entry changes only if a snapshot has replaced the whole log.
            durable.position.last = durable.position.last.max(end.filter(|end| end.index <= upto.index));
            durable.anchor.write(&durable.position, false)
        })
    }

    fn read(&self, first: u64, last: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        loop {
            if let Some(disk) = &*self.disk.read() {
                return disk.read(first, last, max_bytes);
            }
            if self.closing.load(Ordering::Relaxed) {
                return Err(io::Error::other("the raft log is closed"));
            }
            // The disk is full. The writer opens the tables again when there is space.
            std::thread::sleep(READ_RETRY_DELAY);
        }
    }

    fn close(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }
}
