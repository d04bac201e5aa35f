//! Carries out the commands of a container's life cycle: calls the [`Steps`], records their results, and emits the
//! events.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use skep_common::labels::HttpProbe;
use skep_lifecycle::{
    AfterRun, Answer, Command, Container, Desired, Exit, Facts, FailedCheck, HealthStatus, Lifecycle, Readiness,
    Request, Sandbox,
};
use skep_proto::time::unix_ns;
use tokio::time::{Instant, sleep, timeout};

use crate::container::state::ContainerEntry;
use crate::container::supervisor::requests::RequestOptions;
use crate::container::supervisor::steps::Steps;
use crate::container::tasks::{AssignedTask, RequiredPorts, TaskContainer, TaskSteps};
use crate::container::{SIGKILL, spec};
use crate::error::{Error, Result};
use crate::events::{Action, Event, Observer};

/// Timeout of a command that changes something. Longer than the timeouts inside of a step.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// The intervals between readiness probes.
const FIRST_PROBES: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(5))
    .with_max_delay(Duration::from_millis(50))
    .without_max_times();
/// The intervals after the readiness timeout. The start has been slow already, so nothing is urgent.
const LATE_PROBES: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(250))
    .with_max_delay(Duration::from_secs(2))
    .without_max_times();
/// The shortest interval between HTTP probes, which cause work and lines in logs.
const HTTP_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The time for an answer grows with the age of the task, so that a slow page does not fail the check for long.
const ANSWER_TIMEOUT_MIN: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// How long balancers may take to remove an unhealthy task, before the task is stopped.
const DEREGISTRATION_DELAY: Duration = Duration::from_secs(1);

/// How clients reach a task, as far as that can change while it runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClientAccess {
    addresses: Vec<SocketAddr>,
    h2c: bool,
}

impl ClientAccess {
    pub(crate) fn of(task: &TaskContainer) -> Self {
        Self { addresses: task.ready_at.clone(), h2c: task.http_probe.as_ref().is_some_and(|probe| probe.h2c) }
    }
}

/// Describes a command for errors and for a task's status; `None`: a long duration is normal, and needs no explanation.
pub(crate) fn describe(command: Command) -> Option<&'static str> {
    Some(match command {
        Command::EnsureImage => "getting the image",
        Command::Reserve => "finding out what other containers of this node use",
        Command::OpenSandbox => "creating the network namespace",
        Command::AwaitNetworks => "connecting the container to its networks",
        Command::CreateContainer | Command::RenewContainer => "creating the container",
        Command::BeginRun | Command::StartContainer => "starting the container",
        Command::CloseSandbox => "removing the network namespace",
        Command::CloseSandboxAndRemoveFiles | Command::RemoveContainer => "removing the container",
        // A container may use its whole grace period.
        Command::StopContainer
        | Command::ReportEnd(_)
        | Command::AwaitReady
        | Command::AwaitExit
        | Command::AwaitDeregistered
        | Command::AwaitRestart(_)
        | Command::Rest
        | Command::Forget => return None,
    })
}

/// Carries out the commands of one container.
pub(crate) struct Executor<S> {
    steps: Arc<S>,
    observer: Arc<dyn Observer>,
    entry: Arc<ContainerEntry>,
}

impl<S: Steps + TaskSteps> Executor<S> {
    pub(crate) fn new(steps: Arc<S>, observer: Arc<dyn Observer>, entry: Arc<ContainerEntry>) -> Self {
        Self { steps, observer, entry }
    }

    pub(crate) fn entry(&self) -> &Arc<ContainerEntry> {
        &self.entry
    }

    pub(crate) fn steps(&self) -> &S {
        &self.steps
    }

    /// Carries out a command within its deadline, and records a success in `lifecycle`. `task`: the container's task.
    /// `request`: the user's request that has caused the command.
    pub(crate) async fn carry_out(
        &self,
        command: Command,
        lifecycle: &mut Lifecycle,
        task: Option<&AssignedTask>,
        request: Option<Request>,
        options: RequestOptions,
    ) -> Result<()> {
        let readiness = lifecycle.facts.readiness;
        if command.is_idle() {
            self.wait(command, lifecycle, task).await?;
        } else {
            // Boxed, so that the supervisor of an idle container stays small.
            let work = Box::pin(self.change(command, lifecycle, task, request, options));
            // `EnsureImage` has a deadline for each part of the transfer. `Reserve` must wait until the other task has
            // released the volume, however long that takes.
            match describe(command).filter(|_| !matches!(command, Command::EnsureImage | Command::Reserve)) {
                Some(step) => timeout(STEP_TIMEOUT, work).await.unwrap_or_else(|_| {
                    Err(Error::Failed(format!("{step} took longer than {} s", STEP_TIMEOUT.as_secs())))
                })?,
                None => work.await?,
            }
        }
        lifecycle.completed(command);
        self.log_completed(command, &lifecycle.facts);
        if task.is_some() && lifecycle.facts.readiness != readiness {
            tracing::info!(readiness = ?lifecycle.facts.readiness, "the task's readiness has changed");
        }
        // The results of the check are discarded when the process exits.
        if lifecycle.facts.is_unhealthy()
            && lifecycle.facts.failed_probe.is_none()
            && let Some(health) = self.steps.health(&self.entry)
        {
            lifecycle.facts.failed_probe = health.borrow().log.iter().rfind(|probe| probe.exit_code != 0).cloned();
        }
        Ok(())
    }

