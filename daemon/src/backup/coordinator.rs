//! Answers the API's requests about the backups of the swarm.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use skep_api::backends::{BackupOrder, SwarmRecovery};
use skep_api::{Api, ApiError};
use skep_backup::{Secrets, Snapshot, SwarmTarget};
use skep_domain::volumes::schedule;
use skep_domain::volumes::swarm_backups::{self, BackupPart};
use skep_manager::Manager;
use skep_model::recovery::{
    BackedUpPart, DEFAULT_SCHEDULE, RecoveryPlan, RecoveryRequest, RepositoryAccess, SavedSwarm, SwarmBackupSettings,
    SwarmBackupStatus, SwarmRestoreRequest, SwarmSaveRequest,
};
use skep_proto::v1::backup_change::Kind;
use skep_proto::v1::control_server::Control as _;
use skep_proto::v1::{BackupChange, BackupSettings};
use skep_state::State;

use super::requests::{is_same_target, swarm_target};
use crate::member::in_process;
use crate::node::Node;

/// How long a quorum of managers may take to confirm that the state is current.
const READ_DEADLINE: Duration = Duration::from_secs(10);

/// Lets the nodes of the swarm back up and restore their volumes.
pub(crate) struct Coordinator {
    pub(crate) node: Arc<Node>,
    /// Forwards requests to other nodes.
    pub(crate) api: Api,
}

impl Coordinator {
    pub(super) fn manager(&self) -> Result<Arc<Manager>, ApiError> {
        self.node.manager().ok_or_else(|| ApiError::unavailable("this node is not a manager"))
    }

    /// The state with all acknowledged changes.
    pub(super) async fn state(&self) -> Result<State, ApiError> {
        let manager = self.manager()?;
        manager.raft().read_barrier(READ_DEADLINE).await.map_err(ApiError::unavailable)?;
        Ok(State::clone(&manager.store().view().state))
    }

    /// `volume`: see [`BackupChange::volume`].
    pub(super) async fn store(&self, kind: Kind, volume: &str) -> Result<(), ApiError> {
        let change = BackupChange { kind: Some(kind), volume: volume.to_owned() };
        self.manager()?.control().change_backups(in_process(change)).await?;
        Ok(())
    }

    /// Completes settings, and checks them by opening the repository.
    async fn prepare(&self, state: &State, given: SwarmBackupSettings) -> Result<BackupSettings, ApiError> {
        let first = || BackupSettings { schedule: DEFAULT_SCHEDULE.to_owned(), ..BackupSettings::default() };
        let old = swarm_backups::settings(state).unwrap_or_else(first);
        let settings = BackupSettings {
            target: given.target.unwrap_or(old.target),
            secret: given.secret.unwrap_or(old.secret),
            schedule: given.schedule.unwrap_or(old.schedule),
            time_zone: given.time_zone.unwrap_or(old.time_zone),
            keep: given.keep.unwrap_or(old.keep),
        };
        if settings.target.is_empty() || settings.secret.is_empty() {
            return Err(ApiError::bad_request(
                "the first swarm backup needs a repository and a secret with the repository's password",
            ));
        }
        self.node.backups().prepare_swarm(&swarm_target(state, &settings)?, swarm_id(state)).await?;
        Ok(settings)
    }
}

impl SwarmRecovery for Coordinator {
    fn backups(&self) -> BoxFuture<'_, Result<SwarmBackupStatus, ApiError>> {
        Box::pin(async { Ok(status(&self.state().await?)) })
    }

    fn change_backups(&self, order: BackupOrder) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let state = self.state().await?;
            let kind = match order {
                BackupOrder::Enable(given) => Kind::Enable(self.prepare(&state, given).await?),
                BackupOrder::Disable => Kind::Disable(true),
                BackupOrder::BeginRound => {
                    Kind::BeginRound(swarm_backups::stored(&state).unwrap_or_default().round + 1)
                }
            };
            self.store(kind, "").await
        })
    }

    fn save_swarm(&self, request: SwarmSaveRequest, user: String) -> BoxFuture<'_, Result<SavedSwarm, ApiError>> {
        Box::pin(async move {
            let (state, target) = (self.state().await?, given_target(&request.repository)?);
            let has_volumes = swarm_backups::settings(&state)
                .is_some_and(|settings| is_same_target(&settings.target, &request.repository.target));
            self.node.backups().prepare_swarm(&target, swarm_id(&state)).await?;
            let encoded = self.node.encode_state(&user, !has_volumes).await?;
            self.save_state(&target, encoded, request.keep).await
        })
    }

    fn swarm_snapshots(&self, repository: RepositoryAccess) -> BoxFuture<'_, Result<Vec<Snapshot>, ApiError>> {
        Box::pin(async move { Ok(self.node.backups().swarm_snapshots(&given_target(&repository)?).await?) })
    }

    fn load_swarm(&self, request: SwarmRestoreRequest) -> BoxFuture<'_, Result<Vec<u8>, ApiError>> {
        Box::pin(async move {
            let target = given_target(&request.repository)?;
            Ok(self.node.backups().load_swarm(&target, request.snapshot, Arc::clone(self.node.images())).await?)
        })
    }

    fn recover(&self, volume: String, request: RecoveryRequest) -> BoxFuture<'_, Result<RecoveryPlan, ApiError>> {
        Box::pin(async move { self.recover_volume(&volume, &request).await })
    }
}

pub(super) fn given_target(given: &RepositoryAccess) -> Result<SwarmTarget, ApiError> {
    Ok(SwarmTarget::new(&given.target, Secrets { values: given.secrets.clone(), is_of_swarm: true })?)
}

pub(super) fn swarm_id(state: &State) -> String {
    state.cluster().map(|cluster| cluster.id.clone()).unwrap_or_default()
}

/// A time for clients. `None` for 0.
pub(super) fn format_time(unix_ns: i64) -> Option<String> {
    jiff::Timestamp::from_nanosecond(unix_ns.into()).ok().filter(|_| unix_ns != 0).map(|time| format!("{time:.0}"))
}

fn status(state: &State) -> SwarmBackupStatus {
    let stored = swarm_backups::stored(state).unwrap_or_default();
    let part = |BackupPart { volume, result, is_pending, .. }| BackedUpPart {
        volume: volume.map(|volume| volume.id.clone()),
        round: result.round.saturating_sub(result.is_interim.into()),
        is_pending,
        last_good: format_time(result.good_ns),
        error: result.error,
    };
    SwarmBackupStatus {
        settings: stored.settings.map(|BackupSettings { target, secret, schedule, time_zone, keep }| {
            SwarmBackupSettings {
                target: Some(target),
                secret: Some(secret),
                schedule: Some(schedule),
                time_zone: Some(time_zone),
                keep: Some(keep),
            }
        }),
        next: schedule::next_round(state, SystemTime::now().into()).and_then(|at| format_time(at.as_ns())),
        round: stored.round,
        parts: swarm_backups::parts(state).into_iter().map(part).collect(),
    }
}
