//! Indexes of tasks for the planner: tasks that need an action of the managers, resources in use on each node, the
//! nodes of each network, and the nodes, failures and numbers of tasks of each service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use skep_proto::PublishedPort;
use skep_proto::id::{NodeId, OwnedNetworkId, OwnedNodeId, OwnedServiceId, OwnedTaskId};
use skep_proto::v1::{HealthState, PortConfig, Resources, Task, TaskState};

use crate::groups::{Groups, changed_keys};
use crate::health;

/// The resources that tasks use on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Number of tasks that have not ended.
    pub tasks: u32,
    /// Reserved resources.
    pub reserved: Resources,
    /// The number of tasks with each host port.
    pub host_ports: BTreeMap<PublishedPort, u32>,
    /// The prepared tasks. Each may share its room with its predecessor.
    pub prepared: BTreeSet<OwnedTaskId>,
}

/// The numbers of tasks of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TaskTotals {
    /// Tasks that may receive connections, on nodes that are not down.
    pub ready: u64,
    /// Tasks that have ended successfully.
    pub completed: u64,
    /// Tasks that have ended in any way.
    pub ended: u64,
    /// Tasks that were not told to stop.
    pub in_service: u64,
    /// Tasks that lists show as running, on nodes that are not down.
    pub running: u64,
    /// Ready tasks without an error, whose slots have not restarted repeatedly.
    pub untroubled: u64,
    /// Tasks that are assigned to a node which is not down, and has not reported about them yet.
    pub unreported: u64,
}

/// The numbers of a service's tasks on its nodes. It shares its memory with the state.
#[derive(Debug, Clone, Default)]
pub struct NodeCounts {
    pub(crate) placed: OrdMap<OwnedNodeId, u32>,
    pub(crate) stopping: OrdMap<OwnedNodeId, u32>,
}

impl NodeCounts {
    /// The number of nodes with a task in service.
    pub fn nodes(&self) -> usize {
        self.placed.len()
    }

    /// The number of tasks in service on a node.
    pub fn in_service(&self, node_id: &NodeId) -> u32 {
        self.placed.get(node_id).copied().unwrap_or_default()
    }

    /// The number of tasks on a node that have not ended.
    pub fn present(&self, node_id: &NodeId) -> u32 {
        self.in_service(node_id) + self.stopping.get(node_id).copied().unwrap_or_default()
    }

    /// The nodes whose numbers differ. May repeat a node.
    pub fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a NodeId> {
        changed_keys(&other.placed, &self.placed).chain(changed_keys(&other.stopping, &self.stopping)).map(|id| &**id)
    }
}

/// The indexes of this module.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Workload {
    /// Tasks that need addresses.
    pub(crate) unallocated: Groups<AddressQueue, OwnedTaskId, Arc<Task>>,
    /// Tasks that need a node.
    pub(crate) pending: Groups<OwnedServiceId, OwnedTaskId, Arc<Task>>,
    /// The number of pending tasks on each network that are not bound to a node.
    pub(crate) unbound: OrdMap<OwnedNetworkId, u32>,
    /// Tasks that have to stop when the balancers have removed them.
    pub(crate) deregistering: OrdMap<OwnedTaskId, Arc<Task>>,
    /// Ready tasks that are not verified, by the time from which they serve.
    pub(crate) unverified: Groups<OwnedServiceId, (i64, OwnedTaskId), Arc<Task>>,
    /// The number of tasks that a node has on a network.
    pub(crate) hosts: Groups<OwnedNetworkId, OwnedNodeId, u32>,
    pub(crate) totals: OrdMap<OwnedServiceId, TaskTotals>,
    /// The sum of [`TaskTotals::unreported`].
    pub(crate) unreported: u64,
    /// Tasks that failed by themselves.
    pub(crate) failed: Groups<OwnedServiceId, OwnedTaskId, Arc<Task>>,
    pub(crate) nodes: OrdMap<OwnedNodeId, Usage>,
    /// The number of tasks in service.
    pub(crate) placed: Groups<OwnedServiceId, OwnedNodeId, u32>,
    /// The number of tasks that have left service, and have not ended yet.
    pub(crate) stopping: Groups<OwnedServiceId, OwnedNodeId, u32>,
    /// (service, slot) with several tasks in service: the newest one is about to replace the others.
    pub(crate) crowded: OrdSet<(OwnedServiceId, u64)>,
}

/// Tasks that need the same addresses, and show the same message.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AddressQueue {
    service_id: OwnedServiceId,
    spec_version: u64,
    /// Repeats the message of a task that waits. Empty for a new task, which saves an allocation.
    error: String,
}

