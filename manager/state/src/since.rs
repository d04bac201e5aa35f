//! The difference between two states.
//!
//! Successive states share their unchanged objects, so the cost depends on the number of changed objects.

use std::sync::Arc;

use imbl::ordmap::DiffItem;
use skep_proto::v1::{
    ImageName, Network, Node, NodeFacts, Service, ServiceFailures, Stack, StackRevision, Task, Volume,
};

use crate::change::without_allocation;
use crate::tables::{State, Table};

/// An object in the old and in the new state.
pub type Pair<T> = (Option<Arc<T>>, Option<Arc<T>>);

/// The objects that differ between two states.
#[derive(Debug, Default)]
pub struct Difference {
    /// Nodes by id.
    pub nodes: Vec<Pair<Node>>,
    /// Services by id.
    pub services: Vec<Pair<Service>>,
    /// Tasks by id.
    pub tasks: Vec<Pair<Task>>,
    /// Networks by id. A change of the last allocated address alone does not count, because each new task causes one.
    pub networks: Vec<Pair<Network>>,
    /// Stacks by name.
    pub stacks: Vec<Pair<Stack>>,
    /// Revisions of stacks by key.
    pub stack_revisions: Vec<Pair<StackRevision>>,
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
    /// A secret or a config differs.
    pub files: bool,
    /// The settings of routes or a certificate of a host name differ.
    pub routing: bool,
}

impl State {
    /// The difference from an older state.
    pub fn since(&self, old: &Self) -> Difference {
        Difference {
            nodes: pairs(&old.nodes, &self.nodes),
            services: pairs(&old.services, &self.services),
            tasks: pairs(&old.tasks, &self.tasks),
            networks: pairs(&old.networks, &self.networks).into_iter().filter(|pair| !is_allocation(pair)).collect(),
            stacks: pairs(&old.records.stacks, &self.records.stacks),
            stack_revisions: pairs(&old.records.stack_revisions, &self.records.stack_revisions),
            volumes: pairs(&old.records.volumes, &self.records.volumes),
            image_names: pairs(&old.records.image_names, &self.records.image_names),
            node_facts: pairs(&old.records.all_node_facts, &self.records.all_node_facts),
            service_failures: pairs(&old.records.all_service_failures, &self.records.all_service_failures),
            cluster: old.cluster != self.cluster || old.index.ingress != self.index.ingress,
            files: differ(&old.secrets, &self.secrets) || differ(&old.configs, &self.configs),
            routing: differ(&old.records.all_routing, &self.records.all_routing)
                || differ(&old.records.host_certificates, &self.records.host_certificates),
        }
    }
}

fn pairs<T: PartialEq>(old: &Table<T>, new: &Table<T>) -> Vec<Pair<T>> {
    old.diff(new)
        .map(|item| match item {
            DiffItem::Add(_, new) => (None, Some(Arc::clone(new))),
            DiffItem::Update { old: (_, old), new: (_, new) } => (Some(Arc::clone(old)), Some(Arc::clone(new))),
            DiffItem::Remove(_, old) => (Some(Arc::clone(old)), None),
        })
        .collect()
}

fn differ<T: PartialEq>(old: &Table<T>, new: &Table<T>) -> bool {
    old.diff(new).next().is_some()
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
