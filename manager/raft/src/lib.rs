//! The Raft group of the managers: a replicated log, whose commands every manager applies to its state machine in the
//! same order.
//!
//! Commands and replies are bytes; this crate knows nothing of services or tasks. It uses the library openraft. The
//! library's types are not visible outside this crate, and its serialised form is neither sent nor stored. All
//! files are encrypted.
//!
//! The manager's API and the leader's loops call [`Raft::propose`], [`Raft::read_barrier`] and [`Raft::leadership`].
//! The daemon serves [`Raft::service`] and provides the [`Dialer`].
#![forbid(unsafe_code)]

mod codec;
mod config;
mod error;
mod failure_detector;
mod files;
mod full_disk;
mod group_commit;
mod log;
mod membership;
mod monitor;
mod network;
mod offload;
mod progress;
mod propose;
mod recover;
mod restore;
mod service;
#[cfg(test)]
mod sim;
mod snapshot;
mod state_machine;
#[cfg(test)]
mod tests;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::errors::{InitializeError, RaftError};
use skep_proto::v1::raft_server::RaftServer;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

pub use config::{Config, Timing};
pub use error::{Error, Result};
pub use service::RaftService;

use failure_detector::FailureDetector;
use log::error::REJOIN;
use log::store::{Closer, LogStore};
use membership::status::MemberStatus;
use monitor::{Leaderless, Transfer};
use network::{ClientFactory, Connect, ConnectionPool};
use progress::ReplicationProgress;
use propose::Deadline;
use snapshot::SnapshotStore;
use state_machine::StateMachineAdapter;
use types::{Node, TypeConfig};

/// Writes the state as it was when [`StateMachine::snapshot`] was called. Runs on a thread of low priority.
pub type SnapshotFn = Box<dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send>;

/// How long the only manager of a cluster may take to become leader.
const SOLE_LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long openraft may take to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The replicated state machine. It gets one call at a time, in the order of the log.
pub trait StateMachine: Send + Sync + 'static {
    /// Applies a committed command and returns the reply for its proposer. Must be deterministic, because all managers
    /// apply the same commands and must have the same state: no clock, no randomness. Must not panic, also if the
    /// command is invalid.
    ///
    /// # Errors
    /// This binary can't apply the command or any later one, because a newer version of Skep wrote it. Raft stops with
    /// this error.
    fn apply(&self, index: u64, command: &[u8]) -> io::Result<Vec<u8>>;

    /// Applies commands with their log indexes, and returns a reply for each. The result must be that of
    /// [`StateMachine::apply`] for each of them, because managers divide the log into different batches.
    ///
    /// # Errors
    /// As for [`StateMachine::apply`].
    fn apply_batch(&self, commands: &[(u64, &[u8])]) -> io::Result<Vec<Vec<u8>>> {
        commands.iter().map(|&(index, command)| self.apply(index, command)).collect()
    }

    /// Returns a function that writes the current state. The call itself must be cheap.
    fn snapshot(&self) -> SnapshotFn;

    /// Replaces the state by one that [`StateMachine::snapshot`] wrote, on this or another manager.
    ///
    /// # Errors
    /// The snapshot is invalid. The old state should be kept. Raft stops with this error.
    fn restore(&self, snapshot: &mut dyn io::Read) -> io::Result<()>;
}

/// Opens connections to other managers.
pub trait Dialer: Send + Sync + 'static {
    /// A channel to `address` that connects when it is used. It needs a connect timeout of a second or less, and HTTP/2
    /// keepalive. Called again for the same address if a channel does not answer any more.
    ///
    /// # Errors
    /// The address or this node's certificate is invalid.
    fn channel(&self, address: &str) -> io::Result<Channel>;

    /// Opens a TCP connection to `address` (`host:port`), on the path that a channel takes. It has no deadline.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<tokio::net::TcpStream>> {
        Box::pin(tokio::net::TcpStream::connect(address.to_owned()))
    }

    /// The value of the metadata key [`PROOF`] in each call. The [`Authorizer`] of the other manager checks it.
    fn proof(&self) -> Option<http::HeaderValue> {
        None
    }
}

/// Metadata key of [`Dialer::proof`].
pub const PROOF: &str = "skep-member-proof";

/// Authorizes the callers of the Raft service. Called for every request, so it must be fast.
pub trait Authorizer: Send + Sync + 'static {
    /// Checks that the caller has the Raft id `id`. Whether `id` is a member is checked by Raft itself.
    ///
    /// # Errors
    /// The status that the caller gets.
    fn authorize(&self, caller: &tonic::Extensions, id: u64) -> Result<(), tonic::Status>;
}

