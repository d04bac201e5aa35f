//! What the supervisor of a task has in addition to that of a user's container: the goal comes from the managers, the
//! status goes to them, and the node limits how many tasks start at a time.
//!
//! A task's status names the reason for each wait that has lasted for [`SLOW`].

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use backon::BackoffBuilder as _;
use futures::FutureExt as _;
use skep_lifecycle::{Command, Container, Desired, Facts, Failure, Goal, Lifecycle, Sandbox};
use skep_proto::id::OwnedTaskId;
use skep_proto::v1::{LocalContainer, TaskStatus};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::permits::{self, Permit, PermitKind, Permits};
use super::reservations::Reservations;
use super::status::status;
use super::{Agent, TaskContainer, TaskSteps};
use crate::container::state::ContainerEntry;
use crate::container::supervisor::executor::describe;
use crate::container::supervisor::{CommandOutcome, RETRY, RETRY_MAX};
use crate::error::{Error, Result};

/// How long the state of a task from an earlier daemon may be unreadable before the task fails. Its shim may only be
/// slow, so it is asked several times.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
/// A step that takes longer is named in the task's status.
pub(super) const SLOW: Duration = Duration::from_secs(5);
/// How long a task may wait for a permit: a node starts thousands of containers in that time.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(600);

/// What the tasks of one swarm share on this node.
pub(super) struct TaskContext {
    pub(super) agent: Arc<dyn Agent>,
    pub(super) permits: Permits,
    pub(super) reservations: Reservations,
    /// Tasks whose network namespace is open.
    pub(super) sandboxes: watch::Sender<Vec<OwnedTaskId>>,
    pub(super) stop: CancellationToken,
}

/// A task as the managers want it at one moment.
pub(crate) struct AssignedTask {
    pub(crate) container: Arc<TaskContainer>,
    context: Arc<TaskContext>,
}

impl AssignedTask {
    pub(super) fn agent(&self) -> &dyn Agent {
        self.context.agent.as_ref()
    }

    /// Waits until no other task uses the exclusive resources of this task, and reserves them.
    pub(crate) async fn reserve(&self, steps: &impl TaskSteps) {
        self.context.reservations.take(steps, &self.container.task_id, &self.container.exclusive).await;
    }

    /// Tells the agent whether the task's network namespace is open, and so whether its networks must be connected.
    pub(crate) fn set_sandbox_open(&self, is_open: bool) {
        let id = &self.container.task_id;
        self.context.sandboxes.send_if_modified(|open| {
            match (open.iter().position(|other| other == id), is_open) {
                (None, true) => open.push(id.clone()),
                (Some(index), false) => drop(open.remove(index)),
                _ => return false,
            }
            true
        });
    }

    /// Describes what a slow command waits for; `None`: a long duration is normal.
    fn waits_for(&self, command: Command) -> Option<String> {
        let task = &self.container;
        let particular = match command {
            Command::EnsureImage => task.container.spec.as_ref().and_then(|spec| self.agent().image_waits_for(spec)),
            Command::Reserve => self.context.reservations.blocker(&task.task_id, &task.exclusive),
            _ => None,
        };
        particular.or_else(|| describe(command).map(str::to_owned))
    }
}

/// The link between the managers and the supervisor of one task.
pub(crate) struct ManagerLink {
    wanted: watch::Receiver<Arc<TaskContainer>>,
    /// The manager with which a session is open.
    connected: watch::Receiver<Option<String>>,
    context: Arc<TaskContext>,
    permit: Option<Permit>,
    /// The last reported status; `None`: the managers need none.
    status: Option<TaskStatus>,
    /// Why the current command is repeated; empty: it has not failed.
    retry_reason: String,
}

impl ManagerLink {
    pub(super) fn new(
        wanted: watch::Receiver<Arc<TaskContainer>>,
        connected: watch::Receiver<Option<String>>,
        context: Arc<TaskContext>,
    ) -> Self {
        Self { wanted, connected, context, permit: None, status: None, retry_reason: String::new() }
    }

    fn task(&self) -> AssignedTask {
        AssignedTask { container: Arc::clone(&self.wanted.borrow()), context: Arc::clone(&self.context) }
    }

