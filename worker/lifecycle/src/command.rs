//! The commands that the life cycle gives to the supervisor of a container.

use std::time::Duration;

/// A command for the supervisor. All commands are idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Record that a new run of a user's container begins.
    BeginRun,
    /// Fetch the image of a task if this node lacks it.
    EnsureImage,
    /// Wait until no other task of this node uses the volumes, ports and addresses that this one needs for itself.
    Reserve,
    /// Create the network namespace.
    OpenSandbox,
    /// Wait until the networks are connected.
    AwaitNetworks,
    /// Create the container. A user's container keeps the files of its earlier runs.
    CreateContainer,
    /// Start its process.
    StartContainer,
    /// Wait until the process accepts connections, the readiness timeout expires, or it ends.
    AwaitReady,
    /// Wait until the process ends, or a task is unhealthy.
    AwaitExit,
    /// Wait a fixed time, so that the balancers can remove the task.
    AwaitDeregistered,
    /// Ask the process to stop; kill it after the grace period; wait until it has ended.
    StopContainer,
    /// Remove the network namespace.
    CloseSandbox,
    /// Remove the network namespace and the container's files at the same time, so that `docker run --rm` ends sooner.
    CloseSandboxAndRemoveFiles,
    /// Tell clients that the run has ended.
    ReportEnd(AfterRun),
    /// Wait for this delay before a restart. A user's container also waits for the managers and the other containers
    /// that it needs.
    AwaitRestart(Duration),
    /// Recreate the container of a task in the same sandbox, and keep its log.
    RenewContainer,
    /// Remove the container with its process, mounts, cgroup, files and record.
    RemoveContainer,
    /// Wait until the goal changes.
    Rest,
    /// The container is gone: end the supervision.
    Forget,
}

/// What follows the end of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterRun {
    /// The owner decides: the managers, or the user with the next request.
    Nothing,
    /// A new run that the user has requested.
    Start,
    /// A restart after this delay.
    Restart(Duration),
    /// The automatic removal.
    Removal,
}

impl Command {
    /// Whether the container has reached a stable state, in which it accepts the next request.
    pub fn is_idle(self) -> bool {
        matches!(
            self,
            Self::AwaitReady | Self::AwaitExit | Self::AwaitDeregistered | Self::AwaitRestart(_) | Self::Rest
        )
    }

    /// Whether a failure of the command means that the container could not be started. Other commands are repeated
    /// after a failure, so that no process, namespace or file remains.
    pub fn is_part_of_start(self) -> bool {
        match self {
            Self::BeginRun
            | Self::EnsureImage
            | Self::Reserve
            | Self::OpenSandbox
            | Self::AwaitNetworks
            | Self::CreateContainer
            | Self::RenewContainer
            | Self::StartContainer => true,
            Self::AwaitReady
            | Self::AwaitExit
            | Self::AwaitDeregistered
            | Self::StopContainer
            | Self::CloseSandbox
            | Self::CloseSandboxAndRemoveFiles
            | Self::ReportEnd(_)
            | Self::AwaitRestart(_)
            | Self::RemoveContainer
            | Self::Rest
            | Self::Forget => false,
        }
    }
}
