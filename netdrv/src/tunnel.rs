//! The encrypted tunnel of a node with encrypted networks: its namespace, and the settings of its process.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skep_net_plan::{Desired, Overlay, tunnel_mtu};
use skep_tunnel::{Client, Key, Own, Peer, Settings};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::error::Result;

/// How long a round waits for the tunnel's process. All containers of the node wait for the round, so a slower request
/// continues in the background.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two pings of the process, and between two attempts to start it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Settings for encrypted networks. The running binary must call `skep_tunnel::run` for `tunnel DIRECTORY`.
#[derive(Debug, Clone)]
pub struct Encryption {
    /// The node's private key.
    pub key: Key,
}

/// What the process should do.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Wanted {
    /// The process of an earlier daemon stays as it is.
    Unknown,
    Running(Arc<Settings>),
    Stopped,
}

/// The result of the last attempt to reach a wanted state.
type Outcome = (Wanted, std::result::Result<(), skep_tunnel::Error>);

#[derive(Debug)]
pub(crate) struct Tunnel {
    wanted: watch::Sender<Wanted>,
    outcome: watch::Receiver<Outcome>,
    _supervisor: AbortOnDropHandle<()>,
    pub(crate) key: Key,
    /// The file at which the namespace is pinned.
    pub(crate) namespace: PathBuf,
}

impl Tunnel {
    pub(crate) fn new(encryption: &Encryption, directory: &Path) -> Self {
        let wanted = watch::Sender::new(Wanted::Unknown);
        let (report, outcome) = watch::channel((Wanted::Unknown, Ok(())));
        let supervisor = tokio::spawn(supervise(Client::new(directory.to_owned()), wanted.subscribe(), report));
        let _supervisor = AbortOnDropHandle::new(supervisor);
        Self { wanted, outcome, _supervisor, key: encryption.key, namespace: directory.join("ns") }
    }

    /// Keeps a process with these settings running.
    pub(crate) async fn set(&mut self, settings: Settings) -> Result<()> {
        Ok(self.request(Wanted::Running(Arc::new(settings))).await?)
    }

    /// Ends the process.
    pub(crate) async fn stop(&mut self) {
        let _ = self.request(Wanted::Stopped).await;
    }

    /// Waits for the result only if the state is new, so that a slow process does not delay each round.
    async fn request(&mut self, wanted: Wanted) -> std::result::Result<(), skep_tunnel::Error> {
        let is_new = self.wanted.send_if_modified(|before| std::mem::replace(before, wanted.clone()) != wanted);
        let limit = if is_new { ROUND_TIMEOUT } else { Duration::ZERO };
        match timeout(limit, self.outcome.wait_for(|(attempted, _)| *attempted == wanted)).await {
            Ok(Ok(outcome)) => outcome.1.clone(),
            Ok(Err(_)) | Err(_) => Err(skep_tunnel::Error::Silent),
        }
    }
}

/// Keeps the process in the wanted state. It has a task of its own, because a round may take long, or fail for other
/// reasons.
async fn supervise(mut client: Client, mut wanted: watch::Receiver<Wanted>, outcome: watch::Sender<Outcome>) {
    loop {
        let current = wanted.borrow_and_update().clone();
        let result = match &current {
            Wanted::Unknown => Ok(()),
            Wanted::Running(settings) => client.ensure(settings).await,
            Wanted::Stopped => {
                client.stop().await;
                Ok(())
            }
        };
        let (is_running, is_healthy) = (matches!(current, Wanted::Running(_)), result.is_ok());
        let _previous = outcome.send_replace((current, result));
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = client.ended(), if is_healthy => {}
            () = sleep(CHECK_INTERVAL), if is_running => {}
        }
    }
}

pub(crate) fn encrypted(desired: &Desired) -> impl Iterator<Item = &Overlay> {
    desired.networks.values().filter_map(|network| network.overlay()).filter(|network| network.encrypted)
}

/// The tunnel's settings.
pub(crate) fn settings(desired: &Desired, key: Key, mtu: u32) -> Settings {
    let mut peers: BTreeMap<IpAddr, (&String, &skep_net_plan::Peer)> = BTreeMap::new();
    let with_key = encrypted(desired).flat_map(|network| &network.peers).filter(|(_, node)| node.tunnel_key.is_some());
    for (id, node) in with_key {
        // The tunnel chooses the key by the address. A node may have got the address of one that is down.
        let liveness = |id: &str, node: &skep_net_plan::Peer| (!node.lost, has_ready_task(desired, id));
        let replaces = |(other_id, other): &(&String, &skep_net_plan::Peer)| {
            *other_id != id && liveness(id, node) > liveness(other_id, other)
        };
        if peers.get(&node.underlay).is_none_or(replaces) {
            peers.insert(node.underlay, (id, node));
        }
    }
    let peers = peers.into_iter().filter_map(|(address, (_, node))| Some(Peer { key: node.tunnel_key?, address }));
    let own = Own {
        key,
        address: desired.underlay.address,
        // The port after VXLAN's. It must be the same on all nodes.
        port: desired.underlay.port.saturating_add(1),
        mtu: u16::try_from(tunnel_mtu(mtu, desired.underlay.address)).unwrap_or(u16::MAX),
    };
    Settings { own, peers: peers.collect() }
}

fn has_ready_task(desired: &Desired, node_id: &str) -> bool {
    let mut endpoints = desired.services.values().flat_map(|service| &service.endpoints);
    endpoints.any(|endpoint| endpoint.ready && endpoint.node_id == node_id)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use skep_net_plan::{Ipv4Net, Network, Peer as Node, Underlay};

    use super::*;

    #[test]
    fn peers_of_encrypted_networks_are_listed_once() {
        let node = |number: u8, key: Option<[u8; 32]>| {
            let underlay = Ipv4Addr::new(192, 0, 2, number).into();
            (
                format!("n{number}"),
                Node {
                    underlay,
                    balancer: Ipv4Addr::new(10, 0, 1, number),
                    tunnel_key: key,
                    path_mtu: None,
                    lost: false,
                },
            )
        };
        let network = |id: &str, encrypted, peers| {
            let subnet = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 1, 0), 24);
            let overlay = Overlay { encrypted, peers, ..Overlay::new(id, id, 1, subnet, Ipv4Addr::new(10, 0, 1, 9)) };
            (id.to_owned(), Arc::new(Network::Overlay(overlay)))
        };
        let desired = Desired {
            underlay: Underlay { address: Ipv4Addr::new(192, 0, 2, 9).into(), port: 4789, mtu: 0 },
            networks: BTreeMap::from([
                network("a", true, BTreeMap::from([node(1, Some([1; 32])), node(2, None)])),
                network("b", true, BTreeMap::from([node(1, Some([1; 32]))])),
                network("c", false, BTreeMap::from([node(3, Some([3; 32]))])),
            ]),
            ..Desired::default()
        };
        let settings = settings(&desired, Key::generate(), 1500);
        assert_eq!(settings.peers, [Peer { key: [1; 32], address: Ipv4Addr::new(192, 0, 2, 1).into() }]);
        assert_eq!((settings.own.port, settings.own.mtu), (4790, 1440));
    }
}
