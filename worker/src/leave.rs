//! The steps with which a node leaves its swarm. The daemon takes them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skep_proto::v1::Empty;
use skep_proto::v1::dispatcher_client::DispatcherClient;

use crate::assignments::Assignments;
use crate::{Worker, leftovers, standby};

/// How long a node that leaves waits for a session. Longer than the pause between two attempts in a small cluster.
const LAST_SESSION_TIMEOUT: Duration = Duration::from_secs(3);

impl Worker {
    /// Has the managers take this node's tasks out of the balancers and stop them. Does nothing without a session.
    pub async fn prepare_leave(&self, within: Duration) {
        let address = self.0.link.connected.borrow().clone();
        let Some(channel) = address.and_then(|address| self.0.connector.channel(&address).ok()) else { return };
        let mut manager = DispatcherClient::new(channel);
        let answer = tokio::time::timeout(within, Box::pin(manager.prepare_leave(Empty {}))).await;
        if !matches!(answer, Ok(Ok(_))) {
            tracing::warn!(
                "failed to remove this node's tasks from load balancing before leaving the swarm; \
                requests to them may fail"
            );
        }
    }

    /// Tells a manager that this node leaves, so that the managers don't wait for it, and ends the session. Without a
    /// session, it waits only briefly for one: people also leave because the managers are gone. Returns whether a
    /// manager has acknowledged it.
    pub async fn announce_leave(&self, within: Duration) -> bool {
        let within = if self.0.link.connected.borrow().is_some() { within } else { within.min(LAST_SESSION_TIMEOUT) };
        self.0.link.leave_requested.cancel();
        if tokio::time::timeout(within, self.0.link.leave_acknowledged.cancelled()).await.is_err() {
            tracing::info!("no manager acknowledged that this node leaves; the managers will report it as down");
        }
        self.0.link.session.cancel();
        self.0.link.leave_acknowledged.is_cancelled()
    }

    /// Asks all tasks of this node to end, and disconnects them from the swarm's networks, where other tasks may soon
    /// get their addresses. Called when the node leaves its swarm. [`Worker::tasks_removed`] waits for the tasks.
    pub async fn dismiss_tasks(&self, within: Duration) {
        let after_leaving = Arc::new(Assignments::after_leaving());
        let mut applied = self.0.applied.clone();
        let cut_off = applied.wait_for(|generation| *generation == after_leaving.generation);
        self.0.assigned.send_replace(Arc::clone(&after_leaving));
        let file = self.0.file.lock().take();
        if let Some(file) = file {
            let _ = std::fs::remove_file(file);
        }
        if tokio::time::timeout(within, cut_off).await.is_err() {
            tracing::warn!("timed out while disconnecting this node's tasks from the swarm's networks");
        }
    }

    /// Waits until all tasks of [`Worker::dismiss_tasks`] are removed. Each has its own grace period.
    pub async fn tasks_removed(&self) {
        while !(self.0.adopted.load(Ordering::Acquire) && self.0.containers.idle()) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Removes the swarm's networks from this node. Called after [`Worker::shutdown`] when the node leaves its swarm.
    pub async fn remove_network_config(&self) {
        leftovers::remove_networks(self.0.engine.network()).await;
        standby::leave(self.0.engine.volumes().clone()).await;
    }
}
