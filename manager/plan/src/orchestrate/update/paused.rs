//! Remembers the updates that are paused because no node suits their next tasks, so that they cost nothing while they wait.
//!
//! This only saves time: an orchestrator that tries each of them in each round comes to the same result.

use std::collections::BTreeSet;

use skep_proto::id::{NodeId, OwnedServiceId};
use skep_proto::v1::{Service, Task};
use skep_state::{NodeBaseline, State};

use super::target::Target;
use super::waits_for_nodes;
use crate::round::slot_key::{SlotKey, tasks_in};
use crate::schedule::{depends_on_data, may_suit};

/// The check of a node reads its tasks. If more nodes have changed, it is quicker to try the updates.
const MAX_CHECKED_NODES: usize = 64;

/// Paused updates. Each can continue only after its service or the free capacity of a node changes.
#[derive(Debug, Default)]
pub(crate) struct PausedUpdates {
    services: BTreeSet<OwnedServiceId>,
    /// None of them could continue in this state.
    checked: Option<State>,
}

impl PausedUpdates {
    /// Begins a round. Removes and returns the services whose update may continue.
    pub(crate) fn take_due(&mut self, view: &State) -> Vec<OwnedServiceId> {
        let Some(old) = self.checked.take() else { return Vec::new() };
        let changed = NodeBaseline::of(&old).advance(view);
        let is_due = |id: &OwnedServiceId| {
            let service = view.service(id).filter(|service| old.service(id).as_ref() == Some(service));
            changed.len() > MAX_CHECKED_NODES
                || service.is_none_or(|service| changed.iter().any(|node| matters(&old, view, &service, node)))
        };
        let due = self.services.extract_if(.., is_due).collect();
        self.checked = (!self.services.is_empty()).then(|| view.clone());
        due
    }

    /// Adds a service for which this round has decided nothing. Returns `false` if it has no such update.
    pub(crate) fn add(&mut self, view: &State, service: &Service) -> bool {
        if !waits_for_nodes(service.update_status()) || service.preparation.is_some() || depends_on_data(view, service)
        {
            return false;
        }
        self.services.insert(service.id().to_owned());
        self.checked.get_or_insert_with(|| view.clone());
        true
    }
}

/// Whether the change of a node may alter the next step. A loss of capacity counts too: a start-first update then stops waiting for it.
fn matters(old: &State, new: &State, service: &Service, node: &NodeId) -> bool {
    // An update does not keep the task of a node that stops answering.
    let has_task = || new.tasks_of_node(node).any(|task| task.service_id() == service.id());
    (old.node(node) != new.node(node) && has_task())
        || [old, new].into_iter().any(|it| may_have_room(it, service, node))
}

/// Whether a next task fits on the node when all tasks have ended that are stopping, or that the update may stop.
fn may_have_room(state: &State, service: &Service, node: &NodeId) -> bool {
    let mut target = Target::new(state, service);
    let mut is_replaced = |task: &Task| {
        let slot = SlotKey::of(task).into();
        tasks_in(state, service, &slot).into_iter().any(|task| task.in_service() && target.is_outdated(task))
    };
    may_suit(state, service, node, |task| {
        !task.in_service() || (task.service_id() == service.id() && is_replaced(task))
    })
}
