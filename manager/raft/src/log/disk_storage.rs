//! The directory of the log: locks it, creates or opens the block file, and checks with the anchor that no acknowledged
//! entry is missing. Opening an existing directory needs no free space.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use skep_common::file::{UNFINISHED, remove_durably, sync_parent};

use super::anchor::{Anchor, LogPosition};
use super::blocks::{BlockFile, Part};
use super::crypt::Cipher;
use super::error::{DiskError, invalid};
use super::records::LogRecords;
use super::room::{self, Room};
use super::storage::{Changes, Loaded, Storage, is_full};
use crate::types::{Entry, LogId};

const BLOCKS_FILE: &str = "blocks";
const ANCHOR_FILE: &str = "position";
/// Where disk version 1 kept the log. It must not be mistaken for a lost log.
const VERSION_1_LOG: &str = "log";

/// The log in a directory. Dropping it closes the block file for the snapshots, too.
pub(crate) struct DiskStorage {
    pub(crate) file: Arc<BlockFile>,
    records: LogRecords,
    /// The anchor, and the position that is durable.
    anchor: Mutex<(Anchor, LogPosition)>,
    locked_dir: File,
}

impl DiskStorage {
    /// Opens or creates the log in `dir`, and checks its content.
    pub(crate) fn open(dir: &Path, cipher: Arc<Cipher>) -> Result<(Self, Loaded), DiskError> {
        let failed = |error| DiskError::of(dir, error);
        let locked_dir = std::fs::create_dir_all(dir).and_then(|()| File::open(dir)).map_err(failed)?;
        locked_dir.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => DiskError::Locked { dir: dir.into() },
            TryLockError::Error(error) => failed(error),
        })?;
        let path = dir.join(BLOCKS_FILE);
        let exists = path.try_exists().map_err(failed)?;
        if !exists && dir.join(VERSION_1_LOG).exists() {
            return Err(DiskError::Older { dir: dir.into() });
        }
        let (mut anchor, anchored) = Anchor::open(&dir.join(ANCHOR_FILE), Arc::clone(&cipher)).map_err(failed)?;
        if !exists {
            create(dir, &path, &cipher)?;
        }
        let size = rustix::fs::statvfs(dir).map_or(0, |fs| fs.f_blocks.saturating_mul(fs.f_frsize));
        let file = Arc::new(BlockFile::open(&path, cipher, room::reserve(size))?);
        let (records, loaded) = LogRecords::open(Arc::clone(&file)).map_err(failed)?;
        let position = LogPosition { last: loaded.last, vote: loaded.vote };
        position.check_complete(&anchored.unwrap_or_default()).map_err(|loss| failed(invalid(loss)))?;
        anchor.write(&position, true).map_err(failed)?;
        Ok((Self { file, records, anchor: Mutex::new((anchor, position)), locked_dir }, loaded))
    }

    /// Moves the anchor forward after a write.
    fn advance(&self, change: impl FnOnce(&mut LogPosition)) -> io::Result<()> {
        let (anchor, position) = &mut *self.anchor.lock();
        change(position);
        // The anchor may be older than the log, and the write must not be repeated.
        anchor.write(position, false).or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) })
    }
}

/// Creates the block file. It gets its name when it is complete.
fn create(dir: &Path, path: &Path, cipher: &Arc<Cipher>) -> Result<(), DiskError> {
    let failed = |error| DiskError::of(dir, error);
    let unfinished = dir.join(format!("{BLOCKS_FILE}{UNFINISHED}"));
    remove_durably(&unfinished).map_err(failed)?;
    let fill = || LogRecords::create(Arc::new(BlockFile::create(&unfinished, Arc::clone(cipher), 0)?)).map(drop);
    // The file may have taken the last space of the disk.
    fill().inspect_err(|_| drop(remove_durably(&unfinished))).map_err(failed)?;
    std::fs::rename(&unfinished, path).and_then(|()| sync_parent(path)).and_then(|()| sync_parent(dir)).map_err(failed)
}

impl Storage for DiskStorage {
    fn write(&self, changes: &Changes) -> io::Result<()> {
        self.records.write(changes)?;
        self.advance(|position| {
            position.last = changes.last().or(position.last);
            position.vote = changes.vote.or(position.vote);
        })
    }

    fn truncate(&self, first: u64, _last: u64, end: Option<LogId>) -> io::Result<()> {
        let (anchor, position) = &mut *self.anchor.lock();
        position.last = end;
        anchor.write(position, true)?;
        self.records.truncate(first)
    }

    fn purge(&self, upto: &LogId, end: Option<LogId>) -> io::Result<()> {
        self.records.purge(upto)?;
        // The last entry changes only if a snapshot has replaced the whole log.
        self.advance(|position| position.last = position.last.max(end.filter(|end| end.index <= upto.index)))
    }

    fn read(&self, first: u64, last: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        self.records.read(first, last, max_bytes)
    }

    fn room(&self) -> Room {
        self.file.room()
    }

    fn allocate(&self) -> io::Result<()> {
        self.file.resize(Part::Log)
    }
}

impl Drop for DiskStorage {
    fn drop(&mut self) {
        // A thread that still writes a snapshot must not change the file of the next owner.
        self.file.close();
        // A forked child may have a copy of the descriptor.
        self.locked_dir.unlock().ok();
    }
}
