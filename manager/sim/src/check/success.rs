//! Each reported success is true in the world.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use skep_domain::rollout::Rollout;
use skep_proto::v1::{DeploymentResult, Service, StackAction, StackDeployment, Task, UpdateState};

use super::history::Disturbances;
use super::view::{has_healthy_program, is_scheduled, tolerates_failures};
use super::{CheckResults, ClusterView, Exemption, Violation};
use crate::world::{End, TaskProcess};

/// The monitor time of 5 s, less the time by which a heartbeat can overtake the report of an end.
const MIN_SERVICE: Duration = Duration::from_secs(3);

/// The successes that were checked. Each has to be true when it is first reported.
#[derive(Default)]
pub(super) struct Success {
    /// By the id and revision of the service.
    services: BTreeSet<(String, u64)>,
    /// By the id of the service, and the time of the completion.
    updates: BTreeSet<(String, i64)>,
    /// By the time of the start.
    deployments: BTreeSet<i64>,
}

impl Success {
    pub(super) fn check(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        for service in view.services().filter(|service| !is_scheduled(service)) {
            let key = (service.id.clone(), service.revision);
            if !self.services.contains(&key) && is_reported_as_converged(service, view) {
                self.services.insert(key);
                findings
                    .check(Violation::FalseConvergence)
                    .exempt_for(exemption(service, history, view))
                    .require(has_worked(service, view), service.name());
            }
            let update = service.update_status();
            if update.state() == UpdateState::Completed
                && self.updates.insert((service.id.clone(), update.completed_ns))
            {
                let broken = broken_process_of_update(service, view);
                findings
                    .check(Violation::FalseCompletion)
                    .exempt_for(exemption(service, history, view))
                    .require(broken.is_none(), format_args!("{} can't work", broken.iter().format("")));
            }
        }
        for deployment in view.state.stacks().filter_map(|stack| stack.deployments.first()) {
            let is_success = deployment.result() == DeploymentResult::Deployed && deployment.problems.is_empty();
            if is_success && self.deployments.insert(deployment.started_ns) {
                check_deployment(deployment, history, view, findings);
            }
        }
    }
}

/// Checks a cluster whose faults have ended long ago: a client that waits for a service has its answer.
pub(super) fn check_results(history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
    let has_result =
        |service: &&Service| has_healthy_program(service) && !service.is_job() && service.yields_to.is_empty();
    for service in view.services().filter(has_result) {
        let progress = skep_plan::progress::of(view.state, service);
        let current =
            view.current_processes(service).filter(|process| process.task().spec_version == service.spec_version);
        let serving = current.filter(|process| process.serves(view.now) && view.is_in_service(process)).count();
        let is_complete = serving > 0 && serving >= view.wanted(service) && Rollout::of(service) == Rollout::Done;
        let is_right = match is_complete {
            true => progress.converged && progress.unplaced.is_empty(),
            false => progress.converged || !progress.unplaced.is_empty() || !progress.stopped.is_empty(),
        };
        let is_restarting = |task: &Arc<Task>| !task.observed().is_terminal() && task.not_before() > view.now;
        findings
            .check(Violation::WrongResult)
            .exempt_for(history.data_fault(service, view.now, view))
            .exempt_if(view.state.tasks_of_service(service.id()).any(is_restarting), Exemption::Policy)
            .require(is_right, format_args!("{serving} tasks of {} serve", service.name()));
    }
}

/// Why a version that does not work may count as a success.
fn exemption(service: &Service, history: &Disturbances, view: ClusterView<'_>) -> Option<Exemption> {
    let is_faulty = |process: &TaskProcess| {
        process.workload.is_broken() || process.has_ended_unasked() || (process.runs() && !process.serves(view.now))
    };
    let is_tolerated = tolerates_failures(service) && view.current_processes(service).any(is_faulty);
    let is_unverifiable = |process: &TaskProcess| history.outage(process, process.task().meta().created_at());
    let mut silent = view.current_processes(service).filter(|process| process.runs() && !process.serves(view.now));
    // A heartbeat overtakes the report if the latency is beyond the documented limit.
    let is_reported_late =
        |process: &TaskProcess| process.end.is_some_and(|(at, _)| view.world.machines[process.node()].slow_until > at);
    is_tolerated
        .then_some(Exemption::Policy)
        .or(view.current_processes(service).any(is_reported_late).then_some(Exemption::MachineFault))
        .or_else(|| history.masked_errors(service, view))
        .or_else(|| silent.find_map(is_unverifiable))
}

