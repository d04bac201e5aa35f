//! Jobs: services whose tasks run until they succeed.

use crate::v1::service_spec::Mode;
use crate::v1::{JobRun, JobRunState, JobRuns, Service, ServiceSpec, Task};

impl ServiceSpec {
    /// Whether the tasks of the service run until they succeed, and not again until the specification of the tasks
    /// changes.
    pub fn is_job(&self) -> bool {
        matches!(self.mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)))
    }

    /// Whether the service has one task on each node.
    pub fn is_global(&self) -> bool {
        matches!(self.mode, Some(Mode::Global(_) | Mode::GlobalJob(_)))
    }
}

impl Service {
    /// See [`ServiceSpec::is_job`].
    pub fn is_job(&self) -> bool {
        self.spec().is_job()
    }

    /// Whether the service gets no tasks, because a deployment gives its data to another one.
    pub fn is_yielding(&self) -> bool {
        !self.yields_to.is_empty()
    }

    /// See [`ServiceSpec::is_global`].
    pub fn is_global(&self) -> bool {
        self.spec().is_global()
    }

    /// Whether a task of this job belongs to its current run, and to the number of tasks that are wanted now.
    pub fn is_in_run(&self, task: &Task) -> bool {
        if let Some(runs) = &self.runs {
            return task.run == runs.number;
        }
        let wanted = match self.spec().mode {
            Some(Mode::ReplicatedJob(job)) => job.total_completions,
            _ => u64::MAX,
        };
        task.spec_version == self.spec_version && task.slot <= wanted
    }
}

impl JobRuns {
    /// The runs that have started and not ended, the newest first.
    pub fn running(&self) -> impl Iterator<Item = &JobRun> {
        self.runs.iter().filter(|run| run.state() == JobRunState::Running)
    }
}
