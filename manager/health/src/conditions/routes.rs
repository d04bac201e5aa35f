//! Conditions of the host names of services, and of their certificates.

use skep_domain::routing::report::{RouteProblem, RouteReport};
use skep_domain::routing::{floating, unattended_routers};
use skep_proto::time::UnixTime;
use skep_proto::v1::{ConditionKind, ConditionSubject};
use skep_state::State;

use super::finding::{Finding, Findings};
use super::nodes::NodeCauses;
use super::subjects;

pub(super) fn derive(state: &State, now: UnixTime, nodes: &NodeCauses, findings: &mut Findings) {
    if let Some(finding) = of_floating_ip(state) {
        findings.add(finding);
    }
    let report = RouteReport::new(state, now);
    let absence = unattended_routers(state).next().and_then(|node| nodes.harm(node.id()));
    for routed in report.table.services.values() {
        let unattended = report.of_unattended_router(&routed.service).map(|problem| (problem, absence));
        let problems = report.problems(routed).into_iter().map(|problem| (problem, None));
        for (RouteProblem { kind, severity, message, hint }, cause) in problems.chain(unattended) {
            let mut finding =
                Finding::new(&subjects::service(&routed.service), kind, message).hint(hint).caused_by(cause);
            finding.severity = severity;
            findings.add(finding);
        }
    }
}

fn of_floating_ip(state: &State) -> Option<Finding> {
    let floating = floating::of(state)?;
    let (address, reports) = (&floating.address, floating::reports(state, &floating));
    let holder = reports.iter().find(|(_, report)| report.held_address == *address);
    let (why, hint) = match holder.or_else(|| reports.iter().find(|(_, report)| !report.error.is_empty())) {
        Some((_, report)) if report.error.is_empty() => return None,
        Some((node, report)) => (format!("on node {}, {}", node.name(), report.error), "skep route settings"),
        None => ("no router node holds it".to_owned(), "start or remove the nodes that are down"),
    };
    let swarm = ConditionSubject { id: address.clone(), name: address.clone(), ..ConditionSubject::default() };
    let message = format!("the floating IP {address} is unreachable: {why}");
    Some(Finding::new(&swarm, ConditionKind::RouterError, message).critical().hint(hint))
}
