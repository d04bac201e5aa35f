//! A member: a node that is in a swarm. It has an identity, a worker, and, if its role is manager, a manager.
//!
//! Starts and stops these parts. Starts or stops the manager when the managers assign another role (`NodeAssignment`).

mod admission;
pub(crate) mod announcement;
mod autolock;
mod clock;
mod connector;
mod leave;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use backon::{BackoffBuilder as _, ExponentialBuilder};
use parking_lot::RwLock;
use skep_engine::Engine;
use skep_manager::Manager;
use skep_manager::backup::Backup;
use skep_net_plan::Underlay;
use skep_proto::id::NodeId;
use skep_proto::v1::{Action, Role};
use skep_registry::Registries;
use skep_worker::Worker;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::addresses;
use crate::config::Config;
use crate::data_dir::swarm_record::{self, SwarmRecord};
use crate::host::info::HostInfo;
use crate::identity::{self, Dialer, Holder, Serving};
use crate::servers::engine::EngineServer;
use crate::servers::image::{self as image_server, NodeServices};
use announcement::Announced;
use connector::WorkerConnector;
use leave::remove_dir;

/// The default VXLAN port.
pub(crate) const VXLAN_PORT: u16 = 4789;
/// The timeout of the request for a certificate with the new role.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(30);
/// The first and the longest pause before a failed change of role is tried again. The pause doubles each time.
const ROLE_BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_secs(1)).with_max_delay(ROLE_PAUSE_MAX).without_max_times();
const ROLE_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a manager whose join has failed tries to tell the other managers.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);

/// Context of a join error: the join was undone, so no `node rm` is needed.
#[derive(Debug, thiserror::Error)]
#[error("the join was undone, so the swarm does not list this node")]
pub(crate) struct Withdrawn;

/// The error of a change of role that was cancelled.
const STOPPED: &str = "this node is stopping or leaving the swarm";
/// How long a node that leaves waits until its demotion is complete.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(30);
/// A node whose certificate is outdated asks for another one again after this time.
const RENEWAL_RETRY: Duration = Duration::from_secs(10);
/// How often a node that a manager does not list checks whether it was removed.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The parts of the daemon that a member uses.
pub(crate) struct Dependencies {
    pub(crate) config: Arc<Config>,
    pub(crate) host_info: Arc<HostInfo>,
    pub(crate) engine: Engine,
    pub(crate) registries: Arc<Registries>,
    pub(crate) engine_server: EngineServer,
    /// Set when the swarm has removed this node.
    pub(crate) removed: watch::Sender<Option<Removal>>,
}

impl Dependencies {
    fn worker_config(
        &self,
        identity: &Holder,
        membership: &SwarmRecord,
        managers: Vec<String>,
    ) -> Result<skep_worker::Config> {
        let (config, address, identity) = (&self.config, membership.addresses.data_path, identity.current());
        Ok(skep_worker::Config {
            node_id: identity.subject.node_id.to_string(),
            run_dir: config.run_dir.clone(),
            underlay: Underlay { address, port: VXLAN_PORT, mtu: 0 },
            gateway: config.gateway_subnet.parse().context("gateway-subnet")?,
            description: self.host_info.description(config, address),
            managers,
            registries: Arc::clone(&self.registries),
            allowed: config.allow_services.clone(),
        })
    }
}

/// The swarm has removed a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node was removed from the swarm, so its tasks were stopped ({reason}); use \"docker swarm leave --force\" and join \
     again"
)]
pub(crate) struct Removal {
    /// The id that was removed. This node may have joined again with another id.
    pub(crate) node_id: String,
    /// The message of a manager.
    pub(crate) reason: String,
}

/// How a manager starts.
pub(crate) enum ManagerStart {
    /// As the first manager of a new cluster with these objects.
    Bootstrap(Vec<Action>),
    /// As a new node that joins the Raft group.
    Join,
    /// As a promoted worker that joins the Raft group.
    Promote,
    /// With the Raft log on its disk.
    Resume,
    /// With a new Raft id and an empty log, because its log was lost. [`Member::admission_loop`] joins the Raft group.
    Rejoin,
    /// With the state on its disk, as the only manager of a new cluster.
    ForceNewCluster,
    /// With the state of a backup, as the only manager of a new cluster.
    Restore(Box<Backup>),
}

