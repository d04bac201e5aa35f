//! Errors of the Raft group. Each message tells the administrator what to do.

use std::io;
use std::time::Duration;

use super::Leader;
use super::types::TypeConfig;
use crate::log::error::{DiskError, is_newer_format};

/// Advice if there is no quorum. `skep` replaces the name of the command by its own.
const NO_QUORUM_ADVICE: &str = "nothing can be changed until more managers run again; if they are lost, run \
                                \"docker swarm init --force-new-cluster\" on a remaining manager: it keeps all services";
/// Advice if enough managers accept connections.
const SLOW_ADVICE: &str = "other managers run but do not answer; check their load, disks and logs, and try again";

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Another manager leads.
    #[error("this manager does not lead the cluster; {}", match leader {
        Some(leader) => format!("ask manager {:x} at {}", leader.id, leader.address),
        None => "no leader is known at the moment; try again, or run this on another manager".into(),
    })]
    NotLeader {
        /// The leader, if it is known.
        leader: Option<Leader>,
    },
    /// Too few managers are reachable. Nothing was changed.
    #[error("{reachable} of {voters} managers are reachable and {needed} are needed: {}", if *lost { NO_QUORUM_ADVICE } else { SLOW_ADVICE })]
    NoQuorum {
        /// Number of reachable voters, including this node.
        reachable: usize,
        /// Number of voters in a quorum.
        needed: usize,
        /// Number of all voters.
        voters: usize,
        /// So many voters are known to be down that the others are no quorum.
        lost: bool,
    },
    /// Other managers do not know this node as a manager, and no leader is known.
    #[error(
        "this node is no longer a manager of the swarm ({message}): it was removed or demoted while it was down; run \
         \"docker swarm leave --force\" on this node and join it again"
    )]
    Removed {
        /// The answer of another manager.
        message: String,
    },
    /// The deadline passed, or the leader changed, before the outcome was known.
    #[error(
        "no answer within {waited:.0?}: {reason}; the change may still take effect, so check this before repeating it"
    )]
    OutcomeUnknown {
        /// Time until the error.
        waited: Duration,
        /// The probable reason.
        reason: String,
    },
    /// The deadline passed. Nothing was changed.
    #[error("nothing was changed: timed out after {waited:.0?} while {activity}; try again")]
    Timeout {
        /// Time until the error.
        waited: Duration,
        /// The unfinished step.
        activity: String,
    },
    /// The command exceeds the size limit of an entry.
    #[error("a change of {size} bytes is too large, {limit} are allowed; store less in one object or split the change")]
    TooLarge {
        /// Size of the command in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// This manager belongs to a cluster already.
    #[error("manager {id:x} belongs to a cluster already; leave it first")]
    AlreadyBootstrapped {
        /// This manager's Raft id.
        id: u64,
    },
    /// No member has this id.
    #[error("manager {id:x} is not a member of the cluster")]
    UnknownMember {
        /// The given Raft id.
        id: u64,
    },
    /// Another member uses the address.
    #[error(
        "address {address} belongs to manager {id:x}: choose another address, or demote or remove that manager first"
    )]
    AddressTaken {
        /// The address.
        address: String,
        /// The Raft id of the manager with this address.
        id: u64,
    },
    /// The cluster would have no manager left.
    #[error("manager {id:x} is the last manager; promote another node first")]
    LastMember {
        /// The given Raft id.
        id: u64,
    },
    /// The remaining managers would have no quorum.
    #[error(
        "without manager {id:x}, {needed} of the remaining managers must be reachable, but only {reachable} would be: start \
         the managers that are down, or demote them first"
    )]
    WouldLoseQuorum {
        /// The given Raft id.
        id: u64,
        /// Number of remaining voters that are reachable.
        reachable: usize,
        /// Number of remaining voters in a quorum.
        needed: usize,
    },
    /// The leader can't reach a new member at its address.
    #[error(
        "the leader can't reach the new manager at {address} ({reason}); check its --advertise-addr, and that no firewall \
         blocks the port. If the port must stay closed, join as a worker and promote the node"
    )]
    NotReached {
        /// The new member's Raft id.
        id: u64,
        /// The new member's address.
        address: String,
        /// The error of the last attempt.
        reason: String,
    },
    /// A new member can't reach the leader at the address that the leader advertises. With a vote, it could not replace
    /// the leader.
    #[error(
        "the new manager at {address} can't reach the leader ({reason}): give the leader an address that all \
         managers reach. If the leader is the only manager, run on the leader: \
         skep swarm init --force-new-cluster --advertise-addr ADDRESS"
    )]
    LeaderNotReached {
        /// The new member's address.
        address: String,
        /// The leader's address, and the error of the last attempt.
        reason: String,
    },
    /// A new member did not receive the log in time and was removed again.
    #[error(
        "manager {id:x} at {address} did not receive the Raft log within {waited:.0?}; check that the managers can \
         reach this address, then add it again"
    )]
    NotCaughtUp {
        /// The new member's Raft id.
        id: u64,
        /// The new member's address.
        address: String,
        /// Time until the error.
        waited: Duration,
    },
    /// The next leader needs this leader's vote, and can't request it.
    #[error(
        "can't demote the leader: the next leader at {successor} did not confirm that it can reach {address}, which \
         it needs to be elected. Make this address reachable from all managers, and try again"
    )]
    NoSuccessor {
        /// The next leader's address.
        successor: String,
        /// This leader's address.
        address: String,
    },
    /// No other manager became leader.
    #[error("leadership was not transferred: {0}")]
    Transfer(String),
    /// This node has stopped.
    #[error("this manager has stopped: {0}")]
    Stopped(String),
    /// Another manager has created a new cluster without this one.
    #[error(
        "a new cluster was created on another manager, with --force-new-cluster or from a backup, and manager {id:x} is not \
         part of it; leave the swarm with --force and join it again"
    )]
    Superseded {
        /// This manager's Raft id.
        id: u64,
    },
    /// The log or a snapshot cannot be used. The text has the error, the file, and what to do.
    #[error("{0}")]
    Storage(String),
    /// The log or a snapshot of this manager is damaged. The text has the file, the damage, and what to do.
    #[error("{0}")]
    Damaged(String),
    /// This manager's log is missing, and with it its votes and acknowledged entries.
    #[error(
        "the raft log of this manager is missing in {dir}: this manager must join the other managers again under a new id"
    )]
    LogLost {
        /// The directory of the log.
        dir: std::path::PathBuf,
    },
    /// This manager's log lacks entries that it has acknowledged.
    #[error(
        "the data directory of this manager was reset to an older state: its raft log lacks entry {index}, which it has \
         acknowledged; this manager must join the other managers again under a new id"
    )]
    LogReverted {
        /// Index of the missing entry.
        index: u64,
    },
    /// A setting is invalid.
    #[error("the raft configuration is invalid: {0}")]
    Config(String),
    /// A change of the members was refused.
    #[error("the Raft membership change was refused: {0}")]
    Membership(String),
}

