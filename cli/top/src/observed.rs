//! The last answers of the node, each with its time and the failure of the last attempt.

use std::collections::HashMap;
use std::time::Duration;

use skep_model::conditions::HealthReport;
use skep_model::docker::Node;
use skep_model::history::{History, Series};
use skep_model::service::Service;
use skep_model::task::Task;
use skep_model::usage::{ContainerUsage, Reading};
use tokio::time::Instant;

/// The time that a graph covers.
pub(crate) const GRAPH_SPAN: Duration = Duration::from_secs(600);
/// The points of a container's graph. A node reads the counters of containers twice a minute.
const CONTAINER_POINTS: usize = 20;

/// What the client's node is. Only a manager answers for other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeRole {
    Manager,
    Worker,
    /// A manager that waits for its unlock key.
    Locked,
    Standalone,
}

/// The objects of a swarm. Empty on nodes that are no managers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    pub(crate) services: Vec<Service>,
    pub(crate) tasks: Vec<Task>,
    pub(crate) nodes: Vec<Node>,
}

/// The running containers.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiveUsage {
    pub(crate) containers: Vec<ContainerUsage>,
    /// Names the nodes that have not answered.
    pub(crate) warning: Option<String>,
}

/// The values of the last [`GRAPH_SPAN`], in the units of [`History`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Trends {
    pub(crate) cpu: Series,
    pub(crate) memory: Series,
    /// Received and sent together.
    pub(crate) network: Series,
}

impl Trends {
    pub(crate) fn of_readings(readings: &[Reading]) -> Self {
        let series = |value: fn(&Reading, &Reading, f32) -> f32| {
            let newest_first = readings.windows(2).rev().map(|pair| {
                let seconds = pair[1].at.checked_sub(pair[0].at).filter(|seconds| *seconds > 0)?;
                Some(value(&pair[0], &pair[1], seconds as f32))
            });
            let mut points: Vec<_> = newest_first.chain(std::iter::repeat(None)).take(CONTAINER_POINTS).collect();
            points.reverse();
            Series(points)
        };
        Self {
            cpu: series(|old, new, seconds| new.cpu_ns.saturating_sub(old.cpu_ns) as f32 / 1e7 / seconds),
            memory: series(|_, new, _| new.memory as f32),
            network: series(|old, new, seconds| {
                (new.received.saturating_sub(old.received) as f32 + new.sent.saturating_sub(old.sent) as f32) / seconds
            }),
        }
    }

    pub(crate) fn of_history(cpu: &Series, memory: &Series, received: &Series, sent: &Series) -> Self {
        let mut network = received.clone();
        network.add(sent);
        Self { cpu: cpu.clone(), memory: memory.clone(), network }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.cpu.add(&other.cpu);
        self.memory.add(&other.memory);
        self.network.add(&other.network);
    }
}

/// Why a request has no answer. The text has no hints, because it has to fit on one line.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("{}", skep_common::error_chain(.0).lines().next().unwrap_or_default())]
    Client(skep_client::Error),
    #[error("no answer within {} seconds", .0.as_secs())]
    Timeout(Duration),
}

pub(crate) type Fetched<T> = Result<T, FetchError>;

/// The result of one request.
#[derive(Debug)]
pub(crate) enum Update {
    Role(Fetched<NodeRole>),
    /// `None`: the node is no manager.
    Health(Fetched<Option<Box<HealthReport>>>),
    Inventory(Fetched<Inventory>),
    Usage(Fetched<LiveUsage>),
    /// By the id of the container.
    Trends(Fetched<HashMap<String, Trends>>),
    History(Fetched<History>),
}

impl Update {
    pub(crate) fn is_failed_contact(&self) -> bool {
        matches!(self, Self::Role(Err(_)))
    }
}

/// The last answer to a request that is repeated.
#[derive(Debug, Default)]
pub(crate) struct Latest<T> {
    pub(crate) value: T,
    /// When the value arrived. `None`: it is the default.
    pub(crate) at: Option<Instant>,
    /// Why the last attempt has failed. The value is old then.
    pub(crate) failure: Option<FetchError>,
}

impl<T> Latest<T> {
    fn set(&mut self, fetched: Fetched<T>, now: Instant) {
        match fetched {
            Ok(value) => *self = Self { value, at: Some(now), failure: None },
            Err(failure) => self.failure = Some(failure),
        }
    }

    /// The value, unless it is missing or old.
    pub(crate) fn current(&self) -> Option<&T> {
        (self.at.is_some() && self.failure.is_none()).then_some(&self.value)
    }
}

/// All that is known about the cluster.
#[derive(Debug)]
pub(crate) struct Observed {
    /// Each node answers this without asking another one, so a failure means that the connection is lost.
    pub(crate) role: Latest<NodeRole>,
    pub(crate) health: Latest<Option<Box<HealthReport>>>,
    pub(crate) inventory: Latest<Inventory>,
    pub(crate) usage: Latest<LiveUsage>,
    pub(crate) trends: Latest<HashMap<String, Trends>>,
    pub(crate) history: Latest<History>,
}

impl Observed {
    pub(crate) fn new(role: NodeRole) -> Self {
        Self {
            role: Latest { value: role, at: None, failure: None },
            health: Latest::default(),
            inventory: Latest::default(),
            usage: Latest::default(),
            trends: Latest::default(),
            history: Latest::default(),
        }
    }

    pub(crate) fn apply(&mut self, update: Update, now: Instant) {
        match update {
            Update::Role(fetched) => self.role.set(fetched, now),
            Update::Health(fetched) => self.health.set(fetched, now),
            Update::Inventory(fetched) => self.inventory.set(fetched, now),
            Update::Usage(fetched) => self.usage.set(fetched, now),
            Update::Trends(fetched) => self.trends.set(fetched, now),
            Update::History(fetched) => self.history.set(fetched, now),
        }
    }

    /// Why the lists are not up to date.
    pub(crate) fn failure(&self) -> Option<&FetchError> {
        [&self.role.failure, &self.inventory.failure, &self.usage.failure].into_iter().find_map(Option::as_ref)
    }

    /// When the oldest part of the lists arrived.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        let inventory = self.inventory.at.filter(|_| self.role.value == NodeRole::Manager);
        inventory.into_iter().chain(self.usage.at).min()
    }
}
