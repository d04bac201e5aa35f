//! The gRPC service that managers offer each other: joining and leaving the Raft group, relayed reports, probes of
//! nodes, locations of images, and logs of tasks whose nodes are connected to another manager.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_admission::validate;
use skep_plan::cluster::wire_version;
use skep_proto::id::NodeId;
use skep_proto::v1::{
    Action, Empty, JoinRaftRequest, LeaveRaftRequest, LocateImageRequest, LocateImageResponse, LogBatch, ManagerInfo,
    Node, NodeChange, ProbeNodeRequest, ProbeNodeResponse, ProposeRequest, ProposeResponse, RelayRequest,
    RelayResponse, ReportImageRequest, ReportImageResponse, TaskLogsRequest, WantImageRequest, peers_server,
};
use tonic::{Request, Response, Status};

use crate::control::{Control, invalid, now, raft_error, store_error};
use crate::dispatch::Dispatcher;
use crate::dispatch::images::Images;
use crate::nodes::reports::ReportHandler;
use crate::nodes::silent_nodes;
use crate::peer::require_manager;
use crate::raft;
use crate::store;

/// The error message of a manager that does not lead.
pub(crate) const NOT_LEADING: &str = "this manager does not lead; ask the leader";

/// Metadata key of that error, with the leader's address.
const LEADER_KEY: &str = "skep-leader";

/// The leader's address from the error of a manager that does not lead.
pub(crate) fn leader_of(status: &Status) -> Option<String> {
    status.metadata().get(LEADER_KEY)?.to_str().ok().map(str::to_owned)
}

/// Deadline for a change of the Raft group's members. It includes the transfer of the log to a new member.
const MEMBERSHIP_DEADLINE: Duration = Duration::from_secs(30);

/// The implementation of the `Peers` service.
#[derive(Debug, Clone)]
pub struct PeersService {
    pub(crate) control: Control,
    pub(crate) reports: Arc<ReportHandler>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) images: Arc<Images>,
}

#[tonic::async_trait]
impl peers_server::Peers for PeersService {
    type TaskLogsStream = Pin<Box<dyn futures::Stream<Item = Result<LogBatch, Status>> + Send>>;

    async fn join_raft(&self, request: Request<JoinRaftRequest>) -> Result<Response<Empty>, Status> {
        // A manager that has not applied the promotion of the caller would refuse it.
        self.require_leader()?;
        self.control.raft.read_barrier(MEMBERSHIP_DEADLINE).await.map_err(raft_error)?;
        let peer = self.control.require_current_manager(&request)?;
        let request = request.into_inner();
        if peer.node_id != request.node_id() {
            return Err(Status::permission_denied(
                "request denied: the node id in the join request does not match the manager's certificate",
            ));
        }
        let view = self.control.store.view();
        let node = view.state.node(request.node_id());
        let node = node.ok_or_else(|| Status::not_found(format!("node {} is not known", request.node_id)))?;
        let cluster_version = view.state.cluster().map_or(0, |cluster| cluster.wire_version);
        if let Some(reason) = wire_version::refusal(cluster_version, request.wire_version) {
            return Err(Status::failed_precondition(reason));
        }
        let raft_id = request.raft_id;
        let other = view.state.managers().find(|other| other.id != node.id && other.raft_id() == Some(raft_id));
        if let Some(other) = other.filter(|_| raft_id != 0) {
            return Err(Status::already_exists(format!(
                "can't join as a manager: node {} already uses the Raft id {raft_id}",
                other.id
            )));
        }
        validate::manager_address(&view.state, &request.address).map_err(invalid)?;
        let has = |other: &Node| {
            other.id != node.id && other.manager.as_ref().is_some_and(|manager| manager.address == request.address)
        };
        if let Some(owner) = view.state.managers().find(|node| has(node)) {
            let name = owner.description().hostname.as_str();
            return Err(Status::already_exists(format!(
                "address {} belongs to manager {name} (node {}): choose another address with --advertise-addr, \
                 or demote that manager first",
                request.address, owner.id
            )));
        }
        // The state lists the manager before it is a member, so that no member is unlisted.
        let manager = ManagerInfo { raft_id, address: request.address.clone(), ..ManagerInfo::default() };
        let change = NodeChange { id: request.node_id.clone(), manager: Some(manager), ..NodeChange::default() };
        change_node(&self.control, change).await?;
        // Other members with this address or with the node's former Raft id are this node before it lost its log.
        let former = node.raft_id();
        let members = self.control.raft.members().into_iter();
        let former = members
            .filter(|member| member.id != raft_id && (member.address == request.address || Some(member.id) == former));
        let former = former.map(|member| member.id).collect();
        let added = self.control.raft.replace_members(&former, raft_id, &request.address);
        match tokio::time::timeout(MEMBERSHIP_DEADLINE, added).await {
            Ok(Ok(())) => Ok(Response::new(Empty {})),
            Ok(Err(error)) => {
                if is_not_member(&error) {
                    self.forget_candidate(&node).await;
                }
                Err(raft_error(error))
            }
            Err(_) => Err(Status::deadline_exceeded(
                "the new manager did not copy the swarm's state within 30 s; try joining again",
            )),
        }
    }

