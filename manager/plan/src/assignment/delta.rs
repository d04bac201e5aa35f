//! The changes of assignments between two states. Each manager computes and encodes them once for all of its sessions.
//! The cost depends on the number of changed objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::bytes::Bytes;
use skep_domain::defaults;
use skep_domain::nodes::is_unreachable;
use skep_domain::routing::{self, record};
use skep_proto::id::{Id, NetworkId, NodeId, OwnedNetworkId, OwnedNodeId, OwnedTaskId, ServiceId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{Assignment, AssignmentKey, AssignmentKind, Node, Service, Task};
use skep_state::{Difference, Pair, State};

use super::network::{self, Scope};
use super::tasks::is_assigned;
use super::{AssignmentSet, all_routes, confinement, is_small, labels_for_nodes, tunnel};
use crate::images::{copies, requests};

/// The changes of assignments between two states.
#[derive(Debug, Default)]
pub struct Delta {
    /// Encoded `NetworkChange` messages.
    networks: BTreeMap<(OwnedNetworkId, Scope), Vec<Bytes>>,
    /// The tasks that each node gets, or gets again.
    tasks: BTreeMap<OwnedNodeId, TaskChanges>,
    /// Ids of nodes whose other assignments may have changed.
    nodes: BTreeSet<OwnedNodeId>,
    /// Ids of nodes whose copies of images may have changed.
    keepers: BTreeSet<OwnedNodeId>,
    /// The assignments of all nodes may have changed.
    all_nodes: bool,
    /// The assignments of routers, if they may have changed, or which nodes get them.
    pub(super) routes: Option<Arc<AssignmentSet>>,
    /// The machines that have changed. `None`: the node is removed.
    pub(super) machines: BTreeMap<OwnedNodeId, Option<Assignment>>,
    audience: Option<BTreeSet<OwnedNodeId>>,
    is_awaited: bool,
}

/// `None`: the task is removed.
type TaskChanges = BTreeMap<OwnedTaskId, Option<Arc<Task>>>;

impl Delta {
    /// The changes from one state to a later one.
    pub fn between(old: &State, new: &State) -> Self {
        Self::for_nodes(old, new, &|_| true)
    }

    /// Like [`Delta::between`], and only valid for the nodes that are wanted. The leader of a large cluster serves few
    /// nodes.
    pub fn for_nodes(old: &State, new: &State, is_wanted: &dyn Fn(&NodeId) -> bool) -> Self {
        let difference = new.since(old);
        let mut changes = Changes {
            old,
            new,
            networks: BTreeMap::new(),
            tasks: BTreeMap::new(),
            nodes: BTreeSet::new(),
            publishers: BTreeSet::new(),
        };
        changes.collect(&difference, is_wanted);
        let machines = changes.machines(&difference);
        let networks = changes.networks.into_iter().filter(|((id, _), _)| new.network(id).is_some());
        let runs_router =
            |state, node: &Option<Arc<Node>>| node.as_ref().is_some_and(|node| routing::runs_router(state, node));
        let has_other_routers =
            difference.nodes.iter().any(|(before, after)| runs_router(old, before) != runs_router(new, after));
        let may_route_otherwise = routing::assignments::may_differ(&difference);
        let mut delta = Self {
            routes: (has_other_routers || may_route_otherwise).then(|| all_routes(new)),
            networks: networks.map(|((id, scope), items)| ((id.clone(), scope), encode(&id, items))).collect(),
            tasks: changes.tasks,
            nodes: changes.nodes,
            keepers: copies::affected(old, new, &difference).into_iter().map(NodeId::to_owned).collect(),
            all_nodes: difference.cluster
                || difference.nodes.iter().any(changes_peer_of_all)
                || difference.has_replaced_files()
                || difference.networks.iter().any(|(_, new)| new.is_none())
                || is_small(old) != is_small(new)
                || !difference.stack_grants.is_empty() && confinement::is_in_use(old) != confinement::is_in_use(new)
                || record::stored(old) != record::stored(new),
            machines,
            audience: None,
            is_awaited: difference.affects_placement() || difference.routing,
        };
        let has_other_routes = may_route_otherwise && delta.routes != Some(all_routes(old));
        delta.audience = delta.affected_nodes(new).filter(|_| !has_other_routes);
        delta
    }

    /// The nodes that may get a message. `None`: all of them.
    pub fn audience(&self) -> Option<&BTreeSet<OwnedNodeId>> {
        self.audience.as_ref()
    }

    /// Whether the leader may wait for nodes to acknowledge the new state, also for those that get no message.
    pub fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// The id and scope of each network whose assignments have changed.
    pub fn networks(&self) -> impl Iterator<Item = &(OwnedNetworkId, Scope)> {
        self.networks.keys()
    }

    /// Whether the list of the node's networks, or its own assignments other than tasks, may have changed.
    pub fn affects(&self, node_id: &NodeId) -> bool {
        self.all_nodes || self.nodes.contains(node_id) || self.affects_copies(node_id)
    }

    pub(super) fn affects_copies(&self, node_id: &NodeId) -> bool {
        self.keepers.contains(node_id)
    }

    pub(super) fn network(&self, id: &NetworkId, scope: Scope) -> &[Bytes] {
        self.networks.get(&(id.to_owned(), scope)).map_or(&[], Vec::as_slice)
    }

    pub(super) fn tasks_of(&self, node_id: &NodeId) -> impl Iterator<Item = (&OwnedTaskId, &Option<Arc<Task>>)> {
        self.tasks.get(node_id).into_iter().flatten()
    }

    fn affected_nodes(&self, state: &State) -> Option<BTreeSet<OwnedNodeId>> {
        let is_on_all_nodes = |(id, scope): &(OwnedNetworkId, Scope)| match network::is_divided(state, id) {
            true => *scope == Scope::Entry,
            false => state.ingress().is_some_and(|ingress| *id == ingress.id()),
        };
        if self.all_nodes
            || self.networks().any(is_on_all_nodes)
            || !self.machines.is_empty() && confinement::is_in_use(state)
        {
            return None;
        }
        let hosts = self.networks().flat_map(|(id, _)| state.hosts(id));
        let managers = state.managers().filter(|_| !self.machines.is_empty()).map(|node| node.id());
        let others = hosts.chain(managers).map(NodeId::to_owned);
        Some(self.nodes.iter().chain(&self.keepers).chain(self.tasks.keys()).cloned().chain(others).collect())
    }
}

/// Whether a node has changed that is, or was, a peer of all others in the tunnel.
fn changes_peer_of_all((old, new): &Pair<Node>) -> bool {
    let shown = |node: &Option<Arc<Node>>| node.as_deref().filter(|node| node.is_behind_nat()).map(tunnel::peer);
    shown(old) != shown(new)
}

/// The changed assignments of one network. `None`: the assignment is removed.
type Items = BTreeMap<(AssignmentKind, String), Option<Box<Kind>>>;

fn encode(id: &NetworkId, items: Items) -> Vec<Bytes> {
    let (mut put, mut remove) = (Vec::new(), Vec::new());
    for ((kind, id), item) in items {
        match item {
            Some(item) => put.push(Assignment { kind: Some(*item) }),
            None => remove.push(AssignmentKey { kind: kind.into(), id }),
        }
    }
    network::encode(id, false, put, remove)
}

/// Whether a node that has one version of a task needs the other one. It has reported the status itself.
fn must_be_sent(old: &Task, new: &Task) -> bool {
    // Names all fields, so that a new one can't be forgotten.
    fn desired(task: &Task) -> impl PartialEq {
        let Task {
            id: _,
            meta: _,
            status: _,
            wait: _,
            serving_ns: _,
            health: _,
            health_ns: _,
            verified_in_wire_6: _,
            failure_reason: _,
            is_canary: _,
            replaces: _,
            withdrawn: _,
            service_id,
            spec_version,
            slot,
            node_id,
            desired_state,
            networks,
            host_ports,
            deregistered_version,
            deregistered_ns,
            not_before_ns,
            name,
            job,
            history,
            run,
            http_port,
            http_listeners,
        } = task;
        let fixed = (service_id, spec_version, slot, not_before_ns, name, job, history, run, http_port, http_listeners);
        (node_id, desired_state, networks, host_ports, deregistered_version, deregistered_ns, fixed)
    }
    !is_assigned(old) || desired(old) != desired(new)
}

struct Changes<'a> {
    old: &'a State,
    new: &'a State,
    networks: BTreeMap<(OwnedNetworkId, Scope), Items>,
    tasks: BTreeMap<OwnedNodeId, TaskChanges>,
    nodes: BTreeSet<OwnedNodeId>,
    /// The nodes on which a task with host-mode ports has changed.
    publishers: BTreeSet<OwnedNodeId>,
}

