//! `GET /history`: what nodes and services have used over time.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The most points of a series: an hour in the finest resolution.
pub const MAX_POINTS: u32 = 360;
/// The most routes of a service in a history.
pub const MAX_ROUTES: usize = 50;

/// The query of `GET /history`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct HistoryQuery {
    /// How far the series reach back, in seconds: 10 s to 30 days. The default is one hour.
    pub range: u32,
    /// The most points of a series: 1 to 360. The default is 60.
    pub points: u32,
    /// The name of the only service in the answer, which then has its routes. Empty: all services.
    pub service: String,
    /// The id or host name of the only node that is asked. Empty: all nodes.
    pub node: String,
    /// The time of the request in Unix seconds. 0: the clock of the node that answers.
    pub now: u64,
}

impl Default for HistoryQuery {
    fn default() -> Self {
        Self { range: 3600, points: 60, service: String::new(), node: String::new(), now: 0 }
    }
}

/// Averages over equal periods. All series have the same length, and the last point is the newest one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct History {
    /// When the period of the first point begins, in Unix seconds.
    pub start: u64,
    /// The length of a period in seconds, at least 10.
    pub step: u32,
    /// The nodes that have answered, by name.
    pub nodes: Vec<NodeHistory>,
    /// The sums of these nodes for each service that had a task or a request, by name.
    pub services: Vec<ServiceHistory>,
    /// A sentence for each node whose metrics are missing.
    pub missing: Vec<String>,
}

/// What a whole machine has used, with the programs that are no containers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeHistory {
    /// The id of the node. Empty outside of a swarm.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its host name.
    pub name: String,
    /// Percent of one CPU: up to 100 times `CPUs`.
    #[serde(rename = "CPU")]
    pub cpu: Series,
    /// The number of CPUs at the newest point.
    #[serde(rename = "CPUs")]
    pub cpus: f32,
    /// Bytes of memory that are not available.
    pub memory: Series,
    /// Bytes of memory at the newest point.
    pub memory_total: f32,
    /// Used bytes of the file system with the data directory.
    pub disk: Series,
    /// Its size in bytes at the newest point.
    pub disk_total: f32,
    /// Bytes per second that the node's containers have received.
    pub received: Series,
    /// Bytes per second that they have sent.
    pub sent: Series,
}

/// What all tasks of a service have used together. A replaced task stays in the metrics of its time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceHistory {
    /// The name of the service.
    pub name: String,
    /// The number of running containers.
    pub tasks: Series,
    /// Percent of one CPU.
    #[serde(rename = "CPU")]
    pub cpu: Series,
    /// Bytes, without the page cache that can be reclaimed.
    pub memory: Series,
    /// Received bytes per second.
    pub received: Series,
    /// Sent bytes per second.
    pub sent: Series,
    /// Requests per second that routers have answered for its host names.
    pub requests: Series,
    /// Those with a status from 500.
    pub errors: Series,
    /// Seconds per second that these requests have waited for their status. See [`Self::latency`].
    pub waiting: Series,
    /// Up to 50 routes: those with the most errors first, then the most used. Only if the query names the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteHistory>,
}

impl ServiceHistory {
    /// The mean time from a request to its status, in seconds. A period without requests has no value.
    pub fn latency(&self) -> Series {
        let mean = |(waiting, requests): (&Option<f32>, &Option<f32>)| {
            Some((*waiting)? / requests.filter(|count| *count > 0.0)?)
        };
        Series(self.waiting.0.iter().zip(&self.requests.0).map(mean).collect())
    }

    /// Sorts and limits [`Self::routes`].
    pub fn rank_routes(&mut self) {
        self.routes.sort_by(|a, b| {
            let by_errors = b.errors.sum().total_cmp(&a.errors.sum());
            by_errors.then_with(|| b.requests.sum().total_cmp(&a.requests.sum())).then_with(|| a.name.cmp(&b.name))
        });
        self.routes.truncate(MAX_ROUTES);
    }
}

/// The requests of one route at all routers together.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RouteHistory {
    /// The method, and the path with its ids collapsed, such as `GET /orders/{id}`. `other paths` has the rest.
    pub name: String,
    /// Requests per second.
    pub requests: Series,
    /// Those with a status from 400 to 499.
    pub client_errors: Series,
    /// Those with a status from 500.
    pub errors: Series,
    /// Seconds per second that the requests have waited for their status.
    pub waiting: Series,
}

/// One value for each period. `null`: no node has measured then.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Series(pub Vec<Option<f32>>);

impl Series {
    /// The values that were measured, the oldest first.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = f32> + '_ {
        self.0.iter().flatten().copied()
    }

    /// The value of the newest period, or of the one before it while the newest is not measured yet.
    pub fn current(&self) -> Option<f32> {
        self.0.iter().rev().take(2).find_map(|value| *value)
    }

    /// The sum of the measured values.
    pub fn sum(&self) -> f32 {
        self.values().sum()
    }

    /// Adds a series of the same periods.
    ///
    /// ```
    /// use skep_model::history::Series;
    ///
    /// let mut sum = Series::default();
    /// sum.add(&Series(vec![Some(1.0), None, None]));
    /// sum.add(&Series(vec![Some(2.0), Some(5.0), None]));
    /// assert_eq!(sum.0, [Some(3.0), Some(5.0), None]);
    /// ```
    pub fn add(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), None);
        for (sum, value) in self.0.iter_mut().zip(&other.0) {
            *sum = value.map(|value| value + sum.unwrap_or(0.0)).or(*sum);
        }
    }
}
