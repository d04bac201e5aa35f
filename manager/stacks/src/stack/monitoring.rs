//! Monitors a revision for some minutes after its deployment, because many faults need time or clients to show.
//!
//! A failure counts against the revision unless something else explains it: a user who kills a task, a node that fails,
//! or the outage of a service nearby, such as its database.

use std::sync::Arc;
use std::time::Duration;

use skep_domain::facts::{are_credible, failed_requests, has_memory_kill};
use skep_domain::services;
use skep_domain::verification::{MEMORY_KILL, is_available};
use skep_proto::id::{NodeId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, Stack, StackDeployment, StackStep, Task};
use skep_state::State;

use super::verdict::{DeploymentFailure, with_error};

/// How long a revision is monitored.
pub const MONITORING_PERIOD: Duration = Duration::from_mins(5);
/// How often a monitored revision is checked while the state does not change, because failures only count from a
/// certain age.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);
/// How old a failure has to be. Until then, the managers may learn of another cause.
const DELAY: Duration = Duration::from_secs(5);
/// For so long after its return, a service still explains the failures of others. Older crashes do not count.
const AFTERMATH: Duration = Duration::from_secs(60);
/// A router ends its report if no request has failed for this time.
const REPORT_LIFETIME: Duration = Duration::from_mins(3);
/// The exit codes after `SIGKILL` and `SIGTERM`.
const KILLED: [i32; 2] = [137, 143];

/// A failure, and a time at which it has surely happened, or later.
type Incident = (DeploymentFailure, UnixTime);

/// The failure of a stack whose newest revision is monitored, and the number of the revision that has caused it. That
/// is an earlier one if the newest has followed within its five minutes, and has not changed the service again.
pub(super) fn failure(state: &State, stack: &Stack, now: UnixTime) -> Option<(DeploymentFailure, u64)> {
    let monitored = monitored_services(state, stack, now);
    let is_unexplained = |(failure, at): &Incident, revision: &StackDeployment| {
        let networks = || monitored.iter().flat_map(|(service, _)| &service.spec().task().networks);
        let is_near = |other: &Service| {
            let shares_network =
                |target| other.spec().task().networks.iter().any(|attachment| attachment.target == target);
            services::stack_of(other) == Some(&stack.id) || networks().any(|own| shares_network(own.target.as_str()))
        };
        let explains = |other: &Service| match monitored.iter().find(|(service, _)| service.id == other.id) {
            // It has not stopped for its update. Two services with the same bad image must not excuse each other.
            Some((_, by)) if !has_data(other) => {
                failure.task.is_none() && had_outage(state, other, UnixTime::from_ns(by.ended_ns), *at)
            }
            _ => is_near(other) && had_outage(state, other, revision.started_at(), *at),
        };
        !state.services().any(|other| !other.is_job() && other.name() != failure.service && explains(other))
    };
    let of_tasks = monitored.iter().find_map(|(service, revision)| {
        let killed = memory_kill(state, service, revision.started_at()).map(|failure| (failure, now));
        let mut incidents = crashes(state, service, revision.started_at(), now).chain(killed);
        incidents.find(|incident| is_unexplained(incident, revision)).map(|(failure, _)| (failure, revision.number))
    });
    of_tasks.or_else(|| {
        let revision = monitored.iter().map(|(_, revision)| *revision).max_by_key(|revision| revision.number)?;
        // Any service of the stack counts, because an unchanged web server may pass its requests to a changed one.
        let own = state
            .routed_services()
            .filter(|service| !service.removing && services::stack_of(service) == Some(&stack.id));
        let mut incidents = own.filter_map(|service| failing_requests(state, service, revision.started_at(), now));
        incidents.find(|incident| is_unexplained(incident, revision)).map(|(failure, _)| (failure, revision.number))
    })
}

