//! The free resources and the tasks of each node, updated while tasks are placed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_proto::PublishedPort;
use skep_proto::id::{NetworkId, NodeId, OwnedNodeId, OwnedServiceId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Availability, Node, NodeState, PortConfig, Resources, Task};
use skep_state::State;

use super::group::{Group, reservation};
use crate::defaults::TASKS_PER_NODE;
use crate::facts::{Hindrance, hindrance};
use crate::nodes::{machine_answers, node_state};

/// Number of failures of a service on a node within [`FAILURE_WINDOW`] after which the scheduler avoids the node.
pub(super) const FAILURES: usize = 5;
pub(super) const FAILURE_WINDOW: Duration = Duration::from_secs(300);

/// Why a node is not suitable, in the order of messages. The table knows nothing of classes, so only explanations have
/// `Constraint` and `Platform`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Refusal {
    NotReady,
    Hindered(Hindrance),
    Tasks,
    Resources,
    Plugin,
    Constraint,
    Platform,
    HostPort,
    MaxReplicas,
    Network,
}

#[derive(Debug, Clone, PartialEq)]
struct Row {
    /// A copy, so that a search reads the table only.
    id: OwnedNodeId,
    node: Arc<Node>,
    /// The node accepts new tasks.
    available: bool,
    hindrance: Option<Hindrance>,
    free: Resources,
    tasks: u32,
    host_ports: BTreeSet<PublishedPort>,
    /// Number of tasks of the current service, without tasks that are about to be replaced.
    of_service: u32,
    /// Number of all tasks of the current service. Those that stop count too, because they may still write to its volume.
    replicas: u32,
}

/// How well a node suits another task of a service. The lowest rank is the best; the fields are in the order of their weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    fails_repeatedly: bool,
    tasks_of_service: u32,
    load: u32,
    /// The index of the node.
    pub(super) at: usize,
}

/// All nodes by index, in the order of their ids.
#[derive(Debug, Default, PartialEq)]
pub(super) struct NodeTable {
    rows: Vec<Row>,
    /// The [`prefix`] of each row. A placement looks up each node of its service, and these fit into the processor's cache.
    prefixes: Vec<u64>,
    /// Rows of nodes that can start tasks, and have a hindrance.
    impaired: BTreeSet<usize>,
    /// Rows with tasks that were added or taken away, which the state may never get.
    tentative: Vec<usize>,
    /// Rows in which `replicas` is not zero.
    touched: Vec<usize>,
    /// Id of the current service: the one whose tasks are placed.
    service: OwnedServiceId,
    /// The rows count the tasks that the current service has in the state, and not only those that were added to the table.
    is_counted: bool,
}

impl NodeTable {
    pub(super) fn of(view: &State) -> Self {
        let rows: Vec<Row> = view.nodes().map(|node| Row::of(view, node)).collect();
        let impaired = (0..rows.len()).filter(|at| rows[*at].is_impaired()).collect();
        let prefixes = rows.iter().map(|row| prefix(&row.id)).collect();
        Self { rows, prefixes, impaired, ..Self::default() }
    }

