//! Logs of tasks on the nodes that are connected to this manager. The manager sends a subscription to each worker through its
//! session, each worker opens a stream with its lines, and this module merges the streams. If one worker fails, the others
//! continue.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skep_proto::v1::session_message::Kind;
use skep_proto::v1::{LogBatch, LogFailure, LogSubscription, PublishLogsRequest, SessionMessage, TaskLogsRequest};
use tonic::{Status, Streaming};

use super::Dispatcher;
use crate::log_queue::{self, Receiver, Sender, WeakSender};

/// How long a worker may take until its stream begins.
const FIRST_BATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// How often an open subscription is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A subscription is closed if its reader takes no batch for this long.
const READER_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of open subscriptions of a manager. Each needs up to 128 KiB of memory, and the same for each worker that waits
/// to send.
const MAX_OPEN: usize = 256;

#[derive(Debug)]
struct Subscription {
    reader: Sender,
    /// Nodes whose streams have not ended, with their requested tasks.
    pending: BTreeMap<String, BTreeSet<String>>,
    /// The nodes among them whose streams have begun.
    begun: BTreeSet<String>,
}

/// The open subscriptions of one manager.
#[derive(Debug, Default, Clone)]
pub(crate) struct Subscriptions(Arc<Mutex<HashMap<String, Subscription>>>);

impl Subscriptions {
    /// Forwards the stream of a worker to the reader of the subscription.
    pub(super) async fn publish(&self, node_id: &str, mut stream: Streaming<PublishLogsRequest>) -> Result<(), Status> {
        let mut subscription = None;
        let outcome = loop {
            let message = match stream.message().await {
                Ok(Some(message)) => message,
                Ok(None) => break Ok(()),
                Err(status) => break Err(status),
            };
            subscription.get_or_insert_with(|| message.subscription_id.clone());
            let mut batch = message.batch;
            let Some(reader) = self.accept(&message.subscription_id, node_id, batch.as_mut()) else {
                break Err(Status::not_found("this log subscription is closed"));
            };
            let Some(batch) = batch else { continue };
            match tokio::time::timeout(READER_TIMEOUT, reader.send(batch)).await {
                Ok(Ok(())) => {}
                _ => break Err(Status::cancelled("the reader has closed this log subscription")),
            }
        };
        if let Some(id) = subscription {
            self.finish(&id, node_id);
        }
        outcome
    }

    /// The reader for a batch of a node. Removes everything from the batch that the node was not asked for.
    fn accept(&self, id: &str, node_id: &str, batch: Option<&mut LogBatch>) -> Option<Sender> {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let subscription = open.get_mut(id)?;
        let asked = subscription.pending.get(node_id)?;
        if let Some(batch) = batch {
            restrict(batch, node_id, asked);
        }
        subscription.begun.insert(node_id.to_owned());
        Some(subscription.reader.clone())
    }

    /// The stream of a node has ended. The last one ends the subscription.
    fn finish(&self, id: &str, node_id: &str) {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(subscription) = open.get_mut(id) {
            subscription.pending.remove(node_id);
            if subscription.pending.is_empty() {
                open.remove(id);
            }
        }
    }

    /// A node's session has ended: reports a failure for its tasks in all subscriptions.
    pub(super) fn fail_node(&self, node_id: &str) {
        let is_pending = |_: &str, pending: &BTreeMap<String, BTreeSet<String>>, _: &BTreeSet<String>| {
            pending.contains_key(node_id).then(|| node_id.to_owned())
        };
        self.fail(is_pending, "the connection to the node was closed");
    }

    /// Reports a failure for the tasks of each node that `next` returns. `next` gets a subscription's id, `pending` and
    /// `begun`.
    fn fail(
        &self,
        next: impl Fn(&str, &BTreeMap<String, BTreeSet<String>>, &BTreeSet<String>) -> Option<String>,
        reason: &str,
    ) {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|id, subscription| {
            while let Some(node_id) = next(id, &subscription.pending, &subscription.begun) {
                let tasks = subscription.pending.remove(&node_id).unwrap_or_default();
                let failures = tasks
                    .into_iter()
                    .map(|task_id| LogFailure { task_id, node_id: node_id.clone(), message: reason.to_owned() })
                    .collect();
                subscription.reader.try_send(LogBatch { failures, ..LogBatch::default() });
            }
            !subscription.pending.is_empty()
        });
    }
}

/// Removes lines of tasks that the node was not asked for, and sets the node's id from its certificate.
fn restrict(batch: &mut LogBatch, node_id: &str, asked: &BTreeSet<String>) {
    batch.covered_task_ids.clear();
    batch.lines.retain(|line| asked.contains(&line.task_id));
    batch.failures.retain(|failure| asked.contains(&failure.task_id));
    batch.lines.iter_mut().for_each(|line| node_id.clone_into(&mut line.node_id));
    batch.failures.iter_mut().for_each(|failure| node_id.clone_into(&mut failure.node_id));
}

