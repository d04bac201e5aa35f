//! What the owner of a container wants.

use skep_proto::id::OwnedTaskId;
use skep_proto::v1::TaskState;

use crate::Policy;

/// Who decides when a container runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owner {
    /// A user; the engine follows the container's restart policy.
    User,
    /// The task with this id. The managers decide, or the node while it has no session with a manager.
    Task(OwnedTaskId),
}

impl Owner {
    /// Whether the container belongs to a task.
    pub fn is_task(&self) -> bool {
        matches!(self, Owner::Task(_))
    }
}

/// The desired state of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Desired {
    /// Prepared: a task gets its images and nothing else. Its predecessor may still use its addresses, ports and
    /// volumes.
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

/// The inputs of a container's life cycle that come from its owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Goal {
    /// The user or task that owns the container.
    pub owner: Owner,
    /// For a task, the managers set it, and it only moves forward. For a user's container, requests and exits change
    /// it.
    pub desired: Desired,
    /// The restart policy.
    pub policy: Policy,
    /// Whether a user's container is removed after its last run.
    pub auto_remove: bool,
    /// Whether the node has no session with a manager. It then applies the restart policy of a task itself.
    pub without_manager: bool,
    /// A user has requested a new run, which has not begun yet.
    pub start_requested: bool,
    /// A user has requested that the current run ends.
    pub stop_requested: bool,
}

impl Goal {
    /// A goal without a restart policy and without requests.
    pub fn new(owner: Owner, desired: Desired) -> Self {
        Self {
            owner,
            desired,
            policy: Policy::default(),
            auto_remove: false,
            without_manager: false,
            start_requested: false,
            stop_requested: false,
        }
    }
}
