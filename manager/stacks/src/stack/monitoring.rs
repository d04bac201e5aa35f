//! Monitors a revision for five minutes after its deployment, because many faults need time or clients to show.
//!
//! ```text
//! deployed ──► monitored ── five minutes ──► good
//!                  └─ an incident that no outage explains ──► failed late
//! ```
//!
//! | [`Incident`] | in | counts from |
//! |---|---|---|
//! | a new task has [failed late](HealthState::FailedLate) | a monitored service | 5 s later, for a minute |
//! | verified tasks exit with 0 until that is a [crash loop](crash_loop) | a monitored service | the same |
//! | the kernel has killed a process of a new task for memory | a monitored service | at once |
//! | a route fails that worked before, with `on_late_failure: rollback` | any service of the stack | 15 s later |
//!
//! A service is *monitored* for five minutes after the deployment that changed it, also if other revisions follow. The
//! outage of another service explains an incident, until a minute after its end:
//!
//! | the other service | explains |
//! |---|---|
//! | is monitored too, and has no data | failing requests, if it failed after its deployment |
//! | is in the stack | any incident, if it was down at some time since the start |
//! | shares a network with a monitored service | the same, unless it was broken long before |
//!
//! The first row explains no crash, so that two services with the same bad image do not excuse each other. A service
//! that has finished its work, or that its stack file scales to 0, has no outage.

use std::sync::Arc;
use std::time::Duration;

use skep_domain::facts::{FailedRoute, failed_routes, has_memory_kill};
use skep_domain::verification::{MEMORY_KILL, is_available};
use skep_domain::{crash_loop, services};
use skep_proto::id::{NodeId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{HealthState, RequestFault, Service, Stack, StackDeployment, StackStep, Task, TaskState};
use skep_state::State;

use super::failure::DeploymentFailure;

/// How long a revision is monitored.
pub const MONITORING_PERIOD: Duration = Duration::from_mins(5);
/// How often a monitored revision is checked while the state does not change, because failures only count from a
/// certain age.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);
/// How old a failure has to be. Until then, the managers may learn of another cause.
const DELAY: Duration = Duration::from_secs(5);
/// For so long after its return, a service still explains the failures of others. Older crashes do not count.
const AFTERMATH: Duration = Duration::from_secs(60);

/// A service that a deployment has changed less than five minutes ago.
struct Monitored<'a> {
    service: Arc<Service>,
    deployment: &'a StackDeployment,
}

/// Something that counts against a revision, unless an outage explains it.
struct Incident<'a> {
    kind: IncidentKind,
    failure: DeploymentFailure,
    /// It has happened at this time or later.
    at: UnixTime,
    /// The deployment that gets the blame.
    deployment: &'a StackDeployment,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IncidentKind {
    Task,
    Requests,
}

/// The failure of a stack whose newest revision is monitored, and the number of the revision that has caused it. That
/// is an earlier one if the newest has followed within its five minutes, and has not changed the service again.
pub(super) fn failure(state: &State, stack: &Stack, now: UnixTime) -> Option<(DeploymentFailure, u64)> {
    let monitored: Vec<_> = stack.work().steps.iter().filter_map(|step| monitored(state, stack, step, now)).collect();
    let mut incidents: Vec<_> = monitored.iter().flat_map(|one| task_incidents(state, one, now)).collect();
    // A client can cause these, so by default they are only a condition.
    let newest = monitored.iter().map(|one| one.deployment).max_by_key(|deployment| deployment.number);
    if let Some(newest) = newest.filter(|deployment| deployment.undoes_late_failure) {
        incidents.extend(request_incidents(state, stack, newest, now));
    }
    for incident in incidents {
        if !state.services().any(|other| explains(state, stack, &monitored, other, &incident)) {
            return Some((incident.failure, incident.deployment.number));
        }
    }
    None
}

