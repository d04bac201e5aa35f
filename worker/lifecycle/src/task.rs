//! The state of a task that its node reports to the managers.

use skep_proto::v1::TaskState;

use crate::{Command, Container, Desired, Lifecycle};

impl Lifecycle {
    /// The state of the container's task. States never go back.
    ///
    /// A terminal state is reported only once the sandbox is closed, because the managers may then give its addresses
    /// away. A task that the node restarts without a manager stays RUNNING, because its end was never reported.
    pub fn task_state(&self) -> TaskState {
        let Self { goal, facts } = self;
        let is_at_rest = self.next() == Command::Rest;
        let gives_up = goal.desired == Desired::Stopped || facts.failure.is_some();
        let state = match (&facts.container, &facts.failure) {
            _ if goal.desired == Desired::Gone => TaskState::Remove,
            (Container::Exited(exit), _) if is_at_rest => match exit.code {
                _ if facts.is_unhealthy() => TaskState::Failed,
                _ if facts.stop_ordered => TaskState::Shutdown,
                0 => TaskState::Complete,
                _ => TaskState::Failed,
            },
            (Container::Running | Container::Exited(_), _) => TaskState::Running,
            // After a restart of the daemon, it is unknown how far the task had come.
            _ if gives_up && !is_at_rest => TaskState::Starting,
            (_, Some(failure)) if failure.rejected => TaskState::Rejected,
            (_, Some(_)) => TaskState::Failed,
            (_, None) if gives_up => TaskState::Shutdown,
            (Container::Created, None) if is_at_rest => TaskState::Ready,
            (Container::Created, None) => TaskState::Starting,
            // Also after its release: from STARTING on, a later daemon takes a task without a container for lost.
            (Container::Absent | Container::Registered, None) if facts.prepared => TaskState::Ready,
            (Container::Absent | Container::Registered, None) => TaskState::Preparing,
        };
        if facts.restarts.count > 0 { state.max(TaskState::Running) } else { state }
    }
}