    /// Brings the rows to a later state, in which the nodes in `changed` differ. Returns the rows that were read again.
    pub(super) fn refresh<'a>(&mut self, view: &State, changed: impl Iterator<Item = &'a NodeId>) -> Vec<usize> {
        self.forget_service();
        let mut stale = std::mem::take(&mut self.tentative);
        stale.extend(changed.filter_map(|id| self.index_of(id)));
        stale.sort_unstable();
        stale.dedup();
        for &at in &stale {
            if let Some(node) = view.node(&self.rows[at].id) {
                self.rows[at] = Row::of(view, &node);
            }
            match self.rows[at].is_impaired() {
                true => self.impaired.insert(at),
                false => self.impaired.remove(&at),
            };
        }
        stale
    }

    /// Adds or removes the row of a node, as the state requires. That changes the indexes, so call it right after [`Self::refresh`].
    pub(super) fn add_or_remove(&mut self, view: &State, node_id: &NodeId) {
        debug_assert!(self.tentative.is_empty() && self.touched.is_empty(), "indexes would refer to other nodes");
        match (self.rows.binary_search_by(|row| (*row.id).cmp(node_id)), view.node(node_id)) {
            (Err(at), Some(node)) => {
                self.rows.insert(at, Row::of(view, &node));
                self.prefixes.insert(at, prefix(node_id));
                let later = self.impaired.split_off(&at).into_iter().map(|other| other + 1);
                self.impaired.extend(later.chain(self.rows[at].is_impaired().then_some(at)));
            }
            (Ok(at), None) => {
                self.rows.remove(at);
                self.prefixes.remove(at);
                let later = self.impaired.split_off(&at).into_iter().filter(|other| *other != at);
                self.impaired.extend(later.map(|other| other - 1));
            }
            (Ok(_), Some(_)) | (Err(_), None) => {}
        }
    }

    fn forget_service(&mut self) {
        for at in std::mem::take(&mut self.touched) {
            (self.rows[at].of_service, self.rows[at].replicas) = (0, 0);
        }
        (self.service, self.is_counted) = (OwnedServiceId::default(), false);
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn index_of(&self, node_id: &NodeId) -> Option<usize> {
        let wanted = prefix(node_id);
        let first = self.prefixes.partition_point(|other| *other < wanted);
        let count = self.prefixes[first..].iter().take_while(|other| **other == wanted).count();
        Some(first + self.rows[first..first + count].binary_search_by(|row| (*row.id).cmp(node_id)).ok()?)
    }

    /// The index of the node of a task.
    pub(super) fn index_of_task(&self, task: &Task) -> Option<usize> {
        self.index_of(task.node_id()?)
    }

    pub(super) fn rank(&self, at: usize, fails_repeatedly: bool) -> Rank {
        Rank { fails_repeatedly, tasks_of_service: self.of_service(at), load: self.load(at), at }
    }

    pub(super) fn node(&self, at: usize) -> &Arc<Node> {
        &self.rows[at].node
    }

    pub(super) fn hindrance(&self, at: usize) -> Option<Hindrance> {
        self.rows[at].hindrance
    }

    /// The number of tasks on the node.
    pub(super) fn load(&self, at: usize) -> u32 {
        self.rows[at].tasks
    }

    /// The number of tasks on the node that belong to the service of the last [`NodeTable::count_service`].
    pub(super) fn of_service(&self, at: usize) -> u32 {
        debug_assert!(self.is_counted, "the tasks of service {} were not counted", self.service);
        self.rows[at].of_service
    }

    /// Whether the node has a task of the current service.
    pub(super) fn has_service(&self, view: &State, at: usize) -> bool {
        self.rows[at].of_service > 0 || !self.is_counted && view.is_placed(&self.service, &self.rows[at].id)
    }

    /// Makes the group's service the current one. Reads its tasks only if [`NodeTable::has_service`] or a refusal depends on their number:
    /// a lost node has a task of many services, and each of these may have thousands.
    pub(super) fn select_service(&mut self, view: &State, group: &Group<'_>) {
        self.switch_to(group.service_id);
        if group.max_replicas != 0 || view.crowded_slots(group.service_id).next().is_some() {
            self.count_service(view, group);
        }
    }

    /// Makes the group's service the current one, and counts its tasks on each node.
    pub(super) fn count_service(&mut self, view: &State, group: &Group<'_>) {
        self.switch_to(group.service_id);
        if std::mem::replace(&mut self.is_counted, true) {
            return;
        }
        for (node, tasks) in view.placed(group.service_id) {
            if let Some(at) = self.index_of(node) {
                self.add_replicas(at, tasks);
                self.rows[at].of_service += tasks;
            }
        }
        for (node, tasks) in view.stopping(group.service_id) {
            if let Some(at) = self.index_of(node) {
                self.add_replicas(at, tasks);
            }
        }
        for task in view.crowded_slots(group.service_id).flat_map(|slot| replaced(view, group.service_id, slot)) {
            if let Some(at) = self.index_of_task(task) {
                self.rows[at].of_service -= 1;
            }
        }
    }

    fn switch_to(&mut self, service_id: &ServiceId) {
        if self.service != service_id {
            self.forget_service();
            service_id.clone_into(&mut self.service);
        }
    }

    /// The nodes with tasks of the counted service, and those in `failing`, which are marked with `true`.
    pub(super) fn ranked(&self, failing: &[usize]) -> BTreeMap<usize, bool> {
        let with_tasks = self.touched.iter().filter(|at| self.rows[**at].of_service > 0);
        let mut ranked: BTreeMap<usize, bool> = with_tasks.map(|at| (*at, false)).collect();
        ranked.extend(failing.iter().map(|at| (*at, true)));
        ranked
    }

    /// The nodes that are chosen last, in ascending order: the service fails there repeatedly, or they report a fault that may make it fail.
    pub(super) fn failing(&self, view: &State, service_id: &ServiceId, now: UnixTime) -> Vec<usize> {
        let mut failures: BTreeMap<usize, usize> = BTreeMap::new();
        // Tasks that were replaced or told to stop are not among them, even if their node reports a failure later.
        for task in view.failed_tasks(service_id).filter(|t| is_recent(t, now)) {
            if let Some(at) = self.index_of_task(task) {
                *failures.entry(at).or_default() += 1;
            }
        }
        failures.extend(self.impaired.iter().map(|at| (*at, FAILURES)));
        failures.into_iter().filter(|(_, count)| *count >= FAILURES).map(|(at, _)| at).collect()
    }

    fn add_replicas(&mut self, at: usize, count: u32) {
        if self.rows[at].replicas == 0 {
            self.touched.push(at);
        }
        self.rows[at].replicas += count;
    }

    /// Why the node is not suitable for another task of the group. `full`: networks without a free address.
    pub(super) fn refusal(&self, at: usize, group: &Group<'_>, full: &[&NetworkId]) -> Option<Refusal> {
        self.rows[at].refusal(group, full)
    }

    /// Whether this task of the group's service is the only reason why another one can't run on its node: both publish the same
    /// port there, or the service may have no more replicas on it.
    pub(super) fn is_in_the_way(&self, view: &State, task: &Task, group: &Group<'_>, full: &[&NetworkId]) -> bool {
        let Some(at) = self.index_of_task(task) else { return false };
        let mut row = self.rows[at].clone();
        if !matches!(row.refusal(group, full), Some(Refusal::HostPort | Refusal::MaxReplicas)) {
            return false;
        }
        row.release(view, task, group.service_id);
        row.refusal(group, full).is_none() && group.class.check(&row.node).is_ok()
    }

    /// Whether a task of the group fits on the node when these tasks have ended.
    pub(super) fn fits_after(&self, at: usize, view: &State, leaving: &[&Arc<Task>], group: &Group<'_>) -> bool {
        self.row_without(at, view, leaving).refusal(group, &[]).is_none()
    }

    /// Whether a task of the group does not fit on the node after the end of `leaving`, but will when all tasks that are stopping
    /// there have ended, and the node answers again.
    pub(super) fn opens_soon(&self, at: usize, view: &State, leaving: &[&Arc<Task>], group: &Group<'_>) -> bool {
        let mut row = self.row_without(at, view, leaving);
        if row.refusal(group, &[]).is_none() {
            return false;
        }
        // A node that does not answer within its timeout is down.
        row.available =
            row.node.spec().availability() == Availability::Active && node_state(&row.node) != NodeState::Down;
        let is_stopping = |task: &&Arc<Task>| {
            task.occupies_node() && !task.in_service() && leaving.iter().all(|other| other.id != task.id)
        };
        view.tasks_of_node(&self.rows[at].id)
            .filter(is_stopping)
            .for_each(|task| row.release(view, task, &self.service));
        row.refusal(group, &[]).is_none()
    }

    fn row_without(&self, at: usize, view: &State, leaving: &[&Arc<Task>]) -> Row {
        let mut row = self.rows[at].clone();
        let here = leaving.iter().filter(|task| task.occupies_node() && self.index_of_task(task) == Some(at));
        here.for_each(|task| row.release(view, task, &self.service));
        row
    }

    /// Frees what a task uses on its node.
    pub(super) fn vacate(&mut self, view: &State, task: &Task) {
        if let Some(at) = self.index_of_task(task).filter(|_| task.occupies_node()) {
            self.rows[at].release(view, task, &self.service);
            self.tentative.push(at);
        }
    }

    /// Adds a task of the group to the node.
    pub(super) fn occupy(&mut self, at: usize, group: &Group<'_>) {
        self.rows[at].take(group.reserved, group.host_ports);
        self.tentative.push(at);
        if self.service == group.service_id {
            self.add_replicas(at, 1);
            self.rows[at].of_service += 1;
        }
    }
}

