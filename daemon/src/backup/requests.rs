//! Requests of a manager about the backups of a volume: which repository they name, and how their answers are read.

use std::time::{Duration, SystemTime};

use axum::body::Body;
use futures::TryStreamExt as _;
use serde::de::DeserializeOwned;
use skep_api::ApiError;
use skep_api::backends::{EngineNode, RepositoryUse};
use skep_backup::{Secrets, SwarmTarget};
use skep_common::Hinted;
use skep_common::labels::BackupPlan;
use skep_domain::volumes::{self, swarm_backups};
use skep_model::volume::{BackupMessage, BackupProgress, BackupRequest, BackupRun};
use skep_proto::id::{OwnedNodeId, VolumeId};
use skep_proto::time::unix_ns;
use skep_proto::v1::backup_change::Kind;
use skep_proto::v1::control_server::Control as _;
use skep_proto::v1::{BackupChange, BackupResult, BackupSettings, Role, Volume};
use skep_state::State;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::member::in_process;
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
pub(super) async fn of_swarm(target: &SwarmTarget, id: &str) -> Result<BackupRequest, ApiError> {
    let (target, Secrets { values, is_of_swarm }) = target.of_volume(id).await?;
    Ok(BackupRequest { target, secrets: Some(values), is_of_swarm, ..BackupRequest::default() })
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

/// See [`skep_api::backends::OtherNodes::complete_backup_request`].
pub(crate) async fn complete(
    node: &Node,
    name: &str,
    destination: Option<&EngineNode>,
    purpose: RepositoryUse,
    request: &mut BackupRequest,
) -> Result<Option<OwnedNodeId>, ApiError> {
    let (Some(manager), Some(member)) = (node.manager(), node.member()) else { return Ok(None) };
    // Only the labels on the node decide about that backup.
    if request.scheduled_at.is_some() && purpose == RepositoryUse::Backup {
        *request = BackupRequest { scheduled_at: request.scheduled_at, ..BackupRequest::default() };
        return Ok(None);
    }
    let (state, own_id) = (manager.store().view().state, member.node_id().to_string());
    let settings = swarm_backups::settings(&state);
    let names_swarm = settings.as_ref().is_some_and(|settings| is_same_target(&settings.target, &request.target));
    let id = if purpose == RepositoryUse::Restore && !request.from.is_empty() {
        request.from.clone()
    } else {
        name.to_owned()
    };
    if !request.target.is_empty() && (!names_swarm || purpose == RepositoryUse::Backup) {
        return withhold_password(&state, &id, destination, purpose, request).await.map(|()| None);
    }
    let is_list = purpose == RepositoryUse::List;
    let mut node_id = destination.filter(|node| !(is_list && node.is_down)).map_or(own_id, |node| node.id.to_string());
    let volume = state.volume(VolumeId::new(&id));
    // Its node may not know yet that it has older data.
    if purpose == RepositoryUse::Backup
        && volume.as_ref().is_some_and(|volume| volume.node_id == node_id && volumes::is_unavailable(&state, volume))
    {
        let message = format!("volume {name} is missing, or its node is down");
        return Err(ApiError::conflict(Hinted::new(message, "\"skep status\" shows your choices")));
    }
    // The report of this node may lack the user's last change.
    let labels = match node_id == member.node_id().as_str() {
        true => node.engine().volumes().find(name).ok().map(|local| local.labels.clone()),
        false => volumes::copies(&state, name)
            .into_iter()
            .find(|(node, _)| node.id == node_id)
            .map(|(_, copy)| copy.backup_labels),
    };
    let planned = volume.as_deref().filter(|volume| !names_swarm && BackupPlan::has_target(&volume.backup_labels));
    let known = match (planned, settings) {
        _ if !names_swarm && labels.is_some_and(|labels| BackupPlan::has_target(&labels)) => None,
        // Another copy must not become the newest backup.
        _ if purpose == RepositoryUse::Backup && volume.as_ref().is_none_or(|volume| volume.node_id != node_id) => None,
        // Only that node is sure to have the file with the password.
        (Some(volume), _) if is_list && destination.is_none() && !volumes::is_unavailable(&state, volume) => {
            node_id.clone_from(&volume.node_id);
            None
        }
        (Some(volume), _) => (purpose != RepositoryUse::Backup).then(|| of_plan(volume)).transpose()?,
        (None, Some(settings)) if purpose != RepositoryUse::Backup || swarm_backups::enabled(&state).is_some() => {
            Some(of_swarm(&swarm_target(&state, &settings)?, &id).await?)
        }
        (None, _) => None,
    };
    if let Some(known) = known {
        redirect(request, &id, known);
    }
    Ok(Some(node_id.into()))
}

/// Gives a request about the volume with this id the repository of `known`.
fn redirect(request: &mut BackupRequest, id: &str, known: BackupRequest) {
    // The id of a replica's volume ends with its name.
    let from = id.rsplit(':').next().unwrap_or_default().to_owned();
    let BackupRequest { snapshot, force, .. } = std::mem::take(request);
    *request = BackupRequest { snapshot, force, from, ..known };
}

/// Checks a request with a user's password. That for the backups of a swarm opens the key of its CA, so a node gets
/// only what is derived from it, also for a mirror or a former target.
async fn withhold_password(
    state: &State,
    id: &str,
    destination: Option<&EngineNode>,
    purpose: RepositoryUse,
    request: &mut BackupRequest,
) -> Result<(), ApiError> {
    let secrets = request.secrets.clone().filter(|_| !request.is_of_swarm);
    let given = secrets.map(|values| SwarmTarget::new(&request.target, Secrets { values, is_of_swarm: true }));
    // The node reports a missing password.
    let Some(Ok(given)) = given else { return Ok(()) };
    if given.exists().await {
        if purpose == RepositoryUse::Backup {
            let message = format!("{} already contains the backups of a swarm", request.target);
            return Err(ApiError::conflict(Hinted::new(
                message,
                "choose another repository, or leave out --repository",
            )));
        }
        redirect(request, id, of_swarm(&given, id).await?);
        return Ok(());
    }
    let own = swarm_backups::settings(state).and_then(|settings| swarm_target(state, &settings).ok());
    let worker =
        destination.filter(|engine| state.node(&engine.id).is_none_or(|node| node.spec().role() != Role::Manager));
    match worker.filter(|_| own.is_some_and(|own| own.has_same_password(&given))) {
        Some(worker) => Err(ApiError::conflict(Hinted::new(
            format!("worker {} must not get the password of the swarm's backups", worker.name),
            "use a manager, or give this repository another password",
        ))),
        None => Ok(()),
    }
}

/// See [`skep_api::backends::OtherNodes::note_swarm_backup`].
pub(crate) async fn note_backup(node: &Node, volume: String, good_ns: i64, run: BackupRun) -> Result<(), ApiError> {
    let manager = node.manager().ok_or_else(|| ApiError::unavailable("this node is not a manager"))?;
    let round = swarm_backups::stored(&manager.store().view().state).unwrap_or_default().round;
    let (BackupRun { snapshot, error, .. }, ended_ns) = (run, unix_ns(SystemTime::now()));
    let result = BackupResult { round, ended_ns, error, good_ns, snapshot, is_interim: false, version: None };
    manager.control().change_backups(in_process(BackupChange { kind: Some(Kind::Result(result)), volume })).await?;
    Ok(())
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
