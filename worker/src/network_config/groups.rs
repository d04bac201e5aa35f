//! Groups assignments by network and service, and finds the groups that a change affects. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use skep_proto::id::{Id, NetworkId, NodeId, OwnedId, OwnedNetworkId, OwnedServiceId, OwnedTaskId, ServiceId, TaskId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{Assignment, Network, NetworkAssignment, NetworkPeer, Node};

use crate::assignments::{Items, Key};

/// Assignments by the id of a network or a node.
pub(super) type ById<T> = BTreeMap<OwnedId<T>, Arc<Assignment>>;

/// The assignments of one service.
#[derive(Debug, Default)]
pub(super) struct ServiceGroup {
    /// The service on each network.
    pub(super) networks: ById<Network>,
    /// Its tasks by id, each with its endpoint on every network.
    pub(super) endpoints: BTreeMap<OwnedTaskId, ById<Network>>,
}

/// The assignments of one network.
#[derive(Debug, Default)]
struct NetworkGroup {
    network: Option<Arc<Assignment>>,
    /// The nodes on the network, including this one.
    peers: ById<Node>,
}

/// The networks and services with changed assignments.
#[derive(Debug, Default)]
pub(super) struct Changed {
    pub(super) networks: BTreeSet<OwnedNetworkId>,
    pub(super) services: BTreeSet<OwnedServiceId>,
}

/// The current assignments, grouped by network and service.
#[derive(Debug, Default)]
pub(super) struct Groups {
    /// The assignments that the groups were made of.
    items: Items,
    networks: BTreeMap<OwnedNetworkId, NetworkGroup>,
    services: BTreeMap<OwnedServiceId, ServiceGroup>,
    /// The addresses of the tasks that routers connect to.
    pub(super) routed: BTreeMap<OwnedTaskId, Ipv4Addr>,
}

impl Groups {
    /// Updates the groups to another set of assignments. The cost is proportional to the difference.
    pub(super) fn update(&mut self, items: &Items) -> Changed {
        let last = std::mem::replace(&mut self.items, items.clone());
        let mut changed = Changed::default();
        for difference in last.diff(items) {
            let (old, new) = match difference {
                DiffItem::Add(key, new) => (None, Some((key, new))),
                DiffItem::Update { old, new } => (Some(old), Some(new)),
                DiffItem::Remove(key, old) => (Some((key, old)), None),
            };
            // An endpoint may belong to another service than before, so the old entry is removed first.
            old.into_iter().for_each(|(key, item)| self.set(key, item, false, &mut changed));
            new.into_iter().for_each(|(key, item)| self.set(key, item, true, &mut changed));
        }
        changed.networks.iter().for_each(|id| {
            if self.networks.get(id).is_some_and(|group| group.network.is_none() && group.peers.is_empty()) {
                self.networks.remove(id);
            }
        });
        changed.services.iter().for_each(|id| {
            if self.services.get(id).is_some_and(|group| group.networks.is_empty() && group.endpoints.is_empty()) {
                self.services.remove(id);
            }
        });
        changed
    }

    /// A network and its nodes.
    pub(super) fn network(&self, id: &NetworkId) -> Option<(&NetworkAssignment, &ById<Node>)> {
        let group = self.networks.get(id)?;
        match &group.network.as_ref()?.kind {
            Some(Kind::Network(network)) => Some((network, &group.peers)),
            _ => None,
        }
    }

    /// The nodes on all networks. One that is on several comes several times.
    pub(super) fn peers(&self) -> impl Iterator<Item = &NetworkPeer> {
        self.networks.values().flat_map(|group| group.peers.values()).filter_map(|item| match &item.kind {
            Some(Kind::Peer(peer)) => Some(peer),
            _ => None,
        })
    }

    /// A service, or its tasks if the service is on no network of this node.
    pub(super) fn service(&self, id: &ServiceId) -> Option<&ServiceGroup> {
        self.services.get(id)
    }

    /// Adds or removes an item.
    fn set(&mut self, Key { id, network, .. }: &Key, item: &Arc<Assignment>, present: bool, changed: &mut Changed) {
        match &item.kind {
            Some(Kind::Network(_)) => {
                self.networks.entry(network.clone()).or_default().network = present.then(|| Arc::clone(item));
                changed.networks.insert(network.clone());
            }
            Some(Kind::Peer(_)) => {
                set(&mut self.networks.entry(network.clone()).or_default().peers, NodeId::new(id), item, present);
                changed.networks.insert(network.clone());
            }
            Some(Kind::Service(_)) => {
                let id = OwnedServiceId::from(id.as_str());
                set(&mut self.services.entry(id.clone()).or_default().networks, network, item, present);
                changed.services.insert(id);
            }
            Some(Kind::Endpoint(endpoint)) => {
                let endpoints = &mut self.services.entry(endpoint.service_id().to_owned()).or_default().endpoints;
                let id = TaskId::new(id);
                match endpoint.http_port.and_then(|_| endpoint.address.parse().ok()) {
                    Some(address) if present => drop(self.routed.insert(id.to_owned(), address)),
                    Some(_) => drop(self.routed.remove(id)),
                    None => {}
                }
                let networks = endpoints.entry(id.to_owned()).or_default();
                set(networks, network, item, present);
                if networks.is_empty() {
                    endpoints.remove(id);
                }
                changed.services.insert(endpoint.service_id().to_owned());
            }
            Some(
                Kind::Node(_)
                | Kind::Task(_)
                | Kind::Secret(_)
                | Kind::Config(_)
                | Kind::Site(_)
                | Kind::Host(_)
                | Kind::Machine(_),
            )
            | None => {}
        }
    }
}

fn set<T>(items: &mut ById<T>, id: &Id<T>, item: &Arc<Assignment>, present: bool) {
    if present {
        items.insert(id.to_owned(), Arc::clone(item));
    } else {
        items.remove(id);
    }
}
