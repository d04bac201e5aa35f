//! Keeps a manager in the Raft group: repeats an interrupted join, and joins again if the log was lost or is older than
//! it was before the restart. Also announces a new address.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use skep_manager::raft;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::leave::{DAMAGED_LOG, remove_dir};
use super::{ManagerStart, Member, RunningManager, start_manager};
use crate::config::Config;
use crate::data_dir::swarm_record::{self, SwarmRecord};
use crate::identity::Holder;

/// How often a manager checks whether it is in the Raft group.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// `info` shows this on a manager that has lost its log.
const STATE_LOST: &str = "this manager's copy of the swarm's state was lost; it joins the other managers again, which needs a \
                          quorum of them";

impl Member {
    /// Joins the Raft group if this manager is not in it, for example because the daemon stopped during the join.
    pub(super) async fn admission_loop(self: Arc<Self>) {
        let mut must_restart = false;
        loop {
            self.announce_address().await;
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Some(reason) = self.manager().and_then(|manager| manager.outdated()) {
                if self.group_error() != reason {
                    tracing::error!(reason, "this manager has stopped");
                    self.set_group_error(|_| Some(reason));
                }
                continue;
            }
            if let Some(manager) = self.manager()
                && let Some(error @ (raft::Error::LogReverted { .. } | raft::Error::Storage { .. })) =
                    manager.raft().failure()
            {
                tracing::error!(error = %error, "restarting this manager after a Raft log error");
                must_restart = true;
            }
            if must_restart {
                // In its own task, so that it is not cancelled at an arbitrary point: see `spawn_loops`.
                match self.tasks.spawn(Arc::clone(&self).restart_manager()).await {
                    Ok(Ok(())) => must_restart = false,
                    Ok(Err(error)) => {
                        let error = format!("{error:#}");
                        tracing::warn!(error, "failed to restart this manager to rejoin the other managers");
                        self.set_group_error(|_| {
                            Some(format!("failed to restart this manager to rejoin the other managers: {error}"))
                        });
                    }
                    Err(error) => tracing::error!(error = %error, "the restart of this manager panicked"),
                }
                continue;
            }
            let Some(manager) = self.manager().filter(|manager| !manager.has_moved()) else { continue };
            let membership = self.membership();
            let own = membership.manager_address().to_string();
            let others: Vec<String> = membership.managers.iter().filter(|manager| **manager != own).cloned().collect();
            let has_leader = manager.raft().leadership().borrow().leader.is_some();
            if others.is_empty() || is_admitted(&manager.raft().members(), membership.raft_id, has_leader) {
                self.set_group_error(|_| None);
                // Set the detour only now: until the join is complete, the address may belong to another manager.
                self.identity.set_detour(membership.detour());
                continue;
            }
            match manager.join(&others).await {
                Ok(()) => tracing::info!("this manager has joined the Raft group"),
                Err(error) => {
                    tracing::warn!(error = %error, has_leader, "this manager could not join the Raft group");
                    self.set_group_error(|previous| previous.map(|_| format!("{STATE_LOST}: {error}")));
                }
            }
        }
    }

    /// Tells the other managers if this one has another address than they know.
    async fn announce_address(&self) {
        let Some(manager) = self.manager().filter(|manager| manager.has_moved()) else { return };
        let address = self.membership().manager_address();
        let waiting = format!("this manager has the new address {address}; a quorum of the managers must accept it");
        self.set_group_error(|previous| previous.or_else(|| Some(waiting.clone())));
        match manager.announce_address().await {
            Ok(()) => {
                tracing::info!(%address, "the managers have accepted the new address of this manager");
                self.set_group_error(|_| None);
            }
            Err(error) => {
                tracing::warn!(%address, %error, "the managers have not accepted the new address of this manager");
                self.set_group_error(|_| Some(format!("{waiting}: {error}")));
            }
        }
    }

    /// Restarts a manager that has stopped because of its Raft log.
    async fn restart_manager(self: Arc<Self>) -> Result<()> {
        let _guard = self.role_change.lock().await;
        let failure = self.manager().and_then(|manager| manager.raft().failure());
        if matches!(failure, Some(raft::Error::LogReverted { .. })) {
            require_other_managers(&self.config.data_dir, &self.membership())?;
            self.stop_manager().await;
            remove_dir(self.config.data_dir.join("raft"))?;
        }
        self.stop_manager().await;
        let resumed = resume(&self.config, &self.identity, self.membership(), None, &self.stop).await?;
        *self.membership.write() = resumed.membership;
        self.set_group_error(|_| resumed.group_error);
        self.set_manager(resumed.manager);
        Ok(())
    }

