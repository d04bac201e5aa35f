//! The routes of a cluster, and the nodes that serve them.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_common::labels::{HostName, HttpAddress, HttpSettings};
use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Node, NodeState, Service, node_fault};
use skep_state::State;

use super::record;
use crate::nodes::{has_registered, host_reachable, node_state};
use crate::round::inputs::Inputs;

/// A service that routers connect to.
#[derive(Debug, Clone)]
pub struct RoutedService {
    pub service: Arc<Service>,
    pub http: Arc<HttpSettings>,
}

/// Where the certificate of a host name comes from. If the services of a name disagree, the later variant counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Signer {
    Nobody,
    LocalCa,
    Acme,
    /// A user has stored it in the secret with this name.
    Secret(String),
}

impl Signer {
    pub(super) fn of(http: &HttpSettings, host: &HostName) -> Self {
        match &http.certificate {
            _ if !http.tls => Self::Nobody,
            Some(secret) => Self::Secret(secret.clone()),
            None if host.is_local() => Self::LocalCa,
            None => Self::Acme,
        }
    }
}

/// The routes of a cluster.
#[derive(Debug, Default)]
pub struct RouteTable {
    /// By name.
    pub services: BTreeMap<String, RoutedService>,
    /// The service to which each address leads.
    pub(super) owners: BTreeMap<HttpAddress, RoutedService>,
    pub(super) hosts: BTreeMap<HostName, Signer>,
    /// The oldest service that needs a certificate of the ACME server for each name.
    ordered_by: BTreeMap<HostName, Arc<Service>>,
}

impl RouteTable {
    /// Derives the table. While a deployment passes an address to another service, both claim it, and the older one
    /// keeps it.
    pub fn of(state: &State) -> Self {
        let live = state.routed_services().filter(|service| !service.removing);
        let routed = |service: &Arc<Service>| {
            Some(RoutedService { http: state.settings(service).http.clone()?, service: Arc::clone(service) })
        };
        let mut oldest_first: Vec<RoutedService> = live.filter_map(routed).collect();
        oldest_first.sort_by_key(|routed| routed.service.meta().created_ns);
        let mut table = Self::default();
        for routed in oldest_first {
            for address in routed.http.addresses() {
                let signer = table.hosts.entry(address.host.clone()).or_insert(Signer::Nobody);
                *signer = Signer::of(&routed.http, &address.host).max(signer.clone());
                if *signer == Signer::Acme {
                    table.ordered_by.entry(address.host.clone()).or_insert_with(|| Arc::clone(&routed.service));
                }
                table.owners.entry(address).or_insert_with(|| routed.clone());
            }
            table.services.insert(routed.service.name().to_owned(), routed);
        }
        table
    }

    /// The stack in whose turn the certificate of a name is ordered.
    pub(super) fn ordering_stack(&self, host: &HostName) -> Option<&str> {
        self.ordered_by.get(host)?.spec().annotations().stack()
    }

    /// Whether no service has a host name, so that no router runs.
    pub(crate) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// The other service to which an address of this one leads.
    pub(super) fn rival(&self, address: &HttpAddress, own: &Service) -> Option<&Service> {
        self.owners.get(address).map(|owner| &*owner.service).filter(|owner| owner.id != own.id)
    }
}

/// Whether a node runs a router while there are routes.
pub fn runs_router(state: &State, node: &Node) -> bool {
    has_registered(node)
        && node.spec().wants_router().unwrap_or_else(|| !record::stored(state).settings().labelled_nodes_only)
}

/// Since when a node reports that its router does not serve. `None`: it reports no such fault.
pub fn router_fails_since(state: &State, node_id: &NodeId) -> Option<UnixTime> {
    let facts = state.node_facts(NodeFactsId::new(node_id.as_str()))?;
    let fault = facts.faults.iter().find(|fault| matches!(fault.kind, Some(node_fault::Kind::Router(_))))?;
    Some(UnixTime::from_ns(fault.since_ns))
}

/// The ready nodes that run a router while there are routes.
pub fn routers(state: &State) -> impl Iterator<Item = &Arc<Node>> {
    state.nodes().filter(|node| node_state(node) == NodeState::Ready && runs_router(state, node))
}

/// The nodes whose host is reachable and whose daemon is not. Their routers may go on, with the last rules that they
/// got.
pub fn unattended_routers(state: &State) -> impl Iterator<Item = &Arc<Node>> {
    state
        .nodes()
        .filter(|node| node_state(node) != NodeState::Ready && host_reachable(node) && runs_router(state, node))
}

/// The log indexes that all routers have applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedRoutes {
    /// On the nodes that are ready.
    pub(super) ready: u64,
    /// On the nodes whose daemon does not answer. Zero if it has stopped before this leader was elected.
    pub(super) unattended: u64,
}

impl AppliedRoutes {
    /// No router is behind.
    pub const ALL: Self = Self { ready: u64::MAX, unattended: u64::MAX };

    /// What the nodes have acknowledged to this leader.
    pub fn of(state: &State, inputs: &Inputs) -> Self {
        Self {
            ready: routers(state).map(|node| acknowledged(node, inputs)).min().unwrap_or(u64::MAX),
            unattended: unattended_routers(state).map(|node| acknowledged(node, inputs)).min().unwrap_or(u64::MAX),
        }
    }
}

/// The ready nodes with a router, each with the log index that it has applied.
pub fn acknowledgements<'a>(state: &'a State, inputs: &Inputs) -> impl Iterator<Item = (&'a Node, u64)> {
    routers(state).map(|node| (&**node, acknowledged(node, inputs)))
}

fn acknowledged(node: &Node, inputs: &Inputs) -> u64 {
    inputs.heartbeats.get(node.id()).map_or(0, |heartbeat| heartbeat.acknowledged)
}
