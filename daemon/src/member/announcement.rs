//! Receives the announcements with which a leader tells its address to a node that sends no heartbeats.

use std::sync::Arc;
use std::time::Duration;

use skep_manager::ca;
use skep_manager::peer::require_manager;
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
pub(crate) type Announced = watch::Sender<AnnounceLeaderRequest>;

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
        let leader = request.into_inner();
        // A certificate is not enough: that of a former manager stays valid for some time.
        if !ca::has_state(self.holder.current().authorities(), &peer.node_id, leader.raft_id, &leader.proof) {
            return Err(Status::permission_denied("the caller did not prove that it has the swarm's state"));
        }
        self.announced.send_replace(leader);
        Ok(Response::new(AnnounceLeaderResponse {}))
    }

    async fn current_manager(
        &self,
        request: Request<CurrentManagerRequest>,
    ) -> Result<Response<CurrentManagerResponse>, Status> {
        require_manager(&request)?;
        let address = self.worker.connected().borrow().clone().unwrap_or_default();
        Ok(Response::new(CurrentManagerResponse { address }))
    }
}

impl Member {
    /// Connects to a leader that this node does not know, if no known manager opens a session.
    pub(super) async fn announcement_loop(self: Arc<Self>) {
        let mut announced = self.announced.subscribe();
        while announced.changed().await.is_ok() {
            let leader = announced.borrow_and_update().clone();
            let mut connected = self.worker.connected();
            if self.manager().is_some_and(|manager| manager.yield_to(leader.generation_base)) {
                // This node's session ends if its own manager stops.
                let _ = tokio::time::timeout(STOP_TIMEOUT, connected.wait_for(Option::is_none)).await;
            }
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