    fn set_group_error(&self, next: impl FnOnce(Option<String>) -> Option<String>) {
        let mut group_error = self.group_error.write();
        *group_error = next(group_error.take());
    }

    /// Why this manager is not in the Raft group, for `info`. Empty if there is no problem.
    pub(crate) fn group_error(&self) -> String {
        self.group_error.read().clone().unwrap_or_default()
    }
}

/// A manager that has started again.
pub(super) struct Resumed {
    pub(super) manager: RunningManager,
    /// With a new Raft id if the log was lost.
    pub(super) membership: SwarmRecord,
    pub(super) group_error: Option<String>,
}

/// Starts the manager with the Raft log on its disk. If the log is missing or damaged, the manager starts with an empty
/// log and a new Raft id, and [`Member::admission_loop`] joins the group again.
pub(super) async fn resume(
    config: &Config,
    identity: &Holder,
    membership: SwarmRecord,
    listener: Option<TcpListener>,
    stop: &CancellationToken,
) -> Result<Resumed> {
    let error = match start_manager(config, identity, &membership, listener, ManagerStart::Resume, stop).await {
        Ok(manager) => return Ok(Resumed { manager, membership, group_error: None }),
        Err(error) => error,
    };
    let Some(skep_manager::Error::Raft(cause)) = error.downcast_ref() else { return Err(error) };
    let is_damaged = matches!(cause, raft::Error::Damaged { .. });
    if !is_damaged && !matches!(cause, raft::Error::LogLost { .. }) {
        return Err(error);
    }
    if is_damaged && !knows_other_managers(&membership) {
        return Err(error);
    }
    tracing::error!(error = %cause, "this manager's Raft log is lost; rejoining the other managers to get the state");
    let membership = with_new_raft_id(&config.data_dir, membership)?;
    if is_damaged {
        set_log_aside(&config.data_dir)?;
    }
    let manager = start_manager(config, identity, &membership, None, ManagerStart::Rejoin, stop).await?;
    Ok(Resumed { manager, membership, group_error: Some(STATE_LOST.to_owned()) })
}

/// Keeps the newest damaged log, so that it can be examined.
fn set_log_aside(data_dir: &Path) -> Result<()> {
    let (log, aside) = (data_dir.join("raft"), data_dir.join(DAMAGED_LOG));
    remove_dir(aside.clone())?;
    std::fs::rename(&log, &aside).with_context(|| format!("can't rename {} to {}", log.display(), aside.display()))?;
    tracing::warn!(dir = %aside.display(), "the damaged Raft log was moved; delete this directory after you have examined it");
    Ok(())
}

/// Whether this manager is a voter and has a leader. A manager that is not a voter has an incomplete join. One without
/// a leader may have been removed without knowing it; if the group just has no leader, another join request does no
/// harm.
fn is_admitted(members: &[raft::Member], raft_id: u64, has_leader: bool) -> bool {
    has_leader && members.iter().any(|member| member.id == raft_id && member.voter)
}

fn knows_other_managers(membership: &SwarmRecord) -> bool {
    let own = membership.manager_address().to_string();
    membership.managers.iter().any(|manager| *manager != own)
}

/// Fails if this node knows no other manager: without a log, it must get the state from one.
fn require_other_managers(data_dir: &Path, membership: &SwarmRecord) -> Result<()> {
    anyhow::ensure!(
        knows_other_managers(membership),
        "the swarm's state in {} is missing, and this node knows no other manager to get it from: restore that directory",
        data_dir.join("raft").display()
    );
    Ok(())
}

/// Stores and returns the swarm record with a new Raft id, for a manager that has lost its log: under its old id, it
/// may have voted already.
fn with_new_raft_id(data_dir: &Path, membership: SwarmRecord) -> Result<SwarmRecord> {
    require_other_managers(data_dir, &membership)?;
    let next = SwarmRecord { raft_id: swarm_record::new_raft_id(), ..membership };
    swarm_record::save(data_dir, &next).context("failed to write swarm.json")?;
    Ok(next)
}

#[cfg(test)]
mod tests {
    use skep_manager::raft::Member;

    use super::is_admitted;

    #[test]
    fn a_manager_is_admitted_if_it_is_a_voter_and_has_a_leader() {
        let member =
            |id, voter| Member { id, address: String::new(), voter, leader: false, last_ack: None, reachable: None };
        let group = [member(1, true), member(2, false)];
        let table = [(1, true, true), (1, false, false), (2, true, false), (3, true, false)];
        for (id, has_leader, admitted) in table {
            assert_eq!(is_admitted(&group, id, has_leader), admitted, "{id} {has_leader}");
        }
    }
}
