//! The counters of a service or a route.

use std::time::Duration;

use http::StatusCode;
use serde::{Deserialize, Serialize};
use skep_replay::HttpRoute;

/// The upper bounds of [`Traffic::latencies`].
pub const LATENCY_BOUNDS: [Duration; 12] = {
    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }
    [ms(1), ms(5), ms(10), ms(25), ms(50), ms(100), ms(250), ms(500), ms(1000), ms(2500), ms(5000), ms(10_000)]
};

/// Answered requests.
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

    /// The number of requests with a status from 400 to 499.
    pub fn client_errors(&self) -> u64 {
        self.statuses[3]
    }

    /// The number of requests with a status from 500.
    pub fn errors(&self) -> u64 {
        self.statuses[4]
    }

    /// Whether all requests got 4xx, as those for a path that does not exist do.
    pub(super) fn has_only_client_errors(&self) -> bool {
        self.requests() == self.client_errors()
    }

    pub(super) fn count(&mut self, status: StatusCode, waited: Duration) {
        self.statuses[usize::from(status.as_u16() / 100).clamp(1, 5) - 1] += 1;
        self.latencies[LATENCY_BOUNDS.partition_point(|bound| *bound < waited)] += 1;
        self.waited_us = self.waited_us.saturating_add(waited.as_micros().try_into().unwrap_or(u64::MAX));
    }

    pub(super) fn add(&mut self, other: &Self) {
        let sums = self.statuses.iter_mut().chain(&mut self.latencies).chain([&mut self.waited_us]);
        for (sum, more) in sums.zip(other.statuses.iter().chain(&other.latencies).chain([&other.waited_us])) {
            *sum = sum.saturating_add(*more);
        }
    }
}

/// The requests of one route, as the process reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouteTraffic {
    pub(super) service: String,
    pub(super) route: HttpRoute,
    pub(super) traffic: Traffic,
}
