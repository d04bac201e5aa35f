//! The free resources and the tasks of each node, updated while tasks are placed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::v1::{Availability, Node, NodeState, PortConfig, Resources, Task, TaskSpec};
use skep_state::State;

use super::Group;
use crate::defaults::{SECOND, TASKS_PER_NODE};
use crate::nodes::{machine_answers, node_state};

/// Number of failures of a service on a node within [`FAILURE_WINDOW`] after which the scheduler avoids the node.
pub(super) const FAILURES: usize = 5;
pub(super) const FAILURE_WINDOW: i64 = 300 * SECOND;

/// Why a node of the right class is not suitable at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Refusal {
    NotReady,
    Tasks,
    Resources,
    Plugin,
    HostPort,
    MaxReplicas,
    Network,
}

#[derive(Debug, Clone)]
struct Row<'v> {
    node: &'v Node,
    /// The node accepts new tasks.
    available: bool,
    free: Resources,
    tasks: u32,
    host_ports: BTreeSet<(u32, i32)>,
    /// Number of tasks of the current service, without tasks that are about to be replaced.
    of_service: u32,
    /// Number of all tasks of the current service.
    replicas: u32,
}

/// All nodes by index, in the order of their ids.
#[derive(Debug)]
pub(super) struct NodeTable<'v> {
    rows: Vec<Row<'v>>,
    index: BTreeMap<&'v str, usize>,
    /// Rows in which `replicas` is not zero.
    touched: Vec<usize>,
    /// Id of the current service: the one whose tasks are placed.
    service: String,
}

pub(super) fn reservation(spec: &TaskSpec) -> Resources {
    spec.resources.as_ref().and_then(|r| r.reservations).unwrap_or_default()
}