/// The leader of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The leader's Raft id.
    pub id: u64,
    /// The leader's address for other managers.
    pub address: String,
}

/// The current leadership, as far as this node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// The leader. `None` during an election, on a leader that has lost its quorum, and on a follower whose leader has
    /// failed or has sent nothing for `election_max`.
    pub leader: Option<Leader>,
    /// This node leads, and a quorum has confirmed it within the last `election_max`. A new leader must wait for
    /// [`Raft::read_barrier`] before it acts on the state.
    pub is_self: bool,
}

/// A committed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The command's index in the log.
    pub index: u64,
    /// The reply of the state machine.
    pub reply: Vec<u8>,
}

/// A member of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's Raft id.
    pub id: u64,
    /// The member's address for other managers.
    pub address: String,
    /// The member has a vote. New members get one when they have the log.
    pub voter: bool,
    /// The member leads.
    pub leader: bool,
    /// Time since the member's last acknowledgement. Only the leader knows it; zero for the node itself.
    pub last_ack: Option<Duration>,
    /// The last acknowledgement is recent. Only the leader knows this, and each node about itself.
    pub reachable: Option<bool>,
}

pub(crate) struct Inner {
    pub(crate) config: Config,
    pub(crate) core: Core,
    pub(crate) log: LogStore,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) pool: Arc<ConnectionPool>,
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) commands: mpsc::Sender<group_commit::QueuedCommand>,
    pub(crate) in_flight: Semaphore,
    pub(crate) in_flight_bytes: Semaphore,
    /// Held during a membership change.
    pub(crate) changes: Mutex<()>,
    /// Held while a snapshot is received.
    pub(crate) incoming: Semaphore,
    pub(crate) detector: FailureDetector,
    pub(crate) member_status: MemberStatus,
    pub(crate) progress: ReplicationProgress,
    pub(crate) leaderless: Leaderless,
    pub(crate) transfer: Transfer,
    /// Cancelled when a shutdown begins. From then on, calls of other managers are refused.
    pub(crate) ending: CancellationToken,
}

/// This manager's node of the Raft group.
pub struct Raft {
    inner: Arc<Inner>,
    /// `None` after a shutdown.
    owned: Mutex<Option<Owned>>,
}

/// The storage and the connections of a node. Tests replace them.
struct Parts {
    log: LogStore,
    /// Stops the thread of the log's writer, if it has one.
    closer: Option<Closer>,
    snapshots: Arc<SnapshotStore>,
    connect: Connect,
}

/// Resources that a shutdown releases.
struct Owned {
    closer: Option<Closer>,
    /// The tasks `monitor` and `detect_failures`.
    tasks: [JoinHandle<()>; 3],
}

/// The library's Raft node.
type Core = openraft::Raft<TypeConfig, StateMachineAdapter>;

/// Starts the library's Raft node on the stored log and snapshots.
fn start_core(
    id: u64,
    engine: Arc<openraft::Config>,
    network: ClientFactory,
    log: LogStore,
    machine: StateMachineAdapter,
) -> BoxFuture<'static, Result<Core, RaftError<TypeConfig, openraft::ConfigError>>> {
    Box::pin(Core::new(id, engine, network, log, machine))
}

/// Refuses a log that has lost its entries or its snapshot. The manager would forget its votes and acknowledgements,
/// which breaks the guarantees of Raft.
fn check_log_complete(config: &Config, parts: &Parts) -> Result<()> {
    let (position, snapshot) = (parts.log.position(), parts.snapshots.current().and_then(|file| file.meta.last_log_id));
    if config.has_log && position.last.is_none() && position.vote.is_none() {
        return Err(Error::LogLost { dir: config.dir.clone() });
    }
    if parts.log.purged() > snapshot {
        let dir = config.dir.display();
        let reason = format!("the snapshot before the first entry of the raft log in {dir} is missing; {REJOIN}");
        return Err(Error::Damaged(reason));
    }
    Ok(())
}

impl Raft {
    /// Opens the node in `config.dir`, and restores the state machine from snapshot and log. A node with an empty
    /// directory is in no group until [`Raft::bootstrap`], or until a leader adds it.
    ///
    /// # Errors
    /// `LogLost`. `Damaged`: a damaged log or snapshot. `Storage`: another key, a directory in use.
    pub async fn open(config: Config, machine: Arc<dyn StateMachine>, dialer: Arc<dyn Dialer>) -> Result<Self> {
        config.check()?;
        let engine = config.engine()?;
        let (dir, key) = (config.dir.clone(), config.key);
        let opened = tokio::task::spawn_blocking(move || files::open(&dir, key));
        let (log, closer, snapshots) = opened.await.map_err(Error::storage)??;
        let parts =
            Parts { log, closer: Some(closer), snapshots: Arc::new(snapshots), connect: network::connect_with(dialer) };
        Self::start(config, engine, machine, parts).await
    }

