//! The gRPC service of the CA: returns the root certificate, issues certificates to new nodes with a join token, and
//! renews the certificates of existing nodes. All managers provide it; [`NodeRegistry`] sends changes to the leader.
//!
//! A certificate is signed before its node is registered, and sent afterwards, so that an error leaves no registered
//! node without a certificate.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_admission::untrusted::{self, Checked};
use skep_common::Hinted;
use skep_plan::cluster::wire_version::node_refusal;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::time::unix_ns;
use skep_proto::v1::certificate_authority_server::CertificateAuthority;
use skep_proto::v1::{
    Availability, Cluster, GetRootCaRequest, GetRootCaResponse, IssueCertificateRequest, IssueCertificateResponse,
    Node, Role,
};
use tonic::{Request, Response, Status};

use super::issuer::Issuer;
use super::root::{self, BACKDATE, RootCa};
use super::token::{JoinToken, Validity};
use crate::clocks;
use crate::peer::{self, Address, Peer};
use crate::reason::Reason;

/// The CA's access to the replicated state. Reads must be linearizable, so that a manager with an old state does not
/// accept a rotated token.
#[async_trait::async_trait]
pub trait NodeRegistry: Send + Sync + 'static {
    /// The cluster object, with root CA (including its private key), tokens and settings.
    async fn cluster(&self) -> Result<Arc<Cluster>, Status>;
    /// The cluster object in this manager's state, which may be old. `None` if the state is empty.
    fn known_cluster(&self) -> Option<Arc<Cluster>>;
    /// A node. `None` if it does not exist or was removed.
    async fn node(&self, id: &NodeId) -> Result<Option<Arc<Node>>, Status>;
    /// The current time. If the clocks of the managers differ and none has a majority: all their times, this manager's
    /// first.
    fn times(&self) -> Vec<SystemTime> {
        vec![SystemTime::now()]
    }
    /// The id of the node with this host name that is known from another swarm and has not joined yet.
    fn expected_id(&self, _hostname: &str) -> Option<OwnedNodeId> {
        None
    }
    /// Adds a node. Returns when this is committed.
    async fn register(&self, node: NewNode) -> Result<(), Status>;
    /// Sets the role of a node's certificate. Returns when this is committed.
    async fn set_certificate_role(&self, node_id: &NodeId, role: Role) -> Result<(), Status>;
}

/// A node that gets its first certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewNode {
    /// The id of the node: a new one, or that of [`NodeRegistry::expected_id`].
    pub id: OwnedNodeId,
    /// The role of the join token. The node and its certificate get this role.
    pub role: Role,
    /// The availability of the node for tasks.
    pub availability: Availability,
    /// The address of the client.
    pub address: Option<SocketAddr>,
    /// The host name. The node sends its complete description with its first session.
    pub hostname: String,
    /// The subnets of the machine.
    pub networks: Vec<String>,
    /// Where the node will receive overlay traffic. `None`: its binary does not send it.
    pub data_path: Option<IpAddr>,
}

/// The implementation of the `CertificateAuthority` service.
#[derive(Clone)]
pub struct CaService {
    registry: Arc<dyn NodeRegistry>,
}

impl CaService {
    pub(super) fn new(registry: Arc<dyn NodeRegistry>) -> Self {
        Self { registry }
    }

    /// Issues a certificate to a new node with a join token.
    async fn admit(
        &self,
        request: &Checked<IssueCertificateRequest>,
        address: Option<SocketAddr>,
    ) -> Result<IssueCertificateResponse, Status> {
        // Callers are not authenticated. To protect the quorum from load, check first whether this cluster has issued
        // the token.
        if let Some(known) = self.registry.known_cluster()
            && let Err(status) = check_token(&request.token, &load(&known)?, &known)
            && Reason::of(&status) != Some(Reason::TokenRotated)
        {
            return Err(status);
        }
        let cluster = self.registry.cluster().await?;
        let role = check_token(&request.token, &load(&cluster)?, &cluster)?;
        if let Some(reason) = node_refusal(&cluster, request.wire_version) {
            return Err(Reason::Version.status(reason));
        }
        let issuer = issuer(&cluster)?;
        let node_time = node_time(request);
        let distance = |time: &SystemTime| clocks::offset(*time, node_time).unsigned_abs();
        let now = self.registry.times().into_iter().min_by_key(distance).unwrap_or_else(SystemTime::now);
        // Only new nodes are refused for this: members accept certificates whose validity has not begun.
        if node_time + BACKDATE < now {
            return Err(wrong_clock(node_time, now));
        }
        let node_id = self.registry.expected_id(&request.hostname).unwrap_or_else(|| skep_proto::id::new().into());
        let subject = Peer { node_id, role, cluster_id: cluster.id.clone() };
        let chain_pem = sign(&issuer, request, &subject, cluster.certificate_lifetime(), now)?;
        let node = NewNode {
            id: subject.node_id.clone(),
            role,
            availability: request.availability(),
            address,
            hostname: request.hostname.clone(),
            networks: request.networks.clone(),
            data_path: request.data_path_address.parse().ok(),
        };
        self.registry.register(node).await?;
        tracing::info!(node.id = %subject.node_id, role = super::certificate::role_name(role), "a new node has joined");
        Ok(response(&issuer, subject, chain_pem))
    }

