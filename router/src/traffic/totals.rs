//! The sums that the daemon keeps.
//!
//! Clients choose the paths, and each route becomes several time series. So a service has a limited number of routes,
//! and a scanner can neither replace those that are in use nor add a series with each request:
//!
//! | a route | is |
//! |---|---|
//! | has had only 4xx | not kept |
//! | has had one or two requests, and no 5xx | kept until another one needs its place, and not listed |
//! | has had more, or a 5xx | listed; it loses its place after an idle hour, or without a 5xx to a route with one |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_replay::HttpRoute;

use super::counts::{RouteTraffic, Traffic};

/// The most routes of a service at one router.
const MAX_ROUTES: usize = 100;
/// The requests after which a route without errors is listed.
const MIN_LISTED_REQUESTS: u64 = 3;
const IDLE_TIMEOUT: Duration = Duration::from_hours(1);

/// The requests of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceTraffic {
    /// All of them.
    pub total: Traffic,
    /// Those of its listed routes, by a name such as `GET /orders/{id}`.
    pub routes: BTreeMap<String, Traffic>,
}

/// The requests of each service since the start of the daemon, at most a second old. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct TrafficTotals(Arc<Mutex<BTreeMap<String, ServiceTotals>>>);

#[derive(Debug, Default)]
struct ServiceTotals {
    total: Traffic,
    routes: BTreeMap<HttpRoute, RouteTotal>,
}

#[derive(Debug)]
struct RouteTotal {
    traffic: Traffic,
    used_at: Instant,
}

impl TrafficTotals {
    /// The totals by service. The empty name has the requests that reached no service.
    pub fn read(&self) -> BTreeMap<String, ServiceTraffic> {
        self.0.lock().iter().map(|(service, totals)| (service.clone(), totals.read())).collect()
    }

    /// Keeps exactly these services. A new one begins with zero, so that its first requests count in a rate.
    pub(crate) fn keep<'a>(&self, services: impl Iterator<Item = &'a str>) {
        let mut totals = self.0.lock();
        let mut known = std::mem::take(&mut *totals);
        for name in services {
            totals.entry(name.to_owned()).or_insert_with(|| known.remove(name).unwrap_or_default());
        }
    }

    /// Ignores unknown services and invalid routes: the daemon does not trust the process.
    pub(crate) fn add(&self, services: BTreeMap<String, Traffic>, routes: Vec<RouteTraffic>, now: Instant) {
        let mut totals = self.0.lock();
        for (service, traffic) in services {
            if let Some(totals) = totals.get_mut(&service) {
                totals.total.add(&traffic);
            }
        }
        for RouteTraffic { service, route, traffic } in routes {
            if let Some(totals) = totals.get_mut(&service).filter(|_| route.is_printable()) {
                totals.add_route(route, traffic, now);
            }
        }
    }
}

impl ServiceTotals {
    fn read(&self) -> ServiceTraffic {
        let listed = self.routes.iter().filter(|(_, total)| total.is_listed());
        let routes = listed.map(|(route, total)| (route.to_string(), total.traffic)).collect();
        ServiceTraffic { total: self.total, routes }
    }

    fn add_route(&mut self, route: HttpRoute, traffic: Traffic, now: Instant) {
        if let Some(known) = self.routes.get_mut(&route) {
            known.traffic.add(&traffic);
            known.used_at = now;
        } else if !traffic.has_only_client_errors() && self.make_room(traffic.errors() > 0, now) {
            self.routes.insert(route, RouteTotal { traffic, used_at: now });
        }
    }

    /// Returns whether another route fits.
    fn make_room(&mut self, is_for_errors: bool, now: Instant) -> bool {
        if self.routes.len() < MAX_ROUTES {
            return true;
        }
        let is_replaceable = |total: &RouteTotal| {
            let is_idle = now.duration_since(total.used_at) >= IDLE_TIMEOUT;
            !total.is_listed() || is_idle || (is_for_errors && total.traffic.errors() == 0)
        };
        let replaceable = self.routes.iter().filter(|(_, total)| is_replaceable(total));
        let oldest = replaceable.min_by_key(|(_, total)| (total.is_listed(), total.used_at));
        let Some(route) = oldest.map(|(route, _)| route.clone()) else { return false };
        self.routes.remove(&route);
        true
    }
}

impl RouteTotal {
    fn is_listed(&self) -> bool {
        self.traffic.requests() >= MIN_LISTED_REQUESTS || self.traffic.errors() > 0
    }
}
