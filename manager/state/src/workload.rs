//! Indexes of tasks for the planner: tasks that need an action of the managers, resources in use on each node, and the nodes and
//! failures of each service.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use skep_proto::PublishedPort;
use skep_proto::id::{NodeId, OwnedNodeId, OwnedServiceId, OwnedTaskId};
use skep_proto::v1::{PortConfig, Resources, Task, TaskState};

/// The resources that tasks use on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Number of tasks that have not ended.
    pub tasks: u32,
    /// Reserved resources.
    pub reserved: Resources,
    /// The number of tasks with each host port.
    pub host_ports: BTreeMap<PublishedPort, u32>,
}

/// The indexes of this module.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Workload {
    /// Tasks that need an action of the managers.
    pub(crate) waiting: OrdMap<OwnedTaskId, Arc<Task>>,
    /// Tasks that failed by themselves.
    pub(crate) failed: OrdMap<(OwnedServiceId, OwnedTaskId), Arc<Task>>,
    pub(crate) nodes: OrdMap<OwnedNodeId, Usage>,
    /// The number of tasks in service.
    pub(crate) placed: OrdMap<(OwnedServiceId, OwnedNodeId), u32>,
    /// (service, slot) with several tasks in service: the newest one is about to replace the others.
    pub(crate) crowded: OrdSet<(OwnedServiceId, u64)>,
}

/// Whether a task needs an address or a node, or has to stop when the balancers have removed it.
fn waits(task: &Task) -> bool {
    (task.observed() < TaskState::Assigned && task.in_service())
        || (task.drain_version != 0 && task.desired_state() <= TaskState::Running)
}

pub(crate) fn serves(task: &Task) -> bool {
    task.in_service() && !task.observed().is_terminal()
}

impl Workload {
    pub(crate) fn insert(&mut self, id: &OwnedTaskId, task: &Arc<Task>, reserved: Resources) {
        let service = || task.service_id().to_owned();
        if waits(task) {
            self.waiting.insert(id.clone(), Arc::clone(task));
        }
        if task.has_failed() && task.drain_version == 0 {
            self.failed.insert((service(), id.clone()), Arc::clone(task));
        }
        if let Some(node) = task.node_id().filter(|_| task.occupies_node()).map(NodeId::to_owned) {
            if task.in_service() {
                *self.placed.entry((service(), node.clone())).or_default() += 1;
            }
            let usage = self.nodes.entry(node).or_default();
            usage.tasks += 1;
            // Wrapping addition, so that a removal restores the exact value.
            usage.reserved.nano_cpus = usage.reserved.nano_cpus.wrapping_add(reserved.nano_cpus.max(0));
            usage.reserved.memory_bytes = usage.reserved.memory_bytes.wrapping_add(reserved.memory_bytes.max(0));
            for port in host_ports(task) {
                *usage.host_ports.entry(port).or_default() += 1;
            }
        }
    }

    pub(crate) fn remove(&mut self, id: &OwnedTaskId, task: &Task, reserved: Resources) {
        let service = || task.service_id().to_owned();
        if waits(task) {
            self.waiting.remove(id);
        }
        if task.has_failed() && task.drain_version == 0 {
            self.failed.remove(&(service(), id.clone()));
        }
        if let Some(node) = task.node_id().filter(|_| task.occupies_node()).map(NodeId::to_owned) {
            if task.in_service() {
                let key = (service(), node.clone());
                match self.placed.get_mut(&key) {
                    Some(count) if *count > 1 => *count -= 1,
                    _ => drop(self.placed.remove(&key)),
                }
            }
            match self.nodes.get_mut(&node) {
                Some(usage) if usage.tasks > 1 => usage.take_out(task, reserved),
                _ => drop(self.nodes.remove(&node)),
            }
        }
    }
}

impl Usage {
    fn take_out(&mut self, task: &Task, reserved: Resources) {
        self.tasks -= 1;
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
