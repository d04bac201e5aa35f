//! Networks. Services and tasks show them; `/networks` needs a container engine, so cluster tests cover it.

use skep_proto::v1;
use tonic::Status;

use super::Fake;

impl Fake {
    pub(super) fn list_networks(&self, _: v1::ListNetworksRequest) -> Result<v1::ListNetworksResponse, Status> {
        Ok(v1::ListNetworksResponse { networks: self.state().networks.values().cloned().collect() })
    }

    pub(super) fn create_network(&self, _: v1::CreateNetworkRequest) -> Result<v1::Network, Status> {
        Err(Status::unimplemented("create_network"))
    }

    pub(super) fn get_network(&self, _: v1::GetRequest) -> Result<v1::Network, Status> {
        Err(Status::unimplemented("get_network"))
    }

    pub(super) fn remove_network(&self, _: v1::GetRequest) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("remove_network"))
    }
}
