//! Logs each step in the life of a task when it is committed: what plans decide, and what nodes report. Runs on the
//! leader.
//!
//! All lines have the field `task.id`, like those of the task's worker, so a search for the id finds the task's whole
//! history. Their level is `info`. In a large cluster it is `debug`, except for failures.

use std::collections::BTreeMap;

use skep_domain::round::draft::Reason;
use skep_proto::id::{NodeId, OwnedTaskId, TaskId};
use skep_proto::v1::{Task, TaskState};
use skep_state::Value;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::TryRecvError;

use crate::store::Applied;

/// A cluster with more tasks is large. A task has up to ten lines, and journald drops lines after 10,000 in 30 s.
const MAX_TASKS_AT_INFO: usize = 5_000;

/// A step in the life of a task. A report causes each one once at most, so a worker can't fill the log with the reports
/// of one task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Created,
    /// There is no address or no suitable node for the task.
    Waiting,
    Assigned,
    /// The task has left the balancers, and waits for their acknowledgements.
    Deregistering,
    ToldToStop,
    /// A state after `Assigned`.
    Reached(TaskState),
    Removed,
}

/// Logs the changes of tasks in the commands that were applied since the last call. `reasons`: those of the plan among
/// them.
pub(super) fn write(events: &mut Receiver<Applied>, reasons: &BTreeMap<OwnedTaskId, Reason>, task_count: usize) {
    let is_large = task_count > MAX_TASKS_AT_INFO;
    let is_enabled = |task: &Task| !is_large || task.has_failed() || tracing::enabled!(tracing::Level::DEBUG);
    // Commands that are applied in the meantime must not delay the next plan.
    for _ in 0..events.len() {
        let applied = match events.try_recv() {
            Ok(applied) => applied,
            Err(TryRecvError::Lagged(commands)) => {
                tracing::warn!(commands, "some task state changes were not logged");
                continue;
            }
            Err(TryRecvError::Empty | TryRecvError::Closed) => return,
        };
        for change in applied.changes.iter() {
            match (task_in(change.old.as_ref()), task_in(change.new.as_ref())) {
                (_, Some(new)) if !is_enabled(new) => {}
                (old, Some(new)) => {
                    let is_decision = old.is_none_or(|old| old.deregistered_version != new.deregistered_version);
                    let mut reason = reasons.get(new.id()).filter(|_| is_decision);
                    steps(old, new).for_each(|step| log(new, step, reason.take(), is_large));
                }
                (Some(old), None) => log(old, Step::Removed, None, is_large),
                (None, None) => {}
            }
        }
    }
}

fn task_in(value: Option<&Value>) -> Option<&Task> {
    match value {
        Some(Value::Task(task)) => Some(task),
        _ => None,
    }
}

/// The steps from one version of a task to the next. `old`: `None` for a new task.
fn steps(old: Option<&Task>, new: &Task) -> impl Iterator<Item = Step> {
    let becomes = |is: fn(&Task) -> bool| is(new) && !old.is_some_and(is);
    let state = new.observed();
    [
        old.is_none().then_some(Step::Created),
        becomes(|task| task.observed() < TaskState::Assigned && !task.status().error.is_empty())
            .then_some(Step::Waiting),
        becomes(|task| task.node_id().is_some() && task.observed() >= TaskState::Assigned).then_some(Step::Assigned),
        becomes(|task| task.deregistered_version != 0 && task.desired_state() <= TaskState::Running)
            .then_some(Step::Deregistering),
        (becomes(|task| task.desired_state() > TaskState::Running) && !state.is_terminal()).then_some(Step::ToldToStop),
        (state > TaskState::Assigned && old.map(Task::observed) != Some(state)).then_some(Step::Reached(state)),
    ]
    .into_iter()
    .flatten()
}

fn log(task: &Task, step: Step, reason: Option<&Reason>, is_large: bool) {
    let message = match step {
        Step::Created => "the task was created",
        Step::Waiting => "the task can't start yet",
        Step::Assigned => "the task was assigned to a node",
        Step::Deregistering => "the task leaves the balancers",
        Step::ToldToStop => "the task is told to stop",
        Step::Reached(_) => "the task has a new state",
        Step::Removed => "the task was removed",
    };
    let has_status = matches!(step, Step::Waiting | Step::Reached(_));
    // The level of an event is a constant.
    macro_rules! event {
        ($level:ident) => {
            tracing::$level!(
                task.id = task.id,
                task.name = task.name,
                service.id = task.service_id,
                node.id = task.node_id().map(NodeId::as_str),
                state = has_status.then(|| task.observed().word()),
                error = Some(task.status().error.as_str()).filter(|error| has_status && !error.is_empty()),
                reason = reason.map(|reason| reason.text),
                predecessor.id = reason.and_then(|reason| reason.predecessor.as_deref()).map(TaskId::as_str),
                "{message}"
            )
        };
    }
    let is_failure = has_status && task.has_failed();
    if is_large && !is_failure { event!(debug) } else { event!(info) }
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::TaskStatus;

    use super::*;

    #[test]
    fn each_step_of_a_task_is_logged_once() {
        use TaskState::{Assigned, Pending, Running, Shutdown};
        let mut last = None;
        for (observed, desired, deregistered_version, expected) in [
            (Pending, Running, 0, Some(Step::Created)),
            (Assigned, Running, 0, Some(Step::Assigned)),
            (Running, Running, 0, Some(Step::Reached(Running))),
            (Running, Running, 0, None),
            (Running, Running, 9, Some(Step::Deregistering)),
            (Running, Shutdown, 9, Some(Step::ToldToStop)),
            (Shutdown, Shutdown, 9, Some(Step::Reached(Shutdown))),
        ] {
            let task = Task {
                node_id: "n".into(),
                status: Some(TaskStatus { state: observed.into(), ..TaskStatus::default() }),
                desired_state: desired.into(),
                deregistered_version,
                ..Task::default()
            };
            let found: Vec<Step> = steps(last.as_ref(), &task).collect();
            assert_eq!(found, expected.as_slice(), "{observed:?} {desired:?} {deregistered_version}");
            last = Some(task);
        }
    }
}
