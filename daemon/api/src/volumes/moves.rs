//! `/swarm/moves`: moves of volumes between nodes, by the name of a volume.

use skep_model::moves::{
    DrainOutlook, MoveRequest, MoveStage, MoveStatus, NeededMove, ServiceShortfall, UnmovableTask,
};
use skep_proto::v1::{self, MovePhase};

use crate::protocol::body::{JsonBody, SortedJson};
use crate::protocol::clock;
use crate::protocol::params::Path;
use crate::{ApiError, Swarm};

/// Starts moving a volume to another node, together with the other volumes of its services.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/moves/{name}", operation_id = "VolumeMove",
    request_body = MoveRequest,
    responses((status = 200, description = "The move. The managers carry it out.", body = MoveStatus)),
))]
pub(crate) async fn start(
    swarm: Swarm,
    Path(volume): Path,
    JsonBody(MoveRequest { node, adopt, force }): JsonBody<MoveRequest>,
) -> Result<SortedJson<MoveStatus>, ApiError> {
    let node = swarm.resolve_self(node).await;
    let request = v1::MoveVolumeRequest { volume, node, adopt, force, ..Default::default() };
    Ok(SortedJson(status(swarm.control().await?.move_volume(swarm.call(request)).await?.into_inner())))
}

/// Returns the current or most recent move of a volume.
#[cfg_attr(test, utoipa::path(
    get, path = "/swarm/moves/{name}", operation_id = "VolumeMoveInspect",
    responses((status = 200, description = "The move.", body = MoveStatus)),
))]
pub(crate) async fn inspect(swarm: Swarm, Path(reference): Path) -> Result<SortedJson<MoveStatus>, ApiError> {
    let request = swarm.call(v1::GetRequest { reference });
    Ok(SortedJson(status(swarm.control().await?.get_volume_move(request).await?.into_inner())))
}

/// Cancels the move of a volume, unless the target node has already taken over.
#[cfg_attr(test, utoipa::path(
    delete, path = "/swarm/moves/{name}", operation_id = "VolumeMoveCancel",
    responses((status = 200, description = "The move. Its volumes stay on their node.", body = MoveStatus)),
))]
pub(crate) async fn cancel(swarm: Swarm, Path(reference): Path) -> Result<SortedJson<MoveStatus>, ApiError> {
    let request = swarm.call(v1::GetRequest { reference });
    Ok(SortedJson(status(swarm.control().await?.cancel_volume_move(request).await?.into_inner())))
}

fn status(view: v1::VolumeMoveView) -> MoveStatus {
    let record = view.record.unwrap_or_default();
    MoveStatus {
        stage: match record.phase() {
            MovePhase::Copying => MoveStage::Copying,
            MovePhase::Stopping => MoveStage::Stopping,
            MovePhase::LastCopy => MoveStage::LastCopy,
            MovePhase::Switched => MoveStage::Switched,
            MovePhase::Done => MoveStage::Done,
            MovePhase::Failed => MoveStage::Failed,
            MovePhase::Cancelled => MoveStage::Cancelled,
        },
        id: record.id,
        volumes: record.volumes,
        source: view.source,
        target: view.target,
        adopt: record.adopt,
        recovery: record.is_recovery,
        restore: record.is_restore,
        lost_from: record.lost.map(|lost| clock::rfc3339(lost.from_ns)),
        lost_until: record.lost.filter(|lost| lost.until_ns != 0).map(|lost| clock::rfc3339(lost.until_ns)),
        pass: record.pass,
        total_bytes: view.total_bytes,
        examined_bytes: view.examined_bytes,
        error: if record.error.is_empty() { view.waits_for } else { record.error },
        overdue: view.is_overdue,
        services: view.services,
        shortfalls: view.shortfalls.into_iter().map(shortfall).collect(),
    }
}

/// A forecast as clients get it.
pub(crate) fn outlook(forecast: v1::DrainForecast) -> DrainOutlook {
    let needed = |v1::PlannedMove { id, volumes, target, tasks }| NeededMove { id, volumes, target, tasks };
    let unmovable = |v1::StrandedTask { task, reason }| UnmovableTask { task, reason };
    DrainOutlook {
        moves: forecast.moves.into_iter().map(needed).collect(),
        stranded: forecast.stranded.into_iter().map(unmovable).collect(),
        services: forecast.services,
        arriving: forecast.arriving,
        jobs: forecast.jobs,
        shortfalls: forecast.shortfalls.into_iter().map(shortfall).collect(),
    }
}

fn shortfall(v1::Shortfall { service, running, wanted, reason, is_stuck }: v1::Shortfall) -> ServiceShortfall {
    ServiceShortfall { service, running, wanted, reason, stuck: is_stuck }
}
