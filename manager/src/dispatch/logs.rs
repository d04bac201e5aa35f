//! Logs of tasks on the nodes that are connected to this manager. The manager sends a subscription to each worker
//! through its session, each worker opens a stream with its lines, and this module merges the streams. If one worker
//! fails, the others continue.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_plan::untrusted;
use skep_proto::id::{NodeId, OwnedNodeId, OwnedTaskId, ServiceId, TaskId};
use skep_proto::v1::session_message::Kind;
use skep_proto::v1::{
    LogBatch, LogFailure, LogOptions, LogSubscription, PublishLogsRequest, SessionMessage, Task, TaskLogsRequest,
};
use tokio::time::{Instant, timeout_at};
use tonic::{Status, Streaming};

use super::Dispatcher;
use crate::logs::queue::{self as log_queue, Receiver, Sender, WeakSender};
use crate::logs::shares::{CountedStream, LogShares};

/// How long a worker may take until its stream begins.
const FIRST_BATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a worker may send no line of a log that is not followed. It may have to search a large file.
const LINE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often an open subscription is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A subscription is closed if its reader takes no batch for this long.
const READER_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of open subscriptions of a manager. Each needs up to 128 KiB of memory, and the same for each worker that
/// waits to send.
const MAX_OPEN: usize = 256;

/// The tasks whose logs each node is asked for. The empty id stands for the removed tasks that it keeps.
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

impl Subscriptions {
    /// Forwards the stream of a worker to the reader of the subscription.
    pub(super) async fn publish(
        &self,
        node_id: &NodeId,
        mut stream: Streaming<PublishLogsRequest>,
    ) -> Result<(), Status> {
        let closed = || Status::not_found("this log subscription is closed");
        let first = tokio::time::timeout(FIRST_BATCH_TIMEOUT, stream.message()).await.map_err(|_| closed())?;
        let Some(mut message) = first? else { return Ok(()) };
        let id = message.subscription_id.clone();
        let (LogOptions { follow, history, .. }, mut asked) = self.begin(&id, node_id).ok_or_else(closed)?;
        let fail = |reason: &str| {
            self.fail(
                |this, pending, _| (this == id && pending.contains_key(node_id)).then(|| node_id.to_owned()),
                reason,
            );
        };
        if history && message.batch.as_ref().is_none_or(|batch| batch.beginning.is_none()) {
            // It would send the lines that don't match, too.
            fail("the node's version of Skep can't search logs; upgrade it");
            return Err(closed());
        }
        let mut deadline = Instant::now() + LINE_TIMEOUT;
        let outcome = loop {
            let batch = match untrusted::log_batch(message, node_id, &mut asked) {
                Ok(batch) => batch.into_inner(),
                Err(error) => break Err(super::refused(error)),
            };
            let Some(reader) = self.reader(&id, node_id) else { break Err(closed()) };
            // An empty batch shows that a search goes on.
            if history || !batch.lines.is_empty() || !batch.failures.is_empty() {
                if !matches!(tokio::time::timeout(READER_TIMEOUT, reader.send(batch)).await, Ok(Ok(()))) {
                    break Err(Status::cancelled("the reader has closed this log subscription"));
                }
                deadline = Instant::now() + LINE_TIMEOUT;
            }
            // The reader's stream must be able to end while this node is silent.
            drop(reader);
            let next = if follow { Ok(stream.message().await) } else { timeout_at(deadline, stream.message()).await };
            message = match next {
                Ok(Ok(None)) => break Ok(()),
                Ok(Err(status)) => break Err(status),
                Ok(Ok(Some(message))) if follow || Instant::now() < deadline => message,
                Ok(Ok(Some(_))) | Err(_) => {
                    let message = format!("the node sent no line for {LINE_TIMEOUT:?}");
                    fail(&message);
                    break Err(Status::deadline_exceeded(message));
                }
            };
        };
        self.finish(&id, node_id);
        outcome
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
                subscription.reader.try_send(LogBatch { failures, ..LogBatch::default() });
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
            tasks.iter().map(ToString::to_string).filter(|id| !id.is_empty()).collect()
        };
        let mut covered =
            LogBatch { covered_task_ids: by_node.values().flat_map(ids).collect(), ..LogBatch::default() };
        if removed_tasks {
            // The state does not say where they have run.
            for node_id in self.sessions.lock().keys() {
                by_node.entry(node_id.clone()).or_default().insert(OwnedTaskId::default());
                covered.covered_node_ids.push(node_id.to_string());
            }
        }
        let (reader, lines) = log_queue::queue();
        reader.try_send(covered);
        if by_node.is_empty() {
            return Ok(lines);
        }
        let id = skep_proto::id::new();
        {
            let mut open = self.subscriptions.0.lock();
            open.retain(|_, s| !s.reader.is_closed());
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
            if !self.subscriptions.0.lock().contains_key(id) {
                return;
            }
            if reader.is_closed() {
                break;
            }
            if Instant::now() > begin_until {
                self.subscriptions.fail(
                    |this, pending, begun| {
                        (this == id).then(|| pending.keys().find(|n| !begun.contains(*n)).cloned()).flatten()
                    },
                    "the node did not answer within 20 s",
                );
            }
        }
        self.subscriptions.0.lock().remove(id);
        for node_id in nodes {
            if let Some(session) = self.session_of(node_id) {
                let close = SessionMessage { kind: Some(Kind::CloseLogSubscriptionId(id.to_owned())) };
                let _ = session.to_worker.try_send(Ok(close));
            }
        }
    }
}
