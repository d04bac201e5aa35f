//! Remembers the updates that wait for capacity, data or images, so that a round reads their tasks only if they may
//! continue.
//!
//! This only saves time: an orchestrator that tries each of them in each round comes to the same result.
//!
//! Cost: each one is checked against the changed nodes and volumes. Its tasks are read after a change of one of them,
//! of their nodes or data, of a node that may have room or gets its images, or of more than 64 nodes at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::{NodeId, OwnedNodeId, OwnedServiceId, ServiceId};
use skep_proto::v1::{Service, Task};
use skep_state::State;

use super::target::Target;
use crate::images::requests;
use crate::round::dirty::changed_nodes;
use crate::round::slot_key::{SlotKey, tasks_in};
use crate::schedule::{PlaceInputs, may_suit};
use crate::volumes::changed_inputs;

/// The check of a node reads its tasks. If more nodes have changed, it is quicker to try the updates.
const MAX_CHECKED_NODES: usize = 64;

/// The updates whose next step depends on more than their service and its tasks.
#[derive(Debug, Default)]
pub(crate) struct WatchedUpdates {
    updates: BTreeMap<OwnedServiceId, WatchedUpdate>,
    /// None of them could continue in this state.
    checked: Option<State>,
}

#[derive(Debug)]
struct WatchedUpdate {
    service: Arc<Service>,
    inputs: PlaceInputs,
    /// The nodes that get images for its next tasks.
    prepared: BTreeSet<OwnedNodeId>,
}

impl WatchedUpdates {
    /// Removes and returns the services whose update may continue. Call it after each change of the state.
    pub(crate) fn take_due(&mut self, view: &State) -> Vec<OwnedServiceId> {
        let Some(old) = self.checked.take().filter(|_| !self.updates.is_empty()) else { return Vec::new() };
        self.checked = Some(view.clone());
        let difference = view.since(&old);
        let (nodes, data) = (changed_nodes(&difference), changed_inputs(view, &difference));
        let is_due = |update: &WatchedUpdate| {
            nodes.len() > MAX_CHECKED_NODES
                || data.iter().any(|changed| update.inputs.sites.range(changed.clone()).next().is_some())
                || nodes.iter().any(|node| update.depends_on(&old, view, node))
        };
        self.updates.extract_if(.., |_, update| is_due(update)).map(|(id, _)| id).collect()
    }

    /// Adds a service for which this round has decided nothing, if it has such an update.
    pub(crate) fn add(&mut self, view: &State, service: Arc<Service>, inputs: PlaceInputs) {
        let places = requests::preparation(&service).into_iter().flat_map(|preparation| &preparation.places);
        let prepared: BTreeSet<_> = places.map(|place| place.node_id().to_owned()).collect();
        if inputs != PlaceInputs::default() || !prepared.is_empty() {
            self.updates.insert(service.id().to_owned(), WatchedUpdate { service, inputs, prepared });
            self.checked.get_or_insert_with(|| view.clone());
        }
    }

    pub(crate) fn remove(&mut self, id: &ServiceId) {
        self.updates.remove(id);
    }
}

impl WatchedUpdate {
    /// Whether the change of a node may alter the next step. A loss of capacity counts too: a start-first update then
    /// stops waiting for it.
    fn depends_on(&self, old: &State, new: &State, node: &NodeId) -> bool {
        // An update does not keep the task of a node that stops answering.
        let has_task = || new.tasks_of_node(node).any(|task| task.service_id() == self.service.id());
        let is_candidate = self.inputs.any_node || self.inputs.nodes.contains(node);
        self.prepared.contains(node)
            || (old.node(node) != new.node(node) && has_task())
            || (is_candidate && [old, new].into_iter().any(|state| may_have_capacity(state, &self.service, node)))
    }
}

/// Whether a next task fits on the node when all tasks have ended that are stopping, or that the update may stop.
fn may_have_capacity(state: &State, service: &Service, node: &NodeId) -> bool {
    let mut target = Target::new(state, service);
    let mut is_replaced = |task: &Task| {
        let slot = SlotKey::of(task).into();
        tasks_in(state, service, &slot).into_iter().any(|task| task.in_service() && target.is_outdated(task))
    };
    may_suit(state, service, node, |task| {
        !task.in_service() || (task.service_id() == service.id() && is_replaced(task))
    })
}
