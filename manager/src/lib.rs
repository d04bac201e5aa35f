//! The manager of a cluster: the replicated state, its API, sessions with workers, the certificate authority, and the
//! loops that the leader runs.
//!
//! Decisions are pure functions in `skep-state` and `skep-plan`. This crate calls them and does the input and output.
//! Only the daemon uses it.
//!
//! # Walk: a change in a large cluster
//!
//! 1. Commands that arrive during a commit share the next one (`manager/raft/src/group_commit.rs`). Each manager
//!    applies them together to one copy of its state (`manager/state/src/batch.rs`).
//! 2. Each step of the planner compares the state with that of the last round (`manager/state/src/since.rs`), and reads
//!    only the slots and nodes that have changed. A task that waits is parked until one of its triggers occurs
//!    (`manager/plan/src/schedule/parked.rs`).
//! 3. A change of a network is encoded once, and all sessions of nodes on that network send the same bytes
//!    (`manager/src/dispatch/feed.rs`). The other sessions are not woken.
//! 4. Nodes may be redirected to followers (`manager/src/dispatch/redirect.rs`), and their manager chooses the times of
//!    their heartbeats. Their connections have a runtime of their own, so that they do not delay Raft
//!    (`manager/src/side_runtime.rs`).
//!
//! # Walk: a notification, and a step of autoscaling
//!
//! 1. Every five seconds, the leader derives the conditions as for `skep status`. `manager/health/src/notifications/`
//!    reduces them to causes, and compares these with what each target knows. One command stores that knowledge and the
//!    new messages.
//! 2. `manager/src/notifications/` sends the oldest message of each target, and stores the result. Without a quorum,
//!    one manager does the same in its memory (`manager/src/notifications/outage.rs`).
//! 3. Every ten seconds, the leader's daemon reads the history of all nodes (`daemon/src/autoscaling.rs`), and
//!    `manager/domain/src/autoscaling.rs` changes the number of replicas in a service's specification. Requests keep
//!    that number (`manager/admission/src/validate/scaling.rs`).
#![forbid(unsafe_code)]

pub mod backup;
pub mod ca;
mod certificates;
pub mod clocks;
pub mod control;
pub mod dialer;
pub mod dispatch;
mod force_new_cluster;
mod leader;
mod leader_channel;
pub mod liveness;
pub mod logs;
mod node_quota;
mod nodes;
mod notifications;
pub mod outdated;
pub mod peer;
pub mod peers;
mod raft_auth;
mod reason;
mod reported_facts;
pub mod side_runtime;
pub mod store;
pub mod successor;
#[cfg(test)]
mod testing;
mod tls_provider;
mod webhook;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_proto::formats;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::dispatcher_server::DispatcherServer;
use skep_proto::v1::peers_client::PeersClient;
use skep_proto::v1::peers_server::PeersServer;
use skep_proto::v1::task_api_server::TaskApiServer;
use skep_proto::v1::{Action, AnnounceLeaderRequest, JoinRaftRequest, LeaveRaftRequest};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor as _, Routes};

pub use skep_raft as raft;

use control::{Control, MAX_MESSAGE_BYTES};
use dialer::Dialer;
use dispatch::{Dispatcher, DispatcherService, heartbeat, images, relay};
use leader_channel::LeaderChannel;
use liveness::Liveness;
use nodes::reports::ReportHandler;
use peer::{CallerCheck, Callers};
use peers::PeersService;
use raft::Raft;
use store::Store;

/// The number of clients that can read logs through one manager at a time. Each needs some hundred KiB of memory.
const MAX_LOG_READERS: usize = 256;

/// Deadline for updating the member list after `--force-new-cluster`.
const FORCE_DEADLINE: Duration = Duration::from_secs(10);

/// The number of managers that `ask_leader` calls, including leaders that other managers name.
const MAX_ASKED: usize = 32;

const NO_ADDRESS: &str = "no manager's address is known";

/// Deadline for joining or leaving the Raft group.
const JOIN_DEADLINE: Duration = Duration::from_secs(60);

/// How long a starting manager waits for the other managers to report log entries that it has lost.
const LOST_ENTRIES_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a stopping manager tries to transfer leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Configuration of a manager.
#[derive(Debug, Clone)]
pub struct Config {
    /// The directory for log, votes and snapshots.
    pub dir: PathBuf,
    /// The node's id in the cluster.
    pub node_id: OwnedNodeId,
    /// The manager's id in the Raft group. Random, never 0.
    pub raft_id: u64,
    /// This manager has had a log under this Raft id; see [`raft::Config::has_log`].
    pub has_log: bool,
    /// `host:port` at which other managers reach this one.
    pub address: String,
    /// The Raft ids that this manager had before each `--force-new-cluster`.
    pub former_raft_ids: Vec<u64>,
    /// The key that encrypts log and snapshots on disk.
    pub key: [u8; 32],
}