impl Changes<'_> {
    fn collect(&mut self, difference: &Difference, is_wanted: &dyn Fn(&NodeId) -> bool) {
        self.nodes = crate::moves::affected_nodes(self.new, difference);
        self.nodes.extend(crate::standby::affected_nodes(self.new, difference));
        for (old, new) in difference.tasks() {
            self.task(old.map(AsRef::as_ref), new.map(AsRef::as_ref));
            if new.or(old).and_then(|task| task.node_id()).is_some_and(is_wanted) {
                self.own_task(old, new);
            }
        }
        for (old, new) in &difference.services {
            self.service(old.as_deref(), new.as_deref());
        }
        for grants in difference.stack_grants.iter().filter_map(|(old, new)| new.as_ref().or(old.as_ref())) {
            let services =
                self.new.services().filter(|service| service.spec().annotations().stack() == Some(grants.id.as_str()));
            services.for_each(|service| self.send_tasks_again(service.id()));
        }
        for (old, new) in &difference.nodes {
            self.node(old.as_deref(), new.as_deref());
            self.nodes.extend(old.iter().chain(new).map(|node| node.id().to_owned()));
        }
        // These have other nodes as additional peers in the tunnel.
        if !difference.nodes.is_empty() && self.old.indirect_nodes().chain(self.new.indirect_nodes()).next().is_some() {
            self.nodes.extend(self.new.indirect_nodes().chain(self.new.managers()).map(|node| node.id().to_owned()));
        }
        if defaults::is_encrypted(self.old) != defaults::is_encrypted(self.new) {
            self.new.nodes().for_each(|node| self.node(self.old.node(node.id()).as_deref(), Some(node)));
        }
        for id in difference.hosts() {
            self.node(self.old.node(id).as_deref(), self.new.node(id).as_deref());
            self.nodes.insert(id.to_owned());
        }
        let stacks = difference.stacks.iter().flat_map(|(old, new)| old.iter().chain(new));
        self.nodes.extend(
            stacks
                .flat_map(|stack| requests::handovers(stack))
                .flat_map(|handover| &handover.node_ids)
                .map(|id| id.as_str().into()),
        );
        self.nodes.extend(skep_domain::volumes::affected_nodes(self.new, difference));
        for (old, new) in &difference.networks {
            if let (Some(old), Some(new)) = (old, new) {
                let (before, after) = (network::network(old), network::network(new));
                self.item(new.id(), AssignmentKind::Network, new.id(), Some(before), Some(after));
            }
        }
    }

    /// The machines that differ. Call after [`Self::collect`].
    fn machines(&self, difference: &Difference) -> BTreeMap<OwnedNodeId, Option<Assignment>> {
        let mut ids: BTreeSet<&NodeId> = self.publishers.iter().map(|id| &**id).collect();
        ids.extend(difference.nodes.iter().flat_map(|(old, new)| old.iter().chain(new)).map(|node| node.id()));
        let facts = difference.node_facts.iter().flat_map(|(old, new)| old.iter().chain(new));
        ids.extend(facts.map(|facts| NodeId::new(&facts.id)));
        if record::stored(self.old) != record::stored(self.new) {
            ids.extend(self.new.nodes().map(|node| node.id()));
        }
        let changed = |id: &NodeId| {
            let [old, new] =
                [self.old, self.new].map(|state| state.node(id).map(|node| confinement::machine(state, &node)));
            (old != new).then(|| (id.to_owned(), new))
        };
        ids.into_iter().filter_map(changed).collect()
    }

    /// Adds an assignment that all scopes have.
    fn item<T>(&mut self, network: &NetworkId, kind: AssignmentKind, id: &Id<T>, old: Option<Kind>, new: Option<Kind>) {
        if old != new {
            if network::is_divided(self.new, network) {
                self.put(network, Scope::Entry, (kind, id.to_string()), new.clone());
            }
            self.put(network, Scope::Whole, (kind, id.to_string()), new);
        }
    }

    fn put(&mut self, network: &NetworkId, scope: Scope, key: (AssignmentKind, String), item: Option<Kind>) {
        self.networks.entry((network.to_owned(), scope)).or_default().insert(key, item.map(Box::new));
    }

    /// Adds what the node of a task gets.
    fn own_task(&mut self, old: Option<&Arc<Task>>, new: Option<&Arc<Task>>) {
        let Some(task) = new.or(old).filter(|task| is_assigned(task)) else { return };
        let Some(node_id) = task.node_id() else { return };
        if old.zip(new).is_none_or(|(old, new)| must_be_sent(old, new)) {
            self.tasks.entry(node_id.to_owned()).or_default().insert(task.id().to_owned(), new.cloned());
            if confinement::is_confined(if new.is_some() { self.new } else { self.old }, task) {
                self.nodes.insert(node_id.to_owned());
            }
        }
        if old.into_iter().chain(new).any(|task| task.is_prepared()) {
            self.nodes.insert(node_id.to_owned());
        }
        let has_files = || {
            let spec = self.new.spec_of(task).or_else(|| self.old.spec_of(task));
            spec.is_some_and(|spec| !spec.container().secrets.is_empty() || !spec.container().configs.is_empty())
        };
        if old.is_some_and(|old| old.occupies_node()) != new.is_some_and(|new| new.occupies_node()) && has_files() {
            self.nodes.insert(node_id.to_owned());
        }
    }

    fn task(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let Some(id) = new.or(old).map(|task| task.id()) else { return };
        for task in [old, new].into_iter().flatten().filter(|task| !task.host_ports.is_empty()) {
            self.publishers.extend(task.node_id().map(NodeId::to_owned));
        }
        let attached = [old, new].into_iter().flatten().flat_map(|task| &task.networks);
        for network in attached.map(|attachment| attachment.network_id()).collect::<BTreeSet<_>>() {
            let before = old.and_then(|task| network::endpoint(self.old, task, network));
            let after = new.and_then(|task| network::endpoint(self.new, task, network));
            self.item(network, AssignmentKind::Endpoint, id, before, after);
        }
    }

    fn service(&mut self, old: Option<&Service>, new: Option<&Service>) {
        let Some(id) = new.or(old).map(|service| service.id()) else { return };
        let reached = [old, new].into_iter().flatten().flat_map(|service| &service.endpoint().virtual_ips);
        for network in reached.map(|virtual_ip| virtual_ip.network_id()).collect::<BTreeSet<_>>() {
            let item = |state, service: Option<&Service>| {
                service.and_then(|service| network::service(state, service, network))
            };
            self.item(network, AssignmentKind::Service, id, item(self.old, old), item(self.new, new));
        }
        // Assignments of tasks include the name and the labels of the service.
        let shown = |service: &Service| (service.name().to_owned(), labels_for_nodes(service), service.of_token);
        if old.map(shown) != new.map(shown) {
            self.send_tasks_again(id);
        }
    }

    fn send_tasks_again(&mut self, id: &ServiceId) {
        for task in self.new.tasks_of_service(id).filter(|task| is_assigned(task)) {
            let Some(node_id) = task.node_id() else { continue };
            self.tasks.entry(node_id.to_owned()).or_default().insert(task.id().to_owned(), Some(Arc::clone(task)));
            if confinement::is_confined(self.old, task) != confinement::is_confined(self.new, task) {
                self.nodes.insert(node_id.to_owned());
            }
        }
    }

    fn node(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let Some(id) = new.or(old).map(|node| node.id()) else { return };
        let attachments = [old, new].into_iter().flatten().flat_map(|node| &node.attachments);
        for network in attachments.map(|attachment| attachment.network_id()).collect::<BTreeSet<_>>() {
            let item = |state, node: Option<&Node>| node.and_then(|node| network::peer(state, node, network));
            let (before, after, key) =
                (item(self.old, old), item(self.new, new), || (AssignmentKind::Peer, id.to_string()));
            if network::is_divided(self.new, network) {
                let of_host = |state: &State, peer: &Option<Kind>| peer.clone().filter(|_| state.is_host(network, id));
                let shown = of_host(self.new, &after);
                if of_host(self.old, &before) != shown {
                    self.put(network, Scope::Entry, key(), shown);
                }
            }
            if before != after {
                self.put(network, Scope::Whole, key(), after);
            }
        }
        let path = |state, node: Option<&Node>| node.map(|node| (tunnel::vtep(state, node), is_unreachable(node)));
        if path(self.old, old) != path(self.new, new) {
            let (before, after) = (self.old, self.new);
            after.tasks_of_node(id).for_each(|task| self.task(before.task(task.id()).as_deref(), Some(task.as_ref())));
        }
    }
}
