//! The state machine of every container. The container's supervisor calls [`Lifecycle::next`], carries out the
//! [`Command`], records the result with [`Lifecycle::completed`] or [`Lifecycle::failed`], and calls again.

use std::time::Duration;

use crate::{
    AfterRun, Command, Container, Desired, Exit, Facts, Failure, Goal, Owner, Process, Readiness, Request, Restarts,
    Run, Sandbox,
};

/// How long a node waits for a session with another manager before it restarts the containers of tasks itself.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// The first and the longest delay before a restart is tried again after a temporary failure.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// The life cycle of one container.
///
/// ```
/// use skep_lifecycle::{Command, Lifecycle, Request};
/// let mut container = Lifecycle::of_new_user_container();
/// container.request(Request::Start);
/// let mut commands = Vec::new();
/// while container.next() != Command::StartContainer {
///     commands.push(container.next());
///     container.completed(container.next());
/// }
/// assert_eq!(commands, [Command::BeginRun, Command::OpenSandbox, Command::AwaitNetworks, Command::CreateContainer]);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lifecycle {
    /// What the owner wants.
    pub goal: Goal,
    /// What exists.
    pub facts: Facts,
}

/// Decisions.
impl Lifecycle {
    /// A container that a user has created and not started yet.
    pub fn of_new_user_container() -> Self {
        let facts = Facts { container: Container::Registered, ..Facts::default() };
        Self { goal: Goal::new(Owner::User, Desired::Stopped), facts }
    }

    /// The next command.
    pub fn next(&self) -> Command {
        let Self { goal, facts } = self;
        match &facts.container {
            Container::Running => self.while_running(),
            _ if facts.end_unreported => self.end_run(),
            _ if goal.desired == Desired::Gone => self.remove(),
            _ if goal.start_requested => Command::BeginRun,
            Container::Exited(exit) => self.after_exit(exit),
            _ if self.retries_restart() && facts.restarts.is_due => Command::BeginRun,
            _ if self.retries_restart() => Command::AwaitRestart(facts.restarts.delay.unwrap_or(RETRY_MIN)),
            _ if goal.desired == Desired::Stopped || facts.failure.is_some() => self.give_up(),
            Container::Created if goal.desired == Desired::Ready => Command::Rest,
            Container::Created => Command::StartContainer,
            Container::Absent | Container::Registered => self.prepare(),
        }
    }

    fn is_task(&self) -> bool {
        self.goal.owner.is_task()
    }

    /// Whether a restart by the restart policy has failed for a temporary reason. If a user's request fails, the user
    /// gets the error.
    fn retries_restart(&self) -> bool {
        let Self { goal, facts } = self;
        let is_temporary = facts.failure.as_ref().is_some_and(|failure| failure.temporary);
        is_temporary && !self.is_task() && goal.desired == Desired::Running && facts.restarts.count > 0
    }

    /// A user's container has its image since its creation, and allocates its ports and addresses with its sandbox.
    fn prepare(&self) -> Command {
        match self.facts.sandbox {
            _ if self.goal.desired == Desired::Ready && self.facts.prepared => Command::Rest,
            _ if self.is_task() && !self.facts.image => Command::EnsureImage,
            _ if self.is_task() && !self.facts.reserved => Command::Reserve,
            Sandbox::Absent | Sandbox::Closed => Command::OpenSandbox,
            Sandbox::Open => Command::AwaitNetworks,
            Sandbox::Attached => Command::CreateContainer,
        }
    }

    fn while_running(&self) -> Command {
        match self.facts.readiness {
            _ if self.goal.desired >= Desired::Stopped || self.goal.stop_requested => Command::StopContainer,
            // No balancer sends traffic to a user's container, and its health has no consequences.
            _ if !self.is_task() => Command::AwaitExit,
            Readiness::Pending => Command::AwaitReady,
            Readiness::Ready | Readiness::Failing(_) => Command::AwaitExit,
            Readiness::Unhealthy => Command::AwaitDeregistered,
            Readiness::Deregistered => Command::StopContainer,
        }
    }

