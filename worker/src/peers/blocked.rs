//! Reports the nodes to which the tunnel has no working direct path. The leader chooses relays for them.

use std::sync::Arc;

use skep_netdrv::BlockedPeers;
use skep_proto::v1::assignment::Kind;
use tokio::sync::watch;

use crate::assignments::Assignments;
use crate::facts::Facts;

/// Runs until it is dropped.
pub(crate) async fn report(
    facts: Facts,
    mut blocked: watch::Receiver<BlockedPeers>,
    mut assigned: watch::Receiver<Arc<Assignments>>,
) {
    loop {
        let current = Arc::clone(&assigned.borrow_and_update());
        let node_ids = node_ids(&current, &blocked.borrow_and_update());
        facts.update(|facts| facts.blocked_node_ids = node_ids);
        tokio::select! {
            Ok(()) = blocked.changed() => {}
            changed = assigned.changed() => if changed.is_err() { return },
        }
    }
}

/// Until the tunnel's process has answered, the relays stay as they are: a restart of the daemon must not end them.
fn node_ids(assignments: &Assignments, blocked: &BlockedPeers) -> Vec<String> {
    let Some(tunnel) = assignments.node().and_then(|node| node.tunnel.as_ref()) else { return Vec::new() };
    let Some(blocked) = blocked else { return tunnel.relays.keys().cloned().collect() };
    if blocked.is_empty() {
        return Vec::new();
    }
    let on_networks = assignments.kinds().filter_map(|kind| match kind {
        Kind::Peer(peer) => Some((&peer.node_id, &peer.vtep)),
        _ => None,
    });
    let peers = on_networks.chain(tunnel.peers.iter().map(|peer| (&peer.node_id, &peer.address)));
    let found = peers.filter(|(_, address)| address.parse().is_ok_and(|address| blocked.contains(&address)));
    let mut node_ids: Vec<String> = found.map(|(id, _)| id.clone()).collect();
    node_ids.sort();
    node_ids.dedup();
    node_ids
}
