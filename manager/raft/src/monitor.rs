//! Monitors openraft, publishes the leadership, and sends heartbeats.
//!
//! In openraft, a leader that has lost its quorum remains leader, and its writes fail. Here it does not count as leader
//! any more (check-quorum), so that the leader's loops stop. This module also requests a snapshot when the log has
//! grown by many bytes but few entries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::error::{Error, Result};
use super::failure_detector::RoleWatch;
use super::types::Metrics;
use super::{Inner, Leader, Leadership};
use crate::membership::supersede::{Decision, LeaderHistory};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How often the size of the log and the free space of the disk are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two attempts of a leader with a full disk to transfer leadership.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Pause between two attempts to complete a change of voters.
const COMPLETION_INTERVAL: Duration = Duration::from_secs(1);
/// How long a manager waits until the one to which it transfers leadership leads.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// The last transfer of leadership that this manager began: its term and time.
///
/// During a transfer, openraft accepts no commands. If the other manager stops before it leads, only another transfer
/// or an election ends that.
#[derive(Debug, Default)]
pub(crate) struct Transfer(Mutex<Option<(u64, Instant)>>);

impl Transfer {
    /// Records that a transfer begins in this term.
    pub(crate) fn record(&self, term: u64) {
        *self.0.lock() = Some((term, Instant::now()));
    }

    /// Whether the transfer has failed: after [`TRANSFER_TIMEOUT`], this manager still leads in the same term. True
    /// only once.
    fn has_failed(&self, term: u64, now: Instant) -> bool {
        let mut begun = self.0.lock();
        begun.take_if(|(begun_in, at)| *begun_in == term && now.duration_since(*at) > TRANSFER_TIMEOUT).is_some()
    }
}

impl Inner {
    /// Runs until openraft stops. [`super::Raft`] owns this task and aborts it on shutdown.
    pub(crate) async fn monitor(self: Arc<Self>) {
        // The server metrics change with the server's role; the full metrics change with each entry.
        let (mut role, mut all) = (RoleWatch::new(&self.core), self.core.metrics());
        let mut activity = self.detector.activity.subscribe();
        let mut appended = 0;
        let mut history = LeaderHistory::default();
        let mut last_transfer: Option<Instant> = None;
        let mut last_completion: Option<Instant> = None;
        let mut next_heartbeat: Option<Instant> = None;
        let mut chance = QuorumChance::default();
        let mut next_check = Instant::now();
        loop {
            // Only the full metrics show that a quorum has confirmed a new leader, and they change later than the role.
            let has_no_leader = self.leadership.borrow().leader.is_none();
            tokio::select! {
                biased;
                changed = role.changed() => if changed.is_err() { break },
                changed = all.changed(), if has_no_leader => if changed.is_err() { break },
                _ = activity.changed() => {}
                () = tokio::time::sleep_until(next_check) => {}
            }
            let now = self.metrics();
            let has_no_quorum = self.has_no_quorum(&now);
            self.pause_heartbeats(&now, has_no_quorum, &mut chance);
            next_check = self.send_heartbeat(&now, &mut next_heartbeat).await;
            let silence = activity.borrow_and_update().silence();
            let leadership = leadership_of(&now, self.config.node, self.config.lease(), silence, has_no_quorum);
            debug_assert!(!leadership.is_self || now.state.is_leader(), "only a Raft leader leads");
            debug_assert!(leadership.term >= self.leadership.borrow().term, "terms only grow");
            history.record(Instant::now(), &leadership);
            let leads = leadership.is_self;
            self.progress.record(&now, Instant::now());
            let has_lost_entries = self.member_status.failure().is_some();
            let must_stop = has_lost_entries
                || self.pool.is_superseded()
                || self.pool.is_supersede_pending() && self.decide_superseded(&mut history, &leadership);
            self.leadership.send_if_modified(|old| {
                let modified = *old != leadership;
                if modified {
                    self.leaderless.record(old, &leadership);
                    tracing::info!(
                        node.id = self.config.node,
                        term = leadership.term,
                        leader.id = leadership.leader.as_ref().map(|leader| leader.id),
                        is_self = leadership.is_self,
                        "leadership changed"
                    );
                    *old = leadership;
                }
                modified
            });
            if must_stop {
                if let Err(error) = self.core.shutdown().await {
                    tracing::error!(error = %error, "openraft stopped with an error");
                }
                break;
            }
            if let Err(fatal) = &now.running_state {
                tracing::error!(node.id = self.config.node, error = %fatal, "openraft has failed");
                break;
            }
            if now.state.is_leader() && self.transfer.has_failed(now.current_term, Instant::now()) {
                tracing::warn!(term = now.current_term, "leadership transfer failed; trying another manager");
                self.transfer_to_any(&now).await;
            }
            let is_joint = now.membership_config.membership().get_joint_config().len() > 1;
            if leads && is_joint && last_completion.is_none_or(|at| at.elapsed() >= COMPLETION_INTERVAL) {
                last_completion = Some(Instant::now());
                let (this, ending) = (Arc::clone(&self), self.ending.clone());
                tokio::spawn(async move { ending.run_until_cancelled(this.finish_change()).await });
            }
            if leads && self.log.is_full() {
                self.try_transfer(&now, &mut last_transfer).await;
            }
            self.make_room(&now).await;
            appended += self.log.take_appended();
            if appended >= self.config.log.snapshot_bytes {
                appended = 0;
                if self.core.trigger().snapshot().await.is_err() {
                    break;
                }
            }
        }
        self.clear_leader();
    }

