//! [`Swarm`]: the state of all handlers that call the cluster's API or change the node's membership.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRef, FromRequestParts};
use futures::future::BoxFuture;
use http::StatusCode;
use http::request::Parts;
use prost::Message as _;
use skep_proto::{AUTHOR, REMOVAL_PENDING, v1};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::ApiError;
use crate::backends::{Cluster, Control, NodeInfo, SwarmFacts, SwarmState};
use crate::protocol::caller::Caller;

/// How long a removal waits for tasks that are stopping: longer than most stop grace periods.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the response to `swarm init` waits until the event stream is open.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);

/// The node's access to its swarm. Clones share their state.
#[derive(Clone)]
pub struct Swarm {
    pub(crate) node: Arc<dyn NodeInfo>,
    pub(crate) cluster: Arc<dyn Cluster>,
    /// State of the subscription to the swarm's events.
    pub(crate) follower: Follower,
    pub(crate) ending: CancellationToken,
    /// For whom the calls are made.
    pub(crate) caller: Caller,
}

/// The [`Swarm`] with the node's own rights. A handler extracts `Swarm` instead, whose calls have the rights of its
/// client.
#[derive(Clone)]
pub(crate) struct NodeSwarm(pub(crate) Swarm);

impl<S: Send + Sync> FromRequestParts<S> for Swarm
where
    NodeSwarm: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let caller =
            parts.extensions.get().cloned().ok_or_else(|| ApiError::internal("the request was not authenticated"))?;
        Ok(Self { caller, ..NodeSwarm::from_ref(state).0 })
    }
}

impl Swarm {
    /// Replaces `self` in the place of a node's name with the id of this node.
    pub(crate) async fn resolve_self(&self, reference: String) -> String {
        if reference == "self" { self.node.facts().await.swarm.node_id.to_string() } else { reference }
    }

    /// `ending` is cancelled when the daemon stops; it ends streams and retries.
    pub fn new(node: Arc<dyn NodeInfo>, cluster: Arc<dyn Cluster>, ending: CancellationToken) -> Self {
        Self { node, cluster, follower: Follower::default(), ending, caller: Caller::administrator("") }
    }

    /// The cluster's API; an error if this node is not a manager.
    pub(crate) async fn control(&self) -> Result<Arc<Control>, ApiError> {
        match self.cluster.control() {
            Some(control) => Ok(control),
            None => Err(no_manager(&self.node.facts().await.swarm)),
        }
    }

    pub(crate) async fn get_cluster(&self) -> Result<v1::Cluster, ApiError> {
        Ok(self.control().await?.get_cluster(self.call(v1::GetClusterRequest {})).await?.into_inner())
    }

    /// `self` names this node.
    pub(crate) async fn get_node(&self, reference: String) -> Result<v1::Node, ApiError> {
        let control = self.control().await?;
        let reference = self.resolve_self(reference).await;
        Ok(control.get_node(self.call(v1::GetRequest { reference })).await?.into_inner())
    }

    pub(crate) async fn list_nodes(&self) -> Result<Vec<v1::Node>, ApiError> {
        Ok(self.control().await?.list_nodes(self.call(v1::ListNodesRequest {})).await?.into_inner().nodes)
    }

    pub(crate) async fn get_service(&self, reference: String) -> Result<v1::Service, ApiError> {
        Ok(self.control().await?.get_service(self.call(v1::GetRequest { reference })).await?.into_inner())
    }

    pub(crate) async fn list_services(&self) -> Result<Vec<v1::ServiceView>, ApiError> {
        Ok(self.control().await?.list_services(self.call(v1::ListServicesRequest {})).await?.into_inner().services)
    }

    pub(crate) async fn get_task(&self, reference: String) -> Result<v1::TaskView, ApiError> {
        Ok(self.control().await?.get_task(self.call(v1::GetRequest { reference })).await?.into_inner())
    }

    pub(crate) async fn list_tasks(&self, request: v1::ListTasksRequest) -> Result<Vec<v1::TaskView>, ApiError> {
        Ok(self.control().await?.list_tasks(self.call(request)).await?.into_inner().tasks)
    }