impl AddressQueue {
    fn of(task: &Task) -> Self {
        let (service_id, error) = (task.service_id().to_owned(), task.status().error.clone());
        Self { service_id, spec_version: task.spec_version, error }
    }
}

/// The networks of a task without a node.
fn networks_if_unbound(task: &Task) -> impl Iterator<Item = OwnedNetworkId> {
    task.networks.iter().filter(|_| task.node_id.is_empty()).map(|network| network.network_id().to_owned())
}

/// What a task waits for.
enum Need {
    Addresses,
    Node,
    Balancers,
    Verification,
}

/// The place of a task among those that wait for their verification. The monitored ones are last, in the order in which
/// they are due.
fn verification_key(id: &OwnedTaskId, task: &Task) -> (i64, OwnedTaskId) {
    (if task.health() == HealthState::Monitoring { task.serving_ns } else { 0 }, id.clone())
}

fn need(task: &Task) -> Option<Need> {
    match task.observed() {
        _ if !task.in_service() => (task.desired_state() <= TaskState::Running).then_some(Need::Balancers),
        TaskState::New => Some(Need::Addresses),
        TaskState::Pending => Some(Need::Node),
        _ => (!task.job && health::needs_planner(task)).then_some(Need::Verification),
    }
}

/// Whether two versions of a task use the same resources of the same node.
fn occupy_the_same(old: &Task, new: &Task) -> bool {
    (old.occupies_node(), old.in_service(), old.is_prepared(), &old.host_ports, &old.networks)
        == (new.occupies_node(), new.in_service(), new.is_prepared(), &new.host_ports, &new.networks)
}

pub(crate) fn serves(task: &Task) -> bool {
    task.in_service() && !task.observed().is_terminal()
}

impl Workload {
    /// Replaces a version of a task. `reserved` returns what its specification reserves.
    pub(crate) fn replace(
        &mut self,
        id: &OwnedTaskId,
        old: Option<&Task>,
        new: Option<&Arc<Task>>,
        reserved: impl FnOnce() -> Resources,
    ) {
        old.into_iter().for_each(|old| self.unlist(id, old));
        new.into_iter().for_each(|new| self.list(id, new));
        // Most changes are reports about the start of a container.
        if old.zip(new).is_some_and(|(old, new)| occupy_the_same(old, new)) {
            return;
        }
        let [old, new] = [old, new.map(AsRef::as_ref)].map(|task| task.filter(|task| task.occupies_node()));
        if old.or(new).is_some() {
            let reserved = reserved();
            old.into_iter().for_each(|old| self.vacate(old, reserved));
            new.into_iter().for_each(|new| self.occupy(new, reserved));
        }
    }

    /// Replaces the share of a task in the totals of its service.
    pub(crate) fn recount(&mut self, task: &Task, old: TaskTotals, new: TaskTotals) {
        if old == new {
            return;
        }
        self.unreported = self.unreported + new.unreported - old.unreported;
        let totals = match self.totals.get_mut(task.service_id()) {
            Some(totals) => totals,
            None => self.totals.entry(task.service_id().to_owned()).or_default(),
        };
        totals.ready = totals.ready + new.ready - old.ready;
        totals.completed = totals.completed + new.completed - old.completed;
        totals.ended = totals.ended + new.ended - old.ended;
        totals.in_service = totals.in_service + new.in_service - old.in_service;
        totals.running = totals.running + new.running - old.running;
        totals.untroubled = totals.untroubled + new.untroubled - old.untroubled;
        totals.unreported = totals.unreported + new.unreported - old.unreported;
        if *totals == TaskTotals::default() {
            self.totals.remove(task.service_id());
        }
    }

    fn list(&mut self, id: &OwnedTaskId, task: &Arc<Task>) {
        let service = || task.service_id().to_owned();
        match need(task) {
            Some(Need::Addresses) => self.unallocated.insert(AddressQueue::of(task), id.clone(), Arc::clone(task)),
            Some(Need::Node) => {
                self.pending.insert(service(), id.clone(), Arc::clone(task));
                networks_if_unbound(task).for_each(|network| count_up(&mut self.unbound, &network));
            }
            Some(Need::Verification) => self.unverified.insert(service(), verification_key(id, task), Arc::clone(task)),
            Some(Need::Balancers) => drop(self.deregistering.insert(id.clone(), Arc::clone(task))),
            None => {}
        }
        if task.has_failed() && task.deregistered_version == 0 {
            self.failed.insert(service(), id.clone(), Arc::clone(task));
        }
    }

