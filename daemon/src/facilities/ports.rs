//! Asks all nodes about the ports that a service wants to publish: who uses them, and who has their addresses.

use skep_api::facilities::PortSurvey;
use skep_plan::untrusted;
use skep_proto::id::NodeId;
use skep_proto::v1::{ImageHolder, NodeState, PortConfig};

use crate::node::Node;

/// What this node and the others that answer say about the ports. `None`: this node is no manager.
pub(crate) async fn survey(node: &Node, ports: Vec<PortConfig>) -> Option<PortSurvey> {
    let (member, manager) = (node.member()?, node.manager()?);
    let (worker, state, own) = (member.worker(), manager.store().view().state, member.node_id());
    let here = untrusted::port_facts(worker.port_owners(ports.clone()).await, &ports);
    let others = state.nodes().filter(|other| own != other.id() && other.status().state() == NodeState::Ready);
    let asked = others
        .map(|other| ImageHolder { node_id: other.id.clone(), address: other.description().data_path_address.clone() });
    let answers = worker.port_owners_on(asked.collect(), &ports, untrusted::port_facts).await;
    let name = |id: &NodeId| state.node(id).map_or_else(|| id.to_string(), |node| node.description().hostname.clone());
    let places = answers.iter().map(|(id, facts)| (format!("node {}", name(id)), facts));
    let owner = std::iter::once(("this node".to_owned(), &here)).chain(places).find_map(|(place, facts)| {
        facts.owner.as_ref().map(|found| (found.port, format!("{} on {place}", found.owner)))
    });
    let is_missing = |address: &&_| answers.iter().all(|(_, facts)| facts.missing_addresses.contains(*address));
    Some(PortSurvey { owner, missing_address: here.missing_addresses.iter().find(is_missing).copied() })
}
