//! Answers a manager's log subscription with the logs of this node's tasks.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use skep_budget::Account;
use skep_engine::{ContainerLog, task_container_id};
use skep_proto::id::TaskId;
use skep_proto::time::unix_ns;
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::{LogBatch, LogBeginning, LogFailure, LogLine, LogOptions, LogSubscription, PublishLogsRequest};
use skep_runtime::{KeptLogs, KeptTask, LinePattern, Runtime};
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
struct SubscribedLogs {
    runtime: Arc<Runtime>,
    options: LogOptions,
    pattern: Option<LinePattern>,
}

impl SubscribedLogs {
    fn of_task(&self, task_id: String, kept: Option<PathBuf>) -> TaskLines {
        let log = ContainerLog::open(&self.runtime, &task_container_id(TaskId::new(&task_id)), &self.options);
        let log = log.search(kept, self.pattern.clone());
        let lines = stream::unfold(log, |mut log| async move { Some((log.next().await?, log)) });
        lines.map(move |line| (task_id.clone(), line)).boxed()
    }

    /// One log after the other: there may be thousands.
    fn of_removed_tasks(mut self, mut tasks: Vec<KeptTask>) -> TaskLines {
        self.options.follow = false;
        tasks.retain(|task| unix_ns(task.last_line + KeptLogs::CLOCK_TOLERANCE) >= self.options.since_ns);
        let lines = stream::iter(tasks).flat_map(move |task| self.of_task(task.id, Some(task.directory)));
        // Managers don't know these tasks, so a failure is that of all of them.
        lines.map(|(id, line)| (if line.is_ok() { id } else { String::new() }, line)).boxed()
    }
}

/// Compiles the pattern of a search, as its first step.
async fn compile(options: Option<&LogOptions>) -> io::Result<Option<LinePattern>> {
    let Some(options) = options.filter(|options| !options.grep.is_empty()) else { return Ok(None) };
    let (budget, text) = (Account::search_step(&options.account).await?, options.grep.clone());
    let account = options.account.clone();
    budget.run_blocking(move || LinePattern::for_account(&text, &account)).await?.map(Some).map_err(io::Error::other)
}

/// Opens the logs of a subscription. With `history`, also returns since when they are complete. Blocks.
fn open(
    runtime: Arc<Runtime>,
    subscription: LogSubscription,
    pattern: Option<LinePattern>,
) -> io::Result<(TaskLines, Option<LogBeginning>)> {
    let LogSubscription { id: _, task_ids, options, service_id, removed_tasks } = subscription;
    let (options, logs) = (options.unwrap_or_default(), runtime.kept_logs());
    let source = SubscribedLogs { runtime, options, pattern };
    if !source.options.history {
        return Ok((stream::select_all(task_ids.into_iter().map(|id| source.of_task(id, None))).boxed(), None));
    }
    let (existing, removed): (Vec<_>, _) =
        logs.tasks(&service_id)?.into_iter().partition(|task| task_ids.contains(&task.id));
    let existing = stream::select_all(task_ids.into_iter().map(|id| {
        let kept = existing.iter().find(|task| task.id == id).map(|task| task.directory.clone());
        let kept = kept.or_else(|| logs.of_task(&service_id, &id));
        source.of_task(id, kept)
    }));
    let lines = source.of_removed_tasks(if removed_tasks { removed } else { Vec::new() }).chain(existing);
    let at_ns = logs.removed_until(&service_id)?.map_or(0, unix_ns);
    Ok((lines.boxed(), Some(LogBeginning { at_ns, ..LogBeginning::default() })))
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
    let (id, mut asked) = (subscription.id.clone(), subscription.task_ids.clone());
    asked.extend(subscription.removed_tasks.then(String::new));
    let shows_progress = subscription.options.as_ref().is_some_and(|options| options.history && !options.follow);
    let wrap = |batch| PublishLogsRequest { subscription_id: id.clone(), batch: Some(batch) };
    let opening = async {
        let pattern = compile(subscription.options.as_ref()).await?;
        spawn_blocking(move || open(runtime, subscription, pattern)).await?
    };
    let (mut merged, beginning) = opening.await.unwrap_or_else(|error: io::Error| {
        let failures = asked.into_iter().map(move |id| (id, Err(io::Error::other(error.to_string()))));
        (stream::iter(failures).boxed(), Some(LogBeginning::default()))
    });
    // The first batch has no lines: it tells the manager that this node answers.
    if out.send(wrap(LogBatch { beginning, ..LogBatch::default() })).await.is_err() {
        return;
    }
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