    /// A user's container first releases its ports and addresses, because clients reuse them as soon as they learn of
    /// the end. A task keeps its sandbox for now, because the node may restart it there.
    fn end_run(&self) -> Command {
        if self.is_task() {
            return Command::ReportEnd(AfterRun::Nothing);
        }
        let restart = if self.retries_restart() {
            Some((self.facts.restarts.delay.unwrap_or_default() * 2).clamp(RETRY_MIN, RETRY_MAX))
        } else {
            self.facts.exit().and_then(|exit| self.policy_delay(exit))
        };
        let after = match restart {
            _ if self.goal.start_requested => AfterRun::Start,
            Some(delay) => AfterRun::Restart(delay),
            None if self.goal.auto_remove => AfterRun::Removal,
            None => AfterRun::Nothing,
        };
        match (self.facts.sandbox.is_open(), after) {
            (true, AfterRun::Removal) if self.facts.failure.is_none() => Command::CloseSandboxAndRemoveFiles,
            (true, _) => Command::CloseSandbox,
            (false, _) => Command::ReportEnd(after),
        }
    }

    fn after_exit(&self, exit: &Exit) -> Command {
        let Self { goal, facts } = self;
        let (delay, restart) = match goal.owner {
            // `end_run` has decided, and has kept the desired state for a restart.
            Owner::User => (
                (goal.desired == Desired::Running).then(|| facts.restarts.delay.unwrap_or_default()),
                Command::BeginRun,
            ),
            // Managers replace a task that has ended. Without them, the node restarts it in the same sandbox.
            Owner::Task(_) => {
                let may_restart = goal.without_manager && facts.sandbox == Sandbox::Attached;
                let delay = self.policy_delay(exit).filter(|_| may_restart);
                (delay.map(|delay| delay.max(RECONNECT_GRACE)), Command::RenewContainer)
            }
        };
        match delay {
            Some(_) if facts.restarts.is_due => restart,
            Some(delay) => Command::AwaitRestart(delay),
            None if facts.sandbox.is_open() => Command::CloseSandbox,
            None => Command::Rest,
        }
    }

    /// The delay after which the restart policy starts the container again; `None`: it does not.
    fn policy_delay(&self, exit: &Exit) -> Option<Duration> {
        let Self { goal, facts } = self;
        let run = Run {
            code: exit.code,
            // The restart policy also applies after a stop for a failed health check.
            was_stopped: goal.desired != Desired::Running || (facts.stop_ordered && !facts.is_unhealthy()),
            lasted: skep_proto::time::duration(exit.at_ns.saturating_sub(facts.process.started_ns)),
            delay: facts.restarts.delay,
            restarts: facts.restarts.count,
        };
        goal.policy.after_exit(&run).filter(|_| facts.failure.is_none())
    }

    /// Cleans up after a start that has failed or is no longer wanted. A user's container keeps its files.
    fn give_up(&self) -> Command {
        match self.facts.container {
            Container::Created if self.is_task() => Command::RemoveContainer,
            _ if self.facts.sandbox.is_open() => Command::CloseSandbox,
            _ => Command::Rest,
        }
    }

    fn remove(&self) -> Command {
        match self.facts.container {
            Container::Absent if self.facts.sandbox.is_open() => Command::CloseSandbox,
            Container::Absent => Command::Forget,
            _ => Command::RemoveContainer,
        }
    }
}

/// Transitions.
impl Lifecycle {
    /// Accepts a request that [`crate::answer`] has allowed. A request can only stop the process of a task: the
    /// managers decide what follows.
    pub fn request(&mut self, request: Request) {
        let goal = &mut self.goal;
        let (stop, start, desired) = match request {
            Request::Start => (false, true, goal.desired),
            Request::Stop | Request::Kill => (true, false, Desired::Stopped),
            Request::Restart => (true, true, Desired::Stopped),
            Request::Remove { .. } => (true, false, Desired::Gone),
            Request::Pause
            | Request::Unpause
            | Request::Attach
            | Request::Exec
            | Request::Change
            | Request::Reconfigure => return,
        };
        goal.stop_requested = stop && (self.facts.container == Container::Running || self.facts.end_unreported);
        if goal.owner == Owner::User {
            (goal.start_requested, goal.desired) = (start, desired);
        }
    }

