//! Reserves exclusive resources, so that a task starts only after the previous user of its volumes, ports and addresses
//! has ended. [`skep_lifecycle::conflict`] detects the conflicts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_lifecycle::{Exclusive, conflict};
use skep_proto::id::{OwnedTaskId, TaskId};
use tokio::sync::{OnceCell, watch};
use tokio::time::sleep;

use super::TaskSteps;

/// Pause before the containers of this node are listed again, after that has failed.
const RETRY: Duration = Duration::from_secs(1);

/// The exclusive resources of this node's tasks.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    used: watch::Sender<ReservedResources>,
    /// Whether the reservations of an earlier daemon have been loaded.
    found: OnceCell<()>,
}

#[derive(Debug, Default)]
struct ReservedResources {
    by_task: BTreeMap<OwnedTaskId, Exclusive>,
    /// Tasks that ended before the loading finished. Their loaded reservations are stale.
    ended: BTreeSet<OwnedTaskId>,
}

impl Reservations {
    /// Waits until no other task uses the resources, and reserves them.
    pub(super) async fn take(&self, steps: &impl TaskSteps, task_id: &TaskId, wanted: &Exclusive) {
        self.found.get_or_init(|| self.find(steps)).await;
        let mut used = self.used.subscribe();
        loop {
            used.borrow_and_update();
            let taken = self.used.send_if_modified(|used| {
                let free = conflict(task_id, wanted, &used.by_task).is_none();
                if free {
                    used.by_task.insert(task_id.to_owned(), wanted.clone());
                }
                free
            });
            if taken || used.changed().await.is_err() {
                return;
            }
        }
    }

    /// Loads the reservations of an earlier daemon's containers.
    async fn find(&self, steps: &impl TaskSteps) {
        let found = loop {
            match steps.in_use().await {
                Ok(found) => break found,
                Err(error) => {
                    tracing::warn!(%error, "the containers of tasks can't be listed; trying again");
                    sleep(RETRY).await;
                }
            }
        };
        self.used.send_modify(|used| {
            let ended = std::mem::take(&mut used.ended);
            used.by_task.extend(found.into_iter().filter(|(id, _)| !ended.contains(id)));
        });
    }

    /// Releases the resources of a task that has ended.
    pub(super) fn release(&self, task_id: &TaskId) {
        self.used.send_if_modified(|used| {
            if !self.found.initialized() {
                used.ended.insert(task_id.to_owned());
            }
            used.by_task.remove(task_id).is_some()
        });
    }

    /// Describes the conflict that a task waits for.
    pub(super) fn blocker(&self, task_id: &TaskId, wanted: &Exclusive) -> Option<String> {
        let used = self.used.borrow();
        let (item, other) = conflict(task_id, wanted, &used.by_task)?;
        Some(format!("{item} is in use until task {other} stops"))
    }
}
