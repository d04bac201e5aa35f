//! How other nodes reach a node.

use std::net::Ipv4Addr;

use skep_common::tunnel;

use crate::v1::{Cluster, DataPath, Node, Reachability};

impl Cluster {
    /// Whether all overlay networks use the tunnel.
    pub fn is_encrypted(&self) -> bool {
        self.spec().data_path() == DataPath::Encrypted
    }
}

impl Node {
    /// Its address inside the tunnel. `None`: the leader has not assigned one yet.
    pub fn tunnel_address(&self) -> Option<Ipv4Addr> {
        tunnel::address(self.tunnel_number)
    }

    /// Whether the leader could not connect to it at its data-path address.
    pub fn is_behind_nat(&self) -> bool {
        self.reachability() == Reachability::BehindNat
    }

    /// Whether it is behind NAT or uses a relay.
    pub fn is_indirect(&self) -> bool {
        self.is_behind_nat() || !self.relays.is_empty()
    }

    /// The IP address at which other nodes call its daemon. Empty before its first session.
    pub fn call_address(&self) -> String {
        match self.tunnel_address() {
            Some(address) if self.is_behind_nat() => address.to_string(),
            _ => self.description().data_path_address.clone(),
        }
    }
}
