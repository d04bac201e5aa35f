//! `/swarm/volumes`: the volumes of all nodes as the managers know them, and what that means for requests to one node.

use skep_engine::{Engine, VolumeClaims};
use skep_model::volume::{CopyRole, SwarmVolume, VolumeCopy, VolumeStandby, VolumeState};
use skep_proto::v1;
use tonic::Code;

use crate::backends::SwarmState;
use crate::protocol::body::SortedJson;
use crate::protocol::clock;
use crate::{ApiError, Swarm};

/// Lists the named volumes of all nodes, missing volumes, and the bind mounts that pin services to a node.
#[cfg_attr(test, utoipa::path(
    get, path = "/swarm/volumes", operation_id = "SwarmVolumes",
    responses((status = 200, description = "One element for each volume on each node.", body = Vec<SwarmVolume>)),
))]
pub(crate) async fn list(swarm: Swarm) -> Result<SortedJson<Vec<SwarmVolume>>, ApiError> {
    let listed = swarm.control().await?.list_volumes(swarm.call(v1::Empty {})).await?.into_inner();
    let own = swarm.node.facts().await.swarm.node_id;
    Ok(SortedJson(listed.volumes.into_iter().map(|view| volume_out(view, own.as_str())).collect()))
}

fn volume_out(view: v1::VolumeView, own_node_id: &str) -> SwarmVolume {
    let state = match view.state() {
        v1::VolumeState::Local => VolumeState::Local,
        v1::VolumeState::Ready => VolumeState::Ready,
        v1::VolumeState::Moving => VolumeState::Moving,
        v1::VolumeState::Missing => VolumeState::Missing,
        v1::VolumeState::Ambiguous => VolumeState::Ambiguous,
        v1::VolumeState::Copy => VolumeState::Copy,
        v1::VolumeState::Retained => VolumeState::Retained,
    };
    let facts = view.facts.unwrap_or_default();
    SwarmVolume {
        name: view.name,
        node: view.hostname,
        is_here: view.node_id == own_node_id,
        node_id: view.node_id,
        state,
        services: view.services,
        stack: view.stack,
        standby: view.standby.map(|standby| VolumeStandby {
            node: standby.hostname,
            current: standby.is_current,
            content_at: time(standby.content_ns),
            automatic: standby.is_automatic,
        }),
        size: facts.size_bytes,
        changed_at: time(facts.changed_ns),
        has_backup_plan: view.has_backup_plan,
        needs_recovery: view.needs_recovery,
        last_backup: time(facts.backup_ns),
        last_backup_failed: facts.backup_failed,
        copies: view.copies.into_iter().map(volume_copy).collect(),
        copy_of: Some(view.copy_of).filter(|name| !name.is_empty()),
    }
}

/// A copy of a volume as clients get it.
pub fn volume_copy(view: v1::CopyView) -> VolumeCopy {
    let role = match view.role() {
        v1::CopyRole::Primary => CopyRole::Primary,
        v1::CopyRole::Standby => CopyRole::Standby,
        v1::CopyRole::Retained => CopyRole::Retained,
        v1::CopyRole::Backup => CopyRole::Backup,
        v1::CopyRole::Unverified => CopyRole::Unverified,
        v1::CopyRole::Incomplete => CopyRole::Incomplete,
    };
    let v1::CopyView { location, name, content_ns, is_available, .. } = view;
    VolumeCopy { role, location, name, content_at: time(content_ns), available: is_available }
}

fn time(unix_ns: i64) -> Option<String> {
    (unix_ns != 0).then(|| clock::rfc3339(unix_ns))
}

/// On a manager, ends a volume that this node does not have: one that is missing, or a directory. Returns whether there
/// was one.
///
/// # Errors
/// The volume is on another node. Its data is removed only by a request that names the node.
pub(super) async fn forget(swarm: &Swarm, engine: &Engine, name: &str) -> Result<bool, ApiError> {
    let Some(control) = swarm.cluster.control() else { return Ok(false) };
    let (volumes, owned) = (engine.volumes().clone(), name.to_owned());
    if tokio::task::spawn_blocking(move || volumes.is_present(&owned)).await? {
        return Ok(false);
    }
    // The directory may have vanished since the last report.
    engine.volumes().notify();
    engine.volumes().wait_until_reported().await;
    match control.remove_volume(swarm.call(v1::GetRequest { reference: name.to_owned() })).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::NotFound => Ok(false),
        Err(status) if status.code() == Code::FailedPrecondition => Err(ApiError::conflict(status.message())),
        Err(status) => Err(status.into()),
    }
}

/// What the swarm expects of this node's volumes. `None`: the node is a member, but has not heard from a manager.
pub(super) async fn claims(swarm: &Swarm, engine: &Engine) -> Option<VolumeClaims> {
    match swarm.node.facts().await.swarm.state {
        SwarmState::Inactive => Some(VolumeClaims::new()),
        _ => engine.volumes().claims(),
    }
}

/// Whether this node is in a swarm, and does not know of services that follow its volume with this name.
pub(super) async fn is_unclaimed(swarm: &Swarm, engine: &Engine, name: &str) -> bool {
    let claim = engine.volumes().claim(name);
    !claim.named && !claim.has_data && !matches!(swarm.node.facts().await.swarm.state, SwarmState::Inactive)
}
