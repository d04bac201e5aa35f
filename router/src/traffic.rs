//! Counts requests by service.
//!
//! The process reports what it has counted since its last answer, and the daemon adds that up. So the totals continue
//! when a process is replaced, and an idle router reports nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The upper bounds of [`Traffic::latencies`].
pub const LATENCY_BOUNDS: [Duration; 12] = {
    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }
    [ms(1), ms(5), ms(10), ms(25), ms(50), ms(100), ms(250), ms(500), ms(1000), ms(2500), ms(5000), ms(10_000)]
};

/// The most services in one answer, which has a size limit. The others follow with the next one.
const MAX_REPORTED: usize = 2000;

/// The answered requests of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// By class of the status, from 1xx to 5xx.
    pub statuses: [u64; 5],
    /// By the first of [`LATENCY_BOUNDS`] that the time until their status did not exceed. The last element has the
    /// others.
    pub latencies: [u64; LATENCY_BOUNDS.len() + 1],
    /// The sum of these times, in microseconds.
    pub waited_us: u64,
}

impl Traffic {
    /// The number of requests.
    pub fn requests(&self) -> u64 {
        self.statuses.into_iter().fold(0, u64::saturating_add)
    }

    /// The number of requests with a status from 500.
    pub fn errors(&self) -> u64 {
        self.statuses[4]
    }

    fn add(&mut self, other: &Self) {
        let sums = self.statuses.iter_mut().chain(&mut self.latencies).chain([&mut self.waited_us]);
        for (sum, more) in sums.zip(other.statuses.iter().chain(&other.latencies).chain([&other.waited_us])) {
            *sum = sum.saturating_add(*more);
        }
    }
}

/// What the process has counted and not reported yet. Each serving thread has its own table.
#[derive(Debug)]
pub(crate) struct Unreported(Vec<Mutex<BTreeMap<String, Traffic>>>);

impl Unreported {
    pub(crate) fn new(threads: usize) -> Self {
        Self((0..threads).map(|_| Mutex::default()).collect())
    }

    /// `service`: empty if the request has reached none.
    pub(crate) fn count(&self, thread: usize, service: &str, status: StatusCode, waited: Duration) {
        let add = |traffic: &mut Traffic| {
            traffic.statuses[usize::from(status.as_u16() / 100).clamp(1, 5) - 1] += 1;
            traffic.latencies[LATENCY_BOUNDS.partition_point(|bound| *bound < waited)] += 1;
            traffic.waited_us = traffic.waited_us.saturating_add(waited.as_micros().try_into().unwrap_or(u64::MAX));
        };
        let mut table = self.0[thread].lock();
        match table.get_mut(service) {
            Some(traffic) => add(traffic),
            None => add(table.entry(service.to_owned()).or_default()),
        }
    }

    pub(crate) fn take(&self) -> BTreeMap<String, Traffic> {
        let mut taken = BTreeMap::<String, Traffic>::new();
        for table in &self.0 {
            let mut table = table.lock();
            while taken.len() < MAX_REPORTED
                && let Some((service, traffic)) = table.pop_first()
            {
                taken.entry(service).or_default().add(&traffic);
            }
        }
        taken
    }
}

/// The requests of each service since the start of the daemon, at most a second old. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct TrafficTotals(Arc<Mutex<BTreeMap<String, Traffic>>>);

impl TrafficTotals {
    /// The totals by service. The empty name has the requests that reached no service.
    pub fn read(&self) -> BTreeMap<String, Traffic> {
        self.0.lock().clone()
    }

    /// Keeps exactly these services. A new one begins with zero, so that its first requests count in a rate.
    pub(crate) fn keep<'a>(&self, services: impl Iterator<Item = &'a str>) {
        let mut totals = self.0.lock();
        *totals = services.map(|name| (name.to_owned(), totals.get(name).copied().unwrap_or_default())).collect();
    }

    /// Ignores unknown services: the daemon does not trust the process.
    pub(crate) fn add(&self, reported: BTreeMap<String, Traffic>) {
        let mut totals = self.0.lock();
        for (service, traffic) in reported {
            totals.get_mut(&service).into_iter().for_each(|total| total.add(&traffic));
        }
    }
}
