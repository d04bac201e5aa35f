//! Conditions of what clients get: services and tasks whose requests fail, and nodes that lead to no task.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_domain::allocate::is_mesh;
use skep_domain::facts::{FailedRoute, ReplayResults, failed_routes, replay_reports};
use skep_domain::nodes::{host_reachable, node_state};
use skep_domain::routing::runs_router;
use skep_domain::services::{listed_services, stack_of};
use skep_domain::text::names;
use skep_domain::verification::{is_available, traffic_state};
use skep_proto::id::{NodeId, ServiceId, StackId, TaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{ConditionKind, Node, NodeState, Regression, Service, TrafficState};
use skep_state::State;

use super::finding::{Finding, Findings};
use super::nodes::NodeCauses;
use super::subjects::{self, node_name, task_name};

/// The time of a success is derived from that of a report, which takes a moment.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(3);

pub(super) fn derive(state: &State, nodes: &NodeCauses, findings: &mut Findings) {
    let mut by_service: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for route in failed_routes(state) {
        by_service.entry(route.service).or_default().push(route);
    }
    for (service, routes) in by_service {
        let Some(found) = serving(state, service).and_then(|service| failing(state, &service, &routes)) else {
            continue;
        };
        let unanswered = routes.iter().filter(|route| route.status == 0).flat_map(|route| route.nodes.iter().copied());
        add_with_cause(findings, found, nodes, unanswered);
    }
    let regressed = replay_reports(state).filter(|(_, report)| report.regression.is_some());
    for task in regressed.map(|(_, report)| TaskId::new(&report.task_id)).collect::<BTreeSet<_>>() {
        let comparison = ReplayResults::of(state, |report| report.task_id == task.as_str());
        let Some(found) = ejected(state, task, &comparison) else { continue };
        let unanswered = comparison.regressions.iter().filter(|(_, regression)| regression.status == 0);
        add_with_cause(findings, found, nodes, unanswered.map(|(node, _)| *node));
    }
    for node in state.nodes().filter(|node| host_reachable(node) && node_state(node) != NodeState::Unknown) {
        for found in listed_services(state).filter_map(|service| outdated_balancer(state, node, service)) {
            findings.add(found.caused_by(nodes.harm(node.id())));
        }
    }
}

/// `unanswered`: the nodes whose routers got no response, which their network may explain.
fn add_with_cause<'a>(
    findings: &mut Findings,
    found: Finding,
    nodes: &NodeCauses,
    mut unanswered: impl Iterator<Item = &'a NodeId>,
) {
    let is_outage = |finding: &Finding| {
        finding.subject == found.subject && matches!(finding.kind, ConditionKind::Failed | ConditionKind::CrashLoop)
    };
    let of_tasks = findings.iter().find(|(_, finding)| is_outage(finding)).map(|(id, _)| id);
    let cause = of_tasks.or_else(|| unanswered.find_map(|node| nodes.network_fault(node)));
    findings.add(found.caused_by(cause));
}

fn serving(state: &State, service: &ServiceId) -> Option<Arc<Service>> {
    state.service(service).filter(|service| !service.removing && service.spec().replicas() != Some(0))
}

fn node_names<'a>(state: &State, nodes: impl Iterator<Item = &'a NodeId>) -> String {
    names(nodes.filter_map(|node| Some(state.node(node)?.name().to_owned())))
}

/// One client can make some routes fail by what it sends. So it takes the home page or several clients to be critical.
fn failing(state: &State, service: &Service, routes: &[FailedRoute<'_>]) -> Option<Finding> {
    let is_serious = |route: &FailedRoute<'_>| route.route == "GET /" || route.has_several_clients;
    let first = routes.iter().min_by_key(|route| (!is_serious(route), route.failed_at))?;
    let (name, routers) = (service.name(), node_names(state, first.nodes.iter().copied()));
    let since = revision_that_broke(state, service, first).map(|number| format!(" since revision {number}"));
    let others = match routes.len() - 1 {
        0 => String::new(),
        1 => ", and another route fails".to_owned(),
        count => format!(", and {count} other routes fail"),
    };
    let message =
        format!("{name} is failing: {}{}{others} (seen on {routers})", first.describe(), since.unwrap_or_default());
    let found = Finding::new(&subjects::service(service), ConditionKind::RequestsFail, message);
    let found = if is_serious(first) && !service.skips_verification { found.critical() } else { found };
    Some(found.since(first.failed_at).hint(format!("skep service logs {name}")))
}

/// The revision of the stack, or else of the service, that came between the last success of a route and its failures.
fn revision_that_broke(state: &State, service: &Service, route: &FailedRoute<'_>) -> Option<u64> {
    let stack = stack_of(service).and_then(|name| state.stack(StackId::new(name)));
    let (number, started_at, ended_ns) = match stack.as_ref().and_then(|stack| stack.newest()) {
        Some(deployment) => (deployment.number, deployment.started_at(), deployment.ended_ns),
        None => {
            let status = service.update_status.as_ref()?;
            (service.revision + 1, status.started_at(), status.completed_ns)
        }
    };
    let has_worked_since = ended_ns != 0 && route.worked_at? > UnixTime::from_ns(ended_ns) + CLOCK_TOLERANCE;
    (route.failed_at >= started_at && !has_worked_since).then_some(number)
}

/// `None`: the task gets no requests any more, or is a canary, which its rollout reports.
fn ejected(state: &State, task: &TaskId, comparison: &ReplayResults<'_>) -> Option<Finding> {
    let task =
        state.task(task).filter(|task| is_available(state, task) && traffic_state(task) == TrafficState::Regular)?;
    let (service, (_, regression)) = (serving(state, task.service_id())?, comparison.regressions.first()?);
    let routers = node_names(state, comparison.regressions.iter().map(|(node, _)| *node));
    let (outcome, other) = (Regression::describe(&regression.route, regression.status), regression.reference_status);
    let message = format!(
        "{} on {} is out of load balancing until it recovers: {outcome} on this task, and {other} on another one (seen \
         on {routers})",
        task_name(state, &service, &task),
        node_name(state, &task),
    );
    let found = Finding::new(&subjects::service(&service), ConditionKind::TaskFails, message);
    Some(found.hint(format!("skep service logs {}", service.name())))
}

/// Finds that a node whose daemon does not answer takes the requests of a service, and knows none of its tasks.
fn outdated_balancer(state: &State, node: &Node, service: &Service) -> Option<Finding> {
    let is_routed = state.settings(service).http.is_some() && runs_router(state, node);
    let mut tasks = state.tasks_of_service(service.id()).filter(|task| is_available(state, task)).peekable();
    let is_entry = is_routed || service.endpoint().ports.iter().any(is_mesh);
    if !is_entry || tasks.peek().is_none() || !tasks.all(|task| task.serving_since() > node.state_since()) {
        return None;
    }
    let message = format!(
        "{} is unreachable through node {}: the node's daemon is unresponsive, so requests still go to old tasks",
        service.name(),
        node.name()
    );
    let found = Finding::new(&subjects::service(service), ConditionKind::RequestsFail, message).critical();
    Some(found.hint(format!("on {}: systemctl restart skep", node.name())))
}
