//! The failure detector: distinguishes a leader that has failed from one that is slow.
//!
//! The kernel of the leader's machine answers a TCP connection even if the leader's process is slow. If the port
//! accepts the connection, the leader is only slow. If it refuses the connection, the process has stopped. Without an
//! answer, the machine or the network has failed. So a failed leader can be replaced immediately, and election timeouts
//! can be long, for slow machines. Each follower also has an open call to the leader, which fails when the leader's
//! process stops.
//!
//! The port of a frozen process accepts connections too. Such a leader was punctual, and is then completely silent,
//! while the timers of its followers are on time. If the leader or the follower was late before, the machines are busy,
//! and only the election timeout replaces the leader.
//!
//! [`Suspicion`] decides and is pure. `Inner::detect_failures` does what it decides. This module is not needed for
//! safety: a manager that wrongly suspects the leader gets no votes, because the others refuse its pre-vote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::watch::{RecvError, WatchReceiver as _};
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use skep_proto::v1;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Inner;
use super::network::{PortState, Purpose};
use super::types::{TypeConfig, Vote};

/// Pause before the next probe of a leader that is suspected, but leads.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before the next probe of a leader that did not answer the question whether it leads. It may have just stopped.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a leader may take to answer whether it leads. The wait has steps, so a starved follower takes longer.
const ASK_TIMEOUT: Duration = Duration::from_millis(1600);
const ASK_STEPS: u32 = 16;
/// A punctual leader that is silent for this time is frozen.
const FROZEN_AFTER: Duration = Duration::from_millis(2300);
/// A longer time between two messages shows a busy machine, and for how long that counts.
const LATE_AFTER: Duration = Duration::from_millis(1100);
const BUSY_PERIOD: Duration = Duration::from_secs(30);
/// Pause before the first candidate requests votes, so that the other managers can detect the failure too.
const ELECTION_DELAY: Duration = Duration::from_millis(10);
/// Additional pause for each further candidate.
const ELECTION_STAGGER: Duration = Duration::from_millis(150);
/// Pause before an election if the manager is up and does not lead. It may have transferred leadership to another
/// manager.
const TRANSFER_DELAY: Duration = Duration::from_millis(300);
/// First and longest pause between two elections of a candidate. Each pause is twice as long as the one before.
const ELECTION_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// Metadata key of a probe request that is answered when the called manager does not lead any more.
pub(crate) const WHILE_LEADING_KEY: &str = "skep-while-leading";
/// Such a probe request is answered after this time at the latest.
const WHILE_LEADING_MAX: Duration = Duration::from_secs(3600);
/// A Raft id that no manager has. A transfer of leadership to it only ends the leader's lease.
const NO_MANAGER: u64 = 0;

/// The leader's activity, as a follower observes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LeaderActivity {
    /// When the leader's last message arrived.
    last_message: Option<Instant>,
    /// When the open call to the leader ended, see [`WHILE_LEADING_KEY`].
    call_ended: Option<Instant>,
    /// When this manager found that the leader has failed.
    failed: Option<Instant>,
    /// When a message of the leader or a timer of this manager was last late.
    late: Option<Instant>,
}

impl LeaderActivity {
    /// A gap also counts if the leader was given up meanwhile. Otherwise each long stall would cause an election.
    fn record_message(&mut self, now: Instant) {
        if self.last_message.replace(now).is_some_and(|last| now > last + LATE_AFTER) {
            self.late = Some(now);
        }
    }

    /// Whether a leader that does not answer is frozen, and not slow.
    fn is_frozen(&self, now: Instant) -> bool {
        self.last_message.is_some_and(|last| now >= last + FROZEN_AFTER && self.failed < Some(last))
            && self.late.is_none_or(|late| now >= late + BUSY_PERIOD)
    }

    /// Time since the leader's last message. `None` if there was none, or if the leader has failed since then.
    pub(crate) fn silence(&self) -> Option<Duration> {
        let last = self.last_message.filter(|last| self.failed.is_none_or(|failed| failed < *last));
        last.map(|last| last.elapsed())
    }
}

/// What this manager knows about the leader and about other managers that are down.
pub(crate) struct FailureDetector {
    /// Receivers are not woken by each heartbeat, but only if there may be something to decide.
    pub(crate) activity: watch::Sender<LeaderActivity>,
    /// Managers whose port did not accept a connection, and when.
    down: Mutex<BTreeMap<u64, Instant>>,
}