impl<'v> NodeTable<'v> {
    pub(super) fn of(view: &'v State) -> Self {
        let mut rows = Vec::new();
        let mut index = BTreeMap::new();
        for node in view.nodes() {
            let active = node.spec().availability() == Availability::Active;
            index.insert(node.id.as_str(), rows.len());
            let mut row = Row {
                node,
                // A slow node may take long to start a task.
                available: active && node_state(node) == NodeState::Ready && !machine_answers(node),
                free: *node.description().resources(),
                tasks: 0,
                host_ports: BTreeSet::new(),
                of_service: 0,
                replicas: 0,
            };
            if let Some(usage) = view.usage(&node.id) {
                row.reserve(usage.reserved);
                row.tasks = usage.tasks;
                row.host_ports.extend(usage.host_ports.keys());
            }
            rows.push(row);
        }
        Self { rows, index, touched: Vec::new(), service: String::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn index_of(&self, node_id: &str) -> Option<usize> {
        self.index.get(node_id).copied()
    }

    pub(super) fn node(&self, at: usize) -> &'v Node {
        self.rows[at].node
    }

    /// The number of tasks on the node.
    pub(super) fn load(&self, at: usize) -> u32 {
        self.rows[at].tasks
    }

    /// The number of tasks on the node that belong to the service of the last [`NodeTable::count_service`].
    pub(super) fn of_service(&self, at: usize) -> u32 {
        self.rows[at].of_service
    }

    /// Counts the tasks of the group's service on each node. Returns the nodes with such tasks, and the nodes on which the
    /// service fails repeatedly, marked with `true`.
    pub(super) fn count_service(&mut self, view: &State, group: &Group<'_>, now_ns: i64) -> BTreeMap<usize, bool> {
        let mut ranked: BTreeMap<usize, bool> = BTreeMap::new();
        if self.service != group.service_id {
            for at in std::mem::take(&mut self.touched) {
                (self.rows[at].of_service, self.rows[at].replicas) = (0, 0);
            }
            group.service_id.clone_into(&mut self.service);
            for (node, tasks) in view.placed(group.service_id) {
                if let Some(at) = self.index_of(node) {
                    (self.rows[at].of_service, self.rows[at].replicas) = (tasks, tasks);
                    self.touched.push(at);
                }
            }
            for task in view.crowded_slots(group.service_id).flat_map(|slot| replaced(view, group.service_id, slot)) {
                if let Some(at) = self.index_of(&task.node_id) {
                    self.rows[at].of_service -= 1;
                }
            }
        }
        ranked.extend(self.touched.iter().filter(|at| self.rows[**at].of_service > 0).map(|at| (*at, false)));
        ranked.extend(self.failing(view, group.service_id, now_ns).into_iter().map(|at| (at, true)));
        ranked
    }

    /// The nodes on which the service fails repeatedly.
    pub(super) fn failing(&self, view: &State, service_id: &str, now_ns: i64) -> Vec<usize> {
        let mut failures: BTreeMap<usize, usize> = BTreeMap::new();
        // Tasks that were replaced or told to stop are not among them, even if their node reports a failure later.
        for task in view.failed_tasks(service_id).filter(|t| is_recent(t, now_ns)) {
            if let Some(at) = self.index_of(&task.node_id) {
                *failures.entry(at).or_default() += 1;
            }
        }
        failures.into_iter().filter(|(_, count)| *count >= FAILURES).map(|(at, _)| at).collect()
    }

    fn touch(&mut self, at: usize) {
        if self.rows[at].replicas == 0 {
            self.touched.push(at);
        }
        self.rows[at].replicas += 1;
    }

    /// Why the node is not suitable for another task of the group. `full`: networks without a free address.
    pub(super) fn refusal(&self, at: usize, group: &Group<'_>, full: &[&str]) -> Option<Refusal> {
        self.rows[at].refusal(group, full)
    }

    /// Whether this task of the group's service is the only reason why another one can't run on its node: both publish the same
    /// port there, or the service may have no more replicas on it.
    pub(super) fn is_in_the_way(&self, view: &State, task: &Task, group: &Group<'_>, full: &[&str]) -> bool {
        let Some(at) = self.index_of(&task.node_id) else { return false };
        let mut row = self.rows[at].clone();
        if !matches!(row.refusal(group, full), Some(Refusal::HostPort | Refusal::MaxReplicas)) {
            return false;
        }
        let reserved = view.task_spec(&task.service_id, task.spec_version).map(|spec| reservation(&spec));
        row.release(reserved.unwrap_or_default(), &task.host_ports);
        row.refusal(group, full).is_none() && group.class.check(row.node).is_ok()
    }

    /// Adds a task of the group to the node.
    pub(super) fn occupy(&mut self, at: usize, group: &Group<'_>) {
        self.rows[at].take(group.reserved, group.host_ports);
        if self.service == group.service_id {
            self.touch(at);
            self.rows[at].of_service += 1;
        }
    }
}

impl Row<'_> {
    fn refusal(&self, group: &Group<'_>, full: &[&str]) -> Option<Refusal> {
        let attached = |network: &&str| self.node.attachments.iter().any(|a| a.network_id == **network);
        if !self.available {
            Some(Refusal::NotReady)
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
        self.reserve(reserved);
        self.tasks += 1;
        self.host_ports.extend(ports(host_ports));
    }

    fn release(&mut self, reserved: Resources, host_ports: &[PortConfig]) {
        self.free.nano_cpus = self.free.nano_cpus.saturating_add(reserved.nano_cpus.max(0));
        self.free.memory_bytes = self.free.memory_bytes.saturating_add(reserved.memory_bytes.max(0));
        self.tasks = self.tasks.saturating_sub(1);
        self.replicas = self.replicas.saturating_sub(1);
        for port in ports(host_ports) {
            self.host_ports.remove(&port);
        }
    }

    fn reserve(&mut self, reserved: Resources) {
        self.free.nano_cpus = self.free.nano_cpus.saturating_sub(reserved.nano_cpus.max(0));
        self.free.memory_bytes = self.free.memory_bytes.saturating_sub(reserved.memory_bytes.max(0));
    }
}

fn ports(host_ports: &[PortConfig]) -> impl Iterator<Item = (u32, i32)> {
    host_ports.iter().filter(|p| p.published_port != 0).map(|p| (p.published_port, p.protocol))
}

/// The tasks of a slot that a newer task replaces and that still use resources of a node.
fn replaced<'v>(view: &'v State, service_id: &str, slot: u64) -> Vec<&'v Arc<Task>> {
    let in_service = |task: &&Arc<Task>| task.in_service() && !task.observed().is_terminal();
    let mut tasks: Vec<_> = view.tasks_of_slot(service_id, slot).filter(in_service).collect();
    tasks.sort_by(|a, b| (a.meta().created_ns, &a.id).cmp(&(b.meta().created_ns, &b.id)));
    tasks.pop();
    tasks.retain(|task| task.occupies_node());
    tasks
}

fn is_recent(task: &Task, now_ns: i64) -> bool {
    task.status().at_ns > now_ns.saturating_sub(FAILURE_WINDOW)
}
