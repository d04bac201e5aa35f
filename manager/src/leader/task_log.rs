//! Logs each step in the life of a task when it is committed: what plans decide, and what nodes report. Runs on the leader.
//!
//! All lines have the field `task.id`, like those of the task's worker, so a search for the id finds the task's whole history.

use skep_proto::v1::{Task, TaskState};
use skep_state::Value;
use tokio::sync::broadcast::error::RecvError;

use crate::store::Store;

/// A step in the life of a task. Each happens once at most, so a worker can't fill the log with the reports of one task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Created,
    Assigned,
    /// The task has left the balancers, and waits for their acknowledgements.
    Draining,
    ToldToStop,
    /// A state after `Assigned`.
    Reached(TaskState),
}

/// Logs the changes of tasks from now on. Returns if the store restores a snapshot, which that of a leader does not.
pub(super) async fn run(store: &Store) {
    let mut events = store.events();
    loop {
        let applied = match events.recv().await {
            Ok(applied) => applied,
            Err(RecvError::Lagged(commands)) => {
                tracing::warn!(commands, "the changes of tasks by some commands were not logged");
                continue;
            }
            Err(RecvError::Closed) => return,
        };
        for change in applied.changes.iter() {
            match (task_in(change.old.as_ref()), task_in(change.new.as_ref())) {
                (old, Some(new)) => steps(old, new).for_each(|step| log(new, step)),
                (Some(old), None) => tracing::debug!(task.id = old.id, "the task was removed"),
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
        becomes(|task| task.node_id().is_some() && task.observed() >= TaskState::Assigned).then_some(Step::Assigned),
        becomes(|task| task.drain_version != 0 && task.desired_state() <= TaskState::Running).then_some(Step::Draining),
        (becomes(|task| task.desired_state() > TaskState::Running) && !state.is_terminal()).then_some(Step::ToldToStop),
        (state > TaskState::Assigned && old.map(Task::observed) != Some(state)).then_some(Step::Reached(state)),
    ]
    .into_iter()
    .flatten()
}

fn log(task: &Task, step: Step) {
    match step {
        Step::Created => {
            tracing::info!(
                task.id = task.id,
                task.name = task.name,
                service.id = task.service_id,
                "the task was created"
            );
        }
        Step::Assigned => tracing::info!(task.id = task.id, node.id = task.node_id, "the task was assigned to a node"),
        Step::Draining => tracing::info!(task.id = task.id, "the task leaves the balancers"),
        Step::ToldToStop => tracing::info!(task.id = task.id, node.id = task.node_id, "the task is told to stop"),
        Step::Reached(state) => {
            let reason = Some(task.status().error.as_str()).filter(|error| !error.is_empty());
            tracing::info!(
                task.id = task.id,
                node.id = task.node_id,
                state = state.word(),
                reason,
                "the task has a new state"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::TaskStatus;

    use super::*;

    #[test]
    fn each_step_of_a_task_is_logged_once() {
        use TaskState::{Assigned, Pending, Running, Shutdown};
        let mut last = None;
        for (observed, desired, drain_version, expected) in [
            (Pending, Running, 0, Some(Step::Created)),
            (Assigned, Running, 0, Some(Step::Assigned)),
            (Running, Running, 0, Some(Step::Reached(Running))),
            (Running, Running, 0, None),
            (Running, Running, 9, Some(Step::Draining)),
            (Running, Shutdown, 9, Some(Step::ToldToStop)),
            (Shutdown, Shutdown, 9, Some(Step::Reached(Shutdown))),
        ] {
            let task = Task {
                node_id: "n".into(),
                status: Some(TaskStatus { state: observed.into(), ..TaskStatus::default() }),
                desired_state: desired.into(),
                drain_version,
                ..Task::default()
            };
            let found: Vec<Step> = steps(last.as_ref(), &task).collect();
            assert_eq!(found, expected.as_slice(), "{observed:?} {desired:?} {drain_version}");
            last = Some(task);
        }
    }
}