    /// Reads the existing state of the task. If it stays unreadable, its container is removed, and the task fails.
    /// `None`: the daemon stops.
    pub(super) async fn find(&mut self, steps: &impl TaskSteps, entry: &Arc<ContainerEntry>) -> Option<Facts> {
        let begun = Instant::now();
        let mut pauses = RETRY.build();
        loop {
            let task = self.task();
            let error = match Box::pin(steps.find(entry, &task)).await {
                Ok(facts) => return Some(facts),
                Err(error) => error,
            };
            if self.wanted.borrow().desired == Desired::Gone || begun.elapsed() >= RECOVERY_TIMEOUT {
                tracing::warn!(%error, "the task's state is unreadable; removing its container");
                let failure = Some(Failure { message: error.to_string(), ..Failure::default() });
                return Some(Facts {
                    container: Container::Created,
                    sandbox: Sandbox::Open,
                    failure,
                    ..Facts::default()
                });
            }
            tracing::warn!(%error, "the task's state is unreadable; trying again");
            tokio::select! {
                () = sleep(pauses.next().unwrap_or(RETRY_MAX)) => {}
                changed = self.wanted.changed() => changed.ok()?,
                () = self.context.stop.cancelled() => return None,
            }
        }
    }

    /// Updates `goal`, and returns the newest version of the task.
    pub(crate) fn read_goal(&mut self, goal: &mut Goal) -> AssignedTask {
        let container = Arc::clone(&self.wanted.borrow_and_update());
        debug_assert!(container.desired >= goal.desired, "the desired state of a task only moves forward");
        if container.desired != goal.desired {
            tracing::info!(desired = ?container.desired, "the task has a new desired state");
        }
        (goal.desired, goal.policy) = (container.desired, container.restart);
        goal.without_manager = self.connected.borrow_and_update().is_none();
        AssignedTask { container, context: Arc::clone(&self.context) }
    }

    /// Reports the task's status. A task that has ended releases its exclusive resources first.
    pub(crate) fn report(&mut self, lifecycle: &Lifecycle, record: &LocalContainer, is_paused: bool) {
        let (task, command, state) = (self.task().container, lifecycle.next(), lifecycle.task_state());
        if command == Command::Forget || (command == Command::Rest && state.is_terminal()) {
            debug_assert!(
                lifecycle.facts.container != Container::Running && !lifecycle.facts.sandbox.is_open(),
                "the next task gets the volumes, ports and addresses of one that still uses them: {lifecycle:?}"
            );
            self.context.reservations.release(&task.task_id);
        }
        // Managers do not need the status of a task that is being removed.
        let is_needed = lifecycle.goal.desired != Desired::Gone;
        debug_assert!(
            !(is_needed && state.is_terminal() && lifecycle.facts.sandbox.is_open()),
            "managers give the addresses of an ended task to others, so its namespace must be gone: {lifecycle:?}"
        );
        debug_assert!(
            !is_needed || self.status.as_ref().is_none_or(|last| last.state() <= state),
            "the states of a task only move forward, but {state:?} follows {:?}",
            self.status
        );
        let routed_at = task.http_endpoint(record);
        let next = is_needed.then(|| {
            let (facts, probe) = (&lifecycle.facts, task.http_probe.as_ref());
            status(&task.container.id, state, facts, is_paused, &task.ready_at, routed_at.as_ref(), probe)
        });
        if let Some(next) =
            next.as_ref().filter(|next| self.status.as_ref().is_none_or(|last| last.state != next.state))
        {
            tracing::info!(
                ?state,
                error = Some(next.error.as_str()).filter(|error| !error.is_empty()),
                "the task has a new state"
            );
        }
        self.status = next;
        self.send_status(&self.retry_reason);
    }

    /// Reports that the current command has failed and is repeated.
    pub(crate) fn report_retry(&mut self, error: &Error) {
        self.permit = None;
        self.retry_reason = format!("trying again: {error}");
        self.send_status(&self.retry_reason);
    }

    /// Sends the current status. `error` replaces its error, unless it is empty.
    fn send_status(&self, error: &str) {
        if let Some(mut status) = self.status.clone() {
            if !error.is_empty() {
                error.clone_into(&mut status.error);
            }
            self.context.agent.report(&self.task().container.task_id, status);
        }
    }

