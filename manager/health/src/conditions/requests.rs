//! Conditions of what clients get: services and tasks whose requests fail, and nodes that lead to no task.

use std::collections::BTreeMap;

use skep_domain::allocate::is_mesh;
use skep_domain::facts::{FailedRequests, failed_requests};
use skep_domain::nodes::{host_reachable, node_state};
use skep_domain::routing::runs_router;
use skep_domain::services::listed_services;
use skep_domain::text::names;
use skep_domain::verification::is_available;
use skep_proto::id::{ServiceId, TaskId};
use skep_proto::v1::{ConditionKind, Node, NodeState, Service, SubjectKind};
use skep_state::State;

use super::finding::{Finding, Findings};
use super::nodes::NodeCauses;
use super::subjects::{self, node_name, task_name};

pub(super) fn derive(state: &State, nodes: &NodeCauses, findings: &mut Findings) {
    let mut by_subject: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for report in failed_requests(state) {
        by_subject.entry((&report.fault.service_id, &report.fault.task_id)).or_default().push(report);
    }
    for ((service, task), reports) in by_subject {
        let service = state
            .service(ServiceId::new(service))
            .filter(|service| !service.removing && service.spec().replicas() != Some(0));
        let Some(found) = service.and_then(|service| failing(state, &service, TaskId::new(task), &reports)) else {
            continue;
        };
        let is_outage = |finding: &Finding| {
            finding.subject == found.subject && matches!(finding.kind, ConditionKind::Failed | ConditionKind::CrashLoop)
        };
        let of_tasks =
            findings.iter().find(|(_, finding)| finding.subject.kind() == SubjectKind::Service && is_outage(finding));
        let of_network = || {
            reports.iter().filter(|report| report.fault.status == 0).find_map(|report| nodes.network_fault(report.node))
        };
        let cause = of_tasks.map(|(id, _)| id).or_else(of_network);
        findings.add(found.caused_by(cause));
    }
    for node in state.nodes().filter(|node| host_reachable(node) && node_state(node) != NodeState::Unknown) {
        for found in listed_services(state).filter_map(|service| outdated_balancer(state, node, service)) {
            findings.add(found.caused_by(nodes.harm(node.id())));
        }
    }
}

/// `task`: empty if the reports are about the whole service. `None`: the task gets no requests any more.
fn failing(state: &State, service: &Service, task: &TaskId, reports: &[FailedRequests<'_>]) -> Option<Finding> {
    let (subject, first) = (subjects::service(service), reports.iter().min_by_key(|report| report.since)?);
    let routers = names(reports.iter().filter_map(|report| Some(state.node(report.node)?.name().to_owned())));
    let (name, outcome) = (service.name(), first.outcome());
    let found = if task.as_str().is_empty() {
        let message = format!("{name} is failing: {} {outcome} (seen on {routers})", first.requests());
        Finding::new(&subject, ConditionKind::RequestsFail, message).critical()
    } else {
        // The rollout reports a canary.
        let task = state.task(task).filter(|task| is_available(state, task) && !task.has_failed_check())?;
        let (task, node) = (task_name(state, service, &task), node_name(state, &task));
        let message = format!(
            "{task} on {node} is out of load balancing until it recovers: requests {outcome} on this task, but \
             succeed on the others (seen on {routers})"
        );
        Finding::new(&subject, ConditionKind::TaskFails, message)
    };
    Some(found.since(first.since).hint(format!("skep service logs {name}")))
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
        "{} is unreachable through node {}: its daemon is unresponsive, so requests still go to old tasks",
        service.name(),
        node.name()
    );
    let found = Finding::new(&subjects::service(service), ConditionKind::RequestsFail, message).critical();
    Some(found.hint(format!("on {}: systemctl restart skep", node.name())))
}
