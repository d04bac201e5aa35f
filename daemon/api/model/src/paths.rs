//! The network paths between the nodes of a swarm.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The query of `GET /swarm/paths`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct PathsQuery {
    /// Only the paths from the node with this id or host name. Empty: those from all nodes.
    pub node: String,
}

/// The way of containers' packets from one node to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodePath {
    /// The host name of the node that has measured the path.
    pub from: String,
    /// The host name of the other node.
    pub to: String,
    /// Whether and how packets arrive.
    pub path: PathKind,
    /// The host name of the manager that relays; empty: none.
    pub relay: String,
    /// The round-trip time in nanoseconds; 0: the path is broken.
    pub round_trip_ns: u64,
    /// The largest packet of a container that arrives, in bytes; 0: not known.
    pub mtu: u32,
    /// What blocks the direct path; empty: nothing.
    pub problem: String,
}

/// Whether and how the packets of one node arrive at another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PathKind {
    /// Without another node between them.
    Direct,
    /// Through a manager.
    Relayed,
    /// No answer arrives, or the node could not measure.
    #[default]
    Broken,
}

/// An element of `GET /paths`: what a node has measured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct MeasuredPath {
    /// The id of the other node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The round-trip time in nanoseconds; missing: the other node did not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_trip_ns: Option<u64>,
    /// The largest packet of a container that arrives, in bytes; 0: not known.
    pub mtu: u32,
}
