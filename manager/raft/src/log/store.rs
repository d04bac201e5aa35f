//! The log as openraft uses it. Appended entries can be read immediately, and are acknowledged when they are durable.
//!
//! New entries are kept in memory at least until [`crate::log::writer`] has synced them. The newest ones remain
//! in memory, so that replication seldom reads the disk.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::Stream;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::anchor::LogPosition;
use super::room::Room;
use super::storage::{Loaded, Storage};
use crate::codec;
use crate::log::state::{SharedLog, SharedLogState};
use crate::log::writer::{BatchWriter, Job};
use crate::offload::offload;
use crate::types::{Entry, LogId, TypeConfig, Vote, entry_bytes};

/// Size limit in bytes for entries that are not durable yet. When it is reached, appends wait for the disk.
const MAX_UNSYNCED_BYTES: u32 = 64 << 20;
/// Size limit of the queue of jobs. More than there can be commands in flight, so that only `MAX_UNSYNCED_BYTES` limits
/// appends.
const MAX_JOBS: usize = 16_384;
/// Size limit in bytes for the entries of an append request, and for reads of entries to apply.
pub(crate) const READ_BYTES: usize = 1 << 20;

/// The log of one node. Clones share it.
#[derive(Clone)]
pub(crate) struct LogStore {
    shared: Arc<SharedLog>,
    jobs: mpsc::Sender<Job>,
    /// The remaining bytes of `MAX_UNSYNCED_BYTES`.
    unsynced: Arc<Semaphore>,
}

/// Stops the writer thread and closes the files.
pub(crate) struct Closer {
    store: LogStore,
    thread: std::thread::JoinHandle<()>,
}

impl LogStore {
    /// Creates the log, and starts its writer on a thread. `loaded` is the content of `storage`.
    pub(crate) fn start(storage: Arc<dyn Storage>, loaded: Loaded) -> io::Result<(Self, Closer)> {
        let (store, writer) = Self::with_writer(storage, loaded);
        let thread = std::thread::Builder::new().name("raft-log".into()).spawn(move || writer.run())?;
        Ok((store.clone(), Closer { store, thread }))
    }

    /// Creates the log, and its writer, which the caller must run.
    pub(crate) fn with_writer(storage: Arc<dyn Storage>, loaded: Loaded) -> (Self, BatchWriter) {
        let Loaded { vote, committed, purged, first, last } = loaded;
        let state = SharedLogState {
            vote,
            committed,
            purged,
            first,
            last,
            unsynced: last.map_or(0, |id| id.index + 1),
            storage: Some(Arc::clone(&storage)),
            ..SharedLogState::default()
        };
        let shared = Arc::new(SharedLog {
            state: Mutex::new(state),
            appended: AtomicU64::new(0),
            full: AtomicBool::new(false),
            closing: AtomicBool::new(false),
        });
        let (jobs, receiver) = mpsc::channel(MAX_JOBS);
        let writer = BatchWriter { storage, shared: Arc::clone(&shared), jobs: receiver, deferred: None };
        (Self { shared, jobs, unsynced: Arc::new(Semaphore::new(MAX_UNSYNCED_BYTES as usize)) }, writer)
    }

