//! What a node needs for the encrypted data path, besides the nodes on its networks.
//!
//! A node behind NAT has a tunnel to every other node, because any of them may call it. A relay has one to the nodes
//! for which it relays. All other pairs are peers only if they share a network, so a large cluster without NAT has no
//! additional cost.

use skep_domain::defaults;
use skep_domain::nodes::is_unreachable;
use skep_proto::v1::{Node, TunnelAssignment, TunnelPeer};
use skep_state::State;

/// `None`: the data path is plain.
pub(super) fn assignment(state: &State, node: &Node) -> Option<TunnelAssignment> {
    if !defaults::is_encrypted(state) {
        return None;
    }
    Some(TunnelAssignment {
        address: address(node),
        reachability: node.reachability,
        peers: additional_peers(state, node),
        relays: node.relays.clone(),
    })
}

fn additional_peers(state: &State, node: &Node) -> Vec<TunnelPeer> {
    if node.is_behind_nat() {
        return state.nodes().map(|other| peer(other)).collect();
    }
    let uses_relay = |user: &Node, relay: &Node| user.relays.values().any(|id| *id == relay.id);
    let is_manager = node.manager.is_some();
    let callers =
        state.indirect_nodes().filter(|other| other.is_behind_nat() || (is_manager && uses_relay(other, node)));
    let relays = state.managers().filter(|manager| !manager.is_behind_nat() && uses_relay(node, manager));
    callers.chain(relays).map(|other| peer(other)).collect()
}

pub(super) fn peer(node: &Node) -> TunnelPeer {
    TunnelPeer {
        node_id: node.id.clone(),
        address: address(node),
        key: node.description().tunnel_key.clone(),
        endpoint: node.description().data_path_address.clone(),
        behind_nat: node.is_behind_nat(),
        lost: is_unreachable(node),
    }
}

/// Where the VXLAN packets of a node go. Empty: it has no address yet.
pub(super) fn vtep(state: &State, node: &Node) -> String {
    if defaults::is_encrypted(state) { address(node) } else { node.description().data_path_address.clone() }
}

fn address(node: &Node) -> String {
    node.tunnel_address().map(|address| address.to_string()).unwrap_or_default()
}
