//! Ports that the cluster uses on its nodes. Services can't publish them.

use std::collections::BTreeSet;

use skep_proto::v1::Protocol;
use skep_state::State;

use crate::defaults;

/// Default port of managers.
const MANAGER_PORT: u32 = 2377;
/// Port for traffic between nodes in Docker Swarm.
const NODE_PORT: u32 = 7946;

/// The reserved ports of a cluster.
#[derive(Debug)]
pub struct Reserved {
    /// TCP.
    managers: BTreeSet<u32>,
    /// UDP.
    data_path: u32,
}

impl Reserved {
    /// Includes the ports of all managers.
    pub fn of(state: &State) -> Self {
        let addresses =
            state.managers().filter_map(|node| node.manager.as_ref()).map(|manager| manager.address.as_str());
        let managers = addresses.filter_map(port).chain([MANAGER_PORT]).collect();
        Self { managers, data_path: defaults::data_path_port(state) }
    }

    /// The purpose for which the cluster reserves the port.
    pub fn user_of(&self, port: u32, protocol: Protocol) -> Option<&'static str> {
        match protocol {
            Protocol::Tcp if self.managers.contains(&port) => Some("the managers"),
            Protocol::Tcp | Protocol::Udp if port == NODE_PORT => Some("traffic between nodes"),
            Protocol::Udp if port == self.data_path => Some("overlay traffic between nodes"),
            _ => None,
        }
    }
}

/// The port of an address `host:port`.
pub fn port(address: &str) -> Option<u32> {
    address.rsplit_once(':')?.1.parse::<u16>().ok().map(u32::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_of_addresses() {
        for (address, expected) in [
            ("10.0.0.1:2399", Some(2399)),
            ("[fd00::1]:2400", Some(2400)),
            ("manager.example:1", Some(1)),
            ("10.0.0.1", None),
            ("10.0.0.1:", None),
            ("10.0.0.1:70000", None),
            ("", None),
        ] {
            assert_eq!(port(address), expected, "{address}");
        }
    }
}
