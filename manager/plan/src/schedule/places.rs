//! Tells whether the scheduler would find a node for the next task of a slot. Updates ask this before they stop a task
//! that works.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{Service, Task};
use skep_state::State;

use super::Candidates;
use super::group::{Group, group_of};
use super::place::ClassNodes;
use super::table::{NodeTable, Position, fits_without};
use super::{data, explain};
use crate::allocate::host_ports;
use crate::constraint::Class;
use crate::round::slot_key::SlotKey;
use crate::volumes::{Mounters, Site, SiteInput};

/// The nodes on which tasks with the current specification of a service could run.
///
/// In all methods, `leaving` are the tasks of the slot that end before its next task starts.
pub(crate) struct Places<'v> {
    view: &'v State,
    service: &'v Service,
    table: &'v mut NodeTable,
    mounters: Mounters<'v>,
    class_nodes: &'v mut ClassNodes,
    /// The search for a suitable node continues here. `None`: no suitable node is left.
    first_free: Option<Position>,
    /// Whether some node is about to have room. Computed once, because that looks at all tasks.
    opens_somewhere: Option<bool>,
    inputs: &'v mut PlaceInputs,
}

/// What the answers of [`Places`] have depended on.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PlaceInputs {
    /// The capacity of these nodes.
    pub(crate) nodes: BTreeSet<OwnedNodeId>,
    /// The capacity of each node that suits the service.
    pub(crate) any_node: bool,
    pub(crate) sites: BTreeSet<SiteInput>,
}

impl<'v> Places<'v> {
    pub(crate) fn of(view: &'v State, service: &'v Service, candidates: &'v mut Candidates) -> Self {
        let table = &mut candidates.table;
        table.refresh(view);
        table.select_service(view, service.id());
        let class_nodes = candidates.classes.get(Class::of(service.spec().task().placement()));
        let (first_free, inputs) = (Some(Position::default()), &mut candidates.inputs);
        Self {
            view,
            service,
            table,
            mounters: Mounters::new(view),
            class_nodes,
            first_free,
            opens_somewhere: None,
            inputs,
        }
    }

    /// Whether a node has room for the next task of a slot.
    pub(crate) fn has_node(&mut self, slot: SlotKey<'_>, leaving: &[&Arc<Task>]) -> bool {
        let task = successor(self.service, slot);
        group_of(self.view, &task).and_then(|group| self.find(&task, &group, leaving)).is_some()
    }

    /// Takes room for the next task of a slot, so that other slots do not count on it. Returns a node that has this
    /// room.
    pub(crate) fn reserve(&mut self, slot: SlotKey<'_>, leaving: &[&Arc<Task>]) -> Option<&NodeId> {
        let task = successor(self.service, slot);
        let group = group_of(self.view, &task)?;
        let at = self.find(&task, &group, leaving)?;
        leaving.iter().for_each(|old| self.table.vacate(self.view, old));
        self.table.occupy(at, &group);
        Some(self.table.node(at).id())
    }

    /// Whether the scheduler would stop this task for its successor, because of a port or the limit of replicas on its
    /// node.
    pub(crate) fn is_in_the_way(&self, old: &Task) -> bool {
        let task = successor(self.service, SlotKey::of(old));
        group_of(self.view, &task).is_some_and(|group| self.table.is_in_the_way(self.view, old, &group, &[]))
    }

    /// Whether the next task of a slot is about to have a node without an action of a user: one whose tasks are
    /// stopping, or that is expected to answer again.
    pub(crate) fn opens_soon(&mut self, slot: SlotKey<'_>, leaving: &[&Arc<Task>]) -> bool {
        let (view, task) = (self.view, successor(self.service, slot));
        let Some(group) = group_of(view, &task) else { return false };
        let (site, table) = (self.site(&group, &task), &*self.table);
        let opens = |at: usize, leaving: &[&Arc<Task>]| {
            group.class.check(table.node(at)).is_ok() && table.opens_soon(at, view, leaving, &group)
        };
        match site {
            Site::Node(node, _) => table.index_of(&node).is_some_and(|at| opens(at, leaving)),
            Site::First(first) => {
                first.nodes.iter().filter_map(|node| table.index_of(node)).any(|at| opens(at, leaving))
            }
            Site::Moving(_) => true,
            Site::Blocked(_) => false,
            Site::Anywhere => {
                leaving.iter().filter_map(|old| table.index_of_task(old)).any(|at| opens(at, leaving))
                    || *self.opens_somewhere.get_or_insert_with(|| (0..table.len()).any(|at| opens(at, &[])))
            }
        }
    }

