//! The gRPC service for workers. A worker has a session with one of the managers. The manager sends the node's assignment
//! from its own applied state (`skep_plan::assignment`), and forwards the worker's reports to the leader.
//!
//! Managers have a worker too. The node id is taken from the caller's certificate, so that a node can report only about
//! itself.

mod attachments;
mod feed;
pub(crate) mod generations;
pub(crate) mod heartbeat;
mod logs;
pub(crate) mod relay;
mod session;

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prost::Message;
use skep_proto::v1::{
    AttachContainerRequest, AttachContainerResponse, AuthorizeImageRequest, AuthorizeImageResponse,
    DetachContainerRequest, DetachContainerResponse, LocateImageRequest, LocateImageResponse, NodeBeat, NodeChange,
    NodeState, NodeStatus, PublishLogsRequest, PublishLogsResponse, ReportImageRequest, ReportImageResponse,
    ReportRequest, ReportResponse, SessionMessage, SessionRequest, TaskStatusReport, dispatcher_server,
    session_message,
};
use skep_state::State;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};

use crate::control::Control;
use crate::images::Images;
use crate::liveness::Liveness;
use crate::peer::require_node;
use crate::raft::Raft;
use crate::store::Store;
use feed::Feed;
use generations::GenerationTracker;
use relay::{Item, Relay};

pub(crate) use logs::Subscriptions;

/// The number of messages that can wait for a slow worker.
const SESSION_QUEUE_SIZE: usize = 64;

/// The number of task statuses in one report.
const MAX_STATUSES: usize = 10_000;

/// Size limit for a node's description: host name, labels, addresses.
const MAX_DESCRIPTION_BYTES: usize = 64 * 1024;

/// Size limit for the status of a task. Its largest part is the error text.
const MAX_STATUS_BYTES: usize = 8 * 1024;

/// How long to wait for a new node that this manager does not know yet. Shorter than workers wait for a session, so that they
/// receive the error.
const NODE_APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Deadline for the read barrier before a session opens.
const READ_BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

/// An open session with a worker.
#[derive(Debug)]
struct WorkerSession {
    id: String,
    cancel: CancellationToken,
    generations: Mutex<GenerationTracker>,
    to_worker: mpsc::Sender<Result<SessionMessage, Status>>,
}

/// The sessions of one manager.
#[derive(Debug)]
pub struct Dispatcher {
    raft: Arc<Raft>,
    store: Arc<Store>,
    relay: Relay,
    sessions: Mutex<HashMap<String, Arc<WorkerSession>>>,
    feed: Arc<Feed>,
    pub(crate) subscriptions: Subscriptions,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Dispatcher {
    /// A dispatcher without sessions. Call inside a Tokio runtime.
    pub(crate) fn new(
        raft: Arc<Raft>,
        store: Arc<Store>,
        liveness: Arc<Liveness>,
        relay: Relay,
        stop: CancellationToken,
    ) -> Self {
        let (feed, tasks) = (Arc::new(Feed::new(Arc::clone(&store))), TaskTracker::new());
        tasks.spawn(Arc::clone(&feed).run(liveness, stop.clone()));
        let (sessions, subscriptions) = (Mutex::default(), Subscriptions::default());
        Self { raft, store, relay, sessions, feed, subscriptions, tasks, stop }
    }

    /// Ends all sessions and waits for their tasks.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn session_of(&self, node_id: &str) -> Option<Arc<WorkerSession>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner).get(node_id).cloned()
    }

    /// Asks the connected nodes whether they have an image. `answer_always`: nodes without the image must answer too. Nodes
    /// whose queue is full are not asked.
    pub(crate) fn want_image(&self, digest: &str, answer_always: bool) {
        for session in self.sessions.lock().unwrap_or_else(PoisonError::into_inner).values() {
            let kind = match answer_always {
                true => session_message::Kind::AskedImageDigest(digest.to_owned()),
                false => session_message::Kind::WantedImageDigest(digest.to_owned()),
            };
            let _ = session.to_worker.try_send(Ok(SessionMessage { kind: Some(kind) }));
        }
    }

