//! The tables and their queries. A clone of [`State`] is a snapshot: it shares memory with the original and does not
//! change.

pub(crate) mod containers;
pub(crate) mod mounts;
pub(crate) mod records;
pub(crate) mod volumes;

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use skep_common::labels::ServiceSettings;
use skep_proto::PublishedPort;
use skep_proto::id::{
    ConfigId, NetworkId, NodeId, OwnedId, OwnedNetworkId, OwnedNodeId, OwnedServiceId, OwnedTaskId, SecretId,
    ServiceId, TaskId,
};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Cluster, Config, Network, Node, RemovedNode, Secret, Service, Task, TaskSpec};

use crate::answered::Answered;
use crate::groups::Groups;
use crate::removed::RemovedNodes;
use crate::workload::{NodeCounts, TaskTotals, Usage, Workload};
use containers::ContainerIndex;
use mounts::MountIndex;
use records::RecordTables;
use volumes::VolumeIndex;

/// The objects of one kind by id.
pub(crate) type Table<T> = OrdMap<OwnedId<T>, Arc<T>>;

/// The ids of the objects of one kind by name.
pub(crate) type Names<T> = OrdMap<Arc<str>, OwnedId<T>>;

/// An IPv4 address on a network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NetworkAddress {
    pub(crate) network: OwnedNetworkId,
    pub(crate) address: u32,
}

/// A value of a node's description by which the node can be found. Several nodes may have the same one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodeKey {
    /// In canonical form.
    Address(String),
    /// In lower case.
    Hostname(String),
    Tunnel(Vec<u8>),
    Indirect(bool),
}

impl NodeKey {
    pub(crate) fn address(text: &str) -> Self {
        Self::Address(
            text.parse().map_or_else(|_| text.to_owned(), |address: IpAddr| address.to_canonical().to_string()),
        )
    }
}

/// The owner of an address on a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owner {
    /// A task that has not ended.
    Task(OwnedTaskId),
    /// A service, as its virtual address.
    Service(OwnedServiceId),
    /// A node, as the address of its balancer.
    Node(OwnedNodeId),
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

/// All replicated objects with their indexes. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct State {
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) nodes: Table<Node>,
    pub(crate) services: Table<Service>,
    pub(crate) tasks: Table<Task>,
    pub(crate) networks: Table<Network>,
    pub(crate) secrets: Table<Secret>,
    pub(crate) configs: Table<Config>,
    /// Shared, because the planner clones the state in each step, and records rarely change between steps.
    pub(crate) records: Arc<RecordTables>,
    /// (service id, version of the task specification)
    pub(crate) specs: OrdMap<(OwnedServiceId, u64), SharedSpec>,
    pub(crate) answered: Answered,
    pub(crate) removed: RemovedNodes,
    pub(crate) index: Indexes,
}

