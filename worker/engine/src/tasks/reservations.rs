//! What the tasks of this node use alone, so that a task starts only after the one that used the same volume, port or
//! address has ended. What is in use is decided by [`skep_lifecycle::conflict`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_lifecycle::{Exclusive, conflict};
use tokio::sync::{OnceCell, watch};
use tokio::time::sleep;

use super::Steps;

/// Pause before the containers of this node are listed again, after that has failed.
const RETRY: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    used: watch::Sender<ReservedResources>,
    /// What an earlier daemon left has been read.
    found: OnceCell<()>,
}

#[derive(Debug, Default)]
struct ReservedResources {
    by_task: BTreeMap<String, Exclusive>,
    /// Tasks that ended before that was read: what is read of them may be older.
    ended: BTreeSet<String>,
}

impl Reservations {
    /// Waits until no other task uses any of this.
    pub(super) async fn take(&self, steps: &impl Steps, task_id: &str, wanted: &Exclusive) {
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

    /// Reads what the containers use that an earlier daemon left.
    async fn find(&self, steps: &impl Steps) {
        let found = loop {
            match steps.in_use().await {
                Ok(found) => break found,
                Err(error) => {
                    tracing::warn!(error = error.message, "the containers of tasks can't be listed; trying again");
                    sleep(RETRY).await;
                }
            }
        };
        self.used.send_modify(|used| {
            let ended = std::mem::take(&mut used.ended);
            used.by_task.extend(found.into_iter().filter(|(id, _)| !ended.contains(id)));
        });
    }

    /// The task has ended, and nothing of it is left that others could disturb.
    pub(super) fn release(&self, task_id: &str) {
        self.used.send_if_modified(|used| {
            if !self.found.initialized() {
                used.ended.insert(task_id.to_owned());
            }
            used.by_task.remove(task_id).is_some()
        });
    }

    /// What a task has to wait for, in words.
    pub(super) fn blocker(&self, task_id: &str, wanted: &Exclusive) -> Option<String> {
        let used = self.used.borrow();
        let (item, other) = conflict(task_id, wanted, &used.by_task)?;
        Some(format!("{item} is in use until task {other} has ended"))
    }
}
