//! Checks a stack end to end: the requests that succeed just before a deployment have to succeed after it. That finds a
//! broken service without a host name, and one whose update has no canary.
//!
//! The routers replay their samples twice (`router/replay/src/lib.rs`). The deployment waits for the first round before
//! it changes anything, and for the second one before it removes anything.

use std::time::Duration;

use skep_common::phrases::NO_VERIFY_HINT;
use skep_domain::facts::ReplayResults;
use skep_domain::routing::{self, stack_check};
use skep_domain::services;
use skep_domain::verification::{START_TIMEOUT, is_available};
use skep_proto::id::{NodeId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{FailedCheck, Regression, Service, StackCheck, StackStep};
use skep_state::State;

use super::failure::DeploymentFailure;

/// How long a deployment waits for a router that reports nothing. It may be broken, or have an earlier version.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it waits for replays that still run.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request may return an error. A service without a health check can be verified while it still starts.
const REGRESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a check.
pub(super) enum RouteCheck {
    Passed,
    /// Until this time at the latest.
    Pending(UnixTime),
    /// A request fails. That fails the deployment if it lasts until this time.
    Regressed {
        cause: String,
        until: UnixTime,
    },
}

/// The state of a check that began at `since`. `timeout`: the user's own time for a start.
pub(super) fn of(
    state: &State,
    stack: &str,
    check: StackCheck,
    since: UnixTime,
    timeout: Option<Duration>,
    now: UnixTime,
) -> RouteCheck {
    let mut result = RouteCheck::Passed;
    for service in checked_services(state, stack) {
        let comparison = comparison(state, service, check);
        if let Some(regression) = regression(state, service, &comparison) {
            let is_starting = regression.failed_check() == FailedCheck::Unresponsive;
            let limit = if is_starting { timeout.unwrap_or(START_TIMEOUT) } else { REGRESSION_TIMEOUT };
            return RouteCheck::Regressed { cause: describe(service, regression), until: since + limit };
        }
        let is_incomplete = comparison.routers < routing::routers(state).count();
        let limit = if comparison.is_running { Some(CHECK_TIMEOUT) } else { is_incomplete.then_some(REPORT_TIMEOUT) };
        if let Some(until) = limit.map(|limit| since + limit).filter(|until| now < *until) {
            result = RouteCheck::Pending(until);
        }
    }
    result
}

/// The services of a stack whose requests are replayed.
pub(super) fn checked_services<'a>(state: &'a State, stack: &'a str) -> impl Iterator<Item = &'a Service> {
    let routed = state.routed_services().map(|service| &**service);
    let own = routed.filter(move |service| !service.removing && services::stack_of(service) == Some(stack));
    own.filter(|service| stack_check::of_service(state, service).is_some())
}

pub(super) fn comparison<'a>(state: &'a State, service: &Service, check: StackCheck) -> ReplayResults<'a> {
    ReplayResults::of(state, |report| report.service_id == service.id && report.stack_check == Some(check))
}

pub(super) fn regression<'a>(
    state: &State,
    service: &Service,
    comparison: &ReplayResults<'a>,
) -> Option<&'a Regression> {
    let runs_task = |node: &NodeId| {
        state.tasks_of_service(service.id()).any(|task| task.is_ready() && task.node_id() == Some(node))
    };
    comparison.regression(runs_task)
}

pub(super) fn describe(service: &Service, regression: &Regression) -> String {
    let outcome = Regression::describe(&regression.route, regression.status);
    format!("{outcome} at service {} ({} before the deployment)", service.name(), regression.reference_status)
}

/// The failure of a deployment after a regression. The cause is probably in the log of a changed service, and those
/// that others depend on come first in `steps`.
pub(super) fn failure(state: &State, steps: &[StackStep], cause: &str) -> DeploymentFailure {
    let changed = steps.iter().filter(|step| step.is_changed);
    let changed = changed.filter_map(|step| state.service(ServiceId::new(&step.service_id)));
    for service in changed.filter(|service| !service.is_job()) {
        if let Some(task) = state.tasks_of_service(service.id()).find(|task| is_available(state, task)) {
            let name = service.name().to_owned();
            let cause = format!("{cause}, probably because of the change to {name}; {NO_VERIFY_HINT}");
            return DeploymentFailure { cause, service: name, task: Some(task.id().to_owned()) };
        }
    }
    DeploymentFailure::because(format!("{cause}; {NO_VERIFY_HINT}"))
}