    /// Opens a session for a node, and ends its previous one.
    fn open(&self, node_id: &str, to_worker: mpsc::Sender<Result<SessionMessage, Status>>) -> Arc<WorkerSession> {
        let session = Arc::new(WorkerSession {
            id: skep_proto::id::new(),
            cancel: self.stop.child_token(),
            generations: Mutex::default(),
            to_worker,
        });
        let mut sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        let older = sessions.insert(node_id.to_owned(), Arc::clone(&session));
        drop(sessions);
        if let Some(older) = older {
            older.cancel.cancel();
            // The worker forgets the log subscriptions of its older session.
            self.subscriptions.fail_node(node_id);
        }
        session
    }

    /// Removes an ended session, unless the node has a newer one.
    fn close(&self, node_id: &str, session: &WorkerSession) {
        let mut sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        if sessions.get(node_id).is_some_and(|s| s.id == session.id) {
            sessions.remove(node_id);
            drop(sessions);
            self.relay.heartbeats.forget(node_id);
            self.subscriptions.fail_node(node_id);
        }
    }
}

/// The implementation of the `Dispatcher` service.
#[derive(Debug, Clone)]
pub struct DispatcherService {
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) images: Arc<Images>,
    pub(crate) control: Control,
}

#[tonic::async_trait]
impl dispatcher_server::Dispatcher for DispatcherService {
    type SessionStream = Pin<Box<dyn futures::Stream<Item = Result<SessionMessage, Status>> + Send>>;