    async fn start(
        config: Config,
        engine: openraft::Config,
        machine: Arc<dyn StateMachine>,
        parts: Parts,
    ) -> Result<Self> {
        if let Err(error) = check_log_complete(&config, &parts) {
            close(parts.closer).await.ok();
            return Err(error);
        }
        let pool = Arc::new(ConnectionPool::new(parts.connect));
        let network = ClientFactory { me: config.node, pool: Arc::clone(&pool), log: parts.log.clone() };
        let machine = StateMachineAdapter::new(machine, Arc::clone(&parts.snapshots));
        let core = match start_core(config.node, Arc::new(engine), network, parts.log.clone(), machine).await {
            Ok(core) => core,
            Err(fatal) => {
                let damaged = parts.snapshots.check().err().map(|error| Error::snapshot(&error));
                close(parts.closer).await.ok();
                return Err(damaged.unwrap_or_else(|| Error::storage(fatal)));
            }
        };
        Ok(Self::start_tasks(config, core, parts.log, parts.closer, parts.snapshots, pool))
    }

    // This function and `start_core` are not `async`, so that their large futures are compiled once, with this crate.
    fn start_tasks(
        config: Config,
        core: Core,
        log: LogStore,
        closer: Option<Closer>,
        snapshots: Arc<SnapshotStore>,
        pool: Arc<ConnectionPool>,
    ) -> Self {
        let (commands, queue) = mpsc::channel(group_commit::MAX_COMMANDS);
        let inner = Arc::new(Inner {
            commands,
            core,
            log,
            snapshots,
            pool,
            leadership: watch::Sender::new(Leadership::default()),
            in_flight: Semaphore::new(config.commands.in_flight),
            in_flight_bytes: Semaphore::new(config.commands.in_flight_bytes),
            changes: Mutex::new(()),
            incoming: Semaphore::new(1),
            detector: FailureDetector::default(),
            member_status: MemberStatus::default(),
            progress: ReplicationProgress::default(),
            leaderless: Leaderless::default(),
            transfer: Transfer::default(),
            ending: CancellationToken::new(),
            config,
        });
        let tasks = [
            tokio::spawn(Arc::clone(&inner).monitor()),
            tokio::spawn(Arc::clone(&inner).detect_failures()),
            tokio::spawn(group_commit::run(inner.core.clone(), queue)),
        ];
        Self { inner, owned: Mutex::new(Some(Owned { closer, tasks })) }
    }

