//! Computes what managers send to each node: its tasks with their secrets and configs, their networks and the ingress
//! network, and the services on these networks. A node with a router also receives all routes with their keys. One that
//! may run confined containers also receives the addresses of all nodes. It receives nothing else.
//!
//! [`NodeAssignments`] has the assignments that only one node receives. The content of a network (nodes, services and
//! endpoints) is the same for all nodes on it, so a [`Delta`] encodes its changes once for all sessions. Called by the
//! dispatcher of each manager.
//!
//! In a large cluster, a node without a task on the ingress network gets only a part of it: see [`Scope`].

mod confinement;
mod delta;
pub mod images;
mod network;
mod node;
mod tasks;
mod tunnel;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_common::labels::{HTTP, HTTP_READY, ports};
use skep_domain::defaults;
use skep_domain::routing::{self, record};
use skep_proto::id::{NetworkId, NodeId, OwnedNetworkId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{
    Assignment, AssignmentKey, AssignmentKind, Availability, Node, NodeAssignment, PortConfig, Service, Task,
    TaskAssignment, TaskSpec,
};
use skep_state::State;

use crate::cluster::rotation;
use crate::images::{copies, requests};
pub use delta::Delta;
pub use network::{Scope, encoded as encoded_network, items as network_items};
pub use node::NodeAssignments;
use tasks::assigned_tasks;

/// Assignments that only one node receives, by kind and id.
pub type AssignmentSet = BTreeMap<(AssignmentKind, String), Arc<Assignment>>;

/// The assignments of a node's own tasks and of itself. Empty for an unknown node.
pub fn for_node(state: &State, node_id: &NodeId) -> AssignmentSet {
    let Some(node) = state.node(node_id) else { return AssignmentSet::new() };
    let mut set = own(state, &node, copies::of_node(state, node_id), !for_router(state, node_id, None).is_empty()).1;
    for task in assigned_tasks(state, node_id) {
        set.insert((AssignmentKind::Task, task.id.clone()), Arc::new(task_assignment(state, task)));
    }
    if confinement::needs_machines(state, node_id) {
        let keys = state.nodes().map(|node| (AssignmentKind::Machine, node.id.clone()));
        set.extend(keys.zip(confinement::machines(state).map(Arc::new)));
    }
    set
}

/// The ids of the networks that a node receives: the ingress network and those of its tasks. A network is included when
/// the node has an address on it.
pub fn networks_of(state: &State, node_id: &NodeId) -> BTreeSet<OwnedNetworkId> {
    state.node(node_id).map(|node| own(state, &node, Vec::new(), false).0).unwrap_or_default()
}

/// Whether a cluster has so few nodes that each may get all of them as peers, and acknowledge each change at once.
pub fn is_small(state: &State) -> bool {
    const MAX_NODES: usize = 32;
    state.node_count() <= MAX_NODES
}

/// The networks that a node receives, and the assignments that only this node receives, without its tasks.
/// `image_copies` is an argument because it takes long to compute and rarely changes.
fn own(
    state: &State,
    node: &Node,
    image_copies: Vec<String>,
    has_routes: bool,
) -> (BTreeSet<OwnedNetworkId>, AssignmentSet) {
    let mut set = AssignmentSet::new();
    let outdated = state.cluster().filter(|cluster| rotation::is_outdated(cluster, node));
    let itself = NodeAssignment {
        role: node.spec().role,
        moves: crate::moves::orders(state, node.id()),
        standby: crate::standby::orders(state, node.id()),
        data_path_port: defaults::data_path_port(state),
        tunnel: tunnel::assignment(state, node),
        volumes: skep_domain::volumes::claims(state, node.id()),
        renew_certificate: outdated.map_or(0, |cluster| cluster.ca_version),
        image_requests: requests::of_node(state, node.id()),
        image_copies,
        router: has_routes.then(|| record::stored(state).settings().router().clone()),
        floating: routing::floating::of(state),
        drained: node.spec().availability() == Availability::Drain,
        autolock: node.manager.is_some() && state.cluster().is_some_and(|cluster| cluster.spec().auto_lock),
        stranger_to_routers: confinement::needs_machines(state, node.id())
            && confinement::is_untrusted_by_routers(state, node),
    };
    put(&mut set, AssignmentKind::Node, &node.id, Kind::Node(itself));
    let mut wanted: BTreeSet<OwnedNetworkId> = state.ingress().iter().map(|network| network.id().to_owned()).collect();
    for task in state.tasks_of_node(node.id()).filter(|task| task.occupies_node()) {
        debug_assert_eq!(task.node_id(), Some(node.id()), "a node would receive the secrets of another node's task");
        if let Some(spec) = state.spec_of(task) {
            put_files(state, &mut set, &spec);
        }
        wanted.extend(task.networks.iter().map(|network| network.network_id().to_owned()));
    }
    let attached = |network: &NetworkId| node.attachments.iter().any(|attachment| attachment.network_id() == network);
    wanted.retain(|network| attached(network) && state.network(network).is_some());
    (wanted, set)
}

/// The routes that a node receives: all or none. `known`: those of this state, if the caller has them.
fn for_router(state: &State, node_id: &NodeId, known: Option<&Arc<AssignmentSet>>) -> Arc<AssignmentSet> {
    match state.node(node_id).is_some_and(|node| routing::runs_router(state, &node)) {
        true => known.cloned().unwrap_or_else(|| all_routes(state)),
        false => Arc::default(),
    }
}

fn all_routes(state: &State) -> Arc<AssignmentSet> {
    let (mut set, (sites, hosts)) = (AssignmentSet::new(), routing::assignments::all(state));
    sites.into_iter().for_each(|site| put(&mut set, AssignmentKind::Site, &site.service_id.clone(), Kind::Site(site)));
    hosts.into_iter().for_each(|host| put(&mut set, AssignmentKind::Host, &host.host.clone(), Kind::Host(host)));
    Arc::new(set)
}

/// The assignments to put and to remove, so that a node with the assignments `existing` gets to `next`.
fn diff(existing: &AssignmentSet, next: &AssignmentSet) -> (Vec<Arc<Assignment>>, Vec<AssignmentKey>) {
    let put = next
        .iter()
        .filter(|(key, assignment)| {
            existing.get(*key).is_none_or(|old| !Arc::ptr_eq(old, assignment) && old != *assignment)
        })
        .map(|(_, assignment)| Arc::clone(assignment))
        .collect();
    let remove = existing
        .keys()
        .filter(|key| !next.contains_key(*key))
        .map(|(kind, id)| AssignmentKey { kind: (*kind).into(), id: id.clone() })
        .collect();
    (put, remove)
}

fn put(set: &mut AssignmentSet, kind: AssignmentKind, id: &str, assignment: Kind) {
    set.insert((kind, id.to_owned()), Arc::new(Assignment { kind: Some(assignment) }));
}

fn task_assignment(state: &State, task: &Task) -> Assignment {
    let service = state.service(task.service_id());
    let (bound_ports, host_ports) = task.host_ports.iter().cloned().partition(PortConfig::is_bound);
    let mut spec = state.spec_of(task).map(Arc::unwrap_or_clone);
    if let Some((service, spec)) = service.as_ref().zip(spec.as_mut()) {
        skep_admission::access::restrict_volumes(state, service, spec);
    }
    let assigned = TaskAssignment {
        // These fields are for the managers, and their changes are not sent.
        task: Some(Task {
            host_ports,
            serving_ns: 0,
            health: 0,
            health_ns: 0,
            failure_reason: None,
            is_canary: false,
            withdrawn: false,
            replaces: None,
            ..task.clone()
        }),
        bound_ports,
        policy: confinement::policy(state, task),
        spec,
        service_name: service.as_ref().map(|service| service.name().to_owned()).unwrap_or_default(),
        service_labels: service.as_ref().map(|service| labels_for_nodes(service)).unwrap_or_default(),
    };
    Assignment { kind: Some(Kind::Task(Box::new(assigned))) }
}

/// The labels of a service without those that have become [`PortConfig::host_ips`], and with the effect of
/// `--no-verify`.
fn labels_for_nodes(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.labels().clone();
    labels.retain(|label, _| !ports::is_address_label(label));
    if service.skips_verification && HTTP.text(&labels).is_some() {
        HTTP_READY.set(&mut labels, "off");
    }
    labels
}

fn put_files(state: &State, set: &mut AssignmentSet, spec: &TaskSpec) {
    let Some(container) = &spec.container else { return };
    for reference in &container.secrets {
        if let Some(secret) = state.secret(reference.secret_id()) {
            put(set, AssignmentKind::Secret, &secret.id, Kind::Secret(secret.as_ref().clone()));
        }
    }
    for reference in &container.configs {
        if let Some(config) = state.config(reference.config_id()) {
            put(set, AssignmentKind::Config, &config.id, Kind::Config(config.as_ref().clone()));
        }
    }
}
