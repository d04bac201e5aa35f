//! The life cycle of containers on their node, as pure functions. The engine (`skep-engine`) asks them what comes next and
//! carries it out; nothing here touches a container, a network or a clock.
//!
//! Containers of users and of tasks have different owners, and most decisions are the same for both:
//!
//! - [`Policy::after_exit`]: whether a container starts again after its end, and when;
//! - [`found`]: what a container counts as when a daemon starts;
//! - [`answer`]: which requests (start, stop, pause, remove, …) a container accepts in its state;
//! - [`Check`] and [`Health`]: when its health check runs, and what the results mean.
//!
//! One thing differs. A user's request is carried out at once, and its answer says why it failed. A task is brought to the
//! state that managers want, step by step, for as long as that takes: [`next`] names the step.
#![forbid(unsafe_code)]

mod exclusive;
mod health;
mod recovery;
mod request;
mod restart;
mod task;

pub use exclusive::{Exclusive, conflict};
pub use health::{Check, Health, HealthStatus, Probe};
pub use recovery::{RecoveredState, ShimState, found};
pub use request::{Refusal, Request, RequestAction, answer};
pub use restart::{Condition, Delay, Policy, Run};
pub use task::{
    Command, Container, Desired, Exit, Failure, Next, RECONNECT_GRACE, Readiness, Sandbox, TaskFacts, next,
};

/// Who decides when a container runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owner {
    /// A user; the engine follows the container's restart policy.
    User,
    /// The task with this id. The managers decide, or the node while it has no session with a manager.
    Task(String),
}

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
