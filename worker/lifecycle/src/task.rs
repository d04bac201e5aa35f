//! The state machine of a task's container: computes the next command and the reported state from the desired and the
//! observed state.
//!
//! The supervisor of a task calls [`next`], carries out the [`Command`], notes its outcome in [`TaskFacts`], and calls again. A
//! daemon that restarts collects the facts from what it finds, and goes on from there.

use std::time::Duration;

use skep_proto::v1::TaskState;

use crate::restart::{Policy, Run};

/// How long a node waits for a session with another manager before it restarts containers itself.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// The desired state of a task on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Desired {
    /// Made ready, but not started yet.
    Ready,
    /// Running.
    Running,
    /// Stopped; its logs stay.
    Stopped,
    /// Removed with all its data.
    Gone,
}

impl Desired {
    /// From the state that an assignment names; a task that is assigned no more is [`Desired::Gone`].
    pub fn from_state(state: TaskState) -> Self {
        match state {
            state if state < TaskState::Starting => Desired::Ready,
            TaskState::Starting | TaskState::Running => Desired::Running,
            TaskState::Remove => Desired::Gone,
            _ => Desired::Stopped,
        }
    }
}

/// How a container's main process ended.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exit {
    /// Exit code; 128 + signal when a signal ended it.
    pub code: i32,
    /// The kernel killed it, or a child of it, when memory ran out.
    pub oom_killed: bool,
    /// The error, if the process did not exit normally.
    pub error: Option<String>,
    /// The time of the exit in Unix nanoseconds; 0: unknown.
    pub at_ns: i64,
}

/// The observed state of the container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Container {
    /// Not made yet, or removed.
    #[default]
    Absent,
    /// Made, its process waits to be started.
    Created,
    /// Its process runs.
    Running,
    /// Its process has ended.
    Exited(Exit),
}

/// The observed state of the sandbox (network namespace).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Sandbox {
    /// Not open yet.
    #[default]
    Absent,
    /// Open, not on all of its networks yet.
    Open,
    /// On all of its networks.
    Attached,
    /// Closed again: the addresses are free.
    Closed,
}

/// Whether a running process accepts connections on the ports that its service publishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Readiness {
    /// It does not accept connections yet, so the balancers send it none.
    #[default]
    Pending,
    /// It accepts connections, or its service does not require that.
    Ready,
    /// It did not accept connections in time. It receives traffic anyway.
    TimedOut,
    /// The health check failed, and the balancers must remove the task.
    Unhealthy,
    /// The health check failed, and the balancers have had time to remove the task. It can be stopped.
    Drained,
}

/// Why a task can't go on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// What failed, on which object, what to do next.
    pub message: String,
    /// The task was never fit to run here (image missing, bad options), as opposed to having failed.
    pub rejected: bool,
}

/// The observed state of a task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TaskFacts {
    /// The image and its layers are on this node.
    pub image: bool,
    /// The task's exclusive resources are reserved.
    pub reserved: bool,
    /// The task's network namespace.
    pub sandbox: Sandbox,
    /// The task's container.
    pub container: Container,
    /// Whether the task's process accepts connections.
    pub readiness: Readiness,
    /// The process was asked to stop, by this daemon or an earlier one.
    pub stop_sent: bool,
    /// Whether the node has no session with a manager.
    pub without_manager: bool,
    /// The restart policy of the specification.
    pub policy: Policy,
    /// Whether the delay before the restart has passed.
    pub restart_delay_passed: bool,
    /// How often the container was started again.
    pub restarts: u64,
    /// The permanent failure of a command.
    pub failure: Option<Failure>,
}

impl TaskFacts {
    /// Records that the container was recreated after its exit.
    pub fn renewed(&mut self) {
        self.container = Container::Created;
        self.readiness = Readiness::Pending;
        (self.restart_delay_passed, self.stop_sent) = (false, false);
        self.restarts += 1;
    }

    /// The node stops the process, or has, because its health check fails.
    pub fn is_unhealthy(&self) -> bool {
        matches!(self.readiness, Readiness::Unhealthy | Readiness::Drained)
    }

    /// Records the exit of the process.
    pub fn exited(&mut self, exit: Exit) {
        self.container = Container::Exited(exit);
        self.restart_delay_passed = false;
    }
}

/// A command for the supervisor. All commands are idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Make sure that the image is here.
    EnsureImage,
    /// Wait until no other task of this node uses the volumes, ports and addresses that this one needs for itself.
    Reserve,
    /// Make the network namespace.
    OpenSandbox,
    /// Wait until the networks are connected.
    AwaitNetworks,
    /// Make the container.
    CreateContainer,
    /// Start its process.
    StartContainer,
    /// Wait until the process accepts connections, the readiness timeout expires, or it ends.
    AwaitReady,
    /// Wait until the process ends, it is unhealthy, or the desired state changes.
    AwaitExit,
    /// Wait until the balancers have forgotten the task.
    AwaitDrained,
    /// Wait for this delay before a restart, or until a manager is there to decide.
    AwaitRestart(Duration),
    /// Recreate the container after its exit, and keep its log.
    RenewContainer,
    /// Ask the process to stop; kill it after the grace period; wait until it has ended.
    StopContainer,
    /// Remove the network namespace.
    CloseSandbox,
    /// Remove the container with everything that it left: process, mounts, cgroup, files.
    RemoveContainer,
    /// Wait until the desired state changes.
    Rest,
    /// The task is gone: forget it.
    Forget,
}

