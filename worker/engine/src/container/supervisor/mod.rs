//! The supervisor of one container: asks `skep-lifecycle` for the next command, carries it out, and asks again.
//!
//! Every container has a supervisor, which starts, stops and restarts it. Only signals bypass the supervisor. The goal
//! comes from users' requests ([`UserRequest`]), and for a task from its [`ManagerLink`]. A supervisor ends when its
//! container is gone or when the daemon stops. In the second case the container runs on, and the next daemon supervises
//! it.

pub(super) mod dependencies;
pub(crate) mod executor;
pub(crate) mod requests;
pub(crate) mod steps;

use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use skep_lifecycle::{Command, Container, Failure, Lifecycle, Policy, Request};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::container::Containers;
use crate::container::state::{ContainerEntry, ContainerLock};
use crate::container::supervisor::executor::{ClientAccess, Executor};
use crate::container::supervisor::requests::{RequestOptions, UserRequest};
use crate::container::supervisor::steps::{NodeSteps, Steps};
use crate::container::tasks::{AssignedTask, ManagerLink, TaskSteps};
use crate::error::{Error, Result};

/// The pauses before a failed command is repeated.
pub(crate) const RETRY: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(200)).with_max_delay(RETRY_MAX).without_max_times();
pub(crate) const RETRY_MAX: Duration = Duration::from_secs(10);

/// Why a supervisor has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    Gone,
    DaemonStops,
}

/// How a command has ended.
pub(crate) enum CommandOutcome {
    Done(Result<()>),
    /// The goal may have changed.
    Interrupted,
    DaemonStops,
}

/// The supervisor of one container.
pub(crate) struct Supervisor<S> {
    executor: Executor<S>,
    lifecycle: Lifecycle,
    /// `None`: the container belongs to a user.
    link: Option<ManagerLink>,
    requests: mpsc::Receiver<Box<UserRequest>>,
    /// The transition that is in progress.
    transition: Option<Transition>,
    stop: CancellationToken,
}

/// A sequence of commands that ends when the container is idle. It holds the container's lock, so requests see only
/// stable states. A task takes no lock for the changes that managers want: they must not wait for a slow client.
struct Transition {
    _lock: ContainerLock,
    /// `None`: an exit or the restart policy has caused the transition.
    request: Option<Request>,
    options: RequestOptions,
    reply: Option<oneshot::Sender<Result<()>>>,
    /// The first error of the transition.
    error: Option<Error>,
}

impl Containers {
    /// Starts the supervisor of a user's container.
    pub(crate) fn supervise(&self, entry: Arc<ContainerEntry>, lifecycle: Lifecycle) {
        // Without a parent: the container outlives the request that has created it.
        let span = tracing::info_span!(parent: None, "container", container.id = entry.record().id);
        let executor = Executor::new(Arc::new(NodeSteps(self.clone())), Arc::clone(&self.0.observer), entry);
        self.0
            .jobs
            .tasks
            .spawn(Supervisor::new(executor, lifecycle, None, self.0.jobs.stop.clone()).run().instrument(span));
    }
}

impl<S: Steps + TaskSteps> Supervisor<S> {
    pub(crate) fn new(
        executor: Executor<S>,
        lifecycle: Lifecycle,
        link: Option<ManagerLink>,
        stop: CancellationToken,
    ) -> Self {
        let requests = executor.entry().take_requests();
        Self { executor, lifecycle, link, requests, transition: None, stop }
    }

    pub(crate) async fn run(mut self) -> Ended {
        if let Some(task) = self.read_goal().filter(|_| self.lifecycle.facts.container == Container::Running) {
            // Before the first report, or else the balancers would remove a task that an earlier daemon has started.
            self.lifecycle.facts.readiness = self.executor.readiness(&task.container).await;
        }
        let (mut pauses, mut probed) = (RETRY.build(), None);
        loop {
            if let Ok(request) = self.requests.try_recv() {
                self.accept(*request);
            }
            let task = self.read_goal();
            if let Some(task) = &task
                && let Some(before) = probed.replace(ClientAccess::of(&task.container))
            {
                self.executor.probe_again(task, &before, &mut self.lifecycle.facts).await;
            }
            let command = self.lifecycle.next();
            let is_paused = self.executor.entry().run_state.borrow().is_paused;
            if let Some(link) = &mut self.link {
                link.report(&self.lifecycle, &self.executor.entry().record(), is_paused);
            }
            if command.is_idle() || command == Command::Forget {
                self.finish_transition();
            }
            if command == Command::Forget {
                return Ended::Gone;
            }
            let outcome = match (&self.transition, &task) {
                // A transition that has begun is completed first.
                (None, _) if self.stop.is_cancelled() => CommandOutcome::DaemonStops,
                (None, None) if !command.is_idle() => self.begin_transition().await,
                _ => self.perform(command, task.as_ref(), is_paused).await,
            };
            match outcome {
                CommandOutcome::DaemonStops => return Ended::DaemonStops,
                CommandOutcome::Interrupted => {}
                CommandOutcome::Done(Ok(())) => pauses = RETRY.build(),
                CommandOutcome::Done(Err(error)) => {
                    self.failed(command, error);
                    if !command.is_part_of_start() {
                        self.finish_transition();
                        self.stop.run_until_cancelled(sleep(pauses.next().unwrap_or(RETRY_MAX))).await;
                    }
                }
            }
        }
    }

