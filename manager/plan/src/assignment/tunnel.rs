//! What a node needs for the encrypted data path, besides the nodes on its networks.
//!
//! A node that is behind NAT or uses a relay has a tunnel to every other node: any of them may call it, or relay for
//! it. All other pairs are peers only if they share a network, so a large cluster without NAT has no additional cost.

use skep_domain::defaults;
use skep_domain::nodes::is_unreachable;
use skep_proto::v1::{Node, TunnelAssignment, TunnelPeer};
use skep_state::State;

/// `None`: the data path is plain.
pub(super) fn assignment(state: &State, node: &Node) -> Option<TunnelAssignment> {
    if !defaults::is_encrypted(state) {
        return None;
    }
    let peers = match node.is_indirect() {
        true => state.nodes().map(|other| peer(other)).collect(),
        false => state.indirect_nodes().map(|other| peer(other)).collect(),
    };
    Some(TunnelAssignment {
        address: address(node),
        reachability: node.reachability,
        peers,
        relays: node.relays.clone(),
    })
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
