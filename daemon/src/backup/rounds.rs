//! Makes the backups of the swarm's state and volumes, and stores their results.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::StatusCode;
use serde_json::json;
use skep_api::ApiError;
use skep_backup::{SwarmContent, SwarmTarget};
use skep_domain::volumes;
use skep_domain::volumes::swarm_backups::{self, BackupPart};
use skep_model::recovery::SavedSwarm;
use skep_model::volume::{BackupRequest, BackupRun};
use skep_plan::images;
use skep_proto::time::unix_ns;
use skep_proto::v1::backup_change::Kind;
use skep_proto::v1::{BackupResult, BackupSettings, Volume};
use skep_state::State;

use super::coordinator::{Coordinator, swarm_id};
use super::requests::{self, swarm_target};

/// Time between two requests for a volume that is busy.
const BUSY_DELAY: Duration = Duration::from_secs(2);
/// The fewest snapshots that a volume keeps. Until the end of a round, the backup of the state names the former one.
const MIN_KEPT: usize = 2;
/// Time limit for one backup. A nightly one fails before the next is due.
const TIMEOUT: Duration = Duration::from_hours(20);
/// How long the leader waits for the images that it lacks. The state is backed up without the others.
const IMAGES_TIMEOUT: Duration = Duration::from_mins(30);

impl Coordinator {
    /// Makes one backup of a round. Fails if its result was not stored.
    pub(super) async fn back_up_part(&self, part: &BackupPart, round: u64, is_interim: bool) -> Result<(), ApiError> {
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
            Err(_) => failed(format!("the backup timed out after {} hours", TIMEOUT.as_secs() / 3600)),
        };
        match error.is_empty() {
            true => tracing::info!(volume, round, "a part of the swarm is backed up"),
            false => tracing::error!(volume, round, error, "part of the swarm backup failed"),
        }
        let ended_ns = unix_ns(SystemTime::now());
        let result = BackupResult { round, ended_ns, error, good_ns, snapshot, is_interim, version: None };
        self.store(Kind::Result(result), volume).await
    }

    /// The result only says what has failed although there is a snapshot.
    async fn back_up_state(&self, state: &State, settings: &BackupSettings) -> Result<BackupRun, ApiError> {
        let target = swarm_target(state, settings)?;
        let encoded = self.node.encode_state("schedule", false).await?;
        let saved = self.save_state(&target, encoded, settings.keep).await?;
        Ok(BackupRun { error: saved.errors.join("; "), ..BackupRun::default() })
    }

    /// Makes a snapshot of an encoded state, with the images that no registry has. `keep`: 0 keeps all snapshots.
    pub(super) async fn save_state(
        &self,
        target: &SwarmTarget,
        encoded: Vec<u8>,
        keep: u32,
    ) -> Result<SavedSwarm, ApiError> {
        // Read afterwards: the images of the encoded state are still in use, at least for a rollback.
        let state = self.state().await?;
        let mut images = images::without_registry(&state);
        let copy = async {
            for (image, _) in &images {
                self.copy_image(image).await;
            }
            // No service needs these, so one that no node provides does not fail the backup.
            for image in images::unused_without_registry(&state) {
                if self.copy_image(&image).await {
                    images.push((image, true));
                }
            }
        };
        // The backup takes the others from its predecessor, or names them.
        let _ = tokio::time::timeout(IMAGES_TIMEOUT, Box::pin(copy)).await;
        let content = SwarmContent { id: swarm_id(&state), state: encoded, images };
        let (store, keep) = (Arc::clone(self.node.images()), NonZeroUsize::new(keep as usize));
        let (snapshot, errors) = self.node.backups().save_swarm(target, content, store, keep).await?;
        Ok(SavedSwarm { snapshot, errors })
    }

    /// Returns whether this node has the image `NAME@DIGEST` afterwards.
    async fn copy_image(&self, image: &str) -> bool {
        let Some(worker) = self.node.member().map(|member| member.worker().clone()) else { return false };
        let copied = worker.copy_image(image).await;
        copied.inspect_err(|error| tracing::warn!(image, %error, "failed to fetch an image for the backup")).is_ok()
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
            let current =
                current.ok_or_else(|| ApiError::unavailable("the volume was missing, or its node was down"))?;
            let request = json!(BackupRequest { is_idle: swarm_backups::is_idle(&state, &current), ..request.clone() });
            match self.api.post(&current.node_id, &format!("/volumes/{}/backup", volume.name()), &request).await {
                // Another backup of the volume runs.
                Err(error) if error.status == StatusCode::CONFLICT => tokio::time::sleep(BUSY_DELAY).await,
                answer => break answer?,
            }
        };
        requests::result(answer, drop).await
    }
}
