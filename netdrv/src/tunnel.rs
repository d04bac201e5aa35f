//! The encrypted tunnel of a node with encrypted networks: its namespace, and the settings of its process.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skep_net_plan::{Desired, Overlay, tunnel_mtu};
use skep_tunnel::{Client, Key, Own, Peer, Settings};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Result};

/// How long a round waits for the tunnel's process. All containers of the node wait for the round, so a slower request
/// continues in the background.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);

/// Settings for encrypted networks.
#[derive(Debug, Clone)]
pub struct Encryption {
    /// The `skep` binary. `skep tunnel DIRECTORY` runs the tunnel's process.
    pub exe: PathBuf,
    /// The node's private key.
    pub key: Key,
}

#[derive(Debug)]
pub(crate) struct Tunnel {
    client: Arc<Mutex<Client>>,
    /// The request that an earlier round stopped waiting for.
    late: Option<AbortOnDropHandle<Result<()>>>,
    pub(crate) key: Key,
    /// The file at which the namespace is pinned.
    pub(crate) namespace: PathBuf,
}

impl Tunnel {
    pub(crate) fn new(encryption: &Encryption, directory: &Path) -> Self {
        let client = Client::new(encryption.exe.clone(), directory.to_owned());
        Self { client: Arc::new(Mutex::new(client)), late: None, key: encryption.key, namespace: directory.join("ns") }
    }

    /// Sends the settings to the process. Once the process was late, rounds don't wait for it until it answers again.
    pub(crate) async fn set(&mut self, settings: Settings) -> Result<()> {
        let silent = || Err(skep_tunnel::Error::Silent.into());
        let mut wait = ROUND_TIMEOUT;
        if let Some(late) = self.late.take_if(|late| late.is_finished()) {
            if matches!(late.await?, Err(Error::Tunnel(skep_tunnel::Error::Silent))) {
                wait = Duration::ZERO;
            }
        } else if self.late.is_some() {
            return silent();
        }
        let client = Arc::clone(&self.client);
        let request = async move { client.lock().await.set(&settings).await.map_err(Error::from) };
        let mut request = AbortOnDropHandle::new(tokio::spawn(request));
        let Ok(answer) = timeout(wait, &mut request).await else {
            self.late = Some(request);
            return silent();
        };
        answer?
    }

    /// Ends the process. If it does not answer, it ends later, when it finds that its namespace was removed.
    pub(crate) async fn stop(&mut self) {
        self.late = None;
        let _ = timeout(ROUND_TIMEOUT, async { self.client.lock().await.stop().await }).await;
    }
}

pub(crate) fn encrypted(desired: &Desired) -> impl Iterator<Item = &Overlay> {
    desired.networks.values().filter_map(|network| network.overlay()).filter(|network| network.encrypted)
}

/// The tunnel's settings.
pub(crate) fn settings(desired: &Desired, key: Key, mtu: u32) -> Settings {
    let mut peers: BTreeMap<IpAddr, (&str, Peer)> = BTreeMap::new();
    for (id, node) in encrypted(desired).flat_map(|network| &network.peers) {
        let Some(key) = node.tunnel_key else { continue };
        // The tunnel chooses the key by the address. A node may have got the address of one that is down.
        let replaces = |(other, _): &(&str, Peer)| *other != id.as_str() && has_ready_task(desired, id);
        if peers.get(&node.underlay).is_none_or(replaces) {
            peers.insert(node.underlay, (id.as_str(), Peer { key, address: node.underlay }));
        }
    }
    let own = Own {
        key,
        address: desired.underlay.address,
        // The port after VXLAN's. It must be the same on all nodes.
        port: desired.underlay.port.saturating_add(1),
        mtu: u16::try_from(tunnel_mtu(mtu, desired.underlay.address)).unwrap_or(u16::MAX),
    };
    Settings { own, peers: peers.into_values().map(|(_, peer)| peer).collect() }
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
