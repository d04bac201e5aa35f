//! The gRPC service for workers. A worker has a session with one of the managers. The manager sends the node's assignment
//! from its own applied state (`skep_plan::assignment`), and forwards the worker's reports to the leader.
//!
//! Managers have a worker too. The node id is taken from the caller's certificate, so that a node can report only about
//! itself. Each message passes [`skep_plan::untrusted`] before it is used.

mod attachments;
mod clones;
mod feed;
pub(crate) mod generations;
pub(crate) mod heartbeat;
mod logs;
mod quota;
pub(crate) mod relay;
mod session;

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_plan::untrusted::{self, Checked, Registration, Reporter, Untrusted};
use skep_proto::v1::{
    AttachContainerRequest, AttachContainerResponse, AuthorizeImageRequest, AuthorizeImageResponse,
    DetachContainerRequest, DetachContainerResponse, LocateImageRequest, LocateImageResponse, Node, NodeBeat,
    NodeChange, NodeState, NodeStatus, PublishLogsRequest, PublishLogsResponse, ReportImageRequest,
    ReportImageResponse, ReportRequest, ReportResponse, SessionMessage, SessionRequest, TaskStatus, TaskStatusReport,
    dispatcher_server, session_message,
};
use skep_state::State;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};

use crate::control::Control;
use crate::images::Images;
use crate::nodes::liveness::Liveness;
use crate::peer::require_node;
use crate::raft::Raft;
use crate::store::Store;
use feed::Feed;
use generations::GenerationTracker;
use relay::{Item, Relay};

pub(crate) use logs::Subscriptions;
use quota::{CallPermit, Quotas};

