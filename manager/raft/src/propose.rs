//! Proposals and read barriers. Both wait for a leader.

use std::time::Duration;

use openraft::ReadPolicy;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use skep_proto::v1;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::error::{Error, Result};
use super::network::Purpose;
use super::types::{Blob, TypeConfig};
use super::{Committed, Inner, Leader};

/// First pause before another attempt.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Longest pause before another attempt.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);
/// Metadata key with which a leader refuses a read because it has lost its quorum. The value is the number of reachable
/// voters.
///
/// Of four or more managers, a follower may survive with its leader. It still gets heartbeats, so it can't see the loss
/// itself.
pub(crate) const QUORUM_LOST_KEY: &str = "skep-quorum-lost";

/// The deadline of a call.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    start: Instant,
    pub(crate) end: Instant,
}

/// Exponential backoff between attempts.
#[derive(Default)]
pub(crate) struct Backoff(u32);

impl Backoff {
    fn next(&mut self) -> Duration {
        self.0 = (self.0 + 1).min(16);
        (RETRY_DELAY * 2_u32.pow(self.0 - 1)).min(RETRY_DELAY_MAX)
    }
}

impl Deadline {
    pub(crate) fn after(within: Duration) -> Self {
        let start = Instant::now();
        Self { start, end: start + within }
    }

    pub(crate) fn waited(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn has_passed(&self) -> bool {
        Instant::now() >= self.end
    }

    /// The error after the deadline. `activity` continues "nothing was changed, while ...".
    pub(crate) fn timeout(&self, activity: impl Into<String>) -> Error {
        Error::Timeout { waited: self.waited(), activity: activity.into() }
    }
}

impl Inner {
    pub(crate) async fn propose(&self, command: Vec<u8>, within: Duration) -> Result<Committed> {
        if command.len() > self.config.commands.size {
            return Err(Error::TooLarge { size: command.len(), limit: self.config.commands.size });
        }
        let deadline = Deadline::after(within);
        self.wait_for_leader(&deadline).await?;
        if tokio::time::timeout_at(deadline.end, self.wait_for_room(command.len())).await != Ok(true) {
            return Err(deadline.timeout("waiting for space in the raft log; check the disk of the leader"));
        }
        let _permits = self.acquire_in_flight(command.len(), &deadline).await?;
        let (command, mut backoff) = (Blob(command.into()), Backoff::default());
        loop {
            let Some(written) = self.with_leader(&deadline, self.write_in_group(command.clone())).await else {
                let reason = match self.quorum() {
                    _ if self.log.is_full() => "the disk of this manager is full; free some space on it".into(),
                    Err(e) => e.to_string(),
                    Ok(()) if self.leadership.borrow().leader.is_none() => "the leader was lost".into(),
                    Ok(()) => "the managers were too slow".into(),
                };
                return Err(Error::OutcomeUnknown { waited: deadline.waited(), reason });
            };
            match written? {
                Ok(response) => {
                    return Ok(Committed { index: response.log_id.index, reply: response.data.0.into() });
                }
                Err(ClientWriteError::ForwardToLeader(forward)) => {
                    // The command was refused before it was in the log, so it can be proposed again.
                    self.retry_or_forward(forward, &deadline, &mut backoff).await?;
                }
                Err(ClientWriteError::LogEntryDiscarded(_)) => {
                    let reason = "another manager has become leader".into();
                    return Err(Error::OutcomeUnknown { waited: deadline.waited(), reason });
                }
                Err(other) => return Err(Error::Membership(other.to_string())),
            }
        }
    }

    /// See [`super::Raft::read_barrier`].
    pub(crate) async fn read_barrier(&self, within: Duration) -> Result<u64> {
        let (deadline, mut backoff) = (Deadline::after(within), Backoff::default());
        loop {
            let leader = self.wait_for_any_leader(&deadline).await?;
            let index = if leader.id == self.config.node {
                self.own_read_index(&deadline).await?
            } else {
                self.leaders_read_index(&leader, &deadline).await?
            };
            if let Some(index) = index {
                return self.wait_until_applied(index, &deadline).await;
            }
            if deadline.has_passed() {
                self.quorum()?;
                return Err(deadline.timeout("waiting for the leader to confirm that it leads"));
            }
            self.pause(&deadline, &mut backoff).await;
        }
    }

    async fn own_read_index(&self, deadline: &Deadline) -> Result<Option<u64>> {
        match self.with_leader(deadline, self.core.get_read_linearizer(ReadPolicy::ReadIndex)).await {
            Some(Ok(linearizer)) => Ok(Some(linearizer.read_log_id().index())),
            Some(Err(RaftError::APIError(
                LinearizableReadError::ForwardToLeader(_) | LinearizableReadError::QuorumNotEnough(_),
            )))
            | None => Ok(None),
            Some(Err(RaftError::Fatal(fatal))) => Err(fatal.into()),
        }
    }