    async fn leave_raft(&self, request: Request<LeaveRaftRequest>) -> Result<Response<Empty>, Status> {
        // The certificate is enough: a manager also leaves after its demotion.
        let peer = require_manager(&request)?;
        let request = request.into_inner();
        if peer.node_id != request.node_id() {
            return Err(Status::permission_denied(
                "request denied: a manager asked to leave the swarm on behalf of another node",
            ));
        }
        self.require_leader()?;
        remove_member(&self.control, request.node_id()).await?;
        if request.withdraw {
            self.control.forget_node(request.node_id()).await?;
        }
        Ok(Response::new(Empty {}))
    }

    async fn relay(&self, request: Request<RelayRequest>) -> Result<Response<RelayResponse>, Status> {
        self.control.require_current_manager(&request)?;
        let leadership = self.reports.handle(Instant::now(), request.into_inner()).await?;
        Ok(Response::new(RelayResponse { leadership }))
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeResponse>, Status> {
        self.control.require_current_manager(&request)?;
        self.require_leader()?;
        let command = request.into_inner().command.unwrap_or_default();
        let reply =
            store::propose_command(&self.control.raft, &command, MEMBERSHIP_DEADLINE).await.map_err(store_error)?;
        Ok(Response::new(ProposeResponse { reply: Some(reply) }))
    }

    async fn locate_image(
        &self,
        request: Request<LocateImageRequest>,
    ) -> Result<Response<LocateImageResponse>, Status> {
        self.control.require_current_manager(&request)?;
        self.require_leader()?;
        self.images.locate(request.into_inner()).await.map(Response::new)
    }

    async fn report_image(
        &self,
        request: Request<ReportImageRequest>,
    ) -> Result<Response<ReportImageResponse>, Status> {
        self.control.require_current_manager(&request)?;
        self.require_leader()?;
        self.images.report(request.into_inner()).await.map(|()| Response::new(ReportImageResponse {}))
    }

    async fn want_image(&self, request: Request<WantImageRequest>) -> Result<Response<Empty>, Status> {
        self.control.require_current_manager(&request)?;
        self.images.want(&request.into_inner());
        Ok(Response::new(Empty {}))
    }

    async fn probe_node(&self, request: Request<ProbeNodeRequest>) -> Result<Response<ProbeNodeResponse>, Status> {
        self.control.require_current_manager(&request)?;
        let id = request.get_ref().node_id();
        let node = self.control.store.view().state.node(id);
        let node = node.ok_or_else(|| Status::not_found(format!("node {id} is not known")))?;
        let (answer, _) = silent_nodes::probe(&self.control, &node).await;
        Ok(Response::new(ProbeNodeResponse { answer: answer.into() }))
    }

    async fn task_logs(&self, request: Request<TaskLogsRequest>) -> Result<Response<Self::TaskLogsStream>, Status> {
        self.control.require_current_manager(&request)?;
        let demoted = self.control.caller_demoted(&request);
        let lines = self.dispatcher.task_logs(request.into_inner()).await?;
        Ok(Response::new(Box::pin(lines.until(demoted, "the caller is no longer a manager"))))
    }
}

impl PeersService {
    /// Restores the state's entry of a node that was not added to the Raft group. Otherwise workers would try to
    /// connect to it as a manager.
    async fn forget_candidate(&self, before: &Node) {
        let change = NodeChange {
            id: before.id.clone(),
            clear_manager: true,
            manager: before.manager.clone(),
            ..NodeChange::default()
        };
        if let Err(status) = change_node(&self.control, change).await {
            tracing::warn!(
                node.id = before.id,
                error = status.message(),
                "a node failed to join as a manager, but is still listed as one"
            );
        }
    }

    fn require_leader(&self) -> Result<(), Status> {
        let leadership = self.control.raft.leadership().borrow().clone();
        if leadership.is_self {
            return Ok(());
        }
        let mut status = Status::unavailable(NOT_LEADING);
        if let Some(address) = leadership.leader.and_then(|leader| leader.address.parse().ok()) {
            status.metadata_mut().insert(LEADER_KEY, address);
        }
        Err(status)
    }
}

/// Whether the error proves that the new manager is not a member. After other errors it may be one.
fn is_not_member(error: &raft::Error) -> bool {
    use raft::Error;
    matches!(
        error,
        Error::AddressTaken { .. }
            | Error::NotReached { .. }
            | Error::LeaderNotReached { .. }
            | Error::NotCaughtUp { .. }
    )
}

/// Removes a manager from the Raft group, then from the state's list of managers.
pub(crate) async fn remove_member(control: &Control, node_id: &NodeId) -> Result<(), Status> {
    let view = control.store.view();
    let Some(manager) = view.state.node(node_id).and_then(|node| node.manager.clone()) else { return Ok(()) };
    match tokio::time::timeout(MEMBERSHIP_DEADLINE, control.raft.remove_member(manager.raft_id)).await {
        // Already removed by an earlier attempt.
        Ok(Ok(()) | Err(raft::Error::UnknownMember { .. })) => {}
        Ok(Err(error)) => return Err(raft_error(error)),
        Err(_) => return Err(Status::deadline_exceeded("adding or removing a manager did not finish within 30 s")),
    }
    let change = NodeChange { id: node_id.to_string(), clear_manager: true, ..NodeChange::default() };
    change_node(control, change).await
}

async fn change_node(control: &Control, change: NodeChange) -> Result<(), Status> {
    let actions = vec![Action::new(change)];
    store::propose(&control.raft, now(), actions, MEMBERSHIP_DEADLINE).await.map(drop).map_err(store_error)
}