    /// Logs the main steps of a container's life. The supervisor's span names the task or the container.
    fn log_completed(&self, command: Command, facts: &Facts) {
        match (command, facts.exit()) {
            (Command::EnsureImage, _) => tracing::info!(image.id = self.entry.record().image_id, "the image is here"),
            (Command::AwaitNetworks, _) => tracing::info!("the container's networks are connected"),
            (Command::StartContainer, _) => tracing::info!(pid = facts.process.pid, "the container has started"),
            (Command::ReportEnd(_), Some(Exit { code, oom_killed, error, .. })) => {
                tracing::info!(code, oom_killed, error, "the container has exited");
            }
            (Command::CloseSandbox | Command::CloseSandboxAndRemoveFiles, _) => {
                tracing::info!("the container's networks are disconnected");
            }
            (Command::RemoveContainer, _) => tracing::info!("the container is removed"),
            _ => {}
        }
    }

    async fn change(
        &self,
        command: Command,
        lifecycle: &mut Lifecycle,
        task: Option<&AssignedTask>,
        request: Option<Request>,
        options: RequestOptions,
    ) -> Result<()> {
        let (steps, entry) = (self.steps.as_ref(), &self.entry);
        match (command, task) {
            (Command::BeginRun, _) => steps.begin_run(entry, lifecycle.restarts_of_next_run())?,
            (Command::EnsureImage, Some(task)) => {
                steps.ensure_image(entry, task).await?;
                // The predecessor of a prepared task may stop before that one starts.
                if lifecycle.goal.desired == Desired::Ready {
                    lifecycle.facts.former_answers = steps.ask_siblings(task).await;
                }
            }
            (Command::Reserve, Some(task)) => task.reserve(steps).await,
            (Command::OpenSandbox, _) => {
                debug_assert!(
                    !entry.owner.is_task() || lifecycle.facts.reserved,
                    "a task reserves its volumes, ports and addresses before it uses them"
                );
                steps.open_sandbox(entry, task).await?;
            }
            (Command::AwaitNetworks, _) => steps.await_networks(entry).await?,
            (Command::CreateContainer, _) => {
                debug_assert!(
                    task.is_none() || lifecycle.facts.reserved,
                    "a task mounts volumes that it has not reserved"
                );
                steps.create(entry, task).await?;
                // A user's container has had this event since its registration.
                task.inspect(|_| self.emit(Action::Create));
            }
            (Command::RenewContainer, _) => {
                debug_assert!(lifecycle.goal.without_manager, "a node with a session lets the managers replace a task");
                debug_assert_eq!(lifecycle.facts.sandbox, Sandbox::Attached, "a task restarts in the same sandbox");
                tracing::info!("no manager is reachable; restarting the container");
                steps.renew(entry, task).await?;
            }
            (Command::StartContainer, _) => {
                lifecycle.started(steps.start(entry).await?);
                steps.emit_attachment_events(entry, true);
                self.emit(Action::Start);
                match task {
                    Some(task) => lifecycle.facts.readiness = self.readiness(&task.container).await,
                    None if request == Some(Request::Restart) => self.emit(Action::Restart),
                    None => {}
                }
            }
            (Command::StopContainer, _) => self.stop(lifecycle, task, options).await?,
            (Command::CloseSandbox, _) => steps.close_sandbox(entry, task).await?,
            (Command::CloseSandboxAndRemoveFiles, _) => {
                tokio::join!(steps.close_sandbox(entry, task), steps.remove_files(entry)).0?;
            }
            (Command::ReportEnd(after), _) => self.report_end(lifecycle, after, request).await,
            (Command::RemoveContainer, _) => {
                steps.remove(entry, !options.keeps_volumes).await?;
                self.emit(Action::Destroy);
            }
            (Command::EnsureImage | Command::Reserve, None)
            | (
                Command::AwaitReady
                | Command::AwaitExit
                | Command::AwaitDeregistered
                | Command::AwaitRestart(_)
                | Command::Rest
                | Command::Forget,
                _,
            ) => debug_assert!(false, "{command:?} changes nothing"),
        }
        Ok(())
    }

