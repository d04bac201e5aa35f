//! Connects the worker with the backups of its node. Those also run on a node without a swarm, so they don't know the
//! worker.

use std::path::Path;

use skep_backup::{BackupProgress, Backups, FailedSchedule};
use skep_proto::v1::{BackupFault, SnapshotSource};
use skep_worker::{RestoreProgress, SnapshotReader, Worker};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The most failures that are reported. More have a common cause.
const MAX_FAILURES: usize = 32;

/// Reads snapshots for the recoveries of the worker.
pub(super) struct Snapshots(pub(super) Backups);

impl SnapshotReader for Snapshots {
    fn restore(
        &self,
        source: &SnapshotSource,
        directory: &Path,
        stop: CancellationToken,
        progress: watch::Sender<RestoreProgress>,
    ) -> skep_engine::Result<()> {
        let on_progress = move |now: &BackupProgress| {
            progress.send_replace(RestoreProgress { done_bytes: now.processed, total_bytes: now.total.unwrap_or(0) });
        };
        self.0.read_snapshot(source, directory, stop, on_progress)
    }
}

/// Passes the failures of scheduled backups to the worker, which reports them. Runs until it is dropped, or
/// the node stops.
pub(super) async fn report_failures(worker: Worker, mut failed: watch::Receiver<Vec<FailedSchedule>>) {
    let fault = |FailedSchedule { volume, started_ns, error }| BackupFault { volume, at_ns: started_ns, error };
    loop {
        worker.set_failed_backups(failed.borrow_and_update().iter().take(MAX_FAILURES).cloned().map(fault));
        if failed.changed().await.is_err() {
            return;
        }
    }
}
