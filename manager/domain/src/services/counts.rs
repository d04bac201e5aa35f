//! Counts the tasks of a service for lists and reports.

use std::collections::BTreeSet;

use skep_proto::v1::{Service, TaskState, service_spec};
use skep_state::State;

use crate::verification::is_available;

/// The numbers of tasks that lists show for a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TaskCounts {
    /// Tasks that run and should run.
    pub running: u64,
    /// Tasks that should run now.
    pub desired: u64,
    /// Tasks that have ended successfully.
    pub completed: u64,
}

/// Counts the tasks of a service; of a job, those of its current run.
pub fn count_tasks(state: &State, service: &Service) -> TaskCounts {
    let mut counts = TaskCounts::default();
    if service.is_job() {
        for task in state.tasks_of_service(service.id()).filter(|task| !task.job || service.is_in_run(task)) {
            counts.running += u64::from(is_available(state, task));
            counts.completed += u64::from(task.observed() == TaskState::Complete);
            counts.desired += u64::from(task.in_service());
        }
    } else {
        // A task that can't move, such as one of a global service, stays in service while its node is down.
        let totals = state.task_totals(service.id());
        counts = TaskCounts { running: totals.ready, desired: totals.in_service, completed: totals.completed };
        if service.is_global() && totals.in_service > totals.ready {
            // A task and its successor count once.
            let tasks = state.tasks_of_service(service.id()).filter(|task| task.in_service());
            counts.desired = tasks.map(|task| &task.node_id).collect::<BTreeSet<_>>().len() as u64;
        }
    }
    match service.spec().mode {
        Some(service_spec::Mode::Replicated(replicated)) => counts.desired = replicated.replicas,
        _ if service.has_run => counts.desired = 0,
        // Between two runs, no task should run.
        Some(service_spec::Mode::ReplicatedJob(_))
            if service.runs.is_some() && service.runs().running().next().is_none() =>
        {
            counts.desired = 0;
        }
        Some(service_spec::Mode::ReplicatedJob(job)) => counts.desired = job.max_concurrent,
        _ => {}
    }
    counts
}
