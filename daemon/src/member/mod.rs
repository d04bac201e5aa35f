//! A member: a node that is in a swarm. It has an identity, a worker, and, if its role is manager, a manager.
//!
//! Starts and stops these parts, and keeps the swarm record.

mod admission;
mod announcement;
mod autolock;
mod backups;
mod certificate;
mod clock;
mod connector;
mod leave;
mod manager;
mod nat;
pub(crate) mod port_warnings;
mod role;

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use parking_lot::RwLock;
use skep_backup::{Backups, FailedSchedule};
use skep_engine::Engine;
use skep_manager::Manager;
use skep_net_plan::Underlay;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{NodeDescription, Role};
use skep_registry::Registries;
use skep_worker::Worker;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::addresses;
use crate::addresses::VXLAN_PORT;
use crate::config::Config;
use crate::data_dir::swarm_record::{self, SwarmRecord};
use crate::host::info::HostInfo;
use crate::identity::{Dialer, Holder};
use crate::servers::announcement::Announced;
use crate::servers::engine::EngineServer;
use crate::servers::image::{self as image_server, NodeServices};
use connector::WorkerConnector;
pub(crate) use manager::{ManagerStart, Withdrawn, in_process, listen};
use manager::{RunningManager, start_manager};

/// The parts of the daemon that a member uses.
pub(crate) struct Dependencies {
    pub(crate) config: Arc<Config>,
    pub(crate) host_info: Arc<HostInfo>,
    pub(crate) engine: Engine,
    pub(crate) registries: Arc<Registries>,
    pub(crate) engine_server: EngineServer,
    pub(crate) traffic: skep_router::TrafficTotals,
    /// Set when the swarm has removed this node.
    pub(crate) removed: watch::Sender<Option<Removal>>,
    /// Changed when the running member has started a manager.
    pub(crate) manager_started: watch::Sender<()>,
    pub(crate) backups: Backups,
    pub(crate) failed_backups: watch::Receiver<Vec<FailedSchedule>>,
    /// See [`skep_worker::Config::disk_probe`].
    pub(crate) disk_probe: PathBuf,
}

