//! Creates, releases and stops the tasks of a slot. The other modules decide when.

use skep_domain::allocate::{self, host_ports};
use skep_domain::round::draft::{Draft, PROVISIONAL, Reason};
use skep_domain::round::slot_key::SlotKey;
use skep_domain::services::slots::{Slot, SlotState};
use skep_domain::{rollout, verification};
use skep_proto::id::OwnedTaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    FailureAction, HealthState, Replacement, ReplacementCause, RestartCondition, Service, Task, TaskChange, TaskState,
};
use skep_state::State;

use super::intent::Intent;
use super::restart;
use crate::retire::deregistration;

/// Generates unique ids.
pub(crate) type Ids<'a> = dyn FnMut() -> OwnedTaskId + 'a;

/// The next task of a slot.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NewTask<'a> {
    /// `None`: the slot has lost its task, or never had one.
    pub(super) intent: Option<Intent>,
    /// The task whose specification it gets. `None`: it gets that of its service.
    pub(super) like: Option<&'a Task>,
    pub(super) not_before: Option<UnixTime>,
}

/// Creates the next task of a slot. It is only prepared if the slot has a task in service. `is_canary_phase`: see
/// `SlotBudget::is_canary_phase`.
pub(super) fn create(
    draft: &mut Draft<'_>,
    service: &Service,
    slot: &mut Slot<'_>,
    new: NewTask<'_>,
    is_canary_phase: bool,
    ids: &mut Ids<'_>,
) {
    let spec_version = new.like.map_or(service.spec_version, |task| task.spec_version);
    // The version of a specification that changed in this round is its log index, which is not known yet.
    let Some(spec) = draft.state.task_spec(service.id(), spec_version).filter(|_| spec_version != PROVISIONAL) else {
        return;
    };
    let (id, predecessor) = (ids(), slot.current.or(slot.last()));
    let (number, node_id, suffix) = match slot.key {
        SlotKey::Number(number) => (number, String::new(), number.to_string()),
        SlotKey::Node(node) => (0, node.to_string(), node.to_string()),
    };
    let attempt = if slot.current.is_some() { slot.tasks.last().copied() } else { predecessor };
    // A successor that found no room has not run. The one that takes its place continues the same attempt.
    let exchanged = attempt.filter(|last| last.is_prepared() && last.is_blocked() && last.spec_version == spec_version);
    let history = match exchanged {
        Some(exchanged) => exchanged.history.clone(),
        None => attempt.and_then(|last| restart::history(service, last, spec_version, draft.now)).map(Box::new),
    };
    let follows_completed = new.intent.is_none()
        && predecessor.is_some_and(|old| old.health() == HealthState::Completed && old.spec_version == spec_version);
    draft.create_task(Task {
        name: [service.name(), &suffix, id.as_str()].join("."),
        id: id.to_string(),
        service_id: service.id.clone(),
        spec_version,
        slot: number,
        node_id,
        status: Some(allocate::first_status(draft, service, &spec)),
        desired_state: if slot.current.is_some() { TaskState::Ready } else { TaskState::Running }.into(),
        host_ports: new
            .like
            .map_or_else(|| host_ports::allocate(&draft.state, service, &id), |model| model.host_ports.clone()),
        http_port: new.like.map_or_else(|| service.spec().task_http_port(), |task| task.http_port),
        http_listeners: new
            .like
            .map_or_else(|| service.spec().task_http_listeners(), |model| model.http_listeners.clone()),
        not_before_ns: new.not_before.map_or(0, UnixTime::as_ns),
        health: if follows_completed { HealthState::Restarting } else { HealthState::Starting }.into(),
        is_canary: is_canary_phase && new.like.is_none() && !follows_completed,
        job: service.is_job(),
        run: service.runs().number,
        history,
        replaces: predecessor.map(|old| Box::new(replacement(service, old, new.intent))),
        ..Task::default()
    });
    let text = match (new.intent.map(|intent| intent.cause), slot.state) {
        (Some(ReplacementCause::Update), _) => "the service was updated",
        (Some(_), _) => "the old task must move to another node",
        (None, SlotState::Restart { .. }) => "the previous task exited",
        (None, _) => "the replica has no active task",
    };
    draft.explain(&id, Reason { text, predecessor: predecessor.map(|task| task.id().to_owned()) });
    slot.state = SlotState::Live;
}