/// The service of a step, if it is monitored.
fn monitored<'a>(state: &State, stack: &'a Stack, step: &StackStep, now: UnixTime) -> Option<Monitored<'a>> {
    let service = state.service(ServiceId::new(&step.service_id))?;
    // A pipeline that repeats a failed revision must not turn it into a good one.
    let is_repeated = stack.deployment(service.stack_revision).is_some_and(|earlier| earlier.failed_late)
        && stack.work().steps.iter().all(|step| !step.is_changed);
    let deployment = if step.is_changed || is_repeated {
        stack.newest()?
    } else {
        stack.deployment(service.stack_revision).filter(|earlier| is_in_monitoring_period(earlier, now))?
    };
    let was_changed_by_user = service.spec_ns > deployment.ended_ns;
    if service.removing || service.is_job() || was_changed_by_user {
        return None;
    }
    Some(Monitored { service, deployment })
}

fn is_in_monitoring_period(deployment: &StackDeployment, now: UnixTime) -> bool {
    deployment.is_good() && deployment.undoes == 0 && now < deployment.ended_at() + MONITORING_PERIOD
}

/// The deployment has judged the tasks that failed before their verification.
fn task_incidents<'a>(state: &State, monitored: &Monitored<'a>, now: UnixTime) -> Vec<Incident<'a>> {
    let (service, deployment) = (&*monitored.service, monitored.deployment);
    let incident = |failure, at| Incident { kind: IncidentKind::Task, failure, at, deployment };
    let mut incidents = Vec::new();
    for task in state.tasks_of_service(service.id()).filter(|task| is_new(service, task, deployment.started_at())) {
        let ended_at = task.meta().updated_at();
        let is_due = (DELAY..AFTERMATH).contains(&now.since(ended_at));
        if let Some(error) = late_failure(task).filter(|_| is_due) {
            incidents.push(incident(DeploymentFailure::of_task(state, service, "failed", task, error), ended_at));
        }
    }
    incidents.extend(memory_kill(state, service, deployment.started_at()).map(|failure| incident(failure, now)));
    incidents
}

/// The error of a verified task whose end counts against its version.
fn late_failure(task: &Task) -> Option<&str> {
    match task.health() {
        HealthState::FailedLate if task.has_ended_by_itself() => Some(task.error()),
        // A server also exits with 0 if a user stops its container, so a single exit proves nothing.
        HealthState::Verified if crash_loop::failures_until(task) >= crash_loop::FAILURES => {
            (task.observed() == TaskState::Complete).then_some("it keeps exiting with code 0")
        }
        _ => None,
    }
}

/// A task from after `since` that runs on without one of its processes.
pub(super) fn memory_kill(state: &State, service: &Service, since: UnixTime) -> Option<DeploymentFailure> {
    let mut tasks = state.tasks_of_service(service.id());
    let task = tasks.find(|task| task.is_ready() && is_new(service, task, since) && has_memory_kill(state, task))?;
    Some(DeploymentFailure::of_task(state, service, "failed", task, MEMORY_KILL))
}

fn is_new(service: &Service, task: &Task, since: UnixTime) -> bool {
    task.spec_version == service.spec_version && task.meta().created_at() >= since
}

/// Any service of the stack counts, because an unchanged web server may pass its requests to a changed one.
fn request_incidents<'a>(
    state: &State,
    stack: &Stack,
    deployment: &'a StackDeployment,
    now: UnixTime,
) -> Vec<Incident<'a>> {
    let mut incidents = Vec::new();
    for route in failed_routes(state) {
        let Some(service) = state.service(route.service) else { continue };
        let is_checked = !service.removing && !service.skips_verification && is_in(stack, &service);
        if !is_checked || !is_new_failure(state, &service, &route, deployment.started_at(), now) {
            continue;
        }
        let cause = format!("{} at service {}", route.describe(), service.name());
        incidents.push(Incident {
            kind: IncidentKind::Requests,
            failure: DeploymentFailure { cause, service: service.name().to_owned(), task: None },
            at: route.failed_at.max(now - RequestFault::LIFETIME),
            deployment,
        });
    }
    incidents
}

