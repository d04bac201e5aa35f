//! Requests of a manager about the backups of a volume: which repository they name, and how their answers are read.

use std::time::Duration;

use axum::body::Body;
use futures::TryStreamExt as _;
use serde::de::DeserializeOwned;
use skep_api::ApiError;
use skep_api::facilities::{EngineNode, RepositoryUse};
use skep_backup::{Secrets, SwarmTarget};
use skep_common::labels::BackupPlan;
use skep_model::volume::{BackupMessage, BackupProgress, BackupRequest};
use skep_plan::{swarm_backups, volumes};
use skep_proto::id::{OwnedNodeId, VolumeId};
use skep_proto::v1::{BackupSettings, Volume};
use skep_state::State;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::node::Node;

/// A node reports its progress each second.
const SILENCE: Duration = Duration::from_mins(2);
/// Size limit of one such report in bytes.
const MAX_LINE: usize = 1 << 20;

/// The place of the swarm's backups, with the content of their secret.
pub(super) fn swarm_target(state: &State, settings: &BackupSettings) -> Result<SwarmTarget, ApiError> {
    let secret = swarm_backups::check(state, settings).map_err(ApiError::bad_request)?;
    Ok(SwarmTarget::new(&settings.target, Secrets::parse(&secret.spec().data)?)?)
}

/// A request for the repository that the volume with this id has among the swarm's backups.
pub(super) async fn of_swarm(target: &SwarmTarget, id: &str, keep: u32) -> Result<BackupRequest, ApiError> {
    let (target, Secrets { values, is_of_swarm }) = target.of_volume(id).await?;
    let keep = (keep > 0).then_some(keep as usize);
    Ok(BackupRequest { target, secrets: Some(values), is_of_swarm, keep, ..BackupRequest::default() })
}

/// A request for the repository of a volume's own plan.
pub(super) fn of_plan(volume: &Volume) -> Result<BackupRequest, ApiError> {
    let refusal = || format!("no manager has confirmed the schedule of volume {}, so name its repository", volume.id);
    let BackupPlan { target, env_file, .. } =
        volumes::confirmed_plan(volume).ok_or_else(|| ApiError::conflict(refusal()))?;
    Ok(BackupRequest { target, env_file, ..BackupRequest::default() })
}

pub(super) fn is_same_target(a: &str, b: &str) -> bool {
    a.trim_end_matches('/') == b.trim_end_matches('/')
}

/// See [`skep_api::facilities::OtherNodes::complete_backup_request`].
pub(crate) async fn complete(
    node: &Node,
    name: &str,
    destination: Option<&EngineNode>,
    purpose: RepositoryUse,
    request: &mut BackupRequest,
) -> Result<Option<OwnedNodeId>, ApiError> {
    let (Some(manager), Some(member)) = (node.manager(), node.member()) else { return Ok(None) };
    let (state, own_id) = (manager.store().view().state, member.node_id().to_string());
    let settings = swarm_backups::settings(&state);
    let names_swarm = settings.as_ref().is_some_and(|settings| is_same_target(&settings.target, &request.target));
    if !request.target.is_empty() && (!names_swarm || purpose == RepositoryUse::Backup) {
        return Ok(None);
    }
    let is_list = purpose == RepositoryUse::List;
    let mut node_id = destination.filter(|it| !(is_list && it.is_down)).map_or(own_id, |it| it.id.to_string());
    let id = if purpose == RepositoryUse::Restore && !request.from.is_empty() {
        request.from.clone()
    } else {
        name.to_owned()
    };
    let volume = state.volume(VolumeId::new(&id));
    // The report of this node may lack the user's last change.
    let labels = match node_id == member.node_id().as_str() {
        true => node.engine().volumes().find(name).ok().map(|local| local.labels.clone()),
        false => {
            volumes::copies(&state, name).into_iter().find(|(it, _)| it.id == node_id).map(|(_, it)| it.backup_labels)
        }
    };
    let planned = volume.as_deref().filter(|it| !names_swarm && BackupPlan::has_target(&it.backup_labels));
    let known = match (planned, settings) {
        _ if !names_swarm && labels.is_some_and(|labels| BackupPlan::has_target(&labels)) => None,
        // Another copy must not become the newest backup.
        _ if purpose == RepositoryUse::Backup && volume.as_ref().is_none_or(|it| it.node_id != node_id) => None,
        // Only that node is sure to have the file with the password.
        (Some(volume), _) if is_list && destination.is_none() && !volumes::is_unavailable(&state, volume) => {
            node_id.clone_from(&volume.node_id);
            None
        }
        (Some(volume), _) => (purpose != RepositoryUse::Backup).then(|| of_plan(volume)).transpose()?,
        (None, Some(settings)) if purpose != RepositoryUse::Backup || swarm_backups::enabled(&state).is_some() => {
            Some(of_swarm(&swarm_target(&state, &settings)?, &id, settings.keep).await?)
        }
        (None, _) => None,
    };
    if let Some(known) = known {
        // The id of a replica's volume ends with its name.
        let from = id.rsplit(':').next().unwrap_or_default().to_owned();
        *request = BackupRequest { snapshot: request.snapshot.clone(), force: request.force, from, ..known };
    }
    Ok(Some(node_id.into()))
}

/// Reads the answer to a backup or restore until its result.
pub(super) async fn result<T: DeserializeOwned>(answer: Body, show: impl Fn(BackupProgress)) -> Result<T, ApiError> {
    let reader = StreamReader::new(answer.into_data_stream().map_err(std::io::Error::other));
    let mut lines = FramedRead::new(reader, LinesCodec::new_with_max_length(MAX_LINE));
    while let Ok(Ok(Some(line))) = tokio::time::timeout(SILENCE, lines.try_next()).await {
        match serde_json::from_str(&line).map_err(ApiError::internal)? {
            BackupMessage::Progress { progress } => show(progress),
            BackupMessage::Failed { error } => return Err(ApiError::internal(error)),
            BackupMessage::Done(result) => return Ok(result),
        }
    }
    Err(ApiError::unavailable("the connection to the node of the volume was lost"))
}
