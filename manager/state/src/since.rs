//! The difference between two states.
//!
//! Successive states share their unchanged objects, so the cost depends on the number of changed objects.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use skep_proto::id::{NetworkId, NodeId, OwnedNodeId, ServiceId};
use skep_proto::v1::{
    ImageName, Network, Node, NodeFacts, Service, ServiceFailures, Stack, StackGrants, StackRevision, Task, Volume,
};

use crate::change::without_allocation;
use crate::groups::{Groups, changed_keys};
use crate::tables::containers::ContainerIndex;
use crate::tables::{State, Table};
use crate::workload::Usage;

/// An object in the old and in the new state.
pub type Pair<T> = (Option<Arc<T>>, Option<Arc<T>>);

/// A task in the old and in the new state. Borrowed, because very many may differ.
type TaskPair<'a> = (Option<&'a Arc<Task>>, Option<&'a Arc<Task>>);

/// The objects that differ between two states.
#[derive(Debug)]
pub struct Difference {
    /// May be a [`Baseline`].
    old: State,
    new: State,
    /// Nodes by id.
    pub nodes: Vec<Pair<Node>>,
    /// Services by id.
    pub services: Vec<Pair<Service>>,
    /// Networks by id. A change of the last allocated address alone does not count, because each new task causes one.
    pub networks: Vec<Pair<Network>>,
    /// Stacks by name.
    pub stacks: Vec<Pair<Stack>>,
    /// Revisions of stacks by key.
    pub stack_revisions: Vec<Pair<StackRevision>>,
    /// The grants of stacks by name.
    pub stack_grants: Vec<Pair<StackGrants>>,
    /// Volumes by name.
    pub volumes: Vec<Pair<Volume>>,
    /// Names of images, in their order.
    pub image_names: Vec<Pair<ImageName>>,
    /// The facts of nodes by id.
    pub node_facts: Vec<Pair<NodeFacts>>,
    /// The failures of services by name.
    pub service_failures: Vec<Pair<ServiceFailures>>,
    /// The cluster object or the ingress network differs.
    pub cluster: bool,
    /// The settings of routes or a certificate of a host name differ.
    pub routing: bool,
}

/// A state that is kept only to be compared with a later one, and therefore needs fewer of its tasks.
#[derive(Debug)]
pub struct Baseline(State);

/// The nodes of a state. Unlike a [`Baseline`], it keeps no task in memory, and may therefore become old. The default
/// has no nodes.
#[derive(Debug, Default)]
pub struct NodeBaseline {
    nodes: Table<Node>,
    facts: Table<NodeFacts>,
    usage: OrdMap<OwnedNodeId, Usage>,
}

impl Difference {
    /// Tasks by service and slot.
    pub fn tasks(&self) -> impl Iterator<Item = TaskPair<'_>> {
        self.services_of_tasks().flat_map(|id| self.tasks_of(id))
    }

    /// The tasks of a service by slot.
    pub fn tasks_of(&self, id: &ServiceId) -> impl Iterator<Item = TaskPair<'_>> {
        changed_values(self.old.index.by_service.of(id), self.new.index.by_service.of(id))
    }

    /// The services of which a task differs, by id. Much cheaper than [`Difference::tasks`].
    pub fn services_of_tasks(&self) -> impl Iterator<Item = &ServiceId> {
        self.new.index.by_service.changed_since(&self.old.index.by_service).map(|id| &**id)
    }

    /// Whether any task differs.
    pub fn has_tasks(&self) -> bool {
        self.services_of_tasks().next().is_some()
    }

    /// Whether a secret or a config differs.
    pub fn has_files(&self) -> bool {
        differ(&self.old.secrets, &self.new.secrets) || differ(&self.old.configs, &self.new.configs)
    }

    /// Whether a secret or a config is in both states, and differs.
    pub fn has_replaced_files(&self) -> bool {
        self.old.index.replaced_files != self.new.index.replaced_files
            && (is_replaced(&self.old.secrets, &self.new.secrets) || is_replaced(&self.old.configs, &self.new.configs))
    }

    /// Whether any object differs that the planner reads to allocate addresses or to choose nodes.
    pub fn affects_placement(&self) -> bool {
        let of_objects = [self.nodes.len(), self.services.len(), self.networks.len(), self.node_facts.len()];
        let of_data = [self.volumes.len(), self.stacks.len(), self.stack_revisions.len()];
        self.cluster || of_objects.iter().chain(&of_data).any(|count| *count > 0) || self.has_tasks()
    }

    /// The networks that differ, or in which an address has another owner. May repeat a network.
    pub fn address_pools(&self) -> impl Iterator<Item = &NetworkId> {
        let of_addresses = changed_keys(&self.old.index.addresses, &self.new.index.addresses).map(|key| &*key.network);
        of_addresses.chain(self.networks.iter().filter_map(|(old, new)| Some(new.as_ref().or(old.as_ref())?.id())))
    }

    /// The services of which a task differs among those that need a node.
    pub fn services_of_pending(&self) -> impl Iterator<Item = &ServiceId> {
        self.new.index.workload.pending.changed_since(&self.old.index.workload.pending).map(|id| &**id)
    }

    /// The nodes that got their first task on a network, or lost their last one there. May repeat a node.
    pub fn hosts(&self) -> impl Iterator<Item = &NodeId> {
        let (old, new) = (&self.old.index.workload.hosts, &self.new.index.workload.hosts);
        new.changed_since(old).flat_map(|network| old.of(network).diff(new.of(network))).filter_map(|item| match item {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) => Some(&**key),
            DiffItem::Update { .. } => None,
        })
    }
}

