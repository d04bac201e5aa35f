//! Removes the data of backups that have made no snapshot, because they failed, were cancelled or were killed.
//!
//! A backup continues with the data that an interrupted one has added to the index, so the clean-up comes at its end.
//! After a failure, a bucket keeps that data unless it is full: otherwise a large first backup over an unreliable link
//! would never finish. A directory is cleaned at once, because the node may need the space.

use std::collections::HashSet;
use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use rustic_core::LimitOption;
use rustic_core::repofile::{IndexFile, PackId};
use tokio_util::sync::CancellationToken;

use super::{Repository, library_error, prune};

/// The longest time of a clean-up, which goes on when the caller of the backup has left.
const TIMEOUT: Duration = Duration::from_secs(600);

impl Repository {
    /// Called after [`Repository::back_up`], or after the step before it that has failed. Errors are only logged: the
    /// next backup tries again.
    pub(crate) fn clean_up(&self, has_failed: bool, shutdown: &CancellationToken) {
        let is_full = self.backend.check().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        if has_failed && !is_full && !self.backend.store.is_local() {
            return;
        }
        let context = &self.backend.context;
        let has_unused_data = has_failed && (is_full || context.summary().added > 0);
        // The user may have cancelled the backup because the repository does not answer.
        if shutdown.is_cancelled() || (context.stop.is_cancelled() && !has_unused_data) {
            return;
        }
        let stop = shutdown.child_token();
        let result = std::thread::scope(|scope| {
            let ((_working, ended), timer) = (mpsc::channel::<()>(), stop.clone());
            scope.spawn(move || {
                if ended.recv_timeout(TIMEOUT) == Err(RecvTimeoutError::Timeout) {
                    timer.cancel();
                }
            });
            self.reopen(stop)?.remove_unused_packs(has_unused_data)
        });
        if let Err(error) = result {
            tracing::warn!(repository = self.location.target, %error, "failed to remove data left by failed backups");
        }
    }

    /// `is_needed`: without it, the snapshots are read only if the repository has signs of an interrupted backup.
    fn remove_unused_packs(&self, is_needed: bool) -> io::Result<()> {
        let store = &self.backend.store;
        if !is_needed && store.partial_packs()?.is_empty() && !self.isolated(|| self.has_unindexed_packs())? {
            return Ok(());
        }
        // The files of a backup that still runs look the same. That backup cleans up at its own end.
        self.if_unused(|| {
            store.partial_packs()?.iter().try_for_each(|path| store.remove(path))?;
            // Repacking would need free space.
            self.prune(&prune::options().max_repack(LimitOption::Percentage(0)))
        })
    }

    /// A backup writes its index only every few minutes, and at its end.
    fn has_unindexed_packs(&self) -> io::Result<bool> {
        let library = self.library()?;
        let mut packs: HashSet<PackId> = library.list::<PackId>().map_err(library_error)?.collect();
        for index in library.stream_files::<IndexFile>().map_err(library_error)? {
            let (_, index) = index.map_err(library_error)?;
            for pack in index.packs.iter().chain(&index.packs_to_delete) {
                packs.remove(&pack.id);
            }
        }
        Ok(!packs.is_empty())
    }
}
