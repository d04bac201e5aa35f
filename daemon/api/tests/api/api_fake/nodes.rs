//! The cluster object and its nodes.

use skep_proto::v1;
use tonic::Status;

use super::{Fake, find, fresh};

impl Fake {
    pub(super) fn get_cluster(&self, _: v1::GetClusterRequest) -> Result<v1::Cluster, Status> {
        Ok(self.state().cluster.clone())
    }

    pub(super) fn update_cluster(&self, request: v1::UpdateClusterRequest) -> Result<v1::Cluster, Status> {
        let mut state = self.state();
        fresh(request.version, state.cluster.meta.as_ref())?;
        let old = state.cluster.meta;
        state.cluster.meta = state.meta(old.as_ref());
        state.cluster.spec = request.spec;
        let token = || format!("SWMTKN-1-{}-{}", skep_proto::id::new(), skep_proto::id::new());
        let tokens = state.cluster.join_tokens.get_or_insert_default();
        if request.rotate_worker_token {
            tokens.worker = token();
        }
        if request.rotate_manager_token {
            tokens.manager = token();
        }
        Ok(state.cluster.clone())
    }

    /// Nothing fails in this swarm.
    pub(super) fn get_health(&self, _: v1::HealthRequest) -> Result<v1::HealthReport, Status> {
        Ok(v1::HealthReport { current: true, ..v1::HealthReport::default() })
    }

    pub(super) fn list_routes(&self, _: v1::Empty) -> Result<v1::ListRoutesResponse, Status> {
        Ok(v1::ListRoutesResponse::default())
    }

    pub(super) fn get_routing(&self, _: v1::Empty) -> Result<v1::RoutingView, Status> {
        Ok(v1::RoutingView::default())
    }

    pub(super) fn update_routing(&self, _: v1::UpdateRoutingRequest) -> Result<v1::Empty, Status> {
        Ok(v1::Empty::default())
    }

    pub(super) fn renew_host_certificate(&self, _: v1::GetRequest) -> Result<v1::Empty, Status> {
        Ok(v1::Empty::default())
    }

    pub(super) fn get_service_failures(&self, request: v1::GetRequest) -> Result<v1::ServiceFailures, Status> {
        self.get_service(request).map(|_| v1::ServiceFailures::default())
    }

    pub(super) fn list_nodes(&self, _: v1::ListNodesRequest) -> Result<v1::ListNodesResponse, Status> {
        Ok(v1::ListNodesResponse { nodes: self.state().nodes.values().cloned().collect() })
    }

    pub(super) fn get_node(&self, request: v1::GetRequest) -> Result<v1::Node, Status> {
        let state = self.state();
        let id = find("node", &state.nodes, &request.reference, hostname)?;
        Ok(state.nodes[&id].clone())
    }

    pub(super) fn update_node(&self, request: v1::UpdateNodeRequest) -> Result<v1::Node, Status> {
        let mut state = self.state();
        let id = find("node", &state.nodes, &request.reference, hostname)?;
        let mut node = state.nodes[&id].clone();
        fresh(request.version, node.meta.as_ref())?;
        node.meta = state.meta(node.meta.as_ref());
        node.spec = request.spec;
        state.nodes.insert(id, node.clone());
        Ok(node)
    }

    pub(super) fn move_volume(&self, request: v1::MoveVolumeRequest) -> Result<v1::VolumeMoveView, Status> {
        self.get_volume_move(v1::GetRequest { reference: request.volume })
    }

    pub(super) fn cancel_volume_move(&self, request: v1::GetRequest) -> Result<v1::VolumeMoveView, Status> {
        self.get_volume_move(request)
    }

    pub(super) fn get_volume_move(&self, request: v1::GetRequest) -> Result<v1::VolumeMoveView, Status> {
        Err(Status::not_found(format!("volume {} not found", request.reference)))
    }

    /// The only node has no volumes.
    pub(super) fn forecast_drain(&self, request: v1::DrainRequest) -> Result<v1::DrainForecast, Status> {
        self.get_node(v1::GetRequest { reference: request.node }).map(|_| v1::DrainForecast::default())
    }

    pub(super) fn move_volumes_of_node(&self, request: v1::DrainRequest) -> Result<v1::DrainForecast, Status> {
        self.forecast_drain(request)
    }

    pub(super) fn remove_node(&self, request: v1::RemoveNodeRequest) -> Result<v1::Empty, Status> {
        let state = self.state();
        let id = find("node", &state.nodes, &request.reference, hostname)?;
        Err(Status::failed_precondition(format!("node {id} is not down and can't be removed")))
    }
}

fn hostname(node: &v1::Node) -> String {
    node.description.clone().unwrap_or_default().hostname
}