/// Result of a call to [`super::Raft`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn storage(error: impl std::fmt::Display) -> Self {
        Self::Storage(error.to_string())
    }

    /// The error for a snapshot that can't be read.
    pub(crate) fn snapshot(error: &io::Error) -> Self {
        let is_damaged = error.kind() == io::ErrorKind::InvalidData && !is_newer_format(error);
        if is_damaged { Self::Damaged(error.to_string()) } else { Self::storage(error) }
    }
}

impl From<DiskError> for Error {
    fn from(error: DiskError) -> Self {
        match error {
            DiskError::Damaged { .. } => Self::Damaged(error.to_string()),
            DiskError::WrongKey { .. } | DiskError::Locked { .. } | DiskError::Older { .. } | DiskError::Io { .. } => {
                Self::storage(error)
            }
        }
    }
}

impl From<openraft::errors::Fatal<TypeConfig>> for Error {
    fn from(fatal: openraft::errors::Fatal<TypeConfig>) -> Self {
        let reason = match fatal {
            openraft::errors::Fatal::StorageError(error) => return Self::storage(error),
            openraft::errors::Fatal::Stopped => {
                "it was demoted, has left the swarm, or is shutting down; ask another manager".to_owned()
            }
            error => format!("{error}; see this node's log, then restart its daemon"),
        };
        Self::Stopped(reason)
    }
}