impl Dependencies {
    fn worker_config(
        &self,
        identity: &Holder,
        membership: &SwarmRecord,
        managers: Vec<String>,
    ) -> Result<skep_worker::Config> {
        let (config, address, identity) = (&self.config, membership.addresses.data_path, identity.current());
        let tunnel_key = self.host_info.tunnel_key.map(|key| key.for_node(identity.subject.node_id.as_str()).public());
        let tunnel_key = tunnel_key.map(Vec::from).unwrap_or_default().into();
        Ok(skep_worker::Config {
            node_id: identity.subject.node_id.clone(),
            run_dir: config.run_dir.clone(),
            data_dir: config.data_dir.clone(),
            keep_secrets: config.keep_secrets,
            floating_hook: config.floating_ip_hook.clone(),
            disk_probe: self.disk_probe.clone(),
            underlay: Underlay { address, port: VXLAN_PORT, mtu: 0 },
            gateway: config.gateway_subnet.parse().context("gateway-subnet")?,
            description: NodeDescription { tunnel_key, ..self.host_info.description(config, address) },
            managers,
            registries: Arc::clone(&self.registries),
            snapshots: Arc::new(backups::Snapshots(self.backups.clone())),
            allowed: config.allow_services.clone(),
            router: skep_router::Places { traffic: self.traffic.clone(), ..config.router_places() },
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
    pub(crate) node_id: OwnedNodeId,
    /// The message of a manager.
    pub(crate) reason: String,
}

/// A running member of a swarm.
pub(crate) struct Member {
    identity: Holder,
    membership: RwLock<SwarmRecord>,
    config: Arc<Config>,
    worker: Worker,
    manager: RwLock<Option<RunningManager>>,
    manager_started: watch::Sender<()>,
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

impl Member {
    /// Starts the worker, and the manager if the certificate has that role.
    pub(crate) async fn start(
        dependencies: Dependencies,
        identity: Holder,
        mut membership: SwarmRecord,
        mut listener: Option<TcpListener>,
        manager_start: ManagerStart,
    ) -> Result<Arc<Self>> {
        let subject = identity.current().subject.clone();
        let managers = known_managers(&membership, subject.role);
        let mut group_error = None;
        if subject.role == Role::Manager && !matches!(manager_start, ManagerStart::Join) {
            identity.set_detour(membership.detour());
        }
        let stop = CancellationToken::new();
        // The leader can call a manager behind NAT only through the tunnel, which the worker sets up.
        let joins_later = subject.role == Role::Manager
            && matches!(manager_start, ManagerStart::Join)
            && nat::is_translated(&identity, &membership).await;
        let managers = if joins_later { membership.managers.clone() } else { managers };
        let later_listener = listener.take_if(|_| joins_later);
        let running = match subject.role {
            Role::Manager if joins_later => None,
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
        // A manager that has moved opens no session for some seconds, and the managers would replace this node's tasks
        // meanwhile.
        let moved = running.as_ref().map(|running| &*running.manager).filter(|manager| manager.has_moved());
        let managers = moved.map(Manager::other_managers).filter(|others| !others.is_empty()).unwrap_or(managers);
        let worker_config = dependencies.worker_config(&identity, &membership, managers)?;
        let worker =
            Worker::start(worker_config, dependencies.engine, Arc::new(WorkerConnector(Dialer::new(identity.clone()))));
        let tasks = TaskTracker::new();
        let backups = backups::report_failures(worker.clone(), dependencies.failed_backups);
        tasks.spawn(stop.clone().run_until_cancelled_owned(backups));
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
            manager_started: dependencies.manager_started,
            removed: dependencies.removed,
            announced,
            group_error: RwLock::new(group_error),
            role_change: Mutex::default(),
            stop,
            abort,
            tasks,
        });
        if joins_later {
            Box::pin(member.join_as_manager(later_listener)).await?;
        }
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
            self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(background));
        }
    }

    /// Stores the addresses of the managers for the next start.
    async fn managers_loop(self: Arc<Self>) {
        let mut managers = self.worker.managers();
        loop {
            let known = managers.borrow_and_update().clone();
            if let Err(error) = self.update_record(|membership| membership.managers = known) {
                tracing::warn!(error = format!("{error:#}"), "failed to store the managers' addresses");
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
            swarm_record::save(&self.config.data_dir, &next).context("failed to write swarm.json")?;
            current.clone_from(&next);
        }
        Ok(next)
    }

    pub(crate) fn identity(&self) -> Holder {
        self.identity.clone()
    }

    pub(crate) fn node_id(&self) -> OwnedNodeId {
        self.identity.current().subject.node_id.clone()
    }

    pub(crate) fn membership(&self) -> SwarmRecord {
        self.membership.read().clone()
    }

    pub(crate) fn worker(&self) -> &Worker {
        &self.worker
    }

    pub(crate) fn manager(&self) -> Option<Arc<Manager>> {
        self.manager.read().as_ref().map(|running| Arc::clone(&running.manager))
    }

    fn set_manager(&self, running: RunningManager) {
        *self.manager.write() = Some(running);
        self.manager_started.send_replace(());
    }

    /// The current role: manager if a manager is running, whatever the certificate says.
    fn role(&self) -> Role {
        if self.manager().is_some() { Role::Manager } else { Role::Worker }
    }

    /// Stops the loops, the worker and the manager. Containers, networks and the state on disk stay.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.worker.shutdown().await;
        self.stop_manager().await;
        self.worker.stop_floating().await;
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

/// The addresses at which the worker looks for a manager. On a manager, its own address comes first. One behind NAT is
/// left out: it gets no state before the worker has set up the tunnel.
fn known_managers(membership: &SwarmRecord, role: Role) -> Vec<String> {
    let is_reachable = role == Role::Manager && membership.tunnel_address.is_none();
    let own = is_reachable.then(|| membership.manager_address().to_string());
    let mut seen = HashSet::new();
    own.into_iter().chain(membership.managers.iter().cloned()).filter(|manager| seen.insert(manager.clone())).collect()
}
