//! A disk in memory. A crash loses only jobs that the log's writer has not executed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::log::storage::{Changes, Loaded, Storage};
use crate::log::writer::{BatchWriter, FULL_DISK_RETRY_DELAY};
use crate::types::{Entry, LogId, Vote, entry_bytes};

/// Duration of a write on a healthy disk.
const WRITE_TIME: Duration = Duration::from_millis(3);

/// The log's tables.
pub(super) struct Disk(Mutex<Tables>);

impl Default for Disk {
    fn default() -> Self {
        Self(Mutex::new(Tables { write_time: WRITE_TIME, ..Tables::default() }))
    }
}

#[derive(Clone, Default)]
struct Tables {
    entries: BTreeMap<u64, Entry>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// Indexes of entries whose bytes the disk has changed. The encryption detects this, so reads fail.
    damaged: BTreeSet<u64>,
    full: bool,
    write_time: Duration,
}

impl Tables {
    /// Fails if one of the entries `first..=last` is damaged.
    fn check(&self, first: u64, last: u64) -> io::Result<()> {
        match self.damaged.range(first..=last).next() {
            Some(index) => Err(io::Error::new(io::ErrorKind::InvalidData, format!("entry {index} is damaged"))),
            None => Ok(()),
        }
    }
}

impl Disk {
    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.0.lock().unwrap()
    }

    /// Sets the duration of a write.
    pub(super) fn set_write_time(&self, write_time: Duration) {
        self.tables().write_time = write_time;
    }

    pub(super) fn set_full(&self, full: bool) {
        self.tables().full = full;
    }

    /// Changes the bytes of an entry. `position` selects it: 0 is the first one, 1 is behind the last one.
    pub(super) fn damage(&self, position: f64) {
        let mut tables = self.tables();
        let stored = tables.entries.len();
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            clippy::cast_precision_loss,
            reason = "small"
        )]
        let selected = tables.entries.keys().nth((stored as f64 * position) as usize).copied();
        tables.damaged.extend(selected);
    }

    /// Ends all faults.
    pub(super) fn repair(&self) {
        let mut tables = self.tables();
        (tables.full, tables.write_time) = (false, WRITE_TIME);
    }

    /// A backup of the disk.
    pub(super) fn copy(&self) -> Self {
        Self(Mutex::new(self.tables().clone()))
    }

    /// The content of the tables, for a manager that starts. Reads all entries, as the product does.
    pub(super) fn load(&self) -> io::Result<Loaded> {
        let tables = self.tables();
        tables.check(0, u64::MAX)?;
        let next = tables.purged.map_or(0, |id| id.index + 1);
        let first = tables.entries.keys().next().copied().unwrap_or(next);
        let last = tables.entries.values().next_back().map(|entry| entry.log_id).or(tables.purged);
        Ok(Loaded { vote: tables.vote, committed: tables.committed, purged: tables.purged, first, last })
    }

    fn change(&self, change: impl FnOnce(&mut Tables)) -> io::Result<()> {
        let mut tables = self.tables();
        if tables.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        change(&mut tables);
        Ok(())
    }
}

impl Storage for Disk {
    fn write(&self, changes: &Changes) -> io::Result<()> {
        self.change(|tables| {
            for entry in changes.entries.iter().flatten() {
                tables.entries.insert(entry.log_id.index, entry.clone());
                tables.damaged.remove(&entry.log_id.index);
            }
            tables.vote = changes.vote.or(tables.vote);
            tables.committed = changes.committed.or(tables.committed);
        })
    }

    fn truncate(&self, first: u64, _: u64, _: Option<LogId>) -> io::Result<()> {
        self.change(|tables| {
            tables.entries.split_off(&first);
            tables.damaged.split_off(&first);
        })
    }

    fn purge(&self, upto: &LogId, _: Option<LogId>) -> io::Result<()> {
        self.change(|tables| {
            tables.entries = tables.entries.split_off(&(upto.index + 1));
            tables.damaged = tables.damaged.split_off(&(upto.index + 1));
            tables.purged = Some(*upto);
        })
    }

    fn read(&self, first: u64, last: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut bytes = 0;
        let tables = self.tables();
        tables.check(first, last)?;
        let some = tables.entries.range(first..=last).enumerate().take_while(|(position, (_, entry))| {
            bytes += entry_bytes(entry);
            *position == 0 || bytes <= max_bytes
        });
        Ok(some.map(|(_, (_, entry))| entry.clone()).collect())
    }
}

/// Runs the log's writer until its manager crashes. In the product, this is `Writer::run` on a thread.
pub(super) async fn run_writer(mut writer: BatchWriter, disk: Arc<Disk>, crashed: CancellationToken) {
    let writing = async {
        loop {
            let job = match writer.deferred.take() {
                Some(job) => Some(job),
                None => writer.jobs.recv().await,
            };
            let Some(mut work) = job.and_then(|job| writer.batch(job)) else { return };
            let time = disk.tables().write_time;
            sleep(time).await;
            while let Some(unfinished) = writer.execute(work) {
                sleep(FULL_DISK_RETRY_DELAY).await;
                work = unfinished;
            }
        }
    };
    crashed.run_until_cancelled(writing).await;
}
