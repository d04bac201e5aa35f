//! The statuses of this node's tasks. Stores the latest status of each task, and which of them must still be reported.

mod last_output;

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use skep_proto::id::{OwnedTaskId, TaskId};
use skep_proto::v1::{TaskState, TaskStatus, TaskStatusReport};
use tokio::sync::watch;

/// The latest status of each task, and the tasks with unreported changes.
#[derive(Debug, Default)]
pub(crate) struct Statuses {
    state: Mutex<StatusQueue>,
    changes: watch::Sender<u64>,
    pub(crate) output: last_output::OutputReader,
}

#[derive(Debug, Default)]
struct StatusQueue {
    latest: BTreeMap<OwnedTaskId, TaskStatus>,
    unsent: BTreeSet<OwnedTaskId>,
}

impl Statuses {
    /// Stores the status of a task. Does nothing if it hasn't changed.
    pub(crate) fn set(&self, task_id: &TaskId, status: TaskStatus) {
        let mut state = self.state.lock();
        let same = state.latest.get(task_id).is_some_and(|old| {
            old.state == status.state
                && old.message == status.message
                && old.error == status.error
                && old.container == status.container
                && old.unready == status.unready
        });
        if same {
            return;
        }
        state.latest.insert(task_id.to_owned(), status);
        state.unsent.insert(task_id.to_owned());
        drop(state);
        self.changes.send_modify(|count| *count += 1);
    }

    /// The latest status of a task.
    pub(crate) fn get(&self, task_id: &TaskId) -> Option<TaskStatus> {
        self.state.lock().latest.get(task_id).cloned()
    }

    /// Removes a task that the managers have removed.
    pub(crate) fn forget(&self, task_id: &TaskId) {
        let mut state = self.state.lock();
        state.latest.remove(task_id);
        state.unsent.remove(task_id);
    }

    /// Marks all statuses as unreported, for a new session.
    pub(crate) fn report_all(&self) {
        let mut state = self.state.lock();
        state.unsent = state.latest.keys().cloned().collect();
        drop(state);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Returns up to `limit` unreported statuses, and marks them as reported. If sending fails, call
    /// [`Statuses::report_all`].
    pub(crate) fn take(&self, limit: usize) -> Vec<TaskStatusReport> {
        let mut state = self.state.lock();
        let StatusQueue { latest, unsent } = &mut *state;
        debug_assert!(
            unsent.len() <= latest.len(),
            "at most one status of each task waits, however slow the manager is"
        );
        let report = |id: OwnedTaskId| {
            Some(TaskStatusReport {
                status: Some(latest.get(&id)?.clone()),
                task_id: id.to_string(),
                ..TaskStatusReport::default()
            })
        };
        std::iter::from_fn(|| unsent.pop_first()).take(limit).filter_map(report).collect()
    }

    /// Waits until no task is starting.
    pub(crate) async fn all_started(&self) {
        let mut changes = self.changes.subscribe();
        while self.is_any_starting() && changes.changed().await.is_ok() {}
    }

    fn is_any_starting(&self) -> bool {
        let state = self.state.lock();
        state.latest.values().any(|status| status.state() < TaskState::Running)
    }

    /// Notifies about changes.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus { state: state.into(), ..TaskStatus::default() }
    }

    #[tokio::test]
    async fn all_started_waits_for_starting_tasks() {
        let statuses = Statuses::default();
        statuses.all_started().await;
        statuses.set(TaskId::new("a"), status(TaskState::Preparing));
        statuses.set(TaskId::new("b"), status(TaskState::Failed));
        let waiting = statuses.all_started();
        tokio::pin!(waiting);
        assert!(futures::poll!(&mut waiting).is_pending());
        statuses.set(TaskId::new("a"), status(TaskState::Starting));
        assert!(futures::poll!(&mut waiting).is_pending());
        statuses.set(TaskId::new("a"), status(TaskState::Running));
        waiting.await;
    }

    #[test]
    fn changes_are_reported_once_per_session() {
        let statuses = Statuses::default();
        statuses.set(TaskId::new("a"), status(TaskState::Preparing));
        statuses.set(TaskId::new("a"), status(TaskState::Running));
        statuses.set(TaskId::new("b"), status(TaskState::Running));
        statuses.set(TaskId::new("b"), status(TaskState::Running));
        assert_eq!(statuses.take(10).len(), 2);
        assert!(statuses.take(10).is_empty());
        statuses.report_all();
        statuses.forget(TaskId::new("b"));
        let confirmed = statuses.take(10);
        assert_eq!(confirmed.len(), 1);
        assert_eq!(confirmed[0].status.as_ref().map(TaskStatus::state), Some(TaskState::Running));
    }
}
