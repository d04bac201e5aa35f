//! Decides when the state and the volumes of a swarm are backed up, and keeps the results. The daemon of the leader
//! does the work.
//!
//! # Walk: the backups of a swarm
//!
//! 1. The schedule or an administrator begins a round. Everything without a result of that round is [`due`], so a new
//!    leader continues it (`daemon/src/backup/rounds.rs`).
//! 2. The leader stores the state and the images without a registry (`worker/backup/src/backups/swarm.rs`).
//! 3. It asks the node of each volume for a backup. Each volume has a repository with a password of its own, so that
//!    this node can read neither the state nor other volumes.
//! 4. After a loss, the snapshots are candidates for a recovery (`manager/plan/src/moves/recovery.rs`).

use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::{BackupPlan, Cron, Timetable, Value as _, Zone};
use skep_proto::formats::SWARM_BACKUPS;
use skep_proto::id::VolumeId;
use skep_proto::time::{UnixTime, timestamp_ns};
use skep_proto::v1::backup_change::Kind;
use skep_proto::v1::{
    Action, BackupChange, BackupMode, BackupResult, BackupSettings, Cluster, Secret, SwarmBackups, Volume, VolumeKind,
};
use skep_state::State;

use crate::volumes;

/// The time after which a failed backup is repeated. Its commands may put a database under load.
const RETRY_DELAY: Duration = Duration::from_mins(30);
/// The most characters of a stored error, which may come from a worker.
const MAX_ERROR_CHARS: usize = 500;
/// The most bytes of the target and the schedule together.
const MAX_SETTINGS_BYTES: usize = 2048;

/// Why the backups of a swarm can't be changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An older manager would lose the settings.
    #[error("an upgrade is not complete: some managers do not know the backups of a swarm")]
    Upgrade,
    /// No round may begin.
    #[error("the backups of the swarm are not enabled; see \"skep swarm backups enable --help\"")]
    NotEnabled,
    /// The secret with this name does not exist.
    #[error("secret {0} does not exist; create it with a line RESTIC_PASSWORD=…")]
    NoSecret(String),
    /// The tokens of a stack could read or replace the secret with this name.
    #[error("secret {0} belongs to a stack, whose services could read all backups with it; create another one")]
    SecretOfStack(String),
    /// A setting has an invalid value.
    #[error("invalid {0}: {1}")]
    Invalid(&'static str, String),
}

/// The state or a volume, with its last backup.
#[derive(Debug, Clone)]
pub struct BackupPart {
    /// `None`: the state of the swarm, with its images.
    pub volume: Option<Arc<Volume>>,
    /// The last attempt with the present target.
    pub result: BackupResult,
    /// The current round has yet to attempt it.
    pub is_pending: bool,
}

impl BackupPart {
    /// The id of its volume. Empty for the state.
    pub fn id(&self) -> &str {
        self.volume.as_ref().map_or("", |volume| &volume.id)
    }
}

/// `None`: backups were never enabled.
pub fn stored(state: &State) -> Option<SwarmBackups> {
    state.cluster()?.backups.clone()
}

/// The settings, also if no further backups are made.
pub fn settings(state: &State) -> Option<BackupSettings> {
    stored(state)?.settings
}

/// `None`: no backups are made.
pub fn enabled(state: &State) -> Option<SwarmBackups> {
    stored(state).filter(|backups| backups.mode() == BackupMode::Enabled)
}

/// Checks settings, and returns their secret.
///
/// # Errors
/// A value is invalid, or the secret is missing or not reserved to administrators.
pub fn check(state: &State, settings: &BackupSettings) -> Result<Arc<Secret>, Error> {
    let BackupSettings { target, secret: name, schedule, .. } = settings;
    if !state.knows(SWARM_BACKUPS) {
        return Err(Error::Upgrade);
    }
    if target.len() + schedule.len() > MAX_SETTINGS_BYTES {
        return Err(Error::Invalid("target or schedule", "it is too long".to_owned()));
    }
    if !target.starts_with('/') && !target.starts_with("s3://") {
        return Err(Error::Invalid("target", "use the absolute path of a directory, or s3://BUCKET/PATH".to_owned()));
    }
    timetable(settings)?;
    let secret = state.secrets().find(|secret| secret.name() == name).ok_or_else(|| Error::NoSecret(name.clone()))?;
    match secret.spec().annotations().stack() {
        Some(_) => Err(Error::SecretOfStack(name.clone())),
        None => Ok(Arc::clone(secret)),
    }
}

fn timetable(settings: &BackupSettings) -> Result<Timetable, Error> {
    let cron = Cron::parse(&settings.schedule).map_err(|reason| Error::Invalid("schedule", reason.to_string()))?;
    let zone = match settings.time_zone.as_str() {
        "" => Zone::utc(),
        name => Zone::parse(name).map_err(|reason| Error::Invalid("time zone", reason.to_string()))?,
    };
    Ok(Timetable { cron, zone })
}

/// When the next round begins. Missed ones are made up for once.
pub fn next_round(state: &State, now: UnixTime) -> Option<UnixTime> {
    let backups = enabled(state)?;
    // The last round began by a wrong clock, so its age is unknown.
    if UnixTime::from_ns(backups.round_ns) > now + RETRY_DELAY {
        return Some(now);
    }
    let last = jiff::Timestamp::from_nanosecond(backups.round_ns.into()).ok()?;
    Some(UnixTime::from_ns(timestamp_ns(timetable(&backups.settings?).ok()?.next(last)?)))
}