/// The result of [`next`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Next {
    /// The state to report.
    pub state: TaskState,
    /// What to do.
    pub command: Command,
}

/// The next thing to do for a task, and the state to report meanwhile.
///
/// A terminal state is reported only once the sandbox is closed: the managers may give its addresses away from then on.
///
/// Managers replace a task that has ended. While the node has no session with a manager, it applies the restart policy
/// itself: it creates the container again in the same sandbox. The task keeps its id and is reported as running, because
/// the end was never reported.
pub fn next(desired: Desired, facts: &TaskFacts) -> Next {
    let next = next_step(desired, facts);
    if facts.restarts > 0 && next.state < TaskState::Running {
        return Next { state: TaskState::Running, ..next };
    }
    next
}

/// Like [`next`], but after a restart the state can be lower than RUNNING.
fn next_step(desired: Desired, facts: &TaskFacts) -> Next {
    let say = |state, command| Next { state, command };
    if desired == Desired::Gone {
        return Next { state: TaskState::Remove, command: dismantle(facts) };
    }
    match &facts.container {
        Container::Exited(exit) => match (restart_here(desired, facts, exit), facts.sandbox) {
            (Some(_), _) if facts.restart_delay_passed => say(TaskState::Running, Command::RenewContainer),
            (Some(delay), _) => say(TaskState::Running, Command::AwaitRestart(delay)),
            (None, Sandbox::Open | Sandbox::Attached) => say(TaskState::Running, Command::CloseSandbox),
            (None, Sandbox::Absent | Sandbox::Closed) => say(ended(facts, exit), Command::Rest),
        },
        Container::Running if desired == Desired::Stopped => say(TaskState::Running, Command::StopContainer),
        Container::Running => say(
            TaskState::Running,
            match facts.readiness {
                Readiness::Pending => Command::AwaitReady,
                Readiness::Ready | Readiness::TimedOut => Command::AwaitExit,
                Readiness::Unhealthy => Command::AwaitDrained,
                Readiness::Drained => Command::StopContainer,
            },
        ),
        Container::Created | Container::Absent if desired == Desired::Stopped || facts.failure.is_some() => {
            give_up(facts)
        }
        Container::Created if desired == Desired::Ready => say(TaskState::Ready, Command::Rest),
        Container::Created => say(TaskState::Starting, Command::StartContainer),
        Container::Absent => say(TaskState::Preparing, prepare(facts)),
    }
}

/// The delay after which the node itself starts an ended container again; `None`: it does not.
fn restart_here(desired: Desired, facts: &TaskFacts, exit: &Exit) -> Option<Duration> {
    let is_intact = facts.sandbox == Sandbox::Attached && facts.failure.is_none();
    // A container that is stopped because it is unhealthy has ended by itself.
    let was_stopped = facts.stop_sent && !facts.is_unhealthy();
    let run = Run { code: exit.code, was_stopped, restarts: facts.restarts, ..Run::default() };
    let delay =
        facts.policy.after_exit(&run).filter(|_| desired == Desired::Running && facts.without_manager && is_intact)?;
    // Long enough for a session with another manager to open first.
    Some(delay.max(RECONNECT_GRACE))
}

/// The next step towards a container.
fn prepare(facts: &TaskFacts) -> Command {
    match facts.sandbox {
        _ if !facts.image => Command::EnsureImage,
        _ if !facts.reserved => Command::Reserve,
        Sandbox::Absent | Sandbox::Closed => Command::OpenSandbox,
        Sandbox::Open => Command::AwaitNetworks,
        Sandbox::Attached => Command::CreateContainer,
    }
}

/// The next step of a task that never ran and never will.
///
/// After a restart of the daemon, it is unknown how far the task had come. States never go back, so STARTING is reported
/// until the cleanup is complete.
fn give_up(facts: &TaskFacts) -> Next {
    let command = match (&facts.container, facts.sandbox) {
        (Container::Created, _) => Command::RemoveContainer,
        (_, Sandbox::Open | Sandbox::Attached) => Command::CloseSandbox,
        _ => Command::Rest,
    };
    let state = match (&facts.failure, command) {
        (_, Command::RemoveContainer | Command::CloseSandbox) => TaskState::Starting,
        (Some(failure), _) if failure.rejected => TaskState::Rejected,
        (Some(_), _) => TaskState::Failed,
        (None, _) => TaskState::Shutdown,
    };
    Next { state, command }
}

/// The next step of the removal of a task.
fn dismantle(facts: &TaskFacts) -> Command {
    match (&facts.container, facts.sandbox) {
        (Container::Running, _) => Command::StopContainer,
        (Container::Created | Container::Exited(_), _) => Command::RemoveContainer,
        (Container::Absent, Sandbox::Open | Sandbox::Attached) => Command::CloseSandbox,
        (Container::Absent, Sandbox::Absent | Sandbox::Closed) => Command::Forget,
    }
}

/// The terminal state of a task whose process has ended.
fn ended(facts: &TaskFacts, exit: &Exit) -> TaskState {
    match exit.code {
        _ if facts.is_unhealthy() => TaskState::Failed,
        _ if facts.stop_sent => TaskState::Shutdown,
        0 => TaskState::Complete,
        _ => TaskState::Failed,
    }
}

#[cfg(test)]
mod tests;