impl Default for FailureDetector {
    fn default() -> Self {
        Self { activity: watch::Sender::new(LeaderActivity::default()), down: Mutex::default() }
    }
}

impl FailureDetector {
    /// Records a message of the leader.
    pub(crate) fn record_message(&self) {
        self.activity.send_if_modified(|activity| {
            let was_lost = activity.silence().is_none();
            activity.record_message(Instant::now());
            was_lost
        });
    }

    /// Waits for [`ASK_TIMEOUT`], and records if this process is too busy to do that on time.
    async fn wait_for_answer(&self) {
        let started = Instant::now();
        for _ in 0..ASK_STEPS {
            sleep(ASK_TIMEOUT / ASK_STEPS).await;
        }
        if started.elapsed() > ASK_TIMEOUT * 5 / 4 {
            self.activity.send_modify(|activity| activity.late = Some(Instant::now()));
        }
    }

    /// Records that the open call to the leader has ended.
    fn record_call_ended(&self) {
        self.activity.send_modify(|activity| activity.call_ended = Some(Instant::now()));
    }

    /// Records that the leader has failed.
    fn record_failure(&self) {
        self.activity.send_modify(|activity| activity.failed = Some(Instant::now()));
    }

    /// The time of the last probe of a manager, if its port did not accept the connection.
    pub(crate) fn down_since(&self, id: u64) -> Option<Instant> {
        self.down.lock().get(&id).copied()
    }

    /// Records the result of a probe.
    fn record_port(&self, id: u64, port: PortState) {
        let mut down = self.down.lock();
        if port == PortState::Open {
            down.remove(&id);
        } else {
            down.insert(id, Instant::now());
        }
    }
}

/// This manager's role and its leader.
type Role = openraft::metrics::RaftServerMetrics<TypeConfig>;

/// Watches the [`Role`] without the time of the leader's last message, which changes with each append.
pub(super) struct RoleWatch {
    receiver: WatchReceiverOf<TypeConfig, Role>,
    seen: Role,
}

impl RoleWatch {
    pub(super) fn new(core: &super::Core) -> Self {
        let receiver = core.server_metrics();
        let seen = receiver.borrow_watched().clone();
        Self { receiver, seen }
    }

    /// The current role, which then counts as seen.
    fn current(&mut self) -> Role {
        self.seen.clone_from(&self.receiver.borrow_and_update());
        self.seen.clone()
    }

    /// Waits for a role other than the one last seen. Fails if openraft has stopped.
    pub(super) async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            self.receiver.changed().await?;
            let before = self.seen.clone();
            let now = Role { last_leader_contact: before.last_leader_contact, ..self.current() };
            if now != before {
                return Ok(());
            }
        }
    }
}

/// The next action of a follower's failure detector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DetectorAction {
    /// Wait for this time, or until the leader's activity changes.
    Wait(Duration),
    /// Probe the leader's port.
    Probe,
    /// Ask the leader whether it leads.
    Ask,
    /// Request votes from the other managers.
    Elect,
}

/// Decides whether the leader has failed, from its activity and the results of probes.
#[derive(Debug, Default)]
pub(crate) struct Suspicion {
    /// The leader is suspected if it sends nothing for this long.
    timeout: Duration,
    /// When this manager began to follow the leader.
    since: Option<Instant>,
    /// When the last probe started.
    last_probe: Option<Instant>,
    /// When the next probe is due.
    next_probe: Option<Instant>,
    /// If the leader has failed: when this manager requests votes.
    next_election: Option<Instant>,
    /// The number of elections since the leader failed.
    elections: u32,
}

impl Suspicion {
    /// `since`: when this manager began to follow the leader; `None` if that was before this manager was started.
    pub(crate) fn new(since: Option<Instant>, heartbeat: Duration) -> Self {
        Self { timeout: heartbeat * 7 / 5, since, ..Self::default() }
    }

