//! The requests by which updates make nodes get images before they have a task with them, and the nodes' answers.
//!
//! An update stores the node of each next task in `Service.preparation`. That node finds a request in its assignments,
//! and answers in its facts. The scheduler then gives it the task. A deployment stores such a request in the step of a
//! service that takes over data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::v1::{
    HandoverPreparation, ImageAnswer, ImageRequest, Service, Stack, SuccessorPlace, Task, TaskState, UpdatePreparation,
    UpdateState,
};
use skep_state::State;

use crate::round::slot_key::{SlotKey, tasks_in};

/// How long a node may take to get the images: 10 GB at 50 Mbit/s. The old task serves meanwhile.
pub(crate) const IMAGE_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The preparation of the update that is in progress.
pub(crate) fn preparation(service: &Service) -> Option<&UpdatePreparation> {
    let status = service.update_status();
    let is_active = matches!(status.state(), UpdateState::Updating | UpdateState::RollbackStarted) && !service.removing;
    let is_current = |preparation: &&UpdatePreparation| {
        is_active && (preparation.spec_version, preparation.update_ns) == (service.spec_version, status.started_ns)
    };
    service.preparation.as_ref().filter(is_current)
}

/// The requests that a node has to answer.
pub(crate) fn of_node(state: &State, node_id: &NodeId) -> Vec<ImageRequest> {
    let request = |service: &Arc<Service>| {
        let preparation = preparation(service)?;
        preparation.places.iter().any(|place| place.node_id() == node_id).then(|| ImageRequest {
            id: request_id(service, preparation),
            images: skep_proto::image::all(service.spec().task().container()),
        })
    };
    let of_stacks = state
        .deploying_stacks()
        .flat_map(|stack| handovers(stack))
        .filter(|handover| handover.node_id == node_id.as_str());
    state
        .preparing_services()
        .filter_map(request)
        .chain(of_stacks.filter_map(|handover| handover.request.clone()))
        .collect()
}

/// The requests of the deployment that is in progress.
pub(crate) fn handovers(stack: &Stack) -> impl Iterator<Item = &HandoverPreparation> {
    stack.deploying().into_iter().flat_map(|_| &stack.work().steps).filter_map(|step| step.preparation.as_ref())
}

/// The answer of a node to the request of a service's update. An answer to an earlier update does not count.
pub(crate) fn answer(state: &State, service: &Service, node_id: &NodeId) -> Option<ImageAnswer> {
    answer_to(state, &request_id(service, preparation(service)?), node_id)
}

/// The answer of a node to the request with this id.
pub(crate) fn answer_to(state: &State, id: &str, node_id: &NodeId) -> Option<ImageAnswer> {
    let facts = state.node_facts(NodeFactsId::new(node_id.as_str()))?;
    facts.images.iter().find(|answer| answer.request_id == id).cloned()
}

fn request_id(service: &Service, preparation: &UpdatePreparation) -> String {
    format!("{}/{}/{}", service.id, preparation.spec_version, preparation.update_ns)
}

/// The nodes whose requests may differ between two versions of a service.
pub(crate) fn affected<'a>(old: Option<&'a Service>, new: Option<&'a Service>) -> impl Iterator<Item = &'a NodeId> {
    let (before, after) = (old.and_then(preparation), new.and_then(preparation));
    let changed = [before, after].into_iter().flatten().filter(move |_| before != after);
    changed.flat_map(|preparation| &preparation.places).map(SuccessorPlace::node_id)
}

/// The tasks that still serve although it is their turn in an update, because the node of their successor is getting
/// the images.
pub(crate) fn waiting_tasks(state: &State, service: &Service) -> impl Iterator<Item = Arc<Task>> {
    let places = preparation(service).into_iter().flat_map(|preparation| &preparation.places);
    let unanswered = places.filter(move |place| answer(state, service, place.node_id()).is_none());
    unanswered.filter_map(move |place| predecessor(state, service, place)).filter(|task| task.in_service())
}

/// The nodes that were chosen for tasks that have none yet, by slot. They also count after the update has paused.
pub(crate) fn chosen_nodes<'a>(state: &State, service: &'a Service) -> BTreeMap<u64, &'a NodeId> {
    let current = service.preparation.iter().filter(|preparation| preparation.spec_version == service.spec_version);
    let places = current.flat_map(|preparation| &preparation.places);
    places.filter_map(|place| Some((predecessor(state, service, place)?.slot, place.node_id()))).collect()
}

/// The task for whose successor a node was chosen. `None`: the successor has a node by now.
pub(crate) fn predecessor(state: &State, service: &Service, place: &SuccessorPlace) -> Option<Arc<Task>> {
    let old = state.task(place.task_id())?;
    let is_newer = |task: &Task| (task.meta().created_ns, &task.id) > (old.meta().created_ns, &old.id);
    let slot = tasks_in(state, service, &SlotKey::of(&old).into());
    let is_open = !slot.iter().any(|task| is_newer(task) && task.observed() >= TaskState::Assigned);
    is_open.then_some(old)
}