    async fn stop(
        &self,
        lifecycle: &mut Lifecycle,
        task: Option<&AssignedTask>,
        options: RequestOptions,
    ) -> Result<()> {
        debug_assert!(
            lifecycle.goal.desired >= Desired::Stopped
                || lifecycle.goal.stop_requested
                || lifecycle.facts.is_unhealthy(),
            "containers outlive the daemon: only their owner or their health check stops them: {lifecycle:?}"
        );
        // A stop that is repeated, also by the next daemon, sends no second signal.
        if !lifecycle.facts.stop_ordered || lifecycle.goal.stop_requested {
            let own = self.steps.stop_signal(&self.entry).await;
            options.signal.or(own).inspect(|&signal| self.emit(Action::Kill { signal }));
        }
        lifecycle.stopping();
        let own_grace =
            task.map_or_else(|| spec::grace(&self.entry.record()), |task| spec::grace(&task.container.container));
        let grace = options.grace.unwrap_or(own_grace);
        tracing::info!(?grace, unhealthy = lifecycle.facts.is_unhealthy(), "stopping the container");
        let exit = self.steps.stop(&self.entry, options.signal, grace).await?;
        if exit.signal == Some(SIGKILL) && !exit.oom_killed {
            // The process did not end within the grace period.
            self.emit(Action::Kill { signal: SIGKILL });
        }
        self.record_exit(lifecycle, task.map(|task| &*task.container), exit);
        Ok(())
    }

    fn record_exit(&self, lifecycle: &mut Lifecycle, task: Option<&TaskContainer>, exit: Exit) {
        let is_by_user = lifecycle.goal.stop_requested || self.entry.run_state.borrow().was_signalled;
        lifecycle.exited(match task {
            Some(task) if is_by_user => task.after_interruption(exit),
            _ => exit,
        });
    }

    /// Emits the events last, because clients stop or remove a container as soon as they receive them.
    async fn report_end(&self, lifecycle: &Lifecycle, after: AfterRun, request: Option<Request>) {
        self.steps.record_end(&self.entry, &lifecycle.facts, after).await;
        if let Some(Exit { code, oom_killed, .. }) = lifecycle.facts.exit() {
            oom_killed.then(|| self.emit(Action::Oom));
            self.emit(Action::Die { exit_code: *code });
            self.steps.emit_attachment_events(&self.entry, false);
        }
        let was_stopped = lifecycle.facts.stop_ordered || lifecycle.goal.stop_requested;
        if was_stopped && !matches!(request, Some(Request::Remove { .. })) {
            self.emit(Action::Stop);
        }
    }

    /// Waits until an idle container changes by itself.
    async fn wait(&self, command: Command, lifecycle: &mut Lifecycle, task: Option<&AssignedTask>) -> Result<()> {
        match command {
            Command::AwaitRestart(delay) => {
                sleep(delay).await;
                if task.is_none() {
                    Box::pin(self.steps.await_dependencies(&self.entry)).await;
                }
            }
            Command::Rest => std::future::pending().await,
            _ => tokio::select! {
                exit = self.steps.wait(&self.entry) => self.record_exit(lifecycle, task.map(|task| task.container.as_ref()), exit?),
                readiness = self.next_readiness(command, task, &mut lifecycle.facts) => {
                    lifecycle.facts.readiness = readiness;
                }
            },
        }
        Ok(())
    }

    /// Waits until the readiness of a running task changes. Never returns for a user's container.
    async fn next_readiness(&self, command: Command, task: Option<&AssignedTask>, facts: &mut Facts) -> Readiness {
        let Some(task) = task else { return std::future::pending().await };
        if command == Command::AwaitDeregistered {
            sleep(DEREGISTRATION_DELAY).await;
            return Readiness::Deregistered;
        }
        let is_probed = facts.readiness != Readiness::Ready;
        tokio::select! {
            () = self.await_unhealthy() => Readiness::Unhealthy,
            // Boxed, so that the supervisor of a ready task stays small.
            readiness = async { Box::pin(self.await_change(task, facts)).await }, if is_probed => readiness,
        }
    }

    async fn await_unhealthy(&self) {
        // The check ends with the process.
        if let Some(mut health) = self.steps.health(&self.entry)
            && health.wait_for(|health| health.status == HealthStatus::Unhealthy).await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }

