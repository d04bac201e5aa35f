//! Assigns pending tasks to nodes.
//!
//! Tasks with the same specification are placed together, as a group. Constraints and platforms form a *class*, for which the
//! suitable nodes are computed once. The scheduler prefers nodes on which the service does not fail repeatedly, then those
//! with the fewest tasks of the service, then those with the fewest tasks, then the smallest id.

mod explain;
mod group;
mod place;
mod rebalance;
mod spread;
mod table;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use skep_proto::id::{NetworkId, NodeId, OwnedNodeId, ServiceId};
use skep_proto::v1::{Node, Service, ServiceSpec, Task, TaskChange, TaskState, TaskStatus, service_spec::Mode};
use skep_state::State;

use crate::allocate::Pools;
use crate::constraint::Class;
use crate::draft::Draft;
use crate::drain::stop;
use group::{Group, group_of};
pub(crate) use rebalance::moves;
use table::NodeTable;

/// Maximum number of volumes in `Service.volume_nodes` before unused ones are removed.
const MAX_VOLUMES: usize = 10_000;

/// The nodes and their load in this round.
struct Round<'v> {
    table: NodeTable<'v>,
    classes: BTreeMap<Class, place::ClassHeap>,
}

/// Assigns all pending tasks for which a node is available.
pub(crate) fn run(draft: &mut Draft<'_>, pools: &mut Pools) {
    let view = draft.state.clone();
    let groups = pending(draft, &view);
    if groups.is_empty() {
        return;
    }
    let mut round = Round { table: NodeTable::of(&view), classes: BTreeMap::new() };
    for group in groups.into_values() {
        // On a network without a free address, only nodes that already have an address are suitable.
        let full: Vec<&NetworkId> = group.networks.iter().copied().filter(|n| !pools.has_free(&view, n)).collect();
        round.place_group(draft, &view, &group, &full);
    }
}

/// What the tasks of a group have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey<'a> {
    service_id: &'a ServiceId,
    spec_version: u64,
    /// Allocated ports differ between the tasks of one specification.
    host_ports: Vec<u32>,
}

/// The groups of tasks that may start now. Requests another round when the next task may start.
fn pending<'a>(draft: &mut Draft<'_>, view: &'a State) -> BTreeMap<GroupKey<'a>, Group<'a>> {
    let mut groups: BTreeMap<GroupKey<'_>, Group<'_>> = BTreeMap::new();
    for task in view.waiting_tasks() {
        if task.observed() != TaskState::Pending || !task.in_service() {
            continue;
        }
        if task.not_before() > draft.now {
            draft.wake_at(task.not_before());
            continue;
        }
        let host_ports = task.host_ports.iter().map(|port| port.published_port).collect();
        let key = GroupKey { service_id: task.service_id(), spec_version: task.spec_version, host_ports };
        let group = match groups.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => match group_of(view, task) {
                Some(group) => entry.insert(group),
                None => continue,
            },
        };
        match required_node(view, group, task) {
            Some(node) => group.bound.push((task, node)),
            None => group.unbound.push(task),
        }
    }
    groups
}

/// The node on which a task has to run. Volumes on removed nodes are lost.
fn required_node(view: &State, group: &Group<'_>, task: &Task) -> Option<OwnedNodeId> {
    if let Some(node_id) = task.node_id() {
        return Some(node_id.to_owned());
    }
    let service = view.service(task.service_id()).filter(|_| !group.volumes.is_empty())?;
    let nodes = group.volumes.iter().filter_map(|name| service.volume_nodes.get(&volume_key(task.slot, name)));
    nodes.map(|id| NodeId::new(id)).find(|id| view.node(id).is_some()).map(NodeId::to_owned)
}

/// The key of a volume in `Service.volume_nodes`.
fn volume_key(slot: u64, name: &str) -> String {
    format!("{slot}/{name}")
}

impl<'v> Round<'v> {
    fn place_group(&mut self, draft: &mut Draft<'_>, view: &State, group: &Group<'v>, full: &[&NetworkId]) {
        let mut assigned = Vec::new();
        for (task, bound_to) in &group.bound {
            let before = predecessor(view, task, bound_to);
            match self.table.index_of(bound_to) {
                Some(node)
                    if before.is_none()
                        && self.table.refusal(node, group, full).is_none()
                        && group.class.check(self.table.node(node)).is_ok() =>
                {
                    self.table.occupy(node, group);
                    assign(draft, task, bound_to, ASSIGNED);
                    assigned.push((task.slot, &**bound_to));
                }
                node => {
                    let why = explain::bound(&self.table, node, group, full, task, before);
                    set_reason(draft, task, &why);
                }
            }
        }
        if group.unbound.is_empty() {
            return record_volume_nodes(draft, group, assigned);
        }
        let heap =
            self.classes.entry(group.class.clone()).or_insert_with(|| place::ClassHeap::of(&self.table, &group.class));
        let chosen = if group.spread.is_empty() {
            heap.place(&mut self.table, view, group, full, draft.now)
        } else {
            spread::place(&mut self.table, heap.members(), view, group, full, draft.now)
        };
        let mut failing = self.table.failing(view, group.service_id, draft.now);
        failing.retain(|at| !chosen.contains(at) && self.table.refusal(*at, group, full).is_none());
        let message = match explain::avoided(&self.table, &failing) {
            Some(avoided) => format!("{ASSIGNED}; {avoided}"),
            None => ASSIGNED.to_owned(),
        };
        for (task, node) in group.unbound.iter().zip(&chosen) {
            debug_assert!(
                required_node(view, group, task).is_none(),
                "task {} would leave its volumes behind",
                task.id
            );
            let node = self.table.node(*node).id();
            assign(draft, task, node, &message);
            assigned.push((task.slot, node));
        }
        record_volume_nodes(draft, group, assigned);
        if chosen.len() < group.unbound.len() {
            let why = explain::unbound(&self.table, group, full);
            for task in &group.unbound[chosen.len()..] {
                set_reason(draft, task, &why);
                self.make_way(draft, view, group, full, task);
            }
        }
    }
}

