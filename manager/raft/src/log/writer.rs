//! Writes the log. Takes jobs in order, writes all waiting jobs with one sync (group commit), and then reports their
//! results.
//!
//! Truncate and purge are not part of a batch, because they remove entries that an append of the same batch may write.
//! While no block is free, the writer repeats the write. After any other failed write or sync, nothing more is written,
//! because the content of the disk is unknown: a repeated sync could succeed although data is lost.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::storage::{Changes, Storage, is_full};
use crate::log::state::SharedLog;
use crate::types::{Entry, LogId, TypeConfig, Vote};

/// Size limits of a batch.
const BATCH_BYTES: usize = 8 << 20;
const BATCH_JOBS: usize = 4096;
/// Pause before a write to a full disk is repeated.
pub(crate) const FULL_DISK_RETRY_DELAY: Duration = Duration::from_millis(200);

pub(crate) type Done = oneshot::Sender<io::Result<()>>;

/// A change of the log.
pub(crate) enum Job {
    /// New entries. `permit` is dropped when they are durable. `committed`: the last committed entry before them.
    Append {
        entries: Vec<Entry>,
        committed: Option<LogId>,
        bytes: usize,
        done: IOFlushed<TypeConfig>,
        permit: Option<OwnedSemaphorePermit>,
    },
    Vote {
        vote: Vote,
        done: Done,
    },
    /// Sent when the log is closed. It only speeds up a restart.
    Committed {
        committed: LogId,
    },
    /// See [`Storage::truncate`].
    Truncate {
        first: u64,
        last: u64,
        end: Option<LogId>,
        done: Done,
    },
    /// See [`Storage::purge`]. The caller does not wait for it. If it fails, all later jobs fail too.
    Purge {
        upto: LogId,
        end: Option<LogId>,
    },
    /// See [`Storage::allocate`].
    Allocate,
    /// Stops the writer.
    Close,
}

pub(crate) struct BatchWriter {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) shared: Arc<SharedLog>,
    pub(crate) jobs: mpsc::Receiver<Job>,
    /// The next job, which could not be part of the last batch.
    pub(crate) deferred: Option<Job>,
}

/// One write.
pub(crate) enum Work {
    Batch(Batch),
    /// A job that can't be part of a batch.
    Single(Job),
}

/// Changes, and the callbacks for their result.
#[derive(Default)]
pub(crate) struct Batch {
    changes: Changes,
    appends: Vec<(IOFlushed<TypeConfig>, Option<OwnedSemaphorePermit>)>,
    votes: Vec<Done>,
}

impl BatchWriter {
    /// Runs on its own thread until [`Job::Close`], or until all senders are dropped.
    pub(crate) fn run(mut self) {
        while let Some(job) = self.deferred.take().or_else(|| self.jobs.blocking_recv()) {
            let Some(mut work) = self.batch(job) else { return };
            while let Some(unfinished) = self.execute(work) {
                std::thread::sleep(FULL_DISK_RETRY_DELAY);
                work = unfinished;
            }
        }
    }

    /// Puts a job and all waiting ones into a batch, up to its size limits. `None` after [`Job::Close`].
    pub(crate) fn batch(&mut self, first: Job) -> Option<Work> {
        let mut batch = Batch::default();
        let (mut bytes, mut count) = (0, 0);
        let mut next = Some(first);
        while let Some(job) = next {
            match batch.add(job, &mut bytes) {
                None => count += 1,
                Some(Job::Close) if count == 0 => return None,
                Some(single) if count == 0 => return Some(Work::Single(single)),
                Some(single) => {
                    self.deferred = Some(single);
                    break;
                }
            }
            next = if bytes < BATCH_BYTES && count < BATCH_JOBS { self.jobs.try_recv().ok() } else { None };
        }
        Some(Work::Batch(batch))
    }

    /// Writes to the disk and reports the result. If the disk is full, returns the work, which must be repeated.
    pub(crate) fn execute(&mut self, work: Work) -> Option<Work> {
        let result = self.shared.check_healthy().and_then(|()| self.write(&work));
        match &result {
            Ok(()) => self.shared.record_success(),
            Err(e) if is_full(e) && self.shared.record_full(e) => return Some(work),
            Err(e) => {
                tracing::error!(error = %e, "a write to the raft log failed; this manager stops");
                self.shared.record_failure(e);
            }
        }
        match work {
            Work::Batch(batch) => self.report(batch, &result),
            Work::Single(Job::Truncate { done, .. }) => {
                done.send(result).ok();
            }
            Work::Single(_) => {}
        }
        None
    }

    fn write(&self, work: &Work) -> io::Result<()> {
        match work {
            Work::Batch(batch) => self.storage.write(&batch.changes),
            Work::Single(Job::Truncate { first, last, end, .. }) => self.storage.truncate(*first, *last, *end),
            Work::Single(Job::Purge { upto, end }) => self.storage.purge(upto, *end),
            Work::Single(Job::Allocate) => self.storage.allocate(),
            // Not reachable: `Self::batch` handles these jobs.
            Work::Single(Job::Append { .. } | Job::Vote { .. } | Job::Committed { .. } | Job::Close) => Ok(()),
        }
    }

    fn report(&self, batch: Batch, result: &io::Result<()>) {
        if result.is_ok()
            && let Some(last) = batch.changes.last()
        {
            self.shared.record_durable(last.index);
        }
        let copy = || match result {
            Ok(()) => Ok(()),
            Err(e) => Err(io::Error::new(e.kind(), e.to_string())),
        };
        for done in batch.votes {
            done.send(copy()).ok();
        }
        for (done, permit) in batch.appends {
            drop(permit);
            done.io_completed(copy());
        }
    }
}

impl Batch {
    /// Adds a job to the batch. Returns jobs that can't be part of a batch.
    fn add(&mut self, job: Job, bytes: &mut usize) -> Option<Job> {
        match job {
            Job::Append { entries, committed, bytes: size, done, permit } => {
                self.changes.committed = committed.or(self.changes.committed);
                *bytes += size;
                self.changes.entries.push(entries);
                self.appends.push((done, permit));
            }
            Job::Vote { vote, done } => {
                self.changes.vote = Some(vote);
                self.votes.push(done);
            }
            Job::Committed { committed } => self.changes.committed = Some(committed),
            single => return Some(single),
        }
        None
    }
}
