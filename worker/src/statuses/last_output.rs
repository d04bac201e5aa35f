//! Adds the end of a failed task's log to its final status. The managers keep it when the task and its log are gone.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::{ContainerLog, task_container_id};
use skep_proto::v1::{LogOptions, TaskState, TaskStatusReport};
use skep_runtime::Runtime;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};

/// The most lines of one log, and the most characters of each. Managers keep no more.
const LINES: usize = 10;
const LINE_CHARS: usize = 300;
/// The most logs for one report, those of the newest failures. Managers record only a few failures of a service in a
/// minute.
const LOGS: usize = 16;
/// How long a report waits for the logs. Reports are heartbeats too, and a node may miss three.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Reads logs for reports, on a thread of its own: the disk may not answer.
#[derive(Debug)]
pub(crate) struct OutputReader {
    /// Held by that thread, so that such a disk blocks only one.
    thread: Arc<Semaphore>,
}

impl Default for OutputReader {
    fn default() -> Self {
        Self { thread: Arc::new(Semaphore::new(1)) }
    }
}

impl OutputReader {
    /// Sets `last_output` of the failed tasks whose logs can be read in time.
    pub(crate) async fn add_to(&self, reports: &mut [TaskStatusReport], runtime: &Runtime) {
        let failed_at = |report: &TaskStatusReport| {
            report.status.as_ref().filter(|status| status.state() == TaskState::Failed).map(|status| status.at_ns)
        };
        let mut failed: Vec<usize> = (0..reports.len()).filter(|at| failed_at(&reports[*at]).is_some()).collect();
        if failed.is_empty() {
            return;
        }
        failed.sort_by_key(|at| Reverse(failed_at(&reports[*at])));
        let Ok(permit) = Arc::clone(&self.thread).try_acquire_owned() else { return };
        let options = LogOptions { tail: Some(LINES as i64), stdout: true, stderr: true, ..LogOptions::default() };
        let open = |at: usize| (at, ContainerLog::open(runtime, &task_container_id(reports[at].task_id()), &options));
        let logs: Vec<(usize, ContainerLog)> = failed.into_iter().take(LOGS).map(open).collect();
        let (sender, mut outputs) = mpsc::channel(LOGS);
        let handle = tokio::runtime::Handle::current();
        // The thread can't be cancelled. It ends after the log that it reads when the receiver is dropped.
        tokio::task::spawn_blocking(move || {
            for (at, log) in logs {
                if sender.try_send((at, handle.block_on(read(log)))).is_err() {
                    break;
                }
            }
            // Before the sender, whose end lets the next report begin.
            drop(permit);
        });
        let deadline = Instant::now() + TIMEOUT;
        while let Ok(Some((at, output))) = timeout_at(deadline, outputs.recv()).await {
            reports[at].last_output = output;
        }
    }
}

async fn read(mut log: ContainerLog) -> String {
    let mut lines = Vec::new();
    while let Some(Ok(line)) = log.next().await {
        lines.push(String::from_utf8_lossy(&line.data).trim_end().chars().take(LINE_CHARS).collect::<String>());
    }
    lines.join("\n")
}