    /// Issues a certificate to an existing node, with the role that the node has now. A demoted manager keeps its role
    /// until it has left the Raft group.
    async fn renew(
        &self,
        request: &Checked<IssueCertificateRequest>,
        peer: &Peer,
    ) -> Result<IssueCertificateResponse, Status> {
        let cluster = self.registry.cluster().await?;
        let removed = || peer::removed(peer);
        if peer.cluster_id != cluster.id {
            return Err(removed());
        }
        let node = self.registry.node(&peer.node_id).await?.ok_or_else(removed)?;
        // A node deletes its log when it gets the certificate of a worker. The group may still depend on that log.
        let role = if node.manager.is_some() { Role::Manager } else { node.spec().role() };
        let issuer = issuer(&cluster)?;
        let subject = Peer { role, ..peer.clone() };
        let now = self.registry.times().first().copied().unwrap_or_else(SystemTime::now);
        let chain_pem = sign(&issuer, request, &subject, cluster.certificate_lifetime(), now)?;
        if node.certificate_role() != role {
            self.registry.set_certificate_role(&peer.node_id, role).await?;
        }
        tracing::debug!(node.id = %peer.node_id, role = super::certificate::role_name(role), "certificate renewed");
        Ok(response(&issuer, subject, chain_pem))
    }
}

#[tonic::async_trait]
impl CertificateAuthority for CaService {
    async fn get_root_ca(&self, _: Request<GetRootCaRequest>) -> Result<Response<GetRootCaResponse>, Status> {
        // The local state is enough: the root certificate rarely changes, and the caller compares it with its token.
        let known = self.registry.known_cluster();
        let cluster = known
            .ok_or_else(|| Status::unavailable("this manager has not received the cluster's state yet; try again"))?;
        let root_pem = cluster.root_ca.as_ref().map(|root| root.certificate_pem.clone()).unwrap_or_default();
        Ok(Response::new(GetRootCaResponse { root_pem, now_ns: unix_ns(SystemTime::now()) }))
    }

    async fn issue_certificate(
        &self,
        request: Request<IssueCertificateRequest>,
    ) -> Result<Response<IssueCertificateResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        let address = request.extensions().get::<Address>().map(|address| address.0);
        let request = untrusted::certificate_request(request.into_inner());
        let answer = match peer {
            _ if !request.token.is_empty() => self.admit(&request, address).await,
            Some(peer) => self.renew(&request, &peer).await,
            None => Err(Status::unauthenticated("a join token or a valid node certificate is needed")),
        };
        if let Err(status) = &answer {
            let peer = address.map(|address| address.to_string());
            tracing::info!(peer, reason = status.message(), "the certificate request was refused");
        }
        answer.map(Response::new)
    }
}

fn load(cluster: &Cluster) -> Result<RootCa, Status> {
    let stored = cluster.root_ca.as_ref().ok_or_else(|| Status::unavailable("the cluster has no root CA yet"))?;
    RootCa::load(stored).map_err(|error| Status::internal(error.to_string()))
}

fn issuer(cluster: &Cluster) -> Result<Issuer, Status> {
    Issuer::of(cluster).map_err(|error| Status::internal(error.to_string()))
}

/// Checks a token, and returns its role.
fn check_token(token: &str, root: &RootCa, cluster: &Cluster) -> Result<Role, Status> {
    let token = JoinToken::parse(token).map_err(|error| Reason::TokenMalformed.status(error.to_string()))?;
    let current = cluster.join_tokens.clone().unwrap_or_default();
    match token.check(root, &current) {
        Validity::Valid(role) => Ok(role),
        Validity::Rotated(role) => {
            let role = role.word();
            let text = format!("this {role} token was rotated and is not valid any more");
            let hint = format!("run `skep swarm join-token {role}` on a manager to get the current one");
            Err(Reason::TokenRotated.status(Hinted::new(text, hint)))
        }
        Validity::OtherCluster => Err(Reason::TokenOtherCluster.status("the join token is for another cluster")),
        Validity::Wrong => Err(Reason::TokenWrong.status(Hinted::new(
            "the join token's secret is not valid for this cluster",
            "run `skep swarm join-token worker` (or manager) on a manager to get the complete token",
        ))),
    }
}

fn sign(
    issuer: &Issuer,
    request: &IssueCertificateRequest,
    subject: &Peer,
    lifetime: Duration,
    now: SystemTime,
) -> Result<String, Status> {
    // The certificate must not have expired by the node's clock.
    if node_time(request) >= now + lifetime {
        return Err(wrong_clock(node_time(request), now));
    }
    issuer.sign(&request.csr, subject, lifetime, now).map_err(|error| match error {
        root::Error::Request(_) => Reason::Request.status(error.to_string()),
        _ => Status::internal(error.to_string()),
    })
}

fn node_time(request: &IssueCertificateRequest) -> SystemTime {
    SystemTime::UNIX_EPOCH + skep_proto::time::duration(request.now_ns)
}

fn wrong_clock(node_time: SystemTime, now: SystemTime) -> Status {
    let difference = clocks::difference(clocks::offset(node_time, now));
    Reason::Clock
        .status(format!("the node's clock is {difference} the manager's; set the one that is wrong, and try again"))
}

fn response(issuer: &Issuer, subject: Peer, chain_pem: String) -> IssueCertificateResponse {
    IssueCertificateResponse {
        node_id: subject.node_id.to_string(),
        role: subject.role.into(),
        cluster_id: subject.cluster_id,
        chain_pem,
        root_pem: issuer.trusted_pem().to_owned(),
    }
}
