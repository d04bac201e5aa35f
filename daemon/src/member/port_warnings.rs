//! Finds the ports between nodes that a firewall closes, for the answers of `swarm init` and `swarm join`.
//!
//! This node's rules are read. Those of the manager can't be, so its port for other nodes is tried.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_net_plan::Family;
use skep_worker::netdrv::firewall::{NodePorts, closed_ports};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::addresses::{self, VXLAN_PORT};
use crate::member::Member;
use crate::node_ports::{self, advice_for_manager, is_filtered};

/// The deadline of each step. The kernel sends a lost SYN again after one and after three seconds.
const DEADLINE: Duration = Duration::from_secs(4);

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
    let wanted = NodePorts { family: Family::of(own), ..node_ports::of(addresses.listen.port(), data_path, peer) };
    let closed = tokio::task::spawn_blocking(move || closed_ports(&wanted)).await;
    let closed = closed.into_iter().flatten().flatten();
    let mut warnings: Vec<String> =
        closed.map(|obstacle| format!("on this node, {}. {}", obstacle.message, obstacle.advice)).collect();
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