    /// Updates the goal from the task's assignment, or from the record of a user's container. Returns the task.
    fn read_goal(&mut self) -> Option<AssignedTask> {
        let goal = &mut self.lifecycle.goal;
        if let Some(link) = &mut self.link {
            return Some(link.read_goal(goal));
        }
        let record = self.executor.entry().record();
        // `kill` prevents restarts without a request to the supervisor.
        goal.policy = record.restart.filter(|_| record.wanted).map_or_else(Policy::default, Policy::from);
        goal.auto_remove = record.auto_remove;
        None
    }

    fn accept(&mut self, request: UserRequest) {
        debug_assert!(self.transition.is_none(), "a request and a transition both hold the container's lock");
        let UserRequest { request, options, lock, reply } = request;
        self.lifecycle.request(request);
        self.transition =
            Some(Transition { _lock: lock, request: Some(request), options, reply: Some(reply), error: None });
    }

    /// Waits for the container's lock. A request that holds the lock passes it on.
    async fn begin_transition(&mut self) -> CommandOutcome {
        tokio::select! {
            lock = self.executor.entry().lock() => {
                let options = RequestOptions::default();
                self.transition = Some(Transition { _lock: lock, request: None, options, reply: None, error: None });
            }
            Some(request) = self.requests.recv() => self.accept(*request),
            () = self.stop.cancelled() => return CommandOutcome::DaemonStops,
        }
        CommandOutcome::Interrupted
    }

    fn finish_transition(&mut self) {
        if let Some(Transition { reply: Some(reply), error, .. }) = self.transition.take() {
            // The client may have gone.
            drop(reply.send(error.map_or(Ok(()), Err)));
        }
    }

    /// Carries out a command. Requests interrupt only an idle container. `is_paused`: what the status of a task says.
    async fn perform(&mut self, command: Command, task: Option<&AssignedTask>, is_paused: bool) -> CommandOutcome {
        let mut run_state = self.executor.entry().run_state.subscribe();
        let pause_changed = async move { run_state.wait_for(|now| now.is_paused != is_paused).await.is_ok() };
        let (request, options) =
            self.transition.as_ref().map(|transition| (transition.request, transition.options)).unwrap_or_default();
        tracing::debug!(?command, ?request, "next step");
        let work = self.executor.carry_out(command, &mut self.lifecycle, task, request, options);
        let work = async {
            match &mut self.link {
                Some(link) => link.perform(command, self.executor.steps(), work).await,
                None => CommandOutcome::Done(work.await),
            }
        };
        // The next daemon continues a stop that the managers want, within the same grace period.
        let ends_with_daemon = command.is_idle() || (command == Command::StopContainer && request.is_none());
        let request = tokio::select! {
            outcome = work => return outcome,
            Some(request) = self.requests.recv(), if command.is_idle() => request,
            true = pause_changed, if task.is_some() && command.is_idle() => return CommandOutcome::Interrupted,
            () = self.stop.cancelled(), if ends_with_daemon => return CommandOutcome::DaemonStops,
        };
        self.accept(*request);
        CommandOutcome::Interrupted
    }

    fn failed(&mut self, command: Command, error: Error) {
        let (rejected, temporary) = (matches!(error, Error::Invalid(_)), matches!(error, Error::Unavailable(_)));
        let failure = Failure { message: error.to_string(), rejected, temporary };
        self.lifecycle.failed(command, failure);
        if let Some(link) = self.link.as_mut().filter(|_| self.lifecycle.next() == command) {
            link.report_retry(&error);
        }
        match &mut self.transition {
            Some(Transition { reply: Some(_), error: first @ None, .. }) => *first = Some(error),
            _ => {
                let record = self.executor.entry().record();
                tracing::warn!(container.id = record.id, container.name = record.name, ?command, %error, "a step failed");
            }
        }
    }
}
