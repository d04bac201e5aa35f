//! Keeps the assignments in the data directory, and uses them if no manager answers after a reboot.

mod remote_tasks;
mod select;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use skep_common::{file, record};
use skep_proto::id::OwnedNodeId;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::assignments::Assignments;
use crate::state::WorkerState;
use crate::stored_assignments::load_assignments;
use remote_tasks::RemoteTasks;
pub(crate) use select::to_confirm;

/// The directory below the data directory. Its one file is named after the node, so no other swarm can use it.
pub(crate) const DIRECTORY: &str = "assignments";
/// How long a node waits for a manager. Managers that boot at the same time have a leader by then.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a node with restored tasks checks whether it is shut out of its swarm.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two writes. Each has all assignments, and waits for the disk.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(worker: Arc<WorkerState>, data_dir: PathBuf, node_id: OwnedNodeId, keeps_secrets: bool) {
    let path = data_dir.join(DIRECTORY).join(node_id.as_str());
    let (mut assigned, mut statuses) = (worker.assigned.subscribe(), worker.statuses.changes());
    let until_confirmed = async {
        if worker.is_first_since_boot {
            restore(&worker, path.clone(), node_id).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        _ = assigned.wait_for(|held| held.is_confirmed()) => {}
        () = until_confirmed => {}
    }
    worker.waiting.lock().clear();
    let mut stored = None;
    loop {
        assigned.mark_unchanged();
        statuses.mark_unchanged();
        let (worker, path) = (Arc::clone(&worker), path.clone());
        stored = spawn_blocking(move || store(&worker, &path, keeps_secrets, stored)).await.unwrap_or_default();
        sleep(SAVE_INTERVAL).await;
        tokio::select! {
            _ = assigned.changed() => {}
            _ = statuses.changed() => {}
        }
    }
}

/// Runs the stored tasks until the node is shut out. The caller drops this when a manager sends assignments.
async fn restore(worker: &WorkerState, path: PathBuf, node_id: OwnedNodeId) {
    sleep(MANAGER_TIMEOUT).await;
    drop(worker.link.connected.subscribe().wait_for(Option::is_none).await);
    let own_id = node_id.to_string();
    let load = move || select::to_start(&load_assignments(&path), node_id.as_str());
    let Ok((restored, waiting)) = spawn_blocking(load).await else { return };
    if !restored.is_restored() {
        return;
    }
    let run_tasks = async {
        let tasks = restored.tasks().count();
        tracing::warn!(
            tasks,
            ?waiting,
            "no manager is reachable after the reboot; starting the tasks that this node ran before"
        );
        *worker.waiting.lock() = waiting;
        let update = |remote: &RemoteTasks| assign(worker, select::with_remote_tasks(&restored, &own_id, remote));
        remote_tasks::follow(worker.connector.as_ref(), select::remote_nodes(&restored, &own_id), update).await;
    };
    tokio::select! {
        biased;
        () = wait_until_shut_out(worker) => {}
        () = run_tasks => {}
    }
    tracing::warn!("stopping the stored tasks: the managers reject this node, or its certificate expired");
    worker.waiting.lock().clear();
    // An earlier daemon may have started them, so they are also assigned if this one has not.
    assign(worker, select::to_stop(&restored));
}

/// Returns when working managers would give this node no session.
async fn wait_until_shut_out(worker: &WorkerState) {
    let is_refused = || !*worker.link.known.borrow() || worker.link.refusal.borrow().is_some();
    while !is_refused() && !worker.connector.has_expired() {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Replaces the assignments, unless they are those of a manager.
fn assign(worker: &WorkerState, assignments: Assignments) {
    worker.assigned.send_if_modified(|held| {
        let is_allowed = !held.is_confirmed();
        if is_allowed {
            *held = Arc::new(assignments);
        }
        is_allowed
    });
}

/// Writes the file, unless it has the content `stored`. Returns its content.
fn store(worker: &WorkerState, path: &Path, keeps_secrets: bool, stored: Option<Vec<u8>>) -> Option<Vec<u8>> {
    let current = Arc::clone(&worker.assigned.borrow());
    let autolock = || worker.assigned.borrow().node().map(|node| node.autolock);
    let wanted = match current.node() {
        Some(node) if node.autolock => select::to_store_with_autolock(node),
        Some(_) => Some(select::to_store(&current, keeps_secrets, |id| worker.statuses.get(id))),
        None => None,
    };
    if let Some(content) = wanted.map(|change| change.encode_to_vec()) {
        match if stored.as_ref() == Some(&content) { Ok(()) } else { write(path, &content) } {
            // Meanwhile, the node may have left its swarm, or autolock may have been turned on.
            Ok(()) if autolock() == current.node().map(|node| node.autolock) => return Some(content),
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(%error, file = %path.display(), "failed to save this node's boot state; after a \
                    reboot, tasks won't start until a manager is reachable")
            }
        }
    }
    drop(file::remove_durably(path));
    None
}

fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    if std::fs::create_dir(directory).is_ok() {
        file::sync_parent(directory)?;
    }
    // An interrupted write may have left secrets.
    for other in std::fs::read_dir(directory)?.flatten().filter(|entry| entry.path() != path) {
        std::fs::remove_file(other.path())?;
    }
    record::write_durably(path, None, content)
}
