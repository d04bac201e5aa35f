//! The gRPC service for workers. A worker has a session with one of the managers. The manager sends the node's
//! assignment from its own applied state (`skep_plan::assignment`), and forwards the worker's reports to the leader.
//!
//! Managers have a worker too. The node id is taken from the caller's certificate, so that a node can report only about
//! itself. Each message passes [`skep_admission::untrusted`] before it is used.

mod attachments;
mod barrier;
mod clones;
mod feed;
pub(crate) mod generations;
pub(crate) mod heartbeat;
pub(crate) mod images;
mod logs;
mod redirect;
pub(crate) mod relay;
mod service;
mod session;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use skep_admission::untrusted::{self, Checked, Reporter, Untrusted};
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{SessionMessage, session_message};
use skep_state::State;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Status};

use crate::liveness::Liveness;
use crate::peer::require_node;
use crate::raft::Raft;
use crate::reported_facts::ReportedFacts;
use crate::store::Store;
use barrier::SharedBarrier;
use feed::Feed;
use generations::GenerationTracker;
use relay::Relay;

use crate::node_quota::Quotas;
pub(crate) use logs::Subscriptions;
pub use service::DispatcherService;

/// An open session with a worker.
#[derive(Debug)]
struct WorkerSession {
    id: String,
    cancel: CancellationToken,
    /// See [`heartbeat::time_until_next`].
    phase: f32,
    generations: Arc<Mutex<GenerationTracker>>,
    to_worker: mpsc::Sender<Result<SessionMessage, Status>>,
}

/// The sessions of one manager.
#[derive(Debug)]
pub struct Dispatcher {
    barrier: SharedBarrier,
    store: Arc<Store>,
    relay: Relay,
    sessions: Mutex<HashMap<OwnedNodeId, Arc<WorkerSession>>>,
    feed: Arc<Feed>,
    pub(crate) subscriptions: Subscriptions,
    facts: ReportedFacts,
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
        facts: ReportedFacts,
        stop: CancellationToken,
    ) -> Self {
        let (feed, tasks) = (Arc::new(Feed::new(Arc::clone(&store))), TaskTracker::new());
        tasks.spawn(Arc::clone(&feed).run(liveness, stop.clone()));
        let barrier = SharedBarrier::new();
        let read_barrier = move || {
            let raft = Arc::clone(&raft);
            async move { raft.read_barrier(barrier::TIMEOUT).await.map(drop).map_err(crate::control::raft_error) }
        };
        tasks.spawn(barrier.clone().run(read_barrier, stop.clone()));
        let (sessions, subscriptions) = (Mutex::default(), Subscriptions::default());
        Self { barrier, store, relay, sessions, feed, subscriptions, facts, quotas: Quotas::default(), tasks, stop }
    }

    /// Counts a call of a node while its message is read. Refuses it if the node has too many unfinished calls.
    pub(crate) fn admit(&self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let permit = self.quotas.begin_call(&require_node(&request)?.node_id, Instant::now())?;
        request.extensions_mut().insert(permit);
        Ok(request)
    }

    /// The id of the caller, and its validated message.
    fn receive<T: Untrusted>(&self, request: Request<T>) -> Result<(OwnedNodeId, Checked<T::Content>), Status> {
        let node_id = require_node(&request)?.node_id;
        let message = self.check(&node_id, source_address(&request), request.into_inner())?;
        Ok((node_id, message))
    }

    fn check<T: Untrusted>(
        &self,
        node_id: &NodeId,
        address: Option<IpAddr>,
        message: T,
    ) -> Result<Checked<T::Content>, Status> {
        let state = &self.store.view().state;
        message.check(&Reporter { state, node_id, address, now: crate::control::now() }).map_err(refused)
    }

    /// Ends all sessions and waits for their tasks.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn session_of(&self, node_id: &NodeId) -> Option<Arc<WorkerSession>> {
        self.sessions.lock().get(node_id).cloned()
    }

    /// Asks the connected nodes whether they have an image. `answer_always`: nodes without the image must answer too.
    /// Nodes whose queue is full are not asked.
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
    fn open(&self, node_id: &NodeId, to_worker: mpsc::Sender<Result<SessionMessage, Status>>) -> Arc<WorkerSession> {
        let session = Arc::new(WorkerSession {
            id: skep_proto::id::new(),
            cancel: self.stop.child_token(),
            phase: rand::random(),
            generations: Arc::default(),
            to_worker,
        });
        let mut sessions = self.sessions.lock();
        let older = sessions.insert(node_id.to_owned(), Arc::clone(&session));
        self.facts.forget(node_id);
        drop(sessions);
        if let Some(older) = older {
            older.cancel.cancel();
            // The worker forgets the log subscriptions of its older session.
            self.subscriptions.fail_node(node_id);
        }
        session
    }

    /// Removes an ended session, unless the node has a newer one.
    fn close(&self, node_id: &NodeId, session: &WorkerSession) {
        let mut sessions = self.sessions.lock();
        if sessions.get(node_id).is_some_and(|current| current.id == session.id) {
            sessions.remove(node_id);
            self.facts.forget(node_id);
            drop(sessions);
            self.relay.heartbeats.forget(node_id);
            self.subscriptions.fail_node(node_id);
        }
    }
}

fn source_address<T>(request: &Request<T>) -> Option<IpAddr> {
    request.extensions().get::<crate::peer::Address>().map(|address| address.0.ip())
}

fn refused(error: untrusted::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

/// The difference between a log index and the generation that is sent to nodes. Greater than 0 after
/// `--force-new-cluster`.
fn generation_base(state: &State) -> u64 {
    state.cluster().map_or(0, |cluster| cluster.generation_base)
}
