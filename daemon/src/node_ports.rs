//! The ports between nodes, and how to open them in a firewall.

use std::io::{self, ErrorKind};
use std::net::IpAddr;

use skep_net_plan::{Family, Protocol};
use skep_worker::netdrv::firewall::NodePorts;

use crate::addresses;

/// The ports of a node whose manager listens on `listen`. `peer`: the address of another node.
pub(crate) fn of(listen: u16, data_path: u16, peer: Option<IpAddr>) -> NodePorts {
    let tcp = [listen, skep_worker::images::PORT].map(|port| (Protocol::Tcp, port));
    let udp = [data_path, data_path.saturating_add(1)].map(|port| (Protocol::Udp, port));
    NodePorts { ports: [tcp, udp].concat(), family: peer.map_or(Family::Ip, Family::of), peer }
}

/// Whether a connection failed as it does at a firewall. Without one, a machine refuses it.
pub(crate) fn is_filtered(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::PermissionDenied)
}

/// How to open the ports of the manager at `address` (`host:port`) for the node with the address `own`.
pub(crate) fn advice_for_manager(address: &str, data_path: u16, own: Option<IpAddr>) -> String {
    let listen = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(addresses::PORT);
    let commands = of(listen, data_path, own).commands();
    format!("open the ports between nodes on that machine, and in the firewall of its cloud; {commands}")
}
