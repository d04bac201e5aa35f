//! The effects of the life cycle's commands on this node, for the containers of users and of tasks.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_common::error_chain;
use skep_common::labels::PROGRAM;
use skep_lifecycle::{AfterRun, Exit, Facts, Health, Phase, Process};
use skep_proto::time::{timestamp_ns, unix_ns};
use skep_proto::v1::LocalNetworkMode;
use skep_runtime::State;
use tokio::sync::watch;

use crate::container::Containers;
use crate::container::state::ContainerEntry;
use crate::container::streams;
use crate::container::tasks::AssignedTask;
use crate::error::{Error, Result};
use crate::events::{NetworkAction, emit_volume_events};

/// How long attached clients may take to read the rest of the output before a container is removed automatically.
const READER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a shim that did not answer is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The exit code of a container that could not be created.
const NOT_CREATED: i32 = 128;

/// The effects of a supervisor's commands. Each call may be repeated. `task` is `None` for a user's container.
pub(crate) trait Steps: Send + Sync + 'static {
    /// Stores that a user's container is about to run, and how often its restart policy has started it.
    fn begin_run(&self, entry: &ContainerEntry, restarts: u64) -> Result<()>;
    /// Waits until the managers and the other containers that the restart of a user's container needs are there.
    fn await_dependencies(&self, entry: &ContainerEntry) -> impl Future<Output = ()> + Send;
    /// Allocates the addresses and ports that the container still lacks, and creates the network namespace. Fails if a
    /// port of the node is in use.
    fn open_sandbox(&self, entry: &ContainerEntry, task: Option<&AssignedTask>) -> impl StepFuture<()>;
    /// Waits until the networks are connected.
    fn await_networks(&self, entry: &ContainerEntry) -> impl StepFuture<()>;
    /// Creates the container in the runtime. Keeps the files and the log of an earlier run.
    fn create(&self, entry: &Arc<ContainerEntry>, task: Option<&AssignedTask>) -> impl StepFuture<()>;
    /// Recreates an exited container with a new writable layer. Keeps its log.
    fn renew(&self, entry: &Arc<ContainerEntry>, task: Option<&AssignedTask>) -> impl StepFuture<()>;
    /// Starts the process and its health check.
    fn start(&self, entry: &ContainerEntry) -> impl StepFuture<Process>;
    /// Subscribes to the results of the health check; `None`: the container has no check, or does not run.
    fn health(&self, entry: &ContainerEntry) -> Option<watch::Receiver<Health>>;
    /// Waits for the exit of the process.
    fn wait(&self, entry: &ContainerEntry) -> impl StepFuture<Exit>;
    /// The signal that asks the process to end; `None` when the container can't be read.
    fn stop_signal(&self, entry: &ContainerEntry) -> impl Future<Output = Option<i32>> + Send;
    /// Sends `signal` or the container's stop signal, kills the process after `grace`, and waits for its exit.
    fn stop(&self, entry: &ContainerEntry, signal: Option<i32>, grace: Duration) -> impl StepFuture<Exit>;
    /// Removes the network namespace, and releases addresses and ports.
    fn close_sandbox(&self, entry: &Arc<ContainerEntry>, task: Option<&AssignedTask>) -> impl StepFuture<()>;
    /// Shows in the container's state that its run has ended or could not begin.
    fn record_end(&self, entry: &ContainerEntry, facts: &Facts, after: AfterRun) -> impl Future<Output = ()> + Send;
    /// Emits the events for the networks and volumes of a container that has started or ended.
    fn emit_attachment_events(&self, entry: &ContainerEntry, has_started: bool);
    /// Begins the removal of a container whose end has not been reported yet. [`Steps::remove`] reports errors.
    fn remove_files(&self, entry: &ContainerEntry) -> impl Future<Output = ()> + Send;
    /// Removes the container from the runtime and the register. `volumes`: also removes its anonymous volumes.
    fn remove(&self, entry: &ContainerEntry, volumes: bool) -> impl StepFuture<()>;
}

/// The future of a step that can fail. [`Error::Invalid`] means that a second attempt on this node would fail too.
pub(crate) trait StepFuture<T>: Future<Output = Result<T>> + Send {}
impl<T, F: Future<Output = Result<T>> + Send> StepFuture<T> for F {}

