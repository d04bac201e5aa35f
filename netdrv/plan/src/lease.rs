//! The lease of the floating IP. A node may have the address while a majority of the voters has promised it.
//!
//! Each node measures durations with its own clock. A promise begins after its request was sent, and lasts until the
//! kernel of the holder has removed the address, even if the daemon there hangs.

use std::time::Duration;

/// How long a voter keeps its promise.
pub const PROMISE: Duration = Duration::from_secs(4);
/// The kernel checks lifetimes at most once a second, with a coarse timer.
const EXPIRY_DELAY: Duration = Duration::from_millis(1300);
/// The longest time from the start of a vote until the kernel has the address. It leaves the shortest lifetime.
pub const VOTE_TIMEOUT: Duration = PROMISE.saturating_sub(EXPIRY_DELAY).saturating_sub(Duration::from_secs(1));

/// The lifetime that the address may get at this time after the start of a vote. 0: it is too late.
///
/// ```
/// use skep_net_plan::lease::lifetime_seconds;
/// let lifetimes = [0, 700, 701, 1700, 1701, 9000].map(|ms| lifetime_seconds(std::time::Duration::from_millis(ms)));
/// assert_eq!(lifetimes, [2, 2, 1, 1, 0, 0]);
/// ```
#[must_use]
pub fn lifetime_seconds(since_vote: Duration) -> u32 {
    u32::try_from(PROMISE.saturating_sub(EXPIRY_DELAY).saturating_sub(since_vote).as_secs()).unwrap_or(0)
}

/// The last promise of a voter. Times count from any fixed moment.
///
/// ```
/// use skep_net_plan::lease::{PROMISE, Promise};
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
#[derive(Debug, Clone, PartialEq, Eq)]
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
