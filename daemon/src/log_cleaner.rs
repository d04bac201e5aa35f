//! Compresses the logs that the node keeps of its services, and removes the expired ones.

use std::time::{Duration, Instant};

use skep_runtime::{KeptLogs, LogRetention};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// The shortest pause between two rounds. A shim drops files when 128 MiB of them wait.
const MIN_PAUSE: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Between these, a pause is this many times as long as the round, which lists all files.
const PAUSE_FACTOR: u32 = 50;

/// Runs until `stop`.
pub(crate) async fn run(logs: KeptLogs, retention: LogRetention, stop: CancellationToken) {
    loop {
        let (logs, cancelled, start) = (logs.clone(), stop.clone(), Instant::now());
        if let Ok(Err(error)) = spawn_blocking(move || logs.tidy(retention, &|| cancelled.is_cancelled())).await {
            tracing::warn!(%error, "the kept logs of services can't be compressed or removed");
        }
        let pause = (start.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
        if stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
            return;
        }
    }
}
