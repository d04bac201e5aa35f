//! The routes of a service that have worked, each with its sample and its current failures.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::v1::RequestFault;

use crate::report::FailingRoute;
use crate::route::HttpRoute;

/// The most routes of a service. It limits the memory, and the requests of a comparison.
pub(crate) const MAX_ROUTES: usize = 100;
/// Slower requests, such as long polls and exports, are not replayed.
pub const MAX_SAMPLE_LATENCY: Duration = Duration::from_secs(2);
/// How long a sample is kept. It may contain credentials, and says less about the service as it gets older.
const SAMPLE_LIFETIME: Duration = Duration::from_mins(30);
/// The age at which a newer request replaces a sample.
const SAMPLE_REFRESH: Duration = Duration::from_secs(5);
/// For so long, only another plain request replaces a plain sample.
const PLAIN_SAMPLE_PREFERENCE: Duration = Duration::from_mins(5);
/// The failures of two clients within this time confirm each other.
const CONFIRMATION_WINDOW: Duration = Duration::from_mins(1);
/// The most failing routes in the report about a service.
const MAX_FAILING: usize = 3;

/// A `GET` that was answered with 200. `R` is the request in the form that its sender needs.
#[derive(Debug)]
pub struct Sample<R> {
    /// What is sent again.
    pub request: R,
    /// Who has sent it.
    pub client: IpAddr,
    /// Whether it is for a page or an endpoint of an API. A file, such as a script, may get a new name in each release.
    pub is_page: bool,
    /// Whether it has no query and no credentials, so that its response is not that of one client.
    pub is_plain: bool,
    /// The time until the head of the response.
    pub latency: Duration,
}

impl<R> Sample<R> {
    /// Whether its client may control the response, for example by what it puts into its cart, or by deleting an order.
    pub(crate) fn is_client_specific(&self, route: &HttpRoute) -> bool {
        !self.is_plain || route.has_id()
    }
}

pub(crate) struct RouteTable<R>(BTreeMap<HttpRoute, RouteEntry<R>>);

struct RouteEntry<R> {
    /// The first client. When the table is full, the client with the most routes loses one.
    owner: IpAddr,
    succeeded_at: Option<Duration>,
    /// The recorded successes. A router leaves out most of those of a busy route.
    successes: u32,
    /// With the time at which it was taken.
    sample: Option<(Arc<Sample<R>>, Duration)>,
    failures: Option<Failures>,
    /// The last two clients that have got an error, each with the time, the later one first.
    failed_clients: [Option<(IpAddr, Duration)>; 2],
}

/// The requests since the last success.
struct Failures {
    status: u16,
    count: u32,
    first_client: IpAddr,
    has_several_clients: bool,
    first_at: Duration,
    last_at: Duration,
}

impl<R> Default for RouteTable<R> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<R> RouteTable<R> {
    pub(crate) fn record_success(
        &mut self,
        route: HttpRoute,
        client: IpAddr,
        sample: impl FnOnce() -> Option<Sample<R>>,
        now: Duration,
    ) {
        let entry = self.entry(route, client);
        (entry.succeeded_at, entry.failures) = (Some(now), None);
        entry.successes = entry.successes.saturating_add(1);
        let age = entry.sample.as_ref().map_or(Duration::MAX, |(_, taken_at)| now.saturating_sub(*taken_at));
        let has_plain = age < PLAIN_SAMPLE_PREFERENCE && entry.sample.as_ref().is_some_and(|(known, _)| known.is_plain);
        let is_usable = |sample: &Sample<R>| sample.latency <= MAX_SAMPLE_LATENCY && (sample.is_plain || !has_plain);
        if age >= SAMPLE_REFRESH
            && let Some(sample) = sample().filter(is_usable)
        {
            entry.sample = Some((Arc::new(sample), now));
        }
    }

