//! Keeps deployments and rollbacks from interrupting a job that runs: half of a migration can damage a database.

use std::sync::Arc;

use skep_proto::id::StackId;
use skep_proto::v1::{Service, ServiceSpec, StackObjectKind, Task, TaskState};
use skep_state::State;

use super::apply::{Goal, runs_once};
use super::content;
use crate::nodes::is_lost;

/// The job for whose run the step of a service waits. `is_changed`: the deployment changes the service.
pub(super) fn before_step(
    state: &State,
    goal: Goal<'_>,
    wanted: &ServiceSpec,
    is_changed: bool,
) -> Option<Arc<Service>> {
    let own = running(state, goal.stack, &wanted.annotations().name).filter(|_| is_changed);
    own.or_else(|| former_job(state, goal, wanted))
}

/// A job for whose run the removals wait.
pub(super) fn before_removals(state: &State, goal: Goal<'_>) -> Option<Arc<Service>> {
    let mut services = goal.removals.iter().filter(|object| object.kind() == StackObjectKind::Service);
    services.find_map(|service| running(state, goal.stack, &service.name))
}

/// The job with this name, if it runs. A run that has failed a deployment, for example by its timeout, does not count.
pub(super) fn running(state: &State, stack: &str, name: &str) -> Option<Arc<Service>> {
    let job = content::service(state, name).filter(|service| runs_once(service.spec()))?;
    let stack = state.stack(StackId::new(stack)).unwrap_or_default();
    let has_failed = stack.deployments.iter().any(|it| it.failed_service == name && it.ended_ns >= job.spec_ns);
    let runs = |task: &Arc<Task>| task.in_service() && task.observed() == TaskState::Running && !is_lost(state, task);
    let is_running = !has_failed && state.tasks_of_service(job.id()).any(runs);
    is_running.then_some(job)
}

/// For a job that the stack does not have yet: a job that the revision lacks, and that still runs. It is usually the same migration
/// under its former name.
fn former_job(state: &State, goal: Goal<'_>, wanted: &ServiceSpec) -> Option<Arc<Service>> {
    if goal.is_rollback || !runs_once(wanted) || content::service(state, &wanted.annotations().name).is_some() {
        return None;
    }
    let is_former = |job: &&Arc<Service>| {
        content::stack_of(job) == Some(goal.stack)
            && runs_once(job.spec())
            && goal.spec_of(job.name()).is_none()
            && state.tasks_of_service(job.id()).any(|task| task.occupies_node() && !is_lost(state, task))
    };
    state.services().find(is_former).cloned()
}
