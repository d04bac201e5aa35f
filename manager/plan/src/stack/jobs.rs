//! Keeps deployments and rollbacks from interrupting a job that runs: half of a migration can damage a database.

use std::sync::Arc;

use skep_proto::id::StackId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, ServiceSpec, StackObjectKind, TaskState};
use skep_state::State;

use super::apply::{Goal, runs_once};
use super::content;
use crate::nodes::is_lost;

/// The job for whose run the change of a service waits. `started`: when the deployment began.
pub(super) fn before_change(
    state: &State,
    goal: Goal<'_>,
    wanted: &ServiceSpec,
    started: UnixTime,
) -> Option<Arc<Service>> {
    let name = &wanted.annotations().name;
    let Some(present) = content::service(state, name) else { return former_job(state, goal, wanted) };
    // A migration also ends when its database restarts. Files often lack that dependency.
    let has_data = !present.is_job() && present.spec().task().container().exclusive_mounts().next().is_some();
    let needs_it = |job: &Service| {
        let listed = goal.content.services.iter().filter(|service| service.name() == job.name());
        has_data || listed.flat_map(|job| &job.depends_on).any(|dependency| dependency.service == *name)
    };
    let members = state.services().filter(|service| service.is_job() && content::stack_of(service) == Some(goal.stack));
    let mut affected = members.filter(|job| job.id == present.id || job.spec_ns < started.as_ns() && needs_it(job));
    affected.find_map(|job| running(state, goal.stack, job.name()))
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
    let tasks = || state.tasks_of_service(job.id()).filter(|task| job.is_in_run(task));
    // The task that runs may be on a node that is cut off, while its successor waits.
    let is_running = !has_failed
        && tasks().any(|task| task.in_service() && !task.observed().is_terminal())
        && tasks().any(|task| task.observed() == TaskState::Running);
    is_running.then_some(job)
}

/// For a job that the stack does not have yet: a job that the revision lacks, and that still runs. It is usually the same migration
/// under its former name.
fn former_job(state: &State, goal: Goal<'_>, wanted: &ServiceSpec) -> Option<Arc<Service>> {
    if goal.is_rollback || !runs_once(wanted) {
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