    /// Runs the work of a command with the permit that it needs. A new assignment interrupts idle commands, and the
    /// waits for the image, for exclusive resources, for networks and for data. Other work must not wait for the
    /// managers: it would go on with a goal that they have changed.
    pub(crate) async fn perform(
        &mut self,
        command: Command,
        steps: &impl TaskSteps,
        work: impl Future<Output = Result<()>>,
    ) -> CommandOutcome {
        match self.acquire_permit(command).await {
            CommandOutcome::Done(Ok(())) => {}
            other => return other,
        }
        if matches!(command, Command::CreateContainer | Command::RenewContainer) {
            let task = self.task();
            // Boxed, so that the supervisor of an idle container stays small.
            match Box::pin(self.run(command, true, steps.await_data(&task).map(Ok))).await {
                CommandOutcome::Done(Ok(())) => {}
                other => return other,
            }
        }
        let waits =
            command.is_idle() || matches!(command, Command::EnsureImage | Command::Reserve | Command::AwaitNetworks);
        self.run(command, waits, work).await
    }

    /// `waits`: the work has no effects that an interruption could leave incomplete.
    async fn run(&mut self, command: Command, waits: bool, work: impl Future<Output = Result<()>>) -> CommandOutcome {
        let (task, mut permit) = (self.task(), self.permit.take());
        let (mut wanted, mut connected) = (self.wanted.clone(), self.connected.clone());
        let outcome = {
            let mut work = pin!(self.explained(|| task.waits_for(command), work));
            loop {
                tokio::select! {
                    result = &mut work => break CommandOutcome::Done(result),
                    () = sleep(permits::kept_for(command)), if permit.is_some() => permit = None,
                    _ = connected.wait_for(Option::is_some), if matches!(command, Command::AwaitRestart(_)) => {
                        break CommandOutcome::Interrupted;
                    }
                    changed = wanted.changed(), if waits => break interrupted(changed),
                    () = self.context.stop.cancelled(), if waits => break CommandOutcome::DaemonStops,
                }
            }
        };
        self.permit = permit;
        if matches!(outcome, CommandOutcome::Done(Ok(()))) {
            self.retry_reason.clear();
        }
        outcome
    }

    /// Acquires the permit that the command needs, and releases a permit that it does not need.
    async fn acquire_permit(&mut self, command: Command) -> CommandOutcome {
        let Some(kind) = permits::needed(command) else {
            // A start keeps its permit while it connects to the networks, so that early tasks do not wait for later
            // tasks.
            if !matches!(command, Command::AwaitNetworks | Command::ReportEnd(_)) {
                self.permit = None;
            }
            return CommandOutcome::Done(Ok(()));
        };
        if self.permit.as_ref().is_some_and(|permit| permit.kind == kind) {
            return CommandOutcome::Done(Ok(()));
        }
        self.permit = None;
        let (permits, mut wanted) = (&self.context.permits, self.wanted.clone());
        let reason = format!("{} other containers are being {} on this node", permits.per_kind, kind.word());
        let permit = tokio::select! {
            permit = self.explained(|| Some(reason.clone()), timeout(PERMIT_TIMEOUT, permits.take(kind))) => permit,
            changed = wanted.changed() => return interrupted(changed),
            () = self.context.stop.cancelled() => return CommandOutcome::DaemonStops,
        };
        match (permit, kind) {
            (Ok(permit), _) => self.permit = permit,
            // A removal must not wait for ever.
            (Err(_), PermitKind::Removal) => {}
            (Err(_), PermitKind::Start) => {
                let seconds = PERMIT_TIMEOUT.as_secs();
                return CommandOutcome::Done(Err(Error::Failed(format!("not started within {seconds} s: {reason}"))));
            }
        }
        CommandOutcome::Done(Ok(()))
    }

    /// Waits for a step. If that takes long, the task's status says what it waits for, which may change. `reason` is
    /// `None` for steps that may take any time.
    async fn explained<T>(&self, reason: impl Fn() -> Option<String>, step: impl Future<Output = T>) -> T {
        let mut step = pin!(step);
        let mut reported = None;
        while self.status.is_some() && reason().is_some() {
            if let Ok(done) = timeout(SLOW, &mut step).await {
                return done;
            }
            let now = reason();
            if let Some(reason) = now.as_ref().filter(|_| now != reported) {
                tracing::info!(reason, "the task waits");
                self.send_status(&format!("waiting: {reason}"));
            }
            reported = now;
        }
        step.await
    }
}

/// The outcome of a wait that a new assignment or a shutdown has interrupted.
fn interrupted(changed: Result<(), watch::error::RecvError>) -> CommandOutcome {
    changed.map_or(CommandOutcome::DaemonStops, |()| CommandOutcome::Interrupted)
}
