//! Compresses the logs that the node keeps of its services, and removes the expired ones.

use std::time::Duration;

use skep_runtime::{KeptLogs, LogRetention};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// The pause between two rounds. A shim drops files when 128 MiB of them wait.
const PAUSE: Duration = Duration::from_secs(10);

/// Runs until `stop`.
pub(crate) async fn run(logs: KeptLogs, retention: LogRetention, stop: CancellationToken) {
    loop {
        let (logs, cancelled) = (logs.clone(), stop.clone());
        let round = move || logs.compress_and_expire(retention, &|| cancelled.is_cancelled());
        if let Ok(Err(error)) = spawn_blocking(round).await {
            tracing::warn!(%error, "failed to compress or remove old service logs");
        }
        if stop.run_until_cancelled(tokio::time::sleep(PAUSE)).await.is_none() {
            return;
        }
    }
}
