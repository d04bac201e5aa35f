//! Answers `skep volume recover`: lists the snapshots, lets [`skep_plan::moves::recovery`] choose, and has the leader
//! store a plan that the user has confirmed. The node of the volumes does the rest.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use skep_api::ApiError;
use skep_common::labels::BackupPlan;
use skep_domain::volumes::catalogue::{Place, Storage, VolumeCopy};
use skep_domain::volumes::swarm_backups;
use skep_model::recovery::{RecoveredCopy, RecoveryPlan, RecoveryRequest, RepositoryAccess};
use skep_model::volume::{BackupRequest, Snapshot};
use skep_plan::moves::recovery::{ListedRepository, ListedSnapshot, LostVolumes, Recovery, continued_id};
use skep_proto::time::timestamp_ns;
use skep_proto::v1::control_server::Control as _;
use skep_proto::v1::{DataVersion, MoveVolumeRequest, Node, SnapshotSource, Volume};
use skep_state::State;

use super::coordinator::{Coordinator, format_time, given_target};
use super::requests::{self, is_same_target, swarm_target};
use crate::member::in_process;

/// How long a repository may take to list its snapshots.
const LIST_TIMEOUT: Duration = Duration::from_mins(2);

/// The requests that open repositories, by the name of the volume and the repository.
type Accesses = BTreeMap<(String, String), BackupRequest>;

impl Coordinator {
    pub(super) async fn recover_volume(&self, id: &str, request: &RecoveryRequest) -> Result<RecoveryPlan, ApiError> {
        let state = self.state().await?;
        let to = (!request.node.is_empty()).then(|| state.find_node(&request.node)).transpose();
        let to = to.map_err(|error| ApiError::not_found(format!("node {} is {error}", request.node)))?;
        let (lost, to) = match request.restore {
            false => (LostVolumes::of(&state, id).map_err(ApiError::conflict)?, to),
            true if request.snapshots.is_empty() => {
                return Err(ApiError::bad_request("no snapshot to restore was specified"));
            }
            true => {
                let (restored, node) = LostVolumes::to_restore(&state, id).map_err(ApiError::conflict)?;
                (restored, Some(node))
            }
        };
        let destination = lost.default_node(to.as_ref()).map_err(ApiError::conflict)?;
        let own = self.node.member().and_then(|member| state.node(&member.node_id()));
        let (mut listed, mut accesses) = (Vec::new(), Accesses::new());
        for volume in &lost.volumes {
            for (is_of_swarm, access) in repositories(&state, volume, request.repository.as_ref()).await {
                // A worker gets a password of the swarm only with the volume. Other repositories may need its files.
                let reader = own.as_ref().filter(|_| is_of_swarm).unwrap_or(&destination);
                let (target, snapshots) = match &access {
                    Ok(access) => (access.target.clone(), self.list(reader, volume, access).await),
                    Err(error) => (String::new(), Err(error.clone())),
                };
                accesses.extend(access.map(|access| ((volume.name().to_owned(), target.clone()), access)));
                let snapshots = snapshots.map_err(|error| skep_common::inline_hints(&error.message));
                listed.push(ListedRepository { volume: volume.id.clone(), target, is_of_swarm, snapshots });
            }
        }
        let recovery = lost.plan(&listed, to.as_ref(), &request.snapshots).map_err(ApiError::conflict)?;
        let plan = plan_out(&state, &lost.volumes, &recovery);
        let Some(confirmed) = &request.confirmed else { return Ok(plan) };
        if *confirmed != plan.fingerprint {
            return Err(ApiError::conflict(format!("the copies of volume {id} have changed meanwhile; try again")));
        }
        let open = |name: &str, target: &str, snapshot: &str| {
            snapshot_source(accesses.get(&(name.to_owned(), target.to_owned())).cloned().unwrap_or_default(), snapshot)
        };
        let (node, recovery) = (recovery.node.id.clone(), recovery.sources(open));
        let start = MoveVolumeRequest { node, recovery, is_restore: request.restore, ..MoveVolumeRequest::default() };
        self.manager()?.control().move_volume(in_process(start)).await?;
        Ok(plan)
    }