/// The steps on a real node.
pub(crate) struct NodeSteps(pub(crate) Containers);

impl NodeSteps {
    /// The runtime's specification for the next run.
    async fn spec(&self, entry: &ContainerEntry, task: Option<&AssignedTask>) -> Result<skep_runtime::ContainerSpec> {
        let containers = &self.0;
        let image = containers.image(&entry.record().image_id).await?;
        let netns = containers.network_namespace(entry).await?;
        if let Some(task) = task {
            return containers.task_spec(entry, task, &image, netns).await;
        }
        let record = entry.record();
        let mut spec = containers.runtime_spec(&record, &image, netns).await?;
        containers.add_links(&record, &mut spec)?;
        Ok(spec)
    }

    /// Converts the result of a wait for the exit of the process.
    fn ended(&self, entry: &ContainerEntry, exit: Result<skep_runtime::Exit, skep_runtime::Error>) -> Exit {
        self.0.release_after_exit(entry);
        exit.map_or_else(|error| lost_exit(&error), exit_of)
    }

    /// Removes the temporary files of an ended task that has run Skep's binary. Its container stays in the task
    /// history, and a Git sync task that is killed can't remove the files of its commit.
    pub(crate) async fn remove_temporary_files(&self, entry: &ContainerEntry) {
        let record = entry.record();
        let has_binary = entry.owner.is_task() && record.spec.as_ref().is_some_and(|spec| PROGRAM.read(&spec.labels));
        if has_binary && let Err(error) = self.0.0.runtime.remove_temporary_files(&record.id).await {
            tracing::warn!(container.id = record.id, %error, "the temporary files of the task can't be removed");
        }
    }

