//! Logs of tasks from all nodes. Each manager reads the logs of the nodes that are connected to it; this module merges
//! the streams of all managers. Errors are reported for single tasks, and do not end the stream.

pub(crate) mod queue;
pub(crate) mod shares;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, SelectAll};
use skep_admission::untrusted::REMOVED_TASKS;
use skep_proto::id::{NodeId, OwnedNodeId, OwnedServiceId, OwnedTaskId, ServiceId, TaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::peers_client::PeersClient;
use skep_proto::v1::{LogBatch, LogFailure, LogOptions, Task, TaskLogsRequest, TaskState};
use skep_state::State;
use tokio_stream::StreamExt;
use tonic::Status;

use crate::logs::queue::{self as log_queue, Sender};
use crate::{MAX_LOG_READERS, Manager};

/// Timeout for a manager's first answer.
const FIRST_BATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// How often a client that follows a service's logs gets the logs of its new tasks.
const TASK_REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// The default of `keep-logs-for`. A node that was removed before that would have no lines left.
const USUAL_AGE: Duration = Duration::from_hours(14 * 24);

/// The tasks whose logs are read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogTasks {
    /// The ids of the tasks.
    pub task_ids: Vec<OwnedTaskId>,
    /// Also read this service's future tasks with `follow`, and its removed tasks with `history`.
    pub service_id: Option<OwnedServiceId>,
}

impl LogTasks {
    /// The service whose removed tasks are read.
    fn removed_of(&self, options: &LogOptions) -> Option<OwnedServiceId> {
        self.service_id.clone().filter(|_| options.history)
    }
}

/// The opened log streams of all managers.
struct OpenedLogs {
    /// Each stream, with the tasks that it covers.
    streams: Vec<(Vec<OwnedTaskId>, Batches)>,
    /// Tasks whose node has no session with any manager.
    missing: BTreeSet<OwnedTaskId>,
    /// The nodes without a session, if all were to be asked for removed tasks.
    missing_nodes: BTreeSet<OwnedNodeId>,
}

/// Decides which logs a client that follows them has to read next. Pure.
#[derive(Debug, Default)]
struct FollowedLogs {
    /// With sorted ids.
    tasks: LogTasks,
    options: LogOptions,
    /// Tasks whose logs are being read.
    reading: BTreeSet<OwnedTaskId>,
    /// Tasks that have ended and whose logs were read to the end.
    finished: BTreeSet<OwnedTaskId>,
    /// Time of each task's newest line.
    last_line: BTreeMap<OwnedTaskId, UnixTime>,
}

impl FollowedLogs {
    fn new(mut tasks: LogTasks, options: LogOptions) -> Self {
        tasks.task_ids.sort_unstable_by(|a, b| a.as_str().cmp(b.as_str()));
        Self { tasks, options, ..Self::default() }
    }

    /// The followed tasks that exist.
    fn existing<'a>(&'a self, state: &'a State) -> impl Iterator<Item = Arc<Task>> + 'a {
        let given = self.tasks.task_ids.iter().filter_map(|id| state.task(id));
        let service = self.tasks.service_id.as_deref();
        let of_service = service.into_iter().flat_map(|id| state.tasks_of_service(id)).cloned();
        given.chain(of_service)
    }

    /// Whether the end of the requested period has passed.
    fn is_past_until(&self, now: UnixTime) -> bool {
        self.options.until_ns > 0 && now > UnixTime::from_ns(self.options.until_ns)
    }

    /// The tasks whose logs must be opened now, grouped by their options. Marks them as being read.
    fn requests(&mut self, state: &State, now: UnixTime) -> Vec<(Vec<OwnedTaskId>, LogOptions)> {
        if self.is_past_until(now) {
            return Vec::new();
        }
        // Forget removed tasks, to limit the memory of a client that follows for weeks.
        self.finished.retain(|id| state.task(id).is_some());
        self.last_line.retain(|id, _| state.task(id).is_some());
        let has_container = |task: &Arc<Task>| task.observed() >= TaskState::Running && !task.node_id.is_empty();
        let is_unread = |task: &Arc<Task>| !self.reading.contains(task.id()) && !self.finished.contains(task.id());
        let unread = self.existing(state).filter(has_container).filter(is_unread);
        let unread: BTreeSet<OwnedTaskId> = unread.map(|task| task.id().to_owned()).collect();
        let mut requests: Vec<(Vec<OwnedTaskId>, LogOptions)> = Vec::new();
        for id in unread {
            let options = self.options_of(&id);
            match requests.iter_mut().find(|(_, of_others)| *of_others == options) {
                Some((ids, _)) => ids.push(id.clone()),
                None => requests.push((vec![id.clone()], options)),
            }
            self.reading.insert(id);
        }
        requests
    }

