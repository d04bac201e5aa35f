//! The phases of a move, and what leads from each to the next.
//!
//! | phase | ends when | fails when |
//! |---|---|---|
//! | copying | a pass is no longer clearly smaller than the one before | a node is down, reports an error, or makes no progress |
//! | stopping | all users have ended | the same, a daemon is away, or a user does not end |
//! | last copy | the target has it on its disk | the same |
//! | switched | the target has installed the volumes | the target is removed from the swarm |

use std::time::Duration;

use skep_domain::volumes::move_error::MoveError;
use skep_domain::volumes::moves::absence;
use skep_proto::time::UnixTime;
use skep_proto::v1::{MovePhase, MoveReport, NodeState, VolumeMove};
use skep_proto::volume::MovePurpose;

/// The most passes while the users run. Each is a quarter smaller than the one before, or it is the last.
const MAX_PASSES: u32 = 8;
/// After a pass with fewer bytes, another one would not shorten the interruption.
const SMALL_PASS_BYTES: u64 = 4 << 20;
/// How long a pass may make no progress while the users run. The target may fetch a large image meanwhile.
const COPY_STALL: Duration = Duration::from_secs(600);
/// The same while they are stopped, and the time that they get to end besides their grace period.
const STOPPED_STALL: Duration = Duration::from_secs(60);
/// The last copy may take this long, or twice as long as all passes before it. A node that lies can't keep the users
/// stopped.
const LAST_COPY_LIMIT: Duration = Duration::from_secs(300);

/// How long after the switch a target that has installed the volumes may take to list them.
const LISTING_TIMEOUT: Duration = Duration::from_mins(15);

/// One of the two nodes.
#[derive(Debug, Clone)]
pub(super) struct Party {
    pub(super) name: String,
    /// `None`: it is not part of the swarm.
    pub(super) state: Option<NodeState>,
    pub(super) report: MoveReport,
}

/// What the state says about a move besides its record.
#[derive(Debug, Clone)]
pub(super) struct MoveSituation {
    pub(super) source: Party,
    pub(super) target: Party,
    /// The source could serve the volumes, so they need no failover.
    pub(super) is_source_healthy: bool,
    /// The id of a volume that needs no recovery any more.
    pub(super) served_volume: Option<String>,
    /// The move has ended for none of its volumes.
    pub(super) has_all_volumes: bool,
    /// The name of a task that mounts a volume and has not ended.
    pub(super) user: Option<String>,
    /// The longest grace period of such tasks.
    pub(super) stop_grace: Duration,
    /// The node to which the volumes belong reports them.
    pub(super) is_listed: bool,
}

/// What happens to a move now.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Transition {
    /// Nothing, until something changes or until this time.
    Wait(Option<UnixTime>),
    To(Box<VolumeMove>),
}

/// Why the volumes could not run on the target. It is asked from the stop of the users until the switch, because
/// services and nodes change during a move.
type Obstacle<'a> = &'a dyn Fn() -> Option<MoveError>;

pub(super) fn next(
    record: &VolumeMove,
    now_known: &MoveSituation,
    obstacle: Obstacle<'_>,
    now: UnixTime,
) -> Transition {
    let step = MoveStep { record, known: now_known, obstacle, now };
    let next = match record.phase() {
        MovePhase::Copying | MovePhase::Stopping | MovePhase::LastCopy => step.before_switch(),
        MovePhase::Switched => step.switched(),
        MovePhase::Done | MovePhase::Failed | MovePhase::Cancelled => Ok(Transition::Wait(None)),
    };
    next.unwrap_or_else(|MoveFailure(error)| step.to(VolumeMove { error, ..step.in_phase(MovePhase::Failed) }))
}

/// Why a move ends without success: a message for users.
struct MoveFailure(String);

struct MoveStep<'a> {
    record: &'a VolumeMove,
    known: &'a MoveSituation,
    obstacle: Obstacle<'a>,
    now: UnixTime,
}