    async fn list(
        &self,
        node: &Node,
        volume: &Volume,
        access: &BackupRequest,
    ) -> Result<Vec<ListedSnapshot>, ApiError> {
        let read = async {
            let path = format!("/volumes/{}/backups", volume.name());
            let answer = self.api.post(&node.id, &path, &json!(access)).await?;
            // The API has limited the answer of another node.
            axum::body::to_bytes(answer, usize::MAX).await.map_err(ApiError::internal)
        };
        let late = |_| Err(ApiError::unavailable(format!("{} is unreachable", access.target)));
        let answer = tokio::time::timeout(LIST_TIMEOUT, read).await.unwrap_or_else(late);
        let answer =
            answer.map_err(|error| ApiError::new(error.status, format!("node {}: {}", node.name(), error.message)))?;
        let snapshots: Vec<Snapshot> = serde_json::from_slice(&answer).map_err(ApiError::internal)?;
        snapshots.into_iter().map(snapshot_in).collect()
    }
}

fn snapshot_in(Snapshot { id, time, data_version, .. }: Snapshot) -> Result<ListedSnapshot, ApiError> {
    let version =
        data_version.map(|version| DataVersion::of_lineage(version.lineage, version.epoch, version.generation));
    Ok(ListedSnapshot { id, started_ns: timestamp_ns(time.parse().map_err(ApiError::internal)?), version })
}

fn snapshot_source(access: BackupRequest, id: &str) -> SnapshotSource {
    let BackupRequest { target: repository, secrets, env_file, is_of_swarm, .. } = access;
    SnapshotSource { id: id.to_owned(), repository, secrets: secrets.unwrap_or_default(), env_file, is_of_swarm }
}

/// The requests that open the repositories of a volume, each with whether it is one of the swarm.
async fn repositories(
    state: &State,
    volume: &Volume,
    mut given: Option<&RepositoryAccess>,
) -> Vec<(bool, Result<BackupRequest, ApiError>)> {
    let mut found = Vec::new();
    if let Some(settings) = swarm_backups::settings(state) {
        let given = given.take_if(|given| is_same_target(&given.target, &settings.target));
        let target = given.map_or_else(|| swarm_target(state, &settings), given_target);
        found.push((true, async { requests::of_swarm(&target?, &volume.id).await }.await));
    }
    // A mirror, or a former target.
    if let Some(Ok(target)) = given.map(given_target)
        && target.exists().await
    {
        found.push((true, requests::of_swarm(&target, &volume.id).await));
        given = None;
    }
    let given = given.cloned().map(|RepositoryAccess { target, secrets }| BackupRequest {
        target,
        secrets: Some(secrets),
        ..BackupRequest::default()
    });
    let planned = || BackupPlan::has_target(&volume.backup_labels).then(|| requests::of_plan(volume));
    found.extend(given.map(Ok).or_else(planned).map(|access| (false, access)));
    found
}

fn plan_out(state: &State, lost: &[Volume], recovery: &Recovery) -> RecoveryPlan {
    let Recovery { node, choices, displaced, warnings } = recovery;
    let copy_out = |volume: &Volume| {
        let choice = &choices[&volume.id];
        let others = choice.others.iter().map(|copy| skep_api::volume_copy(copy.view(state, volume)));
        RecoveredCopy {
            volume: volume.id.clone(),
            continues_as: continued_id(volume, node),
            source: describe(choice.copy.as_ref()),
            time: choice.copy.as_ref().and_then(|copy| format_time(copy.content_ns)),
            others: others.collect(),
        }
    };
    let places: Vec<_> =
        choices.iter().map(|(id, choice)| (id, choice.copy.as_ref().map(|copy| &copy.place))).collect();
    let chosen = format!("{} {places:?} {displaced:?}", node.id);
    RecoveryPlan {
        node: node.name().to_owned(),
        node_id: node.id.clone(),
        copies: lost.iter().map(copy_out).collect(),
        warnings: warnings.clone(),
        fingerprint: hex::encode(ring::digest::digest(&ring::digest::SHA256, chosen.as_bytes())),
    }
}

fn describe(copy: Option<&VolumeCopy>) -> String {
    match copy.map(|copy| &copy.place) {
        Some(Place::Node(_, Storage::Standby)) => "the standby copy".to_owned(),
        Some(Place::Node(_, Storage::Volume(name))) => format!("its earlier copy {name}"),
        Some(Place::Node(_, Storage::Retained | Storage::Incomplete)) => "its retained copy".to_owned(),
        Some(Place::Repository { target, snapshot }) => {
            skep_common::text::line(&format!("snapshot {snapshot:.8} in {target}"), 500)
        }
        None => "no data, because it is excluded from backups".to_owned(),
    }
}
