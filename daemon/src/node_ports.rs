//! The ports between nodes, and how to open them in a firewall.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};

use skep_common::reach::is_public;
use skep_net_plan::{Family, Protocol};
use skep_proto::v1::{NodeAssignment, Reachability};
use skep_worker::netdrv::firewall::NodePorts;

use crate::addresses::{self, VXLAN_PORT};

/// The UDP ports of a swarm's overlay networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DataPorts {
    /// The port of VXLAN. The tunnel has the next one.
    pub vxlan: u16,
    /// Whether all overlay networks use the tunnel.
    pub is_encrypted: bool,
}

impl Default for DataPorts {
    fn default() -> Self {
        Self { vxlan: VXLAN_PORT, is_encrypted: true }
    }
}

impl DataPorts {
    /// `vxlan` may be 0 for the default.
    pub(crate) fn new(vxlan: u16, is_encrypted: bool) -> Self {
        Self { vxlan: if vxlan == 0 { VXLAN_PORT } else { vxlan }, is_encrypted }
    }

    /// The ports of the swarm that has sent this assignment.
    pub(crate) fn assigned(node: &NodeAssignment) -> Self {
        Self::new(u16::try_from(node.data_path_port).unwrap_or_default(), node.tunnel.is_some())
    }

    pub(crate) fn tunnel(self) -> u16 {
        self.vxlan.saturating_add(1)
    }

    /// The port that the ingress network uses between nodes.
    pub(crate) fn main(self) -> u16 {
        if self.is_encrypted { self.tunnel() } else { self.vxlan }
    }

    /// The ports that must be open. A plain swarm may have single encrypted networks.
    fn all(self) -> Vec<u16> {
        if self.is_encrypted { vec![self.tunnel()] } else { vec![self.vxlan, self.tunnel()] }
    }
}

/// Whether the managers can't connect to the node with this assignment. Such a node needs no open port.
pub(crate) fn is_behind_nat(node: &NodeAssignment) -> bool {
    node.tunnel.as_ref().is_some_and(|tunnel| tunnel.reachability() == Reachability::BehindNat)
}

/// The ports of a node whose manager listens on `listen`. `peer`: the address of another node.
pub(crate) fn of(listen: u16, data: DataPorts, peer: Option<IpAddr>) -> NodePorts {
    let tcp = [listen, skep_worker::images::PORT].map(|port| (Protocol::Tcp, port));
    let udp = data.all().into_iter().map(|port| (Protocol::Udp, port));
    NodePorts { ports: tcp.into_iter().chain(udp).collect(), family: peer.map_or(Family::Ip, Family::of), peer }
}

/// Whether a connection failed as it does at a firewall. Without one, a machine refuses it.
pub(crate) fn is_filtered(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::PermissionDenied)
}

/// How to open the ports of the manager at `address` (`host:port`) for the node with the address `own`.
pub(crate) fn advice_for_manager(address: &str, data: DataPorts, own: Option<IpAddr>) -> String {
    let listen = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(addresses::PORT);
    // A manager on the internet sees the address of the NAT instead of a private one.
    let is_on_internet = address.parse::<SocketAddr>().is_ok_and(|address| is_public(address.ip()));
    let commands = of(listen, data, own.filter(|own| is_public(*own) || !is_on_internet)).commands();
    format!("open the ports between nodes on that machine, and in the firewall of its cloud; {commands}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_names_the_ports_of_the_swarm_and_the_source_that_the_manager_sees() {
        for (manager, data, expected) in [
            ("10.1.1.1:2377", DataPorts::default(), "udp from 10.1.1.2 to any port 4790;"),
            ("10.1.1.1:2377", DataPorts::new(0, false), "udp from 10.1.1.2 to any port 4789,4790;"),
            ("203.0.113.1:2377", DataPorts::new(5000, true), "udp from ADDRESS to any port 5001;"),
        ] {
            let advice = advice_for_manager(manager, data, Some([10, 1, 1, 2].into()));
            assert!(advice.contains(expected), "{advice}");
        }
    }
}
