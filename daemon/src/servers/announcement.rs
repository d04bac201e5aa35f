//! Receives the announcements with which a leader tells its address to a node that sends no heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use skep_manager::ca;
use skep_manager::peer::require_manager;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::manager_address_server::ManagerAddress;
use skep_proto::v1::{AnnounceLeaderRequest, AnnounceLeaderResponse, CurrentManagerRequest, CurrentManagerResponse};
use skep_worker::Worker;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::identity::Holder;

/// The leader that called last.
#[derive(Debug, Clone, Default)]
pub(crate) struct Announced {
    pub(crate) leader: watch::Sender<AnnounceLeaderRequest>,
    pub(crate) caller: watch::Sender<OwnedNodeId>,
    /// This node's manager has continued after the last announcement, although the caller's swarm replaces its own.
    pub(crate) manages_other_swarm: Arc<AtomicBool>,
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
            return Err(Status::permission_denied(
                "authentication failed: the caller did not prove that it has the swarm's state",
            ));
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