    /// Continues after the last line that was read. Logs of tasks that were created later are read from the beginning.
    fn options_of(&self, id: &TaskId) -> LogOptions {
        match self.last_line.get(id) {
            Some(last) => LogOptions { since_ns: last.as_ns() + 1, tail: None, ..self.options.clone() },
            None if self.tasks.task_ids.binary_search_by(|given| given.as_str().cmp(id.as_str())).is_ok() => {
                self.options.clone()
            }
            None => LogOptions { tail: None, ..self.options.clone() },
        }
    }

    /// Records the lines and failures of a batch, and returns it for the client. Failures of running tasks are left
    /// out, because their logs are requested again. Those of ended and removed tasks are final.
    fn record(&mut self, state: &State, mut batch: LogBatch) -> LogBatch {
        for line in &batch.lines {
            let last = self.last_line.entry(line.task_id().to_owned()).or_default();
            *last = UnixTime::from_ns(line.at_ns).max(*last);
        }
        batch.failures.retain(|failure| {
            self.stream_ended(state, &[failure.task_id().to_owned()]);
            failure.task_id() == REMOVED_TASKS || self.finished.contains(failure.task_id())
        });
        batch
    }

    /// The log stream of these tasks has ended. If a task has ended too, its log is complete; else it is requested
    /// again.
    fn stream_ended(&mut self, state: &State, tasks: &[OwnedTaskId]) {
        for id in tasks {
            let was_read = self.reading.remove(id);
            if was_read && state.task(id).is_some_and(|task| task.observed().is_terminal()) {
                self.finished.insert(id.clone());
            }
        }
    }

    /// Whether there can be no more lines.
    fn is_complete(&self, state: &State, now: UnixTime) -> bool {
        let service = self.tasks.service_id.as_deref();
        let may_get_tasks = service.is_some_and(|id| state.service(id).is_some());
        let are_finished = || self.existing(state).all(|task| self.finished.contains(task.id()));
        self.is_past_until(now) || (!may_get_tasks && are_finished())
    }
}

/// The failures for tasks whose node is not connected. A task that never had a node has no log, which is no failure.
fn disconnected(state: &State, tasks: BTreeSet<OwnedTaskId>, nodes: BTreeSet<OwnedNodeId>) -> Vec<LogFailure> {
    let of_tasks = tasks.into_iter().filter_map(|id| Some((id.to_string(), state.task(&id)?.node_id()?.to_string())));
    let of_removed_tasks = nodes.into_iter().map(|id| (REMOVED_TASKS.to_string(), id.to_string()));
    let failure = |(task_id, node_id): (String, String)| {
        let message = match state.node(NodeId::new(&node_id)) {
            Some(_) => "the node is not connected to any manager",
            None => "the node was removed from the swarm",
        };
        LogFailure { task_id, node_id, message: message.to_owned() }
    };
    of_tasks.chain(of_removed_tasks).map(failure).collect()
}

/// The nodes that may have requested lines of a service, also those that have been removed since.
fn keepers(state: &State, service_id: &ServiceId, options: &LogOptions, now: UnixTime) -> BTreeSet<OwnedNodeId> {
    let created_ns = state.service(service_id).map_or(0, |service| service.meta().created_ns);
    let removed = state.nodes_removed_after(UnixTime::from_ns(created_ns.max(options.since_ns)).max(now - USUAL_AGE));
    state.nodes().map(|node| node.id()).chain(removed).map(ToOwned::to_owned).collect()
}

type Batches<T = LogBatch> = std::pin::Pin<Box<dyn futures::Stream<Item = T> + Send>>;

