//! The lease of the floating IP. A node may have the address while a majority of the voters has promised it.
//!
//! Each node measures durations with its own clock. A promise begins after its request was sent, and lasts until the
//! kernel of the holder has removed the address, even if the daemon there hangs. The worker and the simulator call
//! these decisions.

use std::time::Duration;

use skep_proto::id::NodeId;
use skep_proto::v1::{FloatingIp, FloatingVoteRequest};

/// The time between two renewals.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// Candidates wait for a random part of this time, so that they seldom split the votes.
pub const JITTER: Duration = Duration::from_millis(200);
/// How long a voter keeps its promise.
pub const PROMISE: Duration = Duration::from_secs(4);
/// The kernel checks lifetimes at most once a second, with a coarse timer.
const EXPIRY_DELAY: Duration = Duration::from_millis(1300);
/// The longest time from the start of a vote until the kernel has the address. It leaves the shortest lifetime.
pub const VOTE_TIMEOUT: Duration = PROMISE.saturating_sub(EXPIRY_DELAY).saturating_sub(Duration::from_secs(1));

/// The lifetime that the address may get at this time after the start of a vote. 0: it is too late.
///
/// ```
/// use skep_lifecycle::floating::lifetime_seconds;
/// let lifetimes = [0, 700, 701, 1700, 1701, 9000].map(|ms| lifetime_seconds(std::time::Duration::from_millis(ms)));
/// assert_eq!(lifetimes, [2, 2, 1, 1, 0, 0]);
/// ```
#[must_use]
pub fn lifetime_seconds(since_vote: Duration) -> u32 {
    u32::try_from(PROMISE.saturating_sub(EXPIRY_DELAY).saturating_sub(since_vote).as_secs()).unwrap_or(0)
}

/// Whether a node is a candidate in this list of voters.
#[must_use]
pub fn may_hold(floating: &FloatingIp, node_id: &NodeId) -> bool {
    floating.voters.iter().any(|voter| voter.may_hold && voter.node_id == node_id.as_str())
}

/// What a majority has answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tally {
    /// The candidate has the lease.
    Granted,
    /// Another node may have it.
    Refused,
    /// There is no majority for either.
    Open,
}

/// The answers to one request of a candidate.
///
/// ```
/// use skep_lifecycle::floating::{Ballot, Tally};
/// let mut ballot = Ballot::new(4);
/// let tallies = [true, false, true, true].map(|is_granted| ballot.count(is_granted));
/// assert_eq!(tallies, [Tally::Open, Tally::Open, Tally::Open, Tally::Granted]);
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Ballot {
    voters: usize,
    grants: usize,
    refusals: usize,
}

impl Ballot {
    /// For a list with so many voters.
    #[must_use]
    pub fn new(voters: usize) -> Self {
        Self { voters, grants: 0, refusals: 0 }
    }

    /// Counts the answer of one voter.
    pub fn count(&mut self, is_granted: bool) -> Tally {
        let (count, tally) =
            if is_granted { (&mut self.grants, Tally::Granted) } else { (&mut self.refusals, Tally::Refused) };
        *count += 1;
        if *count * 2 > self.voters { tally } else { Tally::Open }
    }
}

/// What a candidate does with the address after a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterVote {
    /// It gives the address a lifetime of so many seconds.
    Renew(u32),
    /// It leaves the address until its lifetime ends, and asks again.
    Keep,
    /// It removes the address, and then releases the voters.
    GiveUp,
}

/// `since_vote`: the time since the candidate has asked. `has_address`: the last lifetime has not ended.
#[must_use]
pub fn after_vote(tally: Tally, since_vote: Duration, has_address: bool) -> AfterVote {
    match (tally, lifetime_seconds(since_vote)) {
        (Tally::Granted, seconds @ 1..) => AfterVote::Renew(seconds),
        (Tally::Granted | Tally::Open, _) if has_address => AfterVote::Keep,
        (Tally::Granted | Tally::Open | Tally::Refused, _) => AfterVote::GiveUp,
    }
}

/// How long a candidate waits after a vote that it has lost. `random`: a number from 0 to 1.
///
/// Two candidates refuse each other for as long as their votes last. So the pause begins after the vote, and grows
/// with it.
#[must_use]
pub fn retry_pause(vote_time: Duration, random: f32) -> Duration {
    JITTER / 2 + (JITTER + 2 * vote_time.min(INTERVAL)).mul_f32(random)
}

/// The last promise of a voter. Times count from any fixed moment.
///
/// ```
/// use skep_lifecycle::floating::{PROMISE, Promise};
/// let mut promise = Promise::at_start(String::new(), std::time::Duration::ZERO);
/// assert!(!promise.grant("a", 1, PROMISE / 2), "it may have promised the lease before its start");
/// assert!(promise.grant("a", 3, PROMISE));
/// promise.release("a", 2);
/// promise.release("b", 9);
/// assert!(!promise.grant("b", 1, PROMISE), "a late release, and that of another node");
/// promise.release("a", 4);
/// assert!(promise.grant("b", 2, PROMISE));
/// assert!(promise.grant("a", 5, PROMISE * 2));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Promise {
    node: String,
    sequence: u64,
    until: Duration,
}

impl Promise {
    /// `node`: the id of the node that has got the last promise before the start; empty if that is unknown.
    /// `latest`: the latest time at which that can have happened.
    #[must_use]
    pub fn at_start(node: String, latest: Duration) -> Self {
        Self { node, sequence: 0, until: latest + PROMISE }
    }

    /// The id of the node that has got it.
    #[must_use]
    pub fn node(&self) -> &str {
        &self.node
    }

    /// How long this node has to wait for a promise.
    #[must_use]
    pub fn wait_of(&self, node: &str, now: Duration) -> Duration {
        if self.node == node { Duration::ZERO } else { self.until.saturating_sub(now) }
    }

    /// Answers a request. `known`: the newest list that this voter has. `Some(false)`: another node may have the lease.
    /// `None`: the caller is no candidate in that list, or counts the votes by an earlier one.
    pub fn vote(
        &mut self,
        known: Option<&FloatingIp>,
        caller: &NodeId,
        request: FloatingVoteRequest,
        now: Duration,
    ) -> Option<bool> {
        if request.release {
            self.release(caller.as_str(), request.sequence);
            return Some(false);
        }
        let is_candidate = known.is_some_and(|known| known.version <= request.version && may_hold(known, caller));
        is_candidate.then(|| self.grant(caller.as_str(), request.sequence, now))
    }

    /// Promises the lease to a node, unless another one has a promise. Returns whether it did.
    pub fn grant(&mut self, node: &str, sequence: u64, now: Duration) -> bool {
        let is_free = self.wait_of(node, now).is_zero();
        if is_free {
            let sequence = if self.node == node { self.sequence.max(sequence) } else { sequence };
            *self = Self { node: node.to_owned(), sequence, until: now + PROMISE };
        }
        is_free
    }

    /// Ends the promise to a node, unless that has asked again since this request.
    pub fn release(&mut self, node: &str, sequence: u64) {
        if self.node == node && self.sequence <= sequence {
            self.until = Duration::ZERO;
        }
    }
}
