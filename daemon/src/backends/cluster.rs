//! Swarm membership and the cluster's objects, for the API.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use skep_domain::defaults;
use skep_image::Digest;
use skep_model::volume::{BackupRequest, BackupRun};
use skep_proto::id::{NetworkId, OwnedNodeId};
use skep_proto::v1::control_server::Control as _;
use skep_proto::v1::{BackupPlanRequest, FindPortOwnersRequest, ImageNameChange, NamedImage, NetworkAssignment};
use skep_registry::Distribution;
use tokio_stream::wrappers::WatchStream;

use crate::member::in_process;
use crate::node::Node;
use skep_api::ApiError;
use skep_api::backends::{
    BoxStream, Cluster, Control, EngineNode, Import, Init, Join, NodeConnection, OtherNodes, Refused, RepositoryUse,
    Restore, Restored, SwarmTopology, TaskContainer,
};

/// Provides the swarm membership to the API.
pub(crate) struct ClusterBackend(pub(crate) Arc<Node>);

impl Cluster for ClusterBackend {
    fn control(&self) -> Option<Arc<Control>> {
        self.0.manager().map(|manager| manager.shared_control() as Arc<Control>)
    }

    fn until_manager(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.until_manager())
    }

    fn changes(&self) -> BoxStream<()> {
        match self.0.manager() {
            Some(manager) => Box::pin(WatchStream::from_changes(manager.store().changed())),
            None => Box::pin(futures::stream::empty()),
        }
    }

    fn mark(&self, extensions: &mut tonic::Extensions) {
        extensions.insert(skep_manager::control::InProcess);
    }

    fn init(&self, request: Init) -> BoxFuture<'_, Result<OwnedNodeId, ApiError>> {
        Box::pin(self.0.run_to_completion(Arc::clone(&self.0).init(request)))
    }

    fn import(&self, request: Import) -> BoxFuture<'_, Result<Vec<Refused>, ApiError>> {
        Box::pin(self.0.run_to_completion(Arc::clone(&self.0).import(request)))
    }

    fn restore(&self, request: Restore) -> BoxFuture<'_, Result<Restored, ApiError>> {
        Box::pin(self.0.run_to_completion(Arc::clone(&self.0).restore(request)))
    }

    fn follow_successor(&self) -> Result<(), ApiError> {
        self.0.member().ok_or_else(|| ApiError::unavailable("this node is not part of a swarm"))?.follow_successor()
    }

    fn join(&self, request: Join) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(self.0.run_to_completion(Arc::clone(&self.0).join(request)))
    }

    fn leave(&self, force: bool) -> BoxFuture<'_, Result<Option<String>, ApiError>> {
        let node = Arc::clone(&self.0);
        Box::pin(self.0.run_to_completion(async move { node.leave(force).await }))
    }

    fn survey_nodes(&self, request: FindPortOwnersRequest) -> BoxFuture<'_, Vec<skep_api::backends::NodeSurvey>> {
        Box::pin(async { super::ports::survey(&self.0, request).await.unwrap_or_default() })
    }

    fn network(&self, id: &NetworkId) -> NetworkAssignment {
        self.0.swarm_network(id)
    }

    fn assigned_networks(&self) -> Vec<NetworkAssignment> {
        self.0.member().map(|member| member.worker().assignments().networks().cloned().collect()).unwrap_or_default()
    }

    fn unlock(&self, unlock_key: String) -> BoxFuture<'_, Result<(), ApiError>> {
        let node = Arc::clone(&self.0);
        Box::pin(self.0.run_to_completion(async move { node.unlock(&unlock_key).await }))
    }
}

impl OtherNodes for ClusterBackend {
    fn are_known(&self) -> bool {
        self.0.manager().is_some_and(|manager| manager.store().view().state.node_count() > 0)
    }

    fn nodes(&self) -> Vec<EngineNode> {
        super::engines::nodes(&self.0)
    }

    fn topology(&self) -> Option<SwarmTopology> {
        let state = self.0.manager()?.store().view().state;
        // The tunnel has the port after that of VXLAN.
        let port = defaults::data_path_port(&state) + u32::from(defaults::is_encrypted(&state));
        Some(SwarmTopology { nodes: state.nodes().filter(|node| !node.expected).cloned().collect(), port })
    }

    fn node(&self, name: &str) -> Result<EngineNode, ApiError> {
        super::engines::named_node(&self.0, name)
    }

    fn task_containers(&self, prefix: &str) -> Vec<TaskContainer> {
        super::engines::task_containers(&self.0, prefix)
    }

    fn task_container(&self, reference: &str) -> Option<TaskContainer> {
        super::engines::task_container(&self.0, reference)
    }

    fn task_for_exec(&self, service_name: &str) -> Option<Result<String, ApiError>> {
        super::engines::task_for_exec(&self.0, service_name)
    }

    fn connect<'a>(&'a self, node: &'a EngineNode) -> BoxFuture<'a, Result<NodeConnection, ApiError>> {
        Box::pin(super::engines::connect(&self.0, node))
    }

    fn find_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Option<Distribution>> {
        Box::pin(super::swarm_images::find(&self.0, name))
    }

    fn fetch_image<'a>(&'a self, name: &'a str, digest: &'a Digest) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(super::swarm_images::fetch(&self.0, name, digest))
    }

    fn named_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<NamedImage>, ApiError>> {
        Box::pin(super::swarm_images::named(&self.0, name))
    }

    fn absent_holder(&self, image: &NamedImage) -> Option<String> {
        skep_plan::images::absent_holder(&self.0.manager()?.store().view().state, image)
    }

    fn change_image_names(&self, changes: Vec<ImageNameChange>) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(super::swarm_images::change_names(&self.0, changes))
    }

    fn note_backup_plan(&self, plan: BackupPlanRequest) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            if let Some(manager) = self.0.manager() {
                manager.control().note_backup_plan(in_process(plan)).await?;
            }
            Ok(())
        })
    }

    fn complete_backup_request<'a>(
        &'a self,
        volume: &'a str,
        node: Option<&'a EngineNode>,
        purpose: RepositoryUse,
        request: &'a mut BackupRequest,
    ) -> BoxFuture<'a, Result<Option<OwnedNodeId>, ApiError>> {
        Box::pin(crate::backup::requests::complete(&self.0, volume, node, purpose, request))
    }

    fn note_swarm_backup(
        &self,
        volume: String,
        started_ns: i64,
        run: BackupRun,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(crate::backup::requests::note_backup(&self.0, volume, started_ns, run))
    }

    fn used_images(&self, references: Vec<String>) -> BoxFuture<'_, Result<BTreeSet<String>, ApiError>> {
        Box::pin(super::swarm_images::used(&self.0, references))
    }
}