/// Whether a route has failed for long enough, and did not before `since`.
fn is_new_failure(state: &State, service: &Service, route: &FailedRoute<'_>, since: UnixTime, now: UnixTime) -> bool {
    // Old tasks answer all clients during the canary phase, unless they had to stop first. And reports take a moment.
    let exposed_at = if has_data(service) { since } else { since + DELAY };
    let runs_task = |node: &NodeId| {
        state.tasks_of_service(service.id()).any(|task| task.is_ready() && task.node_id() == Some(node))
    };
    route.failed_at > exposed_at && now.since(route.failed_at) >= 3 * DELAY && route.is_credible(state, runs_task)
}

/// Whether an outage of `other` explains an incident.
fn explains(
    state: &State,
    stack: &Stack,
    monitored: &[Monitored<'_>],
    other: &Service,
    incident: &Incident<'_>,
) -> bool {
    if other.is_job() || other.name() == incident.failure.service {
        return false;
    }
    // A service with data has to stop for its update, so it is treated like one that the deployment has not changed.
    if let Some(changed) = monitored.iter().find(|one| one.service.id == other.id && !has_data(other)) {
        return incident.kind == IncidentKind::Requests
            && had_outage(state, other, changed.deployment.ended_at(), incident.at);
    }
    let started_at = incident.deployment.started_at();
    // On the network of a shared proxy, one forgotten service would otherwise excuse the failures of all stacks.
    let may_be_dependency = is_in(stack, other)
        || (monitored.iter().any(|one| share_network(&one.service, other))
            && !is_broken_since(state, other, started_at - AFTERMATH, incident.at));
    may_be_dependency && had_outage(state, other, started_at, incident.at)
}

fn active_tasks<'a>(state: &'a State, service: &'a Service) -> Vec<&'a Task> {
    let tasks = state.tasks_of_service(service.id()).map(Arc::as_ref);
    tasks.filter(|task| task.in_service() && !task.is_prepared()).collect()
}

fn works(state: &State, task: &Task) -> bool {
    is_available(state, task) && !task.has_failed_check()
}

/// Whether a service has tasks, and none of them has worked reliably since this time.
fn is_broken_since(state: &State, service: &Service, since: UnixTime, now: UnixTime) -> bool {
    let broke_at = |task: &Task| {
        if crash_loop::is_looping(task, now) {
            Some(task.history().first_failure_at())
        } else if let Some(node) = state.absent_node_of(task) {
            Some(node.status().since())
        } else {
            (!works(state, task)).then(|| task.health_since().max(task.meta().created_at()))
        }
    };
    let tasks = active_tasks(state, service);
    !tasks.is_empty() && tasks.into_iter().all(|task| broke_at(task).is_some_and(|at| at < since))
}

/// Whether a service has no task that works, or has come back after `since` and shortly before `at`.
fn had_outage(state: &State, service: &Service, since: UnixTime, at: UnixTime) -> bool {
    let tasks = active_tasks(state, service);
    if tasks.is_empty() {
        // It may have been scaled to 0 long ago.
        return !is_idle_by_design(state, service) && service.meta().updated_at() + AFTERMATH > since;
    }
    // A worker that exits by design would otherwise excuse every failure of its stack.
    if tasks.iter().any(|task| task.continues_work() && task.is_healthy()) {
        return false;
    }
    let working = tasks.into_iter().filter(|task| works(state, task));
    match working.map(Task::serving_since).min() {
        Some(back) => since < back && at < back + AFTERMATH,
        None => true,
    }
}

/// Whether a service has finished its work, or its stack file scales it to 0.
fn is_idle_by_design(state: &State, service: &Service) -> bool {
    if service.spec().replicas() == Some(0) {
        return service.stack_revision != 0 && service.deployed_revision == service.revision;
    }
    let last = state.tasks_of_service(service.id()).max_by_key(|task| task.meta().created_ns);
    last.is_some_and(|task| task.health() == HealthState::Completed)
}

fn is_in(stack: &Stack, service: &Service) -> bool {
    services::stack_of(service) == Some(&stack.id)
}

fn share_network(one: &Service, other: &Service) -> bool {
    let is_used_by_other = |target: &str| other.spec().task().networks.iter().any(|network| network.target == target);
    one.spec().task().networks.iter().any(|network| is_used_by_other(&network.target))
}

fn has_data(service: &Service) -> bool {
    service.spec().task().container().exclusive_mounts().next().is_some()
}
