//! The nodes of the swarm.

use std::net::SocketAddr;

use skep_common::phrases::NodeProblem;
use skep_common::tunnel::is_tunnel_address;
use skep_model::docker::{
    Node, NodeSpec, NodeSpecAvailabilityEnum as Availability, NodeSpecRoleEnum as Role, NodeState, Reachability,
    TlsInfo,
};
use skep_model::moves::{DrainOutlook, ForecastQuery, NeededMove};
use skep_model::paths::{NodePath, PathsQuery};
use skep_model::swarm::{DrainQuery, NodeCertificate, NodeDetails};

use crate::{Client, Filters, Result, escape};

/// The calls for nodes. A `node` is a host name, an id, a prefix of an id, or `self`.
#[derive(Debug, Clone, Copy)]
pub struct Nodes<'a>(pub(crate) &'a Client);

impl Nodes<'_> {
    /// Lists nodes.
    pub async fn list(self, filters: &Filters) -> Result<Vec<Node>> {
        self.0.get("/nodes").filters(filters).json().await
    }

    /// Reads a node.
    pub async fn get(self, node: &str) -> Result<Node> {
        self.0.get(path(node)).json().await
    }

    /// Like [`Self::list`], with what Docker's type lacks.
    pub async fn list_details(self, filters: &Filters) -> Result<Vec<NodeDetails>> {
        self.0.get("/nodes").filters(filters).json().await
    }

    /// Like [`Self::get`], with what Docker's type lacks.
    pub async fn details(self, node: &str) -> Result<NodeDetails> {
        self.0.get(path(node)).json().await
    }

    /// Measures the network paths from one node, or from all, to the others.
    pub async fn paths(self, from: Option<&Node>) -> Result<Vec<NodePath>> {
        let query = PathsQuery { node: from.map(Node::id).unwrap_or_default().to_owned() };
        self.0.get("/swarm/paths").params(&query).json().await
    }

    /// Asks a node about its certificate.
    pub async fn certificate(self, node: &Node) -> Result<NodeCertificate> {
        self.0.get("/certificate").filters(&Filters::by("node", node.id())).json().await
    }

    /// Replaces the spec of a node. Fails if the node has changed since `current` was read.
    pub async fn update(self, current: &Node, spec: &NodeSpec) -> Result<()> {
        let request = self.0.post(format!("{}/update", path(current.id())));
        request.version(current.version.as_ref()).body(spec).done().await
    }

    /// Says what a drain of a node would do. `with`: the nodes that are drained at the same time.
    pub async fn forecast_drain(self, node: &Node, with: &[String]) -> Result<DrainOutlook> {
        let request = self.0.get(format!("{}/drain", path(node.id()))).params(&ForecastQuery { with: with.to_vec() });
        request.json().await
    }

    /// Moves the tasks of a node to other nodes. Returns the moves of volumes that come first.
    pub async fn drain(self, node: &Node, query: &DrainQuery) -> Result<Vec<NeededMove>> {
        self.0.post(format!("{}/drain", path(node.id()))).params(query).json().await
    }

    /// Ends the effect of `start_first`. The availability stays as it is.
    pub async fn reset_drain_order(self, node: &str) -> Result<()> {
        self.0.delete(format!("{}/drain-order", path(node))).done().await
    }

    /// Removes a node. `force`: also if it is not down.
    pub async fn remove(self, node: &str, force: bool) -> Result<()> {
        self.0.delete(path(node)).query("force", force).done().await
    }
}

fn path(node: &str) -> String {
    format!("/nodes/{}", escape(node))
}

/// Reads the optional members of a node. A missing text is empty.
pub trait NodeExt {
    /// The id that the node got when it joined.
    fn id(&self) -> &str;
    /// The host name. Empty until the node has connected.
    fn hostname(&self) -> &str;
    /// The role that the node should have.
    fn role(&self) -> Role;
    /// Whether the node accepts tasks.
    fn availability(&self) -> Availability;
    /// The state as the managers see it.
    fn state(&self) -> NodeState;
    /// Explains the state.
    fn message(&self) -> &str;
    /// The problem that the message describes.
    fn problem(&self) -> Option<NodeProblem>;
    /// The address from which the node connects to managers.
    fn address(&self) -> &str;
    /// The version of the node's binary.
    fn engine_version(&self) -> &str;
    /// The root certificate that the node trusts, and the issuer of its own certificate.
    fn tls(&self) -> Option<&TlsInfo>;
    /// Whether the node is the leader of the managers.
    fn is_leader(&self) -> bool;
    /// Whether the leader reaches this manager. `None` for a worker.
    fn reachability(&self) -> Option<Reachability>;
    /// `host:port` of a manager. `None` for a worker.
    fn manager_address(&self) -> Option<&str>;
    /// `host:port` at which new nodes can join. `None` for a worker, and for a manager behind NAT.
    fn join_address(&self) -> Option<&str>;
}

impl NodeExt for Node {
    fn id(&self) -> &str {
        self.id.as_deref().unwrap_or_default()
    }

    fn hostname(&self) -> &str {
        self.description.as_ref().and_then(|description| description.hostname.as_deref()).unwrap_or_default()
    }

    fn role(&self) -> Role {
        self.spec.as_ref().and_then(|spec| spec.role).unwrap_or(Role::WORKER)
    }

    fn availability(&self) -> Availability {
        self.spec.as_ref().and_then(|spec| spec.availability).unwrap_or(Availability::ACTIVE)
    }

    fn state(&self) -> NodeState {
        self.status.as_ref().and_then(|status| status.state).unwrap_or(NodeState::UNKNOWN)
    }

    fn message(&self) -> &str {
        self.status.as_ref().and_then(|status| status.message.as_deref()).unwrap_or_default()
    }

    fn problem(&self) -> Option<NodeProblem> {
        NodeProblem::of_message(self.message())
    }

    fn address(&self) -> &str {
        self.status.as_ref().and_then(|status| status.addr.as_deref()).unwrap_or_default()
    }

    fn engine_version(&self) -> &str {
        let engine = self.description.as_ref().and_then(|description| description.engine.as_ref());
        engine.and_then(|engine| engine.engine_version.as_deref()).unwrap_or_default()
    }

    fn tls(&self) -> Option<&TlsInfo> {
        let tls = self.description.as_ref()?.tls_info.as_ref()?;
        tls.trust_root.as_ref().is_some_and(|root| !root.is_empty()).then_some(tls)
    }

    fn is_leader(&self) -> bool {
        self.manager_status.as_ref().is_some_and(|manager| manager.leader == Some(true))
    }

    fn reachability(&self) -> Option<Reachability> {
        self.manager_status.as_ref()?.reachability
    }

    fn manager_address(&self) -> Option<&str> {
        self.manager_status.as_ref()?.addr.as_deref().filter(|address| !address.is_empty())
    }

    fn join_address(&self) -> Option<&str> {
        let is_in_tunnel = |address: &str| address.parse::<SocketAddr>().is_ok_and(|at| is_tunnel_address(at.ip()));
        self.manager_address().filter(|address| !is_in_tunnel(address))
    }
}