    /// Records that a command has succeeded. The caller records its result first, with [`Self::started`],
    /// [`Self::exited`] or [`Facts::readiness`].
    pub fn completed(&mut self, command: Command) {
        let facts = &mut self.facts;
        match command {
            Command::BeginRun => self.begin_run(),
            // The command is repeated at the release, because a user may remove the image by force until then.
            Command::EnsureImage if self.goal.desired == Desired::Ready => facts.prepared = true,
            Command::EnsureImage => facts.image = true,
            Command::Reserve => facts.reserved = true,
            Command::OpenSandbox => facts.sandbox = Sandbox::Open,
            Command::AwaitNetworks => facts.sandbox = Sandbox::Attached,
            Command::CreateContainer => facts.container = Container::Created,
            Command::CloseSandbox | Command::CloseSandboxAndRemoveFiles => facts.sandbox = Sandbox::Closed,
            Command::ReportEnd(after) => self.end_reported(after),
            Command::AwaitRestart(_) => facts.restarts.is_due = true,
            Command::RenewContainer => {
                (facts.container, facts.readiness, facts.stop_ordered) =
                    (Container::Created, Readiness::Pending, false);
                facts.failed_probe = None;
                facts.restarts = Restarts { count: facts.restarts.count + 1, ..Restarts::default() };
            }
            Command::RemoveContainer => facts.container = Container::Absent,
            Command::StartContainer
            | Command::AwaitReady
            | Command::AwaitExit
            | Command::AwaitDeregistered
            | Command::StopContainer
            | Command::Rest
            | Command::Forget => {}
        }
    }

    /// The value of [`Restarts::count`] for the run that begins. A user's request resets it.
    pub fn restarts_of_next_run(&self) -> u64 {
        if self.goal.start_requested { 0 } else { self.facts.restarts.count + u64::from(!self.retries_restart()) }
    }

    fn begin_run(&mut self) {
        debug_assert!(!self.is_task() && !self.facts.sandbox.is_open(), "{self:?}");
        let delay = self.facts.restarts.delay.filter(|_| !self.goal.start_requested);
        let restarts = Restarts { count: self.restarts_of_next_run(), delay, is_due: false };
        self.facts = Facts { container: Container::Registered, restarts, ..Facts::default() };
        (self.goal.desired, self.goal.start_requested) = (Desired::Running, false);
    }

    fn end_reported(&mut self, after: AfterRun) {
        if std::mem::take(&mut self.goal.stop_requested) {
            // The managers may have ordered the stop too, while the user's request was carried out.
            self.stopping();
        }
        let Self { goal, facts } = self;
        facts.end_unreported = false;
        match after {
            AfterRun::Restart(delay) => facts.restarts.delay = Some(delay),
            AfterRun::Removal => goal.desired = Desired::Gone,
            AfterRun::Nothing if goal.owner == Owner::User => goal.desired = goal.desired.max(Desired::Stopped),
            AfterRun::Nothing | AfterRun::Start => {}
        }
    }

    /// Records that the process runs.
    pub fn started(&mut self, process: Process) {
        (self.facts.container, self.facts.process) = (Container::Running, process);
    }

    /// Records the reason of a stop that begins: see [`Facts::stop_ordered`].
    pub fn stopping(&mut self) {
        self.facts.stop_ordered |= self.goal.desired >= Desired::Stopped || self.facts.is_unhealthy();
    }

    /// Records the exit of the process.
    pub fn exited(&mut self, exit: Exit) {
        self.facts.container = Container::Exited(exit);
        (self.facts.end_unreported, self.facts.restarts.is_due) = (true, false);
    }

    /// Records that a command has failed. After a failed start, a task ends, and a user's container waits for the next
    /// request. A failed stop or removal cancels the user's request. In all other cases, [`Self::next`] gives the same
    /// command again.
    pub fn failed(&mut self, command: Command, failure: Failure) {
        if command.is_part_of_start() {
            // The sandbox or the container may exist partly, so they must be cleaned up.
            if matches!(command, Command::BeginRun | Command::OpenSandbox | Command::CreateContainer) {
                self.completed(command);
            }
            self.facts.failure = Some(failure);
            // The managers learn of a task's failure from its state.
            self.facts.end_unreported = !self.is_task();
        } else if matches!(command, Command::StopContainer | Command::RemoveContainer) {
            (self.goal.start_requested, self.goal.stop_requested) = (false, false);
            if !self.is_task() {
                let runs = self.facts.container == Container::Running;
                self.goal.desired = if runs { Desired::Running } else { Desired::Stopped };
            }
        }
    }
}

#[cfg(test)]
mod tests;
