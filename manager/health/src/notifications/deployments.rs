//! Finds the deployments that have failed: all in the history of each stack, and the newest one of each service that
//! was updated by itself.

use std::collections::BTreeMap;

use skep_common::{shortened, text};
use skep_domain::rollout::Rollout;
use skep_domain::services::listed_services;
use skep_proto::id::{ServiceId, StackId};
use skep_proto::v1::{
    Condition, ConditionSubject, DeploymentResult, Service, Severity, Stack, StackDeployment, SubjectKind, UpdateStatus,
};
use skep_stacks::stack::{StackState, state_of};
use skep_state::State;

use crate::conditions::{MAX_MESSAGE_CHARS, subjects};

pub(super) struct FailedDeployment {
    /// Distinguishes it from other deployments of its object.
    pub(super) started_ns: i64,
    pub(super) condition: Condition,
    /// No later deployment of its object has failed, so the present conditions may be its effects.
    pub(super) is_newest: bool,
}

impl FailedDeployment {
    fn new(subject: ConditionSubject, started_ns: i64, message: &str, hint: String) -> Self {
        let message = shortened(&text::line(message, usize::MAX), MAX_MESSAGE_CHARS);
        let (subject, severity) = (Some(subject), Severity::Warning.into());
        let condition = Condition { subject, severity, message, hint, ..Condition::default() };
        Self { started_ns, condition, is_newest: true }
    }
}

/// The failures of each object are in the order of their starts.
pub(super) fn failures(state: &State) -> Vec<FailedDeployment> {
    let of_services = listed_services(state).filter_map(|service| of_service(state, service));
    state.stacks().flat_map(|stack| of_stack(stack)).chain(of_services).collect()
}

/// `NotificationTarget.failed_deployments` for a target that knows all failures so far.
pub(crate) fn starts(state: &State) -> BTreeMap<String, i64> {
    failures(state).into_iter().map(|failure| (failure.condition.subject().id.clone(), failure.started_ns)).collect()
}

/// Whether the managers are deploying, updating or rolling back a stack or service.
pub(super) fn is_in_progress(state: &State, subject: &ConditionSubject) -> bool {
    let stack_is_deploying =
        || state.stack(StackId::new(&subject.stack)).is_some_and(|stack| stack.deploying().is_some());
    let rollout = || state.service(ServiceId::new(&subject.id)).map(|service| Rollout::of(&service));
    match subject.kind() {
        SubjectKind::Stack => stack_is_deploying(),
        SubjectKind::Service => stack_is_deploying() || rollout() == Some(Rollout::Running),
        SubjectKind::Swarm | SubjectKind::Node | SubjectKind::Volume => false,
    }
}

/// The oldest comes first.
pub(super) fn of_stack(stack: &Stack) -> Vec<FailedDeployment> {
    let has_failed = |deployment: &&StackDeployment| {
        matches!(deployment.result(), DeploymentResult::Failed | DeploymentResult::RolledBack)
    };
    let newest_first = stack.deployments.iter().filter(has_failed).enumerate();
    let mut failures: Vec<_> = newest_first.map(|(age, failed)| of_revision(stack, failed, age == 0)).collect();
    failures.reverse();
    failures
}

fn of_revision(stack: &Stack, failed: &StackDeployment, is_newest: bool) -> FailedDeployment {
    let (name, number) = (&stack.id, failed.number);
    let what = if failed.undoes == 0 { format!("revision {number}") } else { "the rollback".to_owned() };
    let is_undone = stack.deployments.iter().any(|later| later.undoes == number);
    let reaction = if is_undone { ", rolling back" } else { "" };
    let when = if failed.failed_late { " after it was deployed" } else { "" };
    let message = format!("{what} of stack {name} failed{when}{reaction}: {}", failed.cause);
    let may_return = is_newest && matches!(state_of(stack), StackState::FailedLate { way_back: Some(_), .. });
    let hint = format!("skep stack {} {name}", if may_return { "rollback" } else { "history" });
    FailedDeployment { is_newest, ..FailedDeployment::new(subjects::stack(name), failed.started_ns, &message, hint) }
}

fn of_service(state: &State, service: &Service) -> Option<FailedDeployment> {
    let status = failed_update(service)?;
    let subject = subjects::service(service);
    let stack = state.stack(StackId::new(&subject.stack));
    let deployments = || stack.iter().flat_map(|stack| &stack.deployments);
    // The stack may have forgotten the deployment of an old update.
    let is_older = deployments().map(|deployment| deployment.started_ns).min() > Some(status.started_ns);
    let is_step_of_stack = is_older
        || deployments().any(|deployment| {
            let is_over = deployment.result() != DeploymentResult::Deploying && deployment.ended_ns < status.started_ns;
            deployment.started_ns <= status.started_ns && !is_over
        });
    let message = format!("update of service {} failed: {}", subject.name, status.message);
    let hint = format!("skep service failures {}", subject.name);
    (!is_step_of_stack).then(|| FailedDeployment::new(subject, status.started_ns, &message, hint))
}

fn failed_update(service: &Service) -> Option<&UpdateStatus> {
    if service.failed_revision != 0 {
        // The service's own status is that of the rollback.
        return service.history.first()?.result.as_ref();
    }
    // A script may roll a service back before the next round.
    let earlier = service.history.iter().flat_map(|revision| &revision.result);
    service.update_status.iter().chain(earlier).find(|status| Rollout::read(status) == Rollout::Paused)
}
