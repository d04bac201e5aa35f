//! Carries out `skep volume recover`: lists the snapshots, lets [`skep_plan::moves::recovery`] choose, restores what it
//! has chosen, and then has the node adopt all volumes at once. A repeated request begins again.

use std::time::Duration;

use serde_json::json;
use skep_api::ApiError;
use skep_common::labels::BackupPlan;
use skep_domain::volumes::swarm_backups;
use skep_model::recovery::{RecoveredCopy, RecoveryPlan, RecoveryRequest, RepositoryAccess};
use skep_model::volume::{BackupProgress, BackupRequest, RestoredVolume, Snapshot};
use skep_plan::moves;
use skep_plan::moves::recovery::{CandidateCopy, CopySource, LostVolumes, Recovery, RepositoryContent};
use skep_proto::time::timestamp_ns;
use skep_proto::v1::control_server::Control as _;
use skep_proto::v1::{MovePhase, MoveVolumeRequest, Node, Volume};
use skep_state::State;
use tokio::sync::watch;
use tokio::time::Instant;

use super::coordinator::{Coordinator, format_time, given_target};
use super::requests::{self, is_same_target, swarm_target};
use crate::member::in_process;

/// How long a repository may take to list its snapshots.
const LIST_TIMEOUT: Duration = Duration::from_mins(2);
/// How long an adoption may take. That of a standby copy waits for the end of a lease.
const ADOPTION_TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Coordinator {
    pub(super) async fn recover_volume(
        &self,
        name: &str,
        request: &RecoveryRequest,
        progress: &watch::Sender<BackupProgress>,
    ) -> Result<RecoveryPlan, ApiError> {
        let state = self.state().await?;
        let to = (!request.node.is_empty()).then(|| state.find_node(&request.node)).transpose();
        let to = to.map_err(|_| ApiError::not_found(format!("{} is not the name or id of one node", request.node)))?;
        let lost = LostVolumes::of(&state, name).map_err(ApiError::conflict)?;
        let destination = lost.default_node(to.as_ref()).map_err(ApiError::conflict)?;
        let own = self.node.member().and_then(|member| state.node(&member.node_id()));
        let (mut contents, mut accesses) = (Vec::new(), Vec::new());
        for volume in &lost.volumes {
            for (is_of_swarm, access) in repositories(&state, volume, request.repository.as_ref()).await {
                // A worker gets a password of the swarm only with the volume. Other repositories may need its files.
                let reader = own.as_ref().filter(|_| is_of_swarm).unwrap_or(&destination);
                let listed =
                    async { self.list(reader, &volume.id, access.as_ref().map_err(Clone::clone)?).await }.await;
                let error = listed.as_ref().err().map(|error| skep_common::inline_hints(&error.message));
                let snapshots = listed.unwrap_or_default();
                contents.push(RepositoryContent { volume: volume.id.clone(), is_of_swarm, snapshots, error });
                accesses.extend(access.map(|access| (&volume.id, access)));
            }
        }
        let recovery = lost.choose(&contents, to.as_ref(), &request.snapshots).map_err(ApiError::conflict)?;
        let plan = plan_out(&recovery);
        let Some(confirmed) = &request.confirmed else { return Ok(plan) };
        if *confirmed != plan.fingerprint {
            return Err(ApiError::conflict(format!("the copies of volume {name} have changed meanwhile; try again")));
        }
        let node = &recovery.node;
        // A restore prepares the place of the empty volumes, too.
        let (empty, others): (Vec<_>, Vec<_>) =
            recovery.copies.iter().partition(|copy| copy.1.source == CopySource::Empty);
        for (name, copy) in others.into_iter().chain(empty) {
            match &copy.source {
                CopySource::Backup { target, snapshot, .. } => {
                    let access = accesses.iter().find(|(volume, access)| *volume == name && access.target == *target);
                    let (_, access) = access.ok_or_else(|| ApiError::internal("the snapshot has no repository"))?;
                    let (snapshot, displace) = (snapshot.clone(), recovery.displaced.contains(name));
                    let together = recovery.copies.keys().filter(|_| recovery.to_subvolume).cloned().collect();
                    let restore = json!(BackupRequest { snapshot, displace, together, ..access.clone() });
                    let answer = self.api.post(&node.id, &format!("/volumes/{name}/restore"), &restore).await?;
                    requests::result::<RestoredVolume>(answer, |now| drop(progress.send_replace(now))).await?;
                }
                CopySource::Empty => drop(self.api.post(&node.id, "/volumes/create", &json!({ "Name": name })).await?),
                CopySource::Standby(_) | CopySource::Earlier(_) => {}
            }
        }
        let (volume, lost_volumes) = (name.to_owned(), recovery.copies.keys().cloned().collect());
        let adoption = MoveVolumeRequest { volume, node: node.id.clone(), adopt: true, force: true, lost_volumes };
        self.manager()?.control().move_volume(in_process(adoption)).await?;
        for name in recovery.copies.keys() {
            self.await_adoption(name, node).await?;
        }
        Ok(plan)
    }

    async fn list(&self, node: &Node, volume: &str, access: &BackupRequest) -> Result<Vec<CandidateCopy>, ApiError> {
        let read = async {
            let answer = self.api.post(&node.id, &format!("/volumes/{volume}/backups"), &json!(access)).await?;
            // The API has limited the answer of another node.
            axum::body::to_bytes(answer, usize::MAX).await.map_err(ApiError::internal)
        };
        let late = |_| Err(ApiError::unavailable(format!("{} is unreachable", access.target)));
        let answer = tokio::time::timeout(LIST_TIMEOUT, read).await.unwrap_or_else(late);
        let answer =
            answer.map_err(|error| ApiError::new(error.status, format!("node {}: {}", node.name(), error.message)))?;
        let candidate = |Snapshot { id, time, host }| {
            let source = CopySource::Backup { target: access.target.clone(), snapshot: id, host };
            Ok(CandidateCopy { source, content_ns: timestamp_ns(time.parse().map_err(ApiError::internal)?) })
        };
        serde_json::from_slice::<Vec<Snapshot>>(&answer)
            .map_err(ApiError::internal)?
            .into_iter()
            .map(candidate)
            .collect()
    }

    async fn await_adoption(&self, name: &str, node: &Node) -> Result<(), ApiError> {
        let (deadline, place) = (Instant::now() + ADOPTION_TIMEOUT, node.name());
        while Instant::now() < deadline {
            // The managers may be electing a leader.
            match self.state().await.ok().and_then(|state| moves::find(&state, name)) {
                Some(last) if last.phase() == MovePhase::Done && last.target_node_id == node.id => return Ok(()),
                Some(last) if last.phase() >= MovePhase::Done => {
                    let why =
                        if last.error.is_empty() { "another request cancelled the adoption" } else { &last.error };
                    return Err(ApiError::conflict(format!("node {place} has not adopted volume {name}: {why}")));
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        Err(ApiError::unavailable(format!("node {place} has not adopted volume {name} yet; see \"skep status\"")))
    }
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

fn plan_out(Recovery { node, copies, displaced, warnings, .. }: &Recovery) -> RecoveryPlan {
    let copy_out = |(name, copy): (&String, &CandidateCopy)| RecoveredCopy {
        volume: name.clone(),
        source: match &copy.source {
            CopySource::Standby(_) => "the standby copy".to_owned(),
            CopySource::Earlier(_) => "the copy that this node has kept".to_owned(),
            CopySource::Backup { target, snapshot, host } => {
                skep_common::text::line(&format!("snapshot {snapshot:.8} of {host} in {target}"), 500)
            }
            CopySource::Empty => "no data, because it is excluded from backups".to_owned(),
        },
        time: format_time(copy.content_ns),
    };
    let sources: Vec<_> = copies.iter().map(|(name, copy)| (name, &copy.source)).collect();
    let chosen = format!("{} {sources:?} {displaced:?}", node.id);
    RecoveryPlan {
        node: node.name().to_owned(),
        node_id: node.id.clone(),
        copies: copies.iter().map(copy_out).collect(),
        warnings: warnings.clone(),
        fingerprint: hex::encode(ring::digest::digest(&ring::digest::SHA256, chosen.as_bytes())),
    }
}
