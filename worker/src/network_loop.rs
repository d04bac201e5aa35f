//! Passes the swarm's network configuration to the engine. The worker starts this loop.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::{NodeNetwork, listeners};
use skep_net_plan::NodePort;
use skep_netdrv::SilentPeers;
use skep_proto::id::OwnedTaskId;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use crate::assignments::Assignments;
use crate::peers::introductions::{self, NodeAddresses};
use crate::peers::reachability;
use crate::{attachments, network_config};

/// The time between two searches for programs that have begun or ended to listen on a loopback address. The kernel
/// sends no notification, and each search goes through all sockets.
const LISTENERS_INTERVAL: Duration = Duration::from_secs(10);

/// The other nodes that have tasks of services, and those that are not reachable.
pub(crate) struct RemoteNodes {
    pub(crate) others: watch::Sender<BTreeSet<IpAddr>>,
    pub(crate) lost: watch::Receiver<BTreeSet<IpAddr>>,
    /// The nodes that don't answer over the overlay networks.
    pub(crate) silent: watch::Receiver<SilentPeers>,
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
    let mut published = PublishedPorts::new();
    loop {
        let current = Arc::clone(&assigned.borrow_and_update());
        let open = sandboxes.borrow_and_update().clone();
        let (mut desired, problems) = builder.desired(&current, &open);
        let others = reachability::others(&desired);
        nodes.others.send_if_modified(|before| std::mem::replace(before, others) != *before);
        reachability::leave_out(&mut desired, &nodes.lost.borrow_and_update());
        reachability::avoid_silent(&mut desired, &nodes.silent.borrow_and_update());
        let peers = introductions::peers(&desired);
        desired.peer_sources = introductions::differing(&peers, &nodes.sources.borrow_and_update());
        nodes.peers.send_if_modified(|before| std::mem::replace(before, peers) != *before);
        for problem in problems {
            tracing::error!(
                problem,
                generation = current.generation,
                "the managers sent an invalid network configuration"
            );
        }
        let new_ports = published.set(current.kinds().flat_map(network_config::ingress_ports).collect()).await;
        desired.listeners.clone_from(&published.listeners);
        // Before the first assignment, the network configuration of the earlier daemon is kept, unless the stored
        // assignments contain all open sandboxes.
        if current.generation > 0 && current.covers(&open) {
            network.set_swarm(Arc::new(desired), attachments::attachments(&current));
        }
        warn_about_displaced(new_ports).await;
        tokio::select! {
            changed = assigned.changed() => if changed.is_err() { return },
            changed = sandboxes.changed() => if changed.is_err() { return },
            changed = nodes.lost.changed() => if changed.is_err() { return },
            changed = nodes.silent.changed() => if changed.is_err() { return },
            changed = nodes.sources.changed() => if changed.is_err() { return },
            () = published.listeners_changed() => {}
        }
    }
}

/// The ports of the routing mesh, and the programs of this node that have one of them on a loopback address.
struct PublishedPorts {
    ports: BTreeSet<NodePort>,
    listeners: BTreeSet<NodePort>,
    next_search: Instant,
}

impl PublishedPorts {
    fn new() -> Self {
        Self { ports: BTreeSet::new(), listeners: BTreeSet::new(), next_search: Instant::now() }
    }

    /// Returns the ports that are new. Their listeners are known afterwards, so these lose no packet.
    async fn set(&mut self, ports: BTreeSet<NodePort>) -> Vec<NodePort> {
        let new_ports = ports.difference(&self.ports).copied().collect();
        if self.ports != ports {
            self.ports = ports;
            self.search().await;
        }
        new_ports
    }

    /// Waits until the listeners have changed. Can be cancelled, so a search delays no other change.
    async fn listeners_changed(&mut self) {
        while !self.ports.is_empty() {
            sleep_until(self.next_search).await;
            if self.search().await {
                return;
            }
        }
        std::future::pending().await
    }

    /// Returns whether the listeners have changed.
    async fn search(&mut self) -> bool {
        self.next_search = Instant::now() + LISTENERS_INTERVAL;
        let ports = self.ports.clone();
        let Ok(found) = spawn_blocking(move || listeners::on_loopback(&ports)).await else { return false };
        std::mem::replace(&mut self.listeners, found) != self.listeners
    }
}

async fn warn_about_displaced(new_ports: Vec<NodePort>) {
    if new_ports.is_empty() {
        return;
    }
    for problem in spawn_blocking(move || listeners::displaced(new_ports)).await.unwrap_or_default() {
        tracing::warn!(
            problem,
            "a service publishes a port that another program on this node listens on; the service gets the traffic"
        );
    }
}
