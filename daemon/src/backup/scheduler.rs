//! Starts the backups that [`schedule`] names as due. In a swarm, the leader does that for all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use serde_json::json;
use skep_common::labels::BackupPlan;
use skep_domain::volumes::schedule::{self, BackupJob};
use skep_domain::volumes::swarm_backups;
use skep_model::volume::BackupRequest;
use skep_proto::time::{UnixTime, unix_ns};
use skep_proto::v1::backup_change::Kind;
use skep_state::State;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::coordinator::Coordinator;
use crate::node::Node;

/// Time between two checks of what is due.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time before a request is repeated. A node needs a moment to report the backup that it has begun.
const COOLDOWN: Duration = Duration::from_secs(2);
/// How long a node may take to begin a backup.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a member of a swarm waits for the leader to ask for a backup that is due. A volume is still backed up while
/// the managers are unreachable or have an earlier version, or if the node's report has no room for it.
const LEADER_TIMEOUT: Duration = Duration::from_mins(10);

impl Coordinator {
    /// Runs the jobs that are due while this node is the leader. Runs until it is dropped.
    pub(crate) async fn schedule_as_leader(self: Arc<Self>) {
        let (mut tasks, mut running) = (JoinSet::new(), Vec::<(BackupJob, AbortHandle)>::new());
        loop {
            running.retain(|(_, task)| !task.is_finished());
            if let Some(state) = self.state_of_leader() {
                if swarm_backups::enabled(&state).is_none() {
                    let parts = running.iter().filter(|(job, _)| matches!(job, BackupJob::Part { .. }));
                    parts.for_each(|(_, task)| task.abort());
                }
                let jobs: Vec<BackupJob> = running.iter().map(|(job, _)| job.clone()).collect();
                for job in schedule::due(&state, SystemTime::now().into(), &jobs) {
                    running.push((job.clone(), tasks.spawn(Box::pin(Arc::clone(&self).run(job)))));
                }
            } else {
                // The next leader repeats them.
                tasks.shutdown().await;
                self.node.until_manager().await;
            }
            tokio::select! {
                Some(Ok(())) = tasks.join_next() => {}
                () = sleep(INTERVAL) => {}
            }
        }
    }

    fn state_of_leader(&self) -> Option<State> {
        let leader = self.node.manager().filter(|manager| manager.raft().leadership().borrow().is_self)?;
        Some(State::clone(&leader.store().view().state))
    }

    async fn run(self: Arc<Self>, job: BackupJob) {
        let stored = match job {
            BackupJob::BeginRound(round) => self.store(Kind::BeginRound(round), "").await,
            BackupJob::Part { part, round, is_interim } => self.back_up_part(&part, round, is_interim).await,
            BackupJob::OwnSchedules { node_id, volumes } => {
                for volume in volumes {
                    self.request_backup(&node_id, &volume).await;
                }
                return sleep(COOLDOWN).await;
            }
        };
        if let Err(error) = stored {
            tracing::warn!(%error, "failed to store the progress of the swarm backup; repeating the last step");
            sleep(COOLDOWN).await;
        }
    }

    /// The node reports the result, and a volume whose backup has not begun stays due.
    async fn request_backup(&self, node_id: &str, volume: &str) {
        let request =
            json!(BackupRequest { scheduled_at: Some(unix_ns(SystemTime::now())), ..BackupRequest::default() });
        match timeout(START_TIMEOUT, self.api.post(node_id, &format!("/volumes/{volume}/backup"), &request)).await {
            Ok(Ok(_)) => tracing::info!(node.id = node_id, volume, "scheduled backup started"),
            Ok(Err(error)) => tracing::debug!(node.id = node_id, volume, %error, "scheduled backup postponed"),
            Err(_) => tracing::warn!(node.id = node_id, volume, "the node did not answer a request for a backup"),
        }
    }
}

/// Starts the backups of this node's volumes for which no leader asks. Runs until it is dropped.
pub(crate) async fn schedule_without_leader(node: Arc<Node>) {
    let (volumes, backups) = (node.engine().volumes(), node.backups());
    let mut changes = volumes.changes();
    let mut due_since = BTreeMap::<(String, i64), Instant>::new();
    loop {
        sleep(INTERVAL).await;
        changes.mark_unchanged();
        let mut planned = volumes.list();
        planned.retain(|volume| BackupPlan::has_target(&volume.labels));
        if planned.is_empty() && changes.changed().await.is_err() {
            return;
        }
        let delay = if node.member().is_some() { LEADER_TIMEOUT } else { Duration::ZERO };
        let (now, due_before) = (UnixTime::from(SystemTime::now()), std::mem::take(&mut due_since));
        let mut planned: Vec<_> =
            planned.iter().map(|volume| (backups.last_attempt_ns(&volume.name), volume)).collect();
        planned.sort_by_key(|(attempt_ns, _)| *attempt_ns);
        for (attempt_ns, volume) in planned {
            // Until this node has made a backup, the last one is that of the volume's former node.
            let last_ns = if attempt_ns == 0 { volumes.claim(&volume.name).backup_ns } else { attempt_ns };
            if !schedule::is_due(&volume.labels, &[volume.created_ns, last_ns], now) {
                continue;
            }
            // With a short period, the next backup is due as soon as the leader's last one has ended.
            let key = (volume.name.clone(), attempt_ns);
            let since = due_before.get(&key).copied().unwrap_or_else(Instant::now);
            due_since.insert(key, since);
            if since.elapsed() >= delay
                && let Err(error) = backups.start_scheduled(&volume.name, now.as_ns()).await
            {
                tracing::debug!(volume = volume.name, %error, "scheduled backup postponed");
            }
        }
    }
}
