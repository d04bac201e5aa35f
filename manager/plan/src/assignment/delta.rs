//! The changes of assignments between two states. Each manager computes and encodes them once for all of its sessions. The cost
//! depends on the number of changed objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::bytes::Bytes;
use skep_proto::id::{Id, NetworkId, NodeId, OwnedNetworkId, OwnedNodeId};
use skep_proto::v1::{Assignment, AssignmentKey, AssignmentKind, Node, Service, Task, assignment::Kind};
use skep_state::{Difference, State};

use super::{AssignmentSet, all_routes, network};
use crate::images::{copies, requests};
use crate::nodes::is_unreachable;
use crate::routing;

/// The changes of assignments between two states.
#[derive(Debug, Default)]
pub struct Delta {
    /// Encoded `NetworkChange` messages by network id.
    networks: BTreeMap<OwnedNetworkId, Vec<Bytes>>,
    /// Ids of nodes whose own assignments may have changed.
    nodes: BTreeSet<OwnedNodeId>,
    /// Ids of nodes whose copies of images may have changed.
    keepers: BTreeSet<OwnedNodeId>,
    /// The assignments of all nodes may have changed.
    all_nodes: bool,
    /// The assignments of routers, if they may have changed, or which nodes get them.
    pub(super) routes: Option<Arc<AssignmentSet>>,
}

impl Delta {
    /// The changes from one state to a later one.
    pub fn between(old: &State, new: &State) -> Self {
        let difference = new.since(old);
        let mut changes = Changes { old, new, networks: BTreeMap::new() };
        let nodes = changes.collect(&difference);
        let appeared = difference.networks.iter().any(|(old, new)| old.is_none() || new.is_none());
        let networks = changes.networks.into_iter().filter(|(id, _)| new.network(id).is_some());
        let runs_router =
            |state, node: &Option<Arc<Node>>| node.as_ref().is_some_and(|it| routing::runs_router(state, it));
        let has_other_routers = difference.nodes.iter().any(|(a, b)| runs_router(old, a) != runs_router(new, b));
        Self {
            routes: (has_other_routers || routing::assignments::may_differ(&difference)).then(|| all_routes(new)),
            networks: networks.map(|(id, items)| encode(id, items)).collect(),
            nodes,
            keepers: copies::affected(old, new, &difference).into_iter().map(NodeId::to_owned).collect(),
            all_nodes: difference.cluster
                || difference.files
                || appeared
                || routing::settings::stored(old) != routing::settings::stored(new),
        }
    }

    /// The changed networks, with the encoded changes.
    pub fn networks(&self) -> impl Iterator<Item = (&OwnedNetworkId, &Vec<Bytes>)> {
        self.networks.iter()
    }

    /// Whether the node's own assignments or the list of its networks may have changed.
    pub fn affects(&self, node_id: &NodeId) -> bool {
        self.all_nodes || self.nodes.contains(node_id) || self.affects_copies(node_id)
    }

    pub(super) fn affects_copies(&self, node_id: &NodeId) -> bool {
        self.keepers.contains(node_id)
    }
}

/// The changed assignments of one network. `None`: the assignment is removed.
type Items = BTreeMap<(AssignmentKind, String), Option<Kind>>;

fn encode(id: OwnedNetworkId, items: Items) -> (OwnedNetworkId, Vec<Bytes>) {
    let (mut put, mut remove) = (Vec::new(), Vec::new());
    for ((kind, id), item) in items {
        match item {
            Some(item) => put.push(Assignment { kind: Some(item) }),
            None => remove.push(AssignmentKey { kind: kind.into(), id }),
        }
    }
    let pieces = network::encode(&id, false, put, remove);
    (id, pieces)
}

struct Changes<'a> {
    old: &'a State,
    new: &'a State,
    networks: BTreeMap<OwnedNetworkId, Items>,
}

