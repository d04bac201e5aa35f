//! The agent of a node: keeps a session with a manager, and translates the managers' assignments into containers and
//! networks for the engine.
//!
//! It makes no decisions about placement, and continues without a manager. The translation is pure: [`network_config`]
//! for networks, `translate` for containers. Only the daemon uses this crate.
//!
//! # Walk: a fault of a node
//!
//! 1. The monitor (`worker/src/facts/monitor.rs`) checks disks, memory, certificate and network driver every 5 s, more
//!    often after a first sign of a fault, and probes other nodes through the overlay (`netdrv/src/peer_probe.rs`). It
//!    shares a thread with the session, on which nothing waits for a disk. Measurements become levels with hysteresis.
//! 2. When a level or another fact changes (`worker/src/facts/mod.rs`), the next report carries all facts.
//! 3. The manager validates them (`manager/admission/src/untrusted/facts.rs`), compares them with the state at each
//!    heartbeat, and forwards them to the leader until they are stored (`manager/src/reported_facts.rs`).
//! 4. `manager/domain/src/facts/taint.rs` says what a fault means for tasks: the scheduler chooses the node last or
//!    never, and a task that waits there is replaced.
//!
//! # Walk: an image of a service
//!
//! 1. `docker service create web` asks the node for the digest of `web` (`daemon/api/src/services/image.rs`). The image
//!    that last got this name on any manager counts (`manager/plan/src/images/names.rs`), else the registry's, else the
//!    one that a service already uses under that name. The digest becomes part of the specification.
//! 2. A node that gets a task and lacks the image asks its manager where it is (`worker/src/images/mod.rs`).
//! 3. The leader remembers which nodes have an image (`manager/src/dispatch/images/locator.rs`). If it knows none, all
//!    nodes are asked. If none has the image, one of those that need it fetches it from the registry, and the others
//!    copy it meanwhile. Receivers form chains (`manager/src/dispatch/images/chains.rs`): each passes on what it has.
//! 4. The node gets the documents and layers from another node (`daemon/src/servers/image.rs`), which asks a manager
//!    whether the first one has a task with the image. The first document must have the requested digest, and each
//!    document contains the digest of the next one, so a node can't send a different image.
//! 5. Layers go through `worker/registry/src/transfer.rs` into the store, like those from a registry, and are unpacked
//!    while others arrive (`worker/image/src/transfer/fetched.rs`).
//! 6. An update only prepares the next task (`manager/plan/src/orchestrate/step.rs`). Its node only gets the images,
//!    and reports the task as ready (`worker/lifecycle/src/lifecycle.rs`). The old task stops after that.
//! 7. Two nodes keep each used image that no registry has (`manager/plan/src/images/copies.rs`). Before a prune or the
//!    clean-up (`daemon/src/disk_cleaner.rs`) removes images, the node asks a manager which of them are in use.
#![forbid(unsafe_code)]

pub mod assignments;
mod attachments;
mod binary;
mod boot;
mod connector;
mod facts;
mod floating;
mod floating_voter;
pub mod images;
mod leave;
mod leftovers;
mod logs;
mod moves;
pub mod network_config;
mod network_loop;
pub mod pace;
mod peer_calls;
mod peers;
mod ports;
pub mod registration;
pub mod reports;
mod router;
mod session;
mod socket_reader;
mod sockets;
mod standby;
mod state;
mod statuses;
mod stored_assignments;
mod task_agent;
mod transfer;
mod translate;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use skep_common::labels::Permission;
use skep_engine::{Engine, listeners};
use skep_net_plan::{Ipv4Net, Underlay};
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    BackupFault, FindImageResponse, FindPortOwnersRequest, FindPortOwnersResponse, ImageHolder, NodeDescription,
    Protocol, Role, TaskAssignment, TaskStatus, node_fault,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use assignments::Assignments;