    /// Pauses or resumes the heartbeats; see [`is_pause`].
    fn pause_heartbeats(&self, metrics: &Metrics, has_no_quorum: bool, chance: &mut QuorumChance) {
        let has_other_voters = metrics.membership_config.voter_ids().any(|id| id != self.config.node);
        let paused = metrics.state.is_leader() && has_other_voters && {
            let age = chance.age(Instant::now(), metrics.current_term, has_no_quorum);
            let unconfirmed = metrics.last_quorum_acked.as_ref().map_or(age, |acked| acked.elapsed().min(age));
            is_pause(unconfirmed, self.config.lease())
        };
        self.pool.heartbeats_paused.store(paused, Ordering::Relaxed);
    }

    /// Sends a heartbeat if this node leads and the heartbeat is due. Returns when to check again. The library also
    /// sends heartbeats, but less often, because it uses their interval as the deadline for the answers.
    async fn send_heartbeat(&self, metrics: &Metrics, next: &mut Option<Instant>) -> Instant {
        let is_only_voter = metrics.membership_config.voter_ids().all(|id| id == self.config.node);
        let has_learners = metrics.membership_config.membership().non_write_voter_ids().next().is_some();
        if !metrics.state.is_leader() || (is_only_voter && !has_learners) {
            *next = None;
            return self.aligned(CHECK_INTERVAL);
        }
        if let Some(next) = next.filter(|next| *next > Instant::now()) {
            return next;
        }
        let due = self.aligned(self.config.timing.heartbeat);
        *next = Some(due);
        // Fails if openraft has stopped; the caller handles that.
        self.core.trigger().heartbeat().await.ok();
        due
    }

    /// The end of an aligned wait; see [`skep_common::timer`].
    pub(crate) fn aligned(&self, wait: Duration) -> Instant {
        skep_common::timer::aligned(self.config.epoch, Instant::now().into_std(), wait).into()
    }

    /// Transfers leadership to another manager, because this one can't write to its full disk.
    async fn try_transfer(&self, metrics: &Metrics, last: &mut Option<Instant>) {
        if last.is_some_and(|at| at.elapsed() < TRANSFER_RETRY_DELAY) {
            return;
        }
        *last = Some(Instant::now());
        self.transfer_to_any(metrics).await;
    }

    /// Begins a transfer of leadership to the best successor, if another manager is reachable.
    async fn transfer_to_any(&self, metrics: &Metrics) {
        // Record the attempt even without a successor: a failed transfer is then repeated later.
        self.transfer.record(metrics.current_term);
        if let Ok(to) = self.successor(metrics, None) {
            self.core.trigger().transfer_leader(to).await.ok();
        }
    }