    /// Makes this node the first manager of a new cluster, and waits until it leads.
    ///
    /// # Errors
    /// `AlreadyBootstrapped` if this node belongs to a cluster.
    pub async fn bootstrap(&self) -> Result<()> {
        let config = &self.inner.config;
        let members = BTreeMap::from([(config.node, Node { addr: config.address.clone() })]);
        match self.inner.core.initialize(members).await {
            Ok(()) => {}
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                return Err(Error::AlreadyBootstrapped { id: config.node });
            }
            Err(RaftError::APIError(other)) => return Err(Error::Membership(other.to_string())),
            Err(RaftError::Fatal(fatal)) => return Err(fatal.into()),
        }
        self.wait_until_leading().await?;
        self.inner.read_barrier(SOLE_LEADER_TIMEOUT).await.map(|_| ())
    }

    /// Waits until this node, which is the only voter, leads.
    async fn wait_until_leading(&self) -> Result<()> {
        let mut leadership = self.inner.leadership.subscribe();
        let led = tokio::time::timeout(SOLE_LEADER_TIMEOUT, leadership.wait_for(|now| now.is_self)).await;
        if matches!(led, Ok(Ok(_))) {
            return Ok(());
        }
        self.inner.running()?;
        Err(Error::NotLeader { leader: None })
    }

    /// Commits a command, and returns the reply of this node's state machine. During an election or without a quorum,
    /// waits for up to `within`.
    ///
    /// # Errors
    /// `NotLeader`, `NoQuorum`, `TooLarge`, `Timeout`: nothing was changed. `OutcomeUnknown`: the command may still be
    /// committed. `Stopped`: this node has stopped.
    pub async fn propose(&self, command: Vec<u8>, within: Duration) -> Result<Committed> {
        self.inner.propose(command, within).await
    }

    /// Waits until this node has applied all commands that were acknowledged before the call. Reads of the state
    /// machine are then linearizable. Works on leader and followers. Returns the index of the last applied entry.
    ///
    /// # Errors
    /// `NotLeader` (no leader is known), `NoQuorum`, `Timeout`, `Stopped`.
    pub async fn read_barrier(&self, within: Duration) -> Result<u64> {
        self.inner.read_barrier(within).await
    }

    /// Returns when no leader has been known for [`Config::leaderless_timeout`], or for [`Config::election_timeout`] if
    /// enough managers are reachable to elect one. Callers that wait for a leader should then return an error.
    pub async fn wait_leaderless(&self) {
        self.inner.wait_leaderless().await;
    }

    /// Checks whether a quorum of the managers is reachable, as far as this node knows.
    ///
    /// # Errors
    /// `NoQuorum`.
    pub fn quorum(&self) -> Result<()> {
        self.inner.quorum()
    }

    /// The current leadership and its changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// Adds a manager, or changes its address. Sends it the log, and then gives it a vote. Only on the leader. Can be
    /// repeated. Takes [`Config::change_deadline`] at most, like the other changes of members and leaders.
    ///
    /// # Errors
    /// `NotReached`, `NotCaughtUp` (the manager is removed again), `AddressTaken`, and the errors of [`Raft::propose`].
    pub async fn add_member(&self, id: u64, address: &str) -> Result<()> {
        self.inner.add_member(id, address, &BTreeSet::new(), self.inner.config.change_deadline).await
    }

    /// Adds a manager that has lost its log, and removes the members with its `former` ids at the same time. Only on
    /// the leader. Can be repeated.
    ///
    /// # Errors
    /// The errors of [`Raft::add_member`].
    pub async fn replace_members(&self, former: &BTreeSet<u64>, id: u64, address: &str) -> Result<()> {
        self.inner.add_member(id, address, former, self.inner.config.change_deadline).await
    }

    /// Removes a manager. Only on the leader. A leader that removes itself transfers leadership first, and the new
    /// leader removes it.
    ///
    /// # Errors
    /// `WouldLoseQuorum`, `LastMember`, `UnknownMember`, `Transfer`, and the errors of [`Raft::propose`].
    pub async fn remove_member(&self, id: u64) -> Result<()> {
        self.inner.remove_member(id, self.inner.config.change_deadline).await
    }

    /// This node's Raft id.
    pub fn id(&self) -> u64 {
        self.inner.config.node
    }

    /// Asks the other managers whether this one has lost log entries. If so, [`Raft::failure`] returns `LogReverted`.
    /// Call this before other managers can reach this one.
    pub async fn detect_lost_entries(&self, within: Duration) {
        self.inner.detect_lost_entries(within).await;
    }

    /// Cancels joining a group. Returns false if the leader has given this manager a vote or is about to: then the
    /// manager must keep running.
    pub fn cancel_join(&self) -> bool {
        self.inner.member_status.cancel_join()
    }

    /// Records that the leader of a new cluster, which was created from this cluster's state, has contacted this node.
    /// The node stops unless its group still works.
    pub fn supersede(&self) {
        self.inner.pool.record_announced();
    }

    /// Stops this node although its group works, because the user has chosen the cluster that replaces it.
    pub fn abandon_group(&self) {
        self.inner.pool.set_superseded(true);
    }

    /// The members of the group, as far as this node knows them.
    pub fn members(&self) -> Vec<Member> {
        self.inner.members()
    }

    /// Whether a manager has a vote, has acknowledged a message recently, and receives log entries. A follower knows
    /// this only about itself and the leader.
    pub fn is_reachable(&self, id: u64) -> bool {
        if self.inner.progress.is_stuck(id, tokio::time::Instant::now()) {
            return false;
        }
        let metrics = self.inner.metrics();
        let leads = self.inner.leadership.borrow().leader.as_ref().is_some_and(|leader| leader.id == id);
        let votes = metrics.membership_config.voter_ids().any(|voter| voter == id);
        leads || votes && self.inner.is_reachable(&metrics, id)
    }

    /// Whether the port of another voter did not accept this node's last connection. A follower with a leader does not
    /// check that.
    pub fn is_down(&self, id: u64) -> bool {
        self.inner.is_down(id)
    }

    /// Whether this node's log waits for free space.
    pub fn is_disk_full(&self) -> bool {
        self.inner.log.is_full()
    }

    /// Whether this node's disk is full, and little of the log's reserve is left.
    pub fn is_space_scarce(&self) -> bool {
        self.inner.log.room().is_scarce()
    }

    /// The index of the last entry in this node's snapshot.
    pub fn snapshot_index(&self) -> Option<u64> {
        self.inner.metrics().snapshot.map(|id| id.index)
    }

    /// Whether the entries that this node's log has now are committed and applied within a time. A leader confirms
    /// reads also while no disk takes its entries.
    pub async fn stores_entries(&self, within: Duration) -> bool {
        let last = self.inner.metrics().last_log_index;
        self.inner.core.wait(Some(within)).applied_index_at_least(last, "stored entries").await.is_ok()
    }

    /// Checks whether there is a quorum without manager `id` and without `others`, which are being removed. Only on the
    /// leader, which knows the reachable managers.
    ///
    /// # Errors
    /// `WouldLoseQuorum`, `LastMember`, `NoSuccessor`.
    pub async fn check_quorum_without(&self, id: u64, others: &BTreeSet<u64>) -> Result<()> {
        self.inner.check_quorum_without(id, others).await
    }

    /// Transfers leadership to the manager whose log is the most complete, and returns this manager.
    ///
    /// # Errors
    /// `Transfer` if no other manager becomes leader; `NotLeader`.
    pub async fn transfer_leadership(&self) -> Result<Leader> {
        self.inner.transfer_leadership(None, &Deadline::after(self.inner.config.change_deadline)).await
    }

    /// Transfers leadership to the given manager.
    ///
    /// # Errors
    /// `Transfer` if the manager has no vote, is not reachable or does not become leader; `NotLeader`.
    pub async fn transfer_leadership_to(&self, id: u64) -> Result<()> {
        self.inner.transfer_leadership(Some(id), &Deadline::after(self.inner.config.change_deadline)).await.map(|_| ())
    }

    /// Transfers leadership if this node leads.
    ///
    /// # Errors
    /// `Transfer` if no other manager becomes leader.
    pub async fn step_down(&self) -> Result<()> {
        if !self.inner.leadership.borrow().is_self {
            return Ok(());
        }
        self.transfer_leadership().await.map(|_| ())
    }

    /// The gRPC service for the other managers.
    pub fn service(&self, authorizer: Arc<dyn Authorizer>) -> RaftServer<RaftService> {
        RaftServer::new(RaftService { inner: Arc::clone(&self.inner), authorizer })
            .max_decoding_message_size(codec::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(codec::MAX_MESSAGE_BYTES)
    }

    /// The reason if this node has stopped by itself, for example a failed disk.
    pub fn failure(&self) -> Option<Error> {
        self.inner.running().err()
    }

    /// `Removed` if another manager has refused this node as a non-member in the last seconds. A manager that is
    /// removed while it is down learns of the removal only in this way, because it gets no log entries. Meaningless
    /// while there is a leader.
    pub fn removal(&self) -> Option<Error> {
        self.inner.pool.refusal().map(|message| Error::Removed { message })
    }

    /// Stops this node and closes its files. All later calls fail, and the gRPC service returns `unavailable`. Does not
    /// transfer leadership: call [`Raft::step_down`] before. Can be repeated. Errors are only logged, because all
    /// acknowledged entries are on disk already.
    pub async fn shutdown(&self) {
        let Some(Owned { closer, tasks }) = self.owned.lock().await.take() else { return };
        self.inner.in_flight.close();
        self.inner.ending.cancel();
        self.inner.log.stop_waiting_for_space();
        tasks.iter().for_each(JoinHandle::abort);
        self.inner.pool.close();
        match tokio::time::timeout(SHUTDOWN_TIMEOUT, self.inner.core.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => tracing::error!(error = %e, "openraft stopped with an error"),
            Err(_) => tracing::error!(waited = ?SHUTDOWN_TIMEOUT, "openraft did not stop in time"),
        }
        self.inner.clear_leader();
        if let Err(e) = close(closer).await {
            tracing::error!(error = %e, "the raft log could not be closed");
        }
    }
}

impl Drop for Raft {
    fn drop(&mut self) {
        // Without a call of `shutdown`, openraft stops when the last `Service` is dropped.
        if let Some(owned) = self.owned.get_mut().take() {
            owned.tasks.iter().for_each(JoinHandle::abort);
        }
    }
}

impl fmt::Debug for Raft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raft").field("config", &self.inner.config).finish_non_exhaustive()
    }
}

async fn close(closer: Option<Closer>) -> Result<()> {
    let Some(closer) = closer else { return Ok(()) };
    tokio::task::spawn_blocking(move || closer.close()).await.map_err(Error::storage)?.map_err(Error::storage)
}
