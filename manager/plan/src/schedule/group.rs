//! Pending tasks that are placed together, and what they need from a node.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use skep_domain::allocate::{Pools, host_ports};
use skep_domain::constraint::Class;
use skep_proto::PublishedPort;
use skep_proto::id::{NetworkId, OwnedNetworkId, OwnedNodeId, OwnedServiceId, ServiceId};
use skep_proto::v1::{Meta, Placement, PortConfig, Resources, Service, Task, TaskSpec, Wait};
use skep_state::State;

use crate::slot_spec::kept_task;

/// Pending tasks with the same requirements.
#[derive(Clone)]
pub(super) struct Group<'a> {
    pub(super) service_id: &'a ServiceId,
    pub(super) class: Class,
    pub(super) spread: Vec<String>,
    pub(super) reserved: Resources,
    /// The tasks reserve generic resources, which no node has.
    pub(super) generic: bool,
    /// The tasks need a volume driver that no node has.
    pub(super) missing_plugin: bool,
    pub(super) host_ports: &'a [PortConfig],
    pub(super) max_replicas: u64,
    pub(super) networks: Vec<&'a NetworkId>,
    /// Tasks that can run on any suitable node.
    pub(super) unbound: Vec<&'a Arc<Task>>,
    /// Tasks that have to run on this node: tasks of global services, and tasks with volumes on the node.
    pub(super) bound: Vec<(&'a Arc<Task>, OwnedNodeId)>,
    /// Names of the volumes that are on one node only. The next task in the same slot has to run there.
    pub(super) volumes: Vec<String>,
    /// The tasks have such volumes, or use files of their nodes.
    pub(super) has_data: bool,
    /// For messages: the data that keeps each slot on its node.
    pub(super) ties: BTreeMap<u64, String>,
}

/// Groups with equal needs suit the same nodes, whatever their services are.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Needs {
    class: Class,
    nano_cpus: i64,
    memory_bytes: i64,
    generic: bool,
    missing_plugin: bool,
    host_ports: Vec<PublishedPort>,
    /// The limit of replicas for each node, with its service.
    max_replicas: Option<(u64, OwnedServiceId)>,
    full_networks: Vec<OwnedNetworkId>,
}

/// The order in which tasks get nodes. Room that a task has left is for the next one in its slot, and not for waiting
/// tasks of other services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Precedence {
    /// Its predecessor has just left its room.
    Follows,
    /// Its slot has served, and has lost its room, as with a node that is down.
    Returns,
    Other,
}

impl Precedence {
    pub(super) fn of(task: &Task) -> Self {
        match task.replaces.as_ref().filter(|_| !task.is_prepared()) {
            Some(_) if matches!(task.wait(), Wait::None | Wait::Move) => Self::Follows,
            Some(replaces) if replaces.worked => Self::Returns,
            _ => Self::Other,
        }
    }
}

/// What the tasks of a group have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey<'a> {
    service_id: &'a ServiceId,
    spec_version: u64,
    /// Allocated ports differ between the tasks of one specification.
    host_ports: Vec<u32>,
    networks: usize,
    /// A prepared task is placed alone, because it may take the room of its predecessor.
    prepared: Option<&'a str>,
    /// See [`former_placement`].
    has_former_placement: bool,
}

impl<'a> Group<'a> {
    pub(super) fn tasks(&self) -> impl Iterator<Item = &'a Arc<Task>> {
        self.bound.iter().map(|(task, _)| *task).chain(self.unbound.iter().copied())
    }

    /// The networks without a free address. Only nodes that already have an address there are suitable.
    pub(super) fn full_networks(&self, view: &State, pools: &mut Pools) -> Vec<&'a NetworkId> {
        self.networks.iter().copied().filter(|network| !pools.has_free(view, network)).collect()
    }

    /// `full`: see [`Group::full_networks`].
    pub(super) fn needs(&self, full: &[&NetworkId]) -> Needs {
        let Self { reserved: Resources { nano_cpus, memory_bytes }, generic, missing_plugin, .. } = *self;
        Needs {
            class: self.class.clone(),
            nano_cpus,
            memory_bytes,
            generic,
            missing_plugin,
            host_ports: self.host_ports.iter().filter_map(PortConfig::published).collect(),
            max_replicas: (self.max_replicas != 0).then(|| (self.max_replicas, self.service_id.to_owned())),
            full_networks: full.iter().copied().map(NetworkId::to_owned).collect(),
        }
    }
}