    fn unlist(&mut self, id: &OwnedTaskId, task: &Task) {
        let service = || task.service_id().to_owned();
        match need(task) {
            Some(Need::Addresses) => self.unallocated.remove(AddressQueue::of(task), id),
            Some(Need::Node) => {
                self.pending.remove(service(), id);
                networks_if_unbound(task).for_each(|network| count_down(&mut self.unbound, &network));
            }
            Some(Need::Verification) => self.unverified.remove(service(), &verification_key(id, task)),
            Some(Need::Balancers) => drop(self.deregistering.remove(id)),
            None => {}
        }
        if task.has_failed() && task.deregistered_version == 0 {
            self.failed.remove(service(), id);
        }
    }

    fn counts_of(&mut self, task: &Task) -> &mut Groups<OwnedServiceId, OwnedNodeId, u32> {
        if task.in_service() { &mut self.placed } else { &mut self.stopping }
    }

    fn occupy(&mut self, task: &Task, reserved: Resources) {
        let node = NodeId::new(&task.node_id).to_owned();
        self.counts_of(task).change(task.service_id().to_owned(), |counts| count_up(counts, &node));
        for network in &task.networks {
            self.hosts.change(network.network_id().to_owned(), |counts| count_up(counts, &node));
        }
        let usage = match self.nodes.get_mut(&node) {
            Some(usage) => usage,
            None => self.nodes.entry(node).or_default(),
        };
        usage.tasks += 1;
        usage.prepared.extend(task.is_prepared().then(|| task.id().to_owned()));
        // Wrapping addition, so that a removal restores the exact value.
        usage.reserved.nano_cpus = usage.reserved.nano_cpus.wrapping_add(reserved.nano_cpus.max(0));
        usage.reserved.memory_bytes = usage.reserved.memory_bytes.wrapping_add(reserved.memory_bytes.max(0));
        for port in host_ports(task) {
            *usage.host_ports.entry(port).or_default() += 1;
        }
    }

    fn vacate(&mut self, task: &Task, reserved: Resources) {
        let node = NodeId::new(&task.node_id).to_owned();
        self.counts_of(task).change(task.service_id().to_owned(), |counts| count_down(counts, &node));
        for network in &task.networks {
            self.hosts.change(network.network_id().to_owned(), |counts| count_down(counts, &node));
        }
        match self.nodes.get_mut(&node) {
            Some(usage) if usage.tasks > 1 => usage.take_out(task, reserved),
            _ => drop(self.nodes.remove(&node)),
        }
    }
}

pub(crate) fn count_up<K: Ord + Clone>(counts: &mut OrdMap<K, u32>, key: &K) {
    // Most keys are new. `entry` would search three times for them.
    if let Some(count) = counts.insert(key.clone(), 1) {
        counts.insert(key.clone(), count + 1);
    }
}

pub(crate) fn count_down<K: Ord + Clone>(counts: &mut OrdMap<K, u32>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => drop(counts.remove(key)),
    }
}

impl TaskTotals {
    /// The share of one task.
    pub(crate) fn of(task: &Task, is_node_up: bool) -> Self {
        let (observed, status, history) = (task.observed(), task.status(), task.history());
        let is_up = matches!(observed, TaskState::Assigned | TaskState::Running) && is_node_up;
        let is_ready = is_up && task.is_ready();
        let has_trouble = !task.error().is_empty() || status.unhealthy || history.restarts > 1 || history.failures > 1;
        Self {
            ready: u64::from(is_ready),
            running: u64::from(is_up && observed == TaskState::Running && (!status.unready || status.unhealthy)),
            untroubled: u64::from(is_ready && !has_trouble),
            unreported: u64::from(is_up && observed == TaskState::Assigned),
            completed: u64::from(task.observed() == TaskState::Complete),
            ended: u64::from(observed.is_terminal()),
            in_service: u64::from(task.in_service()),
        }
    }
}

impl Usage {
    fn take_out(&mut self, task: &Task, reserved: Resources) {
        self.tasks -= 1;
        self.prepared.remove(task.id());
        self.reserved.nano_cpus = self.reserved.nano_cpus.wrapping_sub(reserved.nano_cpus.max(0));
        self.reserved.memory_bytes = self.reserved.memory_bytes.wrapping_sub(reserved.memory_bytes.max(0));
        for port in host_ports(task) {
            match self.host_ports.get_mut(&port) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.host_ports.remove(&port)),
            }
        }
    }
}

fn host_ports(task: &Task) -> impl Iterator<Item = PublishedPort> {
    task.host_ports.iter().filter_map(PortConfig::published)
}
