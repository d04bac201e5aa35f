//! What the leader knows about nodes in addition to the replicated state. The leader's loop passes it to each round.

use std::ops::Add;
use std::time::Duration;

use imbl::OrdMap;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{DownCause, PortAnswer};

use crate::defaults;

/// A moment of the leader's monotonic clock: the time since its manager started. It can't be compared with the times in
/// the state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderTime(pub Duration);

impl LeaderTime {
    /// The time since another moment; zero if that one is later.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for LeaderTime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

/// The last heartbeat of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// When it arrived.
    pub at: LeaderTime,
    /// When heartbeats last began again after a gap. The node's reports about the gap may follow the first one.
    pub resumed_at: LeaderTime,
    /// Latest generation (log index) that the node's balancers have applied.
    pub acknowledged: u64,
    /// The node reported that it leaves the swarm. Missing heartbeats are then expected.
    pub left: bool,
}

impl Heartbeat {
    /// Records the next heartbeat. `period`: the expected time between two.
    pub fn receive(&mut self, now: LeaderTime, period: Duration) {
        // With a very short period, the usual latency would look like a gap.
        if now.since(self.at) > 2 * period.max(defaults::HEARTBEAT) {
            self.resumed_at = now;
        }
        // Heartbeats may arrive in a different order than they were sent.
        self.at = self.at.max(now);
    }
}

/// Information of the leader that is not part of the replicated state.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Inputs {
    /// The last heartbeat by node id. Nodes without a heartbeat to this leader are missing.
    pub heartbeats: OrdMap<OwnedNodeId, Heartbeat>,
    /// Answers of the hosts of nodes that send no heartbeats, by node id.
    pub answers: OrdMap<OwnedNodeId, PortAnswer>,
    /// Why nodes whose daemons run can't open a session, by node id: a message for users.
    pub locked_out: OrdMap<OwnedNodeId, (DownCause, String)>,
    /// When this manager learned that a node is disconnected, by node id. Known since before it was elected, if it was
    /// a manager then.
    pub disconnected: OrdMap<OwnedNodeId, LeaderTime>,
    /// When this leader was elected.
    pub elected_at: LeaderTime,
    /// The current time.
    pub now: LeaderTime,
}
