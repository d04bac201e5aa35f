//! The state that the log's readers and its writer share: the newest entries, and the state of the disk.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::storage::Storage;
use crate::types::{Entry, LogId, Vote, entry_bytes};

/// Size limit in bytes for durable entries that are kept in memory.
const TAIL_BYTES: usize = 1 << 20;

/// See the module documentation.
pub(crate) struct SharedLog {
    pub(crate) state: Mutex<SharedLogState>,
    /// Bytes appended since the last call of `LogStore::take_appended`.
    pub(crate) appended: AtomicU64,
    /// The writer waits for disk space.
    pub(crate) full: AtomicBool,
    /// Writes that wait for disk space must fail, because the log closes.
    pub(crate) closing: AtomicBool,
}

#[derive(Default)]
pub(crate) struct SharedLogState {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// Index of the first entry.
    pub(crate) first: u64,
    pub(crate) last: Option<LogId>,
    /// The newest entries, without a gap up to `last`.
    pub(crate) tail: VecDeque<Entry>,
    pub(crate) tail_bytes: usize,
    /// First index that is not durable yet.
    pub(crate) unsynced: u64,
    pub(crate) failed: Option<String>,
    pub(crate) storage: Option<Arc<dyn Storage>>,
}

impl SharedLogState {
    /// Checks the invariants after each change.
    pub(crate) fn debug_check(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let end = self.last.map_or(0, |id| id.index + 1);
        debug_assert!(self.first <= end, "the log starts at entry {}, after its end {end}", self.first);
        debug_assert!(self.unsynced <= end, "entry {} is durable, but the log ends at {end}", self.unsynced);
        debug_assert!(self.purged.is_none_or(|id| id.index < self.first), "entry {} was removed", self.first);
        debug_assert_eq!(
            self.tail.back().map_or(end, |entry| entry.log_id.index + 1),
            end,
            "the newest entry is in memory"
        );
        let length = self.tail.front().map_or(0, |entry| end - entry.log_id.index);
        debug_assert_eq!(self.tail.len() as u64, length, "the entries in memory have no gap");
    }
}

impl SharedLog {
    pub(crate) fn state(&self) -> MutexGuard<'_, SharedLogState> {
        // After a panic of another thread, each value is still valid.
        self.state.lock()
    }

    /// Returns an error if a write has failed.
    pub(crate) fn check_healthy(&self) -> io::Result<()> {
        match &self.state().failed {
            None => Ok(()),
            Some(reason) => Err(io::Error::other(format!("the raft log stopped after a failed write: {reason}"))),
        }
    }

    /// Records a failed write. No further writes are allowed.
    pub(crate) fn record_failure(&self, error: &io::Error) {
        self.state().failed.get_or_insert_with(|| error.to_string());
    }

    /// Records that the disk is full. Returns whether to repeat the write, which is false if the log closes.
    pub(crate) fn record_full(&self, error: &io::Error) -> bool {
        if self.closing.load(Ordering::Relaxed) {
            return false;
        }
        if !self.full.swap(true, Ordering::Relaxed) {
            tracing::error!(error = %error, "the disk is full; the raft log continues when there is free space");
        }
        true
    }

    /// Records a successful write.
    pub(crate) fn record_success(&self) {
        if self.full.load(Ordering::Relaxed) && self.full.swap(false, Ordering::Relaxed) {
            tracing::warn!("the disk has free space again; the raft log continues");
        }
    }

    /// Records that all entries up to `index` are durable, and removes the oldest ones from memory.
    pub(crate) fn record_durable(&self, index: u64) {
        let mut state = self.state();
        // The entries may have been truncated in the meantime.
        let end = state.last.map_or(0, |id| id.index + 1);
        state.unsynced = state.unsynced.max((index + 1).min(end));
        while state.tail_bytes > TAIL_BYTES
            && let Some(front) = state.tail.front()
            && front.log_id.index < state.unsynced
        {
            state.tail_bytes -= entry_bytes(front);
            state.tail.pop_front();
        }
        state.debug_check();
    }
}
