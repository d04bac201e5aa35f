//! Tests the paths to other nodes on demand: for `skep node paths`, and when this node joins a swarm.
//!
//! The balancers of two nodes exchange ICMP echoes, which take the same way as the packets of containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use skep_net_kernel::ns::Namespace;
use skep_net_kernel::path::{EchoAnswer, EchoId, echo};
use skep_net_plan::{Desired, Network, Overlay};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::error::Result;
use crate::paths::{ANSWER_TIMEOUT, MAX_PARALLEL_PROBES, SLOW_ANSWER_TIMEOUT, SMALL_PACKET, largest_packets};
use crate::pins::Pins;

/// How long a measurement waits for each of its echoes. The first one may wait for a handshake, and one may be lost.
/// Only the last one allows for a slow path, because a node that is down makes each one take its full time.
const ECHO_TIMEOUTS: [Duration; 3] = [ANSWER_TIMEOUT, ANSWER_TIMEOUT, SLOW_ANSWER_TIMEOUT];
/// After this time, a measurement starts with no further nodes. It takes up to 12 s more, and a manager waits 20 s.
const MEASURING_TIME: Duration = Duration::from_secs(7);
/// The most nodes that a new node tests. A closed port shows with any such selection.
const MAX_AWAITED_PEERS: usize = 32;
/// How long the first echo of a new node waits for answers. Short, because the others may not know the node yet.
const FIRST_TIMEOUT: Duration = Duration::from_millis(10);

/// Tests the paths to other nodes.
#[derive(Debug)]
pub struct PathTest {
    desired: watch::Receiver<Arc<Desired>>,
    pins: Pins,
}

/// The result for the path to one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PathMetrics {
    /// The shortest round trip; `None`: the node did not answer.
    pub round_trip: Option<Duration>,
    /// The largest packet of a container that arrives, in bytes; `None`: it is not known.
    pub mtu: Option<u16>,
}

/// Another node on a network.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TestedPeer {
    node_id: String,
    balancer: Ipv4Addr,
}

impl PathTest {
    pub(crate) fn new(desired: watch::Receiver<Arc<Desired>>, pins: Pins) -> Self {
        Self { desired, pins }
    }

    /// Measures the paths to the nodes that share an overlay network with this one. Returns them by node id. If many
    /// nodes don't answer, some are left out.
    ///
    /// # Errors
    /// This node's balancer on such a network can't be used.
    pub async fn measure(&self) -> Result<BTreeMap<String, PathMetrics>> {
        let (desired, until) = (Arc::clone(&self.desired.borrow()), Instant::now() + MEASURING_TIME);
        let mut measured = BTreeMap::new();
        for (network, targets) in targets(&desired) {
            for group in targets.chunks(MAX_PARALLEL_PROBES) {
                if Instant::now() < until {
                    measured.extend(self.measure_group(&network, group).await?);
                }
            }
        }
        Ok(measured)
    }

    async fn measure_group(&self, network: &str, targets: &[TestedPeer]) -> Result<BTreeMap<String, PathMetrics>> {
        let mut shortest: BTreeMap<Ipv4Addr, Duration> = BTreeMap::new();
        for timeout in ECHO_TIMEOUTS {
            let answers = self.echo(network, EchoId::unique(), targets, timeout).await?;
            for (balancer, EchoAnswer { round_trip, .. }) in answers {
                shortest.entry(balancer).and_modify(|time| *time = round_trip.min(*time)).or_insert(round_trip);
            }
        }
        let (_, largest) = largest_packets(&self.pins, network, shortest.keys().copied().collect()).await?;
        let metrics =
            |balancer| PathMetrics { round_trip: shortest.get(balancer).copied(), mtu: largest.get(balancer).copied() };
        Ok(targets.iter().map(|target| (target.node_id.clone(), metrics(&target.balancer))).collect())
    }

    /// Waits until the other nodes answer on the ingress network. Returns the data-path addresses of those that have
    /// not answered by the deadline. Nodes that are down don't count.
    pub async fn wait_for_peers(mut self, deadline: Instant) -> Vec<IpAddr> {
        // At the deadline, the loop returns at once.
        let _ = timeout_at(deadline, self.desired.wait_for(|desired| ingress(desired).is_some())).await.is_ok();
        let (mut answered, mut timeout) = (BTreeSet::new(), FIRST_TIMEOUT);
        // The same for all echoes, so that late answers count.
        let echo_id = EchoId::unique();
        loop {
            let desired = Arc::clone(&self.desired.borrow());
            let Some(network) = ingress(&desired) else { return Vec::new() };
            let silent = awaited(network, &answered);
            if silent.is_empty() || Instant::now() >= deadline {
                return silent.iter().filter_map(|target| data_path_address(&desired, network, target)).collect();
            }
            let next_echo = Instant::now() + timeout;
            // The balancer may not exist yet.
            let answers = self.echo(&network.id, echo_id, &silent, timeout).await.unwrap_or_default();
            if answers.len() < silent.len() {
                sleep_until(next_echo).await;
            }
            answered.extend(answers.into_keys());
            timeout = ANSWER_TIMEOUT.min(timeout * 2);
        }
    }

