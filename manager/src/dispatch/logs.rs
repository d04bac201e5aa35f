//! Logs of tasks on the nodes that are connected to this manager. The manager sends a subscription to each worker
//! through its session, each worker opens a stream with its lines, and this module merges the streams. If one worker
//! fails, the others continue.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, TryStreamExt as _};
use parking_lot::Mutex;
use skep_admission::untrusted::{self, REMOVED_TASKS};
use skep_proto::id::{NodeId, OwnedNodeId, OwnedTaskId, ServiceId, TaskId};
use skep_proto::v1::session_message::Kind;
use skep_proto::v1::{
    LogBatch, LogFailure, LogOptions, LogSubscription, PublishLogsRequest, SessionMessage, Task, TaskLogsRequest,
};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Dispatcher;
use crate::logs::queue::{self as log_queue, Receiver, Sender, WeakSender};
use crate::logs::shares::{CountedStream, LogShares};
use crate::store::Store;

/// How long a worker may take until its stream begins.
const FIRST_BATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a worker may send no line of a log that is not followed. It may have to search a large file.
const LINE_TIMEOUT: Duration = Duration::from_secs(30);

/// The same for kept logs, of which a slow node searches 100 GB in this time.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(600);

/// How often an open subscription is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A subscription is closed if its reader takes no batch for this long.
const READER_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of open subscriptions of a manager. Each needs up to 128 KiB of memory, and the same for each worker that
/// waits to send.
const MAX_OPEN: usize = 256;

/// The tasks whose logs each node is asked for. [`REMOVED_TASKS`] may be among them.
type TasksByNode = BTreeMap<OwnedNodeId, BTreeSet<OwnedTaskId>>;

#[derive(Debug)]
struct Subscription {
    reader: Sender,
    options: LogOptions,
    /// Nodes whose streams have not ended, with their requested tasks.
    pending: TasksByNode,
    /// The nodes among them whose streams have begun.
    begun: BTreeSet<OwnedNodeId>,
    _share: Option<Arc<CountedStream>>,
}

/// The open subscriptions of one manager.
#[derive(Debug, Default, Clone)]
pub(crate) struct Subscriptions(Arc<Mutex<HashMap<String, Subscription>>>, Arc<LogShares>);

fn closed() -> Status {
    Status::not_found("this log subscription is closed")
}

impl Subscriptions {
    /// Forwards the stream of a worker to the reader of the subscription.
    pub(super) async fn publish(
        &self,
        store: &Store,
        node_id: &NodeId,
        mut stream: impl Stream<Item = Result<PublishLogsRequest, Status>> + Unpin,
    ) -> Result<(), Status> {
        let first = tokio::time::timeout(FIRST_BATCH_TIMEOUT, stream.try_next()).await.map_err(|_| closed())?;
        let Some(first) = first? else { return Ok(()) };
        let id = first.subscription_id.clone();
        let (options, asked) = self.begin(&id, node_id).ok_or_else(closed)?;
        let outcome = self.forward(store, (&id, node_id), (options, asked), first, stream).await;
        if let Err(status) = &outcome {
            let is_this = |this: &str, pending: &TasksByNode| this == id && pending.contains_key(node_id);
            self.fail(|this, pending, _| is_this(this, pending).then(|| node_id.to_owned()), status.message());
        }
        self.finish(&id, node_id);
        outcome
    }

    /// Forwards `message` and the rest of its stream. After an error, the log is incomplete.
    async fn forward(
        &self,
        store: &Store,
        (id, node_id): (&str, &NodeId),
        (options, mut asked): (LogOptions, BTreeSet<OwnedTaskId>),
        mut message: PublishLogsRequest,
        mut stream: impl Stream<Item = Result<PublishLogsRequest, Status>> + Unpin,
    ) -> Result<(), Status> {
        let first = message.batch.get_or_insert_default();
        if options.history && first.beginning.is_none() {
            let reason = "the node's version of Skep neither keeps nor searches logs; upgrade it";
            if !options.grep.is_empty() {
                return Err(Status::unimplemented(reason));
            }
            first.failures.push(LogFailure { message: reason.to_owned(), ..LogFailure::default() });
        }
        let without_line = if options.history { SEARCH_TIMEOUT } else { LINE_TIMEOUT };
        let mut deadline = Instant::now() + without_line;
        loop {
            let batch =
                untrusted::log_batch(&store.view().state, message, node_id, &mut asked).map_err(super::refused)?;
            if *batch != LogBatch::default() {
                // Not kept: the reader's stream must be able to end while this node is silent.
                let reader = self.reader(id, node_id).ok_or_else(closed)?;
                let sent = tokio::time::timeout(READER_TIMEOUT, reader.send(batch.into_inner())).await;
                let stalled =
                    || Status::cancelled(format!("the client has read nothing for {} s", READER_TIMEOUT.as_secs()));
                sent.map_err(|_| stalled())?.map_err(|_| closed())?;
                deadline = Instant::now() + without_line;
            }
            // A node that searches sends empty batches.
            let next_deadline = deadline.min(Instant::now() + LINE_TIMEOUT);
            let next = match options.follow {
                true => Some(stream.try_next().await),
                false => timeout_at(next_deadline, stream.try_next()).await.ok().filter(|_| Instant::now() < deadline),
            };
            let next = next.ok_or_else(|| Status::deadline_exceeded("the node stopped sending logs"))?;
            let broken = |_| Status::unavailable("the connection to the node was closed");
            let Some(next) = next.map_err(broken)? else { return Ok(()) };
            message = next;
            // Only the first batch has one.
            message.batch.get_or_insert_default().beginning = None;
        }
    }