impl MoveStep<'_> {
    fn before_switch(&self) -> Result<Transition, MoveFailure> {
        let (record, MoveSituation { source, target, .. }) = (self.record, self.known);
        if !self.known.has_all_volumes {
            return Err(MoveFailure("the move of a related volume ended".to_owned()));
        }
        if record.is_failover && self.known.is_source_healthy {
            return Ok(self.to(self.in_phase(MovePhase::Cancelled)));
        }
        let is_within_node = record.source_node_id == record.target_node_id;
        // Its data is newer than any copy.
        if let Some(volume) = self.known.served_volume.clone().filter(|_| record.purpose() == MovePurpose::Recover) {
            return Err(MoveFailure(MoveError::NotLost { volume, node: source.name.clone() }.to_string()));
        }
        let is_complete = target.report.completed_pass == record.pass;
        self.require(target)?;
        // The source is not needed for an adoption, nor after the last copy.
        if !(record.adopt || (is_complete && record.phase() == MovePhase::LastCopy)) {
            self.require(source)?;
        }
        // The users must not stay stopped for a switch that would be refused, for example because the target's disk
        // hangs.
        if record.phase() != MovePhase::Copying {
            self.require_place()?;
        }
        // A node can't replace a volume that is in use.
        let has_to_stop_users = record.is_restore || record.is_recovery && is_within_node && self.known.user.is_some();
        match (record.phase(), &self.known.user) {
            (MovePhase::Copying, _) if !is_complete => self.unless_stalled(COPY_STALL),
            (MovePhase::Copying, _) if has_to_stop_users => self.advance(MovePhase::Stopping),
            (MovePhase::Copying, _) if record.adopt => self.advance(MovePhase::Switched),
            (MovePhase::Copying, _) => self.after_live_pass(),
            (MovePhase::Stopping, None) => {
                Ok(self.to(VolumeMove { pass: record.pass + 1, ..self.in_phase(MovePhase::LastCopy) }))
            }
            (MovePhase::Stopping, Some(task)) => {
                let deadline = record.checked_at() + self.known.stop_grace + STOPPED_STALL;
                self.wait_until(deadline, || format!("task {task} did not stop"))
            }
            (_, Some(task)) => Err(MoveFailure(format!("task {task} was started during the final sync"))),
            (_, None) if is_complete => Ok(self.to(self.in_phase(MovePhase::Switched))),
            (_, None) => {
                let limit = LAST_COPY_LIMIT.max(record.stopped_at().since(record.started_at()).saturating_mul(2));
                let reason = || format!("the final sync took more than {} s", limit.as_secs());
                self.wait_until(record.stopped_at() + self.known.stop_grace + limit, reason)?;
                self.unless_stalled(STOPPED_STALL)
            }
        }
    }

    fn after_live_pass(&self) -> Result<Transition, MoveFailure> {
        let (record, MoveSituation { source, target, .. }) = (self.record, self.known);
        let (sent, is_away) =
            (target.report.sent_bytes, [source, target].iter().any(|node| absence(node.state).is_some()));
        let shrinks = target.report.was_full || sent < record.previous_bytes / 4 * 3;
        // A daemon that restarts loses its place in the copy. The next pass finds that out while the users run.
        if is_away || (shrinks && sent > SMALL_PASS_BYTES && record.pass < MAX_PASSES) {
            return Ok(self.to(VolumeMove {
                pass: record.pass.saturating_add(1),
                previous_bytes: sent,
                ..self.in_phase(MovePhase::Copying)
            }));
        }
        self.advance(MovePhase::Stopping)
    }

    fn switched(&self) -> Result<Transition, MoveFailure> {
        let target = &self.known.target;
        if target.state.is_none() {
            // No task has run there, and the source's copy is still frozen.
            return Err(MoveFailure(format!("node {} was removed", target.name)));
        }
        if !target.report.installed {
            return Ok(Transition::Wait(None));
        }
        // If the target has lost them again, they are missing afterwards, and can be recovered.
        let deadline = self.record.checked_at() + LISTING_TIMEOUT;
        let is_done = self.known.is_listed || self.now >= deadline;
        Ok(if is_done { self.to(self.in_phase(MovePhase::Done)) } else { Transition::Wait(Some(deadline)) })
    }

    /// Fails if a node has reported an error or is away. While the users run, its daemon may restart.
    fn require(&self, node: &Party) -> Result<(), MoveFailure> {
        let may_return = self.record.phase() == MovePhase::Copying && node.state == Some(NodeState::Disconnected);
        match absence(node.state).filter(|_| !may_return) {
            Some(absence) => Err(MoveFailure(format!("node {} {absence}", node.name))),
            None if node.report.error.is_empty() => Ok(()),
            None => Err(MoveFailure(format!("node {}: {}", node.name, node.report.error))),
        }
    }

    fn require_place(&self) -> Result<(), MoveFailure> {
        (self.obstacle)().map_or(Ok(()), |obstacle| Err(MoveFailure(obstacle.to_string())))
    }

    /// Takes a step that interrupts the users, or that can't be undone.
    fn advance(&self, phase: MovePhase) -> Result<Transition, MoveFailure> {
        self.require_place()?;
        let stopped_ns = if phase == MovePhase::Stopping { self.now.as_ns() } else { self.record.stopped_ns };
        Ok(self.to(VolumeMove { stopped_ns, lost: self.known.target.report.lost, ..self.in_phase(phase) }))
    }

    /// Waits while the pass advances. Its progress is stored only once in each `timeout`.
    fn unless_stalled(&self, timeout: Duration) -> Result<Transition, MoveFailure> {
        let (deadline, examined) = (self.record.checked_at() + timeout, self.known.target.report.examined_bytes);
        if self.now >= deadline && examined != self.record.checked_bytes {
            return Ok(self.to(self.in_phase(self.record.phase())));
        }
        self.wait_until(deadline, || format!("the copy made no progress for {} s", timeout.as_secs()))
    }

    fn wait_until(&self, deadline: UnixTime, reason: impl Fn() -> String) -> Result<Transition, MoveFailure> {
        if self.now < deadline { Ok(Transition::Wait(Some(deadline))) } else { Err(MoveFailure(reason())) }
    }

    fn in_phase(&self, phase: MovePhase) -> VolumeMove {
        let (checked_ns, checked_bytes) = (self.now.as_ns(), self.known.target.report.examined_bytes);
        VolumeMove { phase: phase.into(), checked_ns, checked_bytes, ..self.record.clone() }
    }

    fn to(&self, next: VolumeMove) -> Transition {
        debug_assert!((next.phase, next.pass) >= (self.record.phase, self.record.pass), "a move goes back");
        Transition::To(Box::new(next))
    }
}