fn is_reported_as_converged(service: &Service, view: ClusterView<'_>) -> bool {
    let progress = skep_plan::progress::of(view.state, service);
    progress.converged && progress.tasks.iter().all(|task| task.error.is_empty())
}

/// A process of the completed update that should have made it fail.
fn broken_process_of_update<'a>(service: &'a Service, view: ClusterView<'a>) -> Option<&'a TaskProcess> {
    let update = service.update_status();
    let is_its_task =
        |process: &&TaskProcess| (update.started_ns..update.completed_ns).contains(&process.task().meta().created_ns);
    // The update of a service without replicas has nothing to verify. A task that had failed before it shows no slot.
    let had_slot = |task: &Task| {
        let had_ended = task.observed().is_terminal() && task.meta().updated_ns < update.started_ns;
        task.meta().created_ns < update.completed_ns && task.deregistered_version == 0 && !had_ended
    };
    let has_replicas = view.wanted(service) > 0 && view.state.tasks_of_service(service.id()).any(|task| had_slot(task));
    let has_slots = service.is_global() || has_replicas;
    let broken = view.current_processes(service).filter(is_its_task).find(|process| process.workload.is_broken())?;
    let counts = has_slots && broken.task().spec_version == service.spec_version && !is_no_worse(broken, service, view);
    counts.then_some(broken)
}

/// Whether a process runs, and has replaced one that has not served either, or none. Commands report that as a failure,
/// but the update has to end: the port may be one that the service does not use.
fn is_no_worse(new: &TaskProcess, service: &Service, view: ClusterView<'_>) -> bool {
    let old = view
        .world
        .processes
        .iter()
        .rfind(|old| old.slot() == new.slot() && old.workload.image() != new.workload.image());
    let began = service.update_status().started_at();
    // The process of a lost node runs on after the managers have given it up.
    let was_given_up = |process: &TaskProcess| {
        let task = view.state.task(process.task().id());
        task.is_some_and(|task| task.deregistered_version != 0 && task.deregistered_at() < began)
    };
    let had_stopped = |old: &TaskProcess| {
        let had_ended = !old.runs() && !old.has_ended_after(began);
        was_given_up(old) || had_ended || (old.has_ended_as(End::Stopped) && old.serves_from().is_none())
    };
    let has_worked_beside = |other: &TaskProcess| {
        other.serves_from().is_some() && (other.runs() || other.has_ended_after(began)) && !was_given_up(other)
    };
    let had_no_rival = || !view.world.processes_of(service).any(has_worked_beside);
    new.serves_from().is_none() && old.map_or_else(had_no_rival, had_stopped)
}

/// The outcome has to be what the plan has announced.
fn check_deployment(
    deployment: &StackDeployment,
    history: &Disturbances,
    view: ClusterView<'_>,
    findings: &mut CheckResults,
) {
    for change in &deployment.changes {
        let service = view.services().find(|service| service.name() == change.name);
        let (is_done, excuse) = match (change.action(), service) {
            (StackAction::Remove, _) => (service.is_none(), None),
            (_, Some(service)) => (has_worked(service, view), exemption(service, history, view)),
            (_, None) => (false, None),
        };
        findings
            .check(Violation::FalseDeployment)
            .exempt_for(excuse)
            .require(is_done, format_args!("{} of revision {}", change.name, deployment.number));
    }
}

fn has_worked(service: &Service, view: ClusterView<'_>) -> bool {
    let verifies_spec = |process: &&TaskProcess| match process.end {
        _ if service.is_job() => process.has_ended_as(End::Succeeded),
        _ if process.workload.is_broken() => false,
        Some((_, End::Succeeded)) => true,
        Some((end, _)) => process.serves_from().is_some_and(|from| end.since(from) >= MIN_SERVICE),
        None => process.serves(view.now),
    };
    // A global service does not wait for nodes that are down.
    let needed = if service.is_global() { view.current_processes(service).take(1).count() } else { usize::MAX };
    let verified = view.current_processes(service).filter(verifies_spec).unique_by(|process| process.slot()).count();
    service.has_run || verified >= needed.min(view.wanted(service))
}
