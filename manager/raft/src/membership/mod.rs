//! Membership of the Raft group: adding and removing managers, transferring leadership.
//!
//! One change at a time. A new member first receives the log as a learner. It gets a vote when its log is nearly
//! complete and it has confirmed that it will not cancel its join. A member is removed only if the remaining members
//! have a quorum.

pub(super) mod admission;
pub(super) mod status;
pub(super) mod supersede;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use skep_proto::v1;
use tokio::time::timeout_at;

use super::error::{Error, Result};
use super::network::Purpose;
use super::propose::{Backoff, Deadline, RETRY_DELAY};
use super::types::{Metrics, Node, TypeConfig};
use super::{Inner, Leader, Member};

/// Deadline for the first answer of a new manager. Long, because its machine may be busy.
const PROBE_DEADLINE: Duration = Duration::from_secs(10);
/// Deadline for a new manager's confirmation that it accepts a vote. Longer than [`LEADER_DEADLINE`].
const CONFIRMATION_DEADLINE: Duration = Duration::from_secs(30);
/// How long a new manager tries to reach the leader before it gets its vote. Long, because both machines may be busy.
const LEADER_DEADLINE: Duration = Duration::from_secs(20);
/// How long a successor may take to confirm that it reaches the leader. Shorter than the deadline of a forwarded call.
const SUCCESSOR_DEADLINE: Duration = Duration::from_secs(10);
/// The status code with which a new manager reports that it can't reach the leader. No other answer to a probe has this
/// code.
const LEADER_UNREACHABLE: tonic::Code = tonic::Code::Aborted;
/// Deadline for removing a new member that did not get the log in time.
const UNDO_DEADLINE: Duration = Duration::from_secs(5);
/// The number of entries that a learner may still lack when it gets its vote.
const MAX_LEARNER_LAG: u64 = 128;

