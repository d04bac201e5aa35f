//! `/swarm/backups` and `/swarm/recoveries`: the scheduled backups of the whole swarm, and the way back after a loss.
//! The daemon does the work with its own rights, so these routes are only for administrators.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use futures::stream;
use skep_model::recovery::{
    RecoveryPlan, RecoveryRequest, RepositoryAccess, SavedSwarm, SwarmBackupSettings, SwarmBackupStatus,
    SwarmRestoreRequest, SwarmSaveRequest,
};
use skep_model::volume::{BackupMessage, BackupProgress, Snapshot};

use crate::backends::{BackupOrder, Restore, Restored, SwarmRecovery};
use crate::convert::write;
use crate::protocol::body::{JsonBody, SortedJson};
use crate::protocol::params::{Params, Path};
use crate::protocol::stream::json_stream;
use crate::volumes::backups::{PROGRESS_PERIOD, snapshot_out};
use crate::{ApiError, Swarm};

type Backend = State<Arc<dyn SwarmRecovery>>;
type StatusAnswer = Result<SortedJson<SwarmBackupStatus>, ApiError>;

async fn answer(swarm: &Swarm, State(backend): Backend, order: Option<BackupOrder>) -> StatusAnswer {
    swarm.control().await?;
    if let Some(order) = order {
        backend.change_backups(order).await?;
    }
    Ok(SortedJson(backend.backups().await?))
}

/// Shows the settings of the swarm's backups, and their last results.
#[cfg_attr(test, utoipa::path(
    get, path = "/swarm/backups", operation_id = "SwarmBackups",
    responses((status = 200, description = "The backups.", body = SwarmBackupStatus)),
))]
pub(crate) async fn inspect(swarm: Swarm, backend: Backend) -> StatusAnswer {
    answer(&swarm, backend, None).await
}

/// Schedules backups of the cluster state, the volumes and the images that are in no registry, and starts one now.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/backups", operation_id = "SwarmBackupsEnable",
    request_body = SwarmBackupSettings,
    responses((status = 200, description = "The repository exists, and the round has begun.", body = SwarmBackupStatus)),
))]
pub(crate) async fn enable(
    swarm: Swarm,
    backend: Backend,
    JsonBody(settings): JsonBody<SwarmBackupSettings>,
) -> StatusAnswer {
    answer(&swarm, backend, Some(BackupOrder::Enable(settings))).await
}

/// Stops the scheduled backups of the swarm. Existing backups can still be used for recovery.
#[cfg_attr(test, utoipa::path(
    delete, path = "/swarm/backups", operation_id = "SwarmBackupsDisable",
    responses((status = 200, description = "The backups.", body = SwarmBackupStatus)),
))]
pub(crate) async fn disable(swarm: Swarm, backend: Backend) -> StatusAnswer {
    answer(&swarm, backend, Some(BackupOrder::Disable)).await
}

/// Starts a backup of the whole swarm now.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/backups/rounds", operation_id = "SwarmBackupsRound",
    responses((status = 200, description = "The round has begun.", body = SwarmBackupStatus)),
))]
pub(crate) async fn begin_round(swarm: Swarm, backend: Backend) -> StatusAnswer {
    answer(&swarm, backend, Some(BackupOrder::BeginRound)).await
}

/// Backs up the cluster state and the images that are in no registry. The state includes the CA key and all secrets.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/backups/save", operation_id = "SwarmBackupsSave",
    request_body = SwarmSaveRequest,
    responses((status = 200, description = "The new snapshot.", body = SavedSwarm)),
))]
pub(crate) async fn save(
    swarm: Swarm,
    State(backend): Backend,
    JsonBody(request): JsonBody<SwarmSaveRequest>,
) -> Result<SortedJson<SavedSwarm>, ApiError> {
    swarm.control().await?;
    Ok(SortedJson(backend.save_swarm(request, swarm.caller.name.clone()).await?))
}

/// Lists the snapshots of the cluster state in a repository. Works on a node that is not in a swarm.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/backups/snapshots", operation_id = "SwarmBackupsSnapshots",
    request_body = RepositoryAccess,
    responses((status = 200, description = "The snapshots, the oldest first.", body = Vec<Snapshot>)),
))]
pub(crate) async fn snapshots(
    State(backend): Backend,
    JsonBody(repository): JsonBody<RepositoryAccess>,
) -> Result<SortedJson<Vec<Snapshot>>, ApiError> {
    Ok(SortedJson(backend.swarm_snapshots(repository).await?.iter().map(snapshot_out).collect()))
}

/// Restores the cluster state and the images from a repository, with this node as the only manager.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/backups/restore", operation_id = "SwarmBackupsRestore",
    params(skep_model::swarm::RestoreQuery),
    request_body = SwarmRestoreRequest,
    responses((status = 200, description = "The swarm is restored. Its lost volumes need a recovery.", body = Restored)),
))]
pub(crate) async fn restore(
    swarm: Swarm,
    State(backend): Backend,
    params: Params,
    JsonBody(request): JsonBody<SwarmRestoreRequest>,
) -> Result<SortedJson<Restored>, ApiError> {
    super::refuse_member(&swarm).await?;
    let (given, target) = (super::backup::restore_in(&params)?, Some(request.repository.target.clone()));
    let backup = backend.load_swarm(request).await?.into();
    let restored = swarm.cluster.restore(Restore { backup, target, ..given }).await?;
    swarm.follower.catch_up().await;
    Ok(SortedJson(restored))
}

/// Finds the newest copy of a lost volume. If the request confirms it, recovers the volume from that copy.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/recoveries/{name}", operation_id = "VolumeRecover",
    request_body = RecoveryRequest,
    responses((status = 200, description = "Lines of JSON, each with one message.", body = BackupMessage<RecoveryPlan>)),
))]
pub(crate) async fn recover(
    swarm: Swarm,
    State(backend): Backend,
    Path(volume): Path,
    JsonBody(mut request): JsonBody<RecoveryRequest>,
) -> Result<Response, ApiError> {
    swarm.control().await?;
    request.node = swarm.resolve_self(request.node).await;
    let work = Box::pin(async move { backend.recover(volume, request).await });
    // A repository may take minutes to list its snapshots.
    Ok(json_stream(stream::unfold(Some(work), |work| async move {
        let mut work = work?;
        let (line, goes_on) = match tokio::time::timeout(PROGRESS_PERIOD, &mut work).await {
            Ok(Ok(plan)) => (BackupMessage::<RecoveryPlan>::Done(plan), false),
            Ok(Err(error)) => (BackupMessage::Failed { error: error.message }, false),
            Err(_) => (BackupMessage::Progress { progress: BackupProgress::default() }, true),
        };
        Some((format!("{}\n", write(&line)), goes_on.then_some(work)))
    })))
}