    /// The next step. `rank`: the number of managers that become candidates before this one.
    pub(crate) fn next(&mut self, now: Instant, activity: LeaderActivity, rank: u32) -> DetectorAction {
        let last_message = activity.last_message.max(self.since);
        if self.last_probe.is_some_and(|last_probe| last_message > Some(last_probe)) {
            // The leader works.
            *self = Self { timeout: self.timeout, since: self.since, ..Self::default() };
        }
        if let Some(due) = self.next_election {
            let due = if self.elections == 0 { due + ELECTION_STAGGER * rank } else { due };
            return if now >= due { DetectorAction::Elect } else { DetectorAction::Wait(due - now) };
        }
        let suspected_at = match (last_message, activity.call_ended) {
            (last_message, Some(call_ended)) if Some(call_ended) >= last_message => call_ended,
            (Some(last_message), _) => last_message + self.timeout,
            (None, _) => now,
        };
        if now < suspected_at {
            return DetectorAction::Wait(suspected_at - now);
        }
        match (self.last_probe, self.next_probe) {
            (last_probe, _) if last_probe < activity.call_ended => DetectorAction::Probe,
            (Some(_), None) => DetectorAction::Ask,
            (Some(_), Some(next_probe)) if now < next_probe => DetectorAction::Wait(next_probe - now),
            _ => DetectorAction::Probe,
        }
    }

    fn has_failed(&self) -> bool {
        self.next_election.is_some()
    }

    /// Records the result of a probe. Returns whether the leader has failed.
    pub(crate) fn probed(&mut self, started: Instant, now: Instant, port: PortState) -> bool {
        (self.last_probe, self.next_probe) = (Some(started), None);
        if port != PortState::Open {
            self.next_election = Some(now + ELECTION_DELAY);
        }
        self.has_failed()
    }

    /// Records the leader's answer whether it leads. `None`: no answer. Returns whether the manager does not lead any
    /// more.
    pub(crate) fn asked(&mut self, now: Instant, leads: Option<bool>) -> bool {
        match leads {
            Some(false) => self.next_election = Some(now + TRANSFER_DELAY),
            Some(true) => self.next_probe = Some(now + PROBE_INTERVAL),
            None => self.next_probe = Some(now + PROBE_RETRY_DELAY),
        }
        self.has_failed()
    }

    /// Records that the leader is frozen.
    fn froze(&mut self, now: Instant) {
        self.next_election = Some(now + ELECTION_DELAY);
    }

    /// Records that this manager has requested votes.
    pub(crate) fn requested_votes(&mut self, now: Instant) {
        let (shortest, longest) = ELECTION_BACKOFF;
        let pause = (shortest * 2_u32.saturating_pow(self.elections)).min(longest);
        (self.next_election, self.elections) = (Some(now + pause), (self.elections + 1).min(8));
    }
}

/// The leader that this manager follows.
struct FollowedLeader {
    id: u64,
    address: String,
    vote: Vote,
    /// See [`Suspicion::next`].
    rank: u32,
}

impl FollowedLeader {
    /// `None` if this manager leads, or if no leader is known.
    fn of(role: &Role, me: u64) -> Option<Self> {
        let id = role.current_leader.filter(|id| *id != me)?;
        let membership = role.membership_config.membership();
        // Of two candidates in the same term, the one with the higher id wins. So it starts first.
        let before = membership.voter_ids().filter(|voter| *voter != id && *voter > me).count();
        let address = membership.get_node(&id)?.addr.clone();
        Some(Self { id, address, vote: role.vote, rank: u32::try_from(before).unwrap_or(u32::MAX).min(8) })
    }
}