#[cfg(test)]
mod tests {
    use MovePhase::{Copying, Done, Failed, LastCopy, Stopping, Switched};
    use NodeState::{Disconnected, Down, Ready};

    use super::*;

    const MB: u64 = 1 << 20;

    /// A move in its second pass, in which nothing has happened since the time 0.
    struct Case {
        record: VolumeMove,
        known: MoveSituation,
        is_blocked: bool,
        seconds: u64,
    }

    impl Case {
        fn completes(&mut self, sent_bytes: u64) -> &mut Self {
            (self.known.target.report.completed_pass, self.known.target.report.sent_bytes) = (2, sent_bytes);
            self
        }

        fn recovers(&mut self, source: &str) -> &mut Self {
            (self.record.source_node_id, self.record.target_node_id) = (source.into(), "n".into());
            (self.record.adopt, self.record.is_recovery) = (true, true);
            self.completes(0)
        }

        fn advances_at(&mut self, seconds: u64) {
            (self.known.target.report.examined_bytes, self.seconds) = (1, seconds);
        }

        fn installs(&mut self) -> &mut Self {
            self.known.target.report.installed = true;
            self
        }
    }

    /// The next phase and pass. `None`: the move waits.
    fn outcome(phase: MovePhase, change: impl Fn(&mut Case)) -> Option<(MovePhase, u32)> {
        let party = Party { name: "n".into(), state: Some(Ready), report: MoveReport::default() };
        let user = (phase <= Stopping).then(|| "db.1".to_owned());
        let (source, target, stop_grace) = (party.clone(), party, Duration::from_secs(10));
        let mut case = Case {
            record: VolumeMove { phase: phase.into(), pass: 2, previous_bytes: 100 * MB, ..VolumeMove::default() },
            known: MoveSituation {
                source,
                target,
                is_source_healthy: true,
                served_volume: None,
                has_all_volumes: true,
                user,
                stop_grace,
                is_listed: true,
            },
            is_blocked: false,
            seconds: 1,
        };
        change(&mut case);
        let obstacle = || case.is_blocked.then(|| MoveError::NotMoving("data".into()));
        match next(&case.record, &case.known, &obstacle, UnixTime::EPOCH + Duration::from_secs(case.seconds)) {
            Transition::Wait(until) => {
                assert!(until.is_some() || phase == Switched, "a wait without a deadline");
                None
            }
            Transition::To(next) => {
                assert_eq!(next.phase() == Failed, !next.error.is_empty());
                Some((next.phase(), next.pass))
            }
        }
    }

    type Change = fn(&mut Case);