/// A running member of a swarm.
pub(crate) struct Member {
    identity: Holder,
    membership: RwLock<SwarmRecord>,
    config: Arc<Config>,
    worker: Worker,
    manager: RwLock<Option<RunningManager>>,
    removed: watch::Sender<Option<Removal>>,
    announced: Announced,
    /// Why this manager is not in the Raft group.
    group_error: RwLock<Option<String>>,
    /// Held while the manager is started or stopped.
    role_change: Mutex<()>,
    stop: CancellationToken,
    /// Ends the server for other nodes without a grace period.
    abort: CancellationToken,
    tasks: TaskTracker,
}

/// A manager and its gRPC server.
#[derive(Clone)]
struct RunningManager {
    manager: Manager,
    stop: CancellationToken,
    /// Ends the server without a grace period.
    abort: CancellationToken,
    server: TaskTracker,
}

impl Member {
    /// Starts the worker, and the manager if the certificate has that role.
    pub(crate) async fn start(
        dependencies: Dependencies,
        identity: Holder,
        mut membership: SwarmRecord,
        listener: Option<TcpListener>,
        manager_start: ManagerStart,
    ) -> Result<Arc<Self>> {
        let subject = identity.current().subject.clone();
        let managers = known_managers(&membership, subject.role);
        let mut group_error = None;
        if subject.role == Role::Manager && !matches!(manager_start, ManagerStart::Join) {
            identity.set_detour(addresses::detour(&membership.addresses));
        }
        let stop = CancellationToken::new();
        let running = match subject.role {
            Role::Manager if matches!(manager_start, ManagerStart::Resume) => {
                let resumed = admission::resume(&dependencies.config, &identity, membership, listener, &stop).await?;
                (membership, group_error) = (resumed.membership, resumed.group_error);
                Some(resumed.manager)
            }
            Role::Manager => {
                let start = start_manager(&dependencies.config, &identity, &membership, listener, manager_start, &stop);
                Some(start.await?)
            }
            Role::Worker => None,
        };
        // A manager that has moved opens no session for some seconds, and the managers would replace this node's tasks meanwhile.
        let moved = running.as_ref().map(|running| &running.manager).filter(|manager| manager.has_moved());
        let managers = moved.map(Manager::other_managers).filter(|others| !others.is_empty()).unwrap_or(managers);
        let worker_config = dependencies.worker_config(&identity, &membership, managers)?;
        let worker =
            Worker::start(worker_config, dependencies.engine, Arc::new(WorkerConnector(Dialer::new(identity.clone()))));
        let tasks = TaskTracker::new();
        let announced = Announced::default();
        let services = NodeServices {
            images: Arc::clone(dependencies.registries.store()),
            worker: worker.clone(),
            engine: dependencies.engine_server,
            announced: announced.clone(),
        };
        let server = image_server::run(membership.addresses.data_path, services, identity.clone(), stop.clone());
        let abort = CancellationToken::new();
        tasks.spawn(abort.clone().run_until_cancelled_owned(Box::pin(server)));
        let member = Arc::new(Self {
            identity,
            membership: RwLock::new(membership),
            config: dependencies.config,
            worker,
            manager: RwLock::new(running),
            removed: dependencies.removed,
            announced,
            group_error: RwLock::new(group_error),
            role_change: Mutex::default(),
            stop,
            abort,
            tasks,
        });
        member.spawn_loops();
        Ok(member)
    }

    /// Starts the background loops of a member.
    fn spawn_loops(self: &Arc<Self>) {
        // Unlike the other loops, this one is not cancelled at an arbitrary point: a manager that it has just started
        // would have no owner.
        self.tasks.spawn(Arc::clone(self).role_loop());
        let loops: [futures::future::BoxFuture<'static, ()>; _] = [
            Box::pin(Arc::clone(self).admission_loop()),
            Box::pin(Arc::clone(self).membership_check_loop()),
            Box::pin(Arc::clone(self).certificate_loop()),
            Box::pin(Arc::clone(self).ca_rotation_loop()),
            Box::pin(Arc::clone(self).removed_nodes_loop()),
            Box::pin(Arc::clone(self).managers_loop()),
            Box::pin(Arc::clone(self).autolock_loop()),
            Box::pin(Arc::clone(self).announcement_loop()),
        ];
        for background in loops {
            let stop = self.stop.clone();
            self.tasks.spawn(async move {
                tokio::select! { () = background => {}, () = stop.cancelled() => {} }
            });
        }
    }

    /// Renews the certificate.
    async fn certificate_loop(self: Arc<Self>) {
        let managers = self.worker.managers();
        let authority = || self.manager().and_then(|manager| clock::own_authority(&manager, &self.identity));
        let own = self.membership().addresses.advertise.to_string();
        // This node's own manager comes last: if it has just been demoted, it finds no leader and the request times out.
        let managers = move || {
            let mut managers = managers.borrow().clone();
            managers.sort_by_key(|manager| *manager == own);
            managers
        };
        if let Some(reason) = identity::renew(self.identity.clone(), managers, authority, self.stop.clone()).await {
            self.removed.send_replace(Some(Removal { node_id: self.node_id(), reason }));
        }
    }