    /// Anybody can request a broken page, so only routes count that have worked. The home page has to work anyway, but
    /// some APIs answer 503 there.
    pub(crate) fn record_failure(&mut self, route: &HttpRoute, client: IpAddr, status: u16, now: Duration) {
        let has_worked = self.0.get(route).is_some_and(|entry| entry.succeeded_at.is_some());
        let has_to_work = has_worked || (route.is_home_page() && status != 503);
        if !has_to_work {
            return;
        }
        let first = Failures {
            status,
            count: 0,
            first_client: client,
            has_several_clients: false,
            first_at: now,
            last_at: now,
        };
        let entry = self.entry(route.clone(), client);
        let other = entry.failed_clients.into_iter().flatten().find(|(other, _)| *other != client);
        entry.failed_clients = [Some((client, now)), other];
        let failures = entry.failures.get_or_insert(first);
        failures.count = RequestFault::ENOUGH_FAILURES.min(failures.count + 1);
        failures.has_several_clients |= client != failures.first_client;
        failures.last_at = now;
    }

    /// Whether two clients have got errors for a route lately.
    pub(crate) fn fails_for_several_clients(&self, route: &HttpRoute, now: Duration) -> bool {
        let earlier = self.0.get(route).and_then(|entry| entry.failed_clients[1]);
        earlier.is_some_and(|(_, at)| now < at + CONFIRMATION_WINDOW)
    }

    /// Whether a request since this time may have changed what a route returns.
    pub(crate) fn was_written_since(&self, route: &HttpRoute, since: Duration) -> bool {
        self.0.iter().any(|(other, entry)| entry.succeeded_at >= Some(since) && other.writes_to(route))
    }

    fn entry(&mut self, route: HttpRoute, owner: IpAddr) -> &mut RouteEntry<R> {
        if self.0.len() >= MAX_ROUTES && !self.0.contains_key(&route) {
            self.evict();
        }
        self.0.entry(route).or_insert(RouteEntry {
            owner,
            succeeded_at: None,
            successes: 0,
            sample: None,
            failures: None,
            failed_clients: [None; 2],
        })
    }

    /// A scanner only displaces its own routes.
    fn evict(&mut self) {
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for entry in self.0.values() {
            *counts.entry(entry.owner).or_default() += 1;
        }
        let rank = |entry: &RouteEntry<R>| (std::cmp::Reverse(counts[&entry.owner]), entry.succeeded_at);
        let evicted = self.0.iter().min_by_key(|(_, entry)| rank(entry)).map(|(route, _)| route.clone());
        if let Some(route) = evicted {
            self.0.remove(&route);
        }
    }

    /// Drops old samples and failures.
    pub(crate) fn expire(&mut self, now: Duration) {
        for entry in self.0.values_mut() {
            entry.sample.take_if(|(_, taken_at)| now >= *taken_at + SAMPLE_LIFETIME);
            entry.failures.take_if(|failures| now >= failures.last_at + RequestFault::LIFETIME);
        }
    }

    pub(crate) fn forget_samples(&mut self) {
        self.0.values_mut().for_each(|entry| entry.sample = None);
    }

    pub(crate) fn sample(&self, route: &HttpRoute) -> Option<&Arc<Sample<R>>> {
        self.0.get(route)?.sample.as_ref().map(|(sample, _)| sample)
    }

    /// The most used routes first.
    pub(crate) fn samples(&self) -> impl Iterator<Item = (&HttpRoute, &Arc<Sample<R>>)> {
        let mut entries: Vec<_> = self.0.iter().collect();
        entries.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.successes));
        entries.into_iter().filter_map(|(route, entry)| Some((route, &entry.sample.as_ref()?.0)))
    }

    /// All routers prefer the same routes, so that the managers can add up their failures.
    pub(crate) fn failing(&self, now: Duration) -> Vec<FailingRoute> {
        let mut failing = Vec::new();
        for (route, entry) in &self.0 {
            let is_due = |failures: &&Failures| now >= failures.first_at + RequestFault::DELAY;
            let Some(failures) = entry.failures.as_ref().filter(is_due) else { continue };
            failing.push(FailingRoute {
                route: route.clone(),
                status: failures.status,
                failures: failures.count,
                has_several_clients: failures.has_several_clients,
                gap: entry.succeeded_at.map(|at| failures.first_at.saturating_sub(at)),
            });
        }
        failing.sort_by_key(|failing| (!failing.route.is_home_page(), std::cmp::Reverse(failing.failures)));
        failing.truncate(MAX_FAILING);
        failing
    }
}
