//! `GET /usage`: the resources that the running containers use.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The query of `GET /usage`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct UsageQuery {
    /// Adds the readings of the last hour.
    pub history: bool,
}

/// The resources that a running container uses. Fields have no defaults, because managers validate the answers of nodes
/// with it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerUsage {
    /// The full id, as `GET /containers/json` has it.
    pub id: String,
    /// The name without a slash in front.
    pub name: String,
    /// The reference with which the container was created.
    pub image: String,
    /// The name of the service, if the container belongs to a task.
    pub service: Option<String>,
    /// CPU time in percent of one CPU.
    #[serde(rename = "CPUPercent")]
    pub cpu_percent: f64,
    /// Used memory in bytes.
    pub memory: u64,
    /// The memory that the container may use, in bytes.
    pub memory_limit: u64,
    /// The number of processes and threads.
    #[serde(rename = "PIDs")]
    pub pids: u64,
    /// Received bytes per second.
    pub received: u64,
    /// Sent bytes per second.
    pub sent: u64,
    /// The readings of the last hour, the oldest first. Each has Unix seconds, CPU nanoseconds so far, bytes of memory,
    /// and the bytes that were received and sent so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<Vec<u64>>>)]
    pub history: Option<Vec<Reading>>,
    /// The host name of the container's node, or its id if that name is ambiguous. Only managers add it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The counters of a container at one moment. In JSON, a list of five numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Counters", into = "Counters")]
pub struct Reading {
    /// Unix seconds.
    pub at: u32,
    /// CPU time so far, in nanoseconds.
    pub cpu_ns: u64,
    /// Used memory in bytes.
    pub memory: u64,
    /// Bytes that were received so far.
    pub received: u64,
    /// Bytes that were sent so far.
    pub sent: u64,
}

type Counters = (u32, u64, u64, u64, u64);

impl From<Counters> for Reading {
    fn from((at, cpu_ns, memory, received, sent): Counters) -> Self {
        Self { at, cpu_ns, memory, received, sent }
    }
}

impl From<Reading> for Counters {
    fn from(Reading { at, cpu_ns, memory, received, sent }: Reading) -> Self {
        (at, cpu_ns, memory, received, sent)
    }
}
