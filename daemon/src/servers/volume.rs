//! Sends a volume of this node to the target of its move or to its standby, and grants leases. The worker knows from
//! its assignments which node may call.

use skep_manager::peer::require_node;
use skep_proto::v1::volume_transfer_server::{VolumeTransfer, VolumeTransferServer};
use skep_proto::v1::{CopyVolumeRequest, LeaseGrant, LeaseRequest, SnapshotHash, SnapshotRequest, TreePiece};
use skep_worker::Worker;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Size limit of a request in bytes. It has an id and a name, or a part of an index.
const MAX_REQUEST: usize = 64 << 10;

pub(crate) struct VolumeServer(Worker);

pub(crate) fn service(worker: Worker) -> VolumeTransferServer<VolumeServer> {
    VolumeTransferServer::new(VolumeServer(worker)).max_decoding_message_size(MAX_REQUEST)
}

#[tonic::async_trait]
impl VolumeTransfer for VolumeServer {
    type CopyVolumeStream = ReceiverStream<Result<TreePiece, Status>>;
    type CopySnapshotStream = Self::CopyVolumeStream;

    async fn copy_volume(
        &self,
        request: Request<Streaming<CopyVolumeRequest>>,
    ) -> Result<Response<Self::CopyVolumeStream>, Status> {
        let caller = require_node(&request)?.node_id;
        self.0.send_volume(caller, request.into_inner()).await.map(Response::new)
    }

    async fn copy_snapshot(
        &self,
        request: Request<Streaming<SnapshotRequest>>,
    ) -> Result<Response<Self::CopySnapshotStream>, Status> {
        let caller = require_node(&request)?.node_id;
        self.0.send_snapshot(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn hash_snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<SnapshotHash>, Status> {
        let caller = require_node(&request)?.node_id;
        let hash = self.0.standbys().hash_snapshot(&caller, request.get_ref()).await?;
        Ok(Response::new(SnapshotHash { hash: hash.into() }))
    }

    async fn renew_lease(&self, request: Request<LeaseRequest>) -> Result<Response<LeaseGrant>, Status> {
        let caller = require_node(&request)?.node_id;
        self.0.standbys().grant_lease(&caller, request.get_ref()).map(|()| Response::new(LeaseGrant {}))
    }
}
