//! The observed state of a container.

use std::time::Duration;

use crate::readiness::Readiness;
use crate::{Answers, Probe};

/// How a container's main process ended.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exit {
    /// Exit code; 128 + signal when a signal ended it.
    pub code: i32,
    /// The signal that ended the process.
    pub signal: Option<i32>,
    /// The kernel killed the process, or a child of it, when memory ran out.
    pub oom_killed: bool,
    /// The error, if the process did not exit normally.
    pub error: Option<String>,
    /// The time of the start in Unix nanoseconds; 0: unknown.
    pub started_ns: i64,
    /// The time of the exit in Unix nanoseconds; 0: unknown.
    pub at_ns: i64,
}

/// The main process of a container's current or last run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Process {
    /// Process id on the node; 0: unknown.
    pub pid: i32,
    /// Start time in Unix nanoseconds; 0: unknown.
    pub started_ns: i64,
}

/// The observed state of the container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Container {
    /// Not created yet, or removed.
    #[default]
    Absent,
    /// A user's container has a record, and perhaps the files of earlier runs, but no process for its next run.
    Registered,
    /// Created; its process waits to be started.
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

impl Sandbox {
    /// Whether the network namespace exists.
    pub fn is_open(self) -> bool {
        matches!(self, Sandbox::Open | Sandbox::Attached)
    }
}

/// Why a container could not be started.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Failure {
    /// What failed, on which object, what to do next.
    pub message: String,
    /// The container can never run on this node, for example because its image is missing or an option is invalid.
    pub rejected: bool,
    /// The cause ends by itself: no manager answers, or another container that this one needs is restarting.
    pub temporary: bool,
}

/// The restarts that the restart policy has caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Restarts {
    /// How often the container was restarted.
    pub count: u64,
    /// The delay before the pending or the last restart of a user's container.
    pub delay: Option<Duration>,
    /// Whether the delay before the pending restart has passed.
    pub is_due: bool,
}

/// The observed state of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Facts {
    /// A task has got its images while it waited to start.
    pub prepared: bool,
    /// The image of a task is on this node.
    pub image: bool,
    /// The exclusive resources of a task are reserved.
    pub reserved: bool,
    /// The network namespace.
    pub sandbox: Sandbox,
    /// The container in the runtime.
    pub container: Container,
    /// The main process.
    pub process: Process,
    /// Whether the process of a task accepts connections.
    pub readiness: Readiness,
    /// The last answers of the tasks that served before this one. They may have stopped since.
    pub former_answers: Answers,
    /// The last failed probe of a task that is unhealthy.
    pub failed_probe: Option<Probe>,
    /// The owner or a failed health check has caused the stop of the process. A user's stop of a task does not count,
    /// so that the managers replace the task.
    pub stop_ordered: bool,
    /// A run has ended, and clients have not been told yet.
    pub end_unreported: bool,
    /// Restarts by the restart policy.
    pub restarts: Restarts,
    /// The permanent failure of a command.
    pub failure: Option<Failure>,
}

impl Facts {
    /// Whether the node stops the process, or has stopped it, because its health check fails.
    pub fn is_unhealthy(&self) -> bool {
        matches!(self.readiness, Readiness::Unhealthy | Readiness::Deregistered)
    }

    /// How the process has ended; `None`: it runs, or has not run.
    pub fn exit(&self) -> Option<&Exit> {
        match &self.container {
            Container::Exited(exit) => Some(exit),
            Container::Absent | Container::Registered | Container::Created | Container::Running => None,
        }
    }
}
