//! Follows a leader that has announced its address: see [`crate::servers::announcement`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skep_api::ApiError;
use skep_common::Hinted;

use super::Member;

/// How long this node must have no session before it tries the address: it may just change to another manager.
const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a manager whose cluster was replaced may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

impl Member {
    /// Stops this node's manager, so that the node becomes a worker of the swarm that has replaced its own.
    pub(crate) fn follow_successor(&self) -> Result<(), ApiError> {
        let Some(manager) = self.manager().filter(|manager| manager.control().successor().is_some()) else {
            return Err(ApiError::conflict(Hinted::new(
                "this node is not a manager, or knows of no swarm that replaces its own",
                "check that the other swarm's leader reaches port 7946/tcp of this node, and try again in a minute",
            )));
        };
        tracing::warn!("stopping this manager on request, so that the node joins the replacement swarm as a worker");
        manager.raft().abandon_group();
        self.announced.leader.send_modify(|_| {});
        Ok(())
    }

    /// Connects to a leader that this node does not know, if no known manager opens a session.
    pub(super) async fn announcement_loop(self: Arc<Self>) {
        let mut announced = self.announced.leader.subscribe();
        while announced.changed().await.is_ok() {
            let leader = announced.borrow_and_update().clone();
            if let Some(manager) = self.manager() {
                let caller = self.announced.caller.borrow().clone();
                manager.answer_predecessor(&caller, &leader).await;
            }
            let mut connected = self.worker.connected();
            let replaced = self.manager().filter(|manager| manager.yield_to(&leader));
            if replaced.is_some() {
                // This node's session ends if its own manager stops.
                let _ = tokio::time::timeout(STOP_TIMEOUT, connected.wait_for(Option::is_none)).await;
            }
            let continues = replaced.is_some_and(|manager| manager.raft().failure().is_none());
            self.announced.manages_other_swarm.store(continues, Ordering::Relaxed);
            if tokio::time::timeout(SESSION_TIMEOUT, connected.wait_for(Option::is_some)).await.is_err() {
                tracing::info!(
                    manager.address = leader.address,
                    "this node has no session, and tries the leader that looks for it"
                );
                self.worker.add_manager(leader.address);
            }
        }
    }
}
