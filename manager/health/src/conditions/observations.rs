//! What a report needs besides the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_common::Hinted;
use skep_proto::id::OwnedNodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Node, Role};

/// For how long something that is over is still mentioned: a user who looks once a day sees it.
pub(super) const RECENT: Duration = Duration::from_hours(24);

/// What the manager that answers knows in addition to the replicated state.
#[derive(Debug, Clone, Default)]
pub struct Observations {
    /// The time of the swarm.
    pub now: UnixTime,
    /// Whether the state is current.
    pub consensus: Consensus,
    /// The nodes as the leader lists them, with the reachability of managers and its messages. Empty without a leader.
    pub listed_nodes: BTreeMap<OwnedNodeId, Node>,
    /// The Raft ids of the managers that have a vote.
    pub voters: BTreeSet<u64>,
    /// The voters whose port refuses connections of this manager, or does not answer.
    pub silent_voters: BTreeSet<u64>,
    /// Another swarm claims the same nodes.
    pub conflict: Option<Hinted>,
}

impl Observations {
    /// Whether a node has the role of a manager and a vote. While the voters are not known, the role decides.
    pub(super) fn counts_as_manager(&self, node: &Node) -> bool {
        let has_vote = node.raft_id().is_some_and(|id| self.voters.contains(&id));
        node.spec().role() == Role::Manager && (has_vote || self.voters.is_empty())
    }
}

/// Whether the managers agree on the state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Consensus {
    /// A leader has confirmed the state, and changes are stored.
    #[default]
    Healthy,
    /// No leader has confirmed the state, for this reason.
    Unconfirmed(String),
    /// There is a leader, but changes wait in the log.
    Stalled {
        /// The disk of the manager that answers is the reason.
        is_disk_full: bool,
    },
}