    /// Creates a gRPC request that is marked as coming from this node, with the limits of the caller.
    pub(crate) fn call<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        self.cluster.mark(request.extensions_mut());
        if let Some(permit) = self.caller.permit() {
            request
                .metadata_mut()
                .insert_bin(skep_proto::RIGHTS, MetadataValue::from_bytes(&permit.rights().encode_to_vec()));
            // The leader finds the budget by the author.
            self.add_author(&mut request);
        }
        request
    }

    /// Like [`Self::call`], for a change whose author is recorded.
    pub(crate) fn authored_call<T>(&self, message: T) -> Request<T> {
        let mut request = self.call(message);
        self.add_author(&mut request);
        request
    }

    fn add_author<T>(&self, request: &mut Request<T>) {
        if !self.caller.name.is_empty() {
            let author = format!("{}@{}", self.caller.name, self.node.hostname());
            // Metadata has printable ASCII characters only.
            if let Ok(author) = author.escape_default().to_string().parse() {
                request.metadata_mut().insert(AUTHOR, author);
            }
        }
    }

    /// Like [`Self::authored_call`], for the only change of a request that has `status` if the call succeeds. The audit
    /// log gets its entry with the same commit.
    pub(crate) fn deciding_call<T>(&self, message: T, status: StatusCode) -> Request<T> {
        let mut request = self.authored_call(message);
        if let Some(entry) = self.caller.audit_entry() {
            let entry =
                v1::AuditEntry { node: self.node.hostname().to_owned(), status: status.as_u16().into(), ..entry };
            request.metadata_mut().insert_bin(skep_proto::AUDIT, MetadataValue::from_bytes(&entry.encode_to_vec()));
        }
        request
    }

    /// Names the object in a request's body for the audit log. For a limited caller, it joins the stack with which its
    /// name begins.
    pub(crate) fn adopt(&self, annotations: &mut Option<v1::Annotations>) {
        let Some(annotations) = annotations else { return };
        if let Some(permit) = self.caller.permit() {
            permit.assign_stack(annotations);
        }
        self.caller.note_object(&annotations.name, annotations.stack());
    }

    /// Repeats a call while it is refused because tasks are still stopping. Clients often remove a service, and
    /// immediately afterwards the networks, secrets and configs that it used.
    pub(crate) async fn retry_during_removal<'a, T>(
        &self,
        remove: impl Fn() -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<T, Status> {
        let until = Instant::now() + REMOVAL_TIMEOUT;
        loop {
            match remove().await {
                Err(status) if status.metadata().contains_key(REMOVAL_PENDING) && Instant::now() < until => {
                    tokio::select! {
                        () = self.ending.cancelled() => return Err(status),
                        () = tokio::time::sleep(REMOVAL_POLL_INTERVAL) => {}
                    }
                }
                done => return done,
            }
        }
    }
}

/// Lets requests wait until the node receives the swarm's events.
#[derive(Clone, Debug, Default)]
pub(crate) struct Follower {
    /// Whether the event stream is open; `None` while [`crate::follow_cluster`] is not running.
    pub(crate) follows: Arc<watch::Sender<Option<bool>>>,
    /// Makes [`crate::follow_cluster`] retry now.
    pub(crate) wake: Arc<Notify>,
}

impl Follower {
    /// Waits until the event stream of a swarm that the node has just joined is open, so that a client receives all
    /// events that happen after the response.
    pub(crate) async fn catch_up(&self) {
        let mut follows = self.follows.subscribe();
        if follows.borrow().is_some() {
            self.wake.notify_one();
            let _ = tokio::time::timeout(FOLLOW_TIMEOUT, follows.wait_for(|follows| *follows == Some(true))).await;
        }
    }
}

/// The error on a node that is not an active manager, with Docker's texts.
fn no_manager(swarm: &SwarmFacts) -> ApiError {
    let text = match swarm.state {
        SwarmState::Active if !swarm.manager => {
            "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run \
             this command on a manager node or promote the current node to a manager."
        }
        SwarmState::Active | SwarmState::Pending => {
            "This node is a member of a swarm, but is not connected to a manager yet. Wait a moment and try again."
        }
        SwarmState::Error => {
            return ApiError::unavailable(format!("This node can't connect to its swarm any more: {}", swarm.error));
        }
        SwarmState::Locked => {
            "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock \
             it."
        }
        SwarmState::Inactive => {
            "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node \
             to swarm and try again."
        }
    };
    ApiError::unavailable(text)
}
