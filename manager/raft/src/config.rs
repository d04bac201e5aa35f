//! Configuration of a Raft node, and of openraft.

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use openraft::{SnapshotPolicy, StepDownPolicy};

use super::error::{Error, Result};

/// How many milliseconds a removed leader continues to lead, so that it can replicate its removal.
const STEP_DOWN_DELAY_MS: u64 = 150;
/// Largest value of [`CommandLimits::size`].
const MAX_COMMAND_BYTES: usize = 3 << 20;

/// Configuration of a Raft node.
#[derive(Clone)]
pub struct Config {
    /// Directory of this node's log and snapshots; created if missing.
    pub dir: PathBuf,
    /// This node's Raft id. No other node may ever have the same id.
    pub node: u64,
    /// This Raft id has had a log before. If the log is missing, the node is refused, because it has lost its votes and
    /// acknowledged entries. It must join again with another id.
    pub has_log: bool,
    /// The address of [`super::Raft::service`] for other managers.
    pub address: String,
    /// The key that encrypts all files in `dir`.
    pub key: [u8; 32],
    /// Heartbeats and elections.
    pub timing: Timing,
    /// Periodic work is done at fixed times after this moment; see [`skep_common::timer`].
    pub epoch: Instant,
    /// When to make snapshots.
    pub log: LogPolicy,
    /// Limits of commands.
    pub commands: CommandLimits,
    /// Deadline for adding or removing a manager, and for a transfer of leadership.
    pub change_deadline: Duration,
    /// After this time without a leader, calls fail if too few managers are reachable to elect one.
    pub leaderless_timeout: Duration,
    /// After this time without a leader, calls fail even if enough managers are reachable. Long, because elections take
    /// long on busy machines.
    pub election_timeout: Duration,
    /// The Raft ids that this node had before [`super::Raft::force_new_cluster`]. Members of the former group that call
    /// one of them are told that their group was superseded.
    pub former: Vec<u64>,
}

/// Heartbeat and election timeouts. They can be long, because a leader that has failed is detected much earlier (see
/// `failure_detector.rs`). They matter only for a leader that is slow.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Time between two heartbeats of the leader.
    pub heartbeat: Duration,
    /// Shortest election timeout. It begins after the leader's lease, which is `election_max`. Also the deadline of a
    /// vote request.
    pub election_min: Duration,
    /// Longest election timeout, and the leader's lease.
    pub election_max: Duration,
}

/// When the log is replaced by a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct LogPolicy {
    /// Number of entries between two snapshots.
    pub snapshot_every: u64,
    /// Size of entries in bytes after which a snapshot is made, even if there are fewer entries than `snapshot_every`.
    pub snapshot_bytes: u64,
    /// Number of entries kept after a snapshot, so that a follower that was down for a short time needs no snapshot.
    pub keep_entries: u64,
}

/// Limits of commands. Further commands wait.
#[derive(Debug, Clone, Copy)]
pub struct CommandLimits {
    /// Size limit of a command in bytes; at most 3 MiB.
    pub size: usize,
    /// Number of uncommitted commands.
    pub in_flight: usize,
    /// Size of all uncommitted commands in bytes.
    pub in_flight_bytes: usize,
}

impl Config {
    /// The default settings: heartbeat 500 ms, elections after 3–6 s, a snapshot every 10,000 entries.
    pub fn new(dir: impl Into<PathBuf>, node: u64, address: impl Into<String>, key: [u8; 32]) -> Self {
        Self {
            dir: dir.into(),
            node,
            has_log: false,
            address: address.into(),
            key,
            timing: Timing {
                heartbeat: Duration::from_millis(500),
                election_min: Duration::from_secs(3),
                election_max: Duration::from_secs(6),
            },
            epoch: skep_common::timer::epoch(),
            log: LogPolicy { snapshot_every: 10_000, snapshot_bytes: 256 << 20, keep_entries: 5_000 },
            commands: CommandLimits { size: 3 << 19, in_flight: 8192, in_flight_bytes: 64 << 20 },
            change_deadline: Duration::from_secs(25),
            leaderless_timeout: Duration::from_secs(3),
            election_timeout: Duration::from_secs(15),
            former: Vec::new(),
        }
    }

    /// The leader's lease: how long an acknowledgement proves that a member is reachable and that the leader still
    /// leads. No other leader is elected in this time.
    pub(crate) fn lease(&self) -> Duration {
        self.timing.election_max
    }

    pub(crate) fn check(&self) -> Result<()> {
        let refuse = |reason: String| Err(Error::Config(reason));
        if self.commands.size > MAX_COMMAND_BYTES {
            return refuse(format!(
                "the size limit of a command is {} bytes; it may be {MAX_COMMAND_BYTES} at most",
                self.commands.size
            ));
        }
        if self.commands.in_flight == 0 || self.commands.in_flight_bytes < self.commands.size {
            return refuse("in_flight and in_flight_bytes must allow at least one command".into());
        }
        if self.address.is_empty() {
            return refuse("the address is empty".into());
        }
        Ok(())
    }

    pub(crate) fn engine(&self) -> Result<openraft::Config> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let (min, max) = (millis(self.timing.election_min), millis(self.timing.election_max));
        let config = openraft::Config {
            cluster_name: "skep".into(),
            // Also the deadline for the answer to a heartbeat. `Inner::monitor` sends heartbeats more often.
            heartbeat_interval: min / 10 * 9,
            election_timeout_min: min,
            election_timeout_max: max,
            enable_pre_vote: Some(true),
            // A restarted leader would start an election without a pre-vote, and could depose its successor.
            enable_leader_restore: Some(false),
            // A follower whose log is shorter than it has acknowledged has lost data, and must not continue.
            allow_log_reversion: Some(false),
            // This would pause replication too, so that a manager that returns could not restore the quorum for many
            // seconds. `Inner::monitor` pauses only the heartbeats.
            quorum_loss_probe_interval: None,
            // Each read is confirmed by a quorum, and waits for all committed entries.
            enable_local_lease_read: Some(false),
            enable_relaxed_read: Some(false),
            removed_leader_step_down: StepDownPolicy::After(STEP_DOWN_DELAY_MS),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.log.snapshot_every),
            replication_lag_threshold: self.log.snapshot_every.saturating_add(self.log.keep_entries),
            max_in_snapshot_log_to_keep: self.log.keep_entries,
            purge_batch_size: (self.log.keep_entries / 4).clamp(1, 256),
            // `LogStore` limits the size of batches in bytes.
            max_payload_entries: 4096,
            api_channel_size: Some(4096),
            notification_channel_size: Some(8192),
            // Short, so that a restarted manager gets log entries soon. The default grows to a second.
            backoff: Some("20ms 50ms 100ms ...200ms".into()),
            // Not used: network.rs has a deadline that depends on the size of the snapshot.
            install_snapshot_timeout: 60_000,
            // The other defaults affect only the speed. The timers (`enable_tick`, `enable_heartbeat`, `enable_elect`)
            // are on.
            ..openraft::Config::default()
        };
        config.validate().map_err(|error| Error::Config(error.to_string()))
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The key must not appear in logs.
        f.debug_struct("Config")
            .field("dir", &self.dir)
            .field("node", &self.node)
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}
