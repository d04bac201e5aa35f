//! Receives the announcements with which a leader tells its address to a node that sends no heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skep_api::ApiError;
use skep_common::Hinted;
use skep_manager::ca;
use skep_manager::peer::require_manager;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::manager_address_server::ManagerAddress;
use skep_proto::v1::{AnnounceLeaderRequest, AnnounceLeaderResponse, CurrentManagerRequest, CurrentManagerResponse};
use skep_worker::Worker;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::Member;
use crate::identity::Holder;

/// How long this node must have no session before it tries the address: it may just change to another manager.
const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a manager whose cluster was replaced may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The leader that called last.
#[derive(Debug, Clone, Default)]
pub(crate) struct Announced {
    leader: watch::Sender<AnnounceLeaderRequest>,
    caller: watch::Sender<OwnedNodeId>,
    /// This node's manager has continued after the last announcement, although the caller's swarm replaces its own.
    manages_other_swarm: Arc<AtomicBool>,
}

/// Receives the addresses of leaders, and tells which manager this node has.
pub(crate) struct AnnouncementServer {
    pub(crate) worker: Worker,
    pub(crate) holder: Holder,
    pub(crate) announced: Announced,
}

#[tonic::async_trait]
impl ManagerAddress for AnnouncementServer {
    async fn announce_leader(
        &self,
        request: Request<AnnounceLeaderRequest>,
    ) -> Result<Response<AnnounceLeaderResponse>, Status> {
        let peer = require_manager(&request)?;
        // A certificate is not enough: that of a former manager stays valid for some time.
        let leader = request.into_inner();
        if !ca::is_signed(self.holder.current().authorities(), &peer.node_id, &leader) {
            return Err(Status::permission_denied("the caller did not prove that it has the swarm's state"));
        }
        self.announced.caller.send_replace(peer.node_id);
        self.announced.leader.send_replace(leader);
        let manager_address = self.worker.connected().borrow().clone().unwrap_or_default();
        let manages_other_swarm = self.announced.manages_other_swarm.load(Ordering::Relaxed);
        Ok(Response::new(AnnounceLeaderResponse { manages_other_swarm, manager_address }))
    }

    async fn current_manager(
        &self,
        request: Request<CurrentManagerRequest>,
    ) -> Result<Response<CurrentManagerResponse>, Status> {
        require_manager(&request)?;
        let address = self.worker.connected().borrow().clone().unwrap_or_default();
        let mut removed_node_ids = request.into_inner().node_ids;
        removed_node_ids.retain(|id| self.worker.was_removed(NodeId::new(id)));
        let instance_id = self.worker.instance_id().to_owned();
        Ok(Response::new(CurrentManagerResponse { address, removed_node_ids, instance_id }))
    }
}

impl Member {
    /// Stops this node's manager, so that the node becomes a worker of the swarm that has replaced its own.
    pub(crate) fn follow_successor(&self) -> Result<(), ApiError> {
        let Some(manager) = self.manager().filter(|manager| manager.control().successor().is_some()) else {
            return Err(ApiError::conflict(Hinted::new(
                "this node is not a manager of a swarm that another one has replaced",
                "check that the other swarm's leader reaches port 7946/tcp of this node, and try again in a minute",
            )));
        };
        tracing::warn!("the user has chosen the swarm that replaces this one; this manager stops");
        manager.raft().abandon_group();
        self.announced.leader.send_modify(|_| {});
        Ok(())
    }

    /// Connects to a leader that this node does not know, if no known manager opens a session.
    pub(super) async fn announcement_loop(self: Arc<Self>) {
        let mut announced = self.announced.leader.subscribe();
        while announced.changed().await.is_ok() {
            let leader = announced.borrow_and_update().clone();
            if let Some(manager) = self.manager() {
                let caller = self.announced.caller.borrow().clone();
                manager.answer_predecessor(&caller, &leader).await;
            }
            let mut connected = self.worker.connected();
            let replaced = self.manager().filter(|manager| manager.yield_to(&leader));
            if replaced.is_some() {
                // This node's session ends if its own manager stops.
                let _ = tokio::time::timeout(STOP_TIMEOUT, connected.wait_for(Option::is_none)).await;
            }
            let continues = replaced.is_some_and(|manager| manager.raft().failure().is_none());
            self.announced.manages_other_swarm.store(continues, Ordering::Relaxed);
            if tokio::time::timeout(SESSION_TIMEOUT, connected.wait_for(Option::is_some)).await.is_err() {
                tracing::info!(
                    manager.address = leader.address,
                    "this node has no session, and tries the leader that looks for it"
                );
                self.worker.add_manager(leader.address);
            }
        }
    }
}
