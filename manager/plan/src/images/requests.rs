//! The requests by which a deployment makes a node get the images of a service that takes over data, before the service
//! exists. The node finds a request in its assignments, and answers in its facts.

use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::v1::{HandoverPreparation, ImageAnswer, ImageRequest, Stack};
use skep_state::State;

/// The requests that a node has to answer.
pub(crate) fn of_node(state: &State, node_id: &NodeId) -> Vec<ImageRequest> {
    let all = state.deploying_stacks().flat_map(|stack| handovers(stack));
    all.filter(|handover| handover.node_ids.iter().any(|id| id == node_id.as_str()))
        .filter_map(|handover| handover.request.clone())
        .collect()
}

/// The requests of the deployment that is in progress.
pub(crate) fn handovers(stack: &Stack) -> impl Iterator<Item = &HandoverPreparation> {
    stack.deploying().into_iter().flat_map(|_| &stack.work().steps).filter_map(|step| step.preparation.as_ref())
}

/// The answer of a node to the request with this id.
pub fn answer_to(state: &State, id: &str, node_id: &NodeId) -> Option<ImageAnswer> {
    let facts = state.node_facts(NodeFactsId::new(node_id.as_str()))?;
    facts.images.iter().find(|answer| answer.request_id == id).cloned()
}