    /// Probes a task until the result differs from its readiness. Its timeout continues across restarts of the daemon.
    async fn await_change(&self, task: &AssignedTask, facts: &mut Facts) -> Readiness {
        let running = skep_proto::time::duration(unix_ns(SystemTime::now()).saturating_sub(facts.process.started_ns));
        let (since, is_late) = (Instant::now(), facts.readiness != Readiness::Pending);
        let mut pauses = if is_late { LATE_PROBES } else { FIRST_PROBES }.build();
        let (container, age) = (task.container.as_ref(), || running + since.elapsed());
        let is_overdue = || is_late || container.ready_within.is_none_or(|limit| age() >= limit);
        loop {
            let mut pause = pauses.next().unwrap_or_default();
            let required = if is_overdue() { RequiredPorts::Any } else { RequiredPorts::All };
            let readiness =
                match (self.port_readiness(container, required).await, self.http_probe(container, facts.readiness)) {
                    (Readiness::Failing(_), _) => {
                        let other = self.steps.other_listener(&self.entry, container, facts.process.pid).await;
                        Readiness::Failing(FailedCheck::ClosedPorts(other))
                    }
                    (Readiness::Ready, Some(probe)) => {
                        let limit = age().clamp(ANSWER_TIMEOUT_MIN, ANSWER_TIMEOUT_MAX);
                        let answers = self.steps.ask(&self.entry, task, limit).await;
                        if answers.values().any(|answer| !answer.is_good()) {
                            facts.former_answers.extend(self.steps.ask_siblings(task).await);
                        }
                        pause = pause.max(HTTP_PROBE_INTERVAL);
                        Readiness::of_ports(&answers, &facts.former_answers, is_overdue(), probe.is_chosen)
                    }
                    (readiness, _) => readiness,
                };
            if readiness.supersedes(facts.readiness) {
                return readiness;
            }
            sleep(pause).await;
        }
    }

    /// The HTTP request that a task has to answer. A health check replaces it, unless the user has asked for both. One
    /// that has failed is repeated until it succeeds.
    fn http_probe<'a>(&self, task: &'a TaskContainer, last: Readiness) -> Option<&'a HttpProbe> {
        let probe = task.http_probe.as_ref().filter(|_| task.ready_within.is_some())?;
        let has_failed =
            matches!(last, Readiness::Failing(FailedCheck::Silence | FailedCheck::Error(_) | FailedCheck::OnlyTls));
        let is_required = !task.has_passed_probe && (probe.is_chosen || self.health().is_none());
        (has_failed || is_required).then_some(probe)
    }

    /// The readiness of a task, as far as it is known without a wait for its process.
    pub(crate) async fn readiness(&self, task: &TaskContainer) -> Readiness {
        match self.port_readiness(task, RequiredPorts::All).await {
            Readiness::Ready if self.http_probe(task, Readiness::Pending).is_some() => Readiness::Pending,
            readiness => readiness,
        }
    }

    /// Probes once whether the process of a task is healthy and accepts connections.
    async fn port_readiness(&self, task: &TaskContainer, required: RequiredPorts) -> Readiness {
        match self.health() {
            Some(HealthStatus::Starting) => Readiness::Pending,
            Some(HealthStatus::Unhealthy) => Readiness::Unhealthy,
            _ if task.ready_within.is_none() || self.steps.is_ready(&self.entry, task, required).await => {
                Readiness::Ready
            }
            _ if required == RequiredPorts::All => Readiness::Pending,
            _ => Readiness::Failing(FailedCheck::ClosedPorts(None)),
        }
    }

    /// Probes a ready task again after its service has got other ports or another protocol, which does not replace it.
    pub(crate) async fn probe_again(&self, task: &AssignedTask, before: &ClientAccess, facts: &mut Facts) {
        let (container, now) = (task.container.as_ref(), ClientAccess::of(&task.container));
        let was_probed = container.ready_within.is_some() && facts.readiness == Readiness::Ready;
        if !was_probed || container.desired != Desired::Running || facts.container != Container::Running {
            return;
        }
        if now.addresses != before.addresses && !self.steps.is_ready(&self.entry, container, RequiredPorts::Any).await {
            tracing::warn!("the task is not ready: its published ports changed, and none accepts connections");
            facts.readiness = Readiness::Failing(FailedCheck::ClosedPorts(None));
        } else if now.h2c != before.h2c {
            let answers = Box::pin(self.steps.ask(&self.entry, task, ANSWER_TIMEOUT_MAX)).await;
            if answers.values().any(|answer| *answer == Answer::Silence) {
                tracing::warn!("the task stopped responding after its HTTP/2 (h2c) setting changed");
                facts.former_answers.clear();
                facts.readiness = Readiness::Failing(FailedCheck::Silence);
            }
        }
    }

    fn health(&self) -> Option<HealthStatus> {
        self.steps.health(&self.entry).map(|health| health.borrow().status)
    }

    fn emit(&self, action: Action) {
        self.observer.event(Event::now(self.entry.record(), action));
    }
}
