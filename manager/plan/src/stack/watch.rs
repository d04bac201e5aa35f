//! Watches a revision for some minutes after its deployment, because many faults need time or visitors to show.
//!
//! A failure counts against the revision unless something else explains it: a user who kills a task, a node that fails,
//! or a service nearby that the revision has not changed and that does not work, such as its database.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::id::{NodeId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, Stack, StackStep, Task};
use skep_state::State;

use super::content;
use super::verdict::{DeploymentFailure, describe};
use crate::facts::{are_credible, failed_requests, has_memory_kill};
use crate::proof::{MEMORY_KILL, is_available};

/// How long a revision is watched.
pub(crate) const WATCH_TIME: Duration = Duration::from_mins(5);
/// How old a failure has to be. Until then, the managers may learn of another cause.
const DELAY: Duration = Duration::from_secs(5);
/// For so long after its return, a service still explains the failures of others. Older crashes do not count.
const AFTERMATH: Duration = Duration::from_secs(60);
/// The exit codes after `SIGKILL` and `SIGTERM`.
const KILLED: [i32; 2] = [137, 143];

/// The failure of the newest revision of a stack.
pub(super) fn failure(state: &State, stack: &Stack, now: UnixTime) -> Option<DeploymentFailure> {
    let (deployment, mut changed) = (stack.newest()?, changed_services(state, &stack.work().steps));
    // A user has given it other tasks since.
    changed.retain(|service| service.spec_ns <= deployment.ended_ns);
    let since = deployment.started_at();
    let found = changed
        .iter()
        .find_map(|service| crash(state, service, since, now).or_else(|| memory_kill(state, service, since)));
    let found = found.or_else(|| failing_requests(state, &stack.id, since, now).filter(|_| !changed.is_empty()))?;
    let is_near = |other: &Service| {
        let networks = &other.spec().task().networks;
        let mut own = changed.iter().flat_map(|service| &service.spec().task().networks);
        content::stack_of(other) == Some(&stack.id) || own.any(|own| networks.iter().any(|it| it.target == own.target))
    };
    let mut others = state.services().filter(|other| !other.is_job() && changed.iter().all(|it| it.id != other.id));
    (!others.any(|other| other.name() != found.service && is_near(other) && is_disturbed(state, other, since, now)))
        .then_some(found)
}

/// The services, without jobs, whose failure fails a deployment.
pub(super) fn changed_services(state: &State, steps: &[StackStep]) -> Vec<Arc<Service>> {
    let changed =
        steps.iter().filter(|step| step.is_changed).filter_map(|step| state.service(ServiceId::new(&step.service_id)));
    changed.filter(|service| !service.removing && !service.is_job()).collect()
}

fn is_new(service: &Service, task: &Task, since: UnixTime) -> bool {
    task.spec_version == service.spec_version && task.meta().created_at() >= since
}

fn of_task(state: &State, service: &Service, task: &Task, error: &str) -> DeploymentFailure {
    let (name, error) = (service.name(), error.trim_start_matches("task: "));
    let cause = format!("service {name} has failed: {}: {error}", describe(state, service, task));
    DeploymentFailure { cause, service: name.to_owned(), task: Some(task.id().to_owned()) }
}

/// A task that has failed after its proof. The deployment has judged the others.
fn crash(state: &State, service: &Service, since: UnixTime, now: UnixTime) -> Option<DeploymentFailure> {
    let task = state.failed_tasks(service.id()).find(|task| {
        let status = task.status();
        let is_killed = status.container.as_ref().is_some_and(|it| KILLED.contains(&it.exit_code) && !it.oom_killed);
        let is_own_fault = task.proven && task.deregistered_version == 0 && (!is_killed || task.was_unhealthy);
        is_own_fault
            && is_new(service, task, since)
            && (DELAY..AFTERMATH).contains(&now.since(task.meta().updated_at()))
    })?;
    Some(of_task(state, service, task, task.error()))
}

/// A task from after `since` that runs on without one of its processes.
pub(super) fn memory_kill(state: &State, service: &Service, since: UnixTime) -> Option<DeploymentFailure> {
    let mut tasks = state.tasks_of_service(service.id());
    let task = tasks.find(|task| task.is_ready() && is_new(service, task, since) && has_memory_kill(state, task))?;
    Some(of_task(state, service, task, MEMORY_KILL))
}

/// Any service of the stack counts, because an unchanged web server may pass its requests to a changed one.
fn failing_requests(state: &State, stack: &str, since: UnixTime, now: UnixTime) -> Option<DeploymentFailure> {
    let mut own = state.routed_services().filter(|it| !it.removing && content::stack_of(it) == Some(stack));
    own.find_map(|service| {
        let of_service =
            failed_requests(state).filter(|it| it.fault.service_id == service.id && it.fault.task_id.is_empty());
        let reports: Vec<_> = of_service.filter(|it| now.since(it.since) >= 2 * DELAY).collect();
        let runs_task =
            |node: &NodeId| state.tasks_of_service(service.id()).any(|it| it.is_ready() && it.node_id() == Some(node));
        let is_new = reports.iter().all(|report| report.since > since);
        let first = reports.first().filter(|_| is_new && are_credible(state, &reports, runs_task))?;
        let cause = format!("most requests of service {} fail {}", service.name(), first.outcome());
        Some(DeploymentFailure { cause, service: service.name().to_owned(), task: None })
    })
}

/// Whether a service does not work, or has not worked a moment ago. `since`: the start of the deployment.
fn is_disturbed(state: &State, service: &Service, since: UnixTime, now: UnixTime) -> bool {
    let mut tasks = state.tasks_of_service(service.id()).filter(|task| task.in_service() && !task.is_held()).peekable();
    let has_returned =
        |task: &Task| task.serving_since() > since && now.since(task.serving_since()) < AFTERMATH + DELAY;
    match tasks.peek() {
        None => service.meta().updated_at() + AFTERMATH > since,
        Some(_) => tasks.any(|task| !is_available(state, task) || task.is_flawed() || has_returned(task)),
    }
}
