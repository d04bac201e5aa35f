//! The handlers of the calls that workers make.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use skep_admission::untrusted::{self, Checked, Registration};
use skep_plan::cluster::wire_version;
use skep_proto::id::{NodeId, ServiceId};
use skep_proto::time::duration_ns;
use skep_proto::v1::{
    AttachContainerRequest, AttachContainerResponse, AuthorizeImageRequest, AuthorizeImageResponse,
    DetachContainerRequest, DetachContainerResponse, Empty, GetImageTrustRequest, ImageReferences, ImageTrust,
    LocateImageRequest, LocateImageResponse, Node, NodeBeat, NodeChange, NodeState, NodeStatus, PublishLogsRequest,
    PublishLogsResponse, Reachability, ReportImageRequest, ReportImageResponse, ReportRequest, ReportResponse,
    SessionMessage, SessionRequest, TaskStatus, TaskStatusReport, dispatcher_server, session_message,
};
use skep_state::State;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;

use super::images::Images;
use super::relay::Item;
use super::{Dispatcher, attachments, clones, generation_base, heartbeat, redirect, refused, session, source_address};
use crate::control::{Control, departure};
use crate::peer::{removed, require_node};
use crate::store::Store;

use crate::node_quota::{self, CallPermit};

/// The number of messages that can wait for a slow worker.
const SESSION_QUEUE_SIZE: usize = 64;

/// How long to wait for a new node that this manager does not know yet. Shorter than workers wait for a session, so
/// that they receive the error.
const NODE_APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The implementation of the `Dispatcher` service.
#[derive(Debug, Clone)]
pub struct DispatcherService {
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) images: Arc<Images>,
    pub(crate) control: Control,
}

#[tonic::async_trait]
impl dispatcher_server::Dispatcher for DispatcherService {
    type SessionStream = BoxStream<'static, Result<SessionMessage, Status>>;
    type HeartbeatsStream = BoxStream<'static, Result<ReportResponse, Status>>;