fn replacement(service: &Service, old: &Task, intent: Option<Intent>) -> Replacement {
    let cause = intent.map_or(ReplacementCause::Restart, |intent| intent.cause);
    let is_compared = cause == ReplacementCause::Update && !old.has_failed_check();
    let worked = old.is_verified() || old.serves();
    // The tasks of that specification may exit by design, although those of the last one have kept running.
    let returns_to_working_spec = cause == ReplacementCause::Update && rollout::has_worked_before(service);
    Replacement {
        task_id: old.id.clone(),
        cause: cause.into(),
        placed_ns: 0,
        order: intent.map(|intent| intent.order).unwrap_or_default().into(),
        worked,
        may_complete: may_be_meant_to_exit(service, old) || returns_to_working_spec,
        must_pass_checks: (is_compared || (old.replaces().must_pass_checks && !old.is_verified()))
            && (!rollout::is_rollback(service) || old.serves())
            && rollout::config(service).failure_action() != FailureAction::Continue,
    }
}

/// Whether nothing shows that the program of a slot keeps running.
fn may_be_meant_to_exit(service: &Service, task: &Task) -> bool {
    if task.observed() == TaskState::Complete || task.continues_work() {
        return true;
    }
    // Without restarts, a mistake would leave the slot empty, so less evidence is enough.
    let is_restarted = service.spec().task().restart().condition() == RestartCondition::Any;
    let keeps_running = task.is_verified() || (task.serves() && !is_restarted);
    verification::may_complete(task) && !keeps_running
}

/// Lets a prepared task start. Returns whether the state allows that: its addresses and volumes have no other owner.
pub(super) fn release(draft: &mut Draft<'_>, task: &Task) -> bool {
    draft.change_task(TaskChange {
        id: task.id.clone(),
        desired_state: Some(TaskState::Running.into()),
        networks: if task.inherits_address() { task.networks_after_release() } else { Vec::new() },
        ..TaskChange::default()
    });
    draft.state.task(task.id()).is_some_and(|task| !task.is_prepared())
}

/// Stops a task of a slot. Its successor takes its place.
pub(super) fn stop<'a>(draft: &mut Draft<'_>, slot: &mut Slot<'a>, task: &'a Task, reason: &'static str) {
    deregistration::stop(draft, task, reason);
    slot.stopping.extend(task.occupies_node().then_some(task));
    slot.successor.take_if(|other| other.id == task.id);
    if slot.current.is_some_and(|other| other.id == task.id) {
        slot.current = slot.successor.take();
    }
}

/// Stops all tasks of a service.
pub(super) fn stop_all(draft: &mut Draft<'_>, view: &State, service: &Service, reason: &'static str) {
    for task in view.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal()) {
        deregistration::stop(draft, task, reason);
    }
}

/// Gives up a successor, so that its slot continues as if it had never existed.
pub(super) fn withdraw<'a>(draft: &mut Draft<'_>, slot: &mut Slot<'a>, task: &'a Task, reason: &'static str) {
    if !task.observed().is_terminal() {
        stop(draft, slot, task, reason);
    }
    draft.change_task(TaskChange { id: task.id.clone(), withdraw: true, ..TaskChange::default() });
    slot.withdrawn.push(task);
}

/// Leaves a slot without a task, and without a claim to a restart.
pub(super) fn clear(draft: &mut Draft<'_>, slot: &mut Slot<'_>, reason: &'static str) {
    let ended = slot.last().filter(|task| task.observed().is_terminal());
    for task in [slot.successor, slot.current, ended].into_iter().flatten() {
        stop(draft, slot, task, reason);
    }
}
