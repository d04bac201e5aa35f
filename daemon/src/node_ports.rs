//! Finds the ports between nodes that a firewall closes, for the answers of `swarm init` and `swarm join`.
//!
//! This node's rules are read. Those of the manager can't be, so its port for other nodes is tried.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_net_plan::{Family, Protocol};
use skep_worker::netdrv::firewall::{NodePorts, closed_ports};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::addresses;
use crate::member::{Member, VXLAN_PORT};

/// The deadline of each step. The kernel sends a lost SYN again after one and after three seconds.
const DEADLINE: Duration = Duration::from_secs(4);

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

/// The warnings for a node that has just become a member. `remote`: the manager that it has asked first.
pub(crate) async fn warnings(member: &Member, remote: Option<String>) -> Vec<String> {
    let (addresses, worker) = (member.membership().addresses, member.worker());
    // The first assignment has the swarm's data path port.
    let mut assignments = worker.assignments_changed();
    let _ = timeout(DEADLINE, assignments.wait_for(|assigned| assigned.node().is_some())).await.is_ok();
    let port = worker.assignments().node().and_then(|node| u16::try_from(node.data_path_port).ok());
    let data_path = port.filter(|port| *port != 0).unwrap_or(VXLAN_PORT);

    let (own, remote) = (addresses.data_path, remote.as_deref().map(addresses::with_port));
    let peer = match &remote {
        Some(remote) => resolve(remote, Family::of(own)).await,
        None => None,
    };
    let wanted = NodePorts { family: Family::of(own), ..of(addresses.listen.port(), data_path, peer) };
    let closed = tokio::task::spawn_blocking(move || closed_ports(&wanted)).await;
    let closed = closed.into_iter().flatten().flatten();
    let mut warnings: Vec<String> = closed.map(|obstacle| format!("on this node, {}. {}", obstacle.message, obstacle.advice)).collect();
    // The last condition excludes a manager that is down: the node may have joined through another one.
    if let Some((remote, peer)) = remote.zip(peer)
        && is_closed(&SocketAddr::new(peer, skep_worker::images::PORT).to_string()).await
        && !is_closed(&remote).await
    {
        let (port, advice) = (skep_worker::images::PORT, advice_for_manager(&remote, data_path, Some(own)));
        warnings.push(format!("the manager at {peer} is unreachable on {port}/tcp: {advice}"));
    }
    warnings
}

async fn resolve(address: &str, family: Family) -> Option<IpAddr> {
    let found = timeout(DEADLINE, lookup_host(address)).await.ok()?.ok()?;
    found.map(|address| address.ip()).find(|address| Family::of(*address) == family)
}

async fn is_closed(address: &str) -> bool {
    match timeout(DEADLINE, TcpStream::connect(address)).await {
        Ok(connected) => connected.is_err_and(|error| is_filtered(&error)),
        Err(_) => true,
    }
}