use facts::{FaultSource, Monitor};
use images::Images;
use moves::Moves;
pub use moves::{RestoreProgress, SnapshotReader};
use network_loop::{RemoteNodes, configure_network};
use peers::introductions::{self, PeerSources};
use peers::reachability;
use peers::removed_nodes::RemovedNodes;
use router::RouterLoop;
use skep_registry::Registries;
pub use standby::Standbys;
use state::{ManagerSession, WorkerState};
use statuses::Statuses;
use stored_assignments::{load_assignments, save_assignments, save_changes};
use task_agent::TaskAgent;
use translate::Translator;

pub use connector::Connector;
pub use facts::{Facts, FactsHold};
pub use images::FetchError;
pub use leftovers::remove_leftovers;
pub use skep_netdrv as netdrv;
pub use socket_reader::SocketReader;

/// How long the tasks' supervisors may take to end with the daemon.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The file in the run directory that stores the assignments.
const ASSIGNMENTS: &str = "assignments";
const REMOVED_NODES: &str = "removed-nodes";
const PEER_SOURCES: &str = "peer-sources";
/// It stays when the node leaves: without it, a voter assumes that it has promised nothing since the boot.
const FLOATING_VOTE: &str = "floating-vote";

/// Removes what the worker of another cluster has stored: a new cluster starts with lower generations.
pub fn forget(run_dir: &Path, data_dir: &Path) {
    let _ = std::fs::remove_dir_all(data_dir.join(boot::DIRECTORY));
    for file in [ASSIGNMENTS, REMOVED_NODES, PEER_SOURCES] {
        let _ = std::fs::remove_file(run_dir.join(file));
    }
}

/// The assignments that the node's worker has stored, for a process without a worker. Empty outside of a swarm.
pub fn stored_assignments(run_dir: &Path) -> Assignments {
    load_assignments(&run_dir.join(ASSIGNMENTS))
}

/// Applies the network configuration that an earlier daemon has stored, on a node whose worker can't start. Until the
/// swarm's part of the configuration is known, the network of no container can change.
pub fn restore_network(run_dir: &Path, facts: network_config::LocalNode, engine: &Engine) {
    let (stored, open) = (load_assignments(&run_dir.join(ASSIGNMENTS)), engine.network().task_sandboxes());
    if stored.generation > 0 && stored.covers(&open) {
        let (mut desired, _) = network_config::ConfigBuilder::new(facts).desired(&stored, &open);
        let sources = PeerSources::load(run_dir.join(PEER_SOURCES)).subscribe();
        desired.peer_sources = introductions::differing(&introductions::peers(&desired), &sources.borrow());
        engine.network().set_swarm(Arc::new(desired), attachments::attachments(&stored));
    }
}

/// The configuration of a worker.
pub struct Config {
    /// The node's id.
    pub node_id: OwnedNodeId,
    /// Directory for the stored assignments, which must survive a restart of the daemon, but not a reboot.
    pub run_dir: PathBuf,
    /// The directory below which the assignments for a reboot are stored.
    pub data_dir: PathBuf,
    /// Whether these include secrets, and the keys of the router.
    pub keep_secrets: bool,
    /// The program that runs when this node has taken the floating IP.
    pub floating_hook: Option<PathBuf>,
    /// A file in the data directory. The worker reads it regularly, to find out whether the disk answers.
    pub disk_probe: PathBuf,
    /// The data-path address, port and MTU for VXLAN.
    pub underlay: Underlay,
    /// Subnet of the gateway bridge.
    pub gateway: Ipv4Net,
    /// The node's description for managers.
    pub description: NodeDescription,
    /// Addresses of managers for the first session, `host:port`.
    pub managers: Vec<String>,
    /// The registries for images that no node has.
    pub registries: Arc<Registries>,
    /// Reads the backups from which volumes are recovered.
    pub snapshots: Arc<dyn SnapshotReader>,
    /// The additional permissions that services can get on this node.
    pub allowed: Vec<Permission>,
    /// Where the router of host names runs.
    pub router: skep_router::Places,
}

