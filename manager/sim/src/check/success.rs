//! Each reported success is true in the world.

use std::collections::BTreeSet;
use std::time::Duration;

use itertools::Itertools as _;
use skep_proto::time::UnixTime;
use skep_proto::v1::{DeploymentResult, FailureAction, Service, StackAction, StackDeployment, Task, UpdateState};

use super::view::update_configs;
use super::{ClusterView, Findings, Violation};
use crate::world::{End, TaskProcess};

/// The monitor time of 5 s, less the time by which a heartbeat can overtake the report of an end.
const MIN_SERVICE: Duration = Duration::from_secs(3);

/// The successes that were checked. Each has to be true when it is first reported.
#[derive(Default)]
pub(super) struct Success {
    /// By the id and revision of the service.
    services: BTreeSet<(String, u64)>,
    /// By the time of the start.
    deployments: BTreeSet<i64>,
}

impl Success {
    pub(super) fn check(&mut self, view: ClusterView<'_>, findings: &mut Findings) {
        // During an outage, a version that answers with errors can't be told from one that works.
        if view.world.routers.had_outage {
            return;
        }
        for service in view.services().filter(|service| !ignores_failures(service)) {
            let key = (service.id.clone(), service.revision);
            if !self.services.contains(&key) && is_reported_as_converged(service, view) {
                self.services.insert(key);
                if !has_worked(service, view) {
                    findings.add(Violation::FalseConvergence, service.name());
                }
            }
            check_update(service, view, findings);
        }
        for deployment in view.state.stacks().filter_map(|stack| stack.deployments.first()) {
            let is_success = deployment.result() == DeploymentResult::Deployed && deployment.problems.is_empty();
            if is_success && self.deployments.insert(deployment.started_ns) {
                check_deployment(deployment, view, findings);
            }
        }
    }
}

fn is_reported_as_converged(service: &Service, view: ClusterView<'_>) -> bool {
    let progress = skep_plan::progress::of(view.state, service);
    progress.converged && progress.tasks.iter().all(|task| task.error.is_empty())
}

fn check_update(service: &Service, view: ClusterView<'_>, findings: &mut Findings) {
    let update = service.update_status();
    let is_its_task =
        |process: &&TaskProcess| (update.started_ns..update.completed_ns).contains(&process.task().meta().created_ns);
    // The update of a service without slots has nothing to verify. A task that had failed before it shows no slot.
    let had_slot = |task: &Task| {
        let had_ended = task.observed().is_terminal() && task.meta().updated_ns < update.started_ns;
        task.meta().created_ns < update.completed_ns && task.deregistered_version == 0 && !had_ended
    };
    if update.state() == UpdateState::Completed
        && view.wanted(service) > 0
        && view.state.tasks_of_service(service.id()).any(|task| had_slot(task))
        && let Some(broken) =
            view.current_processes(service).filter(is_its_task).find(|process| process.workload.is_broken())
        && broken.task().spec_version == service.spec_version
        && !is_no_worse(broken, service, view)
    {
        findings.add(Violation::FalseCompletion, format_args!("{broken} can't work"));
    }
}

/// Whether a process runs, and has replaced one that has not served either, or none. Commands report that as a failure,
/// but the update has to end: the port may be one that the service does not use.
fn is_no_worse(new: &TaskProcess, service: &Service, view: ClusterView<'_>) -> bool {
    let old = view
        .world
        .processes
        .iter()
        .rfind(|old| old.slot() == new.slot() && old.workload.image() != new.workload.image());
    let had_stopped = |old: &TaskProcess| {
        let was_gone = !old.has_ended_after(UnixTime::from_ns(service.update_status().started_ns));
        old.has_ended_as(End::Stopped) && (old.serves_from().is_none() || was_gone)
    };
    new.serves_from().is_none() && old.is_some_and(had_stopped)
}

/// The outcome has to be what the plan has announced.
fn check_deployment(deployment: &StackDeployment, view: ClusterView<'_>, findings: &mut Findings) {
    for change in &deployment.changes {
        let is_done = match (change.action(), view.services().find(|service| service.name() == change.name)) {
            (StackAction::Remove, service) => service.is_none(),
            (_, service) => service.is_some_and(|service| ignores_failures(service) || has_worked(service, view)),
        };
        if !is_done {
            findings.add(Violation::FalseDeployment, format_args!("{} of revision {}", change.name, deployment.number));
        }
    }
}

fn has_worked(service: &Service, view: ClusterView<'_>) -> bool {
    let verifies_spec = |process: &&TaskProcess| match process.end {
        _ if service.is_job() => process.has_ended_as(End::Succeeded),
        _ if process.workload.is_broken() => false,
        Some((end, _)) => process.serves_from().is_some_and(|from| end.since(from) >= MIN_SERVICE),
        None => process.serves(view.now),
    };
    // A global service does not wait for nodes that are down.
    let needed = if service.is_global() { view.current_processes(service).take(1).count() } else { usize::MAX };
    let verified = view.current_processes(service).filter(verifies_spec).unique_by(|process| process.slot()).count();
    service.has_run || verified >= needed.min(view.wanted(service))
}

fn ignores_failures(service: &Service) -> bool {
    update_configs(service).any(|config| config.failure_action() == FailureAction::Continue)
}
