//! The tables and their queries. A clone of [`State`] is a snapshot: it shares memory with the original and does not change.

use std::sync::Arc;

use imbl::OrdMap;
use skep_common::labels::ServiceSettings;
use skep_proto::v1::{Cluster, Config, Network, Node, RemovedNode, Secret, Service, Task, TaskSpec};

use crate::answered::Answered;
use crate::removed::RemovedNodes;
use crate::workload::Workload;

/// An id. The tables share its memory.
pub type Id = Arc<str>;

/// The owner of an address on a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owner {
    /// A task that has not ended.
    Task(Id),
    /// A service, as its virtual address.
    Service(Id),
    /// A node, as the address of its balancer.
    Node(Id),
}

impl std::fmt::Display for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Task(id) => write!(f, "task {id}"),
            Self::Service(id) => write!(f, "service {id}"),
            Self::Node(id) => write!(f, "node {id}"),
        }
    }
}

/// A specification, and the number of tasks that use it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SharedSpec {
    pub(crate) spec: Arc<TaskSpec>,
    pub(crate) tasks: u64,
}

/// Kinds of objects with unique names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Named {
    Service,
    Network,
    Secret,
    Config,
}

/// All replicated objects with their indexes. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct State {
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) nodes: OrdMap<Id, Arc<Node>>,
    pub(crate) services: OrdMap<Id, Arc<Service>>,
    pub(crate) tasks: OrdMap<Id, Arc<Task>>,
    pub(crate) networks: OrdMap<Id, Arc<Network>>,
    pub(crate) secrets: OrdMap<Id, Arc<Secret>>,
    pub(crate) configs: OrdMap<Id, Arc<Config>>,
    /// (service id, version of the task specification)
    pub(crate) specs: OrdMap<(Id, u64), SharedSpec>,
    pub(crate) answered: Answered,
    pub(crate) removed: RemovedNodes,
    pub(crate) index: Indexes,
}

/// The indexes. A test compares them with the tables.
#[derive(Debug, Clone, Default)]
pub(crate) struct Indexes {
    /// (service, slot, task)
    pub(crate) by_service: OrdMap<(Id, u64, Id), Arc<Task>>,
    /// (node, task)
    pub(crate) by_node: OrdMap<(Id, Id), Arc<Task>>,
    pub(crate) names: OrdMap<(Named, Id), Id>,
    /// (published ingress port, protocol) -> service
    pub(crate) ports: OrdMap<(u32, i32), Id>,
    /// (network, address) -> owner
    pub(crate) addresses: OrdMap<(Id, u32), Owner>,
    /// network -> number of used addresses
    pub(crate) used_addresses: OrdMap<Id, u32>,
    /// Nodes that are in the managers' group.
    pub(crate) managers: OrdMap<Id, Arc<Node>>,
    /// service -> what its labels stand for
    pub(crate) settings: OrdMap<Id, Arc<ServiceSettings>>,
    /// The ingress network.
    pub(crate) ingress: Option<Id>,
    pub(crate) workload: Workload,
}

