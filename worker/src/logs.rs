//! Answers a manager's log subscription with the logs of this node's tasks.

use std::io;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::stream::BoxStream;
use skep_engine::ContainerLog;
use skep_proto::id::TaskId;
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::{LogBatch, LogFailure, LogLine, LogOptions, LogSubscription, PublishLogsRequest};
use skep_runtime::Runtime;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

/// The most log streams of one session.
pub(crate) const MAX_STREAMS: usize = 128;
/// The most batches that wait for the manager.
const MAX_WAITING_BATCHES: usize = 1;
/// The most lines and bytes of a batch. Several batches wait for each slow reader.
const BATCH_LINES: usize = 32;
const BATCH_BYTES: usize = 4 << 10;

/// The log of a task's container, each line or error with the id of the task.
fn lines(
    runtime: &Runtime,
    task_id: String,
    options: &LogOptions,
) -> BoxStream<'static, (String, io::Result<LogLine>)> {
    let log = ContainerLog::open(runtime, &skep_engine::task_container_id(TaskId::new(&task_id)), options);
    let lines = futures::stream::unfold(log, |mut log| async move { Some((log.next().await?, log)) });
    Box::pin(lines.map(move |line| (task_id.clone(), line)))
}

/// Sends the logs of all tasks in the subscription. If a log can't be read, a failure is sent instead.
///
/// The streams of a session share `turn`. Otherwise, each step of the daemon would wait for a batch of each stream.
pub(crate) async fn publish(
    runtime: Arc<Runtime>,
    turn: Arc<Semaphore>,
    mut client: DispatcherClient<Channel>,
    subscription: LogSubscription,
) {
    let (out, batches) = mpsc::channel(MAX_WAITING_BATCHES);
    let id = subscription.id.clone();
    // The call returns after the last batch, so it runs at the same time as `feed`.
    let call = client.publish_logs(ReceiverStream::new(batches));
    let feed = async {
        let gone = out.clone();
        // Without new log lines, `feed` would not notice that the manager has closed the stream.
        tokio::select! { () = feed(runtime, &turn, subscription, out) => {}, () = gone.closed() => {} }
    };
    let (answer, ()) = tokio::join!(call, feed);
    if let Err(status) = answer {
        tracing::debug!(subscription.id = id, error = status.message(), "log stream ended early");
    }
}

async fn feed(
    runtime: Arc<Runtime>,
    turn: &Semaphore,
    subscription: LogSubscription,
    out: mpsc::Sender<PublishLogsRequest>,
) {
    let options = subscription.options.unwrap_or_default();
    let wrap = |batch| PublishLogsRequest { subscription_id: subscription.id.clone(), batch: Some(batch) };
    // The first batch is empty: it tells the manager that this node answers.
    if out.send(wrap(LogBatch::default())).await.is_err() {
        return;
    }
    let streams = subscription.task_ids.into_iter().map(|task_id| lines(&runtime, task_id, &options));
    let mut merged = futures::stream::select_all(streams);
    while let Some(first) = merged.next().await {
        let permit = turn.acquire().await;
        tokio::task::yield_now().await;
        let (mut batch, mut bytes, mut next) = (LogBatch::default(), 0, Some(first));
        while let Some((task_id, line)) = next {
            match line {
                Ok(line) => {
                    bytes += line.data.len();
                    batch.lines.push(LogLine { task_id, ..line });
                }
                Err(error) => {
                    batch.failures.push(LogFailure { task_id, message: error.to_string(), ..LogFailure::default() })
                }
            }
            // Adds the lines that are already available.
            let has_room = batch.lines.len() < BATCH_LINES && bytes < BATCH_BYTES;
            next = if has_room { merged.next().now_or_never().flatten() } else { None };
        }
        drop(permit);
        if out.send(wrap(batch)).await.is_err() {
            return;
        }
    }
}