    async fn leaders_read_index(&self, leader: &Leader, deadline: &Deadline) -> Result<Option<u64>> {
        let Ok((mut client, health)) = self.pool.client(&leader.address, Purpose::Control) else { return Ok(None) };
        let request = v1::RaftReadIndexRequest { to: leader.id, from: self.config.node };
        let mut leadership = self.leadership.subscribe();
        let response = tokio::select! {
            response = timeout_at(deadline.end, client.read_index(request)) => response,
            // A former leader may never answer.
            _ = leadership.wait_for(|now| now.leader.as_ref() != Some(leader)) => return Ok(None),
        };
        match response {
            Ok(Ok(response)) => {
                health.record_success();
                Ok(response.into_inner().id.map(|id| id.index))
            }
            // Until then, a manager that restarts may complete the quorum again.
            Ok(Err(refusal)) if deadline.waited() >= self.config.leaderless_timeout => {
                self.lost_quorum(&refusal).map_or(Ok(None), Err)
            }
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// The error for a refusal with [`QUORUM_LOST_KEY`].
    fn lost_quorum(&self, refusal: &Status) -> Option<Error> {
        let reachable = refusal.metadata().get(QUORUM_LOST_KEY)?.to_str().ok()?.parse().ok()?;
        let voters = self.metrics().membership_config.voter_ids().count();
        Some(Error::NoQuorum { reachable, needed: voters / 2 + 1, voters, lost: true })
    }

    async fn wait_until_applied(&self, index: u64, deadline: &Deadline) -> Result<u64> {
        let left = deadline.end.saturating_duration_since(Instant::now());
        let wait = self.core.wait(Some(left)).applied_index_at_least(Some(index), "read barrier").await;
        match wait {
            Ok(metrics) => Ok(metrics.last_applied.map_or(index, |id| id.index)),
            Err(_) => {
                self.running()?;
                Err(deadline.timeout(format!("waiting until this manager has applied entry {index}")))
            }
        }
    }

    /// Waits until another command may be in flight.
    async fn acquire_in_flight(
        &self,
        bytes: usize,
        deadline: &Deadline,
    ) -> Result<(SemaphorePermit<'_>, SemaphorePermit<'_>)> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let both = async { tokio::try_join!(self.in_flight.acquire(), self.in_flight_bytes.acquire_many(bytes)) };
        match timeout_at(deadline.end, both).await {
            Ok(Ok(permits)) => Ok(permits),
            Ok(Err(_)) => Err(Error::Stopped("it was shut down".into())),
            Err(_) => Err(deadline.timeout("too many other changes were in progress")),
        }
    }

    /// Waits until this node leads and has a quorum.
    ///
    /// # Errors
    /// `NotLeader` if another manager leads, `NoQuorum` or `NotLeader` at the deadline.
    pub(crate) async fn wait_for_leader(&self, deadline: &Deadline) -> Result<()> {
        let leader = self.wait_for_any_leader(deadline).await?;
        if leader.id == self.config.node {
            return Ok(());
        }
        Err(Error::NotLeader { leader: Some(leader) })
    }

    /// Waits until a leader is known, and returns it.
    pub(crate) async fn wait_for_any_leader(&self, deadline: &Deadline) -> Result<Leader> {
        let mut leadership = self.leadership.subscribe();
        let known = self.with_leader(deadline, leadership.wait_for(|now| now.leader.is_some())).await;
        if let Some(Ok(now)) = &known
            && let Some(leader) = &now.leader
        {
            return Ok(leader.clone());
        }
        drop(known);
        self.running()?;
        self.quorum()?;
        Err(Error::NotLeader { leader: None })
    }

    /// Waits for `work`, which needs a leader. Returns `None` at the deadline, or if there is no leader for too long.
    async fn with_leader<T>(&self, deadline: &Deadline, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.wait_leaderless() => None,
            () = tokio::time::sleep_until(deadline.end) => None,
        }
    }

    /// Handles a proposal that was refused before it was in the log. Waits for a short time if this node may accept it
    /// later.
    ///
    /// # Errors
    /// `NotLeader` if another manager leads, or at the deadline; `NoQuorum`.
    pub(crate) async fn retry_or_forward(
        &self,
        forward: ForwardToLeader<TypeConfig>,
        deadline: &Deadline,
        backoff: &mut Backoff,
    ) -> Result<()> {
        if let (Some(id), Some(node)) = (forward.leader_id, forward.leader_node)
            && id != self.config.node
        {
            return Err(Error::NotLeader { leader: Some(Leader { id, address: node.addr }) });
        }
        if deadline.has_passed() {
            self.quorum()?;
            return Err(Error::NotLeader { leader: None });
        }
        self.pause(deadline, backoff).await;
        Ok(())
    }

    /// Waits before the next attempt. A change of leadership ends the wait.
    async fn pause(&self, deadline: &Deadline, backoff: &mut Backoff) {
        let end = (Instant::now() + backoff.next()).min(deadline.end);
        timeout_at(end, self.leadership.subscribe().changed()).await.ok();
    }
}