/// Why a manager could not start, join or leave.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Raft failed.
    #[error(transparent)]
    Raft(#[from] raft::Error),
    /// The first objects of a new cluster were not committed.
    #[error("the initial state of the new cluster could not be stored")]
    FirstState(#[source] store::Error),
    /// After `--force-new-cluster`, the state still lists other managers.
    #[error(
        "the cluster was created, but its member list could not be updated; run `swarm init --force-new-cluster` again"
    )]
    Forced(#[source] store::Error),
    /// No manager accepted the request to join or leave the Raft group.
    #[error("manager {address} did not update the list of managers: {reason}")]
    Membership {
        /// The manager that was asked last.
        address: String,
        /// Its answer.
        reason: String,
    },
}

/// The dialer for Raft calls to other managers.
fn raft_dialer(config: &Config, store: &Arc<Store>, dialer: &Arc<dyn Dialer>) -> Arc<dyn raft::Dialer> {
    Arc::new(raft_auth::ProvingDialer {
        dialer: Arc::clone(dialer),
        store: Arc::clone(store),
        node_id: config.node_id.clone(),
        raft_id: config.raft_id,
        proof: Mutex::default(),
    })
}

/// A running manager. Clones are handles of the same manager.
#[derive(Debug, Clone)]
pub struct Manager {
    node_id: OwnedNodeId,
    raft_id: u64,
    address: String,
    control: Arc<Control>,
    dispatcher: Arc<Dispatcher>,
    images: Arc<images::Images>,
    reports: Arc<ReportHandler>,
    raft: Arc<Raft>,
    store: Arc<Store>,
    log_readers: Arc<Semaphore>,
    log_shares: Arc<logs::shares::LogShares>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Manager {
    /// Opens the state on disk and starts the manager's loops. A new manager is in no group until [`Self::bootstrap`]
    /// or [`Self::join`].
    pub async fn start(config: Config, dialer: Arc<dyn Dialer>) -> Result<Self, Error> {
        let (store, raft_config) = Self::prepare(&config);
        let raft = Raft::open(raft_config, Arc::clone(&store) as _, raft_dialer(&config, &store, &dialer)).await?;
        if config.has_log {
            raft.detect_lost_entries(LOST_ENTRIES_TIMEOUT).await;
        }
        Ok(Self::start_loops(config, store, raft, dialer))
    }

    /// Makes a new cluster from the state on disk, with this manager as its only one. The configuration must have a new
    /// Raft id. Can be repeated after a crash at any point.
    ///
    /// # Errors
    /// There is no state, or it can't be written. The state is then unchanged, or already that of the new cluster.
    pub async fn force_new_cluster(config: Config, dialer: Arc<dyn Dialer>) -> Result<Self, Error> {
        let (store, raft_config) = Self::prepare(&config);
        let raft_dialer = raft_dialer(&config, &store, &dialer);
        let raft = Raft::force_new_cluster(raft_config, Arc::clone(&store) as _, raft_dialer).await?;
        let manager = Self::start_loops(config, store, raft, dialer);
        let updated = manager.become_sole_manager().await;
        if updated.is_err() {
            manager.shutdown().await;
        }
        updated.map(|()| manager)
    }

    /// Updates the state's list of managers to the Raft group, which has only this member.
    async fn become_sole_manager(&self) -> Result<(), Error> {
        let until = tokio::time::Instant::now() + FORCE_DEADLINE;
        self.raft.read_barrier(FORCE_DEADLINE).await?;
        loop {
            let view = self.store.view();
            let actions = force_new_cluster::sole_manager(
                &view.state,
                &self.node_id,
                self.raft_id,
                &self.address,
                control::now(),
            );
            if actions.is_empty() {
                return Ok(());
            }
            match store::propose(&self.raft, control::now(), actions, FORCE_DEADLINE).await {
                // Check the result, or try again because a node was changed at the same time.
                Ok(_) | Err(store::Error::Refused(_)) if tokio::time::Instant::now() < until => {}
                Ok(_) => return Ok(()),
                Err(error) => return Err(Error::Forced(error)),
            }
        }
    }

    fn prepare(config: &Config) -> (Arc<Store>, raft::Config) {
        let mut raft_config = raft::Config::new(config.dir.clone(), config.raft_id, config.address.clone(), config.key);
        raft_config.former.clone_from(&config.former_raft_ids);
        raft_config.has_log = config.has_log;
        (Arc::default(), raft_config)
    }

    fn start_loops(config: Config, store: Arc<Store>, raft: Raft, dialer: Arc<dyn Dialer>) -> Self {
        let raft = Arc::new(raft);
        let liveness = Arc::new(Liveness::default());
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let heartbeats = heartbeat::Heartbeats::default();
        // Heartbeats have their own channel, because the relay closes its channel when a report fails.
        let heartbeat_channel = LeaderChannel::new(Arc::clone(&dialer));
        let control = Control::new(Arc::clone(&raft), Arc::clone(&store), Arc::clone(&liveness), dialer, stop.clone());
        let reports = Arc::new(ReportHandler {
            recording_failures: tokio::sync::Mutex::default(),
            raft: Arc::clone(&raft),
            store: Arc::clone(&store),
            liveness: Arc::clone(&liveness),
            caught_up_term: 0.into(),
        });
        let (relay, items) = relay::queue(heartbeats.clone());
        tasks.spawn(heartbeat::run(
            heartbeats,
            Arc::clone(&raft),
            heartbeat_channel,
            Arc::clone(&reports),
            stop.clone(),
        ));
        tasks.spawn(relay::run(items, Arc::clone(&raft), control.leader.clone(), Arc::clone(&reports), stop.clone()));
        let comparison = clocks::comparison::Comparison {
            raft: Arc::clone(&raft),
            store: Arc::clone(&store),
            dialer: Arc::clone(&control.dialer),
            clocks: control.clocks.clone(),
        };
        tasks.spawn(clocks::comparison::run(comparison, stop.clone()));
        tasks.spawn(leader::run(control.clone(), stop.clone()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(notifications::outage::run(control.clone())));
        let facts = control.reported_facts.clone();
        let dispatcher = Arc::new(Dispatcher::new(
            Arc::clone(&raft),
            Arc::clone(&store),
            liveness,
            relay,
            facts,
            stop.child_token(),
        ));
        let images = images::Images::new(control.clone(), Arc::clone(&dispatcher), config.address.clone());
        Self {
            images: Arc::new(images),
            node_id: config.node_id,
            raft_id: config.raft_id,
            address: config.address,
            control: Arc::new(control),
            dispatcher,
            reports,
            raft,
            store,
            log_readers: Arc::new(Semaphore::new(MAX_LOG_READERS)),
            log_shares: Arc::default(),
            tasks,
            stop,
        }
    }

    /// Creates a cluster with this manager and the objects of `first`. An object must come after those that it refers
    /// to.
    pub async fn bootstrap(&self, first: Vec<Action>) -> Result<(), Error> {
        self.raft.bootstrap().await?;
        let mut leadership = self.raft.leadership();
        let led = tokio::time::timeout(JOIN_DEADLINE, leadership.wait_for(|leadership| leadership.is_self)).await;
        if !matches!(led, Ok(Ok(_))) {
            return Err(Error::Membership {
                address: self.address.clone(),
                reason: "it did not become leader".to_owned(),
            });
        }
        drop(led);
        store::propose_all(&self.raft, control::now(), first, JOIN_DEADLINE).await.map_err(Error::FirstState)
    }

    /// Joins the Raft group of the managers at the given addresses. Returns once this manager is a voter. Can be
    /// repeated.
    pub async fn join(&self, managers: &[String]) -> Result<(), Error> {
        // If the only address is this manager's own, ask there: the error explains the mistake.
        let others: Vec<String> = managers.iter().filter(|manager| **manager != self.address).cloned().collect();
        self.request_membership(if others.is_empty() { managers } else { &others }).await
    }

    /// Whether the Raft group lists this manager with another address than it has now.
    pub fn has_moved(&self) -> bool {
        let is_old = |member: &raft::Member| member.id == self.raft_id && member.address != self.address;
        self.raft.failure().is_none() && self.raft.members().iter().any(is_old)
    }

    /// Tells the leader the address of a manager that has moved. Needs a quorum. Can be repeated.
    pub async fn announce_address(&self) -> Result<(), Error> {
        // This manager may be the leader: its own calls reach the others.
        let managers: Vec<String> = [self.address.clone()].into_iter().chain(self.other_managers()).collect();
        self.request_membership(&managers).await
    }

    /// Asks the leader to make this manager a voter with its current address.
    async fn request_membership(&self, managers: &[String]) -> Result<(), Error> {
        let request = JoinRaftRequest {
            node_id: self.node_id.to_string(),
            address: self.address.clone(),
            raft_id: self.raft_id,
            wire_version: formats::WIRE,
        };
        self.ask_leader(managers, move |mut client| {
            let request = request.clone();
            Box::pin(async move { client.join_raft(request).await.map(|_| ()) })
        })
        .await
    }

    /// Cancels a join that did not succeed. Returns false if this manager is a member, or is being added: then it must
    /// keep running, and repeat the join.
    pub fn cancel_join(&self) -> bool {
        self.raft.cancel_join()
    }

    /// Leaves the Raft group. Fails if the remaining managers would have no quorum. Asks the managers in the state and
    /// those at the addresses `others`.
    pub async fn leave(&self, others: &[String]) -> Result<(), Error> {
        self.leave_group(others, false).await
    }

    /// Undoes a failed join: leaves the Raft group, and removes this node from the list of nodes.
    pub async fn withdraw(&self, others: &[String]) -> Result<(), Error> {
        self.leave_group(others, true).await
    }

    async fn leave_group(&self, others: &[String], withdraw: bool) -> Result<(), Error> {
        let mut managers = self.other_managers();
        // A join may have failed because another manager has the same address: then that manager must be asked.
        managers.extend(others.iter().filter(|other| withdraw || **other != self.address).cloned());
        managers.sort_unstable();
        managers.dedup();
        let request = LeaveRaftRequest { node_id: self.node_id.to_string(), withdraw };
        if self.raft.leadership().borrow().is_self {
            // A leader can't remove itself.
            self.raft.transfer_leadership().await?;
        }
        self.ask_leader(&managers, move |mut client| {
            let request = request.clone();
            Box::pin(async move {
                match client.leave_raft(request).await {
                    // An earlier attempt succeeded, and its answer was lost.
                    Err(status) if ca::Reason::of(&status) == Some(ca::Reason::NodeRemoved) => Ok(()),
                    result => result.map(|_| ()),
                }
            })
        })
        .await
    }

    /// Calls the given managers, and the leader that they name, until one accepts the call.
    async fn ask_leader(
        &self,
        managers: &[String],
        call: impl Fn(
            PeersClient<tonic::transport::Channel>,
        ) -> futures::future::BoxFuture<'static, Result<(), tonic::Status>>,
    ) -> Result<(), Error> {
        let mut reason = NO_ADDRESS.to_owned();
        let mut asked = String::new();
        let mut managers = managers.to_vec();
        let until = tokio::time::Instant::now() + JOIN_DEADLINE;
        while tokio::time::Instant::now() < until {
            let mut leader = None;
            for address in &managers {
                asked.clone_from(address);
                let channel = match self.control.dialer.channel(address) {
                    Ok(channel) => channel,
                    Err(error) => {
                        reason = error.to_string();
                        continue;
                    }
                };
                match tokio::time::timeout(JOIN_DEADLINE, call(PeersClient::new(channel))).await {
                    Ok(Ok(())) => return Ok(()),
                    // The manager does not lead, or there is an election, or the leader is busy or has closed the
                    // connection.
                    Ok(Err(status))
                        if matches!(status.code(), tonic::Code::Unavailable | tonic::Code::DeadlineExceeded)
                            || control::is_connection_lost(&status) =>
                    {
                        leader = leader.or_else(|| peers::leader_of(&status));
                        // An answer of the leader explains more than one of a follower.
                        if status.message() != peers::NOT_LEADING || reason == NO_ADDRESS {
                            status.message().clone_into(&mut reason);
                        }
                    }
                    Ok(Err(status)) => {
                        return Err(Error::Membership { address: asked, reason: status.message().to_owned() });
                    }
                    Err(_) => "it did not answer".clone_into(&mut reason),
                }
            }
            // Ask the leader even if it has the same address as this manager: its answer explains the conflict.
            if let Some(leader) = leader
                && !managers.contains(&leader)
                && managers.len() < MAX_ASKED
            {
                managers.push(leader);
                continue;
            }
            if managers.is_empty() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Err(Error::Membership { address: asked, reason })
    }

    /// Addresses of the other managers in the state.
    pub fn other_managers(&self) -> Vec<String> {
        let view = self.store.view();
        view.state
            .managers()
            .filter(|node| self.node_id != node.id())
            .filter_map(|node| node.manager.as_ref().map(|manager| manager.address.clone()))
            .collect()
    }

    /// The cluster's API.
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// The same as [`Self::control`], and cheaper than a clone of it.
    pub fn shared_control(&self) -> Arc<Control> {
        Arc::clone(&self.control)
    }

    /// The clocks of the swarm.
    pub fn clocks(&self) -> &clocks::Clocks {
        &self.control.clocks
    }

    /// Why this manager has stopped, if its binary is too old for the cluster. Starting it again does not help.
    pub fn outdated(&self) -> Option<String> {
        outdated::reason(&self.store.view().state)
    }

    /// The replicated state.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Stops this manager if the cluster of `leader` has replaced this one, for example after a restore from a backup.
    /// A cluster that works continues, and reports its [`successor`]. Returns whether the cluster was replaced.
    pub fn yield_to(&self, leader: &AnnounceLeaderRequest) -> bool {
        let cluster = self.store.view().state.cluster();
        let is_replaced = cluster.is_some_and(|cluster| cluster.generation_base < leader.generation_base);
        if is_replaced {
            self.control.last_successor.record(leader, std::time::Instant::now());
            self.raft.supersede();
        }
        is_replaced
    }

    /// Announces this swarm to the leader of one that it has replaced. That leader may have an address that this swarm
    /// does not know.
    pub async fn answer_predecessor(&self, node_id: &NodeId, leader: &AnnounceLeaderRequest) {
        let cluster = self.store.view().state.cluster();
        if cluster.is_some_and(|cluster| cluster.generation_base > leader.generation_base)
            && let Ok(address) = leader.address.parse::<std::net::SocketAddr>()
        {
            nodes::announcement::announce_at(&self.control, Some(node_id), address.ip()).await;
        }
    }

    /// Proofs that this manager has the cluster's state, each with its Raft id; see [`ca::has_state`]. Empty until it
    /// has joined.
    pub fn proofs(&self) -> Vec<(u64, Vec<u8>)> {
        let requests = nodes::announcement::requests(&self.control).unwrap_or_default();
        requests.into_iter().map(|request| (request.raft_id, request.proof.to_vec())).collect()
    }

    /// This manager's member of the Raft group.
    pub fn raft(&self) -> &Arc<Raft> {
        &self.raft
    }

    /// The gRPC services of a manager. The daemon serves them on 2377/tcp with mutual TLS.
    pub fn routes(&self) -> Routes {
        let peers = PeersService {
            control: self.control().clone(),
            reports: Arc::clone(&self.reports),
            dispatcher: Arc::clone(&self.dispatcher),
            images: Arc::clone(&self.images),
        };
        let control = control::ControlService(Arc::clone(&self.control));
        let dispatcher = DispatcherService {
            dispatcher: Arc::clone(&self.dispatcher),
            images: Arc::clone(&self.images),
            control: self.control().clone(),
        };
        let dispatcher =
            DispatcherServer::new(dispatcher).max_decoding_message_size(skep_admission::untrusted::MAX_MESSAGE_BYTES);
        let peers = PeersServer::new(peers).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let members = raft_auth::MemberAuthorizer::new(Arc::clone(&self.store), Arc::clone(&self.control.dialer));
        let raft = self.raft.service(Arc::new(members));
        let ca = ca::service(Arc::new(nodes::node_registry::ReplicatedRegistry(self.control().clone())));
        // Callers are checked before their message is read, so that a refused one can't use much memory.
        let caller_check = |callers| CallerCheck { store: Arc::clone(&self.store), callers };
        let mut raft_check = caller_check(Callers::Managers);
        let raft_check = move |request| raft_check.call(request).map(raft_auth::keep_proof);
        let (mut node_check, sessions) = (caller_check(Callers::Nodes), Arc::clone(&self.dispatcher));
        let node_check = move |request| sessions.admit(node_check.call(request)?);
        let tasks = TaskApiServer::new(self.control().clone()).max_decoding_message_size(control::task_api::BUFFER);
        Routes::new(InterceptedService::new(control, caller_check(Callers::Managers)))
            .add_service(InterceptedService::new(dispatcher, node_check))
            .add_service(InterceptedService::new(tasks, caller_check(Callers::Nodes)))
            .add_service(InterceptedService::new(peers, caller_check(Callers::Managers)))
            .add_service(InterceptedService::new(raft, raft_check))
            .add_service(InterceptedService::new(ca, caller_check(Callers::Any)))
    }

    /// Transfers leadership if this manager leads, because a transfer is faster than an election. Then stops all loops,
    /// ends all sessions and closes the log.
    pub async fn shutdown(&self) {
        match tokio::time::timeout(TRANSFER_TIMEOUT, self.raft.step_down()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(error = %error, "leadership was not transferred"),
            Err(_) => tracing::debug!(waited = ?TRANSFER_TIMEOUT, "leadership was not transferred in time"),
        }
        self.stop.cancel();
        self.dispatcher.shutdown().await;
        self.tasks.close();
        self.tasks.wait().await;
        self.raft.shutdown().await;
    }
}
