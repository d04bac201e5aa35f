//! Decides when the state and the volumes of a swarm are backed up, and keeps the results. The daemon of the leader
//! does the work.
//!
//! # Walk: the backups of a swarm
//!
//! 1. The schedule or an administrator begins a round. Everything without a result of that round is [`due`], so a new
//!    leader continues it (`daemon/src/backup/scheduler.rs`).
//! 2. The leader asks the node of each volume for a backup, and records the id of the snapshot. Each volume has a
//!    repository with a password of its own, so that this node can read neither the state nor other volumes.
//! 3. It then stores the state with these ids, and the images without a registry
//!    (`worker/backup/src/backups/swarm.rs`).
//! 4. After a loss, a recovery can take the recorded snapshot (`manager/plan/src/moves/recovery/choice.rs`).

use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::{BackupPlan, Cron, Timetable, Value as _, Zone};
use skep_proto::id::VolumeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::backup_change::Kind;
use skep_proto::v1::{
    Action, BackupChange, BackupMode, BackupResult, BackupSettings, Cluster, Secret, SwarmBackups, Volume, VolumeKind,
};
use skep_state::State;

use crate::volumes;

/// Backups of volumes at a time. Each needs some hundred megabytes on its node; with only one, a slow one would delay
/// all others.
const MAX_PARALLEL: usize = 3;
/// How long the state waits for the volumes of its round. Then it is backed up, and once more after them.
const STATE_DELAY: Duration = Duration::from_hours(1);
/// The time after which a failed backup is repeated. Its commands may put a database under load.
const RETRY_DELAY: Duration = Duration::from_mins(30);
/// The most characters of a stored error, which may come from a worker.
const MAX_ERROR_CHARS: usize = 500;
/// The most bytes of the target and the schedule together.
const MAX_SETTINGS_BYTES: usize = 2048;

