//! The membership of a node, drains, and the settings and backups of the swarm.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::docker;

/// How the traffic of containers travels between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum DataPath {
    /// VXLAN, unencrypted except for networks with the option `encrypted`. All nodes must reach each other.
    Plain,
    /// All overlay networks use WireGuard. Nodes may be behind NAT.
    Encrypted,
}

/// A node as in `GET /nodes/{id}`. Docker's type lacks `BehindNAT`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeDetails {
    /// What Docker has too.
    #[serde(flatten)]
    pub node: docker::Node,
    /// Other nodes can't connect to this one, because of NAT or a firewall.
    #[serde(rename = "BehindNAT", default, skip_serializing_if = "crate::is_default")]
    pub behind_nat: bool,
}

/// The body of `POST /swarm/init`. Docker's type lacks `Availability`, `AutoLockManagers` and `DataPath`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InitRequest {
    /// The address for connections of other nodes. `None`: that of the node's settings.
    pub listen_addr: Option<String>,
    /// The address at which other nodes reach this one.
    pub advertise_addr: Option<String>,
    /// The address for the traffic of overlay networks.
    pub data_path_addr: Option<String>,
    /// `None`: that of the node's settings, by default encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path: Option<DataPath>,
    /// The UDP port of plain overlay networks. Encrypted ones use the next port.
    pub data_path_port: Option<u32>,
    /// The ranges from which networks get their subnets.
    pub default_addr_pool: Option<Vec<String>>,
    /// The prefix length of these subnets.
    pub subnet_size: Option<u32>,
    /// Makes this manager the only one of its swarm.
    pub force_new_cluster: Option<bool>,
    /// Managers need the unlock key after a restart.
    pub auto_lock_managers: Option<bool>,
    /// `active`, `pause` or `drain`.
    pub availability: Option<String>,
    /// The settings of the swarm.
    pub spec: Option<docker::SwarmSpec>,
}

/// The body of `POST /swarm/join`. Docker's type lacks `Availability`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinRequest {
    /// The address for connections of other nodes. `None`: that of the node's settings.
    pub listen_addr: Option<String>,
    /// The address at which other nodes reach this one.
    pub advertise_addr: Option<String>,
    /// The address for the traffic of overlay networks.
    pub data_path_addr: Option<String>,
    /// The addresses of managers.
    pub remote_addrs: Option<Vec<String>>,
    /// The token of the node's role.
    pub join_token: Option<String>,
    /// `active`, `pause` or `drain`.
    pub availability: Option<String>,
}

/// The body of `POST /swarm/unlock`, and the answer to `GET /swarm/unlockkey`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnlockKey {
    /// Empty: the managers are not locked.
    pub unlock_key: String,
}

/// The query of `POST /nodes/{id}/drain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct DrainQuery {
    /// Stops tasks after their successors run, whatever their update order is.
    pub start_first: bool,
    /// First moves the volumes that keep tasks on the node. The managers drain it when all these moves are done.
    pub move_volumes: bool,
    /// Nodes that are drained at the same time, and so get no volumes.
    pub with: Vec<String>,
}

/// The settings of a swarm that Docker lacks. A missing one stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmSettings {
    /// How long a node may be disconnected before its tasks are replaced, in nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disconnected_timeout: Option<u64>,
    /// How the traffic of containers travels between nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path: Option<DataPath>,
}

/// The query of `POST /swarm/restore`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct RestoreQuery {
    /// The address for connections of other nodes.
    pub listen_addr: String,
    /// The address at which other nodes reach this one.
    pub advertise_addr: String,
    /// The address for the traffic of overlay networks.
    pub data_path_addr: String,
    /// `active`, `pause` or `drain`.
    pub availability: String,
    /// Nodes that may connect again, although they were removed after the backup.
    pub with: Vec<String>,
    /// Nodes that are removed from the restored swarm.
    pub without: Vec<String>,
}

/// The answer to `POST /swarm/restore`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
#[schema(as = RestoredSwarm)]
pub struct Restored {
    /// The id of the first manager.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// What the user has to check, because the backup may be outdated.
    pub warnings: Vec<String>,
    /// When the backup was made.
    pub created: String,
    /// Managers need the unlock key after a restart.
    pub autolock: bool,
    /// The volumes and directories of services whose nodes have not answered.
    pub lost_volumes: Vec<String>,
    /// The repository of the backup has no backups of volumes.
    #[serde(default)]
    pub state_only: bool,
}

/// A line of `GET /swarm/changes`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct StateSignal {
    /// An object has changed since the line before. False: the line only shows that the manager answers.
    pub changed: bool,
}

impl StateSignal {
    /// The longest time between two lines.
    pub const INTERVAL: Duration = Duration::from_secs(1);
}

/// The answer to `GET /certificate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeCertificate {
    /// RFC 3339. The node renews the certificate long before.
    pub expires_at: String,
}
