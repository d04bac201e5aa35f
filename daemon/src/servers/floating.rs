//! Passes requests for the lease of the floating IP to the worker.

use skep_manager::peer::require_node;
use skep_proto::v1::floating_leases_server::{FloatingLeases, FloatingLeasesServer};
use skep_proto::v1::{FloatingVoteRequest, FloatingVoteResponse};
use skep_worker::Worker;
use tonic::{Request, Response, Status};

/// Size limit of a request in bytes. It has three numbers.
const MAX_REQUEST: usize = 256;

pub(crate) struct VoteServer(Worker);

pub(crate) fn service(worker: Worker) -> FloatingLeasesServer<VoteServer> {
    FloatingLeasesServer::new(VoteServer(worker)).max_decoding_message_size(MAX_REQUEST)
}

#[tonic::async_trait]
impl FloatingLeases for VoteServer {
    async fn vote(&self, request: Request<FloatingVoteRequest>) -> Result<Response<FloatingVoteResponse>, Status> {
        let granted = self.0.vote(&require_node(&request)?.node_id, *request.get_ref())?;
        Ok(Response::new(FloatingVoteResponse { granted }))
    }
}