impl Round<'_> {
    /// Stops the old task of a start-first update if only that task keeps its pending successor off its node. The
    /// update would wait for ever otherwise. A lack of resources does not count, because resources may become free.
    fn make_way(&self, draft: &mut Draft<'_>, view: &State, group: &Group<'_>, full: &[&NetworkId], task: &Task) {
        let older = |other: &&Arc<Task>| {
            other.id != task.id && other.run == task.run && other.in_service() && other.occupies_node()
        };
        for old in view.tasks_of_slot(group.service_id, task.slot).filter(older) {
            if self.table.is_in_the_way(view, old, group, full) {
                stop(draft, old, "it keeps its successor off its node");
            }
        }
    }
}

/// An earlier task of the same slot that may still run on the node. The new task has to wait for its end, because two tasks
/// must not write to one volume.
fn predecessor<'a>(view: &'a State, task: &Task, node_id: &NodeId) -> Option<&'a Arc<Task>> {
    let in_same_slot = |other: &&Arc<Task>| {
        other.id != task.id && other.slot == task.slot && other.service_id == task.service_id && other.occupies_node()
    };
    view.tasks_of_node(node_id).find(in_same_slot)
}

/// A volume on a node on which the tasks that use it can't run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnreachableVolume {
    /// The name of the volume.
    pub volume: String,
    /// The host name of its node.
    pub hostname: String,
}

/// The volumes of a service that are on nodes on which its tasks could not run with another specification. Such tasks would
/// wait until the specification or the node changes.
pub fn unreachable_volumes(service: &Service, spec: &ServiceSpec, nodes: &[Node]) -> Vec<UnreachableVolume> {
    let class = Class::of(spec.task().placement());
    let replicas = match spec.mode {
        Some(Mode::Replicated(replicated)) => replicated.replicas,
        _ => u64::MAX,
    };
    let used: Vec<&str> = spec.task().container().volumes_of_node().map(|mount| mount.source.as_str()).collect();
    let mut found: Vec<UnreachableVolume> = Vec::new();
    for (key, node_id) in &service.volume_nodes {
        let Some((slot, volume)) = key.split_once('/') else { continue };
        let is_needed = used.contains(&volume) && slot.parse().is_ok_and(|slot: u64| slot <= replicas);
        let node = nodes.iter().find(|node| node.id == *node_id);
        if let Some(node) = node.filter(|node| is_needed && class.check(node).is_err()) {
            found.push(UnreachableVolume { volume: volume.to_owned(), hostname: node.description().hostname.clone() });
        }
    }
    found.sort();
    found.dedup();
    found
}

/// Stores the nodes of the volumes of a service. `assigned`: slots with their nodes.
fn record_volume_nodes(draft: &mut Draft<'_>, group: &Group<'_>, assigned: Vec<(u64, &NodeId)>) {
    if group.volumes.is_empty() {
        return;
    }
    let Some(service) = draft.state.service(group.service_id) else { return };
    let mut known = service.volume_nodes.clone();
    if known.len() > MAX_VOLUMES {
        // Remove volumes that the service no longer uses.
        known.retain(|key, _| group.volumes.iter().any(|name| key.split_once('/').is_some_and(|(_, of)| of == name)));
    }
    for (slot, node) in assigned.into_iter().filter(|(slot, _)| *slot != 0) {
        known.extend(group.volumes.iter().map(|name| (volume_key(slot, name), node.to_string())));
    }
    if known != service.volume_nodes {
        draft.put_service(Service { volume_nodes: known, ..service.as_ref().clone() });
    }
}

/// Message in the status of an assigned task.
const ASSIGNED: &str = "scheduler assigned task to node";

fn assign(draft: &mut Draft<'_>, task: &Task, node_id: &NodeId, message: &str) {
    debug_assert!(task.node_id().is_none_or(|own| own == node_id), "task {} would run on a second node", task.id);
    let status = draft.status(TaskState::Assigned, message);
    draft.change_task(TaskChange {
        id: task.id.clone(),
        node_id: Some(node_id.to_string()),
        desired_state: Some(TaskState::Running.into()),
        status: Some(status),
        ..TaskChange::default()
    });
}

/// Sets the message in the status of a task that waits for a node.
fn set_reason(draft: &mut Draft<'_>, task: &Task, why: &str) {
    let message = format!("no suitable node ({why})");
    if task.status().message == message {
        return;
    }
    let status = TaskStatus { error: message.clone(), ..draft.status(TaskState::Pending, &message) };
    draft.change_task(TaskChange { id: task.id.clone(), status: Some(status), ..TaskChange::default() });
}