    #[test]
    fn before_the_switch_each_failure_ends_the_move_and_after_it_none_does() {
        let failures: [(&str, Change); 8] = [
            ("source down", |case| case.known.source.state = Some(Down)),
            ("source removed", |case| case.known.source.state = None),
            ("target down", |case| case.known.target.state = Some(Down)),
            ("target down after its pass", |case| case.completes(0).known.target.state = Some(Down)),
            ("error of the source", |case| case.known.source.report.error = "disk".into()),
            ("error of the target", |case| case.known.target.report.error = "full".into()),
            ("ended for another volume", |case| case.known.has_all_volumes = false),
            ("nothing happens", |case| case.seconds = 600),
        ];
        for (what, failure) in failures {
            for phase in [Copying, Stopping, LastCopy] {
                assert_eq!(outcome(phase, failure), Some((Failed, 2)), "{what} in {phase:?}");
            }
            assert_eq!(outcome(Switched, failure), None, "{what}");
        }
    }

    #[test]
    fn each_phase_ends_with_its_own_event() {
        type Row = (&'static str, MovePhase, Change, Option<(MovePhase, u32)>);
        let failed = Some((Failed, 2));
        let table: &[Row] = &[
            ("in a pass", Copying, |_| {}, None),
            ("an earlier pass", Copying, |case| case.known.target.report.completed_pass = 1, None),
            ("a pass that was not ordered", LastCopy, |case| case.known.target.report.completed_pass = 3, None),
            ("it shrinks", Copying, |case| _ = case.completes(50 * MB), Some((Copying, 3))),
            ("it does not shrink", Copying, |case| _ = case.completes(90 * MB), Some((Stopping, 2))),
            ("it is small", Copying, |case| _ = case.completes(MB), Some((Stopping, 2))),
            (
                "it has started again",
                Copying,
                |case| case.completes(900 * MB).known.target.report.was_full = true,
                Some((Copying, 3)),
            ),
            (
                "enough passes",
                Copying,
                |case| (case.completes(50 * MB).record.pass, case.known.target.report.completed_pass) = (8, 8),
                Some((Stopping, 8)),
            ),
            ("slow", Copying, |case| case.advances_at(600), Some((Copying, 2))),
            ("a daemon restarts", Copying, |case| case.known.target.state = Some(Disconnected), None),
            (
                "a daemon restarts after the pass",
                Copying,
                |case| case.completes(0).known.source.state = Some(Disconnected),
                Some((Copying, 3)),
            ),
            ("no place for a user", Copying, |case| case.completes(0).is_blocked = true, failed),
            (
                "adopted from a lost node",
                Copying,
                |case| (case.completes(0).record.adopt, case.known.source.state) = (true, None),
                Some((Switched, 2)),
            ),
            ("a recovery replaces a volume in use", Copying, |case| _ = case.recovers("n"), Some((Stopping, 2))),
            ("a recovery leaves a lost node", Copying, |case| _ = case.recovers("lost"), Some((Switched, 2))),
            ("the node is back", Copying, |case| case.recovers("lost").known.served_volume = Some("db".into()), failed),
            ("a user stops", Stopping, |case| case.seconds = 69, None),
            ("a user does not end", Stopping, |case| case.seconds = 70, failed),
            ("a daemon is away", Stopping, |case| case.known.source.state = Some(Disconnected), failed),
            ("all users have ended", Stopping, |case| case.known.user = None, Some((LastCopy, 3))),
            ("a daemon is away", LastCopy, |case| case.known.target.state = Some(Disconnected), failed),
            ("slow", LastCopy, |case| case.advances_at(60), Some((LastCopy, 2))),
            ("endless", LastCopy, |case| case.advances_at(310), failed),
            ("on disk", LastCopy, |case| _ = case.completes(0), Some((Switched, 2))),
            ("source lost late", LastCopy, |case| case.completes(0).known.source.state = None, Some((Switched, 2))),
            ("a new user", LastCopy, |case| case.completes(0).known.user = Some("db.1".into()), failed),
            ("no place for a user", LastCopy, |case| case.completes(0).is_blocked = true, failed),
            ("the place is lost", Stopping, |case| case.is_blocked = true, failed),
            ("the place is lost", LastCopy, |case| case.is_blocked = true, failed),
            ("installed early", LastCopy, |case| _ = case.installs(), None),
            ("not listed yet", Switched, |case| case.installs().known.is_listed = false, None),
            (
                "lost after the installation",
                Switched,
                |case| (case.installs().known.is_listed, case.seconds) = (false, 900),
                Some((Done, 2)),
            ),
            ("installed", Switched, |case| _ = case.installs(), Some((Done, 2))),
            ("target removed", Switched, |case| case.known.target.state = None, failed),
        ];
        for (what, phase, change, expected) in table {
            assert_eq!(outcome(*phase, change), *expected, "{what} in {phase:?}");
        }
    }
}
