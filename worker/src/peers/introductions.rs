//! Finds out from which addresses the packets of other nodes arrive, with the plain data path. A node accepts VXLAN
//! packets from other nodes only.
//!
//! With NAT, the source of a node's packets may differ from its data-path address: on a cloud, packets to a public
//! address come from the public address, and those to a private address from the private one. So a node behind NAT
//! calls each node on its networks, and these call back. The certificate proves who calls, and TCP proves the source
//! address. A source only opens the filter: it never decides where packets are sent. Without NAT, no node calls.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use skep_common::record;
use skep_net_plan::Desired;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::IntroduceRequest;
use skep_proto::v1::introductions_client::IntroductionsClient;
use tokio::sync::watch;

use crate::Connector;
use crate::images::PORT;

/// Time between two calls of a node that did not answer, or that sees another source: it forgets that when it reboots.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two calls of a node that sees the data-path address. A call costs a TLS handshake.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(600);
/// How long a node may take to answer. Its CPUs may be busy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The most calls at the same time.
const MAX_PARALLEL: usize = 32;
/// The most nodes whose source is kept.
const MAX_NODES: usize = 10_000;
/// The largest answer in bytes. It contains one address.
const MAX_ANSWER: usize = 256;

/// An address for each node id.
pub(crate) type NodeAddresses = BTreeMap<OwnedNodeId, IpAddr>;

/// The source addresses of the nodes that have called. Stored, so that a restart of the daemon interrupts no traffic.
#[derive(Debug)]
pub(crate) struct PeerSources {
    file: PathBuf,
    known: watch::Sender<NodeAddresses>,
}

impl PeerSources {
    /// Loads the sources of an earlier daemon.
    pub(crate) fn load(file: PathBuf) -> Self {
        let line = |line: &str| line.split_once(' ').and_then(|(id, source)| Some((id.into(), source.parse().ok()?)));
        let parse =
            |content: &[u8]| std::io::Result::Ok(String::from_utf8_lossy(content).lines().filter_map(line).collect());
        // The other nodes call again, so a damaged file does no lasting harm.
        let known: Option<NodeAddresses> = record::read(&file, parse).unwrap_or_default();
        Self { file, known: watch::Sender::new(known.unwrap_or_default()) }
    }

    /// Replaces the source of a node.
    pub(crate) fn set(&self, node_id: &NodeId, source: IpAddr) {
        self.known.send_if_modified(|known| {
            let is_full = known.len() >= MAX_NODES && !known.contains_key(node_id);
            if is_full || known.insert(node_id.to_owned(), source) == Some(source) {
                return false;
            }
            let lines: Vec<String> = known.iter().map(|(id, source)| format!("{id} {source}")).collect();
            if let Err(error) = record::write(&self.file, lines.join("\n").as_bytes()) {
                let file = self.file.display();
                tracing::warn!(%error, %file, "can't save the IP addresses from which nodes behind NAT connect");
            }
            true
        });
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<NodeAddresses> {
        self.known.subscribe()
    }
}

/// The data-path addresses of the other nodes on this node's unencrypted networks.
pub(crate) fn peers(desired: &Desired) -> NodeAddresses {
    let overlays =
        desired.networks.values().filter_map(|network| network.overlay()).filter(|network| !network.encrypted);
    overlays.flat_map(|network| &network.peers).map(|(id, peer)| (id.as_str().into(), peer.underlay)).collect()
}

/// The sources of these peers that differ from their data-path addresses.
pub(crate) fn differing(peers: &NodeAddresses, sources: &NodeAddresses) -> BTreeMap<String, IpAddr> {
    let differs = |(id, source): &(&OwnedNodeId, &IpAddr)| peers.get(*id).is_some_and(|address| address != *source);
    sources.iter().filter(differs).map(|(id, source)| (id.to_string(), *source)).collect()
}

/// Calls all peers if the machine does not have its data-path address `own`, else those that have called.
pub(crate) async fn introduce(
    own: IpAddr,
    connector: Arc<dyn Connector>,
    mut peers: watch::Receiver<NodeAddresses>,
    mut sources: watch::Receiver<NodeAddresses>,
) {
    let mut next_calls: BTreeMap<(OwnedNodeId, IpAddr), Instant> = BTreeMap::new();
    loop {
        let behind_nat = UdpSocket::bind((own, 0)).is_err();
        let (mut called, callers) = (peers.borrow_and_update().clone(), sources.borrow_and_update().clone());
        called.retain(|id, _| behind_nat || callers.contains_key(id));
        next_calls.retain(|(id, address), at| called.get(id) == Some(address) && *at > Instant::now());
        let due: Vec<_> = called.into_iter().filter(|peer| !next_calls.contains_key(peer)).collect();
        let call = |(id, address): (OwnedNodeId, IpAddr)| {
            let connector = Arc::clone(&connector);
            async move {
                let seen = source_seen_by(connector.as_ref(), &id, address).await;
                let interval = if seen == Some(own) { CONFIRM_INTERVAL } else { REPEAT_INTERVAL };
                ((id, address), Instant::now() + interval)
            }
        };
        next_calls
            .extend(futures::stream::iter(due).map(call).buffer_unordered(MAX_PARALLEL).collect::<Vec<_>>().await);
        let next_call = next_calls.values().min().copied().unwrap_or_else(|| Instant::now() + CONFIRM_INTERVAL);
        tokio::select! {
            () = tokio::time::sleep_until(next_call.into()) => {}
            changed = peers.changed() => if changed.is_err() { return },
            changed = sources.changed() => if changed.is_err() { return },
        }
    }
}

/// Calls a node. `None`: it gave no valid answer.
async fn source_seen_by(connector: &dyn Connector, node_id: &NodeId, address: IpAddr) -> Option<IpAddr> {
    let channel = connector.node(&SocketAddr::new(address, PORT).to_string(), node_id).ok()?;
    let mut client = IntroductionsClient::new(channel).max_decoding_message_size(MAX_ANSWER);
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.introduce(IntroduceRequest {})).await.ok()?.ok()?;
    answer.into_inner().source_address.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_peer_has_one_source_which_survives_a_restart() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (file, address) = (dir.path().join("sources"), |number| IpAddr::from([192, 0, 2, number]));
        let sources = PeerSources::load(file.clone());
        for (id, source) in [("direct", 1), ("translated", 11), ("translated", 12), ("on-no-network", 13)] {
            sources.set(NodeId::new(id), address(source));
        }
        let peers = NodeAddresses::from([("direct".into(), address(1)), ("translated".into(), address(2))]);
        let found = differing(&peers, &PeerSources::load(file).subscribe().borrow());
        assert_eq!(found, BTreeMap::from([("translated".to_owned(), address(12))]));
        Ok(())
    }
}
