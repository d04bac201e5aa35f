//! The order of task states.

use crate::v1::{FailedCheck, FailureReason, HealthState, ReplacementCause, Task, TaskNetwork, TaskState, Wait};

impl TaskState {
    /// Whether the task has ended.
    pub fn is_terminal(self) -> bool {
        self >= TaskState::Complete
    }

    /// The name of the state in the Engine API and in tables.
    pub fn word(self) -> &'static str {
        match self {
            TaskState::New => "new",
            TaskState::Pending => "pending",
            TaskState::Assigned => "assigned",
            TaskState::Accepted => "accepted",
            TaskState::Preparing => "preparing",
            TaskState::Ready => "ready",
            TaskState::Starting => "starting",
            TaskState::Running => "running",
            TaskState::Complete => "complete",
            TaskState::Shutdown => "shutdown",
            TaskState::Failed => "failed",
            TaskState::Rejected => "rejected",
            TaskState::Remove => "remove",
            TaskState::Orphaned => "orphaned",
        }
    }
}

impl HealthState {
    /// Whether the task has shown that its specification works. A later end does not change that.
    pub fn is_verified(self) -> bool {
        matches!(self, Self::Verified | Self::Completed | Self::Restarting | Self::FailedLate)
    }

    /// Whether the task has failed before it was verified.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::ImageUnavailable | Self::ChecksFailed | Self::Exited)
    }
}

impl Task {
    /// The state that the worker last reported, or that the manager set before there was a worker.
    pub fn observed(&self) -> TaskState {
        self.status().state()
    }

    /// Whether the task counts as running in the progress and in the list of services: its process runs, and is ready.
    pub fn counts_as_running(&self) -> bool {
        self.observed() == TaskState::Running && !self.status().unready
    }

    /// Whether the managers have tried to give the task its addresses and a node, and have failed.
    pub fn is_blocked(&self) -> bool {
        self.wait() != Wait::None
    }

    /// Whether the task is a successor that may not start yet. Its node only gets the image.
    pub fn is_prepared(&self) -> bool {
        self.desired_state() == TaskState::Ready
    }

    /// Whether the node of the task has reported that it has the task's images.
    pub fn has_images(&self) -> bool {
        self.observed() >= TaskState::Ready
    }

    /// Whether the task waits for an address that its predecessor owns.
    pub fn inherits_address(&self) -> bool {
        self.networks.iter().any(|network| network.inherited)
    }

    /// The networks of the task once it owns the addresses that it inherits.
    pub fn networks_after_release(&self) -> Vec<TaskNetwork> {
        self.networks.iter().map(|network| TaskNetwork { inherited: false, ..network.clone() }).collect()
    }

    /// Whether the task is assigned to a node and may still run there.
    pub fn occupies_node(&self) -> bool {
        !self.node_id.is_empty() && self.observed() >= TaskState::Assigned && !self.observed().is_terminal()
    }

    /// Whether the task's program failed. A task that was lost with its node does not count: that is no reason to slow
    /// a service down, to avoid a node or to stop an update.
    pub fn has_failed(&self) -> bool {
        let failed = matches!(self.observed(), TaskState::Failed | TaskState::Rejected);
        failed && !self.status().lost
    }

    /// Whether the task has ended without an order of the managers. Only then does the restart policy apply.
    pub fn has_ended_by_itself(&self) -> bool {
        self.observed().is_terminal() && self.deregistered_version == 0
    }

    /// Whether the task is prepared, and its node has not got the images yet.
    pub fn awaits_images(&self) -> bool {
        self.is_prepared() && self.occupies_node() && !self.has_images()
    }

    /// Whether the task should serve requests: it was neither told to stop nor removed from the balancers.
    pub fn in_service(&self) -> bool {
        self.desired_state() <= TaskState::Running && self.deregistered_version == 0
    }

    /// Whether the task may receive new connections.
    pub fn is_ready(&self) -> bool {
        self.in_service() && self.counts_as_running()
    }

    /// See [`HealthState::is_verified`].
    pub fn is_verified(&self) -> bool {
        self.health().is_verified()
    }

    /// Whether the task is compared with one that has worked: its predecessor, or one in another slot.
    pub fn must_pass_checks(&self) -> bool {
        self.replaces().must_pass_checks || self.is_canary
    }

    /// Whether the task does its work now. One that [must pass its checks](Self::must_pass_checks) does not while it
    /// fails one.
    pub fn serves(&self) -> bool {
        self.is_ready() && (self.is_verified() || !self.must_pass_checks() || !self.has_failed_check())
    }

    /// Whether the task is the next run of a program that exits by design, and nothing keeps it from starting.
    pub fn is_between_runs(&self) -> bool {
        self.health() == HealthState::Restarting && self.in_service() && !self.is_blocked()
    }

    /// Whether the task is the restart of one that has ended by itself after its verification.
    pub fn restarts_verified_task(&self) -> bool {
        self.history.is_some() && self.replaces().cause() == ReplacementCause::Restart && self.replaces().worked
    }

    /// Whether that task has exited with 0.
    pub fn continues_work(&self) -> bool {
        self.restarts_verified_task() && self.replaces().may_complete && self.history().failures == 0
    }

    /// Whether nothing is left to wait for: the task is verified, and is ready or between two runs.
    pub fn is_healthy(&self) -> bool {
        (self.is_verified() && self.is_ready()) || self.is_between_runs()
    }

    /// What the node of a running task says against it: its probes fail after the readiness timeout, or it is paused.
    pub fn reported_failed_check(&self) -> FailedCheck {
        self.status().failed_check()
    }

    /// Why a running task can't be verified, unless that reason has ended.
    pub fn active_failure_reason(&self) -> Option<&FailureReason> {
        self.failure_reason
            .as_deref()
            .filter(|failure_reason| !failure_reason.has_ended && self.observed() == TaskState::Running)
    }

    /// Whether the task runs, and something shows that it does not do its work.
    pub fn has_failed_check(&self) -> bool {
        self.reported_failed_check() != FailedCheck::None || self.active_failure_reason().is_some()
    }

    /// What is wrong with the task, for people. Empty: nothing is.
    pub fn error(&self) -> &str {
        self.active_failure_reason().map_or(&self.status().error, |failure_reason| &failure_reason.error)
    }
}

impl crate::v1::TaskStatus {
    /// The check that a running task fails. Nodes send it as the error of a task that is not unhealthy.
    pub fn failed_check(&self) -> FailedCheck {
        let has_failed_check = self.state() == TaskState::Running && !self.unhealthy && !self.error.is_empty();
        if has_failed_check { FailedCheck::of_status(self.http_status) } else { FailedCheck::None }
    }
}

impl FailedCheck {
    /// The failed check of a task that answers requests with this status of HTTP; 0: it gives no answer. A server
    /// answers 502 to 504 while the application behind it starts.
    pub fn of_status(status: u32) -> Self {
        if matches!(status, 0 | 502..=504) { Self::Unresponsive } else { Self::Errors }
    }
}
