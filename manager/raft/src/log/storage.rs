//! The interface between the log and its disk. The simulation has its own implementation.

use std::io;

use super::room::Room;
use crate::types::{Entry, LogId, Vote};

/// The content of the log when it is opened.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// Index of the first entry, or of the next one if there is none.
    pub(crate) first: u64,
    pub(crate) last: Option<LogId>,
}

/// Changes that are written together.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) entries: Vec<Vec<Entry>>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
}

impl Changes {
    pub(crate) fn last(&self) -> Option<LogId> {
        self.entries.iter().rev().find_map(|entries| entries.last()).map(|entry| entry.log_id)
    }
}

/// The storage of the log.
///
/// After an error of the kind `StorageFull`, the same call may be repeated. After any other error, the content of the
/// disk is unknown, and nothing more may be written.
pub(crate) trait Storage: Send + Sync + 'static {
    /// Writes changes. Entries and votes are durable on return. The commit index only speeds up a restart.
    fn write(&self, changes: &Changes) -> io::Result<()>;

    /// Removes the entries `first..=last` from the end of the log, durably. `end` is the last remaining entry.
    fn truncate(&self, first: u64, last: u64, end: Option<LogId>) -> io::Result<()>;

    /// Removes all entries up to `upto` from the start of the log. `end` is the last entry afterwards.
    fn purge(&self, upto: &LogId, end: Option<LogId>) -> io::Result<()>;

    /// Reads the entries `first..=last`, but not more than `max_bytes` except for the first entry.
    fn read(&self, first: u64, last: u64, max_bytes: usize) -> io::Result<Vec<Entry>>;

    /// The space that the log has allocated. Does not wait for the disk.
    fn room(&self) -> Room {
        Room::default()
    }

    /// Tries again to allocate the space that a full disk has refused.
    fn allocate(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether the disk is full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
