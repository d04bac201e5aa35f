//! Messages between the daemon and the tunnel's process: one JSON document per line.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use skep_net_paths::Peer;

use crate::Key;

/// The complete configuration of the tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// This node.
    pub own: Own,
    /// The other nodes.
    pub peers: Vec<Peer>,
    /// Whether this node forwards packets between other nodes.
    pub is_relay: bool,
}

/// This node's side of the tunnel. A change interrupts all connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Own {
    /// The node's private key.
    pub key: Key,
    /// The node's address inside the tunnel.
    pub address: IpAddr,
    /// The node's data-path address.
    pub endpoint: IpAddr,
    /// The UDP port, the same on all nodes.
    pub port: u16,
    /// MTU of the tunnel in bytes.
    pub mtu: u16,
}

/// A message to the process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ControlMessage {
    /// Apply a configuration.
    Set(Settings),
    /// Answer, to show that the process is not frozen.
    Ping,
    /// End the process.
    Stop,
}

/// The answer of the process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TunnelResponse {
    /// The request succeeded. Contains the tunnel addresses of the peers without a working direct path.
    Done(BTreeSet<IpAddr>),
    /// The request failed; contains the reason.
    Failed(String),
    /// The process was started with another key, address, port or MTU. The daemon has to start a new one.
    Differs,
}
