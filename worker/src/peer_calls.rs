//! Answers the calls of other nodes. The daemon has checked their certificates.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use skep_proto::id::{NodeId, OwnedNodeId};
use tonic::Status;

use crate::{Worker, boot, images};

impl Worker {
    /// The image with this [`images::store_key`], if this node is receiving it. Waits for its documents.
    pub async fn arriving_image(&self, key: &str) -> Option<images::ArrivingImage> {
        self.0.images.arriving(key).await
    }

    /// Asks a manager whether another node may get an image from this one.
    pub async fn authorize_image(&self, node_id: &NodeId, digest: &str) -> Result<(), Status> {
        self.0.images.authorize(node_id, digest).await
    }

    /// Answers the call of a node to which a volume of this node moves.
    ///
    /// # Errors
    /// The managers have assigned no such move to this node.
    pub async fn send_volume(
        &self,
        caller: OwnedNodeId,
        requests: tonic::Streaming<skep_proto::v1::CopyVolumeRequest>,
    ) -> Result<tokio_stream::wrappers::ReceiverStream<Result<skep_proto::v1::TreePiece, Status>>, Status> {
        let (answers, work) = Arc::clone(&self.0.moves).send(caller, requests).await?;
        self.0.background.spawn(self.0.stop.clone().run_until_cancelled_owned(work));
        Ok(answers.into())
    }

    /// Answers the call of a standby for a snapshot.
    ///
    /// # Errors
    /// The caller is no standby of this node.
    pub async fn send_snapshot(
        &self,
        caller: &NodeId,
        requests: tonic::Streaming<skep_proto::v1::SnapshotRequest>,
    ) -> Result<tokio_stream::wrappers::ReceiverStream<Result<skep_proto::v1::TreePiece, Status>>, Status> {
        let (answers, work) = Arc::clone(&self.0.moves.standbys).send(caller, requests).await?;
        self.0.background.spawn(self.0.stop.clone().run_until_cancelled_owned(work));
        Ok(answers.into())
    }

    /// Asks a manager whether another node is a manager now.
    ///
    /// # Errors
    /// The node is not a manager, or no manager answers.
    pub async fn confirm_manager(&self, node_id: &NodeId) -> Result<(), Status> {
        // Only a manager may get an image that no task uses. Managers of all versions answer this question.
        let unused = skep_image::Digest::of(skep_proto::id::new().as_bytes()).to_string();
        self.authorize_image(node_id, &unused).await.map_err(|status| match status.code() {
            tonic::Code::PermissionDenied => {
                Status::permission_denied(format!("node {node_id} is no longer a manager"))
            }
            _ => status,
        })
    }

    /// Accepts VXLAN packets from the address from which a node has called, while that node is on a network of this
    /// one.
    pub fn set_peer_source(&self, node_id: &NodeId, source: IpAddr) {
        self.0.peer_sources.set(node_id, source);
    }

    /// Answers a node that wants the floating IP. Returns whether this node promises it the lease.
    ///
    /// # Errors
    /// The caller may not have the address, or its list of voters is outdated.
    pub fn vote(&self, caller: &NodeId, request: skep_proto::v1::FloatingVoteRequest) -> Result<bool, Status> {
        self.0.voter.vote(self.assignments().floating(), caller, request)
    }

    /// Answers a node that has booted without managers: the tasks here that it can reach, and whether each is ready.
    ///
    /// # Errors
    /// This node has no assignments yet.
    pub fn confirm_tasks(&self, caller: &NodeId) -> Result<BTreeMap<String, bool>, Status> {
        let assignments = self.assignments();
        if assignments.generation == 0 {
            return Err(Status::unavailable("this node is still waiting for its task list from a manager"));
        }
        Ok(boot::to_confirm(&assignments, caller, |id| self.0.statuses.get(id)))
    }
}