    /// Why no node is suitable for the next task of a slot, in the words of the scheduler.
    pub(crate) fn explain(&mut self, slot: SlotKey<'_>) -> String {
        let task = successor(self.service, slot);
        let why = group_of(self.view, &task).map(|group| match self.site(&group, &task) {
            Site::Node(node, name) => {
                let group = Group { ties: [(task.slot, name)].into(), ..group };
                explain::bound(self.table, self.table.index_of(&node), &group, &[], &task, None)
            }
            Site::First(first) => explain::among(self.table, &first.nodes, &group, &[]),
            site => data::obstacle(&site).map_or_else(|| explain::unbound(self.table, &group, &[]), |(_, why)| why),
        });
        explain::no_suitable_node(&why.unwrap_or_default())
    }

    /// Where a task may run. That of a global service has its node from the start.
    fn site(&mut self, group: &Group<'_>, task: &Task) -> Site {
        let site = match task.node_id() {
            Some(node) => Site::Node(node.to_owned(), String::new()),
            None => data::traced_site(self.view, &self.mounters, group, task, &mut self.inputs.sites),
        };
        match &site {
            Site::Node(node, _) => _ = self.inputs.nodes.insert(node.clone()),
            Site::Anywhere | Site::First(_) => self.inputs.any_node = true,
            Site::Moving(_) | Site::Blocked(_) => {}
        }
        site
    }

    fn find(&mut self, task: &Task, group: &Group<'_>, leaving: &[&Arc<Task>]) -> Option<usize> {
        let (site, view, table) = (self.site(group, task), self.view, &*self.table);
        let fits =
            |at: &usize| group.class.check(table.node(*at)).is_ok() && table.fits_after(*at, view, leaving, group);
        match site {
            Site::Node(node, _) => return table.index_of(&node).filter(fits),
            Site::First(first) => return first.nodes.iter().filter_map(|node| table.index_of(node)).find(fits),
            Site::Moving(_) | Site::Blocked(_) => return None,
            Site::Anywhere => {}
        }
        if let Some(own) = leaving.iter().filter_map(|old| table.index_of_task(old)).find(fits) {
            return Some(own);
        }
        let mut nodes = self.class_nodes.refresh(table, &group.class).by_id(self.first_free?);
        self.first_free = nodes.find(|position| fits(&position.at));
        self.first_free.map(|position| position.at)
    }
}

/// Whether a node would suit a next task of a service if it were available, and the tasks had ended that `leaves`
/// selects. Reads only this node.
pub(crate) fn may_suit(view: &State, service: &Service, node: &NodeId, leaves: impl FnMut(&Task) -> bool) -> bool {
    let task = successor(service, SlotKey::Number(1));
    let (Some(node), Some(group)) = (view.node(node), group_of(view, &task)) else { return false };
    group.class.check(&node).is_ok() && fits_without(view, &node, &group, leaves)
}

/// The next task of a slot, as far as the scheduler looks at it. A host port without a number conflicts with no other
/// one.
pub(super) fn successor(service: &Service, slot: SlotKey<'_>) -> Task {
    let (slot, node_id) = match slot {
        SlotKey::Number(number) => (number, String::new()),
        SlotKey::Node(node) => (0, node.to_string()),
    };
    Task {
        service_id: service.id.clone(),
        spec_version: service.spec_version,
        slot,
        node_id,
        host_ports: host_ports::in_spec(service).cloned().collect(),
        ..Task::default()
    }
}
