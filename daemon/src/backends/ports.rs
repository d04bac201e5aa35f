//! Asks all nodes about the ports and paths that a service needs: who uses the ports, and what each node lacks.

use skep_admission::untrusted::{self, Checked, PortFacts};
use skep_api::backends::NodeSurvey;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{FindPortOwnersRequest, ImageHolder, NodeState};

use crate::node::Node;

/// What this node and the others that answer say, this node first. `None`: this node is no manager.
pub(crate) async fn survey(node: &Node, request: FindPortOwnersRequest) -> Option<Vec<NodeSurvey>> {
    let (member, manager) = (node.member()?, node.manager()?);
    let (worker, state, own) = (member.worker(), manager.store().view().state, member.node_id());
    let here = untrusted::port_facts(worker.port_owners(request.clone()).await, &request);
    let others = state.nodes().filter(|other| own != other.id() && other.status().state() == NodeState::Ready);
    let asked = others
        .map(|other| ImageHolder { node_id: other.id.clone(), address: other.description().data_path_address.clone() });
    let answers = worker.port_owners_on(asked.collect(), &request, untrusted::port_facts).await;
    let named = |(node_id, facts): (OwnedNodeId, Checked<PortFacts>)| {
        let name = state.node(&node_id).map_or_else(|| node_id.to_string(), |node| node.description().hostname.clone());
        let place = if node_id == own { "this node".to_owned() } else { format!("node {name}") };
        NodeSurvey { node_id, place, facts: PortFacts::clone(&facts) }
    };
    Some(std::iter::once((own.to_owned(), here)).chain(answers).map(named).collect())
}