    /// Accepts one stream of each node that was asked. Returns the options, and the node's tasks.
    fn begin(&self, id: &str, node_id: &NodeId) -> Option<(LogOptions, BTreeSet<OwnedTaskId>)> {
        let mut open = self.0.lock();
        let subscription = open.get_mut(id)?;
        let asked = subscription.pending.get(node_id)?.clone();
        let is_first = subscription.begun.insert(node_id.to_owned());
        is_first.then(|| (subscription.options.clone(), asked))
    }

    /// The reader of a subscription, while it waits for the node.
    fn reader(&self, id: &str, node_id: &NodeId) -> Option<Sender> {
        let open = self.0.lock();
        open.get(id).filter(|found| found.pending.contains_key(node_id)).map(|found| found.reader.clone())
    }

    /// The stream of a node has ended. The last one ends the subscription.
    fn finish(&self, id: &str, node_id: &NodeId) {
        let mut open = self.0.lock();
        if let Some(subscription) = open.get_mut(id) {
            subscription.pending.remove(node_id);
            if subscription.pending.is_empty() {
                open.remove(id);
            }
        }
    }

    /// A node's session has ended: reports a failure for its tasks in all subscriptions.
    pub(super) fn fail_node(&self, node_id: &NodeId) {
        let is_pending = |_: &str, pending: &TasksByNode, _: &BTreeSet<OwnedNodeId>| {
            pending.contains_key(node_id).then(|| node_id.to_owned())
        };
        self.fail(is_pending, "the connection to the node was closed");
    }

    /// Reports a failure for the tasks of each node that `next` returns. `next` gets a subscription's id, `pending` and
    /// `begun`.
    fn fail(&self, next: impl Fn(&str, &TasksByNode, &BTreeSet<OwnedNodeId>) -> Option<OwnedNodeId>, reason: &str) {
        let mut open = self.0.lock();
        debug_assert!(open.len() <= MAX_OPEN, "the lock would be held for {} subscriptions", open.len());
        open.retain(|id, subscription| {
            while let Some(node_id) = next(id, &subscription.pending, &subscription.begun) {
                let tasks = subscription.pending.remove(&node_id).unwrap_or_default();
                let failures = tasks
                    .into_iter()
                    .map(|task| LogFailure {
                        task_id: task.to_string(),
                        node_id: node_id.to_string(),
                        message: reason.to_owned(),
                    })
                    .collect();
                subscription.reader.report(LogBatch { failures, ..LogBatch::default() });
            }
            !subscription.pending.is_empty()
        });
    }
}

impl Dispatcher {
    /// Reads the logs of those of the given tasks whose nodes are connected to this manager.
    ///
    /// The first batch contains the ids of these tasks. The stream ends when the streams of all workers have ended.
    pub(crate) async fn task_logs(self: &Arc<Self>, request: TaskLogsRequest) -> Result<Receiver, Status> {
        let view = self.store.view();
        let mut by_node: TasksByNode = BTreeMap::new();
        for task_id in &request.task_ids {
            if let Some(task) = view.state.task(TaskId::new(task_id))
                && let Some(node_id) = task.node_id()
                && self.session_of(node_id).is_some()
            {
                by_node.entry(node_id.to_owned()).or_default().insert(task.id().to_owned());
            }
        }
        let first = by_node.values().flatten().find_map(|id| view.state.task(id));
        let removed_tasks = !request.removed_tasks_of.is_empty();
        let service_id = match removed_tasks {
            true => Some(ServiceId::new(&request.removed_tasks_of)),
            false => first.as_deref().map(Task::service_id),
        };
        let ids = |tasks: &BTreeSet<OwnedTaskId>| -> Vec<String> {
            tasks.iter().filter(|id| ***id != *REMOVED_TASKS).map(ToString::to_string).collect()
        };
        let mut covered =
            LogBatch { covered_task_ids: by_node.values().flat_map(ids).collect(), ..LogBatch::default() };
        if removed_tasks {
            // The state does not say where they have run.
            for node_id in self.sessions.lock().keys() {
                by_node.entry(node_id.clone()).or_default().insert(REMOVED_TASKS.to_owned());
            }
        }
        covered.covered_node_ids = by_node.keys().map(ToString::to_string).collect();
        let (reader, lines) = log_queue::queue();
        reader.report(covered);
        if by_node.is_empty() {
            return Ok(lines);
        }
        let id = skep_proto::id::new();
        {
            let mut open = self.subscriptions.0.lock();
            open.retain(|_, subscription| !subscription.reader.is_closed());
            if open.len() >= MAX_OPEN {
                return Err(Status::resource_exhausted(format!(
                    "this manager already has {MAX_OPEN} open log streams; close some of them"
                )));
            }
            let share = self.subscriptions.1.take(&view.state, service_id, by_node.keys().cloned().collect())?;
            let (reader, pending) = (reader.clone(), by_node.clone());
            open.insert(
                id.clone(),
                Subscription {
                    reader,
                    options: request.options.clone().unwrap_or_default(),
                    pending,
                    begun: BTreeSet::new(),
                    _share: share,
                },
            );
        }
        for (node_id, tasks) in &by_node {
            let subscription = LogSubscription {
                id: id.clone(),
                task_ids: ids(tasks),
                options: request.options.clone(),
                service_id: service_id.map(ToString::to_string).unwrap_or_default(),
                removed_tasks,
            };
            let Some(session) = self.session_of(node_id) else { continue };
            let _ = session.to_worker.try_send(Ok(SessionMessage { kind: Some(Kind::Logs(subscription)) }));
        }
        let (owner, nodes) = (Arc::clone(self), by_node.into_keys().collect::<Vec<_>>());
        let reader = reader.downgrade();
        self.tasks.spawn(async move { owner.watch_subscription(&id, &nodes, reader).await });
        Ok(lines)
    }

