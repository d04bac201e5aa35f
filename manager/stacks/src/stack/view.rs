//! Stacks as clients see them, also those that have only labels.

use std::collections::BTreeMap;

use skep_domain::{routing, services};
use skep_plan::progress;
use skep_proto::id::{ServiceFailuresId, StackId};
use skep_proto::v1::{
    ServiceProgress, Stack, StackDependencies, StackDeployment, StackFailureLog, StackObjectKind as Kind,
    StackProgress, StackStep, StackView,
};
use skep_state::State;

use super::error::Error;
use super::{content, history, inputs, jobs, route_check, source};

/// All stacks by name, each with its newest revision.
pub fn list(state: &State) -> Vec<StackView> {
    let mut stacks: BTreeMap<&str, StackView> = BTreeMap::new();
    for stack in state.stacks() {
        let deployments = stack.newest().cloned().into_iter().collect();
        stacks.insert(&stack.id, StackView { removing: stack.removing, deployments, ..StackView::default() });
    }
    for name in state.services().filter(|service| !service.removing).filter_map(|service| services::stack_of(service)) {
        stacks.entry(name).or_default().services += 1;
    }
    for followed in state.stack_sources() {
        stacks.entry(&followed.id).or_default().source = source::view(state, &followed.id);
    }
    stacks.into_iter().map(|(name, view)| StackView { name: name.to_owned(), ..view }).collect()
}

/// A stack with its revisions, and the progress of its deployment.
///
/// # Errors
/// There is no such stack.
pub fn view(state: &State, name: &str) -> Result<StackView, Error> {
    let services = content::members(state, name).iter().filter(|object| object.kind() == Kind::Service).count() as u64;
    let own = state.services().filter(|service| !service.removing && services::stack_of(service) == Some(name));
    let mut urls: Vec<String> = own.flat_map(|service| routing::report::urls(state, service)).collect();
    urls.sort();
    let view =
        StackView { name: name.to_owned(), services, urls, source: source::view(state, name), ..StackView::default() };
    match state.stack(StackId::new(name)) {
        None if services == 0 && view.source.is_none() => Err(Error::NotFound(name.to_owned())),
        None => Ok(view),
        Some(stack) => Ok(StackView {
            removing: stack.removing,
            deployments: stack.deployments.clone(),
            progress: progress_of(state, &stack),
            has_project: inputs::project_revision(&stack).is_some_and(|own| !inputs::of(state, own).project.is_empty()),
            rollback_target: history::rollback_target(&stack)
                .filter(|good| good.is_good())
                .map_or(0, |good| good.number),
            dependencies: stack.newest().map(|newest| dependencies(state, newest)).unwrap_or_default(),
            logs: stack
                .deployments
                .iter()
                .filter_map(|deployment| Some((deployment.number, log_of(state, deployment)?)))
                .collect(),
            ..view
        }),
    }
}

fn dependencies(state: &State, deployment: &StackDeployment) -> BTreeMap<String, StackDependencies> {
    let dependent =
        content::of(state, deployment).services.into_iter().filter(|service| !service.depends_on.is_empty());
    let entries = dependent.map(|service| {
        let services = service.depends_on.iter().map(|other| other.service.clone()).collect();
        (service.name().to_owned(), StackDependencies { services })
    });
    entries.collect()
}

/// The end of the log of the task that has failed a deployment. The rollback may have removed the task with its
/// service.
fn log_of(state: &State, failed: &StackDeployment) -> Option<StackFailureLog> {
    let kept = state.service_failures(ServiceFailuresId::new(&failed.failed_service))?;
    // Not each repetition of a failure is kept.
    let is_of_deployment = |at_ns: i64| (failed.started_ns..=failed.ended_ns).contains(&at_ns);
    let own = kept.failures.iter().find(|failure| failure.task_id == failed.failed_task_id);
    let failure = own.or_else(|| kept.failures.iter().find(|failure| is_of_deployment(failure.at_ns)))?;
    Some(StackFailureLog { lines: failure.output.lines().map(str::to_owned).collect() })
}

fn progress_of(state: &State, stack: &Stack) -> Vec<StackProgress> {
    let Some(deployment) = stack.deploying() else { return Vec::new() };
    let content = content::of(state, deployment);
    let of_step = |step: &StackStep| {
        let shown = StackProgress { service: step.name.clone(), ..StackProgress::default() };
        if step.applied_ns == 0 {
            let wanted = content.services.iter().find(|service| service.name() == step.name)?;
            let mut waits_for: Vec<String> = wanted.depends_on.iter().map(|other| other.service.clone()).collect();
            waits_for.extend(jobs::running(state, &stack.id, &step.name).map(|_| "its previous run".to_owned()));
            return (!waits_for.is_empty()).then_some(StackProgress { waits_for, ..shown });
        }
        let found = progress::of(state, &*content::service(state, &step.name)?);
        let error = found.tasks.into_iter().map(|task| task.error).find(|error| !error.is_empty()).unwrap_or_default();
        let ServiceProgress { wanted, running, routes_compared, .. } = found;
        Some(StackProgress { wanted, running, error, routes_compared, ..shown })
    };
    let changed = stack.work().steps.iter().filter(|step| step.is_changed);
    changed.filter_map(of_step).chain(final_check(state, stack)).collect()
}

/// An entry for each service whose requests are replayed at the end of a deployment.
fn final_check(state: &State, stack: &Stack) -> Vec<StackProgress> {
    let Some(check) = routing::stack_check::of_stack(stack).filter(|check| check.is_final) else { return Vec::new() };
    let entries = route_check::checked_services(state, &stack.id).map(|service| {
        let ServiceProgress { wanted, running, .. } = progress::of(state, service);
        let comparison = route_check::comparison(state, service, check);
        let regression = route_check::regression(state, service, &comparison);
        let error = regression.map(|regression| route_check::describe(service, regression)).unwrap_or_default();
        let routes_compared = if comparison.is_running || regression.is_some() { 0 } else { comparison.routes };
        StackProgress {
            service: service.name().to_owned(),
            wanted,
            running,
            error,
            routes_compared,
            waits_for: Vec::new(),
        }
    });
    entries.collect()
}
