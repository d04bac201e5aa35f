//! Keeps an old task running until the node of its successor has the images.
//!
//! That node is found with a dry run of the scheduler, and stored in `Service.preparation`. The node then gets a
//! request for the images, and later the successor. If it can't get them, the update fails while the old task still
//! serves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_common::phrases::DUE_TO_MISSING_IMAGE;
use skep_proto::id::{NodeId, OwnedNodeId, OwnedTaskId, TaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Availability, NodeState, Service, SuccessorPlace, Task, TaskChange, TaskState, UpdateOrder, UpdatePreparation,
};
use skep_state::State;

use crate::allocate::{self, Pools, host_ports};
use crate::images::requests::IMAGE_TIMEOUT;
use crate::images::{self, requests};
use crate::nodes::node_state;
use crate::orchestrate::slots::{Slot, create_task};
use crate::round::draft::Draft;
use crate::round::slot_key::SlotKey;
use crate::schedule;

/// Why nodes do not get the images of an update. The texts continue "update paused".
#[derive(Debug, Default)]
pub(super) struct ImageFailures {
    /// The images are not available, so other nodes would fail as well.
    pub(super) of_image: Option<String>,
    /// A node has a full disk or does not answer. The update fails after all other slots.
    pub(super) of_node: Option<String>,
}

