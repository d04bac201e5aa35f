//! Stores the assignments on disk, so that a restarted daemon can continue without a manager. Secrets, routes and
//! credentials for registries are not stored.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use skep_common::record;
use skep_proto::v1::AssignmentChange;
use skep_proto::v1::assignment::Kind;
use tokio::sync::watch;

use crate::assignments::Assignments;

/// The shortest time between two writes of the assignments.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);

/// Loads the assignments of an earlier daemon, so that this one can continue without a manager. They don't contain
/// secrets.
pub(crate) fn load_assignments(file: &Path) -> Assignments {
    let parse = |content: &[u8]| AssignmentChange::decode(content);
    let change = record::read(file, parse).unwrap_or_else(|error| {
        tracing::warn!(
            %error, file = %file.display(),
            "the saved task list is damaged; waiting for a manager to send it again"
        );
        None
    });
    let loaded = change.and_then(|change| Assignments::default().take(change).ok());
    loaded.unwrap_or_default().unconfirmed()
}

/// Stores the assignments after a change. Writes are limited, because each one contains all assignments.
pub(crate) async fn save_changes(file: Arc<Mutex<Option<PathBuf>>>, mut assigned: watch::Receiver<Arc<Assignments>>) {
    while assigned.changed().await.is_ok() {
        let (file, current) = (Arc::clone(&file), Arc::clone(&assigned.borrow_and_update()));
        let written = tokio::task::spawn_blocking(move || {
            // Locked during the write, so that no write can follow the removal of the file.
            let file = file.lock();
            let Some(path) = file.as_deref() else { return };
            if let Err(error) = save_assignments(path, &current) {
                tracing::warn!(
                    error = %error, file = %path.display(),
                    "failed to save the task list; the daemon may need a manager after a restart"
                );
            }
        });
        if let Err(error) = written.await {
            tracing::error!(
                error = %error,
                "failed to save the task list; the daemon may need a manager after a restart"
            );
        }
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}

pub(crate) fn save_assignments(file: &Path, assignments: &Assignments) -> std::io::Result<()> {
    // The next daemon restores them again, with their secrets.
    if assignments.is_restored() {
        return Ok(());
    }
    let mut change = without_credentials(assignments);
    change.put.retain(|item| !matches!(item.kind, Some(Kind::Secret(_) | Kind::Site(_) | Kind::Host(_))));
    record::write(file, &change.encode_to_vec())
}

/// The assignments without the credentials for other systems. They still have secrets and keys.
pub(crate) fn without_credentials(assignments: &Assignments) -> AssignmentChange {
    let mut change = assignments.to_change();
    for item in &mut change.put {
        // They have credentials, and are carried out only when a manager has confirmed them.
        if let Some(Kind::Node(node)) = &mut item.kind {
            node.moves = None;
            node.standby.iter_mut().flat_map(|orders| &mut orders.incoming).for_each(|order| order.images.clear());
        }
        if let Some(Kind::Task(task)) = &mut item.kind
            && let Some(container) = task.spec.as_mut().and_then(|spec| spec.container.as_mut())
        {
            container.registry_auth.clear();
        }
        if let Some(Kind::Node(node)) = &mut item.kind {
            // They contain credentials, and only a manager can receive the answers.
            node.image_requests.clear();
        }
    }
    change
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{Assignment, ContainerSpec, Task, TaskAssignment, TaskSpec};

    use super::*;

    #[test]
    fn credentials_are_not_stored() -> std::io::Result<()> {
        let container = ContainerSpec { registry_auth: "password".to_owned(), ..ContainerSpec::default() };
        let task = TaskAssignment {
            task: Some(Task { id: "t".to_owned(), ..Task::default() }),
            spec: Some(TaskSpec { container: Some(container), ..TaskSpec::default() }),
            ..TaskAssignment::default()
        };
        let put = vec![Assignment { kind: Some(Kind::Task(Box::new(task))) }];
        let change = AssignmentChange { generation: 7, complete: true, put, ..AssignmentChange::default() };
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("assignments");
        save_assignments(&path, &Assignments::default().take(change).map_err(std::io::Error::other)?)?;
        let loaded = load_assignments(&path);
        assert_eq!((loaded.generation, loaded.tasks().count()), (7, 1));
        assert!(!String::from_utf8_lossy(&std::fs::read(&path)?).contains("password"));
        Ok(())
    }
}
