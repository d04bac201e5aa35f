//! The certificate authority's access to the replicated list of nodes. Works on any manager: writes are sent to the
//! leader.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_admission::membership::address_refusal;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{
    Action, Availability, Cluster, Node, NodeChange, NodeDescription, NodeSpec, NodeState, NodeStatus, Role,
};
use tonic::Status;

use crate::ca::{NewNode, NodeRegistry, Reason};
use crate::control::{Control, raft_error};

/// Deadline for a read, including an election.
const DEADLINE: Duration = Duration::from_secs(10);

/// The nodes in the replicated state.
pub(crate) struct ReplicatedRegistry(pub(crate) Control);

#[async_trait::async_trait]
impl NodeRegistry for ReplicatedRegistry {
    async fn cluster(&self) -> Result<Arc<Cluster>, Status> {
        self.0.raft.read_barrier(DEADLINE).await.map_err(raft_error)?;
        let cluster = self.0.store.view().state.cluster();
        cluster.ok_or_else(|| Status::failed_precondition("the cluster is not initialised yet"))
    }

    fn known_cluster(&self) -> Option<Arc<Cluster>> {
        self.0.store.view().state.cluster()
    }

    async fn node(&self, id: &NodeId) -> Result<Option<Arc<Node>>, Status> {
        self.0.raft.read_barrier(DEADLINE).await.map_err(raft_error)?;
        Ok(self.0.store.view().state.node(id))
    }

    fn times(&self) -> Vec<SystemTime> {
        self.0.clocks.candidates()
    }

    fn expected_id(&self, hostname: &str) -> Option<OwnedNodeId> {
        let state = self.0.store.view().state;
        let mut found =
            state.nodes_named(hostname).filter(|node| node.expected && node.description().hostname == hostname);
        // Several machines may have the same name: then it is not known which one joins.
        match (found.next(), found.next()) {
            (Some(node), None) => Some(node.id().to_owned()),
            _ => None,
        }
    }

    async fn register(&self, new: NewNode) -> Result<(), Status> {
        let state = self.0.store.view().state;
        let joining = skep_admission::validate::joining(&state, &new.networks);
        joining.map_err(|error| Reason::Network.status(error.to_string()))?;
        let source = new.address.map(|address| address.ip());
        if let Some(refusal) = new.data_path.and_then(|address| address_refusal(&state, address, source)) {
            return Err(Reason::Network.status(refusal));
        }
        let expected = state.node(&new.id).filter(|node| node.expected);
        let spec = expected.as_ref().map(|node| node.spec()).cloned().unwrap_or_default();
        let availability =
            if new.availability == Availability::Active { spec.availability() } else { new.availability };
        let node = Node {
            id: new.id.to_string(),
            meta: expected.as_ref().and_then(|node| node.meta),
            spec: Some(NodeSpec {
                annotations: Some(spec.annotations.unwrap_or_default()),
                role: new.role.into(),
                availability: availability.into(),
                ..spec
            }),
            status: Some(NodeStatus {
                state: NodeState::Unknown.into(),
                message: "the node has a certificate and is not connected yet".to_owned(),
                address: new.address.map(|address| address.ip().to_string()).unwrap_or_default(),
                ..NodeStatus::default()
            }),
            description: Some(NodeDescription { hostname: new.hostname, ..NodeDescription::default() }),
            certificate_role: new.role.into(),
            ..Node::default()
        };
        self.0.propose_to_leader(vec![Action::put(node)]).await
    }

    async fn set_certificate_role(&self, node_id: &NodeId, role: Role) -> Result<(), Status> {
        let change =
            NodeChange { id: node_id.to_string(), certificate_role: Some(role.into()), ..NodeChange::default() };
        self.0.propose_to_leader(vec![Action::new(change)]).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::start_single_manager;

    #[tokio::test]
    async fn a_node_of_a_former_swarm_gets_its_id_and_labels_when_it_joins() {
        let node = |id: &str, hostname: &str| {
            let labels = [("zone".to_owned(), id.to_owned())].into();
            let annotations = Some(skep_proto::v1::Annotations { labels, ..Default::default() });
            Action::put(Node {
                id: id.into(),
                spec: Some(NodeSpec { annotations, availability: Availability::Drain.into(), ..NodeSpec::default() }),
                description: Some(NodeDescription { hostname: hostname.into(), ..NodeDescription::default() }),
                expected: true,
                ..Node::default()
            })
        };
        let (_dir, manager) = start_single_manager(vec![node("n1", "a"), node("n2", "b"), node("n3", "b")]).await;
        let registry = ReplicatedRegistry(manager.control().clone());
        // Two nodes had the name b.
        assert_eq!((registry.expected_id("a").as_deref(), registry.expected_id("b")), (Some(NodeId::new("n1")), None));
        let new = NewNode {
            id: "n1".into(),
            role: Role::Manager,
            availability: Availability::Active,
            address: None,
            hostname: "a".into(),
            networks: Vec::new(),
            data_path: None,
        };
        registry.register(new).await.unwrap();
        let node = registry.node(NodeId::new("n1")).await.unwrap().unwrap();
        let spec = node.spec();
        assert_eq!((spec.role(), spec.availability(), node.expected), (Role::Manager, Availability::Drain, false));
        assert_eq!(spec.annotations().labels["zone"], "n1");
        assert_eq!(registry.expected_id("a"), None);
        manager.shutdown().await;
    }
}