    /// Reports failures for workers whose stream does not begin, and closes the subscription at all workers when the
    /// reader closes the stream. Has only a weak sender, so that the stream ends together with the last worker's.
    async fn watch_subscription(&self, id: &str, nodes: &[OwnedNodeId], reader: WeakSender) {
        let begin_until = Instant::now() + FIRST_BATCH_TIMEOUT;
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        loop {
            tokio::select! {
                _ = tick.tick() => {}
                () = self.stop.cancelled() => return,
            }
            // A new subscription may have removed this one, whose workers are still reading.
            if reader.is_closed() || !self.subscriptions.0.lock().contains_key(id) {
                break;
            }
            if Instant::now() > begin_until {
                self.subscriptions.fail(
                    |this, pending, begun| {
                        (this == id).then(|| pending.keys().find(|node| !begun.contains(*node)).cloned()).flatten()
                    },
                    "the node did not answer within 20 s",
                );
            }
        }
        self.subscriptions.0.lock().remove(id);
        // Waits for room in the queues: a worker that misses this message would follow a quiet log for ever.
        let closing = nodes.iter().filter_map(|node_id| self.session_of(node_id)).map(|session| {
            let close = SessionMessage { kind: Some(Kind::CloseLogSubscriptionId(id.to_owned())) };
            let to_worker = session.to_worker.clone();
            async move { drop(to_worker.send(Ok(close)).await) }
        });
        let closed = tokio::time::timeout(READER_TIMEOUT, futures::future::join_all(closing));
        self.stop.run_until_cancelled(closed).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
    use skep_proto::v1::LogLine;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_is_cut_short_ends_with_a_failure() {
        // One of them fills the queue, which is read only afterwards.
        let line = LogLine { task_id: "t".into(), data: vec![b'x'; 16 << 10].into(), ..LogLine::default() };
        let batch = Some(LogBatch { lines: vec![line], ..LogBatch::default() });
        let message = PublishLogsRequest { subscription_id: "s".into(), batch };
        for (rest, expected) in [
            (stream::empty().boxed(), None),
            (stream::iter([Err(Status::unknown("reset"))]).boxed(), Some("the connection to the node was closed")),
            (stream::pending().boxed(), Some("the node stopped sending logs")),
            (stream::iter([Ok(message.clone())]).boxed(), Some("the client has read nothing for 60 s")),
        ] {
            let ((reader, batches), subscriptions) = (log_queue::queue(), Subscriptions::default());
            let pending = TasksByNode::from([("n".into(), BTreeSet::from(["t".into()]))]);
            let (options, begun) = (LogOptions::default(), BTreeSet::new());
            subscriptions.0.lock().insert("s".into(), Subscription { reader, options, pending, begun, _share: None });
            let messages = stream::iter([Ok(message.clone())]).chain(rest);
            let outcome = subscriptions.publish(&Store::default(), NodeId::new("n"), messages).await;
            assert_eq!(outcome.is_err(), expected.is_some());
            let batches: Vec<LogBatch> = batches.flat_map(stream::iter).collect().await;
            let failures = batches.iter().flat_map(|batch| &batch.failures);
            let failures: Vec<_> =
                failures.map(|failure| (failure.task_id.as_str(), failure.message.as_str())).collect();
            assert_eq!((batches[0].lines.len(), failures), (1, Vec::from_iter(expected.map(|why| ("t", why)))));
        }
    }
}
