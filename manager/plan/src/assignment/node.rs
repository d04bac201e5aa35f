//! The assignments that the dispatcher has sent in one session.

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::bytes::Bytes;
use skep_proto::id::{NetworkId, NodeId, OwnedNetworkId, OwnedNodeId};
use skep_proto::v1::{AssignmentChange, AssignmentKey, AssignmentKind};
use skep_state::State;

use super::{AssignmentSet, Delta, diff, for_router, own};
use crate::images::copies;

/// The assignments that a node has when it has processed all messages of its session.
#[derive(Debug)]
pub struct NodeAssignments {
    node_id: OwnedNodeId,
    /// Ids of the networks that the node receives.
    networks: BTreeSet<OwnedNetworkId>,
    /// Assignments that only this node receives.
    set: AssignmentSet,
    /// The images of which the node keeps a copy.
    image_copies: Vec<String>,
    /// The assignments of its router. Sessions share them.
    routes: Arc<AssignmentSet>,
}

impl NodeAssignments {
    /// The assignments of a node that has received none yet.
    pub fn new(node_id: &NodeId) -> Self {
        Self {
            node_id: node_id.to_owned(),
            networks: BTreeSet::new(),
            set: AssignmentSet::new(),
            image_copies: Vec::new(),
            routes: Arc::default(),
        }
    }

    /// All assignments of the node, as a complete change. `encoded` returns the assignments of a network, see
    /// [`super::encoded_network`]. The caller sets the generation.
    pub fn complete(&mut self, state: &State, mut encoded: impl FnMut(&NetworkId) -> Vec<Bytes>) -> AssignmentChange {
        self.image_copies = copies::of_node(state, &self.node_id);
        self.routes = for_router(state, &self.node_id, None);
        (self.networks, self.set) = self.own(state);
        AssignmentChange {
            complete: true,
            put: self.set.values().chain(self.routes.values()).map(|item| item.as_ref().clone()).collect(),
            networks: self.networks.iter().flat_map(|id| encoded(id)).collect(),
            ..AssignmentChange::default()
        }
    }

    /// Updates the assignments to the new state of `delta`. Returns the change to send, if there is one.
    pub fn update(
        &mut self,
        state: &State,
        delta: &Delta,
        mut encoded: impl FnMut(&NetworkId) -> Vec<Bytes>,
    ) -> Option<AssignmentChange> {
        let mut change = AssignmentChange::default();
        let mut joined = Vec::new();
        if delta.affects_copies(&self.node_id) {
            self.image_copies = copies::of_node(state, &self.node_id);
        }
        let had_no_routes = self.routes.is_empty();
        if let Some(all) = &delta.routes {
            let routes = for_router(state, &self.node_id, Some(all));
            let (put, remove) = diff(&self.routes, &routes);
            (change.put, change.remove) = (put.into_iter().map(Arc::unwrap_or_clone).collect(), remove);
            self.routes = routes;
        }
        if delta.affects(&self.node_id) || had_no_routes != self.routes.is_empty() {
            let (networks, set) = self.own(state);
            let (put, remove) = diff(&self.set, &set);
            change.put.extend(put.into_iter().map(Arc::unwrap_or_clone));
            let network =
                |id: &OwnedNetworkId| AssignmentKey { kind: AssignmentKind::Network.into(), id: id.to_string() };
            change.remove.extend(self.networks.difference(&networks).map(network).chain(remove));
            joined.extend(networks.difference(&self.networks).cloned());
            self.networks.retain(|id| networks.contains(id));
            self.set = set;
        }
        let changed = delta.networks().filter(|(id, _)| self.networks.contains(*id));
        change.networks = changed.flat_map(|(_, pieces)| pieces.iter().cloned()).collect();
        for id in joined {
            change.networks.extend(encoded(&id));
            self.networks.insert(id);
        }
        let empty = change.put.is_empty() && change.remove.is_empty() && change.networks.is_empty();
        (!empty).then_some(change)
    }

    fn own(&self, state: &State) -> (BTreeSet<OwnedNetworkId>, AssignmentSet) {
        state
            .node(&self.node_id)
            .map(|node| own(state, &node, self.image_copies.clone(), !self.routes.is_empty()))
            .unwrap_or_default()
    }
}
