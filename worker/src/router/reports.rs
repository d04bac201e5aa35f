//! Translates what the router has found out into the facts of the node. Pure; the managers validate the result.

use std::collections::BTreeMap;

use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{ReplayReport, node_fault};
use skep_router::{MAX_FAILING_ROUTES, MAX_REPORTS, Verification};

use crate::assignments::Assignments;

/// The reports about replays, and the faults of routes. The router's process is not trusted, so both are limited.
pub(super) fn of(assignments: &Assignments, verification: &Verification) -> (Vec<ReplayReport>, Vec<node_fault::Kind>) {
    if *verification == Verification::default() {
        return Default::default();
    }
    let sites = assignments.kinds().filter_map(|kind| match kind {
        Kind::Site(site) => Some((&site.name, site.service_id.as_str())),
        _ => None,
    });
    let service_ids: BTreeMap<&String, &str> = sites.collect();
    let (mut reports, mut faults) = (Vec::new(), Vec::new());
    for (service, report) in verification.reports.iter().take(MAX_REPORTS) {
        reports.extend(service_ids.get(service).map(|id| report.to_message(id)));
    }
    for (service, failing) in verification.failing_routes.iter().take(MAX_FAILING_ROUTES) {
        faults.extend(service_ids.get(service).map(|id| node_fault::Kind::Requests(failing.to_message(id))));
    }
    (reports, faults)
}
