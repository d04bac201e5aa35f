//! The supervisor of one task: asks `skep-lifecycle` what comes next, carries it out, notes the outcome, and asks again.
//!
//! Every wait has a limit, and a reason that the task's status names once it has lasted for [`SLOW`].

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_lifecycle::{
    Command, Container, Desired, Exit, Failure, HealthStatus, Next, Owner, Readiness, RecoveredState, Sandbox,
    ShimState, TaskFacts, found, next,
};
use skep_proto::time::unix_ns;
use skep_proto::v1::TaskStatus;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::permits::{self, Permit, PermitKind, Permits};
use super::reservations::Reservations;
use super::status::{status, step};
use super::{Agent, Process, Steps, TaskContainer};
use crate::events::{Action, Event, Observer, emit_volume_events};

/// First pause after a removal has failed; doubles up to [`RETRY_MAX`].
const RETRY: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// How long the state of a task from an earlier daemon may be unreadable before the task is removed. Its shim may only be slow,
/// so it is asked several times.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

/// A step that takes longer is named in the task's status.
pub(super) const SLOW: Duration = Duration::from_secs(5);
/// Timeout of one step of a start. Longer than all timeouts inside of a step.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a task may wait for a permit: a node starts thousands of containers in that time.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(600);

/// First interval between readiness probes. It doubles up to [`PROBE_INTERVAL_MAX`].
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const PROBE_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// How long balancers may take to forget a task that is unhealthy, before it is stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Receives the desired state of the task.
type Wanted = watch::Receiver<Arc<TaskContainer>>;

/// Why a supervisor has ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Ended {
    Gone,
    DaemonStops,
}

/// How a step has ended.
enum Outcome {
    Done(Result<(), Failure>),
    /// The desired state may have changed.
    Interrupted,
    DaemonStops,
}

/// The supervisor of one task.
pub(super) struct Supervisor<'a, S> {
    pub(super) id: &'a str,
    pub(super) steps: &'a S,
    pub(super) agent: &'a dyn Agent,
    pub(super) observer: &'a dyn Observer,
    pub(super) connected: watch::Receiver<Option<String>>,
    pub(super) permits: &'a Permits,
    pub(super) reservations: &'a Reservations,
    pub(super) stop: &'a CancellationToken,
}

/// The observed state of a task, and its permit.
struct Progress<'a> {
    facts: TaskFacts,
    process: Process,
    permit: Option<Permit<'a>>,
}

impl<'a, S: Steps> Supervisor<'a, S> {
    pub(super) async fn run(mut self, mut wanted: Wanted) -> Ended {
        let Some(mut progress) = self.resume(&mut wanted).await else { return Ended::DaemonStops };
        let (mut pause, mut trouble) = (RETRY, String::new());
        loop {
            let task = Arc::clone(&wanted.borrow_and_update());
            progress.facts.without_manager = self.connected.borrow_and_update().is_none();
            progress.facts.policy = task.restart;
            let Next { state, command } = next(task.desired, &progress.facts);
            if command == Command::Forget || (command == Command::Rest && state.is_terminal()) {
                self.reservations.release(self.id);
            }
            // Managers do not need the status of a task that is being removed.
            let report = (task.desired != Desired::Gone).then(|| {
                let status = status(&task.container.id, state, &progress.facts, progress.process);
                if trouble.is_empty() { status } else { TaskStatus { error: trouble.clone(), ..status } }
            });
            if let Some(report) = &report {
                self.agent.report(self.id, report.clone());
            }
            if command == Command::Forget {
                return Ended::Gone;
            }
            let outcome = match self.acquire_permit(command, &mut progress.permit, &mut wanted, report.as_ref()).await {
                Outcome::Done(Ok(())) => {
                    self.perform(command, &task, &mut progress, &mut wanted, report.as_ref()).await
                }
                other => other,
            };
            match outcome {
                Outcome::DaemonStops => return Ended::DaemonStops,
                Outcome::Interrupted => {}
                Outcome::Done(Ok(())) => (pause, trouble) = (RETRY, String::new()),
                Outcome::Done(Err(failure)) if is_repeated(command) => {
                    progress.permit = None;
                    tracing::warn!(task.id = self.id, command = ?command, error = failure.message, "a step failed; it is repeated");
                    trouble = format!("trying again: {}", failure.message);
                    if let Some(report) = report {
                        self.agent.report(self.id, TaskStatus { error: trouble.clone(), ..report });
                    }
                    tokio::select! {
                        () = sleep(pause) => {}
                        () = self.stop.cancelled() => return Ended::DaemonStops,
                    }
                    pause = (pause * 2).min(RETRY_MAX);
                }
                Outcome::Done(Err(failure)) => {
                    if command == Command::CreateContainer {
                        // The container may exist partly, so it must be removed in any case.
                        progress.facts.container = Container::Created;
                    }
                    tracing::info!(task.id = self.id, command = ?command, error = failure.message, "task failed");
                    progress.facts.failure = Some(failure);
                }
            }
            if self.stop.is_cancelled() {
                return Ended::DaemonStops;
            }
        }
    }