    async fn session(&self, request: Request<SessionRequest>) -> Result<Response<Self::SessionStream>, Status> {
        let peer = require_node(&request)?;
        let address = source_address(&request).map(|address| address.to_string());
        let this = &self.dispatcher;
        untrusted::require_small(request.get_ref()).map_err(refused)?;
        // A manager that has just started may have an old state, and would send an old assignment.
        this.barrier.wait().await?;
        wait_for_node(&this.store, &peer.node_id).await?;
        let Registration { description, message, instance_id, follows_redirect } =
            this.receive(request)?.1.into_inner();
        let cluster = this.store.view().state.cluster().unwrap_or_default();
        if let Some(reason) = wire_version::node_refusal(&cluster, description.wire_version) {
            // With this code, the node shows the reason to its user.
            return Err(Status::invalid_argument(reason));
        }
        if cluster.is_encrypted() && description.tunnel_key.is_empty() {
            return Err(Status::invalid_argument(skep_common::tunnel::NO_ENCRYPTION));
        }
        let view = this.store.view();
        let known = view.state.node(&peer.node_id);
        let sessions = this.sessions.lock().len();
        if let Some(node) = known.as_ref().filter(|_| follows_redirect)
            && let Some(target) = redirect::target(&self.control, &view.state, node, sessions)
        {
            this.quotas.spend(&peer.node_id, node_quota::KNOWN_REGISTRATION, Instant::now())?;
            let redirect = SessionMessage { kind: Some(session_message::Kind::RedirectAddress(target)) };
            return Ok(Response::new(Box::pin(futures::stream::iter([Ok(redirect)]))));
        }
        let is_stored = |node: &Arc<Node>| {
            let status = node.status();
            *node.description() == description && status.message == message && Some(&status.address) == address.as_ref()
        };
        let cost = if known.as_ref().is_some_and(is_stored) {
            node_quota::KNOWN_REGISTRATION
        } else {
            node_quota::REGISTRATION
        };
        this.quotas.spend(&peer.node_id, cost, Instant::now())?;
        let moved = known.as_ref().filter(|node| clones::has_moved(node, &description, address.as_deref()));
        if let (Some(node), Some(instance_id)) = (moved, &instance_id) {
            clones::require_only_instance(&self.control, node, instance_id).await?;
        }
        let needs_test =
            moved.is_some_and(|node| node.reachability() == Reachability::Direct && node.manager.is_none());
        drop(view);
        let was_ready = |status: &&NodeStatus| status.state() == NodeState::Ready && !status.host_reachable;
        let known = known.as_ref().map(|node| node.status()).filter(was_ready);
        let change = NodeChange {
            id: peer.node_id.to_string(),
            description: Some(description),
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                message,
                address: address.unwrap_or_default(),
                since_ns: known.map_or_else(|| crate::control::now().as_ns(), |status| status.since_ns),
                ..NodeStatus::default()
            }),
            certificate_role: Some(peer.role.into()),
            reachability: needs_test.then_some(Reachability::Untested.into()),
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
        let span = tracing::info_span!("session", node.id = %node_id);
        let serve = async move {
            session::serve(&owner, &node_id, &session).await;
            owner.close(&node_id, &session);
        };
        this.tasks.spawn(serve.instrument(span));
        Ok(Response::new(Box::pin(session::in_pieces(ReceiverStream::new(from_manager)))))
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        let (node_id, message) = self.dispatcher.receive(request)?;
        self.answer_report(&node_id, message).await.map(Response::new)
    }

    async fn heartbeats(
        &self,
        request: Request<Streaming<ReportRequest>>,
    ) -> Result<Response<Self::HeartbeatsStream>, Status> {
        let (peer, address) = (require_node(&request)?, source_address(&request));
        let permit = request.extensions().get::<CallPermit>().cloned();
        let caller = Arc::new((self.clone(), peer, permit));
        // The connection is closed when the node's certificate expires.
        let answers = request.into_inner().and_then(move |message| {
            let caller = Arc::clone(&caller);
            async move {
                let (this, peer, _permit) = &*caller;
                if this.dispatcher.store.view().state.was_removed(&peer.node_id) {
                    return Err(removed(peer));
                }
                let message = this.dispatcher.check(&peer.node_id, address, message)?;
                Box::pin(this.answer_report(&peer.node_id, message)).await
            }
        });
        Ok(Response::new(Box::pin(answers.take_until(self.dispatcher.stop.clone().cancelled_owned()))))
    }

    async fn locate_image(
        &self,
        request: Request<LocateImageRequest>,
    ) -> Result<Response<LocateImageResponse>, Status> {
        let (node_id, request) = self.dispatcher.receive(request)?;
        self.images
            .authorize(&AuthorizeImageRequest { node_id: node_id.to_string(), digest: request.digest.clone() })
            .await?;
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

    async fn get_image_trust(&self, request: Request<GetImageTrustRequest>) -> Result<Response<ImageTrust>, Status> {
        let (node_id, request) = self.dispatcher.receive(request)?;
        self.dispatcher.quotas.spend(&node_id, node_quota::IMAGE_TRUST, Instant::now())?;
        Ok(Response::new(skep_admission::access::image_trust(&self.control.store.view().state, &request.name)))
    }

    async fn find_used_images(&self, request: Request<ImageReferences>) -> Result<Response<ImageReferences>, Status> {
        let (node_id, request) = self.dispatcher.receive(request)?;
        self.dispatcher.quotas.spend(&node_id, node_quota::USED_IMAGES, Instant::now())?;
        self.images.used(request.into_inner()).await.map(Response::new)
    }

    async fn attach_container(
        &self,
        request: Request<AttachContainerRequest>,
    ) -> Result<Response<AttachContainerResponse>, Status> {
        let (node_id, request) = self.dispatcher.receive(request)?;
        self.dispatcher.quotas.spend(&node_id, node_quota::ATTACHMENT, Instant::now())?;
        attachments::attach(&self.control, &node_id, request).await.map(Response::new)
    }

    async fn detach_container(
        &self,
        request: Request<DetachContainerRequest>,
    ) -> Result<Response<DetachContainerResponse>, Status> {
        let (node_id, request) = self.dispatcher.receive(request)?;
        attachments::detach(&self.control, &node_id, ServiceId::new(&request.service_id)).await?;
        Ok(Response::new(DetachContainerResponse {}))
    }

    async fn prepare_leave(&self, request: Request<Empty>) -> Result<Response<Empty>, Status> {
        let node_id = require_node(&request)?.node_id;
        self.dispatcher.quotas.spend(&node_id, node_quota::DEPARTURE, Instant::now())?;
        departure::prepare(&self.control, &node_id).await;
        Ok(Response::new(Empty {}))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<PublishLogsRequest>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        let peer = require_node(&request)?;
        let _permit = request.extensions().get::<CallPermit>().cloned();
        self.dispatcher.subscriptions.publish(&self.dispatcher.store, &peer.node_id, request.into_inner()).await?;
        Ok(Response::new(PublishLogsResponse {}))
    }
}

