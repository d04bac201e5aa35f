//! The requests by which a deployment makes a node get the images of a service that takes over data, before the service
//! exists. The node finds a request in its assignments, and answers in its facts.
//!
//! A node with wire version 5 gets them for its held tasks too, because it does not report such a task as prepared
//! while the predecessor has its ports or volumes.

use skep_proto::formats::SUCCESSORS;
use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::v1::{HandoverPreparation, ImageAnswer, ImageRequest, Stack, Task, TaskState};
use skep_state::State;

/// The requests that a node has to answer.
pub(crate) fn of_node(state: &State, node_id: &NodeId) -> Vec<ImageRequest> {
    let all = state.deploying_stacks().flat_map(|stack| handovers(stack));
    let of_stacks = all
        .filter(|handover| handover.node_ids.iter().any(|id| id == node_id.as_str()))
        .filter_map(|it| it.request.clone());
    let is_old = state.node(node_id).is_some_and(|node| node.description().wire_version < SUCCESSORS);
    let held = state.usage(node_id).filter(|_| is_old).into_iter().flat_map(|usage| &usage.held);
    let of_tasks = held.filter_map(|id| {
        let spec = state.spec_of(&*state.task(id)?)?;
        Some(ImageRequest { id: id.to_string(), images: skep_proto::image::all(spec.container()) })
    });
    of_stacks.chain(of_tasks).collect()
}

/// Whether the node of a held task has its images.
pub(crate) fn is_prepared(state: &State, task: &Task) -> bool {
    let answer = || answer_to(state, &task.id, task.node_id()?);
    task.observed() >= TaskState::Ready || answer().is_some_and(|answer| answer.error.is_empty())
}

/// The requests of the deployment that is in progress.
pub(crate) fn handovers(stack: &Stack) -> impl Iterator<Item = &HandoverPreparation> {
    stack.deploying().into_iter().flat_map(|_| &stack.work().steps).filter_map(|step| step.preparation.as_ref())
}

/// The answer of a node to the request with this id.
pub(crate) fn answer_to(state: &State, id: &str, node_id: &NodeId) -> Option<ImageAnswer> {
    let facts = state.node_facts(NodeFactsId::new(node_id.as_str()))?;
    facts.images.iter().find(|answer| answer.request_id == id).cloned()
}