/// The services that a deployment has changed less than five minutes ago, each with that deployment.
fn monitored_services<'a>(state: &State, stack: &'a Stack, now: UnixTime) -> Vec<(Arc<Service>, &'a StackDeployment)> {
    let monitored = |step: &StackStep| {
        let service =
            state.service(ServiceId::new(&step.service_id)).filter(|service| !service.removing && !service.is_job())?;
        let is_recent = |deployment: &&StackDeployment| {
            deployment.is_good()
                && deployment.undoes == 0
                && now < UnixTime::from_ns(deployment.ended_ns) + MONITORING_PERIOD
        };
        let revision =
            if step.is_changed { stack.newest() } else { stack.deployment(service.stack_revision).filter(is_recent) }?;
        // Otherwise a user has given it other tasks since.
        (service.spec_ns <= revision.ended_ns).then_some((service, revision))
    };
    stack.work().steps.iter().filter_map(monitored).collect()
}

fn has_data(service: &Service) -> bool {
    service.spec().task().container().exclusive_mounts().next().is_some()
}

fn is_new(service: &Service, task: &Task, since: UnixTime) -> bool {
    task.spec_version == service.spec_version && task.meta().created_at() >= since
}

fn of_task(state: &State, service: &Service, task: &Task, error: &str) -> DeploymentFailure {
    let name = service.name();
    let cause = format!("service {name} failed: {}", with_error(state, service, task, error));
    DeploymentFailure { cause, service: name.to_owned(), task: Some(task.id().to_owned()) }
}

/// The tasks that have failed after they were verified. The deployment has judged the others.
fn crashes(state: &State, service: &Service, since: UnixTime, now: UnixTime) -> impl Iterator<Item = Incident> {
    let tasks = state.failed_tasks(service.id()).filter(move |task| {
        let container = task.status().container.as_ref();
        let is_killed = container.is_some_and(|status| KILLED.contains(&status.exit_code) && !status.oom_killed);
        let is_own_fault = task.verified && task.deregistered_version == 0 && (!is_killed || task.was_unhealthy);
        is_own_fault
            && is_new(service, task, since)
            && (DELAY..AFTERMATH).contains(&now.since(task.meta().updated_at()))
    });
    tasks.map(move |task| (of_task(state, service, task, task.error()), task.meta().updated_at()))
}

/// A task from after `since` that runs on without one of its processes.
pub(super) fn memory_kill(state: &State, service: &Service, since: UnixTime) -> Option<DeploymentFailure> {
    let mut tasks = state.tasks_of_service(service.id());
    let task = tasks.find(|task| task.is_ready() && is_new(service, task, since) && has_memory_kill(state, task))?;
    Some(of_task(state, service, task, MEMORY_KILL))
}

/// Finds that most requests of a service fail, and did not before `since`.
fn failing_requests(state: &State, service: &Service, since: UnixTime, now: UnixTime) -> Option<Incident> {
    let reports = failed_requests(state)
        .filter(|report| report.fault.service_id == service.id && report.fault.task_id.is_empty());
    // Old tasks answer all clients during the canary phase, unless they had to stop first. And reports take a moment.
    let exposed = if has_data(service) { since } else { since + DELAY };
    let (new, old): (Vec<_>, Vec<_>) =
        reports.filter(|report| now.since(report.since) >= 2 * DELAY).partition(|report| report.began() > exposed);
    let runs_task = |node: &NodeId| {
        state.tasks_of_service(service.id()).any(|task| task.is_ready() && task.node_id() == Some(node))
    };
    let is_new = are_credible(state, &new, runs_task) && !are_credible(state, &old, runs_task);
    let first = new.iter().min_by_key(|report| report.since).filter(|_| is_new)?;
    let cause = format!("{} to service {} {}", first.requests(), service.name(), first.outcome());
    let failure = DeploymentFailure { cause, service: service.name().to_owned(), task: None };
    Some((failure, first.since.max(now - REPORT_LIFETIME)))
}

/// Whether a service has no task that works, or had none shortly before `at`. `since`: the start of the deployment.
fn had_outage(state: &State, service: &Service, since: UnixTime, at: UnixTime) -> bool {
    let mut tasks =
        state.tasks_of_service(service.id()).filter(|task| task.in_service() && !task.is_prepared()).peekable();
    if tasks.peek().is_none() {
        return service.meta().updated_at() + AFTERMATH > since;
    }
    let working = tasks.filter(|task| is_available(state, task) && !task.has_failed_check());
    working.map(|task| task.serving_since()).min().is_none_or(|back| back > since && at < back + AFTERMATH)
}
