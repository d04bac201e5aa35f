//! The assignments that the dispatcher has sent in one session.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::bytes::Bytes;
use skep_proto::id::{NetworkId, NodeId, OwnedNetworkId, OwnedNodeId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{Assignment, AssignmentChange, AssignmentKey, AssignmentKind, NetworkPeer};
use skep_state::State;

use super::network::{self, Scope};
use super::tasks::assigned_tasks;
use super::{AssignmentSet, Delta, confinement, diff, for_router, own, task_assignment};
use crate::images::copies;

/// The assignments that a node has when it has processed all messages of its session. Its tasks are not kept: they
/// would need more memory than the state, and each [`Delta`] lists those that have changed.
#[derive(Debug)]
pub struct NodeAssignments {
    node_id: OwnedNodeId,
    networks: BTreeMap<OwnedNetworkId, Subscription>,
    /// Assignments that only this node receives.
    set: AssignmentSet,
    /// The images of which the node keeps a copy.
    image_copies: Vec<String>,
    /// The assignments of its router. Sessions share them.
    routes: Arc<AssignmentSet>,
    /// Whether it has the addresses of all nodes.
    has_machines: bool,
}

/// How a node receives a network.
#[derive(Debug, PartialEq)]
struct Subscription {
    scope: Scope,
    /// The node itself, if the scope does not include it.
    own_peer: Option<NetworkPeer>,
}

impl NodeAssignments {
    /// The assignments of a node that has received none yet.
    pub fn new(node_id: &NodeId) -> Self {
        Self {
            node_id: node_id.to_owned(),
            networks: BTreeMap::new(),
            set: AssignmentSet::new(),
            image_copies: Vec::new(),
            routes: Arc::default(),
            has_machines: false,
        }
    }

    /// All assignments of the node, as a complete change. `encoded` returns the assignments of a network, see
    /// [`super::encoded_network`]. The caller sets the generation.
    pub fn complete(
        &mut self,
        state: &State,
        mut encoded: impl FnMut(&NetworkId, Scope) -> Vec<Bytes>,
    ) -> AssignmentChange {
        self.image_copies = copies::of_node(state, &self.node_id);
        self.routes = for_router(state, &self.node_id, None);
        (self.networks, self.set) = self.own(state);
        let tasks = assigned_tasks(state, &self.node_id).map(|task| task_assignment(state, task));
        self.has_machines = confinement::needs_machines(state, &self.node_id);
        let machines = self.has_machines.then(|| confinement::machines(state)).into_iter().flatten();
        let kept = self.set.values().chain(self.routes.values()).map(|item| item.as_ref().clone());
        AssignmentChange {
            complete: true,
            put: kept.chain(tasks).chain(machines).collect(),
            networks: self.networks.iter().flat_map(|(id, how)| how.complete(id, &mut encoded)).collect(),
            ..AssignmentChange::default()
        }
    }

    /// Updates the assignments to the new state of `delta`. Returns the change to send, if there is one. The caller may
    /// leave out each delta whose [`Delta::audience`] does not include the node.
    pub fn update(
        &mut self,
        state: &State,
        delta: &Delta,
        mut encoded: impl FnMut(&NetworkId, Scope) -> Vec<Bytes>,
    ) -> Option<AssignmentChange> {
        let mut change = AssignmentChange::default();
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
        self.update_machines(state, delta, &mut change);
        let mut earlier = None;
        if delta.affects(&self.node_id)
            || self.has_machines && delta.routes.is_some()
            || had_no_routes != self.routes.is_empty()
        {
            let (networks, set) = self.own(state);
            let (put, remove) = diff(&self.set, &set);
            change.put.extend(put.into_iter().map(Arc::unwrap_or_clone));
            let left = self.networks.keys().filter(|id| !networks.contains_key(*id));
            let left = left.map(|id| AssignmentKey { kind: AssignmentKind::Network.into(), id: id.to_string() });
            change.remove.extend(left.chain(remove));
            earlier = Some(std::mem::replace(&mut self.networks, networks));
            self.set = set;
        }
        for (id, task) in delta.tasks_of(&self.node_id) {
            match task {
                Some(task) => change.put.push(task_assignment(state, task)),
                None => change.remove.push(AssignmentKey { kind: AssignmentKind::Task.into(), id: id.to_string() }),
            }
        }
        for (id, how) in &self.networks {
            match earlier.as_ref().is_none_or(|earlier| earlier.get(id) == Some(how)) {
                true => change.networks.extend_from_slice(delta.network(id, how.scope)),
                false => change.networks.extend(how.complete(id, &mut encoded)),
            }
        }
        let empty = change.put.is_empty() && change.remove.is_empty() && change.networks.is_empty();
        debug_assert!(
            empty || delta.audience().is_none_or(|nodes| nodes.contains(&self.node_id)),
            "node {} would miss a change in a large cluster",
            self.node_id
        );
        (!empty).then_some(change)
    }

    fn update_machines(&mut self, state: &State, delta: &Delta, change: &mut AssignmentChange) {
        let had_machines = self.has_machines;
        if delta.affects(&self.node_id) {
            self.has_machines = confinement::needs_machines(state, &self.node_id);
        }
        let key = |id: &NodeId| AssignmentKey { kind: AssignmentKind::Machine.into(), id: id.to_string() };
        if had_machines {
            change.remove.extend(delta.machines.iter().filter(|(_, new)| new.is_none()).map(|(id, _)| key(id)));
        }
        match (had_machines, self.has_machines) {
            (true, true) => change.put.extend(delta.machines.values().flatten().cloned()),
            (false, true) => change.put.extend(confinement::machines(state)),
            (true, false) => change.remove.extend(state.nodes().map(|node| key(node.id()))),
            (false, false) => {}
        }
    }

    fn own(&self, state: &State) -> (BTreeMap<OwnedNetworkId, Subscription>, AssignmentSet) {
        let Some(node) = state.node(&self.node_id) else { return Default::default() };
        let (networks, set) = own(state, &node, self.image_copies.clone(), !self.routes.is_empty());
        let subscribe = |id: OwnedNetworkId| {
            let scope = Scope::of(state, &id, node.id());
            let own_peer = match network::peer(state, &node, &id) {
                Some(Kind::Peer(peer)) if scope == Scope::Entry => Some(peer),
                _ => None,
            };
            (id, Subscription { scope, own_peer })
        };
        (networks.into_iter().map(subscribe).collect(), set)
    }
}

impl Subscription {
    fn complete(&self, id: &NetworkId, encoded: &mut impl FnMut(&NetworkId, Scope) -> Vec<Bytes>) -> Vec<Bytes> {
        let mut pieces = encoded(id, self.scope);
        if let Some(peer) = self.own_peer.clone() {
            pieces.extend(network::encode(id, false, vec![Assignment { kind: Some(Kind::Peer(peer)) }], Vec::new()));
        }
        pieces
    }
}
