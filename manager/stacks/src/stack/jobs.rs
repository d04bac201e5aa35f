//! Keeps deployments and rollbacks from interrupting a job that runs: half of a migration can damage a database.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_domain::nodes::is_lost;
use skep_domain::services;
use skep_domain::services::jobs::runs_once;
use skep_domain::services::slots::is_live;
use skep_plan::orchestrate::unplaced::unplaced_tasks;
use skep_proto::id::StackId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, ServiceSpec, StackObjectKind, StackRevision, Task, TaskState};
use skep_state::State;

use super::apply::{self, Goal};
use super::batch::{StepBatch, Stop};
use super::content;

/// The job for whose run the change of a service waits. `started`: when the deployment began.
pub(super) fn before_change(
    state: &State,
    goal: Goal<'_>,
    wanted: &ServiceSpec,
    started: UnixTime,
) -> Option<Arc<Service>> {
    let name = &wanted.annotations().name;
    let displaced = goal.displaced(state, wanted).iter().find_map(|other| running(state, goal.stack, other.name()));
    if let Some(job) = displaced.or_else(|| former_jobs(state, goal, wanted).pop()) {
        return Some(job);
    }
    let present = content::service(state, name)?;
    // A migration also ends when its database restarts. Files often lack that dependency.
    let has_data = !present.is_job() && present.spec().task().container().exclusive_mounts().next().is_some();
    let needs_it = |job: &Service| has_data || dependencies(state, goal, job.name()).contains(name);
    let mut running = of_stack(state, goal.stack).filter_map(|job| running(state, goal.stack, job.name()));
    running.find(|job| job.id == present.id || job.spec_ns < started.as_ns() && needs_it(job))
}

/// The direct and indirect dependencies of a job, by the newest revision that has it.
fn dependencies(state: &State, goal: Goal<'_>, job: &str) -> BTreeSet<String> {
    let stack = state.stack(StackId::new(goal.stack)).unwrap_or_default();
    let stored = stack.deployments.iter().map(|deployment| content::of(state, deployment));
    let has_job = |revision: &StackRevision| {
        revision.services.iter().any(|service| service.name() == job && !service.is_leftover)
    };
    let revision = std::iter::once(goal.content.clone()).chain(stored).find(has_job).unwrap_or_default();
    // Each service of a revision comes after its dependencies.
    let mut found = BTreeSet::new();
    for service in revision.services.iter().rev() {
        if service.name() == job || found.contains(service.name()) {
            found.extend(service.depends_on.iter().map(|dependency| dependency.service.clone()));
        }
    }
    found
}

/// Describes the runs that began before a deployment, and have failed or lost their node. Their own deployment has
/// ended, and can't say so.
pub(super) fn failed_runs(state: &State, stack: &str, started: UnixTime) -> Vec<String> {
    let earlier = of_stack(state, stack).filter(|job| job.spec_ns < started.as_ns());
    let notes = earlier.filter_map(|job| {
        if let Some(task) = is_run_in_progress(state, job).then(|| unplaced_tasks(state, job).pop()).flatten() {
            return Some(format!(
                "the previous run of job {} is unfinished and can't be scheduled: {}",
                job.name(),
                task.error
            ));
        }
        let failed =
            state.failed_tasks(job.id()).find(|task| job.is_in_run(task) && task.meta().updated_at() > started)?;
        Some(format!("the previous run of job {} failed: {}", job.name(), failed.status().error))
    });
    notes.collect()
}

fn of_stack<'a>(state: &'a State, stack: &'a str) -> impl Iterator<Item = &'a Arc<Service>> {
    state.services().filter(move |service| runs_once(service.spec()) && services::stack_of(service) == Some(stack))
}

/// A job for whose run the removals wait.
pub(super) fn before_removals(state: &State, goal: Goal<'_>) -> Option<Arc<Service>> {
    let mut services = goal.removals.iter().filter(|object| object.kind() == StackObjectKind::Service);
    services.find_map(|service| running(state, goal.stack, &service.name))
}

/// The job with this name, if it runs. A run does not count if it has failed a deployment, for example by its timeout,
/// or if it would fail one because it has no node.
pub(super) fn running(state: &State, stack: &str, name: &str) -> Option<Arc<Service>> {
    let job = content::service(state, name).filter(|service| runs_once(service.spec()))?;
    let stack = state.stack(StackId::new(stack)).unwrap_or_default();
    let has_failed = stack
        .deployments
        .iter()
        .any(|deployment| deployment.failed_service == name && deployment.ended_ns >= job.spec_ns);
    (!has_failed && is_run_in_progress(state, &job) && unplaced_tasks(state, &job).is_empty()).then_some(job)
}

/// Whether the run of a job has begun, and has not ended.
fn is_run_in_progress(state: &State, job: &Service) -> bool {
    let tasks = || state.tasks_of_service(job.id()).filter(|task| job.is_in_run(task));
    // A task that has lost its node has left half of its work to a successor, which may not run yet.
    let has_begun =
        |task: &Task| task.node_id().is_some() && matches!(task.observed(), TaskState::Running | TaskState::Shutdown);
    tasks().any(|task| is_live(task)) && tasks().any(|task| has_begun(task))
}

/// Keeps the former jobs that are between two attempts from starting another one. They may never succeed.
pub(super) fn suspend_former(batch: &mut StepBatch, goal: Goal<'_>, wanted: &ServiceSpec) -> Result<(), Stop> {
    for job in former_jobs(&batch.state, goal, wanted) {
        let state = &batch.state;
        let is_working = running(state, goal.stack, job.name()).is_some()
            || state.tasks_of_service(job.id()).any(|task| task.occupies_node() && !is_lost(state, task));
        if !is_working && !job.is_yielding() {
            apply::put(batch, Service { yields_to: wanted.annotations().name.clone(), ..job.as_ref().clone() })?;
        }
    }
    Ok(())
}

/// For a job that the stack does not have yet: the jobs that the revision lacks, and that have not ended. That is
/// usually the same migration under its former name.
fn former_jobs(state: &State, goal: Goal<'_>, wanted: &ServiceSpec) -> Vec<Arc<Service>> {
    if goal.is_rollback || !runs_once(wanted) || content::service(state, &wanted.annotations().name).is_some() {
        return Vec::new();
    }
    let is_former = |job: &&Arc<Service>| {
        // A task that has just failed is in service until the planner has decided about the next one.
        let continues = |task: &Task| match task.observed().is_terminal() {
            true => task.in_service() && task.has_failed() && job.is_in_run(task) && !job.is_yielding(),
            false => !is_lost(state, task),
        };
        goal.spec_of(job.name()).is_none() && state.tasks_of_service(job.id()).any(|task| continues(task))
    };
    of_stack(state, goal.stack).filter(is_former).cloned().collect()
}
