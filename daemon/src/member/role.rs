//! Starts or stops the manager when the managers assign another role (`NodeAssignment`).

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use backon::{BackoffBuilder as _, ExponentialBuilder};
use skep_proto::v1::Role;

use super::Member;
use super::leave::remove_dir;
use super::manager::{ManagerStart, STOPPED, start_manager};
use crate::data_dir::swarm_record::{self, SwarmRecord};

/// The timeout of the request for a certificate with the new role.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(30);
/// The first and the longest pause before a failed change of role is tried again. The pause doubles each time.
const ROLE_BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_secs(1)).with_max_delay(ROLE_PAUSE_MAX).without_max_times();
const ROLE_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a node that leaves waits until its demotion is complete.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(30);

impl Member {
    /// Promotes or demotes this node when the managers assign another role.
    pub(super) async fn role_loop(self: Arc<Self>) {
        let mut assigned = self.worker.assignments_changed();
        let mut pauses = ROLE_BACKOFF.build();
        loop {
            assigned.borrow_and_update();
            if let Some(wanted) = self.worker.wanted_role()
                && wanted != self.role()
            {
                if let Err(error) = self.change_role(wanted).await {
                    let error = format!("{error:#}");
                    let pause = pauses.next().unwrap_or(ROLE_PAUSE_MAX);
                    tracing::warn!(role = ?wanted, error, retry_after = ?pause, "the role of this node could not be changed");
                    if self.stop.run_until_cancelled(self.pause_while_wanted(wanted, pause)).await.is_none() {
                        return;
                    }
                    continue;
                }
                tracing::info!(role = ?wanted, "this node has a new role");
            }
            pauses = ROLE_BACKOFF.build();
            if !matches!(self.stop.run_until_cancelled(assigned.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Waits for the pause, or until the managers assign another role.
    async fn pause_while_wanted(&self, wanted: Role, pause: Duration) {
        let mut assigned = self.worker.assignments_changed();
        let changed = async { while self.worker.wanted_role() == Some(wanted) && assigned.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(pause, changed).await;
    }

    /// Returns soon after the member is stopped, without a partly started manager.
    async fn change_role(&self, wanted: Role) -> Result<()> {
        let _guard = self.role_change.lock().await;
        if self.role() == wanted {
            return Ok(());
        }
        // If the certificate is already a worker's, an earlier attempt has left the Raft group.
        if wanted == Role::Worker
            && self.identity.current().subject.role == Role::Manager
            && let Some(manager) = self.manager()
        {
            // Leave the Raft group first: if the others refuse, because they would have no quorum, nothing has changed
            // yet. The worker's list of managers may be newer than the manager's.
            let known = self.worker.managers().borrow().clone();
            self.stop.run_until_cancelled(manager.leave(&known)).await.context(STOPPED)??;
        }
        let mut identity = self.identity.watch();
        if identity.borrow_and_update().subject.role != wanted {
            self.identity.renew_now();
            let renewed = identity.wait_for(|identity| identity.subject.role == wanted);
            let renewed = self.stop.run_until_cancelled(tokio::time::timeout(CERTIFICATE_TIMEOUT, renewed));
            match renewed.await.context(STOPPED)? {
                Ok(Ok(_)) => {}
                _ => anyhow::bail!("the managers issued no certificate for the new role within 30 s"),
            }
        }
        match wanted {
            Role::Manager => {
                self.record_manager_address().await?;
                let membership = self.with_unused_raft_id()?;
                let start =
                    start_manager(&self.config, &self.identity, &membership, None, ManagerStart::Promote, &self.stop);
                self.set_manager(start.await?);
            }
            Role::Worker => {
                let running = self.manager.write().take();
                if let Some(running) = running {
                    running.shutdown().await;
                    remove_dir(self.config.data_dir.join("raft"))?;
                }
            }
        }
        Ok(())
    }

    /// The swarm record with an unused Raft id if this node has no Raft log: under its old id, it may have voted
    /// already.
    fn with_unused_raft_id(&self) -> Result<SwarmRecord> {
        let has_log = self.config.data_dir.join("raft").exists();
        self.update_record(|membership| {
            if !has_log {
                membership.raft_id = swarm_record::new_raft_id();
            }
        })
    }

    /// If the managers have accepted a demotion of this node, waits until it is complete.
    pub(crate) async fn wait_for_demotion(&self) {
        let Some(manager) = self.manager() else { return };
        let until = tokio::time::Instant::now() + DEMOTION_TIMEOUT;
        // The worker learns of an accepted demotion later than the caller. Without a quorum, no demotion is accepted.
        let _ = manager.raft().read_barrier(DEMOTION_TIMEOUT).await;
        let accepted = || {
            let node = manager.store().view().state.node(&self.node_id());
            node.is_some_and(|node| node.spec.as_ref().is_some_and(|spec| spec.role() == Role::Worker))
        };
        let wanted = || self.worker.wanted_role() == Some(Role::Worker) || accepted();
        while self.role() == Role::Manager && wanted() && tokio::time::Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
