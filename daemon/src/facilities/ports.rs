//! Finds the program or container that uses a port which a service wants to publish on every node.

use skep_plan::untrusted::{self, Checked};
use skep_proto::v1::{ImageHolder, NodeState, PortConfig};

use crate::node::Node;

/// The first owner that is found, with its port: on this node, or on another one that answers.
pub(crate) async fn owner(node: &Node, ports: Vec<PortConfig>) -> Option<(u32, String)> {
    let (member, manager) = (node.member()?, node.manager()?);
    let worker = member.worker();
    if let Some(found) = worker.port_owners(ports.clone()).await.into_iter().next() {
        return Some((found.port, format!("{} on this node", found.owner)));
    }
    let state = manager.store().view().state;
    let own = member.node_id();
    let others = state.nodes().filter(|other| {
        other.id != own && other.status.as_ref().is_some_and(|status| status.state() == NodeState::Ready)
    });
    let others = others.filter_map(|other| {
        let address = other.description.as_ref()?.data_path_address.clone();
        Some(ImageHolder { node_id: other.id.clone(), address })
    });
    let pick = |answer, asked: &[PortConfig]| untrusted::port_owner(answer, asked).map(Checked::into_inner);
    let (node_id, found) = worker.port_owner_on(others.collect(), &ports, pick).await?;
    let name = state.node(&node_id).and_then(|node| Some(node.description.as_ref()?.hostname.clone()));
    Some((found.port, format!("{} on node {}", found.owner, name.unwrap_or(node_id))))
}