impl Inner {
    /// Monitors the leader, and starts an election if it has failed. Runs until openraft stops. [`super::Raft`] owns
    /// this task.
    pub(crate) async fn detect_failures(self: Arc<Self>) {
        let (mut role, mut activity) = (RoleWatch::new(&self.core), self.detector.activity.subscribe());
        let (started, mut is_first) = (Instant::now(), true);
        let mut suspicion: Option<(Vote, Suspicion)> = None;
        // The open call to the leader, and when it started.
        let (mut call, mut called): (Option<BoxFuture<'static, ()>>, Option<Instant>) = (None, None);
        loop {
            let now = role.current();
            let Some(leader) = FollowedLeader::of(&now, self.config.node) else {
                (suspicion, call, called) = (None, None, None);
                self.probe_silent_voters().await;
                let is_only_voter = now.membership_config.voter_ids().all(|id| id == self.config.node);
                tokio::select! {
                    changed = role.changed() => if changed.is_err() { return },
                    () = sleep_until(self.aligned(PROBE_INTERVAL)), if !is_only_voter => {
                        // If all managers were restarted, start an election before the library's election timeout.
                        if !now.state.is_leader() && started.elapsed() < self.config.timing.election_max {
                            self.request_votes(now.vote).await.ok();
                        }
                    }
                }
                continue;
            };
            if suspicion.as_ref().is_none_or(|(vote, _)| *vote != leader.vote) {
                let since = (!is_first).then(Instant::now);
                suspicion = Some((leader.vote, Suspicion::new(since, self.config.timing.heartbeat)));
                (call, called) = (None, None);
            }
            is_first = false;
            let Some((_, suspicion)) = &mut suspicion else { continue };
            let current_activity = *activity.borrow_and_update();
            match suspicion.next(Instant::now(), current_activity, leader.rank) {
                DetectorAction::Wait(time) => {
                    if call.is_none() && !suspicion.has_failed() {
                        let delay = called.map_or(Duration::ZERO, |at| PROBE_INTERVAL.saturating_sub(at.elapsed()));
                        (call, called) = (Some(self.call_while_leading(&leader, delay)), Some(Instant::now()));
                    }
                    let ended = async {
                        match &mut call {
                            Some(call) => call.await,
                            None => std::future::pending().await,
                        }
                    };
                    tokio::select! {
                        changed = role.changed() => if changed.is_err() { return },
                        _ = activity.changed() => {}
                        () = ended => {
                            call = None;
                            self.detector.record_call_ended();
                        }
                        () = sleep(time) => {}
                    }
                }
                DetectorAction::Probe => {
                    let started = Instant::now();
                    let port = self.pool.port(&leader.address).await;
                    self.detector.record_port(leader.id, port);
                    if suspicion.probed(started, Instant::now(), port) {
                        debug_assert_ne!(port, PortState::Open, "a leader that is only slow would be replaced");
                        let reason = match port {
                            PortState::NoAnswer => "its port does not answer",
                            PortState::Open | PortState::Closed => "its port is closed",
                        };
                        self.abandon_leader(&leader, reason).await;
                    }
                }
                DetectorAction::Ask => {
                    let leads = self.ask_whether_leading(&leader).await;
                    if suspicion.asked(Instant::now(), leads) {
                        debug_assert_eq!(leads, Some(false), "a leader that is only slow would be replaced");
                        self.abandon_leader(&leader, "it answers that it does not lead").await;
                    } else if leads.is_none() && activity.borrow().is_frozen(Instant::now()) {
                        suspicion.froze(Instant::now());
                        self.abandon_leader(&leader, "its process is frozen").await;
                    }
                }
                DetectorAction::Elect => {
                    debug_assert!(suspicion.has_failed(), "an election would disturb a leader that has not failed");
                    if self.request_votes(leader.vote).await.is_err() {
                        return;
                    }
                    suspicion.requested_votes(Instant::now());
                    self.probe_silent_voters().await;
                }
            }
        }
    }

    /// Records that the leader has failed, and ends its lease on this manager, so that this manager can vote for
    /// another one.
    async fn abandon_leader(&self, leader: &FollowedLeader, reason: &str) {
        debug_assert_ne!(leader.id, self.config.node, "a leader does not monitor itself");
        tracing::info!(leader.id = leader.id, leader.address = leader.address, reason, "the leader has failed");
        self.detector.record_failure();
        let transfer = TransferLeaderRequest::new(leader.vote, NO_MANAGER, None);
        if let Err(error) = self.core.handle_transfer_leader(transfer).await {
            tracing::debug!(error = %error, "the leader's lease could not be ended");
        }
    }

    /// Starts an election, unless this manager has voted since `vote`: openraft may have been busy with its disk, and a
    /// late candidate would disturb the new leader. Managers whose leader works refuse the pre-vote, and then nothing
    /// changes.
    async fn request_votes(&self, vote: Vote) -> Result<(), Fatal<TypeConfig>> {
        if self.core.with_raft_state(move |state| *state.vote_ref() == vote).await? {
            self.core.trigger().elect(true).await?;
        }
        Ok(())
    }

    /// A call to the leader that ends when the leader stops or does not lead any more. It starts after `delay`.
    fn call_while_leading(&self, leader: &FollowedLeader, delay: Duration) -> BoxFuture<'static, ()> {
        let client = self.pool.client(&leader.address, Purpose::Control);
        let mut request =
            tonic::Request::new(v1::RaftProbeRequest { to: leader.id, from: self.config.node, gives_vote: false });
        request.metadata_mut().insert(WHILE_LEADING_KEY, tonic::metadata::MetadataValue::from_static("1"));
        Box::pin(async move {
            sleep(delay).await;
            if let Ok((mut client, _)) = client {
                client.probe(request).await.ok();
            }
        })
    }

