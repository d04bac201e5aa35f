//! How a node leaves its swarm. The request waits briefly for tasks in balancers; the others stop in the background.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio_util::sync::CancellationToken;

use super::Member;
use crate::data_dir::swarm_record;

/// Where a damaged log is kept, in the data directory.
pub(super) const DAMAGED_LOG: &str = "raft.damaged";

/// Deadline of each step: to take the tasks out of the balancers, to disconnect them, and to tell a manager.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other managers may take to remove this one from the Raft group.
const LEAVE_GROUP_TIMEOUT: Duration = Duration::from_secs(30);

impl Member {
    /// Leaves the swarm and deletes its state from the disk. Asks the tasks to stop; [`Member::finish`] waits for them.
    /// Returns a warning if the swarm goes on without knowing it.
    pub(crate) async fn leave(&self) -> Result<Option<String>> {
        let is_last_manager = self.manager().is_some_and(|manager| manager.other_managers().is_empty());
        if !is_last_manager {
            self.worker.prepare_leave(LEAVE_TIMEOUT).await;
        }
        self.dismiss_tasks().await;
        let is_acknowledged = self.worker.announce_leave(LEAVE_TIMEOUT).await;
        let warning = (!is_acknowledged && !is_last_manager).then(|| {
            format!(
                "no manager has confirmed that this node leaves, so requests to its tasks may fail for a minute; \
                 on a manager, run: skep node rm --force {}",
                self.node_id()
            )
        });
        if let Some(manager) = self.manager()
            && !manager.other_managers().is_empty()
        {
            let left = tokio::select! {
             left = tokio::time::timeout(LEAVE_GROUP_TIMEOUT, manager.leave(&[])) => left.ok(),
             () = manager.raft().wait_leaderless() => None,
            };
            let error = match left {
                Some(Ok(())) => None,
                Some(Err(error)) => Some(error.to_string()),
                None => Some("the other managers did not answer".to_owned()),
            };
            if let Some(error) = error {
                tracing::warn!(
                    error,
                    "this node left, but is still listed as a manager; run `node rm` on another manager"
                );
            }
        }
        self.stop_manager().await;
        let data = &self.config.data_dir;
        remove_dir(data.join("raft"))?;
        remove_dir(data.join(DAMAGED_LOG))?;
        remove_dir(data.join("identity"))?;
        swarm_record::forget_keys(data);
        swarm_record::forget(data).context("failed to remove swarm.json")?;
        Ok(warning)
    }

    /// Stops this member because the swarm has removed the node: other tasks may get the addresses of its tasks. The
    /// state on disk stays until `swarm leave`, so that `info` shows the removal also after a restart.
    pub(crate) async fn stop_after_removal(&self) {
        self.dismiss_tasks().await;
        self.worker.announce_leave(Duration::ZERO).await;
        self.stop_manager().await;
    }

    /// Undoes the start of a member whose join has failed after its worker had started.
    pub(super) async fn abandon(&self) {
        self.dismiss_tasks().await;
        self.worker.announce_leave(Duration::ZERO).await;
        self.finish(&CancellationToken::new()).await;
    }

    async fn dismiss_tasks(&self) {
        self.stop.cancel();
        self.worker.dismiss_tasks(LEAVE_TIMEOUT).await;
        skep_worker::forget(&self.config.run_dir, &self.config.data_dir);
        // An unfinished change of role may still start a manager.
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Waits until the tasks of a node that has left are stopped, then removes its networks. Cancelling `released` ends
    /// the wait: the worker of the next swarm then stops the remaining tasks.
    pub(crate) async fn finish(&self, released: &CancellationToken) {
        let tasks_removed = released.run_until_cancelled(self.worker.tasks_removed()).await;
        self.worker.shutdown().await;
        self.worker.stop_floating().await;
        if tasks_removed.is_some() {
            self.worker.remove_network_config().await;
        }
    }
}

/// Removes a directory. It does not come back after a power failure.
pub(super) fn remove_dir(dir: PathBuf) -> Result<()> {
    match std::fs::remove_dir_all(&dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| skep_common::file::sync_parent(&dir)),
    }
    .with_context(|| format!("failed to remove {}", dir.display()))
}