/// The indexes. A test compares them with the tables.
#[derive(Debug, Clone, Default)]
pub(crate) struct Indexes {
    /// The tasks of each service by slot and id.
    pub(crate) by_service: Groups<OwnedServiceId, (u64, OwnedTaskId), Arc<Task>>,
    pub(crate) by_node: Groups<OwnedNodeId, OwnedTaskId, Arc<Task>>,
    pub(crate) containers: ContainerIndex,
    pub(crate) service_names: Names<Service>,
    pub(crate) network_names: Names<Network>,
    pub(crate) secret_names: Names<Secret>,
    pub(crate) config_names: Names<Config>,
    pub(crate) former_secrets: Table<Secret>,
    pub(crate) former_configs: Table<Config>,
    /// The owners of ingress ports.
    pub(crate) ports: OrdMap<PublishedPort, OwnedServiceId>,
    pub(crate) addresses: OrdMap<NetworkAddress, Owner>,
    /// The number of used addresses of each network.
    pub(crate) used_addresses: OrdMap<OwnedNetworkId, u32>,
    /// The number of nodes with an address on each network.
    pub(crate) attached_nodes: OrdMap<OwnedNetworkId, u32>,
    /// Nodes that are in the managers' group.
    pub(crate) managers: Table<Node>,
    pub(crate) node_keys: OrdSet<(NodeKey, OwnedNodeId)>,
    /// Nodes that are down or disconnected.
    pub(crate) absent: Table<Node>,
    /// Since when each node that has had a session is in its state.
    pub(crate) node_states: OrdSet<(UnixTime, OwnedNodeId)>,
    /// Services whose tasks may move to spread them again.
    pub(crate) spreading: Table<Service>,
    /// Services that have settings for routers.
    pub(crate) routed: Table<Service>,
    /// Services that follow the tags of their images.
    pub(crate) following: Table<Service>,
    /// Services with a task on each node.
    pub(crate) global: Table<Service>,
    /// Services that represent network attachments of a node's containers.
    pub(crate) attachments: Groups<OwnedNodeId, OwnedServiceId, Arc<Service>>,
    /// What the labels of each service stand for.
    pub(crate) settings: OrdMap<OwnedServiceId, Arc<ServiceSettings>>,
    /// The ingress network.
    pub(crate) ingress: Option<OwnedNetworkId>,
    pub(crate) workload: Workload,
    pub(crate) volumes: VolumeIndex,
    pub(crate) mounts: Arc<MountIndex>,
    /// Replaced whenever a secret or a config is replaced or removed.
    pub(crate) replaced_files: ChangeMark,
}

/// Equal only to its clones. A counter would not do: the planner's copy of a state and the next state have different
/// histories.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChangeMark(Arc<()>);

impl PartialEq for ChangeMark {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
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
    pub fn node(&self, id: &NodeId) -> Option<Arc<Node>> {
        self.nodes.get(id).cloned()
    }

    /// The node of a task. `None`: the task has none yet, or the node was removed.
    pub fn node_of(&self, task: &Task) -> Option<Arc<Node>> {
        self.node(task.node_id()?)
    }

    /// The node of a task if it is down or disconnected. Cheaper than [`State::node_of`], because few nodes are.
    pub fn absent_node_of(&self, task: &Task) -> Option<&Arc<Node>> {
        self.index.absent.get(task.node_id()?)
    }

    /// Whether the node was removed from the cluster and may still hold a valid certificate.
    pub fn was_removed(&self, node_id: &NodeId) -> bool {
        self.removed.contains(node_id)
    }

    /// The nodes that were removed after this time, and may still have a valid certificate.
    pub fn nodes_removed_after(&self, time: UnixTime) -> impl Iterator<Item = &NodeId> {
        self.removed.after(time)
    }

    /// The nodes that were removed after the state `before` and may still hold a valid certificate.
    pub fn removed_since(&self, before: &Self) -> Vec<RemovedNode> {
        self.removed.since(&before.removed)
    }

    /// All nodes by id.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// The ids of all nodes in ascending order. Much cheaper than [`State::nodes`], because it does not read the nodes.
    pub fn node_ids(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.keys().map(|id| &**id)
    }

    /// When a node has last joined, or its heartbeats have begun or ended.
    pub fn last_node_change(&self) -> Option<UnixTime> {
        self.index.node_states.get_max().map(|(since, _)| *since)
    }