/// The first bytes of an id, as a number with the same order.
fn prefix(id: &NodeId) -> u64 {
    let mut bytes = [0; 8];
    bytes.iter_mut().zip(id.as_str().bytes()).for_each(|(byte, of_id)| *byte = of_id);
    u64::from_be_bytes(bytes)
}

impl Row {
    fn of(view: &State, node: &Arc<Node>) -> Self {
        let active = node.spec().availability() == Availability::Active;
        let mut row = Self {
            id: node.id().to_owned(),
            node: Arc::clone(node),
            // A slow node may take long to start a task.
            available: active && node_state(node) == NodeState::Ready && !machine_answers(node),
            hindrance: hindrance(view, node.id()),
            free: *node.description().resources(),
            tasks: 0,
            host_ports: BTreeSet::new(),
            of_service: 0,
            replicas: 0,
        };
        if let Some(usage) = view.usage(node.id()) {
            row.reserve(usage.reserved);
            row.tasks = usage.tasks;
            row.host_ports.extend(usage.host_ports.keys());
        }
        row
    }

    fn is_impaired(&self) -> bool {
        self.hindrance.is_some_and(|found| !found.prevents_starts())
    }

    fn refusal(&self, group: &Group<'_>, full: &[&NetworkId]) -> Option<Refusal> {
        let attached = |network: &&NetworkId| self.node.attachments.iter().any(|a| a.network_id() == *network);
        if !self.available {
            Some(Refusal::NotReady)
        } else if let Some(found) = self.hindrance.filter(|found| found.prevents_starts()) {
            Some(Refusal::Hindered(found))
        } else if self.tasks >= TASKS_PER_NODE {
            Some(Refusal::Tasks)
        } else if group.generic || !self.has(&group.reserved) {
            Some(Refusal::Resources)
        } else if group.missing_plugin {
            Some(Refusal::Plugin)
        } else if ports(group.host_ports).any(|p| self.host_ports.contains(&p)) {
            Some(Refusal::HostPort)
        } else if group.max_replicas != 0 && u64::from(self.replicas) >= group.max_replicas {
            Some(Refusal::MaxReplicas)
        } else if !full.iter().all(attached) {
            Some(Refusal::Network)
        } else {
            None
        }
    }