    /// The last entry that was removed from the start of the log.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.shared.state().purged
    }

    /// Whether writes wait for disk space.
    pub(crate) fn is_full(&self) -> bool {
        self.shared.full.load(Ordering::Relaxed)
    }

    /// Makes writes that wait for disk space fail, so that a shutdown does not wait for them.
    pub(crate) fn stop_waiting_for_space(&self) {
        self.shared.closing.store(true, Ordering::Relaxed);
    }

    /// The space that the log has allocated.
    pub(crate) fn room(&self) -> Room {
        self.shared.state().storage.as_ref().map(|storage| storage.room()).unwrap_or_default()
    }

    /// See [`Storage::allocate`]. Does nothing while other jobs wait.
    pub(crate) fn allocate(&self) {
        if self.jobs.capacity() == MAX_JOBS {
            self.jobs.try_send(Job::Allocate).ok();
        }
    }

    /// Size in bytes of the entries that are not durable yet.
    pub(crate) fn unsynced_bytes(&self) -> usize {
        MAX_UNSYNCED_BYTES as usize - self.unsynced.available_permits()
    }

    /// Bytes appended since the last call.
    pub(crate) fn take_appended(&self) -> u64 {
        self.shared.appended.swap(0, Ordering::Relaxed)
    }

    /// The vote and the last entry. The vote is durable; the entry may not be durable yet.
    pub(crate) fn position(&self) -> LogPosition {
        let state = self.shared.state();
        LogPosition { last: state.last, vote: state.vote }
    }

    /// Index of the newest entry that is durable; 0: none.
    pub(crate) fn last_durable(&self) -> u64 {
        self.shared.state().unsynced.saturating_sub(1)
    }

    async fn send(&self, job: Job) -> io::Result<()> {
        self.shared.check_healthy()?;
        self.jobs.send(job).await.map_err(|_| io::Error::other("the raft log is closed"))
    }

    /// Sends a job and waits until it is done.
    async fn send_and_wait(&self, job: impl FnOnce(oneshot::Sender<io::Result<()>>) -> Job) -> io::Result<()> {
        let (done, wait) = oneshot::channel();
        self.send(job(done)).await?;
        wait.await.unwrap_or_else(|_| Err(io::Error::other("the raft log was closed before the write was complete")))
    }

    /// Refuses entries that would leave a gap in the log.
    fn check_gapless(&self, entries: &[Entry]) -> io::Result<()> {
        let Some(first) = entries.first() else { return Ok(()) };
        // The first entry of an empty log may have any index.
        let before = self.shared.state().last.map(|id| id.index).or(first.log_id.index.checked_sub(1));
        codec::check_gapless(before, entries).map_err(io::Error::other)
    }

    /// Reads existing entries of `first..end`: at least one if there is any, and about `max_bytes` at most.
    async fn read(&self, first: u64, end: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut entries;
        // The range that is not in memory.
        let on_disk;
        {
            let state = self.shared.state();
            let first = first.max(state.first);
            let end = end.min(state.last.map_or(0, |id| id.index + 1));
            if first >= end {
                return Ok(Vec::new());
            }
            let tail_first = state.tail.front().map_or(u64::MAX, |entry| entry.log_id.index);
            let disk_end = end.min(tail_first);
            on_disk = (first < disk_end).then(|| (first, disk_end - 1, state.storage.clone()));
            let skip = first.saturating_sub(tail_first);
            let take = end.saturating_sub(first.max(tail_first));
            let range = usize::try_from(skip).unwrap_or(usize::MAX)..;
            entries = if take == 0 || range.start >= state.tail.len() {
                Vec::new()
            } else {
                state.tail.range(range).take(usize::try_from(take).unwrap_or(usize::MAX)).cloned().collect()
            };
        }
        let Some((first, last, storage)) = on_disk else {
            limit_size(&mut entries, max_bytes);
            return Ok(entries);
        };
        let storage = storage.ok_or_else(|| io::Error::other("the raft log is closed"))?;
        let mut found = offload(move || storage.read(first, last, max_bytes)).await??;
        if found.last().is_some_and(|entry| entry.log_id.index == last) {
            found.append(&mut entries);
        } else if found.is_empty() {
            found = entries;
        }
        limit_size(&mut found, max_bytes);
        Ok(found)
    }
}

impl Closer {
    /// Completes all writes, stops the thread and closes the files. Afterwards, clones of the store return errors.
    ///
    /// Blocks until the writes are complete, and then for up to five seconds until all reads are complete.
    pub(crate) fn close(self) -> io::Result<()> {
        self.store.stop_waiting_for_space();
        let committed = self.store.shared.state().committed.map(|committed| Job::Committed { committed });
        for job in committed.into_iter().chain([Job::Close]) {
            // Fails if the thread has stopped already.
            self.store.jobs.blocking_send(job).ok();
        }
        self.thread.join().map_err(|_| io::Error::other("the raft log's writer panicked"))?;
        let storage = self.store.shared.state().storage.take();
        if let Some(storage) = storage {
            let weak = Arc::downgrade(&storage);
            drop(storage);
            for _ in 0..500 {
                if weak.strong_count() == 0 {
                    return Ok(());
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the raft log was not closed, because it is being read",
            ));
        }
        Ok(())
    }
}