impl Inner {
    /// Adds a member, and removes the members with its `former` ids.
    pub(crate) async fn add_member(
        &self,
        id: u64,
        address: &str,
        former: &BTreeSet<u64>,
        within: Duration,
    ) -> Result<()> {
        let deadline = Deadline::after(within);
        self.wait_for_leader(&deadline).await?;
        let _guard = self.lock_changes(&deadline).await?;
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let is_same_node = |other: &u64| *other == id || former.contains(other);
        if let Some((owner, _)) = membership.nodes().find(|(other, node)| !is_same_node(other) && node.addr == address)
        {
            return Err(Error::AddressTaken { address: address.into(), id: *owner });
        }
        let node = Node { addr: address.into() };
        let known = membership.get_node(&id);
        if known.is_some_and(|known| *known != node) {
            let moved = ChangeMembers::SetNodes(BTreeMap::from([(id, node.clone())]));
            self.change(moved, true, &deadline).await?;
        }
        let replaced: BTreeSet<u64> = former.iter().copied().filter(|id| membership.get_node(id).is_some()).collect();
        if membership.voter_ids().any(|voter| voter == id) && replaced.is_empty() {
            return Ok(());
        }
        if known.is_none() {
            self.probe(id, address, false, &deadline).await?;
            self.change(ChangeMembers::AddNodes(BTreeMap::from([(id, node)])), true, &deadline).await?;
        }
        let ready = if self.wait_until_caught_up(id, &deadline).await? {
            self.probe(id, address, true, &deadline).await
        } else {
            Err(Error::NotCaughtUp { id, address: address.into(), waited: deadline.waited() })
        };
        if let Err(error) = ready {
            // Remove the learner again. This has its own deadline, because the first one may have passed.
            let removed = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
            self.change(removed, true, &Deadline::after(UNDO_DEADLINE)).await?;
            return Err(error);
        }
        if replaced.is_empty() {
            return self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true, &deadline).await;
        }
        // In one change, so that the former id, which has lost its log, never has a vote together with the new one.
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let others = voters.difference(&replaced).copied().chain([id]).collect();
        self.change(ChangeMembers::ReplaceAllVoters(others), false, &deadline).await?;
        // An interrupted removal may have left the former ids as members without a vote.
        self.change(ChangeMembers::RemoveNodes(replaced), false, &deadline).await
    }

    /// Checks that a new manager answers at its address. `gives_vote`: also asks it to confirm that it will not cancel
    /// its join.
    async fn probe(&self, id: u64, address: &str, gives_vote: bool, deadline: &Deadline) -> Result<()> {
        let started = tokio::time::Instant::now();
        let end = deadline.end.min(started + if gives_vote { CONFIRMATION_DEADLINE } else { PROBE_DEADLINE });
        let mut last_reason = None;
        loop {
            let answer = match self.pool.client(address, Purpose::Control) {
                Ok((mut client, _)) => {
                    let request = v1::RaftProbeRequest { to: id, from: self.config.node, gives_vote };
                    timeout_at(end, client.probe(request)).await
                }
                Err(e) => Ok(Err(tonic::Status::unavailable(e.to_string()))),
            };
            let (reason, can_retry) = match answer {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) if status.code() == LEADER_UNREACHABLE => {
                    return Err(Error::LeaderNotReached { address: address.into(), reason: status.message().into() });
                }
                Ok(Err(status)) => (root_cause(&status), status.code() == tonic::Code::Unavailable),
                // The error of an earlier attempt explains more than a timeout.
                Err(_) => (last_reason.unwrap_or_else(|| format!("no answer within {:.0?}", end - started)), false),
            };
            if !can_retry || tokio::time::Instant::now() + RETRY_DELAY >= end {
                return Err(Error::NotReached { id, address: address.into(), reason });
            }
            last_reason = Some(reason);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Fails if this new member can't reach the leader at its advertised address. An answer of any kind is enough.
    pub(crate) async fn require_way_to(&self, leader: u64) -> std::result::Result<(), tonic::Status> {
        let Some(leader) = self.members().into_iter().find(|member| member.id == leader) else { return Ok(()) };
        let end = tokio::time::Instant::now() + LEADER_DEADLINE;
        loop {
            let request = v1::RaftProbeRequest { to: leader.id, from: self.config.node, gives_vote: false };
            let Ok((mut client, _)) = self.pool.client(&leader.address, Purpose::Control) else { return Ok(()) };
            let reason = match timeout_at(end, client.probe(request)).await {
                Ok(Err(status)) if std::error::Error::source(&status).is_some() => root_cause(&status),
                Ok(_) => return Ok(()),
                Err(_) => format!("no answer within {LEADER_DEADLINE:?}"),
            };
            if tokio::time::Instant::now() + RETRY_DELAY >= end {
                return Err(tonic::Status::new(LEADER_UNREACHABLE, format!("{}: {reason}", leader.address)));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Asks the other members for the newest entry that this one has acknowledged, and checks that the log contains it.
    /// Members that do not answer within `within` are ignored.
    pub(crate) async fn detect_lost_entries(&self, within: Duration) {
        let last = self.log.position().last.map_or(0, |id| id.index);
        // The engine reports the members only some time after its start.
        let is_known = |now: &Metrics| now.membership_config.nodes().next().is_some();
        let _ = self.core.wait(Some(within)).metrics(is_known, "the members").await;
        let members = self.members().into_iter().filter(|member| member.id != self.config.node);
        let ask = |member: Member| async move {
            let (mut client, _) = self.pool.client(&member.address, Purpose::Control).ok()?;
            let request = v1::RaftProbeRequest { to: member.id, from: self.config.node, gives_vote: false };
            let answer = tokio::time::timeout(within, client.probe(request)).await.ok()?.ok()?;
            Some(answer.into_inner().acknowledged)
        };
        let answers = futures::future::join_all(members.map(ask)).await;
        if let Some(lost) = answers.into_iter().flatten().max().filter(|acknowledged| *acknowledged > last) {
            self.member_status.record_missing_entry(lost);
        }
    }

    pub(crate) async fn remove_member(&self, id: u64, within: Duration) -> Result<()> {
        let deadline = Deadline::after(within);
        self.wait_for_leader(&deadline).await?;
        if id != self.config.node {
            return self.remove_other(id, within).await;
        }
        self.check_removal(id).await?;
        let leader = self.transfer_leadership(None, &deadline).await?;
        let (mut client, _) = self.pool.client(&leader.address, Purpose::Control).map_err(|error| {
            Error::Membership(format!("the new leader at {} is not reachable: {error}", leader.address))
        })?;
        let request = v1::RaftRemoveMemberRequest { to: leader.id, id, from: self.config.node };
        match timeout_at(deadline.end, client.remove_member(request)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) => Err(Error::Membership(format!(
                "the new leader, manager {:x}, refused: {}",
                leader.id,
                status.message()
            ))),
            Err(_) => Err(self.outcome_unknown(&deadline)),
        }
    }

    /// Removes another member than this node.
    pub(crate) async fn remove_other(&self, id: u64, within: Duration) -> Result<()> {
        let deadline = Deadline::after(within);
        self.wait_for_leader(&deadline).await?;
        let _guard = self.lock_changes(&deadline).await?;
        if id == self.config.node {
            return Err(Error::Membership(format!("manager {id:x} became the leader again; retry the command")));
        }
        let is_voter = self.check_removal(id).await?;
        let ids = BTreeSet::from([id]);
        let change = if is_voter { ChangeMembers::RemoveVoters(ids) } else { ChangeMembers::RemoveNodes(ids) };
        // With `retain: true`, the member would remain as a learner.
        self.change(change, false, &deadline).await
    }

    /// Checks that a member can be removed. Returns whether it has a vote.
    async fn check_removal(&self, id: u64) -> Result<bool> {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        if membership.get_node(&id).is_none() {
            return Err(Error::UnknownMember { id });
        }
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        if !voters.contains(&id) {
            return Ok(false);
        }
        self.check_quorum_without(id, &BTreeSet::new()).await.map(|()| true)
    }

    /// Checks whether there is a quorum without a member and without `others`, which are being removed. Only on the
    /// leader. A member counts only if it has all entries that are committed now, or gets them soon: a member whose
    /// disk hangs is reachable, but can't acknowledge entries.
    pub(crate) async fn check_quorum_without(&self, id: u64, others: &BTreeSet<u64>) -> Result<()> {
        let metrics = self.metrics();
        let is_leaving = |voter: &u64| *voter == id || others.contains(voter);
        let rest: Vec<u64> = metrics.membership_config.voter_ids().filter(|voter| !is_leaving(voter)).collect();
        if rest.is_empty() {
            return Err(Error::LastMember { id });
        }
        let needed = rest.len() / 2 + 1;
        let committed = metrics.cluster_committed.map(|id| id.index);
        let count_healthy = |metrics: &Metrics| {
            let matched = |voter: &u64| metrics.replication.as_ref().and_then(|all| all.get(voter).copied().flatten());
            let has_entries =
                |voter: &u64| *voter == self.config.node || matched(voter).map(|id| id.index) >= committed;
            rest.iter().filter(|voter| self.is_reachable(metrics, **voter) && has_entries(voter)).count()
        };
        let too_many_down = || rest.iter().filter(|voter| self.is_down(**voter)).count() > rest.len() - needed;
        let is_decided = |now: &Metrics| count_healthy(now) >= needed || too_many_down();
        let decided = self.core.wait(Some(self.config.lease())).metrics(is_decided, "a quorum").await;
        let reachable = decided.map_or_else(|_| count_healthy(&self.metrics()), |now| count_healthy(&now));
        if reachable < needed {
            return Err(Error::WouldLoseQuorum { id, reachable, needed });
        }
        // A leader transfers leadership before its removal. Without a majority of other voters, its successor needs its
        // vote.
        let is_up = |voter: &u64| *voter != id && self.is_reachable(&metrics, *voter);
        let voters = || metrics.membership_config.voter_ids();
        if id == self.config.node && voters().filter(is_up).count() <= voters().count() / 2 {
            self.check_successor().await?;
        }
        Ok(())
    }

    /// Checks that the next leader can reach this one. Otherwise a transfer would leave the group without a leader.
    async fn check_successor(&self) -> Result<()> {
        let id = self.successor(&self.metrics(), None)?;
        let successor = self.members().into_iter().find(|member| member.id == id).ok_or(Error::UnknownMember { id })?;
        let confirmed = self.probe(id, &successor.address, true, &Deadline::after(SUCCESSOR_DEADLINE)).await;
        confirmed.map_err(|_| Error::NoSuccessor { successor: successor.address, address: self.config.address.clone() })
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        let metrics = self.metrics();
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let leader = self.leadership.borrow().leader.as_ref().map(|leader| leader.id);
        let leads = leader == Some(self.config.node);
        metrics
            .membership_config
            .nodes()
            .map(|(id, node)| Member {
                id: *id,
                address: node.addr.clone(),
                voter: voters.contains(id),
                leader: leader == Some(*id),
                last_ack: if leads || *id == self.config.node { self.ack_age(&metrics, *id) } else { None },
                reachable: (leads || *id == self.config.node).then(|| self.is_reachable(&metrics, *id)),
            })
            .collect()
    }

    /// Transfers leadership to the voter `to`, or to the one whose log is the most complete.
    pub(crate) async fn transfer_leadership(&self, to: Option<u64>, deadline: &Deadline) -> Result<Leader> {
        self.wait_for_leader(deadline).await?;
        let metrics = self.metrics();
        let to = self.successor(&metrics, to)?;
        self.transfer.record(metrics.current_term);
        timeout_at(deadline.end, self.core.trigger().transfer_leader(to))
            .await
            .map_err(|_| deadline.timeout("transferring leadership"))??;
        let mut leadership = self.leadership.subscribe();
        let me = self.config.node;
        let other = leadership.wait_for(|now| now.leader.as_ref().is_some_and(|leader| leader.id != me));
        let found = timeout_at(deadline.end, other).await;
        if let Ok(Ok(now)) = &found
            && let Some(leader) = &now.leader
        {
            return Ok(leader.clone());
        }
        self.running()?;
        Err(Error::Transfer(format!("manager {to:x} did not become leader within {:.0?}", deadline.waited())))
    }

    /// The voter that can become leader: `to`, or the one whose log is the most complete.
    pub(crate) fn successor(&self, metrics: &Metrics, to: Option<u64>) -> Result<u64> {
        let matched = |id: &u64| metrics.replication.as_ref().and_then(|all| all.get(id).copied().flatten());
        let reachable: Vec<u64> = metrics
            .membership_config
            .voter_ids()
            .filter(|id| *id != self.config.node && self.is_reachable(metrics, *id))
            .collect();
        match to {
            Some(to) if reachable.contains(&to) => Ok(to),
            Some(to) => Err(Error::Transfer(format!("manager {to:x} is not reachable or has no vote"))),
            None => reachable
                .into_iter()
                .max_by_key(matched)
                .ok_or_else(|| Error::Transfer("no other manager is reachable".into())),
        }
    }

    /// Waits until a learner has all entries that are committed now, and nearly all later ones. Returns false at the
    /// deadline.
    async fn wait_until_caught_up(&self, id: u64, deadline: &Deadline) -> Result<bool> {
        let committed = self.metrics().cluster_committed.map_or(0, |id| id.index);
        let is_caught_up = |metrics: &Metrics| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&id).copied().flatten());
            let last = metrics.last_log_index.unwrap_or(0);
            matched.is_some_and(|matched| matched.index >= committed && matched.index + MAX_LEARNER_LAG >= last)
        };
        let left = deadline.end.saturating_duration_since(tokio::time::Instant::now());
        let is_over = |now: &Metrics| is_caught_up(now) || !now.state.is_leader();
        match self.core.wait(Some(left)).metrics(is_over, "catching up").await {
            Ok(metrics) if metrics.state.is_leader() => Ok(true),
            Ok(_) => Err(Error::NotLeader { leader: self.leadership.borrow().leader.clone() }),
            Err(_) => self.running().map(|()| false),
        }
    }

    /// Commits a change. Waits if a change of an earlier leader is not complete, or if this leader has no committed
    /// entry yet.
    async fn change(&self, change: ChangeMembers<u64, Node>, retain: bool, deadline: &Deadline) -> Result<()> {
        let mut backoff = Backoff::default();
        loop {
            let changed = timeout_at(deadline.end, self.commit_change(change.clone(), retain)).await;
            match changed.map_err(|_| self.outcome_unknown(deadline))? {
                Ok(()) => return Ok(()),
                Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                ))) if !deadline.has_passed() => tokio::time::sleep(RETRY_DELAY).await,
                // Refused before it was in the log, for example during a transfer of leadership. So it can be repeated.
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                    self.retry_or_forward(forward, deadline, &mut backoff).await?;
                }
                Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                    return Err(self.outcome_unknown(deadline));
                }
                Err(RaftError::APIError(other)) => return Err(Error::Membership(other.to_string())),
                Err(RaftError::Fatal(fatal)) => return Err(fatal.into()),
            }
        }
    }

    /// Returns when the metrics show the change, because the next decision reads the members there. openraft may answer
    /// earlier. The caller sets the deadline.
    async fn commit_change(
        &self,
        change: ChangeMembers<u64, Node>,
        retain: bool,
    ) -> std::result::Result<(), RaftError<TypeConfig, ClientWriteError<TypeConfig>>> {
        let committed = Some(self.core.change_membership(change, retain).await?.log_id);
        let is_shown = |now: &Metrics| *now.membership_config.log_id() >= committed;
        // Fails only if openraft has stopped, and the change is committed anyway.
        let _ = self.core.wait(None).metrics(is_shown, "the new members").await;
        Ok(())
    }

    /// Completes a change of voters that an earlier leader has begun. Until then, commands need a majority of the old
    /// voters and one of the new voters, so that the loss of a single manager can be too much.
    pub(crate) async fn finish_change(self: Arc<Self>) {
        // Another change completes it.
        let Ok(_guard) = self.changes.try_lock() else { return };
        let metrics = self.metrics();
        let voters = metrics.membership_config.membership().get_joint_config().last().cloned().unwrap_or_default();
        debug_assert!(!voters.is_empty(), "a group has voters");
        let change = self.commit_change(ChangeMembers::ReplaceAllVoters(voters), false);
        match tokio::time::timeout(self.config.change_deadline, change).await {
            Ok(Ok(())) => tracing::info!("completed a change of managers that an earlier leader had begun"),
            Ok(Err(error)) => tracing::debug!(error = %error, "a change of managers can't be completed yet"),
            Err(_) => tracing::debug!("a change of managers was not completed in time"),
        }
    }

    async fn lock_changes(&self, deadline: &Deadline) -> Result<tokio::sync::MutexGuard<'_, ()>> {
        timeout_at(deadline.end, self.changes.lock())
            .await
            .map_err(|_| deadline.timeout("waiting for another manager to be added or removed"))
    }

    fn outcome_unknown(&self, deadline: &Deadline) -> Error {
        let reason = match self.quorum() {
            Err(e) => e.to_string(),
            Ok(()) => "the change of members is not complete".into(),
        };
        Error::OutcomeUnknown { waited: deadline.waited(), reason }
    }
}

/// The first cause of a failed call.
fn root_cause(status: &tonic::Status) -> String {
    let mut cause: &dyn std::error::Error = status;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    if std::ptr::addr_eq(cause, status) { status.message().to_owned() } else { cause.to_string() }
}
