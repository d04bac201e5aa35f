//! Passes the swarm's network configuration to the engine. The worker starts this loop.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use skep_engine::{NodeNetwork, listeners};
use skep_proto::id::OwnedTaskId;
use tokio::sync::watch;

use crate::assignments::Assignments;
use crate::peers::introductions::{self, NodeAddresses};
use crate::peers::reachability;
use crate::{attachments, network_config};

/// The other nodes that have tasks of services, and those that are not reachable.
pub(crate) struct RemoteNodes {
    pub(crate) others: watch::Sender<BTreeSet<IpAddr>>,
    pub(crate) lost: watch::Receiver<BTreeSet<IpAddr>>,
    /// The nodes on this node's networks, and the addresses from which their packets arrive.
    pub(crate) peers: watch::Sender<NodeAddresses>,
    pub(crate) sources: watch::Receiver<NodeAddresses>,
}

/// Updates the desired network configuration when assignments or open sandboxes change.
pub(crate) async fn configure_network(
    mut assigned: watch::Receiver<Arc<Assignments>>,
    mut sandboxes: watch::Receiver<Vec<OwnedTaskId>>,
    mut nodes: RemoteNodes,
    network: NodeNetwork,
    facts: network_config::LocalNode,
) {
    let mut builder = network_config::ConfigBuilder::new(facts);
    let mut published = BTreeSet::new();
    loop {
        let current = Arc::clone(&assigned.borrow_and_update());
        let open = sandboxes.borrow_and_update().clone();
        let (mut desired, problems) = builder.desired(&current, &open);
        let others = reachability::others(&desired);
        nodes.others.send_if_modified(|before| std::mem::replace(before, others) != *before);
        reachability::leave_out(&mut desired, &nodes.lost.borrow_and_update());
        let peers = introductions::peers(&desired);
        desired.peer_sources = introductions::differing(&peers, &nodes.sources.borrow_and_update());
        nodes.peers.send_if_modified(|before| std::mem::replace(before, peers) != *before);
        for problem in problems {
            tracing::error!(
                problem,
                generation = current.generation,
                "the network configuration of an assignment is invalid"
            );
        }
        let ports: BTreeSet<_> = current.kinds().flat_map(network_config::ingress_ports).collect();
        // Before the first assignment, the network configuration of the earlier daemon is kept, unless the stored
        // assignments contain all open sandboxes.
        if current.generation > 0 && current.covers(&open) {
            network.set_swarm(Arc::new(desired), attachments::attachments(&current));
        }
        let new_ports: Vec<_> = ports.difference(&published).copied().collect();
        published = ports;
        if !new_ports.is_empty() {
            for taken in tokio::task::spawn_blocking(move || listeners::taken(new_ports)).await.unwrap_or_default() {
                tracing::warn!(
                    problem = taken,
                    "a service publishes a port on which a program listens; the service gets the traffic"
                );
            }
        }
        tokio::select! {
            changed = assigned.changed() => if changed.is_err() { return },
            changed = sandboxes.changed() => if changed.is_err() { return },
            changed = nodes.lost.changed() => if changed.is_err() { return },
            changed = nodes.sources.changed() => if changed.is_err() { return },
        }
    }
}
