//! Tells nodes where to get an image. The leader remembers which nodes have the image. If no node has it, one node
//! pulls it from the registry, and the others copy it from that node meanwhile. This is kept in memory only: a new
//! leader asks the nodes again.

mod chains;
mod locator;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_plan::assignment::images::may_get;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::peers_client::PeersClient;
use skep_proto::v1::{
    AuthorizeImageRequest, ImageHolder, ImageReferences, LocateImageRequest, LocateImageResponse, Node, NodeState,
    ReportImageRequest, WantImageRequest,
};
use skep_state::State;
use tonic::Status;
use tonic::transport::Channel;

use crate::control::Control;
use crate::dispatch::Dispatcher;
use locator::{ImageLocator, LocatorReply};

/// Deadline for calls to other managers.
const DEADLINE: Duration = Duration::from_secs(20);
/// How long to wait for a task that another manager has assigned and this one has not applied yet.
const TASK_APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a quorum before a node is told that it is not known which images are in use.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// Answers the nodes' questions about images.
pub(crate) struct Images {
    control: Control,
    dispatcher: Arc<Dispatcher>,
    /// This manager's own address, as other managers use it.
    address: String,
    locator: Mutex<ImageLocator>,
}

impl std::fmt::Debug for Images {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Images").finish_non_exhaustive()
    }
}

impl Images {
    pub(crate) fn new(control: Control, dispatcher: Arc<Dispatcher>, address: String) -> Self {
        Self { control, dispatcher, address, locator: Mutex::default() }
    }

    /// Asks the leader where a node can get an image.
    pub(crate) async fn locate(&self, request: LocateImageRequest) -> Result<LocateImageResponse, Status> {
        let Some(mut leader) = self.leader()? else { return Ok(self.decide(&request)) };
        let answer = tokio::time::timeout(DEADLINE, leader.locate_image(request)).await;
        answer.map_err(|_| Status::unavailable("the leader did not answer"))?.map(tonic::Response::into_inner)
    }

    /// Tells the leader that a node has an image, or that it could not get it.
    pub(crate) async fn report(&self, request: ReportImageRequest) -> Result<(), Status> {
        let Some(mut leader) = self.leader()? else {
            self.locator.lock().report(Instant::now(), &request.digest, request.node_id(), request.present);
            return Ok(());
        };
        let answer = tokio::time::timeout(DEADLINE, leader.report_image(request)).await;
        answer.map_err(|_| Status::unavailable("the leader did not answer"))?.map(drop)
    }

    /// Allows a node to get an image if it needs the image, or if it is a manager.
    pub(crate) async fn authorize(&self, request: &AuthorizeImageRequest) -> Result<(), Status> {
        let mut applied = self.control.store.applied();
        let assigned = async {
            while !may_get(&self.control.store.view().state, request.node_id(), &request.digest) {
                if applied.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::time::timeout(TASK_APPLY_TIMEOUT, assigned).await.map_err(|_| {
            let (node, digest) = (&request.node_id, &request.digest);
            Status::permission_denied(format!("no task of node {node} uses the image {digest}"))
        })
    }

    /// Selects the images that the swarm uses. The answer includes each deployment that was acknowledged before.
    pub(crate) async fn used(&self, mut images: ImageReferences) -> Result<ImageReferences, Status> {
        self.control.raft.read_barrier(QUORUM_TIMEOUT).await.map_err(crate::control::raft_error)?;
        let used = skep_plan::images::protected(&self.control.store.view().state);
        images.references.retain(|reference| used.contains(reference));
        Ok(images)
    }

    /// Asks the nodes that are connected to this manager whether they have an image.
    pub(crate) fn want(&self, request: &WantImageRequest) {
        self.dispatcher.want_image(&request.digest, request.answer_always);
    }

    /// A client of the leader. `None`: this manager leads.
    fn leader(&self) -> Result<Option<PeersClient<Channel>>, Status> {
        let leadership = self.control.raft.leadership().borrow().clone();
        if leadership.is_self {
            return Ok(None);
        }
        let leader = leadership.leader.ok_or_else(|| Status::unavailable("this manager knows no leader"))?;
        let channel =
            self.control.leader.to(&leader.address).map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Some(PeersClient::new(channel)))
    }

    fn decide(&self, request: &LocateImageRequest) -> LocateImageResponse {
        let state = &self.control.store.view().state;
        let (now, digest, node) = (Instant::now(), &request.digest, request.node_id());
        let failed: Vec<OwnedNodeId> = request.failed_node_ids.iter().map(|id| id.as_str().into()).collect();
        let answer = if request.not_in_registry {
            let is_ready =
                |node: &&Arc<Node>| node.status.as_ref().is_some_and(|status| status.state() == NodeState::Ready);
            let ready = state.nodes().filter(is_ready).map(|node| node.id());
            self.locator.lock().locate_elsewhere(now, digest, node, &failed, ready)
        } else {
            self.locator.lock().locate(now, digest, node, &failed)
        };
        match answer {
            LocatorReply::Holders(nodes) => {
                let holders = nodes.into_iter().filter_map(|node_id| {
                    let address = state.node(&node_id)?.description.as_ref()?.data_path_address.clone();
                    Some(ImageHolder { node_id: node_id.to_string(), address })
                });
                LocateImageResponse { holders: holders.collect(), ..LocateImageResponse::default() }
            }
            LocatorReply::Fetch => LocateImageResponse { fetch: true, ..LocateImageResponse::default() },
            LocatorReply::AskNodes => {
                self.ask_all(&request.digest, false, state);
                LocateImageResponse::default()
            }
            LocatorReply::Wait | LocatorReply::NotFound => LocateImageResponse::default(),
            LocatorReply::AwaitNodes { nodes, ask } => {
                if ask {
                    self.ask_all(&request.digest, true, state);
                }
                let name =
                    |id: &OwnedNodeId| state.node(id).map_or_else(|| id.to_string(), |node| node.name().to_owned());
                LocateImageResponse { awaited: nodes.iter().map(name).collect(), ..LocateImageResponse::default() }
            }
        }
    }

    /// Asks all nodes whether they have an image, through the managers that they are connected to.
    fn ask_all(&self, digest: &str, answer_always: bool, state: &State) {
        self.dispatcher.want_image(digest, answer_always);
        for address in state.managers().filter_map(|node| Some(node.manager.as_ref()?.address.clone())) {
            if address == self.address {
                continue;
            }
            let Ok(channel) = self.control.dialer.channel(&address) else { continue };
            let request = WantImageRequest { digest: digest.to_owned(), answer_always };
            // Detached: it ends at its deadline, and its result is only logged.
            tokio::spawn(async move {
                let answer = tokio::time::timeout(DEADLINE, PeersClient::new(channel).want_image(request)).await;
                if let Err(status) =
                    answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("the manager did not answer")))
                {
                    let error = status.message();
                    tracing::debug!(manager.address = address, error, "a manager did not ask its nodes for an image");
                }
            });
        }
    }
}
