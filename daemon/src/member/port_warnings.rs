//! Finds what keeps a new member and the other nodes apart, for the answers of `swarm init`, `swarm join` and
//! `swarm update --data-path`.
//!
//! This node's firewall rules are read. Those of other nodes can't be, so the manager's port for other nodes and the
//! paths of the ingress network are tried.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_domain::text::names;
use skep_net_plan::Family;
use skep_proto::v1::Reachability;
use skep_proto::v1::assignment::Kind;
use skep_worker::Worker;
use skep_worker::assignments::Assignments;
use skep_worker::netdrv::Driver;
use skep_worker::netdrv::firewall::{NodePorts, closed_ports};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, timeout};

use crate::addresses;
use crate::member::Member;
use crate::node_ports::{self, DataPorts, advice_for_manager, is_filtered};

/// The deadline of each step. The kernel sends a lost SYN again after one and after three seconds.
const DEADLINE: Duration = Duration::from_secs(4);
/// How long the other nodes may take to answer. The leader chooses a relay after about five seconds.
const PATHS_DEADLINE: Duration = Duration::from_secs(10);

/// The warnings for a node that has just become a member. `remote`: the manager that it has asked first.
pub(crate) async fn warnings(member: &Member, driver: &Driver, remote: Option<String>) -> Vec<String> {
    let (addresses, worker) = (member.membership().addresses, member.worker());
    // The first assignment has the swarm's data path.
    wait_for(worker, DEADLINE, |assigned| assigned.node().is_some()).await;
    let data = worker.assignments().node().map(DataPorts::assigned).unwrap_or_default();

    let (own, remote) = (addresses.data_path, remote.as_deref().map(addresses::with_port));
    let peer = match &remote {
        Some(remote) => resolve(remote, Family::of(own)).await,
        None => None,
    };
    let wanted = NodePorts { family: Family::of(own), ..node_ports::of(addresses.listen.port(), data, peer) };
    let mut warnings = closed_here(wanted).await;
    let Some(remote) = remote else { return warnings };
    if !warnings.is_empty() && is_behind_nat(worker).await {
        warnings.clear();
    }
    let (of_manager, of_paths) =
        tokio::join!(closed_at_manager(&remote, peer, data, own), broken_paths(worker, driver, data));
    warnings.into_iter().chain(of_manager).chain(of_paths).collect()
}

/// The warning after a switch of the data path. Once this node has switched, only nodes that have switched too answer.
pub(crate) async fn after_switch(worker: &Worker, driver: &Driver, is_encrypted: bool) -> Option<String> {
    let has_switched =
        |assigned: &Assignments| assigned.node().is_some_and(|node| node.tunnel.is_some() == is_encrypted);
    if !wait_for(worker, DEADLINE, has_switched).await {
        return Some(
            "connectivity was not tested: this node is still on the old data path. Run: skep node paths".to_owned(),
        );
    }
    let (assignments, mut status) = (worker.assignments(), driver.status());
    // A failure shows in the test of the paths.
    let _ = timeout(DEADLINE, status.wait_for(|status| status.applied >= assignments.generation)).await.is_ok();
    let broken = broken_paths(worker, driver, assignments.node().map(DataPorts::assigned).unwrap_or_default()).await?;
    let former = if is_encrypted { "plain" } else { "encrypted" };
    Some(format!("{broken}. To switch back, run: skep swarm update --data-path {former}"))
}

/// Returns whether the assignments meet a condition in time.
async fn wait_for(worker: &Worker, deadline: Duration, condition: impl Fn(&Assignments) -> bool) -> bool {
    let mut assignments = worker.assignments_changed();
    timeout(deadline, assignments.wait_for(|assigned| condition(assigned))).await.is_ok_and(|found| found.is_ok())
}

/// Waits until the leader has tested whether it can connect to this node. It does that only in an encrypted swarm.
async fn is_behind_nat(worker: &Worker) -> bool {
    let is_tested = |assigned: &Assignments| {
        let tunnel = assigned.node().and_then(|node| node.tunnel.as_ref());
        tunnel.is_none_or(|tunnel| tunnel.reachability() != Reachability::Untested)
    };
    wait_for(worker, DEADLINE, is_tested).await;
    worker.assignments().node().is_some_and(node_ports::is_behind_nat)
}

async fn closed_here(wanted: NodePorts) -> Vec<String> {
    let closed = tokio::task::spawn_blocking(move || closed_ports(&wanted)).await;
    let closed = closed.into_iter().flatten().flatten();
    closed.map(|obstacle| format!("on this node, {}. {}", obstacle.message, obstacle.advice)).collect()
}

/// `peer`: the address of the manager `remote`.
async fn closed_at_manager(remote: &str, peer: Option<IpAddr>, data: DataPorts, own: IpAddr) -> Option<String> {
    let (peer, port) = (peer?, skep_worker::images::PORT);
    // The second condition excludes a manager that is down: the node may have joined through another one.
    let is_filtered = is_closed(&SocketAddr::new(peer, port).to_string()).await && !is_closed(remote).await;
    let advice = advice_for_manager(remote, data, Some(own));
    is_filtered.then(|| format!("the manager at {peer} is unreachable on {port}/tcp: {advice}"))
}

/// Waits until the other nodes answer on the ingress network.
async fn broken_paths(worker: &Worker, driver: &Driver, data: DataPorts) -> Option<String> {
    let has_ingress =
        |assigned: &Assignments| assigned.kinds().any(|kind| matches!(kind, Kind::Network(network) if network.ingress));
    if !wait_for(worker, DEADLINE, has_ingress).await {
        let reason = "this node has no address on an ingress network yet";
        return Some(format!("the paths to other nodes were not tested: {reason}. On a manager, run: skep node paths"));
    }
    let is_behind_nat = is_behind_nat(worker).await;
    let silent = driver.path_test().wait_for_peers(Instant::now() + PATHS_DEADLINE).await;
    let own_error = driver.status().borrow().last_error.clone();
    (!silent.is_empty()).then(|| match own_error {
        Some(error) => format!("containers of this node can't reach other nodes: its network setup failed: {error}"),
        None => silent_peers_warning(&silent, data, is_behind_nat),
    })
}

fn silent_peers_warning(silent: &[IpAddr], data: DataPorts, is_behind_nat: bool) -> String {
    let advice = match (data.is_encrypted, is_behind_nat) {
        (true, true) => {
            "Allow outgoing traffic to that port here. `skep node paths` on a manager shows what else blocks it"
        }
        (true, false) => "Open that port in the firewalls of both sides",
        (false, _) => {
            "Open that port in the firewalls of both sides. If a node is behind NAT, run on a manager: \
             skep swarm update --data-path encrypted"
        }
    };
    let (addresses, port) = (names(silent.iter().map(IpAddr::to_string)), data.main());
    format!("containers of this node can't reach all nodes: no answer from {addresses} on {port}/udp. {advice}")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_names_the_addresses_and_the_port_of_the_swarm() {
        let silent = [IpAddr::from([203, 0, 113, 5]), IpAddr::from([203, 0, 113, 6])];
        for (is_encrypted, port) in [(true, 4790), (false, 4789)] {
            let warning = silent_peers_warning(&silent, DataPorts::new(0, is_encrypted), false);
            assert!(warning.contains(&format!("203.0.113.5, 203.0.113.6 on {port}/udp")), "{warning}");
            assert_eq!(warning.contains("--data-path encrypted"), !is_encrypted, "{warning}");
        }
    }
}