impl State {
    /// The cluster, once it is initialised.
    pub fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.clone()
    }

    /// The encoded response of a recent API call.
    pub fn answer_of(&self, call_id: &str) -> Option<&[u8]> {
        self.answered.get(call_id).map(|(_, call)| call.answer.as_ref())
    }

    /// A node by id.
    pub fn node(&self, id: &str) -> Option<Arc<Node>> {
        self.nodes.get(id).cloned()
    }

    /// Whether the node was removed from the cluster and may still hold a valid certificate.
    pub fn was_removed(&self, node_id: &str) -> bool {
        self.removed.contains(node_id)
    }

    /// The nodes that were removed after the state `before` and may still hold a valid certificate.
    pub fn removed_since(&self, before: &Self) -> Vec<RemovedNode> {
        self.removed.since(&before.removed)
    }

    /// All nodes by id.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// The nodes that are in the managers' group, by id.
    pub fn managers(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.index.managers.values()
    }

    /// The number of nodes.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// A service by id.
    pub fn service(&self, id: &str) -> Option<Arc<Service>> {
        self.services.get(id).cloned()
    }

    /// The settings of a service that are stored as labels. A service that is not in this state has the defaults.
    pub fn settings(&self, service: &Service) -> Arc<ServiceSettings> {
        self.index.settings.get(service.id.as_str()).cloned().unwrap_or_default()
    }

    /// All services by id, including those that are being removed.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// The services that represent network attachments of a node's containers.
    pub fn attachments_of_node(&self, node_id: &str) -> impl Iterator<Item = &Arc<Service>> {
        self.services().filter(move |service| service.attached_node() == Some(node_id))
    }

    /// A task by id.
    pub fn task(&self, id: &str) -> Option<Arc<Task>> {
        self.tasks.get(id).cloned()
    }

    /// All tasks by id.
    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.values()
    }

    /// The tasks of a service by slot and id, also if the service was already removed.
    pub fn tasks_of_service(&self, service_id: &str) -> impl Iterator<Item = &Arc<Task>> {
        let from = (Id::from(service_id), 0, Id::from(""));
        let id = Arc::clone(&from.0);
        self.index.by_service.range(from..).take_while(move |(key, _)| key.0 == id).map(|(_, task)| task)
    }

    /// The tasks in a slot of a service by id, including ended ones.
    pub fn tasks_of_slot(&self, service_id: &str, slot: u64) -> impl Iterator<Item = &Arc<Task>> {
        let from = (Id::from(service_id), slot, Id::from(""));
        let id = Arc::clone(&from.0);
        self.index
            .by_service
            .range(from..)
            .take_while(move |(key, _)| key.0 == id && key.1 == slot)
            .map(|(_, task)| task)
    }

    /// The tasks of a node by id, including ended ones.
    pub fn tasks_of_node(&self, node_id: &str) -> impl Iterator<Item = &Arc<Task>> {
        let from = (Id::from(node_id), Id::from(""));
        let id = Arc::clone(&from.0);
        self.index.by_node.range(from..).take_while(move |(key, _)| key.0 == id).map(|(_, task)| task)
    }

    /// The specification of tasks by service id and version.
    pub fn task_spec(&self, service_id: &str, spec_version: u64) -> Option<Arc<TaskSpec>> {
        self.specs.get(&(Id::from(service_id), spec_version)).map(|shared| Arc::clone(&shared.spec))
    }

    /// A network by id.
    pub fn network(&self, id: &str) -> Option<Arc<Network>> {
        self.networks.get(id).cloned()
    }

    /// All networks by id.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks.values()
    }

    /// The ingress network, if there is one.
    pub fn ingress(&self) -> Option<&Arc<Network>> {
        self.networks.get(self.index.ingress.as_ref()?)
    }

    /// A secret by id.
    pub fn secret(&self, id: &str) -> Option<Arc<Secret>> {
        self.secrets.get(id).cloned()
    }

    /// All secrets by id.
    pub fn secrets(&self) -> impl Iterator<Item = &Arc<Secret>> {
        self.secrets.values()
    }

    /// A config by id.
    pub fn config(&self, id: &str) -> Option<Arc<Config>> {
        self.configs.get(id).cloned()
    }

    /// All configs by id.
    pub fn configs(&self) -> impl Iterator<Item = &Arc<Config>> {
        self.configs.values()
    }

    /// The owner of an address of a network.
    pub fn address_owner(&self, network_id: &str, address: u32) -> Option<&Owner> {
        self.index.addresses.get(&(Id::from(network_id), address))
    }

    /// The number of used addresses of a network.
    pub fn used_addresses(&self, network_id: &str) -> u32 {
        self.index.used_addresses.get(network_id).copied().unwrap_or_default()
    }

    /// The used addresses of a network in ascending order.
    pub fn addresses_of(&self, network_id: &str) -> impl Iterator<Item = (u32, &Owner)> {
        let from = (Id::from(network_id), 0);
        let id = Arc::clone(&from.0);
        self.index.addresses.range(from..).take_while(move |(key, _)| key.0 == id).map(|(key, owner)| (key.1, owner))
    }

    /// The id of the service that publishes an ingress port.
    pub fn port_owner(&self, published: u32, protocol: i32) -> Option<&Id> {
        self.index.ports.get(&(published, protocol))
    }
}