impl Dispatcher {
    /// Reads the logs of those of the given tasks whose nodes are connected to this manager.
    ///
    /// The first batch contains the ids of these tasks. The stream ends when the streams of all workers have ended.
    pub(crate) async fn task_logs(self: &Arc<Self>, request: TaskLogsRequest) -> Result<Receiver, Status> {
        let view = self.store.view();
        let mut by_node: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for task_id in &request.task_ids {
            if let Some(task) = view.state.task(task_id)
                && self.session_of(&task.node_id).is_some()
            {
                by_node.entry(task.node_id.clone()).or_default().insert(task_id.clone());
            }
        }
        let (reader, lines) = log_queue::queue();
        let covered = by_node.values().flatten().cloned().collect();
        reader.try_send(LogBatch { covered_task_ids: covered, ..LogBatch::default() });
        if by_node.is_empty() {
            return Ok(lines);
        }
        let id = skep_proto::id::new();
        {
            let mut open = self.subscriptions.0.lock().unwrap_or_else(PoisonError::into_inner);
            open.retain(|_, s| !s.reader.is_closed());
            if open.len() >= MAX_OPEN {
                return Err(Status::resource_exhausted(format!(
                    "this manager already has {MAX_OPEN} open log streams; close some of them"
                )));
            }
            let (reader, pending) = (reader.clone(), by_node.clone());
            open.insert(id.clone(), Subscription { reader, pending, begun: BTreeSet::new() });
        }
        for (node_id, tasks) in &by_node {
            let subscription =
                LogSubscription { id: id.clone(), task_ids: tasks.iter().cloned().collect(), options: request.options };
            let Some(session) = self.session_of(node_id) else { continue };
            let _ = session.to_worker.try_send(Ok(SessionMessage { kind: Some(Kind::Logs(subscription)) }));
        }
        let (owner, nodes) = (Arc::clone(self), by_node.into_keys().collect::<Vec<_>>());
        let reader = {
            let weak = reader.downgrade();
            drop(reader);
            weak
        };
        self.tasks.spawn(async move { owner.watch_subscription(&id, &nodes, reader).await });
        Ok(lines)
    }

    /// Reports failures for workers whose stream does not begin, and closes the subscription at all workers when the reader
    /// closes the stream. Has only a weak sender, so that the stream ends together with the last worker's.
    async fn watch_subscription(&self, id: &str, nodes: &[String], reader: WeakSender) {
        let begin_until = tokio::time::Instant::now() + FIRST_BATCH_TIMEOUT;
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        loop {
            tokio::select! {
                _ = tick.tick() => {}
                () = self.stop.cancelled() => return,
            }
            if !self.subscriptions.0.lock().unwrap_or_else(PoisonError::into_inner).contains_key(id) {
                return;
            }
            if reader.is_closed() {
                break;
            }
            if tokio::time::Instant::now() > begin_until {
                self.subscriptions.fail(
                    |this, pending, begun| {
                        (this == id).then(|| pending.keys().find(|n| !begun.contains(*n)).cloned()).flatten()
                    },
                    "the node did not answer within 5 s",
                );
            }
        }
        self.subscriptions.0.lock().unwrap_or_else(PoisonError::into_inner).remove(id);
        for node_id in nodes {
            if let Some(session) = self.session_of(node_id) {
                let close = SessionMessage { kind: Some(Kind::CloseLogSubscriptionId(id.to_owned())) };
                let _ = session.to_worker.try_send(Ok(close));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::LogLine;

    use super::*;

    #[test]
    fn a_node_can_send_only_lines_of_its_requested_tasks() {
        let subscriptions = Subscriptions::default();
        let (reader, _lines) = log_queue::queue();
        let pending = [("n".to_owned(), BTreeSet::from(["own".to_owned()]))].into();
        let subscription = Subscription { reader, pending, begun: BTreeSet::new() };
        subscriptions.0.lock().unwrap_or_else(PoisonError::into_inner).insert("s".into(), subscription);
        let line = |task: &str| LogLine { task_id: task.into(), node_id: "else".into(), ..LogLine::default() };
        let failure = |task: &str| LogFailure { task_id: task.into(), node_id: "else".into(), ..LogFailure::default() };
        let mut batch = LogBatch {
            lines: vec![line("other"), line("own")],
            failures: vec![failure("own"), failure("other")],
            covered_task_ids: vec!["other".into()],
        };
        assert!(subscriptions.accept("s", "n", Some(&mut batch)).is_some());
        let own = LogBatch {
            lines: vec![LogLine { node_id: "n".into(), ..line("own") }],
            failures: vec![LogFailure { node_id: "n".into(), ..failure("own") }],
            covered_task_ids: Vec::new(),
        };
        assert_eq!(batch, own);
        assert!(subscriptions.accept("s", "else", Some(&mut batch)).is_none(), "this node was not asked");
        assert!(subscriptions.accept("t", "n", None).is_none());
    }
}