    /// Renews the certificate when the managers ask for that, because the root CA is rotated.
    async fn ca_rotation_loop(self: Arc<Self>) {
        let mut assigned = self.worker.assignments_changed();
        loop {
            let wanted = assigned.borrow_and_update().renew_certificate();
            if wanted > 0 {
                self.identity.renew_now();
            }
            let changed = assigned.wait_for(|assigned| assigned.renew_certificate() != wanted);
            let pause = if wanted > 0 { RENEWAL_RETRY } else { Duration::MAX };
            if let Ok(Err(_)) = tokio::time::timeout(pause, changed).await {
                return;
            }
        }
    }

    /// Closes the connections to and from nodes when they are removed.
    async fn removed_nodes_loop(self: Arc<Self>) {
        let mut removed = self.worker.removed_nodes();
        loop {
            let ids = removed.borrow_and_update().keys().cloned().collect();
            self.identity.set_removed_nodes(ids);
            if removed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Checks whether this node was removed when a manager does not list it. That manager's state may be old, so this requests a
    /// certificate: the answer to that is confirmed by a quorum.
    async fn membership_check_loop(self: Arc<Self>) {
        let mut known = self.worker.known();
        while known.wait_for(|known| !known).await.is_ok() {
            self.identity.renew_now();
            tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL).await;
        }
    }

    /// Promotes or demotes this node when the managers assign another role.
    async fn role_loop(self: Arc<Self>) {
        let mut assigned = self.worker.assignments_changed();
        let mut pauses = ROLE_BACKOFF.build();
        loop {
            assigned.borrow_and_update();
            if let Some(wanted) = self.worker.wanted_role()
                && wanted != self.role()
            {
                if let Err(error) = self.change_role(wanted).await {
                    let error = format!("{error:#}");
                    let pause = pauses.next().unwrap_or(ROLE_PAUSE_MAX);
                    tracing::warn!(role = ?wanted, error, retry_after = ?pause, "the role of this node could not be changed");
                    if self.stop.run_until_cancelled(self.pause_while_wanted(wanted, pause)).await.is_none() {
                        return;
                    }
                    continue;
                }
                tracing::info!(role = ?wanted, "this node has a new role");
            }
            pauses = ROLE_BACKOFF.build();
            if !matches!(self.stop.run_until_cancelled(assigned.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Waits for the pause, or until the managers assign another role.
    async fn pause_while_wanted(&self, wanted: Role, pause: Duration) {
        let mut assigned = self.worker.assignments_changed();
        let changed = async { while self.worker.wanted_role() == Some(wanted) && assigned.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(pause, changed).await;
    }

    /// Returns soon after the member is stopped, without a partly started manager.
    async fn change_role(&self, wanted: Role) -> Result<()> {
        let _guard = self.role_change.lock().await;
        if self.role() == wanted {
            return Ok(());
        }
        // If the certificate is already a worker's, an earlier attempt has left the Raft group.
        if wanted == Role::Worker
            && self.identity.current().subject.role == Role::Manager
            && let Some(manager) = self.manager()
        {
            // Leave the Raft group first: if the others refuse, because they would have no quorum, nothing has changed yet. The
            // worker's list of managers may be newer than the manager's.
            let known = self.worker.managers().borrow().clone();
            self.stop.run_until_cancelled(manager.leave(&known)).await.context(STOPPED)??;
        }
        let mut identity = self.identity.watch();
        if identity.borrow_and_update().subject.role != wanted {
            self.identity.renew_now();
            let renewed = identity.wait_for(|i| i.subject.role == wanted);
            let renewed = self.stop.run_until_cancelled(tokio::time::timeout(CERTIFICATE_TIMEOUT, renewed));
            match renewed.await.context(STOPPED)? {
                Ok(Ok(_)) => {}
                _ => anyhow::bail!("the managers issued no certificate for the new role within 30 s"),
            }
        }
        match wanted {
            Role::Manager => {
                let membership = self.with_unused_raft_id()?;
                let start =
                    start_manager(&self.config, &self.identity, &membership, None, ManagerStart::Promote, &self.stop);
                let running = start.await?;
                *self.manager.write() = Some(running);
            }
            Role::Worker => {
                let running = self.manager.write().take();
                if let Some(running) = running {
                    running.shutdown().await;
                    remove_dir(self.config.data_dir.join("raft"))?;
                }
            }
        }
        Ok(())
    }

    /// The swarm record with an unused Raft id if this node has no Raft log: under its old id, it may have voted already.
    fn with_unused_raft_id(&self) -> Result<SwarmRecord> {
        let has_log = self.config.data_dir.join("raft").exists();
        self.update_record(|membership| {
            if !has_log {
                membership.raft_id = swarm_record::new_raft_id();
            }
        })
    }

    /// Stores the addresses of the managers for the next start.
    async fn managers_loop(self: Arc<Self>) {
        let mut managers = self.worker.managers();
        loop {
            let known = managers.borrow_and_update().clone();
            if let Err(error) = self.update_record(|membership| membership.managers = known) {
                tracing::warn!(error = format!("{error:#}"), "the addresses of the managers can't be stored");
            }
            if managers.changed().await.is_err() {
                return;
            }
        }
    }

    /// Records on disk that `swarm init` is complete.
    pub(crate) fn record_init(&self) -> Result<()> {
        self.update_record(|membership| membership.founding = false).map(|_| ())
    }

    /// Records on disk that `--force-new-cluster` is complete.
    pub(crate) fn record_force(&self) -> Result<()> {
        self.update_record(|membership| membership.forcing = false).map(|_| ())
    }

    /// Records on disk where the machine had the addresses of this node.
    pub(crate) fn record_origins(&self, origins: addresses::Origins) -> Result<()> {
        self.update_record(|membership| membership.origins = origins).map(|_| ())
    }

    /// Changes the swarm record in memory and on disk.
    fn update_record(&self, change: impl FnOnce(&mut SwarmRecord)) -> Result<SwarmRecord> {
        let mut current = self.membership.write();
        let mut next = current.clone();
        change(&mut next);
        if next != *current {
            // Under the lock, so that the last change is also the last write.
            swarm_record::save(&self.config.data_dir, &next).context("swarm.json can't be written")?;
            current.clone_from(&next);
        }
        Ok(next)
    }

    pub(crate) fn identity(&self) -> Holder {
        self.identity.clone()
    }

    pub(crate) fn node_id(&self) -> String {
        self.identity.current().subject.node_id.to_string()
    }

    pub(crate) fn membership(&self) -> SwarmRecord {
        self.membership.read().clone()
    }

    pub(crate) fn worker(&self) -> &Worker {
        &self.worker
    }

    pub(crate) fn manager(&self) -> Option<Manager> {
        self.manager.read().as_ref().map(|r| r.manager.clone())
    }

    /// The current role: manager if a manager is running, whatever the certificate says.
    fn role(&self) -> Role {
        if self.manager().is_some() { Role::Manager } else { Role::Worker }
    }

    /// If the managers have accepted a demotion of this node, waits until it is complete.
    pub(crate) async fn wait_for_demotion(&self) {
        let Some(manager) = self.manager() else { return };
        let until = tokio::time::Instant::now() + DEMOTION_TIMEOUT;
        // The worker learns of an accepted demotion later than the caller. Without a quorum, no demotion is accepted.
        let _ = manager.raft().read_barrier(DEMOTION_TIMEOUT).await;
        let accepted = || {
            let node = manager.store().view().state.node(NodeId::new(&self.node_id()));
            node.is_some_and(|node| node.spec.as_ref().is_some_and(|spec| spec.role() == Role::Worker))
        };
        let wanted = || self.worker.wanted_role() == Some(Role::Worker) || accepted();
        while self.role() == Role::Manager && wanted() && tokio::time::Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Stops the loops, the worker and the manager. Containers, networks and the state on disk stay.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.worker.shutdown().await;
        self.stop_manager().await;
    }

    /// Like [`Member::shutdown`], for a machine that has lost its address: calls of other nodes can't complete, and the
    /// managers replace the tasks of a node that is silent for some seconds.
    pub(crate) async fn shutdown_without_grace(&self) {
        self.abort.cancel();
        if let Some(running) = &*self.manager.read() {
            running.abort.cancel();
        }
        self.shutdown().await;
    }

    async fn stop_manager(&self) {
        let running = self.manager.write().take();
        if let Some(running) = running {
            running.shutdown().await;
        }
    }
}

impl RunningManager {
    async fn shutdown(&self) {
        self.manager.shutdown().await;
        self.stop.cancel();
        self.server.close();
        self.server.wait().await;
    }
}

/// The addresses at which the worker looks for a manager. On a manager, its own address comes first.
fn known_managers(membership: &SwarmRecord, role: Role) -> Vec<String> {
    let own = (role == Role::Manager).then(|| membership.addresses.advertise.to_string());
    let mut seen = HashSet::new();
    own.into_iter().chain(membership.managers.iter().cloned()).filter(|m| seen.insert(m.clone())).collect()
}

/// Binds the port for other nodes.
pub(crate) async fn listen(address: SocketAddr) -> Result<TcpListener> {
    TcpListener::bind(address).await.with_context(|| {
        format!(
            "can't listen on {address}; if another manager or Docker's swarm uses this port, choose another one with \
             --listen-addr"
        )
    })
}

async fn start_manager(
    config: &Config,
    identity: &Holder,
    membership: &SwarmRecord,
    listener: Option<TcpListener>,
    manager_start: ManagerStart,
    stop: &CancellationToken,
) -> Result<RunningManager> {
    let listener = match listener {
        Some(listener) => listener,
        None => listen(membership.addresses.listen).await?,
    };
    let manager_config = skep_manager::Config {
        dir: config.data_dir.join("raft"),
        node_id: identity.current().subject.node_id.clone(),
        raft_id: membership.raft_id,
        has_log: matches!(manager_start, ManagerStart::Resume),
        address: membership.addresses.advertise.to_string(),
        former_raft_ids: membership.former_raft_ids.clone(),
        key: swarm_record::data_key(&config.data_dir, identity.seal())?,
    };
    let dialer = Arc::new(Dialer::new(identity.clone()));
    let manager = match &manager_start {
        ManagerStart::ForceNewCluster => Manager::force_new_cluster(manager_config, dialer).await?,
        ManagerStart::Restore(backup) => Manager::restore(manager_config, dialer, Backup::clone(backup)).await?,
        _ => Manager::start(manager_config, dialer).await?,
    };
    let clocks = manager.clocks().clone();
    identity.clock().set_source(move || clocks.certificate_time());
    let (stop_server, server) = (CancellationToken::new(), TaskTracker::new());
    let serving = Serving { listener, routes: manager.routes(), holder: identity.clone(), peer_check: None };
    let serve = identity::serve(serving, stop_server.clone());
    let abort = CancellationToken::new();
    let serve = abort.clone().run_until_cancelled_owned(Box::pin(serve));
    server.spawn(async move {
        if let Some(Err(error)) = serve.await {
            tracing::error!(error = %error, "the gRPC server of the manager failed");
        }
    });
    let running = RunningManager { manager, stop: stop_server, abort, server };
    let (joins, is_promoted) =
        (matches!(manager_start, ManagerStart::Join), matches!(manager_start, ManagerStart::Promote));
    let joined = stop.run_until_cancelled(join_group(&running.manager, membership, manager_start)).await;
    if joined.is_none() && is_promoted {
        // The other managers may have added it to the group already.
        let _ = tokio::time::timeout(WITHDRAW_TIMEOUT, running.manager.leave(&membership.managers)).await;
    }
    let Err(mut error) = joined.context(STOPPED).flatten() else {
        identity.set_detour(addresses::detour(&membership.addresses));
        return Ok(running);
    };
    if (joins || is_promoted) && !stop.is_cancelled() && !running.manager.cancel_join() {
        // `admission_loop` completes the join. Without this manager, the others might have no quorum.
        tracing::warn!(
            error = format!("{error:#}"),
            "this manager is in the Raft group already; it continues its join"
        );
        return Ok(running);
    }
    if joins {
        error = withdraw(&running.manager, &membership.managers, error).await;
    }
    running.shutdown().await;
    Err(error)
}

/// Undoes a failed join. Adds [`Withdrawn`] to the error if this succeeds.
async fn withdraw(manager: &Manager, managers: &[String], error: anyhow::Error) -> anyhow::Error {
    match tokio::time::timeout(WITHDRAW_TIMEOUT, manager.withdraw(managers)).await {
        Ok(Ok(())) => error.context(Withdrawn),
        Ok(Err(failure)) => {
            tracing::warn!(error = %failure, "the failed join could not be undone");
            error
        }
        Err(_) => error,
    }
}

async fn join_group(manager: &Manager, membership: &SwarmRecord, manager_start: ManagerStart) -> Result<()> {
    match manager_start {
        ManagerStart::Bootstrap(objects) => manager.bootstrap(objects).await?,
        ManagerStart::Join | ManagerStart::Promote => manager.join(&membership.managers).await?,
        // `admission_loop` joins the group if this manager is not in it.
        ManagerStart::Resume | ManagerStart::Rejoin | ManagerStart::ForceNewCluster | ManagerStart::Restore(_) => {}
    }
    Ok(())
}