impl DispatcherService {
    async fn answer_report(&self, node_id: &NodeId, message: Checked<ReportRequest>) -> Result<ReportResponse, Status> {
        let this = &self.dispatcher;
        let mut message = message.into_inner();
        let session = this.session_of(node_id).filter(|session| session.id == message.session_id).ok_or_else(|| {
            Status::not_found("this node's session with the manager has ended; the node must reconnect")
        })?;
        let (state, published) = (this.store.view().state, this.feed.index());
        let acknowledged = {
            let mut generations = session.generations.lock();
            generations.record_applied(message.applied_generation.saturating_sub(generation_base(&state)));
            generations.record_published(published)
        };
        if !message.leaving {
            // A report counts as a heartbeat, even if it can't be forwarded.
            this.relay.heartbeats.record(node_id);
        }
        if let Some(facts) = message.facts.take() {
            this.facts.receive(node_id, facts);
        }
        if let Some(facts) = this.facts.take_due(node_id, &state, Instant::now()) {
            // If the queue is full, a later heartbeat forwards them.
            this.relay.try_send(Item::Facts(facts));
        }
        this.quotas.spend(node_id, cost_of(&state, &message), Instant::now())?;
        // A new session repeats all statuses. If the newest one is stored, no other one of its task can be on its way.
        message.statuses.retain(|report| state.task(report.task_id()).is_none_or(|task| task.status != report.status));
        drop(state);
        // The statuses first, because decisions that depend on the acknowledgement need them.
        debug_assert!(
            message.statuses.iter().all(|report| report.node_id == node_id.as_str()),
            "a node reports in the name of another one"
        );
        if !message.statuses.is_empty() {
            this.relay.send_all(message.statuses.into_iter().map(Item::Status)).await?;
        }
        let left = message.leaving;
        let beat = || {
            Item::Beat(NodeBeat { node_id: node_id.to_string(), applied_generation: acknowledged, heard: !left, left })
        };
        this.relay.check_leader()?;
        if left {
            this.relay.send(beat()).await?;
        } else if !this.relay.heartbeats.is_reported(node_id, acknowledged) {
            // If the queue is full, a later heartbeat forwards it. A wait could end the session, and a new one costs
            // far more.
            this.relay.try_send(beat());
        }
        let state = this.store.view().state;
        Ok(ReportResponse {
            now_ns: skep_proto::time::unix_ns(self.control.clocks.now()),
            facts_pending: this.facts.is_pending(node_id, &state),
            heartbeat_ns: session::heartbeat_ns(&state),
            spread_ns: session::spread_ns(&state),
            next_heartbeat_ns: duration_ns(heartbeat::time_until_next(&state, session.phase, Instant::now())),
        })
    }
}

/// What a report costs of its node's quota.
fn cost_of(state: &State, report: &ReportRequest) -> Duration {
    let is_stored = |report: &TaskStatusReport| {
        let (Some(task), Some(new)) = (state.task(report.task_id()), &report.status) else { return false };
        task.observed().is_terminal() || *task.status() == TaskStatus { at_ns: task.status().at_ns, ..new.clone() }
    };
    let cost = |report| if is_stored(report) { node_quota::KNOWN_STATUS } else { node_quota::STATUS };
    let leaving = if report.leaving { node_quota::REGISTRATION } else { Duration::ZERO };
    report.statuses.iter().map(cost).sum::<Duration>() + leaving
}

/// Waits until this manager has applied the creation of the node. Fails if the node was removed from the cluster.
async fn wait_for_node(store: &Store, node_id: &NodeId) -> Result<(), Status> {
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
