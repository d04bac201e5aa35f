//! What a primary and its standby are told. No other node learns of the copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_domain::volumes;
use skep_domain::volumes::pair::Pair;
use skep_proto::formats::VOLUME_CATALOGUE;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{ContainerSpec, MovePhase, Node, StandbyOrder, StandbyOrders};
use skep_state::{Difference, State};

use crate::moves;

/// The orders of a node. `None`: it has none.
pub(crate) fn orders(state: &State, node_id: &NodeId) -> Option<StandbyOrders> {
    let mut orders = StandbyOrders::default();
    for pair in Pair::all(state) {
        if pair.standby.node_id == node_id.as_str() {
            let primary =
                pair.primary().filter(|_| pair.moving().is_none_or(|record| record.phase() != MovePhase::Switched));
            orders.incoming.push(StandbyOrder { images: images(state, &pair), ..order(&pair, primary) });
        } else if pair.primary_id() == node_id.as_str() {
            orders.outgoing.push(order(&pair, pair.node()));
        }
    }
    (orders != StandbyOrders::default()).then_some(orders)
}

fn order(pair: &Pair<'_>, peer: Option<Arc<Node>>) -> StandbyOrder {
    let peer = peer.unwrap_or_default();
    StandbyOrder {
        id: pair.standby.id.clone(),
        volumes: pair.names(),
        peer_node_id: peer.id.clone(),
        peer_address: peer.description().data_path_address.clone(),
        epoch: pair.standby.epoch,
        is_fenced: pair.standby.is_fenced,
        is_revoked: pair.moving().is_some_and(|record| record.adopt && record.standby_id == pair.standby.id),
        images: Vec::new(),
        can_resync: peer.description().wire_version >= VOLUME_CATALOGUE,
        peer_manager_address: peer.manager.as_ref().map(|manager| manager.address.clone()).unwrap_or_default(),
    }
}

/// A failover must not wait for a download.
fn images(state: &State, pair: &Pair<'_>) -> Vec<ContainerSpec> {
    moves::next_images(state, pair.volumes.iter().flat_map(|volume| volumes::users(state, volume)).collect())
}

/// Whether a node is the standby of volumes whose users need an image.
pub(crate) fn needs_image(state: &State, node_id: &NodeId, digest: &str) -> bool {
    let incoming = Pair::all(state).filter(|pair| pair.standby.node_id == node_id.as_str());
    incoming.flat_map(|pair| images(state, &pair)).any(|image| skep_proto::image::digest(&image) == Some(digest))
}

/// The nodes whose orders may differ after a change. `state`: the new one.
pub(crate) fn affected_nodes(state: &State, difference: &Difference) -> BTreeSet<OwnedNodeId> {
    let changed = difference.volumes.iter().flat_map(|(old, new)| old.iter().chain(new));
    // Any change may be about a user or the other node.
    let volumes = changed.chain(state.volumes_with_standby());
    let nodes = volumes.filter_map(|volume| Some([&volume.node_id, &volume.standby.as_ref()?.node_id])).flatten();
    nodes.filter(|id| !id.is_empty()).map(|id| OwnedNodeId::from(id.as_str())).collect()
}