    /// Determines the task's state when supervision begins. `None`: the daemon stops.
    async fn resume(&self, wanted: &mut Wanted) -> Option<Progress<'a>> {
        let (mut facts, process) = self.take_up(wanted).await?;
        let task = Arc::clone(&wanted.borrow());
        facts.failure = facts.failure.take().or_else(|| lost(&task, &facts));
        if let (Container::Exited(exit), Sandbox::Open | Sandbox::Attached) = (&facts.container, facts.sandbox) {
            // The container exited while no daemon ran.
            Action::of_exit(exit.code, exit.oom_killed).for_each(|action| self.emit(&task, action));
        }
        if facts.container == Container::Running {
            facts.readiness = self.readiness(&task).await;
        }
        Some(Progress { facts, process, permit: None })
    }

    /// Acquires the permit that the command needs, and releases a permit that it does not need.
    async fn acquire_permit(
        &self,
        command: Command,
        entry: &mut Option<Permit<'a>>,
        wanted: &mut Wanted,
        report: Option<&TaskStatus>,
    ) -> Outcome {
        let Some(kind) = permits::needed(command) else {
            // A start keeps its permit while it connects to the networks, so that early tasks do not wait for later
            // tasks.
            if command != Command::AwaitNetworks {
                *entry = None;
            }
            return Outcome::Done(Ok(()));
        };
        if entry.as_ref().is_some_and(|permit| permit.kind == kind) {
            return Outcome::Done(Ok(()));
        }
        *entry = None;
        let permits: &'a Permits = self.permits;
        let reason = format!("{} other containers are being {} on this node", permits.per_kind, kind.word());
        let permit = self.explained(report, || Some(reason.clone()), timeout(PERMIT_TIMEOUT, permits.take(kind)));
        tokio::select! {
            permit = permit => match (permit, kind) {
                (Ok(permit), _) => *entry = permit,
                // A removal must not wait for ever.
                (Err(_), PermitKind::Removal) => {}
                (Err(_), PermitKind::Start) => {
                    let message = format!("not started within {} s: {reason}", PERMIT_TIMEOUT.as_secs());
                    return Outcome::Done(Err(Failure { message, rejected: false }));
                }
            },
            changed = wanted.changed() => return interrupted(changed),
            () = self.stop.cancelled() => return Outcome::DaemonStops,
        }
        Outcome::Done(Ok(()))
    }

    /// Executes a command. A change of the desired state or a shutdown interrupts commands that wait, but not commands
    /// that change something.
    async fn perform(
        &self,
        command: Command,
        task: &Arc<TaskContainer>,
        progress: &mut Progress<'_>,
        wanted: &mut Wanted,
        report: Option<&TaskStatus>,
    ) -> Outcome {
        use Command::{AwaitDrained, AwaitExit, AwaitNetworks, AwaitReady, AwaitRestart, EnsureImage, Reserve, Rest};
        let waits = matches!(
            command,
            EnsureImage | Reserve | AwaitNetworks | AwaitReady | AwaitExit | AwaitDrained | AwaitRestart(_) | Rest
        );
        // Two tasks must not write to one volume, however long the first one takes to end. A large image takes its time, and each
        // part of its transfer has a limit.
        let endless = is_repeated(command) || matches!(command, EnsureImage | Reserve | AwaitRestart(_) | Rest);
        let Progress { facts, process, permit } = progress;
        let work = async {
            let work = self.carry_out(command, task, facts, process);
            if endless {
                return work.await;
            }
            timeout(STEP_TIMEOUT, work).await.unwrap_or_else(|_| {
                let message =
                    format!("{} took longer than {} s", step(command).unwrap_or("it"), STEP_TIMEOUT.as_secs());
                Err(Failure { message, rejected: false })
            })
        };
        let reason = || {
            let particular = match command {
                EnsureImage => task.container.spec.as_ref().and_then(|spec| self.agent.image_waits_for(spec)),
                Reserve => self.reservations.blocker(self.id, &task.exclusive),
                _ => None,
            };
            particular.or_else(|| step(command).map(str::to_owned))
        };
        let mut work = pin!(self.explained(report, reason, work));
        let mut connected = self.connected.clone();
        loop {
            tokio::select! {
                outcome = &mut work => return Outcome::Done(outcome),
                () = sleep(permits::kept_for(command)), if permit.is_some() => *permit = None,
                _ = connected.wait_for(Option::is_some), if matches!(command, AwaitRestart(_)) => return Outcome::Interrupted,
                changed = wanted.changed(), if waits => return interrupted(changed),
                // The next daemon goes on with a stop, within the same grace period.
                () = self.stop.cancelled(), if waits || command == Command::StopContainer => return Outcome::DaemonStops,
            }
        }
    }

    /// Waits for a step. If that takes long, the task's status says what it waits for, which may change. `reason` is
    /// `None` for steps that may take any time.
    async fn explained<T>(
        &self,
        report: Option<&TaskStatus>,
        reason: impl Fn() -> Option<String>,
        step: impl Future<Output = T>,
    ) -> T {
        let mut step = pin!(step);
        let mut told = None;
        while let (Some(report), Some(_)) = (report, reason()) {
            if let Ok(done) = timeout(SLOW, &mut step).await {
                return done;
            }
            let now = reason();
            if let Some(reason) = now.as_ref().filter(|_| now != told) {
                self.agent.report(self.id, TaskStatus { error: format!("waiting: {reason}"), ..report.clone() });
            }
            told = now;
        }
        step.await
    }

    /// Reads the existing state of the task. If it stays unreadable, the task is removed and never started. `None`: the
    /// daemon stops.
    async fn take_up(&self, wanted: &mut Wanted) -> Option<(TaskFacts, Process)> {
        let begun = Instant::now();
        let mut pause = RETRY;
        loop {
            let task = Arc::clone(&wanted.borrow());
            let failure = match self.steps.find(&task).await {
                Ok(found) => return Some(found),
                Err(failure) => failure,
            };
            if wanted.borrow().desired == Desired::Gone || begun.elapsed() >= RECOVERY_TIMEOUT {
                tracing::warn!(
                    task.id = self.id,
                    error = failure.message,
                    "the task's state is unreadable; removing the task"
                );
                let (container, sandbox) = (Container::Created, Sandbox::Open);
                let facts = TaskFacts { container, sandbox, failure: Some(failure), ..TaskFacts::default() };
                return Some((facts, Process::default()));
            }
            tracing::warn!(task.id = self.id, error = failure.message, "trying again");
            tokio::select! {
                () = sleep(pause) => pause = (pause * 2).min(RETRY_MAX),
                changed = wanted.changed() => changed.ok()?,
                () = self.stop.cancelled() => return None,
            }
        }
    }

    fn emit(&self, task: &TaskContainer, action: Action) {
        let container = Arc::new(task.container.clone());
        if let Action::Start | Action::Die { .. } = action {
            emit_volume_events(self.observer, &container, action == Action::Start);
        }
        self.observer.event(Event { at_ns: unix_ns(SystemTime::now()), container, action });
    }

    /// The process has ended by itself.
    fn exited(&self, task: &Arc<TaskContainer>, facts: &mut TaskFacts, exit: Exit) {
        Action::of_exit(exit.code, exit.oom_killed).for_each(|action| self.emit(task, action));
        facts.exited(exit);
    }

    /// Probes once whether the process is healthy and accepts connections.
    async fn readiness(&self, task: &TaskContainer) -> Readiness {
        let health = self.steps.health(self.id).map(|health| health.borrow().status);
        match health {
            Some(HealthStatus::Starting) => return Readiness::Pending,
            Some(HealthStatus::Unhealthy) => return Readiness::Unhealthy,
            Some(HealthStatus::Healthy) | None => {}
        }
        if task.ready_within.is_none() || self.steps.is_ready(task).await {
            Readiness::Ready
        } else {
            Readiness::Pending
        }
    }

    /// Waits until the container becomes unhealthy.
    async fn unhealthy(&self) {
        let Some(mut health) = self.steps.health(self.id) else { return std::future::pending().await };
        if health.wait_for(|health| health.status == HealthStatus::Unhealthy).await.is_err() {
            // The check ends with the process.
            std::future::pending::<()>().await;
        }
    }

    /// Waits until the process is healthy, and either accepts connections or has reached its readiness timeout. The
    /// timeout continues across restarts of the daemon.
    async fn await_ready(&self, task: &TaskContainer, process: Process) -> Readiness {
        let running = skep_proto::time::duration(unix_ns(SystemTime::now()).saturating_sub(process.started_ns));
        let until = Instant::now() + task.ready_within.unwrap_or_default().saturating_sub(running);
        let mut pause = PROBE_INTERVAL;
        loop {
            let readiness = self.readiness(task).await;
            if readiness != Readiness::Pending {
                return readiness;
            }
            let starts =
                self.steps.health(self.id).is_some_and(|health| health.borrow().status == HealthStatus::Starting);
            if !starts && Instant::now() >= until {
                tracing::warn!(task.id = self.id, "receives traffic, but not every published port accepts connections");
                return Readiness::TimedOut;
            }
            sleep(pause).await;
            pause = (pause * 2).min(PROBE_INTERVAL_MAX);
        }
    }

    async fn carry_out(
        &self,
        command: Command,
        task: &Arc<TaskContainer>,
        facts: &mut TaskFacts,
        process: &mut Process,
    ) -> Result<(), Failure> {
        let steps = self.steps;
        match command {
            Command::EnsureImage => {
                steps.ensure_image(task).await?;
                facts.image = true;
            }
            Command::Reserve => {
                self.reservations.take(steps, self.id, &task.exclusive).await;
                facts.reserved = true;
            }
            Command::OpenSandbox => {
                steps.open_sandbox(task).await?;
                facts.sandbox = Sandbox::Open;
            }
            Command::AwaitNetworks => {
                steps.await_networks(task).await?;
                facts.sandbox = Sandbox::Attached;
            }
            Command::CreateContainer => {
                steps.create(task).await?;
                facts.container = Container::Created;
                self.emit(task, Action::Create);
            }
            Command::StartContainer => {
                *process = steps.start(self.id).await?;
                facts.container = Container::Running;
                self.emit(task, Action::Start);
                facts.readiness = self.readiness(task).await;
            }
            Command::AwaitReady => tokio::select! {
                exit = steps.wait(self.id) => self.exited(task, facts, exit?),
                readiness = self.await_ready(task, *process) => facts.readiness = readiness,
            },
            Command::AwaitExit => tokio::select! {
                exit = steps.wait(self.id) => self.exited(task, facts, exit?),
                () = self.unhealthy() => facts.readiness = Readiness::Unhealthy,
            },
            Command::AwaitDrained => tokio::select! {
                exit = steps.wait(self.id) => self.exited(task, facts, exit?),
                () = sleep(DRAIN_TIMEOUT) => facts.readiness = Readiness::Drained,
            },
            Command::AwaitRestart(delay) => {
                sleep(delay).await;
                facts.restart_delay_passed = true;
                tracing::info!(
                    task.id = self.id,
                    restarts = facts.restarts,
                    "no manager is reachable; restarting the container"
                );
            }
            Command::Rest => std::future::pending().await,
            Command::Forget => {}
            Command::StopContainer | Command::CloseSandbox | Command::RenewContainer | Command::RemoveContainer => {
                return self.take_down(command, task, facts).await;
            }
        }
        Ok(())
    }

    /// Executes the commands that stop, recreate or remove a container.
    async fn take_down(
        &self,
        command: Command,
        task: &Arc<TaskContainer>,
        facts: &mut TaskFacts,
    ) -> Result<(), Failure> {
        let steps = self.steps;
        match command {
            Command::StopContainer => {
                if !facts.stop_sent
                    && let Some(signal) = steps.stop_signal(self.id).await
                {
                    self.emit(task, Action::Kill { signal });
                }
                facts.stop_sent = true;
                let exit = steps.stop(task).await?;
                Action::of_exit(exit.code, exit.oom_killed)
                    .chain([Action::Stop])
                    .for_each(|action| self.emit(task, action));
                facts.exited(exit);
            }
            Command::CloseSandbox => {
                steps.close_sandbox(self.id).await?;
                facts.sandbox = Sandbox::Closed;
            }
            Command::RenewContainer => {
                steps.recreate(task).await?;
                facts.renewed();
            }
            Command::RemoveContainer => {
                steps.remove(self.id).await?;
                facts.container = Container::Absent;
                self.emit(task, Action::Destroy);
            }
            _ => {}
        }
        Ok(())
    }
}

/// The outcome of a wait that a new desired state or a shutdown has interrupted.
fn interrupted(changed: Result<(), watch::error::RecvError>) -> Outcome {
    changed.map_or(Outcome::DaemonStops, |()| Outcome::Interrupted)
}

/// A task that had begun to run and whose container is gone does not run a second time: it has failed, and the managers
/// replace it.
fn lost(task: &TaskContainer, facts: &TaskFacts) -> Option<Failure> {
    let seen = if facts.container == Container::Absent { ShimState::Missing } else { return None };
    (found(&Owner::Task(task.task_id.clone()), seen, task.was_started) == RecoveredState::Lost).then(|| Failure {
        message: "the container was lost: the node was restarted, or somebody removed it".to_owned(),
        rejected: false,
    })
}

/// Whether a command is repeated until it succeeds. If the supervisor gave up, a process, namespace or file would be left.
fn is_repeated(command: Command) -> bool {
    use Command::{AwaitDrained, AwaitExit, AwaitReady, CloseSandbox, RemoveContainer, StopContainer};
    matches!(command, AwaitReady | AwaitExit | AwaitDrained | StopContainer | CloseSandbox | RemoveContainer)
}
