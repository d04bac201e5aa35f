//! This node's peers inside the tunnel, with the encrypted data path. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_net_plan::{Tunnel, TunnelPeer};
use skep_proto::v1::{self, NetworkPeer, NodeAssignment, Reachability, Role};

use super::{LocalNode, same_family};

/// `on_networks`: the nodes on this node's networks. `None`: the data path is plain, or the node has no tunnel address
/// yet.
pub(super) fn tunnel<'a>(
    node: &NodeAssignment,
    on_networks: impl Iterator<Item = &'a NetworkPeer>,
    local: &LocalNode,
) -> Option<Tunnel> {
    let assigned = node.tunnel.as_ref()?;
    // The additional peers come last, because only they say who is behind NAT.
    let all = on_networks.map(of_network).chain(assigned.peers.iter().cloned());
    let mut peers = BTreeMap::new();
    for peer in all.filter(|peer| peer.node_id != local.node_id.as_str()) {
        let relay = assigned.relays.get(&peer.node_id).cloned();
        peers.extend(checked(&peer, relay, local.underlay.address).map(|checked| (peer.node_id, checked)));
    }
    Some(Tunnel {
        address: assigned.address.parse().ok()?,
        behind_nat: assigned.reachability() != Reachability::Direct,
        is_relay: node.role() == Role::Manager,
        peers,
    })
}

fn of_network(peer: &NetworkPeer) -> v1::TunnelPeer {
    v1::TunnelPeer {
        node_id: peer.node_id.clone(),
        address: peer.vtep.clone(),
        key: peer.tunnel_key.clone(),
        endpoint: peer.endpoint.clone(),
        behind_nat: false,
        lost: peer.lost,
    }
}

/// `None`: the node has not connected yet, so it has no key.
fn checked(peer: &v1::TunnelPeer, relay: Option<String>, own: IpAddr) -> Option<TunnelPeer> {
    Some(TunnelPeer {
        address: peer.address.parse().ok()?,
        key: peer.key.as_ref().try_into().ok()?,
        endpoint: same_family(&peer.endpoint, own),
        relay,
        behind_nat: peer.behind_nat,
        lost: peer.lost,
    })
}