    /// Returns whether this manager must stop because another one has created a new cluster without it.
    fn decide_superseded(&self, history: &mut LeaderHistory, leadership: &Leadership) -> bool {
        match history.decide(Instant::now(), leadership, self.pool.is_announced()) {
            Decision::Wait => false,
            Decision::Stop => {
                tracing::error!(
                    node.id = self.config.node,
                    "another manager has created a new cluster without this one, with --force-new-cluster or from a backup; this \
                     manager stops"
                );
                self.pool.set_superseded(true);
                true
            }
            Decision::Continue => {
                tracing::error!(
                    node.id = self.config.node,
                    "a second cluster was created from this one with --force-new-cluster or from a backup, although \
                     this cluster works: run \"swarm leave --force\" on the managers of the other one"
                );
                self.pool.set_superseded(false);
                false
            }
        }
    }

    /// Publishes that there is no leader.
    pub(crate) fn clear_leader(&self) {
        self.leadership.send_modify(|now| {
            let next = Leadership { leader: None, is_self: false, ..*now };
            self.leaderless.record(now, &next);
            *now = next;
        });
    }

    /// See [`super::Raft::wait_leaderless`].
    pub(crate) async fn wait_leaderless(&self) {
        let mut leadership = self.leadership.subscribe();
        loop {
            if leadership.wait_for(|now| now.leader.is_none()).await.is_err() {
                return;
            }
            let leaderless_for = self.leaderless.since().elapsed();
            let left = self.config.leaderless_timeout.saturating_sub(leaderless_for);
            if left.is_zero() && (leaderless_for >= self.config.election_timeout || self.quorum().is_err()) {
                return;
            }
            // After `leaderless_timeout`, check repeatedly whether there is still a quorum.
            let left = if left.is_zero() { CHECK_INTERVAL } else { left };
            tokio::time::timeout(left, leadership.wait_for(|now| now.leader.is_some())).await.ok();
        }
    }

    /// The current metrics of openraft.
    pub(crate) fn metrics(&self) -> Metrics {
        self.core.metrics().borrow_watched().clone()
    }

    /// Returns an error if this node has stopped.
    pub(crate) fn running(&self) -> Result<()> {
        if self.pool.is_superseded() {
            return Err(Error::Superseded { id: self.config.node });
        }
        if let Some(error) = self.member_status.failure() {
            return Err(error);
        }
        match self.metrics().running_state {
            Ok(()) => Ok(()),
            Err(fatal) => Err(fatal.into()),
        }
    }

    /// `NoQuorum` if too few managers are reachable. A leader knows this from acknowledgements, other managers from the
    /// state of the ports.
    pub(crate) fn quorum(&self) -> Result<()> {
        let metrics = self.metrics();
        let leads = metrics.state.is_leader();
        let is_up = |id: &u64| if leads { self.is_reachable(&metrics, *id) } else { !self.is_down(*id) };
        let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
        let reachable = voters.iter().filter(|id| is_up(id)).count();
        let needed = voters.len() / 2 + 1;
        // A new manager, which is in no group yet, knows no voters.
        if reachable >= needed || voters.is_empty() {
            return Ok(());
        }
        let lost = voters.iter().filter(|id| is_up(id) || !self.is_down(**id)).count() < needed;
        Err(Error::NoQuorum { reachable, needed, voters: voters.len(), lost })
    }

    /// Whether another manager's port did not accept a connection at the last probe.
    pub(crate) fn is_down(&self, id: u64) -> bool {
        id != self.config.node && self.detector.down_since(id).is_some()
    }

    /// Whether so many managers are down that this one can't lead. Known before the leader's lease ends.
    fn has_no_quorum(&self, metrics: &Metrics) -> bool {
        let (mut voters, mut down) = (0, 0);
        for id in metrics.membership_config.voter_ids() {
            voters += 1;
            down += usize::from(self.is_down(id) && !self.is_reachable(metrics, id));
        }
        down * 2 >= voters && down > 0
    }

    /// Time since a member's last acknowledgement, if this node leads and has one.
    pub(crate) fn ack_age(&self, metrics: &Metrics, id: u64) -> Option<Duration> {
        if id == self.config.node {
            return Some(Duration::ZERO);
        }
        let acked = metrics.heartbeat.as_ref()?.get(&id)?.as_ref()?;
        Some(acked.elapsed())
    }

    /// Whether a member has recently acknowledged a message of this leader, and was not found down since then.
    pub(crate) fn is_reachable(&self, metrics: &Metrics, id: u64) -> bool {
        let down_for = || self.detector.down_since(id).map(|at| at.elapsed());
        let was_down_before = |age| down_for().is_none_or(|down_for| down_for > age);
        self.ack_age(metrics, id).is_some_and(|age| age <= self.config.lease() && was_down_before(age))
    }
}