    /// Waits until this manager does not lead, or for [`WHILE_LEADING_MAX`].
    pub(crate) async fn wait_while_leading(&self) {
        let mut role = self.core.server_metrics();
        let leading = async { while role.borrow_and_update().state.is_leader() && role.changed().await.is_ok() {} };
        tokio::select! {
            () = self.ending.cancelled() => {}
            _ = timeout(WHILE_LEADING_MAX, leading) => {}
        }
    }

    /// Asks the leader whether it leads. `None`: no answer in time.
    async fn ask_whether_leading(&self, leader: &FollowedLeader) -> Option<bool> {
        let (mut client, health) = self.pool.client(&leader.address, Purpose::Control).ok()?;
        let request = v1::RaftReadIndexRequest { to: leader.id, from: self.config.node };
        let answer = tokio::select! {
            biased;
            answer = client.read_index(request) => answer,
            () = self.detector.wait_for_answer() => return None,
        };
        match answer {
            Ok(_) => {
                health.record_success();
                Some(true)
            }
            // The manager was restarted and does not lead, or the node is no longer a manager.
            Err(status) => {
                use tonic::Code::{FailedPrecondition, PermissionDenied, Unimplemented};
                if status.code() == PermissionDenied {
                    self.pool.record_refusal(&leader.address, &status);
                }
                matches!(status.code(), FailedPrecondition | Unimplemented).then_some(false)
            }
        }
    }