/// Removes entries from the end until the size is at most `max_bytes`, but keeps the first one.
fn limit_size(entries: &mut Vec<Entry>, max_bytes: usize) {
    let mut bytes = 0;
    let count = entries
        .iter()
        .take_while(|entry| {
            bytes += entry_bytes(entry);
            bytes <= max_bytes
        })
        .count();
    entries.truncate(count.max(1));
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let first = match range.start_bound() {
        Bound::Included(first) => *first,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (first, end)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (first, end) = bounds(&range);
        self.read(first, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.state().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        // If the range was purged, return the first remaining entry, even if it is outside of the range. The caller
        // would take an empty result for the end of the log. `network` detects the gap.
        loop {
            let first = self.shared.state().first;
            let end = if start < first { end.max(first + 1) } else { end };
            let read = self.read(start, end, READ_BYTES).await;
            // A purge may overtake the read.
            if self.shared.state().first <= first.max(start) {
                return read;
            }
        }
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        use futures::StreamExt as _;
        let (first, end) = bounds(&range);
        let store = self.clone();
        // Reads the next entries only when the previous ones are consumed, to limit the memory of a long replay.
        futures::stream::unfold(Some(first), move |next| {
            let store = store.clone();
            async move {
                let first = next?;
                let read = store.read(first, end, READ_BYTES).await;
                let (items, next) = match read {
                    Ok(entries) => {
                        let next = entries.last().map(|entry| entry.log_id.index + 1).filter(|next| *next < end);
                        (entries.into_iter().map(Ok).collect(), next)
                    }
                    Err(e) => (vec![Err(e)], None),
                };
                Some((futures::stream::iter(items), next))
            }
        })
        .flatten()
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.shared.state();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        self.send_and_wait(|done| Job::Vote { vote, done }).await?;
        self.shared.state().vote = Some(vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // It is written with the next entries. A write of its own would wake the writer for each commit.
        let mut state = self.shared.state();
        state.committed = committed.or(state.committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.shared.state().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.check_gapless(&entries)?;
        let bytes: usize = entries.iter().map(entry_bytes).sum();
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX).min(MAX_UNSYNCED_BYTES);
        let permit = Arc::clone(&self.unsynced).acquire_many_owned(permits).await;
        let permit = Some(permit.map_err(io::Error::other)?);
        self.shared.check_healthy()?;
        let committed = {
            let mut state = self.shared.state();
            if state.last.is_none()
                && let Some(entry) = entries.first()
            {
                state.first = entry.log_id.index;
            }
            for entry in &entries {
                state.tail_bytes += entry_bytes(entry);
                state.tail.push_back(entry.clone());
            }
            state.last = entries.last().map(|entry| entry.log_id).or(state.last);
            state.debug_check();
            state.committed
        };
        self.shared.appended.fetch_add(bytes as u64, Ordering::Relaxed);
        self.send(Job::Append { entries, committed, bytes, done: callback, permit }).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let keep = last_log_id.map_or(0, |id| id.index + 1);
        let last;
        {
            let mut state = self.shared.state();
            let Some(old) = state.last.filter(|old| old.index >= keep) else { return Ok(()) };
            last = old.index;
            while let Some(back) = state.tail.back().filter(|back| back.log_id.index >= keep) {
                state.tail_bytes -= entry_bytes(back);
                state.tail.pop_back();
            }
            state.unsynced = state.unsynced.min(keep);
            state.last = last_log_id;
            state.debug_check();
        }
        self.send_and_wait(|done| Job::Truncate { first: keep, last, end: last_log_id, done }).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let end;
        {
            let mut state = self.shared.state();
            if state.purged.is_some_and(|purged| purged.index >= log_id.index) {
                return Ok(());
            }
            state.purged = Some(log_id);
            state.first = log_id.index + 1;
            while let Some(front) = state.tail.front().filter(|front| front.log_id.index <= log_id.index) {
                state.tail_bytes -= entry_bytes(front);
                state.tail.pop_front();
            }
            if state.last.is_none_or(|last| last.index <= log_id.index) {
                state.last = Some(log_id);
                state.unsynced = log_id.index + 1;
            }
            end = state.last;
            state.debug_check();
        }
        self.send(Job::Purge { upto: log_id, end }).await
    }
}