    /// Finds the process of a container whose shim did not answer when the daemon started.
    async fn recover_pid(&self, entry: &ContainerEntry) {
        while let Phase::Running { pid: 0, .. } = entry.phase() {
            match self.0.0.runtime.state(&entry.record().id).await {
                Ok(State::Running { pid, started_at }) => {
                    return entry.started(Process { pid, started_ns: started_at.map_or(0, timestamp_ns) });
                }
                Ok(_) => return,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// The exit status of a container that could not be started.
    async fn failed_start(&self, entry: &ContainerEntry) -> Exit {
        drop(entry.take_waiting_clients());
        let id = entry.record().id.clone();
        self.0.0.volumes.ended(&id);
        match self.0.0.runtime.state(&id).await {
            Ok(State::Exited(exit)) if exit.error.is_some() => exit_of(exit),
            _ => Exit { code: NOT_CREATED, ..lost_exit(&skep_runtime::Error::NotRunning(id)) },
        }
    }
}

impl Steps for NodeSteps {
    fn begin_run(&self, entry: &ContainerEntry, restarts: u64) -> Result<()> {
        self.0.change(entry, |record| (record.wanted, record.restarts, record.lost_ns) = (true, restarts, 0))
    }

    async fn await_dependencies(&self, entry: &ContainerEntry) {
        self.0.await_dependencies(entry).await;
    }

    async fn open_sandbox(&self, entry: &ContainerEntry, task: Option<&AssignedTask>) -> Result<()> {
        let has_sandbox = entry.has_own_network();
        match task {
            Some(task) => self.0.allocate_for_task(&task.container, has_sandbox).await?,
            None if has_sandbox => self.0.allocate(entry).await?,
            None => {}
        }
        if has_sandbox {
            let opened = self.0.0.networks.node.driver().open_sandbox(&entry.sandbox_id()).await;
            opened.map_err(|error| Error::failed("the container's network namespace can't be created", &error))?;
            task.inspect(|task| task.set_sandbox_open(true));
        }
        Ok(())
    }

    async fn await_networks(&self, entry: &ContainerEntry) -> Result<()> {
        if entry.has_own_network() { self.0.0.networks.node.attached(&entry.sandbox_id()).await } else { Ok(()) }
    }

    async fn create(&self, entry: &Arc<ContainerEntry>, task: Option<&AssignedTask>) -> Result<()> {
        let (spec, runtime) = (self.spec(entry, task).await?, &self.0.0.runtime);
        let created = match runtime.state(&spec.id).await {
            Ok(State::Missing) => runtime.create(&spec).await,
            Ok(State::Exited(_)) if task.is_some() => runtime.renew(&spec).await,
            Ok(State::Exited(_)) => runtime.recreate(&spec).await,
            Ok(State::Created | State::Running { .. }) => Ok(()),
            Err(error) => Err(error),
        };
        created.map_err(|error| start_error(entry, Operation::Create, &error))?;
        entry.set_health_check(&spec.labels);
        if task.is_some() {
            self.0.register_task(entry, &spec.labels, unix_ns(SystemTime::now()));
        }
        Ok(())
    }

    async fn renew(&self, entry: &Arc<ContainerEntry>, task: Option<&AssignedTask>) -> Result<()> {
        let spec = self.spec(entry, task).await?;
        self.0.0.runtime.renew(&spec).await.map_err(|error| start_error(entry, Operation::Create, &error))?;
        entry.set_health_check(&spec.labels);
        self.0.change(entry, |record| record.restarts += 1)
    }

    async fn start(&self, entry: &ContainerEntry) -> Result<Process> {
        let (id, runtime) = (&entry.record().id, &self.0.0.runtime);
        streams::connect(runtime, id, entry.take_waiting_clients()).await;
        let started = runtime.start(id).await.map_err(|error| start_error(entry, Operation::Start, &error))?;
        let started_ns = started.started_at.map_or_else(|| unix_ns(SystemTime::now()), timestamp_ns);
        let process = Process { pid: started.pid, started_ns };
        self.0.check_health(entry);
        entry.started(process);
        Ok(process)
    }

    fn health(&self, entry: &ContainerEntry) -> Option<watch::Receiver<Health>> {
        self.0.0.checks.health(&entry.record().id)
    }

    async fn wait(&self, entry: &ContainerEntry) -> Result<Exit> {
        self.recover_pid(entry).await;
        match self.0.0.runtime.wait(&entry.record().id).await {
            // Not an exit: the process may still run, and the managers would replace the task.
            Err(error) if entry.owner.is_task() && !matches!(error, skep_runtime::Error::NotFound(_)) => {
                Err(Error::Failed(error_chain(&error)))
            }
            exit => Ok(self.ended(entry, exit)),
        }
    }

    async fn stop_signal(&self, entry: &ContainerEntry) -> Option<i32> {
        self.0.stop_signal(&entry.record().id).await
    }

    async fn stop(&self, entry: &ContainerEntry, signal: Option<i32>, grace: Duration) -> Result<Exit> {
        let record = entry.record();
        match self.0.0.runtime.stop_with(&record.id, signal, grace).await {
            exit @ (Ok(_) | Err(skep_runtime::Error::NotFound(_))) => Ok(self.ended(entry, exit)),
            Err(error) => Err(Error::failed(&format!("container {} can't be stopped", record.name), &error)),
        }
    }

    async fn close_sandbox(&self, entry: &Arc<ContainerEntry>, task: Option<&AssignedTask>) -> Result<()> {
        let Some(task) = task else {
            self.0.detach(entry).await;
            return Ok(());
        };
        task.set_sandbox_open(false);
        let closed = self.0.0.networks.node.driver().close_sandbox(&entry.sandbox_id()).await;
        // The managers give the task's addresses away after this step, so it is repeated until it succeeds.
        closed.map_err(|error| Error::failed("failed to remove the container's network namespace", &error))?;
        self.0.0.networks.leave_node_networks(&task.container.task_id);
        self.0.discard_task_changes(entry);
        Ok(())
    }

    async fn record_end(&self, entry: &ContainerEntry, facts: &Facts, after: AfterRun) {
        let exit = match facts.exit() {
            Some(exit) => exit.clone(),
            None => self.failed_start(entry).await,
        };
        // A restart that has failed does not count as a stop, so the next daemon tries again.
        let restart_failed = facts.failure.is_some() && facts.restarts.count > 0;
        if after == AfterRun::Nothing && !restart_failed {
            self.0.prevent_restarts(entry);
        }
        entry.run_state.send_modify(|run_state| {
            run_state.phase = match (after, run_state.phase) {
                (AfterRun::Restart(_), _) => Phase::Restarting,
                (_, Phase::Created | Phase::Removed) => run_state.phase,
                (_, Phase::Running { .. } | Phase::Restarting | Phase::Exited) => Phase::Exited,
            };
            run_state.error = facts.failure.as_ref().map(|failure| failure.message.clone()).unwrap_or_default();
            run_state.exit = Some(exit);
            run_state.ends += 1;
            run_state.is_paused = false;
            run_state.start_pending = after == AfterRun::Start;
        });
        self.remove_temporary_files(entry).await;
    }

    fn emit_attachment_events(&self, entry: &ContainerEntry, has_started: bool) {
        let record = entry.record();
        self.0
            .emit_network_events(&record, if has_started { NetworkAction::Connect } else { NetworkAction::Disconnect });
        emit_volume_events(self.0.0.observer.as_ref(), &record, has_started);
    }

    async fn remove_files(&self, entry: &ContainerEntry) {
        let mut readers = entry.readers.subscribe();
        // A client that does not read must not prevent the removal.
        drop(tokio::time::timeout(READER_TIMEOUT, readers.wait_for(|readers| *readers == 0)).await);
        drop(self.0.0.runtime.remove(&entry.record().id).await);
    }

    async fn remove(&self, entry: &ContainerEntry, volumes: bool) -> Result<()> {
        self.0.discard(entry, volumes).await
    }
}

impl ContainerEntry {
    /// Whether the network driver creates the container's network namespace.
    pub(crate) fn has_own_network(&self) -> bool {
        self.record().network_mode() == LocalNetworkMode::Bridge
    }
}

/// The runtime's operations that start a container.
#[derive(Debug, Clone, Copy)]
enum Operation {
    Create,
    Start,
}

/// The error of a start, without the container's id.
fn start_error(entry: &ContainerEntry, operation: Operation, error: &skep_runtime::Error) -> Error {
    let reason = match error {
        skep_runtime::Error::Failed { reason, .. } => reason.clone(),
        other => error_chain(other),
    };
    let (verb, participle) = match operation {
        Operation::Create => ("create", "creating"),
        Operation::Start => ("start", "starting"),
    };
    if entry.owner.is_task() {
        // The cause comes first, because lists of tasks show only the beginning.
        return Error::Failed(format!("{reason} ({participle} the container)"));
    }
    // `docker run` derives its exit code from these words.
    let reason = reason.replace("No such file or directory (os error 2)", "no such file or directory");
    let reason = reason.replace("Permission denied (os error 13)", "permission denied");
    Error::Failed(format!("failed to {verb} the container: {reason}"))
}

/// Converts the runtime's exit status.
pub(crate) fn exit_of(exit: skep_runtime::Exit) -> Exit {
    let skep_runtime::Exit { code, signal, oom_killed, error, started_at, finished_at } = exit;
    let (started_ns, at_ns) = (started_at.map_or(0, timestamp_ns), timestamp_ns(finished_at));
    Exit { code, signal, oom_killed, error, started_ns, at_ns }
}

/// The exit status of a container that the runtime can't find or read.
pub(crate) fn lost_exit(error: &skep_runtime::Error) -> Exit {
    let error = match error {
        skep_runtime::Error::NotFound(_) => "the container no longer exists: another program removed it".to_owned(),
        other => other.to_string(),
    };
    Exit { code: 255, error: Some(error), at_ns: unix_ns(SystemTime::now()), ..Exit::default() }
}

#[cfg(test)]
mod tests {
    use skep_lifecycle::Owner;
    use skep_proto::v1::LocalContainer;

    use super::*;

    #[test]
    fn the_error_of_a_task_begins_with_its_cause() {
        let reason = "mount source /x: No such file or directory (os error 2)".to_owned();
        let error = skep_runtime::Error::Failed { id: "0123".to_owned(), reason: reason.clone() };
        for (owner, text) in [
            (Owner::Task("t".into()), format!("{reason} (creating the container)")),
            (Owner::User, "failed to create the container: mount source /x: no such file or directory".to_owned()),
        ] {
            let entry = ContainerEntry::new(owner, LocalContainer::default());
            assert_eq!(start_error(&entry, Operation::Create, &error).to_string(), text);
        }
    }
}