    async fn echo(
        &self,
        network: &str,
        id: EchoId,
        targets: &[TestedPeer],
        timeout: Duration,
    ) -> Result<BTreeMap<Ipv4Addr, EchoAnswer>> {
        let pin = self.pins.balancer(network)?;
        let addresses: Vec<Ipv4Addr> = targets.iter().map(|target| target.balancer).collect();
        Ok(spawn_blocking(move || echo(&Namespace::open(&pin)?, id, &addresses, &[SMALL_PACKET], timeout)).await??)
    }
}

/// The networks that carry IPv4 on the swarm's data path. In a plain swarm, encrypted networks have another path.
fn usable_networks(desired: &Desired) -> impl Iterator<Item = &Overlay> {
    let overlays = desired.networks.values().filter_map(|network| Network::overlay(network));
    let with_ipv4 = overlays.filter(|network| network.ipv6.as_ref().is_none_or(|ipv6| !ipv6.only));
    with_ipv4.filter(|network| desired.tunnel.is_some() || !network.encrypted || network.ingress)
}

fn ingress(desired: &Desired) -> Option<&Overlay> {
    usable_networks(desired).find(|network| network.ingress)
}

/// The other nodes by network id. Each node is on one network only, if possible the ingress network.
fn targets(desired: &Desired) -> BTreeMap<String, Vec<TestedPeer>> {
    let mut networks: Vec<&Overlay> = usable_networks(desired).collect();
    networks.sort_by_key(|network| !network.ingress);
    let (mut targets, mut seen) = (BTreeMap::<String, Vec<TestedPeer>>::new(), BTreeSet::new());
    for network in networks {
        for (node_id, peer) in network.peers.iter().filter(|(node_id, _)| seen.insert(*node_id)) {
            let target = TestedPeer { node_id: node_id.clone(), balancer: peer.balancer };
            targets.entry(network.id.clone()).or_default().push(target);
        }
    }
    targets
}

/// The nodes for which a new node still waits. `answered`: the addresses of balancers.
fn awaited(network: &Overlay, answered: &BTreeSet<Ipv4Addr>) -> Vec<TestedPeer> {
    let live = network.peers.iter().filter(|(_, peer)| !peer.lost).take(MAX_AWAITED_PEERS);
    let silent = live.filter(|(_, peer)| !answered.contains(&peer.balancer));
    silent.map(|(node_id, peer)| TestedPeer { node_id: node_id.clone(), balancer: peer.balancer }).collect()
}

fn data_path_address(desired: &Desired, network: &Overlay, target: &TestedPeer) -> Option<IpAddr> {
    let endpoint = desired.tunnel.as_ref().and_then(|tunnel| tunnel.peers.get(&target.node_id)?.endpoint);
    endpoint.or_else(|| Some(network.peers.get(&target.node_id)?.underlay))
}

#[cfg(test)]
mod tests {
    use skep_net_plan::{Ipv4Net, Peer};

    use super::*;

    /// A network with the nodes of these numbers. Node 3 is down.
    fn network(id: &str, nodes: &[u8]) -> Overlay {
        let peer = |number: &u8| {
            let (underlay, balancer) = ([192, 0, 2, *number].into(), [10, 0, 0, *number].into());
            (format!("n{number}"), Peer { underlay, balancer, tunnel_key: None, path_mtu: None, lost: *number == 3 })
        };
        let empty = Overlay::new(id, id, 1, Ipv4Net::default(), Ipv4Addr::UNSPECIFIED);
        let peers = nodes.iter().map(peer).collect();
        Overlay { ingress: id == "ingress", encrypted: id == "encrypted", peers, ..empty }
    }

    fn ids(targets: &[TestedPeer]) -> Vec<&str> {
        targets.iter().map(|target| target.node_id.as_str()).collect()
    }

    #[test]
    fn each_node_is_measured_once_and_the_ingress_network_comes_first() {
        let networks = [network("app", &[1, 4]), network("encrypted", &[5]), network("ingress", &[1, 2])];
        let networks = networks.map(|network| (network.id.clone(), Arc::new(Network::Overlay(network))));
        let targets = targets(&Desired { networks: networks.into(), ..Desired::default() });
        let found: Vec<_> = targets.iter().map(|(network, targets)| (network.as_str(), ids(targets))).collect();
        assert_eq!(found, [("app", vec!["n4"]), ("ingress", vec!["n1", "n2"])]);
    }

    #[test]
    fn a_new_node_waits_for_a_limited_number_of_live_nodes() {
        let answered = BTreeSet::from([Ipv4Addr::new(10, 0, 0, 1)]);
        assert_eq!(ids(&awaited(&network("ingress", &[1, 2, 3]), &answered)), ["n2"]);
        let many: Vec<u8> = (1..100).collect();
        assert_eq!(awaited(&network("ingress", &many), &answered).len(), MAX_AWAITED_PEERS - 1);
    }
}
