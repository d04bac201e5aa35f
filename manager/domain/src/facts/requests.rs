//! What routers report about requests: the results of their replays, and the routes at which clients get errors.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::id::{NodeId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::node_fault::Kind;
use skep_proto::v1::{NodeFacts, NodeState, Regression, ReplayReport, RequestFault, Role};
use skep_state::State;

/// What all routers together report about one comparison.
#[derive(Debug, Clone, Default)]
pub struct ReplayResults<'a> {
    /// The number of routers that report it.
    pub routers: usize,
    /// The most routes that one of them has compared successfully.
    pub routes: u32,
    /// One of them still sends replays.
    pub is_running: bool,
    /// The regressions, each with the node that has reproduced it.
    pub regressions: Vec<(&'a NodeId, &'a Regression)>,
}

impl<'a> ReplayResults<'a> {
    /// Adds up the reports that `is_about_it` selects. Cost: it reads the facts of all nodes.
    pub fn of(state: &'a State, is_about_it: impl Fn(&ReplayReport) -> bool) -> Self {
        Self::sum(&replay_reports(state).filter(|(_, report)| is_about_it(report)).collect::<Vec<_>>())
    }

    fn sum(reports: &[(&'a NodeId, &'a ReplayReport)]) -> Self {
        let routes = reports.iter().map(|(_, report)| report.routes).max().unwrap_or_default();
        let mut sum = Self { routers: reports.len(), routes, ..Self::default() };
        for &(node, report) in reports {
            sum.is_running |= report.is_running;
            let is_refuted = routes > 0 && finds_nothing(report);
            sum.regressions.extend(report.regression.as_ref().filter(|_| !is_refuted).map(|found| (node, found)));
        }
        sum
    }

    /// The regression that may fail a change. One router's is enough, unless it got no response at all: its own network
    /// may be broken. `runs_task`: whether the subject is on that node.
    pub fn regression(&self, runs_task: impl Fn(&NodeId) -> bool) -> Option<&'a Regression> {
        let is_credible = |(node, regression): &&(&NodeId, &Regression)| {
            regression.status != 0 || self.regressions.len() > 1 || runs_task(node)
        };
        let credible = self.regressions.iter().filter(is_credible).map(|(_, regression)| *regression);
        credible.max_by_key(|regression| regression.failed_check())
    }
}

/// Whether a report says that each page is missing. The only client of an idle router can choose pages that a release
/// removes on purpose, but not the home page.
fn finds_nothing(report: &ReplayReport) -> bool {
    let is_missing_page = |found: &Regression| matches!(found.status, 403 | 404) && found.route != "GET /";
    report.routes == 0 && report.regression.as_ref().is_some_and(is_missing_page)
}

/// The reports of all ready nodes about their replays.
pub fn replay_reports(state: &State) -> impl Iterator<Item = (&NodeId, &ReplayReport)> {
    let reporting = state.all_node_facts().filter(|facts| !facts.replays.is_empty() && is_ready(state, facts));
    reporting.flat_map(|facts| facts.replays.iter().map(|report| (NodeId::new(&facts.id), report)))
}

fn is_ready(state: &State, facts: &NodeFacts) -> bool {
    state.node(NodeId::new(&facts.id)).is_some_and(|node| node.status().state() == NodeState::Ready)
}

/// A route at which clients get errors, over all routers.
#[derive(Debug, Clone)]
pub struct FailedRoute<'a> {
    /// Its service.
    pub service: &'a ServiceId,
    /// The method and the path, such as `POST /orders/{id}`.
    pub route: &'a str,
    /// What clients get; 0: no response.
    pub status: u32,
    /// The nodes whose routers report it.
    pub nodes: Vec<&'a NodeId>,
    /// The time of the first failure.
    pub failed_at: UnixTime,
    /// The time of the last success. `None`: no router has seen one.
    pub worked_at: Option<UnixTime>,
    /// Whether more than one client has got an error.
    pub has_several_clients: bool,
    failures: u32,
}

impl FailedRoute<'_> {
    /// `POST /orders returns 500`.
    pub fn describe(&self) -> String {
        Regression::describe(self.route, self.status)
    }

    /// Whether it may cause a rollback. A worker may lie, or have a broken network, so it counts alone only for its own
    /// tasks.
    pub fn is_credible(&self, state: &State, runs_task: impl Fn(&NodeId) -> bool) -> bool {
        let is_manager = |id: &NodeId| state.node(id).is_some_and(|node| node.spec().role() == Role::Manager);
        match self.nodes[..] {
            [only] => runs_task(only) || (self.status != 0 && is_manager(only)),
            _ => true,
        }
    }
}

/// The routes with enough failures at all routers together, by service. Cost: it reads the facts of all nodes.
pub fn failed_routes(state: &State) -> Vec<FailedRoute<'_>> {
    let mut routes = BTreeMap::<(&str, &str), FailedRoute<'_>>::new();
    for facts in state.all_node_facts().filter(|facts| !facts.faults.is_empty() && is_ready(state, facts)) {
        for reported in &facts.faults {
            let Some(Kind::Requests(fault)) = &reported.kind else { continue };
            let failed_at = UnixTime::from_ns(reported.since_ns) - RequestFault::DELAY;
            let worked_at = fault.gap_seconds.map(|gap| failed_at - Duration::from_secs(gap.into()));
            let sum = routes.entry((&fault.service_id, &fault.route)).or_insert_with(|| FailedRoute {
                service: ServiceId::new(&fault.service_id),
                route: &fault.route,
                status: fault.status,
                nodes: Vec::new(),
                failed_at,
                worked_at,
                has_several_clients: false,
                failures: 0,
            });
            sum.nodes.push(NodeId::new(&facts.id));
            (sum.failed_at, sum.worked_at) = (sum.failed_at.min(failed_at), sum.worked_at.max(worked_at));
            sum.has_several_clients |= fault.has_several_clients;
            sum.failures += fault.failures;
        }
    }
    routes.into_values().filter(|route| route.failures >= RequestFault::ENOUGH_FAILURES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_pages_at_one_router_do_not_count_against_successes_at_another() {
        for (route, status, other_routes, counts) in
            [("GET /old", 404, 0, true), ("GET /old", 404, 3, false), ("GET /", 404, 3, true), ("GET /a", 500, 3, true)]
        {
            let regression = Some(Regression { route: route.to_owned(), status, reference_status: 200 });
            let idle = ReplayReport { regression, ..ReplayReport::default() };
            let busy = ReplayReport { routes: other_routes, ..ReplayReport::default() };
            let results = ReplayResults::sum(&[(NodeId::new("n1"), &idle), (NodeId::new("n2"), &busy)]);
            assert_eq!(results.regression(|_| false).is_some(), counts, "{route}, {status}, {other_routes}");
        }
    }
}
