//! The scheduler of all backups: those of the swarm, and those of volumes whose labels have a schedule. The daemon of
//! the leader does what is [`due`] (`daemon/src/backup/scheduler.rs`).
//!
//! The leader stores nothing about a volume's own schedule. The node reports its last attempt, and checks [`is_due`]
//! again before it begins, so a request can be repeated. A node without a leader asks [`is_due`] itself.

use std::time::Duration;

use skep_common::labels::{BackupPlan, Labels, Timetable};
use skep_proto::id::VolumeId;
use skep_proto::time::{UnixTime, timestamp_ns};
use skep_proto::v1::{Node, NodeState, Volume, VolumeFacts};
use skep_state::State;

use super::reports::read_report;
use super::swarm_backups::{self, BackupPart};
use crate::nodes::node_state;

/// How far the clocks of two nodes may differ. A time that is further in the future is from a wrong clock.
const MAX_CLOCK_SKEW: Duration = Duration::from_mins(30);
/// The time that an application gets to start before the commands of a backup run in it.
const START_TIME: Duration = Duration::from_secs(60);

/// What the leader does for backups.
#[derive(Debug, Clone)]
pub enum BackupJob {
    /// Begins the round of the swarm's backups with this number.
    BeginRound(u64),
    /// Makes one backup of the swarm, and stores its result.
    Part {
        /// The state or a volume.
        part: BackupPart,
        /// The round that gets the result.
        round: u64,
        /// See [`skep_proto::v1::BackupResult::is_interim`].
        is_interim: bool,
    },
    /// Asks a node to begin the backups of volumes with their own schedules.
    OwnSchedules {
        /// The id of the node.
        node_id: String,
        /// The names of the volumes, first what has waited longest.
        volumes: Vec<String>,
    },
}

/// The jobs that begin now, beside those that are `running`.
pub fn due(state: &State, now: UnixTime, running: &[BackupJob]) -> Vec<BackupJob> {
    let mut jobs = due_for_swarm(state, now, running);
    let is_asked = |node: &Node| {
        running.iter().any(|job| matches!(job, BackupJob::OwnSchedules { node_id, .. } if *node_id == node.id))
    };
    for node in state.nodes().filter(|node| node_state(node) == NodeState::Ready && !is_asked(node)) {
        let volumes = due_on_node(state, node, now);
        if !volumes.is_empty() {
            jobs.push(BackupJob::OwnSchedules { node_id: node.id.clone(), volumes });
        }
    }
    jobs
}

fn due_for_swarm(state: &State, now: UnixTime, running: &[BackupJob]) -> Vec<BackupJob> {
    let Some(backups) = swarm_backups::enabled(state) else { return Vec::new() };
    let (mut running_parts, mut begins_round) = (Vec::new(), false);
    for job in running {
        match job {
            BackupJob::BeginRound(_) => begins_round = true,
            BackupJob::Part { part, .. } => running_parts.push(part.clone()),
            BackupJob::OwnSchedules { .. } => {}
        }
    }
    let mut jobs = Vec::new();
    for part in swarm_backups::due(state, now, &running_parts) {
        let is_interim = part.volume.is_none() && swarm_backups::has_pending_volumes(state);
        jobs.push(BackupJob::Part { part, round: backups.round, is_interim });
    }
    if !begins_round && next_round(state, now).is_some_and(|at| at <= now) {
        jobs.push(BackupJob::BeginRound(backups.round + 1));
    }
    jobs
}

fn has_commands(labels: &Labels) -> bool {
    BackupPlan::parse_any(labels).is_ok_and(|plan| plan.has_commands())
}

fn due_on_node(state: &State, node: &Node, now: UnixTime) -> Vec<String> {
    let due_attempt = |name: &str, copy: &VolumeFacts| {
        // A node of an earlier version reports no attempts, and has a scheduler of its own.
        let attempt_ns = copy.backup_attempt_ns?;
        let volume = state.volume(VolumeId::new(name)).filter(|volume| volume.node_id == node.id);
        // The former node of the volume may have made this backup.
        let good_ns = volume.as_ref().and_then(|volume| volume.own_backup.as_ref()).map_or(0, |good| good.started_ns);
        let is_postponed = || {
            // A plan without commands uses those of the mount.
            volume.as_deref().is_some_and(|volume| {
                (has_commands(&copy.backup_labels) || has_commands(&volume.labels))
                    && may_be_starting(state, volume, attempt_ns, now)
            })
        };
        (is_due(&copy.backup_labels, &[copy.created_ns, attempt_ns, good_ns], now) && !is_postponed())
            .then_some(attempt_ns)
    };
    let due = read_report(state, &node.id, |report| {
        report.present.iter().filter_map(|(name, copy)| Some((due_attempt(name, copy)?, name.clone()))).collect()
    });
    let mut due: Vec<(i64, String)> = due.unwrap_or_default();
    due.sort();
    due.into_iter().map(|(_, name)| name).collect()
}

/// Whether a move or a deployment may just have replaced the tasks that use a volume. A backup since then shows that
/// they are up.
fn may_be_starting(state: &State, volume: &Volume, attempt_ns: i64, now: UnixTime) -> bool {
    let deployments = volume.services.iter().filter_map(|name| Some(state.service_named(name)?.spec_ns));
    let last_move = volume.last_move.as_ref().map(|last| last.started_ns.max(last.checked_ns));
    let is_recent = |change_ns: i64| {
        let change = UnixTime::from_ns(change_ns);
        change_ns > attempt_ns && change <= now + START_TIME && now < change + START_TIME
    };
    volume.moving.is_some() || deployments.chain(last_move).any(is_recent)
}

/// When the next round of the swarm's backups begins.
pub fn next_round(state: &State, now: UnixTime) -> Option<UnixTime> {
    let backups = swarm_backups::enabled(state)?;
    next(&swarm_backups::timetable(&backups.settings?).ok()?, &[backups.round_ns], now)
}

/// When the next backup of a volume with these labels is due. `None`: they have no valid schedule. `earlier_ns`: the
/// creation of the volume, and the starts of its last backups.
pub fn next_backup(labels: &Labels, earlier_ns: &[i64], now: UnixTime) -> Option<UnixTime> {
    next(&BackupPlan::parse(labels).ok()??.schedule?, earlier_ns, now)
}

/// Whether the time of [`next_backup`] has come.
pub fn is_due(labels: &Labels, earlier_ns: &[i64], now: UnixTime) -> bool {
    next_backup(labels, earlier_ns, now).is_some_and(|at| at <= now)
}

/// The first time of a timetable after all earlier events. It is in the past if one or several were missed, so those
/// are made up for once.
fn next(timetable: &Timetable, earlier_ns: &[i64], now: UnixTime) -> Option<UnixTime> {
    let plausible = earlier_ns.iter().copied().filter(|ns| UnixTime::from_ns(*ns) <= now + MAX_CLOCK_SKEW);
    let Some(since_ns) = plausible.max() else { return Some(now) };
    let since = jiff::Timestamp::from_nanosecond(since_ns.into()).ok()?;
    Some(UnixTime::from_ns(timestamp_ns(timetable.next(since)?)))
}

#[cfg(test)]
mod tests;