/// Removes the slots from `outdated` whose successors can't get their images, and returns why.
pub(super) fn take_failures(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Service,
    list: &[&mut Slot<'_>],
    outdated: &mut Vec<usize>,
) -> ImageFailures {
    let (places, mut failures) = (stored_places(service), ImageFailures::default());
    let mut readiness = NodeImages::new(view, service);
    outdated.retain(|at| {
        let place = list[*at].newest.and_then(|task| places.get(task.id()));
        let Some((place, node)) = place.and_then(|place| Some((place, view.node(place.node_id())?))) else { return true };
        let name = node.name();
        match requests::answer(view, service, node.id()) {
            _ if readiness.has_images(node.id()) => return true,
            Some(answer) => {
                let cause = if answer.disk_full { &mut failures.of_node } else { &mut failures.of_image };
                cause.get_or_insert_with(|| format!("{DUE_TO_MISSING_IMAGE} {name}: {}", answer.error));
            }
            None if draft.now < deadline(place) => {
                draft.wake_at(deadline(place));
                return true;
            }
            None => {
                let minutes = IMAGE_TIMEOUT.as_secs() / 60;
                failures.of_node.get_or_insert_with(|| {
                    format!("{DUE_TO_MISSING_IMAGE} {name}: it did not arrive within {minutes} minutes; see the log of that node")
                });
            }
        }
        false
    });
    failures
}

/// Chooses nodes for the successors in these slots, and returns the slots whose task may be replaced now. `started`:
/// when the update started, or now if it starts in this round.
pub(super) fn prepare(
    draft: &mut Draft<'_>,
    service: &Service,
    list: &[&mut Slot<'_>],
    chosen: &[(usize, UpdateOrder)],
    started: UnixTime,
) -> Vec<(usize, UpdateOrder)> {
    let view = draft.state.clone();
    if chosen.is_empty() {
        return Vec::new();
    }
    let mut places = stored_places(service);
    let is_settled = |place: &SuccessorPlace| {
        let node = view.node(place.node_id());
        node.is_some_and(|node| {
            node_state(&node) == NodeState::Ready && node.spec().availability() == Availability::Active
        })
    };
    let at_risk: Vec<(&Slot<'_>, UpdateOrder)> = chosen
        .iter()
        .map(|(at, order)| (&*list[*at], *order))
        .filter(|(slot, order)| may_stop(service, slot, *order))
        .collect();
    let has_place = |slot: &Slot<'_>| slot.newest.and_then(|task| places.get(task.id())).is_some_and(is_settled);
    let placed: Vec<bool> = at_risk.iter().map(|(slot, _)| has_place(slot)).collect();
    // Slots that have a node take part in the dry run, so that the others do not count on its room.
    let predicted = if placed.contains(&false) { dry_run(draft, service, &at_risk) } else { Vec::new() };
    let mut readiness = NodeImages::new(&view, service);
    let mut is_changed = false;
    for (((slot, order), predicted), _) in at_risk.iter().zip(predicted).zip(placed).filter(|(_, has_place)| !has_place)
    {
        let Some(task) = slot.newest else { continue };
        let node = match predicted {
            // The successor starts beside the old task.
            Some(_) if *order == UpdateOrder::StartFirst => None,
            // Without another node, it gets the room that the old task leaves.
            predicted => predicted.or_else(|| own_node(&view, slot)),
        };
        // The successor in a global service needs no help to find its node.
        let node = node.filter(|node| task.slot != 0 || !readiness.has_images(node));
        if node.as_deref() == places.get(task.id()).map(SuccessorPlace::node_id) {
            continue;
        }
        is_changed = true;
        places.remove(task.id());
        if let Some(node) = node {
            let place =
                SuccessorPlace { task_id: task.id.clone(), node_id: node.to_string(), chosen_ns: draft.now.as_ns() };
            places.insert(task.id().to_owned(), place);
        }
    }
    let mut ready = Vec::new();
    for (at, order) in chosen {
        let slot = &*list[*at];
        match slot.newest.and_then(|task| places.get(task.id())).filter(|_| may_stop(service, slot, *order)) {
            Some(place) if !readiness.has_images(place.node_id()) => draft.wake_at(deadline(place)),
            _ => ready.push((*at, *order)),
        }
    }
    if is_changed && let Some(current) = view.service(service.id()) {
        let places =
            places.into_values().filter(|place| requests::predecessor(&view, service, place).is_some()).collect();
        let preparation = UpdatePreparation { spec_version: service.spec_version, update_ns: started.as_ns(), places };
        draft.put_service(Service { preparation: Some(preparation), ..current.as_ref().clone() });
    }
    ready
}

/// The nodes that the update in progress has chosen, by the id of the task that is replaced.
fn stored_places(service: &Service) -> BTreeMap<OwnedTaskId, SuccessorPlace> {
    let places = requests::preparation(service).into_iter().flat_map(|preparation| &preparation.places);
    places.map(|place| (place.task_id().to_owned(), place.clone())).collect()
}

fn deadline(place: &SuccessorPlace) -> UnixTime {
    UnixTime::from_ns(place.chosen_ns) + IMAGE_TIMEOUT
}

/// Whether a task that runs may be stopped before its successor runs. With the order start-first, the scheduler does
/// that if the task has a port or the last replica that its node allows.
fn may_stop(service: &Service, slot: &Slot<'_>, order: UpdateOrder) -> bool {
    let may_be_in_the_way =
        host_ports::in_spec(service).next().is_some() || service.spec().task().placement().max_replicas != 0;
    slot.live.iter().any(|task| task.observed() == TaskState::Running)
        && (order == UpdateOrder::StopFirst || may_be_in_the_way)
}

/// The node on which the task of a slot runs, if it can answer a request.
fn own_node(view: &State, slot: &Slot<'_>) -> Option<OwnedNodeId> {
    let task = slot.live.iter().rfind(|task| task.observed() == TaskState::Running)?;
    view.node_of(task).filter(|node| node_state(node) != NodeState::Down).map(|node| node.id().to_owned())
}

/// The node that the scheduler would choose for the successor in each slot.
fn dry_run(draft: &mut Draft<'_>, service: &Service, slots: &[(&Slot<'_>, UpdateOrder)]) -> Vec<Option<OwnedNodeId>> {
    if slots.iter().all(|(slot, _)| matches!(slot.key, SlotKey::Node(_))) {
        return vec![None; slots.len()];
    }
    let mut scratch = Draft::new(&draft.state, draft.now);
    let successor = |at: usize| format!("successor{at:010}");
    for (at, (slot, order)) in slots.iter().enumerate() {
        for task in slot.live.iter().chain(&slot.stopping).filter(|_| *order == UpdateOrder::StopFirst) {
            let status = Some(scratch.status(TaskState::Shutdown, ""));
            scratch.change_task(TaskChange { id: task.id.clone(), status, drain: true, ..TaskChange::default() });
        }
        create_task(&mut scratch, service, &mut Slot::empty(slot.key), None, &mut || successor(at).into());
    }
    let mut pools = Pools::default();
    allocate::tasks(&mut scratch, &mut pools);
    schedule::run_for_update(&mut scratch, service.id(), &mut draft.dry_run_candidates, &mut pools);
    (0..slots.len()).map(|at| scratch.node_of(TaskId::new(&successor(at)))).collect()
}

/// Knows which nodes have the images of a service's specification.
struct NodeImages<'a> {
    view: &'a State,
    service: &'a Service,
    known: BTreeMap<OwnedNodeId, bool>,
}

impl<'a> NodeImages<'a> {
    fn new(view: &'a State, service: &'a Service) -> Self {
        Self { view, service, known: BTreeMap::new() }
    }

    /// Whether the node says so, or runs tasks with the images.
    fn has_images(&mut self, node_id: &NodeId) -> bool {
        let (view, service) = (self.view, self.service);
        *self.known.entry(node_id.to_owned()).or_insert_with(|| {
            requests::answer(view, service, node_id).is_some_and(|answer| answer.error.is_empty())
                || runs_images(view, service, node_id)
        })
    }
}

/// Whether containers on the node use the images of a service. Nothing can remove these images.
fn runs_images(view: &State, service: &Service, node_id: &NodeId) -> bool {
    let mut missing: BTreeSet<String> = images::references(service.spec().task().container()).collect();
    let is_running = |task: &&Arc<Task>| task.observed() == TaskState::Running;
    view.tasks_of_node(node_id).filter(is_running).filter_map(|task| view.spec_of(task)).any(|spec| {
        for reference in images::references(spec.container()) {
            missing.remove(&reference);
        }
        missing.is_empty()
    })
}
