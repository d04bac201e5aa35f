//! What the router's process has counted and not reported yet.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use http::uri::PathAndQuery;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use skep_replay::{HttpRoute, RouteKey};

use super::counts::{RouteTraffic, Traffic};

/// The most services in one answer, which has a size limit. The others follow with the next one.
const MAX_REPORTED_SERVICES: usize = 2000;
/// The most routes in one answer. The others count only for their service.
const MAX_REPORTED_ROUTES: usize = 500;
/// The most routes that a thread counts between two answers. Those with 4xx get half, so that a scanner leaves room.
const MAX_THREAD_ROUTES: usize = 1000;
/// Clients can invent other methods, which many servers answer with 501.
const ROUTE_METHODS: [Method; 7] =
    [Method::GET, Method::POST, Method::PUT, Method::PATCH, Method::DELETE, Method::HEAD, Method::OPTIONS];

/// Each serving thread has its own table.
#[derive(Debug)]
pub(crate) struct Unreported(Vec<Mutex<ThreadCounts>>);

/// A request with its response.
pub(crate) struct CountedRequest<'a> {
    /// Empty if it has reached no service.
    pub(crate) service: &'a str,
    /// `None` in the same case.
    pub(crate) route: Option<&'a (Method, PathAndQuery)>,
    pub(crate) status: StatusCode,
    pub(crate) waited: Duration,
}

#[derive(Debug, Default)]
struct ThreadCounts {
    services: BTreeMap<String, Traffic>,
    /// By service. A request for a known route needs no allocation.
    routes: BTreeMap<String, BTreeMap<RouteKey, (HttpRoute, Traffic)>>,
    route_count: usize,
}

impl Unreported {
    pub(crate) fn new(threads: usize) -> Self {
        Self((0..threads).map(|_| Mutex::default()).collect())
    }

    pub(crate) fn count(&self, thread: usize, request: &CountedRequest<'_>) {
        let mut counts = self.0[thread].lock();
        counts.count_service(request);
        if let Some((method, target)) = request.route.filter(|(method, _)| ROUTE_METHODS.contains(method)) {
            counts.count_route(request, method.as_str(), target.path());
        }
    }

    pub(crate) fn take_services(&self) -> BTreeMap<String, Traffic> {
        let mut taken = BTreeMap::<String, Traffic>::new();
        for counts in &self.0 {
            let mut counts = counts.lock();
            while taken.len() < MAX_REPORTED_SERVICES
                && let Some((service, traffic)) = counts.services.pop_first()
            {
                taken.entry(service).or_default().add(&traffic);
            }
        }
        taken
    }

    /// The routes with errors first, then the most used ones.
    pub(crate) fn take_routes(&self) -> Vec<RouteTraffic> {
        let mut sums = BTreeMap::<(String, HttpRoute), Traffic>::new();
        for counts in &self.0 {
            let by_service = counts.lock().take_routes();
            for (service, routes) in by_service {
                for (route, traffic) in routes.into_values() {
                    sums.entry((service.clone(), route)).or_default().add(&traffic);
                }
            }
        }
        let mut taken: Vec<_> =
            sums.into_iter().map(|((service, route), traffic)| RouteTraffic { service, route, traffic }).collect();
        taken.sort_by_key(|RouteTraffic { traffic, .. }| {
            (traffic.errors() == 0, traffic.has_only_client_errors(), Reverse(traffic.requests()))
        });
        taken.truncate(MAX_REPORTED_ROUTES);
        taken
    }
}

impl ThreadCounts {
    fn count_service(&mut self, &CountedRequest { service, status, waited, .. }: &CountedRequest<'_>) {
        match self.services.get_mut(service) {
            Some(traffic) => traffic.count(status, waited),
            None => self.services.entry(service.to_owned()).or_default().count(status, waited),
        }
    }

    fn count_route(&mut self, request: &CountedRequest<'_>, method: &str, path: &str) {
        let CountedRequest { service, status, waited, .. } = *request;
        let key = RouteKey::new(method, path);
        if let Some((_, traffic)) = self.routes.get_mut(service).and_then(|routes| routes.get_mut(&key)) {
            return traffic.count(status, waited);
        }
        let limit = if status.is_client_error() { MAX_THREAD_ROUTES / 2 } else { MAX_THREAD_ROUTES };
        if self.route_count < limit {
            let mut traffic = Traffic::default();
            traffic.count(status, waited);
            self.routes.entry(service.to_owned()).or_default().insert(key, (HttpRoute::new(method, path), traffic));
            self.route_count += 1;
        }
    }

    fn take_routes(&mut self) -> BTreeMap<String, BTreeMap<RouteKey, (HttpRoute, Traffic)>> {
        self.route_count = 0;
        std::mem::take(&mut self.routes)
    }
}
