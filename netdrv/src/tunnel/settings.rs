//! Computes the settings of the tunnel's process from the desired state. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_net_plan::{Desired, Encapsulation, Tunnel, TunnelPeer};
use skep_tunnel::{Key, Nat, Own, Peer, Settings};

/// `key`: that of the machine. `mtu`: of the network between the nodes.
pub(crate) fn settings(desired: &Desired, key: Key, mtu: u32) -> Settings {
    let own = Own {
        key: key.for_node(desired.swarm.as_deref().unwrap_or_default()),
        address: desired.vtep(),
        endpoint: desired.underlay.address,
        // The port after VXLAN's. It must be the same on all nodes.
        port: desired.underlay.port.saturating_add(1),
        mtu: u16::try_from(Encapsulation::of(desired).tunnel_mtu(mtu)).unwrap_or(u16::MAX),
    };
    match &desired.tunnel {
        Some(tunnel) => {
            let peers = tunnel.peers.values().map(|peer| tunnel_peer(tunnel, peer)).collect();
            Settings { own, peers, is_relay: tunnel.is_relay }
        }
        None => Settings { own, peers: peers_of_encrypted_networks(desired), is_relay: false },
    }
}

fn tunnel_peer(tunnel: &Tunnel, peer: &TunnelPeer) -> Peer {
    // A node behind NAT opens the path itself. Hosting providers take packets to private addresses for a port scan.
    let must_wait = peer.behind_nat && !tunnel.behind_nat;
    Peer {
        key: peer.key,
        address: peer.address.into(),
        endpoint: peer.endpoint.filter(|_| !must_wait),
        relay: peer.relay.as_ref().and_then(|id| tunnel.peers.get(id)).map(|relay| relay.address.into()),
        nat: match (tunnel.behind_nat, peer.behind_nat) {
            (false, false) => Nat::Neither,
            (true, true) => Nat::Both,
            (true, false) | (false, true) => Nat::One,
        },
        is_down: peer.lost,
    }
}

/// The peers with the plain data path, where a node has its data-path address inside the tunnel too.
fn peers_of_encrypted_networks(desired: &Desired) -> Vec<Peer> {
    let overlays = desired.networks.values().filter_map(|network| network.overlay());
    let nodes = overlays.filter(|network| network.encrypted).flat_map(|network| &network.peers);
    let mut peers: BTreeMap<IpAddr, (&String, &skep_net_plan::Peer)> = BTreeMap::new();
    for (id, node) in nodes.filter(|(_, node)| node.tunnel_key.is_some()) {
        // The tunnel chooses the key by the address. A node may have got the address of one that is down.
        let liveness = |id: &str, node: &skep_net_plan::Peer| (!node.lost, has_ready_task(desired, id));
        let replaces = |(other_id, other): &(&String, &skep_net_plan::Peer)| {
            *other_id != id && liveness(id, node) > liveness(other_id, other)
        };
        if peers.get(&node.underlay).is_none_or(replaces) {
            peers.insert(node.underlay, (id, node));
        }
    }
    let peer =
        |(address, key)| Peer { key, address, endpoint: Some(address), relay: None, nat: Nat::Neither, is_down: false };
    peers.into_iter().filter_map(|(address, (_, node))| Some((address, node.tunnel_key?))).map(peer).collect()
}

fn has_ready_task(desired: &Desired, node_id: &str) -> bool {
    let mut endpoints = desired.services.values().flat_map(|service| &service.endpoints);
    endpoints.any(|endpoint| endpoint.ready && endpoint.node_id == node_id)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use skep_net_plan::{Ipv4Net, Network, Overlay, Peer as Node, Underlay};

    use super::*;

    #[test]
    fn peers_of_encrypted_networks_are_listed_once() {
        let node = |number: u8, tunnel_key: Option<[u8; 32]>| {
            let (underlay, balancer) = (Ipv4Addr::new(192, 0, 2, number).into(), Ipv4Addr::new(10, 0, 1, number));
            (format!("n{number}"), Node { underlay, balancer, tunnel_key, path_mtu: None, lost: false })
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
        let peers: Vec<_> = settings.peers.iter().map(|peer| (peer.key, peer.address)).collect();
        assert_eq!(peers, [([1; 32], Ipv4Addr::new(192, 0, 2, 1).into())]);
        assert_eq!((settings.own.port, settings.own.mtu), (4790, 1440));
    }

    #[test]
    fn only_a_node_behind_nat_tries_the_private_address_of_another_one() {
        let (address, endpoint) = (Ipv4Addr::new(240, 0, 0, 1), Some([192, 168, 1, 2].into()));
        let peer = TunnelPeer { address, key: [1; 32], endpoint, relay: None, behind_nat: true, lost: false };
        for (behind_nat, expected) in [(false, (None, Nat::One)), (true, (endpoint, Nat::Both))] {
            let found = tunnel_peer(&Tunnel { address, behind_nat, is_relay: false, peers: BTreeMap::new() }, &peer);
            assert_eq!((found.endpoint, found.nat), expected);
        }
    }
}
