//! Tells the worker from which address the packets of another node arrive, and tells that node about tasks.

use skep_manager::peer::{Address, require_node};
use skep_proto::v1::introductions_server::Introductions;
use skep_proto::v1::{ConfirmTasksRequest, ConfirmTasksResponse, IntroduceRequest, IntroduceResponse};
use skep_worker::Worker;
use tonic::{Request, Response, Status};

pub(crate) struct IntroductionServer(pub(crate) Worker);

#[tonic::async_trait]
impl Introductions for IntroductionServer {
    async fn introduce(&self, request: Request<IntroduceRequest>) -> Result<Response<IntroduceResponse>, Status> {
        let caller = require_node(&request)?;
        let address = request
            .extensions()
            .get::<Address>()
            .ok_or_else(|| Status::internal("the source address of the request is unknown"))?;
        let source = address.0.ip().to_canonical();
        self.0.set_peer_source(&caller.node_id, source);
        Ok(Response::new(IntroduceResponse { source_address: source.to_string() }))
    }

    async fn confirm_tasks(
        &self,
        request: Request<ConfirmTasksRequest>,
    ) -> Result<Response<ConfirmTasksResponse>, Status> {
        let tasks = self.0.confirm_tasks(&require_node(&request)?.node_id)?;
        Ok(Response::new(ConfirmTasksResponse { tasks }))
    }
}
