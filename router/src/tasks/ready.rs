//! The balancers of all services, and what the daemon has to know about them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_replay::{FailingRoute, ReplaySubject, Report};
use tokio::sync::Notify;

use super::balancer::Balancer;
use super::task::ReadyTask;
use crate::config::{MAX_FAILING_ROUTES, MAX_REPORTS, Site, Verification, service_of};
use crate::limits::Limits;
use crate::quota::Quota;

/// The tasks of all services.
pub(crate) struct ReadyTasks {
    threads: usize,
    queue_quota: Arc<Quota<usize>>,
    replay_wake: Arc<Notify>,
    balancers: BTreeMap<String, Arc<Balancer>>,
    /// Removed tasks that may still be busy.
    removed: Vec<Arc<ReadyTask>>,
}

impl ReadyTasks {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            threads: limits.threads,
            // The other half is for the services that have tasks.
            queue_quota: Quota::new(limits.requests / 2),
            replay_wake: Arc::default(),
            balancers: BTreeMap::new(),
            removed: Vec::new(),
        }
    }

    /// Sets the tasks of all services. Returns the balancers in the order of `wanted`.
    pub(crate) fn replace<'a>(&mut self, wanted: impl Iterator<Item = (&'a str, &'a Site)>) -> Vec<Arc<Balancer>> {
        let (mut known, mut ordered) = (std::mem::take(&mut self.balancers), Vec::new());
        for (name, site) in wanted {
            let new = || Arc::new(Balancer::new(name, self.queue_quota.clone(), self.replay_wake.clone()));
            let balancer = known.remove(name).unwrap_or_else(new);
            self.removed.extend(balancer.configure(site, self.threads));
            ordered.push(balancer.clone());
            self.balancers.insert(name.to_owned(), balancer);
        }
        for balancer in known.values() {
            self.removed.extend(balancer.configure(&Site::default(), self.threads));
        }
        ordered
    }

    pub(super) fn balancers(&self) -> impl Iterator<Item = &Arc<Balancer>> {
        self.balancers.values()
    }

    /// Is notified when a balancer has replays to send.
    pub(super) fn replay_wake(&self) -> Arc<Notify> {
        Arc::clone(&self.replay_wake)
    }

    /// The comparisons and the failing routes of all services.
    pub(crate) fn verification(&self) -> Verification {
        let mut merged = BTreeMap::<(ReplaySubject, &str), Report>::new();
        let mut failing_routes: Vec<(String, FailingRoute)> = Vec::new();
        for (name, balancer) in &self.balancers {
            let (service, verifier) = (service_of(name), balancer.observer.verifier());
            let failing = verifier.failing_routes(balancer.observer.now());
            failing_routes.extend(failing.into_iter().map(|route| (service.to_owned(), route)));
            for report in verifier.reports() {
                let key = (report.subject.clone(), service);
                let of_other_ports = merged.remove(&key);
                merged.insert(key, merge(report, of_other_ports));
            }
        }
        // Canaries come first, because their verification depends on the report.
        let reports = merged.into_iter().map(|((_, service), report)| (service.to_owned(), report)).collect();
        Verification {
            reports: fair_share(reports, MAX_REPORTS),
            failing_routes: fair_share(failing_routes, MAX_FAILING_ROUTES),
        }
    }

    /// The ids of removed tasks that still answer a request.
    pub(crate) fn busy(&mut self) -> BTreeSet<String> {
        self.removed.retain(|task| task.is_busy());
        self.removed.iter().map(|task| task.id.clone()).collect()
    }

    /// Closes idle connections, and lets avoided tasks be tried again. Call once a second.
    pub(crate) fn maintain(&self) {
        self.balancers.values().for_each(|balancer| balancer.maintain());
    }
}

/// One report for the ports of a service.
fn merge(report: Report, other: Option<Report>) -> Report {
    let Some(other) = other else { return report };
    Report {
        subject: report.subject,
        routes: report.routes + other.routes,
        is_running: report.is_running || other.is_running,
        regression: other.regression.or(report.regression),
    }
}

/// At most `limit` of these items, each with the name of its service. Stacks take turns, so that one can't hide the
/// items of the others.
fn fair_share<T>(items: Vec<(String, T)>, limit: usize) -> Vec<(String, T)> {
    let mut counts = BTreeMap::<String, usize>::new();
    let mut by_turn = Vec::new();
    for (service, item) in items {
        let count = counts.entry(service.split('_').next().unwrap_or_default().to_owned()).or_default();
        *count += 1;
        by_turn.push((*count, (service, item)));
    }
    by_turn.sort_by_key(|(turn, _)| *turn);
    by_turn.into_iter().take(limit).map(|(_, item)| item).collect()
}
