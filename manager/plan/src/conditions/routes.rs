//! Conditions of the host names of services, and of their certificates.

use skep_proto::time::UnixTime;
use skep_state::State;

use super::finding::{Finding, Findings};
use super::subjects;
use crate::routing::report::{RouteProblem, RouteReport};

pub(super) fn derive(state: &State, now: UnixTime, findings: &mut Findings) {
    let report = RouteReport::new(state, now);
    for routed in report.table.services.values() {
        for RouteProblem { kind, severity, message, hint } in report.problems(routed) {
            let mut finding = Finding::new(&subjects::service(&routed.service), kind, message).hint(hint);
            finding.severity = severity;
            findings.add(finding);
        }
    }
}
