//! On the leader, makes the backups that [`skep_domain::volumes::swarm_backups`] names as due, and stores their
//! results.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::StatusCode;
use serde_json::json;
use skep_api::ApiError;
use skep_backup::SwarmContent;
use skep_domain::volumes;
use skep_domain::volumes::swarm_backups::{self, BackupPart};
use skep_model::volume::{BackupRequest, BackupRun};
use skep_plan::images;
use skep_proto::time::unix_ns;
use skep_proto::v1::backup_change::Kind;
use skep_proto::v1::{BackupResult, BackupSettings, Volume};
use skep_state::State;
use tokio::task::JoinSet;

use super::coordinator::{Coordinator, swarm_id};
use super::requests::{self, swarm_target};

/// Time between two checks of what is due.
const INTERVAL: Duration = Duration::from_secs(2);
/// The fewest snapshots that a volume keeps. Until the end of a round, the backup of the state names the former one.
const MIN_KEPT: usize = 2;
/// Time limit for one backup. A nightly one fails before the next is due.
const TIMEOUT: Duration = Duration::from_hours(20);
/// How long the leader waits for the images that it lacks. The state is backed up without the others.
const IMAGES_TIMEOUT: Duration = Duration::from_mins(30);

impl Coordinator {
    /// Runs until it is dropped.
    pub(crate) async fn follow_schedule(self: Arc<Self>) {
        let (mut running, mut parts) = (JoinSet::new(), Vec::<BackupPart>::new());
        loop {
            let leader = self.node.manager().filter(|manager| manager.raft().leadership().borrow().is_self);
            let state = leader.map(|manager| State::clone(&manager.store().view().state));
            if let Some((backups, state)) = state.and_then(|state| Some((swarm_backups::enabled(&state)?, state))) {
                let now = SystemTime::now().into();
                for part in swarm_backups::due(&state, now, &parts) {
                    let is_interim = part.volume.is_none() && swarm_backups::has_pending_volumes(&state);
                    parts.push(part.clone());
                    running.spawn(Box::pin(Arc::clone(&self).attempt(part, backups.round, is_interim)));
                }
                if swarm_backups::next_round(&state, now).is_some_and(|at| at <= now)
                    && let Err(error) = self.store(Kind::BeginRound(backups.round + 1), "").await
                {
                    tracing::warn!(%error, "the round of backups has not begun");
                }
            } else {
                // The next leader repeats them.
                running.shutdown().await;
                parts.clear();
                self.node.until_manager().await;
            }
            tokio::select! {
                Some(Ok(id)) = running.join_next() => parts.retain(|part| part.id() != id),
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }

    /// Makes one backup. Returns the id of its part.
    async fn attempt(self: Arc<Self>, part: BackupPart, round: u64, is_interim: bool) -> String {
        let (volume, started_ns) = (part.id(), unix_ns(SystemTime::now()));
        let work = async {
            let state = self.state().await?;
            let settings = swarm_backups::settings(&state).unwrap_or_default();
            match &part.volume {
                Some(volume) => self.back_up_volume(&state, &settings, volume).await,
                None => self.back_up_state(&state, &settings).await,
            }
        };
        let failed = |error| (0, BackupRun { error, ..BackupRun::default() });
        let (good_ns, BackupRun { snapshot, error, .. }) = match tokio::time::timeout(TIMEOUT, Box::pin(work)).await {
            Ok(Ok(run)) => (started_ns, run),
            Ok(Err(error)) if error.message.is_empty() => failed(error.status.to_string()),
            Ok(Err(error)) => failed(error.message),
            Err(_) => failed(format!("it has not ended within {} hours", TIMEOUT.as_secs() / 3600)),
        };
        match error.is_empty() {
            true => tracing::info!(volume, round, "a part of the swarm is backed up"),
            false => tracing::error!(volume, round, error, "the backup of a part of the swarm has failed"),
        }
        let result = BackupResult { round, ended_ns: unix_ns(SystemTime::now()), error, good_ns, snapshot, is_interim };
        if let Err(error) = self.store(Kind::Result(result), volume).await {
            tracing::warn!(volume, %error, "the result of the backup is not stored, so it is repeated");
            tokio::time::sleep(INTERVAL).await;
        }
        volume.to_owned()
    }

    /// The result only says what has failed although there is a snapshot.
    async fn back_up_state(&self, state: &State, settings: &BackupSettings) -> Result<BackupRun, ApiError> {
        let target = swarm_target(state, settings)?;
        let encoded = self.node.backup("schedule".to_owned()).await?;
        // Read afterwards: the images of the encoded state are still in use, at least for a rollback.
        let images = images::without_registry(&self.state().await?);
        let copy = async {
            for (image, _) in &images {
                let Some(worker) = self.node.member().map(|member| member.worker().clone()) else { return };
                if let Err(error) = worker.copy_image(image).await {
                    tracing::warn!(image, %error, "no node provides the image for the backup");
                }
            }
        };
        // The backup takes the others from its predecessor, or names them.
        let _ = tokio::time::timeout(IMAGES_TIMEOUT, Box::pin(copy)).await;
        let content = SwarmContent { id: swarm_id(state), state: encoded, images };
        let (store, keep) = (Arc::clone(self.node.images()), NonZeroUsize::new(settings.keep as usize));
        let error = self.backups.save_swarm(&target, content, store, keep).await?.join("; ");
        Ok(BackupRun { error, ..BackupRun::default() })
    }

    async fn back_up_volume(
        &self,
        state: &State,
        settings: &BackupSettings,
        volume: &Volume,
    ) -> Result<BackupRun, ApiError> {
        let keep = (settings.keep > 0).then(|| MIN_KEPT.max(settings.keep as usize));
        let request = BackupRequest { keep, ..requests::of_swarm(&swarm_target(state, settings)?, &volume.id).await? };
        let answer = loop {
            let state = self.state().await?;
            let current = state.volume(volume.id()).filter(|volume| !volumes::is_unavailable(&state, volume));
            let current = current.ok_or_else(|| ApiError::unavailable("it was missing, or its node was down"))?;
            let request = json!(BackupRequest { is_idle: swarm_backups::is_idle(&state, &current), ..request.clone() });
            match self.api.post(&current.node_id, &format!("/volumes/{}/backup", volume.name()), &request).await {
                // Another backup of the volume runs.
                Err(error) if error.status == StatusCode::CONFLICT => tokio::time::sleep(INTERVAL).await,
                answer => break answer?,
            }
        };
        requests::result(answer, drop).await
    }
}
