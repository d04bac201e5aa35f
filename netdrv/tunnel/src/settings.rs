//! Messages between the daemon and the tunnel's process: one JSON document per line.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use skep_common::tunnel;

use crate::Key;

/// The public key of a node.
pub(crate) type PublicKey = [u8; 32];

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

/// Another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its public key.
    pub key: [u8; 32],
    /// Its address inside the tunnel.
    pub address: IpAddr,
    /// Where packets go until it has sent one. `None`: it has to send first.
    pub endpoint: Option<IpAddr>,
    /// The tunnel address of the peer that forwards the packets to and from it. `None`: they take the direct path.
    pub relay: Option<IpAddr>,
    /// Which ends of the path are behind NAT.
    pub nat: Nat,
    /// Whether the managers have declared it down.
    pub is_down: bool,
}

/// Which ends of a path are behind NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Nat {
    /// Each node can open the path.
    Neither,
    /// The path stays open only while packets use it.
    One,
    /// There is a direct path only if the nodes share a network.
    Both,
}

/// The address at which the direct path to a node is probed. `None`: the data path is plain.
pub(crate) fn probe_address(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(inner) if tunnel::is_tunnel_address(address) => Some(tunnel::probe_address(inner)),
        _ => None,
    }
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