    fn has(&self, wanted: &Resources) -> bool {
        (wanted.nano_cpus <= 0 || wanted.nano_cpus <= self.free.nano_cpus)
            && (wanted.memory_bytes <= 0 || wanted.memory_bytes <= self.free.memory_bytes)
    }

    fn take(&mut self, reserved: Resources, host_ports: &[PortConfig]) {
        debug_assert!(
            ports(host_ports).all(|port| !self.host_ports.contains(&port)),
            "two tasks would publish the same port of node {}",
            self.node.id
        );
        self.reserve(reserved);
        self.tasks += 1;
        self.host_ports.extend(ports(host_ports));
    }

    /// `counted`: the service whose replicas the row counts.
    fn release(&mut self, view: &State, task: &Task, counted: &ServiceId) {
        let reserved = view.spec_of(task).map(|spec| reservation(&spec)).unwrap_or_default();
        self.free.nano_cpus = self.free.nano_cpus.saturating_add(reserved.nano_cpus.max(0));
        self.free.memory_bytes = self.free.memory_bytes.saturating_add(reserved.memory_bytes.max(0));
        self.tasks = self.tasks.saturating_sub(1);
        self.replicas = self.replicas.saturating_sub(u32::from(task.service_id() == counted));
        for port in ports(&task.host_ports) {
            self.host_ports.remove(&port);
        }
    }

    fn reserve(&mut self, reserved: Resources) {
        self.free.nano_cpus = self.free.nano_cpus.saturating_sub(reserved.nano_cpus.max(0));
        self.free.memory_bytes = self.free.memory_bytes.saturating_sub(reserved.memory_bytes.max(0));
    }
}

fn ports(host_ports: &[PortConfig]) -> impl Iterator<Item = PublishedPort> {
    host_ports.iter().filter_map(PortConfig::published)
}

/// The tasks of a slot that a newer task replaces and that still use resources of a node.
fn replaced<'v>(view: &'v State, service_id: &ServiceId, slot: u64) -> Vec<&'v Arc<Task>> {
    let in_service = |task: &&Arc<Task>| task.in_service() && !task.observed().is_terminal();
    let mut tasks: Vec<_> = view.tasks_of_slot(service_id, slot).filter(in_service).collect();
    tasks.sort_by(|a, b| (a.meta().created_ns, &a.id).cmp(&(b.meta().created_ns, &b.id)));
    tasks.pop();
    tasks.retain(|task| task.occupies_node());
    tasks
}

fn is_recent(task: &Task, now: UnixTime) -> bool {
    task.status().at() > now - FAILURE_WINDOW
}
