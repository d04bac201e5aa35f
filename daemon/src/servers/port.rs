//! Answers a manager's question which container or process uses a port on this node, and which paths it lacks.

use skep_proto::v1::ports_server::Ports;
use skep_proto::v1::{FindPortOwnersRequest, FindPortOwnersResponse};
use skep_worker::Worker;
use tonic::{Request, Response, Status};

use crate::servers::manager_check::ManagerCheck;

/// The most ports in one request: as many as a service can publish. Also the limit for paths.
const MAX_PORTS: usize = 1000;

pub(crate) struct PortServer(pub(crate) Worker, pub(crate) ManagerCheck);

#[tonic::async_trait]
impl Ports for PortServer {
    async fn find_port_owners(
        &self,
        request: Request<FindPortOwnersRequest>,
    ) -> Result<Response<FindPortOwnersResponse>, Status> {
        self.1.require(&request).await?;
        let request = request.into_inner();
        if request.ports.len().max(request.paths.len()) > MAX_PORTS {
            return Err(Status::invalid_argument(format!("a request can contain at most {MAX_PORTS} ports or paths")));
        }
        Ok(Response::new(self.0.port_owners(request).await))
    }
}
