//! What a node knows about another one. The daemon sends it to the tunnel's process.

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use skep_common::tunnel;

/// The public key of a node.
pub type PublicKey = [u8; 32];

/// Another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The WireGuard public key of the peer.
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
pub fn probe_address(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(inner) if tunnel::is_tunnel_address(address) => Some(tunnel::probe_address(inner)),
        _ => None,
    }
}
