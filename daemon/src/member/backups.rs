//! Passes the failures of scheduled backups to the worker, which reports them. Backups also run on a node without a
//! swarm, so they don't know the worker.

use skep_backup::FailedSchedule;
use skep_proto::v1::BackupFault;
use skep_worker::Worker;
use tokio::sync::watch;

/// The most failures that are reported. More have a common cause.
const MAX_FAILURES: usize = 32;

/// Runs until it is dropped, or the node stops.
pub(super) async fn report_failures(worker: Worker, mut failed: watch::Receiver<Vec<FailedSchedule>>) {
    let fault = |FailedSchedule { volume, started_ns, error }| BackupFault { volume, at_ns: started_ns, error };
    loop {
        worker.set_failed_backups(failed.borrow_and_update().iter().take(MAX_FAILURES).cloned().map(fault));
        if failed.changed().await.is_err() {
            return;
        }
    }
}
