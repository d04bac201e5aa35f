//! Identifies a slot within its service: by its number, or by its node in a global service.

use std::collections::BTreeSet;
use std::sync::Arc;

use rangemap::RangeSet;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{Service, Task};
use skep_state::State;

/// A slot, borrowed from one of its tasks or from its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotKey<'a> {
    /// In a replicated service.
    Number(u64),
    /// In a global service.
    Node(&'a NodeId),
}

/// A [`SlotKey`] that is kept from one round to the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnedSlotKey {
    /// A slot of a replicated service or job.
    Number(u64),
    /// A slot of a global service.
    Node(OwnedNodeId),
}

/// Slots of one service. Consecutive numbers need the memory of one.
#[derive(Debug, Default)]
pub struct SlotSet {
    numbers: RangeSet<u64>,
    nodes: BTreeSet<OwnedNodeId>,
    len: u64,
}

impl<'a> SlotKey<'a> {
    /// The slot of a task.
    pub fn of(task: &'a Task) -> Self {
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

impl SlotSet {
    /// The number of slots in the set.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether the set has no slot.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds slots that are not in the set. Quickest in ascending order.
    pub fn add<'a>(&mut self, keys: impl IntoIterator<Item = SlotKey<'a>>) {
        let mut keys = keys.into_iter().peekable();
        while let Some(key) = keys.next() {
            match key {
                SlotKey::Node(node) => self.len += u64::from(self.nodes.insert(node.to_owned())),
                SlotKey::Number(first) => {
                    let mut range = first..first + 1;
                    while keys.next_if_eq(&SlotKey::Number(range.end)).is_some() {
                        range.end += 1;
                    }
                    debug_assert!(!self.numbers.overlaps(&range), "a slot in {range:?} would count twice");
                    self.len += range.end - first;
                    self.numbers.insert(range);
                }
            }
        }
    }

    /// Returns whether the slot was in the set.
    pub fn remove(&mut self, key: &OwnedSlotKey) -> bool {
        let was_there = match key {
            OwnedSlotKey::Node(node) => self.nodes.remove(node),
            OwnedSlotKey::Number(number) if self.numbers.contains(number) => {
                self.numbers.remove(*number..number + 1);
                true
            }
            OwnedSlotKey::Number(_) => false,
        };
        self.len -= u64::from(was_there);
        was_there
    }
}

/// The tasks in one slot of a service.
pub(crate) fn tasks_in<'a>(view: &'a State, service: &Service, slot: &OwnedSlotKey) -> Vec<&'a Arc<Task>> {
    match slot {
        OwnedSlotKey::Node(node) => {
            view.tasks_of_node(node).filter(|task| task.service_id == service.id && task.slot == 0).collect()
        }
        OwnedSlotKey::Number(number) => view.tasks_of_slot(service.id(), *number).collect(),
    }
}