/// Since when there has been no leader, as far as this node knows.
pub(crate) struct Leaderless(Mutex<Instant>);

impl Default for Leaderless {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

impl Leaderless {
    /// When the last leader was lost. Meaningless while there is a leader.
    fn since(&self) -> Instant {
        *self.0.lock()
    }

    fn record(&self, before: &Leadership, now: &Leadership) {
        if before.leader.is_some() && now.leader.is_none() {
            *self.0.lock() = Instant::now();
        }
    }
}

/// A leader's latest chance of a quorum: its election, or the return of enough managers. It ends a pause of the
/// heartbeats, because a restarted manager waits for its leader for a lease and an election timeout.
#[derive(Default)]
struct QuorumChance {
    /// The term and the time.
    begun: Option<(u64, Instant)>,
    had_no_quorum: bool,
}

impl QuorumChance {
    /// Records the leader's state, and returns the time since the latest chance began.
    fn age(&mut self, now: Instant, term: u64, has_no_quorum: bool) -> Duration {
        let have_returned = self.had_no_quorum && !has_no_quorum;
        let since = self.begun.filter(|(begun_in, _)| *begun_in == term && !have_returned).map_or(now, |(_, at)| at);
        *self = Self { begun: Some((term, since)), had_no_quorum: has_no_quorum };
        now.duration_since(since)
    }
}

/// Whether a leader that no quorum has confirmed for this time sends no heartbeats, so that the others can elect a
/// leader. After its lease, it pauses and sends in turns, each for a lease and the longest election timeout.
fn is_pause(unconfirmed: Duration, lease: Duration) -> bool {
    matches!(unconfirmed.as_nanos().checked_div(lease.as_nanos()).map(|leases| leases % 4), Some(1 | 2))
}

/// `silence`: time since the leader's last message; `None` if the leader has failed since then.
fn leadership_of(
    metrics: &Metrics,
    me: u64,
    lease: Duration,
    silence: Option<Duration>,
    has_no_quorum: bool,
) -> Leadership {
    let membership = metrics.membership_config.membership();
    let is_self = metrics.state.is_leader() && !has_no_quorum && {
        let is_only_voter = membership.voter_ids().all(|id| id == me);
        is_only_voter || metrics.last_quorum_acked.as_ref().is_some_and(|acked| acked.elapsed() <= lease)
    };
    let leads = |id: &u64| if *id == me { is_self } else { silence.is_some_and(|silence| silence <= lease) };
    let leader = metrics.current_leader.filter(leads).and_then(|id| {
        let node = membership.get_node(&id)?;
        Some(Leader { id, address: node.addr.clone() })
    });
    let is_self = is_self && leader.is_some();
    Leadership { term: metrics.current_term, leader, is_self }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_a_quorum_pauses_and_sends_in_turns() {
        for (seconds, paused) in [(0, false), (5, false), (6, true), (17, true), (18, false), (29, false), (30, true)] {
            assert_eq!(is_pause(Duration::from_secs(seconds), Duration::from_secs(6)), paused, "{seconds} s");
        }
    }

    #[test]
    fn an_election_and_the_return_of_managers_are_new_chances_of_a_quorum() {
        let (start, mut chance) = (Instant::now(), QuorumChance::default());
        let table = [(0, 1, false, 0), (2, 1, true, 2), (8, 1, false, 0), (15, 1, false, 7), (16, 2, false, 0)];
        for (seconds, term, has_no_quorum, age) in table {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(chance.age(now, term, has_no_quorum).as_secs(), age, "{seconds} s");
        }
    }

    #[test]
    fn a_transfer_has_failed_if_this_manager_still_leads_in_the_same_term() {
        let transfer = Transfer::default();
        let (now, late) = (Instant::now(), Instant::now() + TRANSFER_TIMEOUT * 2);
        assert!(!transfer.has_failed(3, late));
        transfer.record(3);
        // The last row shows that a failed transfer is reported only once.
        for (term, at, failed) in [(3, now, false), (4, late, false), (3, late, true), (3, late, false)] {
            assert_eq!(transfer.has_failed(term, at), failed, "term {term}");
        }
    }
}
