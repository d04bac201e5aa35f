//! Answers a manager's log subscription with the logs of this node's tasks.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use skep_engine::{ContainerLog, task_container_id};
use skep_proto::id::TaskId;
use skep_proto::time::unix_ns;
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::{LogBatch, LogBeginning, LogFailure, LogLine, LogOptions, LogSubscription, PublishLogsRequest};
use skep_runtime::{LinePattern, Runtime};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

/// The most log streams of one session.
pub(crate) const MAX_STREAMS: usize = 128;
/// The most batches that wait for the manager.
const MAX_WAITING_BATCHES: usize = 1;
/// The most lines and bytes of a batch. Several batches wait for each slow reader.
const BATCH_LINES: usize = 32;
const BATCH_BYTES: usize = 4 << 10;
/// A search without a match sends an empty batch this often, so that the manager does not give up.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Each line or error with the id of its task.
type TaskLines = BoxStream<'static, (String, io::Result<LogLine>)>;

/// The logs of a subscription.
#[derive(Clone)]
struct Source {
    runtime: Arc<Runtime>,
    service_id: String,
    options: LogOptions,
    pattern: Option<LinePattern>,
}

impl Source {
    fn of_task(&self, task_id: String) -> TaskLines {
        let kept = self.runtime.kept_logs().of_task(&self.service_id, &task_id).filter(|_| self.options.history);
        let log = ContainerLog::open(&self.runtime, &task_container_id(TaskId::new(&task_id)), &self.options);
        let log = log.search(kept, self.pattern.clone());
        let lines = stream::unfold(log, |mut log| async move { Some((log.next().await?, log)) });
        lines.map(move |line| (task_id.clone(), line)).boxed()
    }

    /// The kept logs of all tasks but `existing`, one after the other: there may be thousands.
    async fn of_removed_tasks(mut self, existing: &[String]) -> TaskLines {
        self.options.follow = false;
        let (kept, service_id) = (self.runtime.kept_logs(), self.service_id.clone());
        let listed = spawn_blocking(move || kept.tasks(&service_id)).await.unwrap_or_else(|error| Err(error.into()));
        let lines = match listed {
            Ok(mut ids) => {
                ids.retain(|id| !existing.contains(id));
                stream::iter(ids).flat_map(move |id| self.of_task(id)).boxed()
            }
            Err(error) => stream::iter([(String::new(), Err(error))]).boxed(),
        };
        // Managers don't know these tasks, so a failure is that of all of them.
        lines.map(|(id, line)| (if line.is_ok() { id } else { String::new() }, line)).boxed()
    }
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
    let LogSubscription { id, task_ids, options, service_id, removed_tasks } = subscription;
    let options = options.unwrap_or_default();
    let wrap = |batch| PublishLogsRequest { subscription_id: id.clone(), batch: Some(batch) };
    let (kept, service, grep) = (runtime.kept_logs(), service_id.clone(), options.grep.clone());
    let prepare = move || (kept.removed_until(&service), (!grep.is_empty()).then(|| LinePattern::new(&grep)));
    let Ok((removed_until, pattern)) = spawn_blocking(prepare).await else { return };
    // The API has compiled the pattern too. If it fails here, the manager reports that this node does not answer.
    let Ok(pattern) = pattern.transpose() else { return };
    let beginning = LogBeginning { at_ns: removed_until.map_or(0, unix_ns), ..LogBeginning::default() };
    // The first batch has no lines: it tells the manager that this node answers.
    if out
        .send(wrap(LogBatch { beginning: options.history.then_some(beginning), ..LogBatch::default() }))
        .await
        .is_err()
    {
        return;
    }
    let shows_progress = options.history && !options.follow;
    let source = Source { runtime, service_id, options, pattern };
    let removed =
        if removed_tasks { source.clone().of_removed_tasks(&task_ids).await } else { stream::empty().boxed() };
    let mut merged = removed.chain(stream::select_all(task_ids.into_iter().map(|task_id| source.of_task(task_id))));
    loop {
        let first = tokio::select! {
            first = merged.next() => first,
            () = tokio::time::sleep(PROGRESS_INTERVAL), if shows_progress => {
                drop(out.try_send(wrap(LogBatch::default())));
                continue;
            }
        };
        let Some(first) = first else { return };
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