/// Why the backups of a swarm can't be changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No round may begin.
    #[error("the backups of the swarm are not enabled; see \"skep backup enable --help\"")]
    NotEnabled,
    /// The secret with this name does not exist.
    #[error("secret {0} does not exist; create it with a line RESTIC_PASSWORD=…")]
    NoSecret(String),
    /// The tokens of a stack could read or replace the secret with this name.
    #[error(
        "secret {0} belongs to a stack, whose services could use it to read all backups; create a secret outside \
             any stack"
    )]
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
    /// It was still pending when the current round began.
    pub is_overdue: bool,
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
    if target.len() + schedule.len() > MAX_SETTINGS_BYTES {
        return Err(Error::Invalid("target or schedule", format!("together they exceed {MAX_SETTINGS_BYTES} bytes")));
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

pub(super) fn timetable(settings: &BackupSettings) -> Result<Timetable, Error> {
    let cron = Cron::parse(&settings.schedule).map_err(|reason| Error::Invalid("schedule", reason.to_string()))?;
    let zone = match settings.time_zone.as_str() {
        "" => Zone::utc(),
        name => Zone::parse(name).map_err(|reason| Error::Invalid("time zone", reason.to_string()))?,
    };
    Ok(Timetable { cron, zone })
}

/// Whether the backups of the swarm include a volume.
pub(crate) fn covers(state: &State, volume: &Volume) -> bool {
    volume.has_data && !is_excluded(state, volume)
}

/// Whether a volume is meant to have no backups.
pub fn is_excluded(state: &State, volume: &Volume) -> bool {
    match volume.kind() {
        VolumeKind::Directory => true,
        VolumeKind::Named => BackupPlan::is_excluded(&volume.labels),
        VolumeKind::Copy | VolumeKind::Slot => volumes::copy_on(state, &volume.node_id, volume.name())
            .is_some_and(|copy| BackupPlan::is_excluded(&copy.backup_labels)),
    }
}

/// Whether a restored swarm is incomplete without a volume. A global service starts on a new node without its data.
pub fn is_needed_after_restore(state: &State, volume: &Volume) -> bool {
    covers(state, volume) || !volume.services.is_empty() && !volumes::is_of_global(volume)
}

/// Whether no service of a volume has a task that runs or will run.
pub fn is_idle(state: &State, volume: &Volume) -> bool {
    let mut services = volume.services.iter().filter_map(|name| state.service_named(name));
    services.all(|service| state.tasks_of_service(service.id()).all(|task| task.observed().is_terminal()))
}

/// The last attempt to back up a volume to the present target.
pub(crate) fn result_of(state: &State, volume: &Volume) -> BackupResult {
    let is_current = |result: &BackupResult| stored(state).is_some_and(|backups| result.round >= backups.first_round);
    volume.swarm_backup.clone().filter(is_current).unwrap_or_default()
}

/// The state, and then the volumes by name.
pub fn parts(state: &State) -> Vec<BackupPart> {
    let Some(backups) = stored(state) else { return Vec::new() };
    let part = |volume: Option<&Arc<Volume>>, result: BackupResult| {
        // A new volume waits for the next round: its database may not answer yet.
        let is_in_round = |round_ns| round_ns != 0 && volume.is_none_or(|volume| volume.meta().created_ns <= round_ns);
        let is_pending = backups.mode() == BackupMode::Enabled
            && (result.round < backups.round || result.is_interim)
            && is_in_round(backups.round_ns);
        let is_overdue = is_pending && result.round + 1 < backups.round && is_in_round(backups.previous_round_ns);
        BackupPart { volume: volume.cloned(), result, is_pending, is_overdue }
    };
    let volumes = state.volumes().filter(|volume| covers(state, volume));
    let of_state = part(None, backups.of_state.clone().unwrap_or_default());
    std::iter::once(of_state).chain(volumes.map(|volume| part(Some(volume), result_of(state, volume)))).collect()
}

/// Whether the current round has yet to attempt a volume.
pub fn has_pending_volumes(state: &State) -> bool {
    parts(state).iter().any(|part| part.volume.is_some() && part.is_pending)
}

/// The backups that begin now, beside those that are `running`; first what has waited longest.
pub fn due(state: &State, now: UnixTime, running: &[BackupPart]) -> Vec<BackupPart> {
    let Some(backups) = enabled(state) else { return Vec::new() };
    let mut waiting = parts(state);
    waiting.retain(|BackupPart { volume, result, is_pending, is_overdue }| {
        let is_repeated = !result.error.is_empty() && now.since(UnixTime::from_ns(result.ended_ns)) >= RETRY_DELAY;
        let waits = match volume {
            // A move that has lost its target may never end, and must not hide that backups fail.
            Some(volume) => volume.moving.is_some() && !volumes::is_unavailable(state, volume),
            None => {
                let is_late = *is_overdue || now.since(UnixTime::from_ns(backups.round_ns)) >= STATE_DELAY;
                let needs_interim = is_repeated || is_late && result.round < backups.round;
                *is_pending && !needs_interim && has_pending_volumes(state)
            }
        };
        (*is_pending || is_repeated) && !waits
    });
    waiting.sort_by_key(|part| {
        part.result.ended_ns.max(part.volume.as_ref().map_or(0, |volume| volume.meta().created_ns))
    });
    let mut started = running.to_vec();
    for part in waiting {
        if may_begin(&part, &started) {
            started.push(part);
        }
    }
    started.split_off(running.len())
}

/// A backup can last for hours, so a stack leaves one place for the volumes of others. The state needs no place.
fn may_begin(part: &BackupPart, running: &[BackupPart]) -> bool {
    if running.iter().any(|other| other.id() == part.id()) {
        return false;
    }
    let Some(volume) = &part.volume else { return true };
    let stacks: Vec<&str> = running.iter().filter_map(|other| Some(other.volume.as_ref()?.stack.as_str())).collect();
    let of_same_stack = stacks.iter().filter(|stack| !stack.is_empty() && **stack == volume.stack).count();
    stacks.len() < MAX_PARALLEL && of_same_stack < MAX_PARALLEL - 1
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
            (next.round, next.round_ns, next.previous_round_ns) = (next.round + 1, now.as_ns(), 0);
            if next.settings.replace(settings.clone()).is_none_or(|old| old.target != settings.target) {
                (next.first_round, next.of_state) = (next.round, None);
            }
            next.set_mode(BackupMode::Enabled);
        }
        _ if cluster.backups.is_none() => return Err(Error::NotEnabled),
        Kind::Disable(_) => next.set_mode(BackupMode::Disabled),
        Kind::BeginRound(_) if next.mode() != BackupMode::Enabled => return Err(Error::NotEnabled),
        Kind::BeginRound(round) if *round <= next.round => return Ok(None),
        Kind::BeginRound(round) => {
            (next.round, next.round_ns, next.previous_round_ns) = (*round, now.as_ns(), next.round_ns);
        }
        Kind::Result(result) if result.round < next.first_round => return Ok(None),
        Kind::Result(result) if change.volume.is_empty() => {
            next.of_state = Some(merged(next.of_state.take().unwrap_or_default(), result));
        }
        Kind::Result(result) => {
            return Ok(state.volume(VolumeId::new(&change.volume)).map(|volume| {
                let result = BackupResult { version: volume.data_version, ..with_valid_snapshot(result) };
                let swarm_backup = Some(merged(result_of(state, &volume), &result));
                Action::put(Volume { swarm_backup, ..Volume::clone(&volume) })
            }));
        }
    }
    Ok(Some(Action::put(Cluster { backups: Some(next), ..Cluster::clone(&cluster) })))
}

/// The id of a volume's snapshot comes from a worker.
fn with_valid_snapshot(result: &BackupResult) -> BackupResult {
    let is_id = result.snapshot.len() == 64 && result.snapshot.bytes().all(|byte| byte.is_ascii_hexdigit());
    match is_id || result.good_ns == 0 {
        true => result.clone(),
        false => BackupResult { error: "its node created no snapshot".to_owned(), good_ns: 0, ..result.clone() },
    }
}

fn merged(old: BackupResult, new: &BackupResult) -> BackupResult {
    if new.round < old.round {
        return old;
    }
    let error = skep_common::text::line(&skep_common::inline_hints(&new.error), MAX_ERROR_CHARS);
    let good = if new.good_ns == 0 { &old } else { new };
    BackupResult { error, good_ns: good.good_ns, snapshot: good.snapshot.clone(), version: good.version, ..*new }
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
