//! Identifies a slot within its service: by its number, or by its node in a global service.

use std::sync::Arc;

use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{Service, Task};
use skep_state::State;

/// A slot, borrowed from one of its tasks or from its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SlotKey<'a> {
    /// In a replicated service.
    Number(u64),
    /// In a global service.
    Node(&'a NodeId),
}

/// A [`SlotKey`] that is kept from one round to the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OwnedSlotKey {
    Number(u64),
    Node(OwnedNodeId),
}

impl<'a> SlotKey<'a> {
    /// The slot of a task.
    pub(crate) fn of(task: &'a Task) -> Self {
        match task.slot {
            0 => Self::Node(NodeId::new(&task.node_id)),
            number => Self::Number(number),
        }
    }
}

impl From<SlotKey<'_>> for OwnedSlotKey {
    fn from(key: SlotKey<'_>) -> Self {
        match key {
            SlotKey::Number(number) => Self::Number(number),
            SlotKey::Node(node) => Self::Node(node.to_owned()),
        }
    }
}

/// The tasks in one slot of a service.
pub(crate) fn tasks_in<'a>(view: &'a State, service: &Service, slot: &OwnedSlotKey) -> Vec<&'a Arc<Task>> {
    match slot {
        OwnedSlotKey::Node(node) => {
            view.tasks_of_node(node).filter(|t| t.service_id == service.id && t.slot == 0).collect()
        }
        OwnedSlotKey::Number(number) => view.tasks_of_slot(service.id(), *number).collect(),
    }
}
