//! Conditions of the host names of services, and of their certificates.

use skep_proto::time::UnixTime;
use skep_state::State;

use super::finding::{Finding, Findings};
use super::nodes::NodeCauses;
use super::subjects;
use crate::routing::report::{RouteProblem, RouteReport};
use crate::routing::unattended_routers;

pub(super) fn derive(state: &State, now: UnixTime, nodes: &NodeCauses, findings: &mut Findings) {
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