/// Whether the backups of the swarm include a volume.
pub(crate) fn covers(state: &State, volume: &Volume) -> bool {
    let is_excluded = match volume.kind() {
        VolumeKind::Directory => true,
        VolumeKind::Named => BackupPlan::is_excluded(&volume.labels),
        VolumeKind::Copy | VolumeKind::Slot => volumes::copy_on(state, &volume.node_id, volume.name())
            .is_some_and(|copy| BackupPlan::is_excluded(&copy.backup_labels)),
    };
    volume.has_data && !is_excluded
}

/// Whether no service of a volume has a task that runs or will run.
pub fn is_idle(state: &State, volume: &Volume) -> bool {
    let mut services = volume.services.iter().filter_map(|name| state.service_named(name));
    services.all(|service| state.tasks_of_service(service.id()).all(|task| task.observed().is_terminal()))
}

/// The last attempt to back up a volume to the present target.
pub(crate) fn result_of(state: &State, volume: &Volume) -> BackupResult {
    let is_current = |result: &BackupResult| stored(state).is_some_and(|it| result.round >= it.first_round);
    volume.swarm_backup.clone().filter(is_current).unwrap_or_default()
}

/// The state, and then the volumes by name.
pub fn parts(state: &State) -> Vec<BackupPart> {
    let Some(backups) = stored(state) else { return Vec::new() };
    let part = |volume: Option<&Arc<Volume>>, result: BackupResult| BackupPart {
        // A new volume waits for the next round: its database may not answer yet.
        is_pending: backups.mode() == BackupMode::Enabled
            && result.round < backups.round
            && volume.is_none_or(|volume| volume.meta().created_ns <= backups.round_ns),
        volume: volume.cloned(),
        result,
    };
    let volumes = state.volumes().filter(|volume| covers(state, volume));
    let of_state = part(None, backups.of_state.clone().unwrap_or_default());
    std::iter::once(of_state).chain(volumes.map(|volume| part(Some(volume), result_of(state, volume)))).collect()
}

/// What has to be backed up now; first what has waited longest.
pub fn due(state: &State, now: UnixTime) -> Vec<BackupPart> {
    let mut due = if enabled(state).is_some() { parts(state) } else { Vec::new() };
    due.retain(|BackupPart { volume, result, is_pending }| {
        let is_repeated = !result.error.is_empty() && now.since(UnixTime::from_ns(result.ended_ns)) >= RETRY_DELAY;
        // A move that has lost its target may never end, and must not hide that backups fail.
        let waits = |volume: &Volume| volume.moving.is_some() && !volumes::is_unavailable(state, volume);
        (*is_pending || is_repeated) && !volume.as_deref().is_some_and(waits)
    });
    due.sort_by_key(|part| part.result.round);
    due
}

/// The action for a change. `None`: it has no effect.
///
/// # Errors
/// The settings are invalid, or there are none.
pub fn change(state: &State, change: &BackupChange, now: UnixTime) -> Result<Option<Action>, Error> {
    let (Some(cluster), Some(kind)) = (state.cluster(), &change.kind) else { return Ok(None) };
    let mut next = cluster.backups.clone().unwrap_or_default();
    match kind {
        Kind::Enable(settings) => {
            check(state, settings)?;
            (next.round, next.round_ns) = (next.round + 1, now.as_ns());
            if next.settings.replace(settings.clone()).is_none_or(|old| old.target != settings.target) {
                (next.first_round, next.of_state) = (next.round, None);
            }
            next.set_mode(BackupMode::Enabled);
        }
        _ if cluster.backups.is_none() => return Err(Error::NotEnabled),
        Kind::Disable(_) => next.set_mode(BackupMode::Disabled),
        Kind::BeginRound(_) if next.mode() != BackupMode::Enabled => return Err(Error::NotEnabled),
        Kind::BeginRound(round) if *round <= next.round => return Ok(None),
        Kind::BeginRound(round) => (next.round, next.round_ns) = (*round, now.as_ns()),
        Kind::Result(result) if result.round < next.first_round => return Ok(None),
        Kind::Result(result) if change.volume.is_empty() => {
            next.of_state = Some(merged(next.of_state.take().unwrap_or_default(), result));
        }
        Kind::Result(result) => {
            return Ok(state.volume(VolumeId::new(&change.volume)).map(|volume| {
                let swarm_backup = Some(merged(result_of(state, &volume), result));
                Action::put(Volume { swarm_backup, ..Volume::clone(&volume) })
            }));
        }
    }
    Ok(Some(Action::put(Cluster { backups: Some(next), ..Cluster::clone(&cluster) })))
}

fn merged(old: BackupResult, new: &BackupResult) -> BackupResult {
    if new.round < old.round {
        return old;
    }
    let error = skep_common::text::line(&skep_common::inline_hints(&new.error), MAX_ERROR_CHARS);
    BackupResult { error, good_ns: if new.good_ns == 0 { old.good_ns } else { new.good_ns }, ..*new }
}

/// Prepares the cluster object of a backup. `target`: where the backup was found, if that was a repository.
pub fn after_restore(cluster: &mut Cluster, target: Option<&str>) {
    let Some(backups) = &mut cluster.backups else { return };
    if backups.mode() == BackupMode::Enabled {
        backups.set_mode(BackupMode::Restored);
    }
    if let Some((settings, target)) = backups.settings.as_mut().zip(target) {
        target.clone_into(&mut settings.target);
    }
}