/// Divides pending tasks into groups, by service and specification.
pub(super) fn groups<'a>(view: &State, tasks: impl IntoIterator<Item = &'a Arc<Task>>) -> Vec<Group<'a>> {
    let mut groups: BTreeMap<GroupKey<'_>, Group<'_>> = BTreeMap::new();
    for task in tasks {
        let host_ports = task.host_ports.iter().map(|port| port.published_port).collect();
        let key = GroupKey {
            service_id: task.service_id(),
            spec_version: task.spec_version,
            host_ports,
            networks: task.networks.len(),
            prepared: task.is_prepared().then_some(&task.id),
            has_former_placement: former_placement(view, task).is_some(),
        };
        let group = match groups.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => match group_of(view, task) {
                Some(group) => entry.insert(group),
                None => continue,
            },
        };
        match task.node_id() {
            Some(node) => group.bound.push((task, node.to_owned())),
            None => group.unbound.push(task),
        }
    }
    groups.into_values().collect()
}

/// The group for a task. `None`: the state has no specification for it, which does not happen.
pub(super) fn group_of<'a>(view: &State, task: &'a Task) -> Option<Group<'a>> {
    let spec = view.spec_of(task)?;
    let (service, former) = (view.service(task.service_id()), former_placement(view, task));
    let current = service.as_ref().map_or(spec.as_ref(), |service| service.spec().task()).placement();
    let placement = former.as_ref().unwrap_or(current);
    Some(Group {
        service_id: task.service_id(),
        class: Class::of(placement).allowing(spec.container()),
        spread: placement.spread.clone(),
        reserved: reservation(&spec),
        generic: !spec.generic_resources.is_empty(),
        missing_plugin: spec.container().mounts.iter().any(|mount| mount.missing_driver().is_some()),
        host_ports: &task.host_ports,
        max_replicas: placement.max_replicas,
        networks: task
            .networks
            .iter()
            .filter(|network| network.config.is_none())
            .map(|network| network.network_id())
            .collect(),
        unbound: Vec::new(),
        bound: Vec::new(),
        ties: BTreeMap::new(),
        has_data: spec.container().exclusive_mounts().next().is_some()
            || service.as_ref().is_some_and(|service| skep_domain::volumes::reads_node_files(service.spec())),
        volumes: spec
            .container
            .iter()
            .flat_map(|container| container.volumes_of_node())
            .map(|mount| mount.source.clone())
            .collect(),
    })
}

/// The placement for a task whose slot a rollout has not reached. All others have the current one of their service.
///
/// That is the placement of its own specification, unless a completed update has changed it without replacing the task.
/// If that placement excludes the node of the slot's data, the current one applies.
fn former_placement(view: &State, task: &Task) -> Option<Placement> {
    let service = task.replaces.as_ref().and_then(|_| view.service(task.service_id()))?;
    let keeps_spec = task.spec_version != service.spec_version && task.meta().created_ns > service.spec_ns;
    let (oldest, own) = (service.former_placements.first().filter(|_| keeps_spec)?, view.spec_of(task)?);
    let mut since = service.former_placements.iter().chain([service.spec().task().placement()]);
    let former = since.find(|placement| *placement == own.placement()).unwrap_or(oldest);
    (!skep_domain::volumes::has_data_outside(view, task, &Class::of(former))).then(|| former.clone())
}

/// The next task of a slot, as far as the scheduler looks at it.
pub(super) fn next_task(view: &State, service: &Service, slot: u64) -> Task {
    let updated = updated_task(service, slot);
    let Some(kept) = kept_task(view, service, slot) else { return updated };
    Task {
        replaces: Some(Box::default()),
        spec_version: kept.spec_version,
        host_ports: kept.host_ports.clone(),
        ..updated
    }
}

/// Like [`next_task`], with the current specification. A host port without a number conflicts with no other one.
pub(super) fn updated_task(service: &Service, slot: u64) -> Task {
    Task {
        service_id: service.id.clone(),
        meta: Some(Meta { created_ns: i64::MAX, ..Meta::default() }),
        spec_version: service.spec_version,
        slot,
        host_ports: host_ports::in_spec(service).cloned().collect(),
        ..Task::default()
    }
}

/// Like [`next_task`], after a move of the slot's data to a node that suits the current placement of its service.
pub(super) fn next_task_after_move(view: &State, service: &Service, slot: u64) -> Task {
    let next = next_task(view, service, slot);
    let has_data = view.spec_of(&next).is_some_and(|spec| spec.container().exclusive_mounts().next().is_some());
    if has_data { Task { replaces: None, ..next } } else { next }
}

pub(super) fn reservation(spec: &TaskSpec) -> Resources {
    spec.resources.as_ref().and_then(|resources| resources.reservations).unwrap_or_default()
}