    /// Probes the ports of voters that have not acknowledged a message recently, so that errors can tell which ones are
    /// down.
    async fn probe_silent_voters(&self) {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let is_silent = |id: &u64| {
            let has_no_ack = || self.ack_age(&metrics, *id).is_none_or(|age| age > 2 * self.config.timing.heartbeat);
            *id != self.config.node && has_no_ack()
        };
        let voters: BTreeSet<u64> = membership.voter_ids().filter(is_silent).collect();
        let probes = voters.iter().filter_map(|id| {
            let port = self.pool.port(&membership.get_node(id)?.addr);
            Some(async move { self.detector.record_port(*id, port.await) })
        });
        futures::future::join_all(probes).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use super::*;

    /// An event in the table, at a number of milliseconds.
    #[derive(Clone, Copy)]
    enum TimedEvent {
        Message,
        CallEnded,
        Probed(PortState),
        Asked(Option<bool>),
        RequestedVotes,
    }

    #[test]
    fn a_failed_leader_is_replaced_and_a_slow_one_is_kept() {
        use DetectorAction::{Ask, Elect, Probe};
        use PortState::{Closed, NoAnswer, Open};
        use TimedEvent::{Asked, CallEnded, Message, Probed, RequestedVotes};
        let wait = |ms| DetectorAction::Wait(Duration::from_millis(ms));
        // Name, rank, events, time of the decision, expected step.
        type Row<'a> = (&'a str, u32, &'a [(u64, TimedEvent)], u64, DetectorAction);
        let table: [Row<'_>; 21] = [
            ("a new leader", 0, &[], 0, wait(700)),
            ("a leader that sends messages", 0, &[(500, Message)], 600, wait(600)),
            ("a heartbeat is missing", 0, &[(500, Message)], 1200, Probe),
            ("the call ended", 0, &[(500, Message), (600, CallEnded)], 600, Probe),
            ("a message after the call ended", 0, &[(600, CallEnded), (610, Message)], 620, wait(690)),
            ("the process has stopped", 0, &[(600, CallEnded), (600, Probed(Closed))], 600, wait(10)),
            ("the call ended after the port was open", 0, &[(700, Probed(Open)), (720, CallEnded)], 720, Probe),
            ("the first candidate", 0, &[(600, CallEnded), (600, Probed(Closed))], 610, Elect),
            ("the second candidate waits", 1, &[(600, CallEnded), (600, Probed(Closed))], 610, wait(150)),
            ("the machine has failed", 0, &[(700, Probed(NoAnswer))], 710, Elect),
            ("a slow leader is asked", 0, &[(700, Probed(Open))], 701, Ask),
            ("it leads", 0, &[(700, Probed(Open)), (800, Asked(Some(true)))], 800, wait(1000)),
            ("it does not answer", 0, &[(700, Probed(Open)), (2700, Asked(None))], 2700, wait(50)),
            ("it is probed again", 0, &[(700, Probed(Open)), (2700, Asked(None))], 2750, Probe),
            ("it does not lead", 0, &[(700, Probed(Open)), (710, Asked(Some(false)))], 710, wait(300)),
            ("it does not lead: election", 0, &[(700, Probed(Open)), (710, Asked(Some(false)))], 1010, Elect),
            ("it works again", 0, &[(700, Probed(Closed)), (705, Message)], 710, wait(695)),
            ("no votes: a pause", 0, &[(700, Probed(Closed)), (710, RequestedVotes)], 710, wait(50)),
            ("the second election", 0, &[(700, Probed(Closed)), (710, RequestedVotes)], 760, Elect),
            (
                "a longer pause",
                0,
                &[(700, Probed(Closed)), (710, RequestedVotes), (760, RequestedVotes)],
                760,
                wait(100),
            ),
            ("back after an election", 0, &[(700, Probed(Closed)), (710, RequestedVotes), (900, Message)], 1600, Probe),
        ];
        for (name, rank, events, at, step) in table {
            let start = Instant::now();
            let time = |ms| start + Duration::from_millis(ms);
            let mut suspicion = Suspicion::new(Some(start), Duration::from_millis(500));
            let mut activity = LeaderActivity::default();
            for (ms, event) in events {
                let now = time(*ms);
                match event {
                    Message => activity.last_message = Some(now),
                    CallEnded => activity.call_ended = Some(now),
                    Probed(port) => _ = suspicion.probed(now, now, *port),
                    Asked(leads) => _ = suspicion.asked(now, *leads),
                    RequestedVotes => suspicion.requested_votes(now),
                }
            }
            assert_eq!(suspicion.next(time(at), activity, rank), step, "{name}");
        }
    }

    #[test]
    fn only_a_punctual_leader_counts_as_frozen() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (late, now, is_frozen) in [(None, 42, false), (None, 43, true), (Some(20), 43, false), (Some(5), 43, true)]
        {
            let activity = LeaderActivity { last_message: Some(at(40)), late: late.map(at), ..Default::default() };
            assert_eq!(activity.is_frozen(at(now)), is_frozen, "{late:?} {now}");
        }
    }

    #[test]
    fn a_stall_counts_as_late_also_after_a_verdict() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (failed, next_message, is_frozen) in [(None, 1, true), (None, 2, false), (Some(3), 4, false)] {
            let mut activity = LeaderActivity { failed: failed.map(at), ..Default::default() };
            activity.record_message(at(0));
            activity.record_message(at(next_message));
            assert_eq!(activity.is_frozen(at(next_message + 3)), is_frozen, "{failed:?} {next_message}");
        }
    }

    #[test]
    fn pauses_between_elections_grow_up_to_a_limit() {
        let now = Instant::now();
        let mut suspicion = Suspicion::new(None, Duration::from_millis(500));
        assert_eq!(
            suspicion.next(now, LeaderActivity::default(), 3),
            DetectorAction::Probe,
            "a leader known from before the start"
        );
        suspicion.probed(now, now, PortState::NoAnswer);
        let pauses = [(); 5].map(|()| {
            suspicion.requested_votes(now);
            match suspicion.next(now, LeaderActivity::default(), 3) {
                DetectorAction::Wait(pause) => pause.as_millis(),
                other => panic!("{other:?}"),
            }
        });
        assert_eq!(pauses, [50, 100, 200, 400, 800]);
    }
}
