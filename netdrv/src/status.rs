//! The driver's status for the worker.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use skep_net_plan::Sandbox;

/// The state of a node's network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// The generation that is in force in the node's namespace and in every balancer. Endpoints that it doesn't contain
    /// get no new connections through this node.
    pub applied: u64,
    /// The swarm to which `applied` belongs; `None`: the node is in no swarm.
    pub swarm: Option<String>,
    /// The state of each open or desired sandbox.
    pub sandboxes: BTreeMap<String, SandboxState>,
    /// The IPv6 addresses on which the proxy listens.
    pub proxies: BTreeSet<SocketAddr>,
    /// The number of steps that repaired changes by other programs.
    pub repaired: u64,
    /// How often the driver resynced because of notifications.
    pub woken: u64,
    /// Nodes to which the path MTU is smaller than this node's, with the largest packet of a container that arrives.
    pub narrow_paths: BTreeMap<IpAddr, u32>,
    /// The smallest path MTU to another node, in bytes; `None`: no path is narrower than this node's link.
    pub path_mtu: Option<u32>,
    /// The first error of the last round; `None`: it succeeded.
    pub last_error: Option<String>,
}

/// The state of one sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SandboxState {
    /// The sandbox is not open yet, or its attachments or one of its networks are unknown.
    Pending,
    /// The sandbox is attached to all its networks, and its resolver runs.
    Ready {
        /// Its address on the gateway bridge.
        gateway_address: Option<Ipv4Addr>,
        /// The attachments that are in force.
        shown: Arc<Sandbox>,
    },
    /// A step failed and is repeated.
    Failed {
        /// The error.
        why: String,
    },
}