/// The worker of a node. Clones refer to the same worker.
#[derive(Clone)]
pub struct Worker(Arc<WorkerState>);

impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}

impl Worker {
    /// Adopts running containers, and starts a session with a manager.
    ///
    /// Call inside a Tokio runtime. Not `async`, so that its futures are compiled once, here.
    pub fn start(config: Config, engine: Engine, connector: Arc<dyn Connector>) -> Self {
        let file = config.run_dir.join(ASSIGNMENTS);
        let (unconfirmed, is_first_since_boot) = (load_assignments(&file), !file.exists());
        let file = Arc::new(parking_lot::Mutex::new(Some(file)));
        let assigned = watch::Sender::new(Arc::new(unconfirmed));
        let statuses = Arc::new(Statuses::default());
        let facts = Facts::default();
        let monitor = Monitor::new(facts.clone(), engine.clone(), Arc::clone(&connector), config.disk_probe);
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        let (applied_sender, applied) = watch::channel(0);
        let connected = watch::Sender::new(None);
        let images =
            Arc::new(Images::new(engine.clone(), config.registries, Arc::clone(&connector), connected.subscribe()));
        let standbys = Standbys::new(
            engine.clone(),
            Arc::clone(&connector),
            Arc::clone(&images),
            facts.clone(),
            assigned.subscribe(),
        );
        tasks.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&standbys).run()));
        let moves = Moves::new(
            engine.clone(),
            Arc::clone(&connector),
            Arc::clone(&images),
            config.snapshots,
            facts.clone(),
            standbys,
        );
        let agent = TaskAgent {
            images: Arc::clone(&images),
            statuses: Arc::clone(&statuses),
            assigned: assigned.subscribe(),
            node: config.description.clone(),
            is_first_since_boot,
        };
        let managers = attachments::Managers { connector: Arc::clone(&connector), connected: connected.subscribe() };
        engine.network().set_managers(Some(Arc::new(managers)));
        let containers = engine.containers().tasks(Arc::new(agent), connected.subscribe());
        let (network, sandboxes) = (engine.network().clone(), containers.sandboxes());
        let worker = Self(Arc::new(WorkerState {
            connector: Arc::clone(&connector),
            description: config.description,
            file: Arc::clone(&file),
            assigned: assigned.clone(),
            link: ManagerSession {
                managers: watch::Sender::new(config.managers),
                connected,
                known: watch::Sender::new(true),
                instance_id: skep_proto::id::new(),
                session: stop.child_token(),
                ..ManagerSession::default()
            },
            removed_nodes: RemovedNodes::load(config.run_dir.join(REMOVED_NODES)),
            peer_sources: PeerSources::load(config.run_dir.join(PEER_SOURCES)),
            voter: floating_voter::Voter::load(config.node_id.clone(), config.run_dir.join(FLOATING_VOTE)),
            floating: state::FloatingLoop::default(),
            is_first_since_boot,
            waiting: parking_lot::Mutex::default(),
            adopted: AtomicBool::new(false),
            applied,
            images,
            moves: Arc::clone(&moves),
            containers,
            statuses,
            facts,
            engine,
            stop: stop.clone(),
            background: tasks.clone(),
            runtime: tokio::runtime::Handle::current(),
        }));
        let local = network_config::LocalNode {
            node_id: config.node_id.clone(),
            underlay: config.underlay,
            gateway: config.gateway,
        };
        let router = RouterLoop {
            node_id: config.node_id.clone(),
            engine: worker.0.engine.clone(),
            facts: worker.0.facts.clone(),
            assigned: assigned.subscribe(),
            silent: monitor.silent_peers(),
            applied: applied_sender,
            fails: Arc::default(),
        };
        let (others, lost) = (watch::Sender::default(), watch::Sender::default());
        floating::start(Arc::clone(&worker.0), config.floating_hook, Arc::clone(&router.fails), monitor.silent_peers());
        let (tunnel_sockets, blocked) = (network.driver().tunnel_sockets(), network.driver().blocked_peers());
        let nodes =
            reachability::watch(tunnel_sockets, worker.0.link.connected.subscribe(), others.subscribe(), lost.clone());
        let (peers, sources) = (watch::Sender::default(), worker.0.peer_sources.subscribe());
        let introduce = introductions::introduce(
            local.underlay.address,
            Arc::clone(&connector),
            peers.subscribe(),
            sources.clone(),
        );
        let configure_network = configure_network(
            assigned.subscribe(),
            sandboxes,
            RemoteNodes { others, lost: lost.subscribe(), silent: monitor.silent_peers(), peers, sources },
            network,
            local,
        );
        let background: [BoxFuture<'static, ()>; _] = [
            Box::pin(moves.run(assigned.subscribe(), worker.0.link.connected.subscribe())),
            Box::pin(volumes::report(worker.0.engine.volumes().clone(), worker.0.facts.clone())),
            Box::pin(images::damage::watch(
                Arc::clone(&worker.0.images),
                worker.0.facts.clone(),
                worker.0.assigned.subscribe(),
            )),
            Box::pin(configure_network),
            Box::pin(introduce),
            Box::pin(nodes),
            Box::pin(peers::blocked::report(worker.0.facts.clone(), blocked, assigned.subscribe())),
            Box::pin(boot::run(Arc::clone(&worker.0), config.data_dir, config.node_id.clone(), config.keep_secrets)),
            Box::pin(router.run(config.router)),
            Box::pin(save_changes(file, assigned.subscribe())),
        ];
        for job in background {
            tasks.spawn(stop.clone().run_until_cancelled_owned(job));
        }
        let answers =
            images::requests::answer(Arc::clone(&worker.0.images), assigned.subscribe(), worker.0.facts.clone());
        tasks.spawn(stop.clone().run_until_cancelled_owned(answers));
        let copies = images::requests::keep_copies(Arc::clone(&worker.0.images), assigned.subscribe());
        tasks.spawn(stop.clone().run_until_cancelled_owned(copies));
        session::start(Arc::clone(&worker.0), config.node_id, monitor);
        let sockets = sockets::TaskSockets::new(&config.run_dir, connector, worker.connected());
        tasks.spawn(worker.clone().supervise(config.allowed, sockets));
        worker
    }

    async fn supervise(self, allowed: Vec<Permission>, mut sockets: sockets::TaskSockets) {
        let mut assigned = self.0.assigned.subscribe();
        let adopted = &self.0.adopted;
        let mut reported = BTreeSet::new();
        let binary = binary::path();
        let mut translator = Translator::new(self.0.description.clone(), allowed);
        loop {
            let current = Arc::clone(&assigned.borrow_and_update());
            let mut containers = translator.containers(&current);
            binary::provide(&mut containers, &binary);
            sockets.provide(&mut containers, &self.0.engine).await;
            self.0.engine.volumes().set_claims(volumes::claims(&current, &containers));
            self.0.engine.volumes().confirm_claims(current.is_confirmed());
            self.0.engine.runtime().set_stacks(translate::stack_limits(&current));
            self.0.engine.runtime().set_reservations(translate::reservations(&containers));
            self.0.containers.reconcile(&containers);
            attachments::report(&current, &self.0.statuses, &self.0.engine, &mut reported);
            // Only after the first assignment is it known which containers are not wanted any more.
            if !adopted.load(Ordering::Acquire) && current.is_confirmed() {
                adopted.store(self.0.containers.remove_leftovers().await, Ordering::Release);
            }
            tokio::select! {
                changed = assigned.changed() => if changed.is_err() { return },
                () = self.0.stop.cancelled() => return,
            }
        }
    }

    /// The current assignments of this node.
    pub fn assignments(&self) -> Arc<Assignments> {
        Arc::clone(&self.0.assigned.borrow())
    }

    /// Notifies about new assignments.
    pub fn assignments_changed(&self) -> watch::Receiver<Arc<Assignments>> {
        self.0.assigned.subscribe()
    }

    /// The role that the managers want this node to have; `None` before the first assignment.
    pub fn wanted_role(&self) -> Option<Role> {
        self.assignments().node().map(|node| node.role())
    }

    /// All tasks of this node with their latest status.
    pub fn tasks(&self) -> Vec<(TaskAssignment, Option<TaskStatus>)> {
        let assignments = self.assignments();
        let tasks = assignments.tasks().cloned();
        tasks
            .map(|task| {
                let status = task.task.as_ref().and_then(|task| self.0.statuses.get(task.id()));
                (task, status)
            })
            .collect()
    }

    /// Warnings for an administrator: errors of the network driver, paths with a smaller MTU, and published ports on
    /// which a program of this node listens. The service gets their traffic.
    pub async fn warnings(&self) -> Vec<String> {
        let status = self.0.engine.network().driver().status().borrow().clone();
        let error = status.last_error.as_ref();
        let mut warnings: Vec<String> =
            error.map(|error| format!("WARNING: this node's network can't be set up: {error}")).into_iter().collect();
        let narrow = |(node, size): (&IpAddr, &u32)| {
            format!(
                "WARNING: packets of containers with more than {size} bytes don't reach node {node}: the path MTU is smaller than this node's MTU"
            )
        };
        warnings.extend(status.narrow_paths.iter().map(narrow));
        warnings.extend(self.0.waiting.lock().iter().map(|what| format!("WARNING: {what}")));
        let services = self.assignments();
        let ports: BTreeSet<_> = services.kinds().flat_map(network_config::ingress_ports).collect();
        if !ports.is_empty() {
            let taken = tokio::task::spawn_blocking(move || listeners::displaced(ports)).await.unwrap_or_default();
            let warning = |taken| format!("WARNING: {taken}, and a service publishes this port and gets its traffic");
            warnings.extend(taken.into_iter().map(warning));
        }
        warnings
    }

    /// The facts that this node reports.
    pub fn facts(&self) -> &Facts {
        &self.0.facts
    }

    /// Replaces the scheduled backups that this node reports as failed.
    pub fn set_failed_backups(&self, failed: impl IntoIterator<Item = BackupFault>) {
        self.0.facts.set_faults(FaultSource::Backups, failed.into_iter().map(node_fault::Kind::Backup));
    }

    /// The address of the manager with the current session.
    pub fn connected(&self) -> watch::Receiver<Option<String>> {
        self.0.link.connected.subscribe()
    }

    /// Whether the managers know this node, according to the last manager that was asked. That manager's state can be
    /// outdated: after `false`, the caller must ask the cluster.
    pub fn known(&self) -> watch::Receiver<bool> {
        self.0.link.known.subscribe()
    }

    /// Why managers refuse a session although they know this node, in their words.
    pub fn refusal(&self) -> Option<String> {
        self.0.link.refusal.borrow().clone()
    }

    /// A random id that is new with each start. It distinguishes this worker from one on a copy of its disk.
    pub fn instance_id(&self) -> &str {
        &self.0.link.instance_id
    }

    /// The standby copies from and to this node.
    pub fn standbys(&self) -> &Standbys {
        &self.0.moves.standbys
    }

    /// The programs and containers that use one of these ports of this node, and the addresses and paths that it does
    /// not have.
    pub async fn port_owners(&self, mut request: FindPortOwnersRequest) -> FindPortOwnersResponse {
        // The managers know whether the router still needs its ports after the change, and for which service.
        if self.assignments().router().is_some() {
            let of_router = skep_net_plan::ROUTER_PORTS.map(u32::from);
            request.ports.retain(|port| port.protocol() != Protocol::Tcp || !of_router.contains(&port.published_port));
        }
        ports::here(&self.0.engine, request).await
    }

    /// The same of other nodes that answer within a second. `check` validates each answer.
    pub async fn port_owners_on<T>(
        &self,
        nodes: Vec<ImageHolder>,
        request: &FindPortOwnersRequest,
        check: fn(FindPortOwnersResponse, &FindPortOwnersRequest) -> T,
    ) -> Vec<(OwnedNodeId, T)> {
        ports::elsewhere(&self.0.images, nodes, request, check).await
    }

    /// Looks up an image name on nodes that may have built or loaded the image. The newest image counts.
    pub async fn find_image(&self, name: &str, nodes: Vec<ImageHolder>) -> Option<FindImageResponse> {
        self.0.images.find(name, nodes).await
    }

    /// Tells the managers in the background that this node has an image now. They may remember that it had none.
    pub fn announce_image(&self, digest: String) {
        let images = Arc::clone(&self.0.images);
        self.0
            .background
            .spawn(self.0.stop.clone().run_until_cancelled_owned(async move { images.wanted(&digest, false).await }));
    }

    /// Asks a manager which of these digests and names of images a service uses or a rollback needs.
    ///
    /// # Errors
    /// No manager with a quorum answers.
    pub async fn used_images(&self, references: &[String]) -> Result<BTreeSet<String>, Status> {
        self.0.images.used(references).await
    }

    /// Copies an image from another node to this one. Managers may do that for any image.
    ///
    /// # Errors
    /// No node provides the image.
    pub async fn fetch_image(&self, name: &str, digest: &str) -> Result<(), FetchError> {
        self.0.images.fetch(name, digest).await
    }

    /// Copies the image `NAME@DIGEST` from another node, unless this node has it.
    ///
    /// # Errors
    /// No node provides it.
    pub async fn copy_image(&self, pinned: &str) -> Result<(), FetchError> {
        self.0.images.keep_copy(pinned).await
    }

    /// The addresses of the known managers, `host:port`.
    pub fn managers(&self) -> watch::Receiver<Vec<String>> {
        self.0.link.managers.subscribe()
    }

    /// Adds the address of a manager to the known ones. The next session's manager replaces the list.
    pub fn add_manager(&self, address: String) {
        self.0.link.managers.send_if_modified(|managers| {
            let is_new = !managers.contains(&address);
            if is_new {
                managers.push(address);
            }
            is_new
        });
    }

    /// Whether a node was removed from the cluster, as far as the managers have told this node.
    pub fn was_removed(&self, node_id: &NodeId) -> bool {
        self.0.removed_nodes.contains(node_id)
    }

    /// The removed nodes, each with the time at which its certificates have expired.
    pub fn removed_nodes(&self) -> watch::Receiver<BTreeMap<OwnedNodeId, UnixTime>> {
        self.0.removed_nodes.watch()
    }

    /// Ends the session and the supervisors. Containers and networks are kept.
    pub async fn shutdown(&self) {
        self.0.stop.cancel();
        self.0.containers.stop_supervisors(DRAIN_TIMEOUT).await;
        self.0.background.close();
        self.0.background.wait().await;
        self.0.engine.volumes().set_claims(None);
        self.0.engine.volumes().set_reported(None);
        let assignments = self.assignments();
        // Taking the path prevents an earlier write, which may still wait for its thread, from overwriting this one.
        if let Some(path) = self.0.file.lock().take()
            && assignments.generation > 0
            && let Err(error) = save_assignments(&path, &assignments)
        {
            tracing::warn!(
                error = %error, file = %path.display(),
                "failed to save the task list; the daemon may need a manager after a restart"
            );
        }
    }

    /// Stops renewing the floating IP. Call it after [`Worker::shutdown`] and as late as possible, because the
    /// next daemon has only the lifetime of the address to take over.
    pub async fn stop_floating(&self) {
        self.0.floating.stop().await;
    }
}