impl NodeBaseline {
    /// The baseline of a state.
    pub fn of(state: &State) -> Self {
        let (facts, usage) = (state.records.all_node_facts.clone(), state.index.workload.nodes.clone());
        Self { nodes: state.nodes.clone(), facts, usage }
    }

    /// Becomes the baseline of another state. Returns the nodes whose object, facts or [`State::usage`] differ there;
    /// may repeat a node.
    pub fn advance(&mut self, state: &State) -> Vec<OwnedNodeId> {
        let old = std::mem::replace(self, Self::of(state));
        let of_facts = changed_keys(&old.facts, &self.facts).map(|id| id.as_str().into());
        changed_keys(&old.nodes, &self.nodes)
            .chain(changed_keys(&old.usage, &self.usage))
            .cloned()
            .chain(of_facts)
            .collect()
    }
}

impl Baseline {
    /// The baseline of a state.
    pub fn of(state: &State) -> Self {
        let mut state = state.clone();
        (state.tasks, state.index.by_node) = (Table::default(), Groups::default());
        (state.index.workload.unallocated, state.index.workload.placed) = (Groups::default(), Groups::default());
        state.index.workload.unverified = Groups::default();
        state.index.containers = ContainerIndex::default();
        Self(state)
    }

    /// Frees the tasks of a service. In a difference, all tasks that the service has by then are new, and none is
    /// removed.
    pub fn forget_tasks_of(&mut self, id: &ServiceId) {
        self.0.index.by_service.forget(id.to_owned());
        self.0.index.workload.pending.forget(id.to_owned());
    }

    /// The difference to a later state.
    pub fn until(self, new: &State) -> Difference {
        new.since_owned(self.0)
    }
}

impl State {
    /// The difference from an older state.
    pub fn since(&self, old: &Self) -> Difference {
        self.since_owned(old.clone())
    }

    fn since_owned(&self, old: Self) -> Difference {
        Difference {
            new: self.clone(),
            nodes: pairs(&old.nodes, &self.nodes),
            services: pairs(&old.services, &self.services),
            networks: pairs(&old.networks, &self.networks).into_iter().filter(|pair| !is_allocation(pair)).collect(),
            stacks: pairs(&old.records.stacks, &self.records.stacks),
            stack_revisions: pairs(&old.records.stack_revisions, &self.records.stack_revisions),
            stack_grants: pairs(&old.records.all_stack_grants, &self.records.all_stack_grants),
            volumes: pairs(&old.records.volumes, &self.records.volumes),
            image_names: pairs(&old.records.image_names, &self.records.image_names),
            node_facts: pairs(&old.records.all_node_facts, &self.records.all_node_facts),
            service_failures: pairs(&old.records.all_service_failures, &self.records.all_service_failures),
            cluster: old.cluster != self.cluster || old.index.ingress != self.index.ingress,
            routing: differ(&old.records.all_routing, &self.records.all_routing)
                || differ(&old.records.host_certificates, &self.records.host_certificates),
            old,
        }
    }
}

fn pairs<K: Ord, T: PartialEq>(old: &OrdMap<K, Arc<T>>, new: &OrdMap<K, Arc<T>>) -> Vec<Pair<T>> {
    changed_values(old, new).map(|(old, new)| (old.cloned(), new.cloned())).collect()
}

fn changed_values<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(_, new) => (None, Some(new)),
        DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
        DiffItem::Remove(_, old) => (Some(old), None),
    })
}

fn differ<T: PartialEq>(old: &Table<T>, new: &Table<T>) -> bool {
    old.diff(new).next().is_some()
}

fn is_replaced<T: PartialEq>(old: &Table<T>, new: &Table<T>) -> bool {
    old.diff(new).any(|item| matches!(item, DiffItem::Update { .. }))
}

/// Whether only the last allocated address of a network has changed.
fn is_allocation(pair: &Pair<Network>) -> bool {
    matches!(pair, (Some(old), Some(new)) if without_allocation(old) == without_allocation(new))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_proto::v1::Meta;

    use super::*;

    #[test]
    fn an_allocated_address_is_no_difference_of_a_network() {
        let network = Network { id: "n".into(), subnet: "10.0.1.0/24".into(), ..Network::default() };
        let with = |network: &Network| {
            let mut state = State::default();
            state.networks.insert(network.id.as_str().into(), Arc::new(network.clone()));
            state
        };
        let old = with(&network);
        let cursor = Network { last_address: "10.0.1.9".into(), meta: Some(Meta::default()), ..network.clone() };
        assert_eq!(with(&cursor).since(&old).networks, []);
        for (what, other) in [
            ("the identifier", Network { vni: 7, ..cursor.clone() }),
            ("the subnet", Network { subnet: "10.0.2.0/24".into(), ..cursor.clone() }),
        ] {
            assert_eq!(with(&other).since(&old).networks.len(), 1, "{what}");
        }
        assert_eq!(with(&network).since(&State::default()).networks, [(None, Some(Arc::new(network.clone())))]);
        assert_eq!(State::default().since(&old).networks, [(Some(Arc::new(network)), None)]);
    }
}
