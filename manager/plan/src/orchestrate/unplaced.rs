//! Names the tasks that keep a service from converging because no node is suitable for them.

use std::sync::Arc;

use skep_domain::constraint::Class;
use skep_domain::nodes::{has_left, is_lost, node_problem, node_state};
use skep_domain::rollout::Rollout;
use skep_domain::round::slot_key::SlotKey;
use skep_domain::services::slots::{self, Slot};
use skep_domain::services::target::Target;
use skep_proto::v1::{Availability, NodeState, Service, Task, TaskProgress, service_spec::Mode};
use skep_state::State;

use crate::orchestrate::restart;
use crate::schedule::{MAX_FORECASTS, runs_soon, why_no_node};

/// What keeps a slot from having a ready task with the current specification.
enum SlotProgress<'a> {
    /// Nothing: the task is ready, or has ended for good.
    Done,
    /// Nothing: the slot should have no task.
    Unused,
    /// The managers or a node still work on it.
    Changing,
    /// The scheduler has found no node for the task.
    Refused(&'a Task),
    /// An outdated task runs on, because this successor has no node.
    Kept(&'a Task),
    /// The task is tied to a node that is down.
    Lost(&'a Task),
}

/// The first tasks that have no node. Empty while anything else still changes, or a node is about to become
/// suitable: clients take this as the result of a change.
pub fn unplaced_tasks(state: &State, service: &Service) -> Vec<TaskProgress> {
    let waits = Rollout::of(service) == Rollout::Blocked;
    if !waits && Rollout::of(service) != Rollout::Done {
        return Vec::new();
    }
    let in_run = |task: &&Arc<Task>| !service.is_job() || service.is_in_run(task);
    let tasks: Vec<&Arc<Task>> = state.tasks_of_service(service.id()).filter(in_run).collect();
    let (slots, target) = (slots::group(&tasks), Target::new(state, service));
    let (mut present, mut blocked) = (0, Vec::new());
    for slot in slots.values() {
        match progress(&target, slot) {
            SlotProgress::Changing => return Vec::new(),
            SlotProgress::Kept(_) if !waits => return Vec::new(),
            SlotProgress::Unused => continue,
            SlotProgress::Done => {}
            progress => blocked.push(progress),
        }
        present += 1;
    }
    if present == 0 && service.is_global() {
        return without_any_node(state, service).into_iter().collect();
    }
    if blocked.is_empty() || matches!(service.spec().mode, Some(Mode::Replicated(wanted)) if wanted.replicas != present)
    {
        return Vec::new();
    }
    let mut unplaced = Vec::new();
    for progress in blocked.into_iter().take(MAX_FORECASTS) {
        let (task, error) = match progress {
            SlotProgress::Refused(task) | SlotProgress::Kept(task) | SlotProgress::Lost(task)
                if runs_soon(state, task) =>
            {
                return Vec::new();
            }
            SlotProgress::Refused(task) => (task, task.status().error.clone()),
            SlotProgress::Kept(task) => (task, format!("not updated: {}", task.status().error)),
            SlotProgress::Lost(task) => {
                (task, node_problem(state, task).unwrap_or_else(|| "its node is down".to_owned()))
            }
            SlotProgress::Done | SlotProgress::Unused | SlotProgress::Changing => continue,
        };
        unplaced.push(TaskProgress {
            slot: task.slot,
            state: task.observed().into(),
            error,
            name: short_name(state, service, task),
        });
    }
    unplaced
}

fn progress<'a>(target: &Target<'_>, slot: &Slot<'a>) -> SlotProgress<'a> {
    let (state, service) = (target.state, target.service);
    let is_outdated = |task: &Task| !service.is_job() && target.is_outdated(task);
    let is_global = matches!(slot.key, SlotKey::Node(_));
    let may_return = |task: &Task| state.node_of(task).is_some_and(|node| !has_left(&node));
    let Some(task) = slot.successor.or(slot.current) else {
        let ended = slot.last().filter(|task| task.has_ended_by_itself());
        return match (slot.stopping.iter().copied().rfind(|task| !task.withdrawn), ended) {
            (Some(task), _) if !is_lost(state, task) => SlotProgress::Changing,
            // The container of the former specification may still run.
            (Some(task), _) if is_global && may_return(task) && is_outdated(task) => SlotProgress::Lost(task),
            (_, Some(task)) if restart::is_final(service, task) => {
                if is_outdated(task) {
                    SlotProgress::Changing
                } else {
                    SlotProgress::Done
                }
            }
            _ => SlotProgress::Unused,
        };
    };
    match (is_outdated(task), task.is_blocked()) {
        // The successor may also be that of a drain, with the former specification.
        (_, true) if slot.successor.is_some() && slot.current.is_some_and(is_outdated) => SlotProgress::Kept(task),
        (true, _) => SlotProgress::Changing,
        (false, true) => SlotProgress::Refused(task),
        _ if is_lost(state, task) && is_global && task.counts_as_running() => SlotProgress::Unused,
        _ if is_lost(state, task) => SlotProgress::Lost(task),
        _ if (task.counts_as_running() || task.is_between_runs()) && !service.is_job() => SlotProgress::Done,
        _ => SlotProgress::Changing,
    }
}

/// Says why a global service gets no task at all.
fn without_any_node(state: &State, service: &Service) -> Option<TaskProgress> {
    let class = Class::of(service.spec().task().placement());
    let has_node = state.nodes().any(|node| {
        node.spec().availability() == Availability::Active
            && node_state(node) != NodeState::Down
            && class.check(node).is_ok()
    });
    let reason = || why_no_node(state, service);
    (!has_node).then(|| TaskProgress { name: service.name().to_owned(), error: reason(), ..TaskProgress::default() })
}

/// `web.4`, or `agent.n2` in a global service.
fn short_name(state: &State, service: &Service, task: &Task) -> String {
    match state.node_of(task).filter(|_| task.slot == 0) {
        Some(node) => format!("{}.{}", service.name(), node.name()),
        None => format!("{}.{}", service.name(), task.slot),
    }
}