impl Manager {
    /// The logs of tasks on all nodes. With `follow`, the stream ends when all tasks have ended or the reader closes
    /// it. The stream contains the failures of single tasks; with `follow`, only of ended tasks.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if this manager has too many readers of logs.
    pub fn task_logs(&self, tasks: LogTasks, options: LogOptions) -> Result<Batches<log_queue::Item>, Status> {
        let state = self.store.view().state;
        let first = tasks.task_ids.iter().find_map(|id| state.task(id));
        let service_id = tasks.service_id.as_deref().or_else(|| first.as_deref().map(Task::service_id));
        let share = self.log_shares.take(&state, service_id, BTreeSet::new())?;
        let permit = Arc::clone(&self.log_readers).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "{MAX_LOG_READERS} clients already read logs through this manager: close some of them, or ask another manager"
            ))
        })?;
        let (out, reader) = log_queue::queue();
        let this = self.clone();
        self.tasks.spawn(async move {
            let _permit = permit;
            let _share = share;
            let reader = out.clone();
            let read = async {
                if options.follow {
                    this.follow_logs(FollowedLogs::new(tasks, options), out).await;
                } else {
                    this.read_logs(tasks, options, out).await;
                }
            };
            tokio::select! {
                () = read => {}
                () = reader.closed() => {}
                () = this.stop.cancelled() => {}
            }
        });
        Ok(Box::pin(reader.until(Box::pin(self.stop.clone().cancelled_owned()), "the manager is stopping")))
    }

    async fn read_logs(&self, tasks: LogTasks, options: LogOptions, out: Sender) {
        let (view, removed_of) = (self.store.view(), tasks.removed_of(&options));
        let opened = self.open_logs(tasks.task_ids, removed_of, options).await;
        let failures = disconnected(&view.state, opened.missing, opened.missing_nodes);
        if !failures.is_empty() && out.send(LogBatch { failures, ..LogBatch::default() }).await.is_err() {
            return;
        }
        let mut all = futures::stream::select_all(opened.streams.into_iter().map(|(_, stream)| stream));
        while let Some(batch) = all.next().await {
            if out.send(batch).await.is_err() {
                return;
            }
        }
    }

    /// Reads logs until all tasks have ended. Opens the logs of new tasks, and those of nodes that have connected
    /// again.
    async fn follow_logs(&self, mut followed: FollowedLogs, out: Sender) {
        let mut refresh = tokio::time::interval(TASK_REFRESH_INTERVAL);
        let (mut opening, mut streams) = (FuturesUnordered::new(), SelectAll::new());
        let mut removed_of = followed.tasks.removed_of(&followed.options);
        loop {
            tokio::select! {
                _ = refresh.tick() => {
                    let (view, now) = (self.store.view(), crate::control::now());
                    let mut requests = followed.requests(&view.state, now);
                    if removed_of.is_some() && requests.iter().all(|(_, options)| *options != followed.options) {
                        requests.push((Vec::new(), followed.options.clone()));
                    }
                    for (tasks, options) in requests {
                        // Once, with the tasks that existed at the start: a node takes all others for removed ones.
                        let (this, removed_of) = (self.clone(), removed_of.take_if(|_| options == followed.options));
                        opening.push(async move { this.open_logs(tasks, removed_of, options).await });
                    }
                    if streams.is_empty() && opening.is_empty() && followed.is_complete(&view.state, now) {
                        return;
                    }
                }
                Some(opened) = opening.next(), if !opening.is_empty() => {
                    let state = &self.store.view().state;
                    let failures = disconnected(state, opened.missing, opened.missing_nodes);
                    let batch = followed.record(state, LogBatch { failures, ..LogBatch::default() });
                    if !batch.failures.is_empty() && out.send(batch).await.is_err() {
                        return;
                    }
                    for (tasks, stream) in opened.streams {
                        // After the last batch, the stream returns the ids of its tasks.
                        let end = futures::stream::once(std::future::ready(Err(tasks)));
                        streams.push(Box::pin(stream.map(Ok).chain(end)));
                    }
                }
                Some(item) = streams.next(), if !streams.is_empty() => match item {
                    Ok(batch) => {
                        let batch = followed.record(&self.store.view().state, batch);
                        let is_empty = batch == LogBatch::default();
                        if !is_empty && out.send(batch).await.is_err() {
                            return;
                        }
                    }
                    Err(tasks) => followed.stream_ended(&self.store.view().state, &tasks),
                },
            }
        }
    }

    /// Opens the logs of tasks at all managers.
    async fn open_logs(
        &self,
        task_ids: Vec<OwnedTaskId>,
        removed_of: Option<OwnedServiceId>,
        options: LogOptions,
    ) -> OpenedLogs {
        let view = self.store.view();
        let mut missing_nodes =
            removed_of.as_ref().map(|id| keepers(&view.state, id, &options, crate::control::now())).unwrap_or_default();
        let request = TaskLogsRequest {
            task_ids: task_ids.iter().map(ToString::to_string).collect(),
            options: Some(options),
            removed_tasks_of: removed_of.map(|id| id.to_string()).unwrap_or_default(),
            ..TaskLogsRequest::default()
        };
        let mut missing: BTreeSet<OwnedTaskId> = task_ids.into_iter().collect();
        let mut answered = Vec::new();
        for node in view.state.managers() {
            let Some(manager) = &node.manager else { continue };
            let stream = if self.node_id == node.id() {
                self.dispatcher.task_logs(request.clone()).await.map(|lines| Box::pin(lines) as Batches<_>)
            } else {
                self.remote_logs(&manager.address, request.clone()).await
            };
            match stream {
                Ok(stream) => answered.push(stream),
                Err(status) => {
                    tracing::debug!(
                        node.id = node.id,
                        error = status.message(),
                        "logs could not be opened at a manager"
                    )
                }
            }
        }
        // The first batch of each stream contains the ids of the tasks that it covers.
        let mut streams = Vec::new();
        for mut stream in answered {
            let Ok(Some(Ok(batch))) = tokio::time::timeout(FIRST_BATCH_TIMEOUT, stream.next()).await else { continue };
            let covered: Vec<OwnedTaskId> = batch.covered_task_ids.into_iter().map(Into::into).collect();
            let tasks = covered.iter().filter_map(|id| missing.take(id)).collect();
            let nodes = batch.covered_node_ids.iter().filter_map(|id| missing_nodes.take(NodeId::new(id))).collect();
            let lost = LogBatch { failures: disconnected(&view.state, tasks, nodes), ..LogBatch::default() };
            // A stream ends with its first error.
            let batches: Batches = Box::pin(stream.map(move |batch| batch.unwrap_or_else(|_| lost.clone())));
            streams.push((covered, batches));
        }
        OpenedLogs { streams, missing, missing_nodes }
    }

    async fn remote_logs(&self, address: &str, request: TaskLogsRequest) -> Result<Batches<log_queue::Item>, Status> {
        let channel = self.control.dialer.channel(address).map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client = PeersClient::new(channel);
        let answer = tokio::time::timeout(FIRST_BATCH_TIMEOUT, client.task_logs(request))
            .await
            .map_err(|_| Status::deadline_exceeded("the manager did not answer"))??;
        Ok(Box::pin(answer.into_inner()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use skep_proto::v1::{
        Action, Annotations, Command, ContainerSpec, LogLine, Node, NodeSpec, Service, ServiceSpec, TaskSpec,
        TaskStatus,
    };

    use super::*;

    struct World {
        state: State,
        index: u64,
    }

    impl World {
        /// With the service `web` and the node `n`.
        fn new() -> Self {
            let mut world = Self { state: State::default(), index: 0 };
            let annotations = Some(Annotations::named("web"));
            let task = Some(TaskSpec { container: Some(ContainerSpec::default()), ..TaskSpec::default() });
            let spec = Some(ServiceSpec { annotations, task, ..ServiceSpec::default() });
            let service = Service { id: "web".into(), spec, ..Service::default() };
            world.apply(Action::put(service));
            let spec = Some(NodeSpec { annotations: Some(Annotations::default()), ..NodeSpec::default() });
            let node = Node { id: "n".into(), spec, ..Node::default() };
            world.apply(Action::put(node));
            world
        }

        fn apply(&mut self, action: Action) {
            self.index += 1;
            let command = Command { actions: vec![action], ..Command::default() };
            let (reply, _) = self.state.apply(self.index, &command);
            assert_eq!(reply.refusal, None);
        }

        fn task(&mut self, id: &str, state: TaskState) {
            let status = Some(TaskStatus { state: state.into(), ..TaskStatus::default() });
            let task = Task {
                id: id.into(),
                service_id: "web".into(),
                node_id: "n".into(),
                spec_version: self.state.service(ServiceId::new("web")).unwrap().spec_version,
                status,
                meta: self.state.task(TaskId::new(id)).and_then(|task| task.meta),
                ..Task::default()
            };
            self.apply(Action::put(task));
        }
    }

    fn line(task: &str, at_ns: i64) -> LogLine {
        LogLine { task_id: task.into(), at_ns, ..LogLine::default() }
    }

    /// Each request as text: tasks, `since_ns`, and `tail`.
    fn shown(requests: &[(Vec<OwnedTaskId>, LogOptions)]) -> Vec<String> {
        let show = |(ids, options): &(Vec<OwnedTaskId>, LogOptions)| {
            let ids: Vec<&str> = ids.iter().map(|id| id.as_str()).collect();
            format!(
                "{} {} {}",
                ids.join(","),
                options.since_ns,
                options.tail.map_or("all".to_owned(), |tail| tail.to_string())
            )
        };
        let mut shown: Vec<String> = requests.iter().map(show).collect();
        shown.sort();
        shown
    }

    #[test]
    fn following_includes_new_tasks_and_continues_after_the_last_line() {
        let mut w = World::new();
        w.task("a", TaskState::Running);
        w.task("b", TaskState::Starting);
        let tasks = LogTasks { task_ids: vec!["a".into(), "b".into()], service_id: Some("web".into()) };
        let options = LogOptions { follow: true, tail: Some(3), since_ns: 5, ..LogOptions::default() };
        let mut followed = FollowedLogs::new(tasks, options);
        // "b" has not started and has no log. The log of "a" is requested only once.
        assert_eq!(shown(&followed.requests(&w.state, UnixTime::EPOCH)), ["a 5 3"]);
        assert!(followed.requests(&w.state, UnixTime::EPOCH).is_empty());
        w.task("b", TaskState::Running);
        w.task("new", TaskState::Running);
        assert_eq!(shown(&followed.requests(&w.state, UnixTime::EPOCH)), ["b 5 3", "new 5 all"]);
        // The stream of "a" fails, and the node of "b" is not connected. Both are requested again.
        let failure = LogFailure { task_id: "a".into(), ..LogFailure::default() };
        let batch =
            LogBatch { lines: vec![line("a", 70), line("a", 60)], failures: vec![failure], ..LogBatch::default() };
        let recorded = followed.record(&w.state, batch);
        assert_eq!((recorded.lines.len(), recorded.failures.len()), (2, 0));
        let failures = disconnected(&w.state, BTreeSet::from(["b".into(), "none".into()]), BTreeSet::new());
        let recorded = followed.record(&w.state, LogBatch { failures, ..LogBatch::default() });
        assert!(recorded.failures.is_empty());
        assert_eq!(shown(&followed.requests(&w.state, UnixTime::EPOCH)), ["a 71 all", "b 5 3"]);
        // "a" has ended and was read to its end, so it is not requested again.
        w.task("a", TaskState::Complete);
        followed.stream_ended(&w.state, &["a".into()]);
        assert!(followed.requests(&w.state, UnixTime::EPOCH).is_empty());
        assert!(!followed.is_complete(&w.state, UnixTime::EPOCH));
        // "b" has ended and can't be read: the client gets the failure, and "b" is not requested again.
        w.task("b", TaskState::Failed);
        let failures = disconnected(&w.state, BTreeSet::from(["b".into()]), BTreeSet::new());
        let recorded = followed.record(&w.state, LogBatch { failures, ..LogBatch::default() });
        assert_eq!(recorded.failures.len(), 1);
        assert!(followed.requests(&w.state, UnixTime::EPOCH).is_empty());
        // Removed tasks are forgotten.
        assert_eq!((followed.finished.len(), followed.last_line.len()), (2, 1));
        for id in ["a", "b", "new"] {
            w.apply(Action::remove(TaskId::new(id), 0));
        }
        assert!(followed.requests(&w.state, UnixTime::EPOCH).is_empty());
        assert_eq!((followed.finished.len(), followed.last_line.len()), (0, 0));
    }

    #[test]
    fn following_ends_with_the_tasks_or_at_the_end_of_the_period() {
        let mut w = World::new();
        w.task("a", TaskState::Running);
        let tasks = LogTasks { task_ids: vec!["a".into()], service_id: None };
        let options = LogOptions { follow: true, until_ns: 100, ..LogOptions::default() };
        let mut followed = FollowedLogs::new(tasks, options);
        assert_eq!(followed.requests(&w.state, UnixTime::from_ns(100)).len(), 1);
        assert!(
            !followed.is_complete(&w.state, UnixTime::from_ns(100))
                && followed.is_complete(&w.state, UnixTime::from_ns(101))
        );
        followed.stream_ended(&w.state, &["a".into()]);
        assert!(followed.requests(&w.state, UnixTime::from_ns(101)).is_empty());
        assert_eq!(followed.requests(&w.state, UnixTime::from_ns(100)).len(), 1);
        w.task("a", TaskState::Failed);
        followed.stream_ended(&w.state, &["a".into()]);
        assert!(followed.is_complete(&w.state, UnixTime::EPOCH));
        let removed = LogTasks { task_ids: vec!["removed".into()], service_id: Some("removed".into()) };
        assert!(FollowedLogs::new(removed, LogOptions::default()).is_complete(&w.state, UnixTime::EPOCH));
    }
}
