//! The life cycle of containers on their node, as pure functions. The engine (`skep-engine`) asks them what comes next
//! and carries it out; nothing here touches a container, a network or a clock.
//!
//! The containers of users and of tasks have the same life cycle, and their [`Owner`] is one of its inputs:
//!
//! - [`Lifecycle`]: the next step from the owner's [`Goal`] and the observed [`Facts`];
//! - [`Policy::after_exit`]: whether a container starts again after its end, and when;
//! - [`found`]: what a container counts as when a daemon starts;
//! - [`answer`]: which requests (start, stop, pause, remove, …) a container accepts in its state;
//! - [`volume`]: whether a task may start on the data that its node has;
//! - [`Check`] and [`Health`]: when its health check runs, and what the results mean.
//!
//! Nodes also decide two leases among themselves: that of a volume ([`standby`]), and that of the [`floating`] IP.
#![forbid(unsafe_code)]

mod answer;
mod command;
mod exclusive;
mod facts;
pub mod floating;
mod goal;
mod health;
mod lifecycle;
pub mod moves;
mod readiness;
mod recovery;
mod request;
mod restart;
pub mod standby;
mod task;
pub mod volume;

pub use answer::{Answer, Answers};
pub use command::{AfterRun, Command};
pub use exclusive::{Exclusive, conflict};
pub use facts::{Container, Exit, Facts, Failure, Process, Restarts, Sandbox};
pub use goal::{Desired, Goal, Owner};
pub use health::{Check, Health, HealthStatus, Probe};
pub use lifecycle::{Lifecycle, RECONNECT_GRACE};
pub use readiness::{FailedCheck, Readiness};
pub use recovery::{Reboot, RecoveredState, ShimState, found};
pub use request::{Refusal, Request, RequestAction, answer};
pub use restart::{Condition, Delay, Policy, Run};

/// The state of a container, as users see it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Phase {
    /// Created, never started.
    #[default]
    Created,
    /// Its process runs.
    Running {
        /// Process id on the node.
        pid: i32,
        /// Unix nanoseconds.
        started_ns: i64,
    },
    /// Its process has ended, and starts again after a delay.
    Restarting,
    /// Its process has ended.
    Exited,
    /// It was removed.
    Removed,
}

impl Phase {
    /// Whether its process runs.
    pub fn is_running(self) -> bool {
        matches!(self, Phase::Running { .. })
    }

    /// Whether its process runs, or starts again by itself.
    pub fn is_active(self) -> bool {
        self.is_running() || self == Phase::Restarting
    }
}