    async fn session(&self, request: Request<SessionRequest>) -> Result<Response<Self::SessionStream>, Status> {
        let peer = require_node(&request)?;
        let address = request.extensions().get::<crate::peer::Address>().map(|a| a.0.ip().to_string());
        let this = &self.dispatcher;
        // A manager that has just started may have an old state, and would send an old assignment.
        this.raft.read_barrier(READ_BARRIER_TIMEOUT).await.map_err(crate::control::raft_error)?;
        wait_for_node(&this.store, &peer.node_id).await?;
        let message = request.into_inner();
        if message.description.as_ref().is_some_and(|d| d.encoded_len() > MAX_DESCRIPTION_BYTES) {
            let text =
                format!("the description of the node (host name, labels) has more than {MAX_DESCRIPTION_BYTES} bytes");
            return Err(Status::invalid_argument(text));
        }
        let view = this.store.view();
        let known = view.state.node(&peer.node_id);
        let known = known.as_ref().map(|node| node.status()).filter(|status| status.state() == NodeState::Ready);
        let change = NodeChange {
            id: peer.node_id.clone(),
            description: message.description,
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                address: address.unwrap_or_default(),
                since_ns: known.map_or_else(crate::control::now_ns, |status| status.since_ns),
                ..NodeStatus::default()
            }),
            certificate_role: Some(peer.role.into()),
            ..NodeChange::default()
        };
        if let Err(status) = this.relay.send(Item::Registration(Box::new(change))).await {
            // The request also counts as a heartbeat, even if the registration can't be forwarded.
            this.relay.heartbeats.record(&peer.node_id);
            return Err(status);
        }
        let (to_worker, from_manager) = mpsc::channel(SESSION_QUEUE_SIZE);
        let session = this.open(&peer.node_id, to_worker);
        let (owner, node_id) = (Arc::clone(this), peer.node_id);
        this.tasks.spawn(async move {
            session::serve(&owner, &node_id, &session).await;
            owner.close(&node_id, &session);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(from_manager))))
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        let peer = require_node(&request)?;
        let message = request.into_inner();
        let this = &self.dispatcher;
        let session = this
            .session_of(&peer.node_id)
            .filter(|s| s.id == message.session_id)
            .ok_or_else(|| Status::not_found("this session has ended; open a new one"))?;
        if message.statuses.len() > MAX_STATUSES {
            return Err(Status::invalid_argument(format!("a report may have at most {MAX_STATUSES} task statuses")));
        }
        if message.statuses.iter().any(|s| s.encoded_len() > MAX_STATUS_BYTES) {
            return Err(Status::invalid_argument(format!(
                "the status of a task may have at most {MAX_STATUS_BYTES} bytes"
            )));
        }
        let acknowledged = session
            .generations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .record_applied(message.applied_generation.saturating_sub(generation_base(&this.store.view().state)));
        if !message.leaving {
            // A report counts as a heartbeat, even if it can't be forwarded.
            this.relay.heartbeats.record(&peer.node_id);
        }
        // The statuses first, because decisions that depend on the acknowledgement need them.
        for report in message.statuses {
            this.relay.send(Item::Status(TaskStatusReport { node_id: peer.node_id.clone(), ..report })).await?;
        }
        let left = message.leaving;
        if !left && this.relay.heartbeats.is_reported(&peer.node_id, acknowledged) {
            this.relay.check_leader()?;
        } else {
            let beat = NodeBeat { node_id: peer.node_id, applied_generation: acknowledged, heard: !left, left };
            this.relay.send(Item::Beat(beat)).await?;
        }
        Ok(Response::new(ReportResponse {}))
    }

    async fn locate_image(
        &self,
        request: Request<LocateImageRequest>,
    ) -> Result<Response<LocateImageResponse>, Status> {
        let node_id = require_node(&request)?.node_id;
        let request = LocateImageRequest { node_id: node_id.clone(), ..request.into_inner() };
        self.images.authorize(&AuthorizeImageRequest { node_id, digest: request.digest.clone() }).await?;
        self.images.locate(request).await.map(Response::new)
    }

    async fn report_image(
        &self,
        request: Request<ReportImageRequest>,
    ) -> Result<Response<ReportImageResponse>, Status> {
        let node_id = require_node(&request)?.node_id;
        let request = ReportImageRequest { node_id, ..request.into_inner() };
        self.images.report(request).await.map(|()| Response::new(ReportImageResponse {}))
    }

    async fn authorize_image(
        &self,
        request: Request<AuthorizeImageRequest>,
    ) -> Result<Response<AuthorizeImageResponse>, Status> {
        require_node(&request)?;
        self.images.authorize(request.get_ref()).await.map(|()| Response::new(AuthorizeImageResponse {}))
    }

    async fn attach_container(
        &self,
        request: Request<AttachContainerRequest>,
    ) -> Result<Response<AttachContainerResponse>, Status> {
        let peer = require_node(&request)?;
        attachments::attach(&self.control, &peer.node_id, request.into_inner()).await.map(Response::new)
    }

    async fn detach_container(
        &self,
        request: Request<DetachContainerRequest>,
    ) -> Result<Response<DetachContainerResponse>, Status> {
        let peer = require_node(&request)?;
        attachments::detach(&self.control, &peer.node_id, request.into_inner().service_id).await?;
        Ok(Response::new(DetachContainerResponse {}))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<PublishLogsRequest>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        let peer = require_node(&request)?;
        self.dispatcher.subscriptions.publish(&peer.node_id, request.into_inner()).await?;
        Ok(Response::new(PublishLogsResponse {}))
    }
}

/// The difference between a log index and the generation that is sent to nodes. Greater than 0 after `--force-new-cluster`.
fn generation_base(state: &State) -> u64 {
    state.cluster().map_or(0, |cluster| cluster.generation_base)
}

/// Waits until this manager has applied the creation of the node. Fails if the node was removed from the cluster.
async fn wait_for_node(store: &Store, node_id: &str) -> Result<(), Status> {
    let mut applied = store.applied();
    let known = async {
        loop {
            applied.borrow_and_update();
            if store.view().state.node(node_id).is_some() {
                return true;
            }
            if applied.changed().await.is_err() {
                return false;
            }
        }
    };
    match tokio::time::timeout(NODE_APPLY_TIMEOUT, known).await {
        Ok(true) => Ok(()),
        _ => Err(Status::permission_denied(format!(
            "node {node_id} is not in this cluster: if it was removed, leave the swarm and join again"
        ))),
    }
}