/// The number of messages that can wait for a slow worker.
const SESSION_QUEUE_SIZE: usize = 64;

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
    quotas: Quotas,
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
        Self { raft, store, relay, sessions, feed, subscriptions, quotas: Quotas::default(), tasks, stop }
    }

    /// Counts a call of a node while its message is read. Refuses it if the node has too many unfinished calls.
    pub(crate) fn admit(&self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let permit = self.quotas.begin_call(&require_node(&request)?.node_id, Instant::now())?;
        request.extensions_mut().insert(permit);
        Ok(request)
    }

    /// The id of the caller, and its validated message.
    fn receive<T: Untrusted>(&self, request: Request<T>) -> Result<(String, Checked<T::Content>), Status> {
        let node_id = require_node(&request)?.node_id;
        let (state, address) = (&self.store.view().state, source_address(&request));
        let source = Reporter { state, node_id: &node_id, address, now_ns: crate::control::now_ns() };
        let message = request.into_inner().check(&source).map_err(refused)?;
        Ok((node_id, message))
    }

    /// Ends all sessions and waits for their tasks.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn session_of(&self, node_id: &str) -> Option<Arc<WorkerSession>> {
        self.sessions.lock().get(node_id).cloned()
    }

    /// Asks the connected nodes whether they have an image. `answer_always`: nodes without the image must answer too. Nodes
    /// whose queue is full are not asked.
    pub(crate) fn want_image(&self, digest: &str, answer_always: bool) {
        for session in self.sessions.lock().values() {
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
        let mut sessions = self.sessions.lock();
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
        let mut sessions = self.sessions.lock();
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
        let address = source_address(&request).map(|address| address.to_string());
        let this = &self.dispatcher;
        untrusted::require_small(request.get_ref()).map_err(refused)?;
        // A manager that has just started may have an old state, and would send an old assignment.
        this.raft.read_barrier(READ_BARRIER_TIMEOUT).await.map_err(crate::control::raft_error)?;
        wait_for_node(&this.store, &peer.node_id).await?;
        let Registration { description, message, instance_id } = this.receive(request)?.1.into_inner();
        let view = this.store.view();
        let known = view.state.node(&peer.node_id);
        let is_stored = |node: &Arc<Node>| {
            let status = node.status();
            *node.description() == description && status.message == message && Some(&status.address) == address.as_ref()
        };
        let cost = if known.as_ref().is_some_and(is_stored) { quota::KNOWN_REGISTRATION } else { quota::REGISTRATION };
        this.quotas.spend(&peer.node_id, cost, Instant::now())?;
        if let (Some(node), Some(instance_id)) = (&known, &instance_id)
            && clones::has_moved(node, &description, address.as_deref())
        {
            clones::require_only_instance(&self.control, node, instance_id).await?;
        }
        let known = known.as_ref().map(|node| node.status()).filter(|status| status.state() == NodeState::Ready);
        let change = NodeChange {
            id: peer.node_id.clone(),
            description: Some(description),
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                message,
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
        let this = &self.dispatcher;
        let (node_id, message) = this.receive(request)?;
        let message = message.into_inner();
        let session = this
            .session_of(&node_id)
            .filter(|s| s.id == message.session_id)
            .ok_or_else(|| Status::not_found("this session has ended; open a new one"))?;
        let acknowledged = session
            .generations
            .lock()
            .record_applied(message.applied_generation.saturating_sub(generation_base(&this.store.view().state)));
        if !message.leaving {
            // A report counts as a heartbeat, even if it can't be forwarded.
            this.relay.heartbeats.record(&node_id);
        }
        this.quotas.spend(&node_id, cost_of(&this.store.view().state, &message), Instant::now())?;
        // The statuses first, because decisions that depend on the acknowledgement need them.
        for report in message.statuses {
            this.relay.send(Item::Status(report)).await?;
        }
        let left = message.leaving;
        if !left && this.relay.heartbeats.is_reported(&node_id, acknowledged) {
            this.relay.check_leader()?;
        } else {
            let beat = NodeBeat { node_id, applied_generation: acknowledged, heard: !left, left };
            this.relay.send(Item::Beat(beat)).await?;
        }
        Ok(Response::new(ReportResponse {}))
    }

    async fn locate_image(
        &self,
        request: Request<LocateImageRequest>,
    ) -> Result<Response<LocateImageResponse>, Status> {
        let (node_id, request) = self.dispatcher.receive(request)?;
        self.images.authorize(&AuthorizeImageRequest { node_id, digest: request.digest.clone() }).await?;
        self.images.locate(request.into_inner()).await.map(Response::new)
    }

    async fn report_image(
        &self,
        request: Request<ReportImageRequest>,
    ) -> Result<Response<ReportImageResponse>, Status> {
        let (_, request) = self.dispatcher.receive(request)?;
        self.images.report(request.into_inner()).await.map(|()| Response::new(ReportImageResponse {}))
    }

    async fn authorize_image(
        &self,
        request: Request<AuthorizeImageRequest>,
    ) -> Result<Response<AuthorizeImageResponse>, Status> {
        let (_, request) = self.dispatcher.receive(request)?;
        self.images.authorize(&request).await.map(|()| Response::new(AuthorizeImageResponse {}))
    }

    async fn attach_container(
        &self,
        request: Request<AttachContainerRequest>,
    ) -> Result<Response<AttachContainerResponse>, Status> {
        let (node_id, request) = self.dispatcher.receive(request)?;
        self.dispatcher.quotas.spend(&node_id, quota::ATTACHMENT, Instant::now())?;
        attachments::attach(&self.control, &node_id, request).await.map(Response::new)
    }

    async fn detach_container(
        &self,
        request: Request<DetachContainerRequest>,
    ) -> Result<Response<DetachContainerResponse>, Status> {
        let (node_id, request) = self.dispatcher.receive(request)?;
        attachments::detach(&self.control, &node_id, request.into_inner().service_id).await?;
        Ok(Response::new(DetachContainerResponse {}))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<PublishLogsRequest>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        let peer = require_node(&request)?;
        let _permit = request.extensions().get::<CallPermit>().cloned();
        self.dispatcher.subscriptions.publish(&peer.node_id, request.into_inner()).await?;
        Ok(Response::new(PublishLogsResponse {}))
    }
}

fn source_address<T>(request: &Request<T>) -> Option<std::net::IpAddr> {
    request.extensions().get::<crate::peer::Address>().map(|address| address.0.ip())
}

fn refused(error: untrusted::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

/// What a report costs of its node's quota.
fn cost_of(state: &State, report: &ReportRequest) -> Duration {
    let is_stored = |report: &TaskStatusReport| {
        let (Some(task), Some(new)) = (state.task(&report.task_id), &report.status) else { return false };
        task.observed().is_terminal() || *task.status() == TaskStatus { at_ns: task.status().at_ns, ..new.clone() }
    };
    let cost = |report| if is_stored(report) { quota::KNOWN_STATUS } else { quota::STATUS };
    let leaving = if report.leaving { quota::REGISTRATION } else { Duration::ZERO };
    report.statuses.iter().map(cost).sum::<Duration>() + leaving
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
