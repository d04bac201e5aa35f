//! Answers a manager's log subscription with the logs of this node's tasks.

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use futures::FutureExt as _;
use skep_engine::ContainerLog;
use skep_proto::id::TaskId;
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::{LogBatch, LogFailure, LogLine, LogOptions, LogSubscription, PublishLogsRequest};
use skep_runtime::Runtime;
use tokio::sync::mpsc;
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

/// The log lines of a task.
pub type Lines = Pin<Box<dyn futures::Stream<Item = io::Result<LogLine>> + Send>>;

/// Logs of the container runtime.
pub(crate) struct RuntimeLogs(pub(crate) Arc<Runtime>);

impl LogSource for RuntimeLogs {
    fn lines(&self, task_id: &TaskId, options: &LogOptions) -> Lines {
        let log = ContainerLog::open(&self.0, &skep_engine::task_container_id(task_id), options);
        let task_id = task_id.to_string();
        let lines = futures::stream::unfold(log, |mut log| async move { Some((log.next().await?, log)) });
        Box::pin(lines.map(move |line| line.map(|line| LogLine { task_id: task_id.clone(), ..line })))
    }
}

/// A source of logs.
pub trait LogSource: Send + Sync {
    /// The log of a task's container. If there is none, the first item is an error.
    fn lines(&self, task_id: &TaskId, options: &LogOptions) -> Lines;
}

/// Sends the logs of all tasks in the subscription. If a log can't be read, a failure is sent instead.
pub(crate) async fn publish(
    source: Arc<dyn LogSource>,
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
        tokio::select! { () = feed(source, subscription, out) => {}, () = gone.closed() => {} }
    };
    let (answer, ()) = tokio::join!(call, feed);
    if let Err(status) = answer {
        tracing::debug!(subscription.id = id, error = status.message(), "log stream ended early");
    }
}

async fn feed(source: Arc<dyn LogSource>, subscription: LogSubscription, out: mpsc::Sender<PublishLogsRequest>) {
    let options = subscription.options.unwrap_or_default();
    let wrap = |batch| PublishLogsRequest { subscription_id: subscription.id.clone(), batch: Some(batch) };
    // The first batch is empty: it tells the manager that this node answers.
    if out.send(wrap(LogBatch::default())).await.is_err() {
        return;
    }
    let streams = subscription
        .task_ids
        .into_iter()
        .map(|task_id| source.lines(TaskId::new(&task_id), &options).map(move |line| (task_id.clone(), line)));
    let mut merged = futures::stream::select_all(streams);
    while let Some(first) = merged.next().await {
        let (mut batch, mut bytes, mut next) = (LogBatch::default(), 0, Some(first));
        while let Some((task_id, line)) = next {
            match line {
                Ok(line) => {
                    bytes += line.data.len();
                    batch.lines.push(line);
                }
                Err(error) => {
                    batch.failures.push(LogFailure { task_id, message: error.to_string(), ..LogFailure::default() })
                }
            }
            // Adds the lines that are already available.
            let has_room = batch.lines.len() < BATCH_LINES && bytes < BATCH_BYTES;
            next = if has_room { merged.next().now_or_never().flatten() } else { None };
        }
        if out.send(wrap(batch)).await.is_err() {
            return;
        }
    }
}