    /// The services that are being spread again, or do that automatically, by id.
    pub fn spreading_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.index.spreading.values()
    }

    /// Whether a service is one of the [`State::spreading_services`].
    pub fn is_spreading(&self, id: &ServiceId) -> bool {
        self.index.spreading.contains_key(id)
    }

    /// The services that have settings for routers, by id.
    pub fn routed_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.index.routed.values()
    }

    /// The services that follow the tags of their images, by id.
    pub fn following_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.index.following.values()
    }

    /// The services and jobs with a task on each node, by id.
    pub fn global_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.index.global.values()
    }

    /// The nodes that are in the managers' group, by id.
    pub fn managers(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.index.managers.values()
    }

    /// The nodes with this [`Node::call_address`] in any notation, by id.
    pub fn nodes_at(&self, address: &str) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes_with(NodeKey::address(address))
    }

    /// The nodes with this host name, whatever the case of its ASCII letters, by id.
    pub fn nodes_named(&self, hostname: &str) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes_with(NodeKey::Hostname(hostname.to_ascii_lowercase()))
    }

    /// The nodes with this public key for encrypted networks, by id.
    pub fn nodes_with_tunnel_key(&self, key: &[u8]) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes_with(NodeKey::Tunnel(key.to_vec()))
    }

    /// The nodes for which [`Node::is_indirect`] is true, by id.
    pub fn indirect_nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes_with(NodeKey::Indirect(true))
    }

    fn nodes_with(&self, wanted: NodeKey) -> impl Iterator<Item = &Arc<Node>> {
        let keys = self.index.node_keys.range((wanted.clone(), OwnedId::default())..);
        keys.take_while(move |(key, _)| *key == wanted).filter_map(|(_, id)| self.nodes.get(id))
    }

    /// The nodes whose ids begin with a text, by id.
    pub fn nodes_with_prefix(&self, prefix: &str) -> impl Iterator<Item = &Arc<Node>> {
        let nodes = self.nodes.range(OwnedNodeId::from(prefix)..).map(|(_, node)| node);
        nodes.take_while(move |node| node.id.starts_with(prefix))
    }

    /// The number of nodes.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// A service by id.
    pub fn service(&self, id: &ServiceId) -> Option<Arc<Service>> {
        self.services.get(id).cloned()
    }

    /// The service with this name. One that is being removed has no name.
    pub fn service_named(&self, name: &str) -> Option<&Arc<Service>> {
        self.services.get(self.index.service_names.get(name)?)
    }

    /// The settings of a service that are stored as labels. A service that is not in this state has the defaults.
    pub fn settings(&self, service: &Service) -> Arc<ServiceSettings> {
        self.index.settings.get(service.id()).cloned().unwrap_or_default()
    }

    /// All services by id, including those that are being removed.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// The services that represent network attachments of a node's containers.
    pub fn attachments_of_node(&self, node_id: &NodeId) -> impl Iterator<Item = &Arc<Service>> {
        self.index.attachments.of(node_id).values()
    }

    /// A task by id.
    pub fn task(&self, id: &TaskId) -> Option<Arc<Task>> {
        self.tasks.get(id).cloned()
    }

    /// All tasks by id.
    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.values()
    }

    /// The tasks by id, beginning with this one or the next.
    pub fn tasks_from(&self, id: &TaskId) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.range(id.to_owned()..).map(|(_, task)| task)
    }

    /// The number of tasks, including ended ones.
    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    /// The tasks of a service by slot and id, also if the service was already removed.
    pub fn tasks_of_service(&self, service_id: &ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        self.index.by_service.of(service_id).values()
    }

    /// The number of a service's tasks, including ended ones.
    pub fn task_count_of(&self, service_id: &ServiceId) -> u64 {
        self.index.by_service.of(service_id).len() as u64
    }

    /// The ids of the services that have tasks, including services that were already removed.
    pub fn services_with_tasks(&self) -> impl Iterator<Item = &ServiceId> {
        self.index.by_service.iter().map(|(id, _)| &**id)
    }

    /// The tasks in a slot of a service by id, including ended ones.
    pub fn tasks_of_slot(&self, service_id: &ServiceId, slot: u64) -> impl Iterator<Item = &Arc<Task>> {
        let tasks = self.index.by_service.of(service_id).range((slot, OwnedId::default())..);
        tasks.take_while(move |(key, _)| key.0 == slot).map(|(_, task)| task)
    }

    /// Whether a service has a task in a slot with a higher number.
    pub fn has_slot_above(&self, service_id: &ServiceId, slot: u64) -> bool {
        self.index.by_service.of(service_id).get_max().is_some_and(|((highest, _), _)| *highest > slot)
    }

    /// The tasks of a node by id, including ended ones.
    pub fn tasks_of_node(&self, node_id: &NodeId) -> impl Iterator<Item = &Arc<Task>> {
        self.index.by_node.of(node_id).values()
    }

    /// The specification of tasks by service id and version.
    pub fn task_spec(&self, service_id: &ServiceId, spec_version: u64) -> Option<Arc<TaskSpec>> {
        self.specs.get(&(service_id.to_owned(), spec_version)).map(|shared| Arc::clone(&shared.spec))
    }

    /// The specifications from which the existing tasks were created, by the id of their service.
    pub fn specs_of_tasks(&self) -> impl Iterator<Item = (&ServiceId, &TaskSpec)> {
        self.specs.iter().filter(|(_, shared)| shared.tasks > 0).map(|((id, _), shared)| (&**id, &*shared.spec))
    }

    /// The specification from which a task was created.
    pub fn spec_of(&self, task: &Task) -> Option<Arc<TaskSpec>> {
        self.task_spec(task.service_id(), task.spec_version)
    }

    /// The task that this one replaces, while that may still run on its node.
    pub fn predecessor_of(&self, task: &Task) -> Option<Arc<Task>> {
        self.task(task.replaces.as_ref()?.task_id()).filter(|old| old.occupies_node())
    }

    /// The predecessor whose room and addresses a prepared task may take, because that one can end before it starts.
    pub fn yielding_predecessor(&self, task: &Task) -> Option<Arc<Task>> {
        let may_stop_first =
            task.is_prepared() && task.replaces().order() != skep_proto::v1::ReplacementOrder::StartFirst;
        may_stop_first.then(|| self.predecessor_of(task)).flatten()
    }

    /// For each service, the tasks that run and await verification, in the order in which they became ready. Those that
    /// have not are first.
    pub fn unverified_tasks(&self) -> impl Iterator<Item = (&ServiceId, impl Iterator<Item = &Arc<Task>>)> {
        self.index.workload.unverified.iter().map(|(id, tasks)| (&**id, tasks.values()))
    }

    /// A network by id.
    pub fn network(&self, id: &NetworkId) -> Option<Arc<Network>> {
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
    pub fn secret(&self, id: &SecretId) -> Option<Arc<Secret>> {
        self.secrets.get(id).cloned()
    }

    /// All secrets by id.
    pub fn secrets(&self) -> impl Iterator<Item = &Arc<Secret>> {
        self.secrets.values()
    }

    /// A config by id.
    pub fn config(&self, id: &ConfigId) -> Option<Arc<Config>> {
        self.configs.get(id).cloned()
    }

    /// All configs by id.
    pub fn configs(&self) -> impl Iterator<Item = &Arc<Config>> {
        self.configs.values()
    }

    /// The secrets that a newer version has replaced, by id.
    pub fn former_secrets(&self) -> impl Iterator<Item = &Arc<Secret>> {
        self.index.former_secrets.values()
    }

    /// The configs that a newer version has replaced, by id.
    pub fn former_configs(&self) -> impl Iterator<Item = &Arc<Config>> {
        self.index.former_configs.values()
    }

    /// The owner of an address of a network.
    pub fn address_owner(&self, network_id: &NetworkId, address: u32) -> Option<&Owner> {
        self.index.addresses.get(&NetworkAddress { network: network_id.to_owned(), address })
    }

    /// The number of used addresses of a network.
    pub fn used_addresses(&self, network_id: &NetworkId) -> u32 {
        self.index.used_addresses.get(network_id).copied().unwrap_or_default()
    }

    /// The number of nodes that have an address on a network.
    pub fn attached_nodes(&self, network_id: &NetworkId) -> u32 {
        self.index.attached_nodes.get(network_id).copied().unwrap_or_default()
    }

    /// The number of pending tasks on a network that are not bound to a node.
    pub fn unbound_tasks(&self, network_id: &NetworkId) -> u32 {
        self.index.workload.unbound.get(network_id).copied().unwrap_or_default()
    }

    /// The used addresses of a network in ascending order.
    pub fn addresses_of(&self, network_id: &NetworkId) -> impl Iterator<Item = (u32, &Owner)> {
        let at = |address| NetworkAddress { network: network_id.to_owned(), address };
        self.index.addresses.range(at(0)..=at(u32::MAX)).map(|(key, owner)| (key.address, owner))
    }

    /// The used addresses of a network within a range, in ascending order.
    pub fn addresses_in(&self, network_id: &NetworkId, range: RangeInclusive<u32>) -> impl Iterator<Item = u32> {
        let at = |address| NetworkAddress { network: network_id.to_owned(), address };
        self.index.addresses.range(at(*range.start())..=at(*range.end())).map(|(key, _)| key.address)
    }

    /// The id of the service that publishes an ingress port.
    pub fn port_owner(&self, port: PublishedPort) -> Option<&ServiceId> {
        self.index.ports.get(&port).map(|id| &**id)
    }

    /// The tasks in service that need addresses. The tasks of a queue have the same specification and error, and are
    /// sorted by id.
    pub fn address_queues(&self) -> impl Iterator<Item = impl Iterator<Item = &Arc<Task>>> {
        self.index.workload.unallocated.iter().map(|(_, tasks)| tasks.values())
    }

    /// A task of a service, if it needs a node.
    pub fn pending_task(&self, service_id: &ServiceId, id: &TaskId) -> Option<&Arc<Task>> {
        self.index.workload.pending.of(service_id).get(id)
    }

    /// The tasks in service that need a node, by service and id.
    pub fn pending_tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.index.workload.pending.iter().flat_map(|(_, tasks)| tasks.values())
    }

    /// The services with a task that needs a node, by id.
    pub fn services_with_pending_tasks(&self) -> impl Iterator<Item = &ServiceId> {
        self.index.workload.pending.iter().map(|(id, _)| &**id)
    }

    /// The tasks of a service that need a node, by id.
    pub fn pending_tasks_of<'a>(&'a self, service_id: &ServiceId) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
        self.index.workload.pending.of(service_id).values()
    }

    /// The tasks that have to stop when the balancers have removed them, by id.
    pub fn deregistered_tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.index.workload.deregistering.values()
    }

    /// The nodes that have a task on a network which has not ended, by id.
    pub fn hosts(&self, network_id: &NetworkId) -> impl Iterator<Item = &NodeId> {
        self.index.workload.hosts.of(network_id).keys().map(|id| &**id)
    }

    /// Whether a node is one of the [`State::hosts`] of a network.
    pub fn is_host(&self, network_id: &NetworkId, node_id: &NodeId) -> bool {
        self.index.workload.hosts.of(network_id).contains_key(node_id)
    }

    /// The numbers of tasks of a service.
    pub fn task_totals(&self, service_id: &ServiceId) -> TaskTotals {
        self.index.workload.totals.get(service_id).copied().unwrap_or_default()
    }

    /// The sum of [`TaskTotals::unreported`] of all services.
    pub fn unreported_tasks(&self) -> u64 {
        self.index.workload.unreported
    }

    /// The failed tasks of a service by id, without tasks that were told to stop.
    pub fn failed_tasks(&self, service_id: &ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        self.index.workload.failed.of(service_id).values()
    }

    /// The resources in use on a node. `None`: it has no tasks.
    pub fn usage(&self, node_id: &NodeId) -> Option<&Usage> {
        self.index.workload.nodes.get(node_id)
    }

    /// The nodes on which a service has tasks in service, with the number of tasks.
    pub fn placed(&self, service_id: &ServiceId) -> impl Iterator<Item = (&NodeId, u32)> {
        self.index.workload.placed.of(service_id).iter().map(|(id, count)| (&**id, *count))
    }

    /// The numbers of a service's tasks on its nodes.
    pub fn node_counts(&self, service_id: &ServiceId) -> NodeCounts {
        let Workload { placed, stopping, .. } = &self.index.workload;
        NodeCounts { placed: placed.of(service_id).clone(), stopping: stopping.of(service_id).clone() }
    }

    /// The slots of a service with several tasks in service.
    pub fn crowded_slots(&self, service_id: &ServiceId) -> impl Iterator<Item = u64> {
        let from = (service_id.to_owned(), 0);
        self.index.workload.crowded.range(from..).take_while(move |key| key.0 == service_id).map(|key| key.1)
    }
}