impl Changes<'_> {
    /// Adds all changes. Returns the ids of nodes whose own assignments may have changed.
    fn collect(&mut self, difference: &Difference) -> BTreeSet<OwnedNodeId> {
        let mut nodes = crate::moves::affected_nodes(self.new, difference);
        for (old, new) in &difference.tasks {
            self.task(old.as_deref(), new.as_deref());
            let given = [old, new].into_iter().flatten().filter_map(|t| t.node_id());
            nodes.extend(given.map(NodeId::to_owned));
        }
        for (old, new) in &difference.services {
            self.service(old.as_deref(), new.as_deref(), &mut nodes);
        }
        for (old, new) in &difference.nodes {
            self.node(old.as_deref(), new.as_deref());
            nodes.extend(new.iter().map(|n| n.id().to_owned()));
        }
        let stacks = difference.stacks.iter().flat_map(|(old, new)| old.iter().chain(new));
        nodes.extend(
            stacks.flat_map(|stack| requests::handovers(stack)).map(|handover| handover.node_id.as_str().into()),
        );
        nodes.extend(crate::volumes::affected_nodes(self.new, difference));
        for (old, new) in &difference.networks {
            if let (Some(old), Some(new)) = (old, new) {
                let (before, after) = (network::network(old), network::network(new));
                self.item(new.id(), AssignmentKind::Network, new.id(), Some(before), Some(after));
            }
        }
        nodes
    }

    fn item<T>(&mut self, network: &NetworkId, kind: AssignmentKind, id: &Id<T>, old: Option<Kind>, new: Option<Kind>) {
        if old != new {
            self.networks.entry(network.to_owned()).or_default().insert((kind, id.to_string()), new);
        }
    }

    fn task(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let Some(id) = new.or(old).map(|t| t.id()) else { return };
        let attached = [old, new].into_iter().flatten().flat_map(|t| &t.networks);
        for network in attached.map(|n| n.network_id()).collect::<BTreeSet<_>>() {
            let before = old.and_then(|t| network::endpoint(self.old, t, network));
            let after = new.and_then(|t| network::endpoint(self.new, t, network));
            self.item(network, AssignmentKind::Endpoint, id, before, after);
        }
    }

    fn service(&mut self, old: Option<&Service>, new: Option<&Service>, nodes: &mut BTreeSet<OwnedNodeId>) {
        let Some(id) = new.or(old).map(|s| s.id()) else { return };
        let reached = [old, new].into_iter().flatten().flat_map(|s| &s.endpoint().virtual_ips);
        for network in reached.map(|v| v.network_id()).collect::<BTreeSet<_>>() {
            let item = |state, s: Option<&Service>| s.and_then(|s| network::service(state, s, network));
            self.item(network, AssignmentKind::Service, id, item(self.old, old), item(self.new, new));
        }
        nodes.extend(requests::affected(old, new).map(NodeId::to_owned));
        // Assignments of tasks include the name and the labels of the service.
        if old.map(|s| s.spec().annotations()) != new.map(|s| s.spec().annotations()) {
            let given = self.new.tasks_of_service(id).filter_map(|t| t.node_id());
            nodes.extend(given.map(NodeId::to_owned));
        }
    }

    fn node(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let Some(id) = new.or(old).map(|n| n.id()) else { return };
        let attachments = [old, new].into_iter().flatten().flat_map(|n| &n.attachments);
        for network in attachments.map(|a| a.network_id()).collect::<BTreeSet<_>>() {
            let item = |n: Option<&Node>| n.and_then(|n| network::peer(n, network));
            self.item(network, AssignmentKind::Peer, id, item(old), item(new));
        }
        let path = |node: &Node| (network::data_path_address(node).to_owned(), is_unreachable(node));
        if old.map(path) != new.map(path) {
            let (before, after) = (self.old, self.new);
            after.tasks_of_node(id).for_each(|task| self.task(before.task(task.id()).as_deref(), Some(task.as_ref())));
        }
    }
}
