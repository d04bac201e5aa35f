//! A node's part in the encrypted data path, in which all overlay networks use the tunnel.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

/// This node inside the tunnel, and its peers there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    /// This node's tunnel address.
    pub address: Ipv4Addr,
    /// Whether the leader has not reached this node at its data-path address.
    pub behind_nat: bool,
    /// Whether this node may forward packets between other nodes. Only managers do.
    pub is_relay: bool,
    /// By node id.
    pub peers: BTreeMap<String, TunnelPeer>,
}

/// Another node inside the tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelPeer {
    /// Its tunnel address.
    pub address: Ipv4Addr,
    /// Its public key.
    pub key: [u8; 32],
    /// Its data-path address. `None`: it is of the other IP version.
    pub endpoint: Option<IpAddr>,
    /// The id of the manager that forwards the packets to and from it. `None`: they take the direct path.
    pub relay: Option<String>,
    /// Whether it can't be reached at its data-path address.
    pub behind_nat: bool,
    /// Whether the managers have declared it down.
    pub lost: bool,
}
