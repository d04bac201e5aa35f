//! One node: the image store, the engine, and the node's swarm, if it is in one.
//!
//! Decides when a node may create, join or leave a swarm, and runs one such change at a time. The backends of the
//! Engine API call it.

mod address_change;
mod backup;
mod create;
mod disk;
mod force;
mod former_tasks;
mod join;
mod membership_state;
mod restore_plan;
mod unlock;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use skep_backup::{Backups, FailedSchedule};
use skep_common::Subnet;
use skep_engine::Engine;
use skep_image::Store;
use skep_manager::Manager;
use skep_proto::id::{NetworkId, OwnedNodeId};
use skep_proto::time::unix_ns;
use skep_proto::v1::NetworkAssignment;
use skep_registry::Registries;
use skep_runtime::Runtime;
use skep_worker::netdrv;
use tokio::sync::{Mutex, watch};
use tokio_util::task::TaskTracker;

use self::membership_state::MembershipState;
use crate::addresses::{self, Addresses};
use crate::config::Config;
use crate::data_dir::ENGINE_ID;
use crate::data_dir::seal::{self, Seal};
use crate::data_dir::swarm_record::{self, SwarmRecord};
use crate::host::dns as host_dns;
use crate::host::info::{self as host_info, HostInfo};
use crate::host::subordinate_ids;
use crate::identity::{Clock, Holder, Identity};
use crate::member::{Dependencies, ManagerStart, Member, Removal};
use crate::servers::engine::EngineServer;
use skep_api::ApiError;
use skep_api::backends::{GatewayFacts, SwarmFacts, SwarmState};

pub(crate) struct Node {
    config: Arc<Config>,
    host_info: Arc<HostInfo>,
    images: Arc<Store>,
    registries: Arc<Registries>,
    engine: Engine,
    engine_server: EngineServer,
    traffic: skep_router::TrafficTotals,
    engine_id: String,
    started_ns: i64,
    membership_state: RwLock<MembershipState>,
    /// Set when the swarm has removed this node.
    removed: watch::Sender<Option<Removal>>,
    /// Changes when this node may have become a manager.
    started: watch::Sender<()>,
    backups: Backups,
    failed_backups: watch::Sender<Vec<FailedSchedule>>,
    changes: MembershipChanges,
    former_tasks: former_tasks::FormerTasks,
}

/// Requests to create, join, leave or unlock a swarm.
#[derive(Default)]
struct MembershipChanges {
    /// Held during a change: there is one at a time.
    exclusive: Mutex<()>,
    /// The tasks of the changes. They continue if the client disconnects.
    running: TaskTracker,
}

/// The settings of the container runtime.
pub(crate) fn runtime_config(config: &Config) -> Result<skep_runtime::Config> {
    Ok(skep_runtime::Config {
        run_dir: config.run_dir.join("c"),
        state_dir: config.data_dir.join("containers"),
        shim_exe: std::env::current_exe().context("failed to find the path of the skep binary")?,
        cgroup_parent: config.containers.cgroup_parent.clone(),
        reserve: config.containers.reserve,
        device_descriptions: skep_runtime::DEVICE_DESCRIPTIONS.map(PathBuf::from).to_vec(),
        users: subordinate_ids::read(&config.containers.userns_remap)?,
        selinux: config.containers.selinux,
        answer_timeout: skep_runtime::ANSWER_TIMEOUT,
    })
}

/// The settings of the network driver.
pub(crate) fn network_config(config: &Config) -> Result<netdrv::Config> {
    Ok(netdrv::Config {
        encryption: disk::encryption(config)?,
        balancing: config.balancing,
        manage_firewall: config.manage_firewall,
        resolver: netdrv::ResolverHost::Process,
        ..netdrv::Config::new(config.run_dir.join("net"))
    })
}

impl Node {
    /// Opens the stores in the data directory. [`Node::resume`] connects to the swarm.
    pub(crate) fn open(
        config: Config,
        observer: Arc<dyn skep_engine::Observer>,
        engine_server: EngineServer,
    ) -> Result<Arc<Self>> {
        std::fs::create_dir_all(&config.run_dir)
            .with_context(|| format!("failed to create {}", config.run_dir.display()))?;
        let images = Store::open(&config.data_dir.join("images")).context("failed to open the image store")?;
        let runtime = Runtime::new(runtime_config(&config)?).context("failed to start the container runtime")?;
        let engine_id = disk::engine_id(&config.data_dir)?;
        let (mut host_info, images) = (host_info::read(runtime.allocatable_memory()), Arc::new(images));
        let net = network_config(&config)?;
        host_info.tunnel_key = net.encryption.as_ref().map(|own| own.key);
        let registries = Arc::new(Registries::new(Arc::clone(&images), config.registries.clone()));
        let engine = skep_engine::Config {
            data_dir: config.data_dir.join("engine"),
            run_dir: config.run_dir.clone(),
            net,
            in_swarm: swarm_record::load(&config.data_dir).is_ok_and(|found| found.is_some()),
            reserved: vec![config.gateway_subnet.parse().context("gateway-subnet")?],
            dns: host_dns::read(&config.dns).unwrap_or_default(),
            networks: config.networks.clone(),
        };
        let engine = Engine::open(engine, Arc::clone(&images), Arc::new(runtime), observer)?;
        let histories = config.data_dir.join("engine/volume-backups");
        let backups = Backups::open(engine.clone(), &histories, &host_info.hostname)
            .with_context(|| format!("{} can't be read", histories.display()))?;
        Ok(Arc::new(Self {
            config: Arc::new(config),
            host_info: Arc::new(host_info),
            images,
            registries,
            engine,
            engine_server,
            traffic: skep_router::TrafficTotals::default(),
            engine_id,
            started_ns: unix_ns(SystemTime::now()),
            membership_state: RwLock::default(),
            removed: watch::Sender::new(None),
            started: watch::Sender::default(),
            backups,
            failed_backups: watch::Sender::default(),
            changes: MembershipChanges::default(),
            former_tasks: former_tasks::FormerTasks::default(),
        }))
    }

    pub(crate) fn backups(&self) -> &Backups {
        &self.backups
    }

    /// Takes the scheduled backups that fail. They are reported while this node is in a swarm.
    pub(crate) fn failed_backups(&self) -> watch::Sender<Vec<FailedSchedule>> {
        self.failed_backups.clone()
    }

    /// The id of this installation, and the host name.
    pub(crate) fn names(&self) -> (&str, &str) {
        (&self.engine_id, &self.host_info.hostname)
    }

    /// Starts the member again if this node is in a swarm. If that fails, `info` shows the error, and the node can
    /// still leave.
    pub(crate) async fn resume(&self) {
        let _guard = self.changes.exclusive.lock().await;
        self.resume_with(seal::take_over(&self.config.run_dir).filter(|_| seal::is_locked(&self.config.data_dir)))
            .await;
    }

    async fn resume_with(&self, key: Option<seal::Key>) {
        if let Err(error) = self.try_resume(key).await {
            self.report_failed_start(&error);
        }
        if self.member().is_none() {
            self.restore_network();
        }
    }

    fn report_failed_start(&self, error: &anyhow::Error) {
        let message = format!(
            "{}; fix this and restart the daemon, or use \"docker swarm leave --force\" and join again",
            skep_common::error_chain(error.as_ref())
        );
        tracing::error!(error = message, "failed to start this node as a member of its swarm");
        self.set_membership_state(MembershipState::Failed(message));
    }

    /// Keeps the swarm's networks as the last daemon had them, so that containers can start while the member can't.
    fn restore_network(&self) -> Option<()> {
        let address = swarm_record::load(&self.config.data_dir).ok()??.addresses.data_path;
        let facts = skep_worker::network_config::LocalNode {
            node_id: Identity::stored_node_id(&self.identity_dir())?,
            underlay: skep_net_plan::Underlay { address, port: crate::addresses::VXLAN_PORT, mtu: 0 },
            gateway: self.config.gateway_subnet.parse().ok()?,
        };
        skep_worker::restore_network(&self.config.run_dir, facts, &self.engine);
        Some(())
    }

    async fn try_resume(&self, key: Option<seal::Key>) -> Result<()> {
        let Some(membership) = swarm_record::load(&self.config.data_dir).context("swarm.json is damaged")? else {
            self.remove_leftovers().await;
            return Ok(());
        };
        if membership.founding {
            tracing::warn!("the daemon stopped during \"swarm init\"; undoing the init, so run it again");
            return self.forget().context("failed to clean up after an interrupted \"swarm init\"");
        }
        if key.is_none() && seal::is_locked(&self.config.data_dir) {
            self.set_membership_state(MembershipState::Locked);
            tracing::warn!("this manager is locked; unlock it with \"docker swarm unlock\"");
            return Ok(());
        }
        self.set_membership_state(MembershipState::Outside);
        let key = key.or_else(|| seal::open_key(&self.config.data_dir));
        let seal = Seal::new(key);
        let identity = Identity::load_sealed(&self.identity_dir(), &Clock::default(), &seal)?;
        let identity = self.holder(identity.context("this node's certificate is missing")?);
        identity.seal().set(key);
        if membership.forcing {
            return self.start_new_cluster(identity, membership, None).await;
        }
        self.start_member(identity, membership, None, ManagerStart::Resume).await
    }

    fn holder(&self, identity: Identity) -> Holder {
        let clock = identity.clock().clone();
        let holder = Holder::new(self.identity_dir(), identity, clock);
        holder.set_tunnel(self.engine.network().driver().tunnel_sockets());
        holder
    }

    async fn start_member(
        &self,
        identity: Holder,
        membership: SwarmRecord,
        listener: Option<tokio::net::TcpListener>,
        manager_start: ManagerStart,
    ) -> Result<()> {
        self.former_tasks.release().await;
        let membership = self.store_current_addresses(membership);
        let dependencies = Dependencies {
            config: Arc::clone(&self.config),
            host_info: Arc::clone(&self.host_info),
            engine: self.engine.clone(),
            registries: Arc::clone(&self.registries),
            engine_server: self.engine_server.clone(),
            traffic: self.traffic.clone(),
            removed: self.removed.clone(),
            manager_started: self.started.clone(),
            backups: self.backups.clone(),
            failed_backups: self.failed_backups.subscribe(),
            disk_probe: self.config.data_dir.join(ENGINE_ID),
        };
        let member = Member::start(dependencies, identity, membership, listener, manager_start).await?;
        self.set_membership_state(MembershipState::Member(member));
        Ok(())
    }

    /// Runs a change of membership in its own task, so that it continues if the client disconnects.
    pub(crate) async fn run_to_completion<T: Send + 'static>(
        &self,
        change: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        match self.changes.running.spawn(change).await {
            Ok(result) => result,
            Err(error) => Err(ApiError::internal(format!("the request failed: {error}"))),
        }
    }

    // ---- swarm --------------------------------------------------------------------------------------------------

    fn new_membership(&self, addresses: Addresses, raft_id: u64, managers: Vec<String>) -> SwarmRecord {
        SwarmRecord {
            addresses,
            origins: addresses::Origins::default(),
            raft_id,
            former_raft_ids: Vec::new(),
            founding: false,
            forcing: false,
            managers,
            tunnel_address: None,
        }
    }

    /// Starts this node as a new member of a swarm. Removes all state of that swarm if this fails.
    async fn start_new_member(
        &self,
        identity: Identity,
        membership: SwarmRecord,
        listener: Option<tokio::net::TcpListener>,
        manager_start: ManagerStart,
    ) -> Result<()> {
        skep_worker::forget(&self.config.run_dir, &self.config.data_dir);
        identity.save(&self.identity_dir())?;
        swarm_record::save(&self.config.data_dir, &membership)?;
        // Boxed with a type: otherwise the compiler exceeds its recursion limit.
        let start: BoxFuture<'_, _> =
            Box::pin(self.start_member(self.holder(identity), membership, listener, manager_start));
        let started = start.await;
        if started.is_err() {
            let _ = self.forget();
        }
        started
    }

    pub(crate) async fn leave(&self, force: bool) -> Result<Option<String>, ApiError> {
        if self.cancel_join() {
            return Ok(None);
        }
        let _guard = self.changes.exclusive.lock().await;
        let member = self.member();
        let is_stopped = matches!(*self.membership_state.read(), MembershipState::Locked | MembershipState::Failed(_));
        let Some(member) = member else {
            // A node without a Raft log has no state that could be lost.
            if is_stopped && (force || !self.config.data_dir.join("raft").exists()) {
                return self.forget_failed_swarm().map(|()| None);
            }
            if self.is_locked() {
                return Err(ApiError::unavailable(
                    "This manager is locked. Use \"docker swarm unlock\" first, or \"docker swarm leave --force\" to delete its \
                     copy of the swarm's state.",
                ));
            }
            if is_stopped {
                return Err(ApiError::unavailable(
                    "This node was a manager and can't take part in its swarm any more. Leaving deletes its copy of the \
                     swarm's state: use \"docker swarm leave --force\" to do so.",
                ));
            }
            return Err(ApiError::unavailable("This node is not part of a swarm"));
        };
        if !force {
            member.wait_for_demotion().await;
        }
        if let Some(manager) = member.manager()
            && !force
        {
            return Err(ApiError::unavailable(leave_warning(manager.other_managers().len())));
        }
        let left = member.leave().await;
        self.set_membership_state(MembershipState::Outside);
        self.former_tasks.finish(member).await;
        if let Err(error) = &left {
            let message = format!("leaving the swarm was not completed: {}", skep_common::error_chain(error.as_ref()));
            self.set_membership_state(MembershipState::Failed(message));
        }
        left.map_err(internal)
    }

    /// Stops the member when the swarm has removed this node. Runs as long as the daemon.
    pub(crate) async fn handle_removals(self: Arc<Self>) {
        let mut removed = self.removed.subscribe();
        while removed.changed().await.is_ok() {
            let removal = removed.borrow_and_update().clone();
            if let Some(removal) = removal {
                self.handle_removal(removal).await;
            }
        }
    }

    async fn handle_removal(&self, removal: Removal) {
        let _guard = self.changes.exclusive.lock().await;
        let Some(member) = self.member().filter(|member| member.node_id() == removal.node_id) else { return };
        let message = removal.to_string();
        tracing::error!(node.id = %removal.node_id, error = message, "this node was removed from the swarm; stopping its tasks");
        // Before the tasks have stopped, so that `info` shows the error at once.
        self.set_membership_state(MembershipState::Failed(message));
        member.stop_after_removal().await;
        self.former_tasks.finish(member).await;
    }

    fn forget_failed_swarm(&self) -> Result<(), ApiError> {
        self.forget().map_err(internal)?;
        self.set_membership_state(MembershipState::Outside);
        Ok(())
    }

    /// Removes all state of the swarm from the disk. `swarm.json` is removed last: if the daemon stops before that, the
    /// next start repeats the removal.
    fn forget(&self) -> std::io::Result<()> {
        for dir in ["raft", "identity"] {
            let _ = std::fs::remove_dir_all(self.config.data_dir.join(dir));
        }
        swarm_record::forget_keys(&self.config.data_dir);
        skep_worker::forget(&self.config.run_dir, &self.config.data_dir);
        self.engine.network().forget_swarm();
        swarm_record::forget(&self.config.data_dir)
    }

    fn require_no_swarm(&self) -> Result<(), ApiError> {
        if !matches!(*self.membership_state.read(), MembershipState::Outside) {
            return Err(ApiError::unavailable(
                "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another \
                 one.",
            ));
        }
        Ok(())
    }

    /// `to_manager`: see [`addresses::choose`].
    fn addresses(
        &self,
        given: &skep_api::backends::Addresses,
        to_manager: Option<std::net::IpAddr>,
    ) -> Result<Addresses, ApiError> {
        let or = |given: &str, default: &str| if given.is_empty() { default.to_owned() } else { given.to_owned() };
        let interfaces = addresses::interfaces().map_err(internal)?;
        addresses::choose(
            &or(&given.listen, &self.config.swarm.listen),
            &or(&given.advertise, &self.config.swarm.advertise),
            &or(&given.data_path, &self.config.swarm.data_path),
            to_manager,
            &interfaces,
        )
        .map_err(ApiError::bad_request)
    }

    fn identity_dir(&self) -> PathBuf {
        self.config.data_dir.join("identity")
    }

    // ---- state for the backends -------------------------------------------------------------------------------

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn host_info(&self) -> &HostInfo {
        &self.host_info
    }

    pub(crate) fn images(&self) -> &Arc<Store> {
        &self.images
    }

    pub(crate) fn registries(&self) -> &Arc<Registries> {
        &self.registries
    }

    pub(crate) fn runtime(&self) -> &Arc<Runtime> {
        self.engine.runtime()
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    /// A new meter for this node.
    pub(crate) fn meter(&self) -> skep_metrics::Meter {
        skep_metrics::Meter::new(self.engine.clone(), &self.config.data_dir, self.traffic.clone())
    }

    pub(crate) fn engine_id(&self) -> &str {
        &self.engine_id
    }

    pub(crate) fn started_ns(&self) -> i64 {
        self.started_ns
    }

    pub(crate) fn member(&self) -> Option<Arc<Member>> {
        self.membership_state.read().member()
    }

    fn set_membership_state(&self, membership_state: MembershipState) {
        // The former member is dropped after the lock is released.
        let _former = std::mem::replace(&mut *self.membership_state.write(), membership_state);
        self.started.send_replace(());
    }

    /// Returns when this node is a manager.
    pub(crate) async fn until_manager(&self) {
        let mut started = self.started.subscribe();
        while self.manager().is_none() && started.changed().await.is_ok() {}
    }

    /// The manager on this node, if this node is a manager.
    pub(crate) fn manager(&self) -> Option<Arc<Manager>> {
        self.member().and_then(|member| member.manager())
    }

    /// The assignment of a network. If this node has none, an assignment with the id as the name.
    pub(crate) fn swarm_network(&self, id: &NetworkId) -> NetworkAssignment {
        let unknown = || NetworkAssignment { id: id.to_string(), name: id.to_string(), ..NetworkAssignment::default() };
        self.member().and_then(|member| member.worker().assignments().network(id).cloned()).unwrap_or_else(unknown)
    }

    /// The gateway bridge; `None` if this node is not in a swarm.
    pub(crate) fn gateway(&self) -> Option<GatewayFacts> {
        self.member()?;
        let subnet = self.config.gateway_subnet.clone();
        let bridge = netdrv::Config::new(self.config.run_dir.join("net")).gateway_bridge;
        let parsed: skep_net_plan::Ipv4Net = subnet.parse().ok()?;
        let gateway = parsed.trunc().host();
        Some(GatewayFacts { name: bridge, subnet, gateway: gateway.to_string() })
    }

    /// The state of the swarm for `info`.
    pub(crate) fn swarm_facts(&self) -> SwarmFacts {
        let member = match &*self.membership_state.read() {
            MembershipState::Outside => return disk::pending_swarm(&self.config.data_dir),
            MembershipState::Joining(join) => return join.facts.clone(),
            MembershipState::Locked => return SwarmFacts { state: SwarmState::Locked, ..SwarmFacts::default() },
            MembershipState::Failed(error) => {
                return SwarmFacts { state: SwarmState::Error, error: error.clone(), ..SwarmFacts::default() };
            }
            MembershipState::Member(member) => Arc::clone(member),
        };
        let membership = member.membership();
        let manager = member.manager();
        let managers = match &manager {
            Some(manager) => {
                let view = manager.store().view();
                let listed = view
                    .state
                    .managers()
                    .filter_map(|node| Some((node.id().to_owned(), node.manager.as_ref()?.address.clone())));
                listed.collect()
            }
            None => membership.managers.iter().map(|address| (OwnedNodeId::default(), address.clone())).collect(),
        };
        // The member continues: its containers run, and it connects again if only the clock was wrong.
        let refusal = member.certificate_error().or_else(|| member.worker().refusal());
        let group_error = Some(member.group_error()).filter(|error| !error.is_empty());
        SwarmFacts {
            state: if refusal.is_some() && manager.is_none() { SwarmState::Error } else { SwarmState::Active },
            node_id: member.node_id(),
            node_address: membership.addresses.advertise.ip().to_string(),
            manager: manager.is_some(),
            error: refusal.or(group_error).or_else(|| member.clock_error()).unwrap_or_default(),
            managers,
            certificate_expiry: Some(member.identity().current().not_after.into()),
        }
    }

    /// Stops the member and the engine. Containers and networks stay.
    pub(crate) async fn shutdown(&self) {
        self.pause_join();
        let _guard = self.changes.exclusive.lock().await;
        self.former_tasks.release().await;
        if let Some(member) = self.member() {
            self.set_membership_state(MembershipState::Outside);
            member.shutdown().await;
        }
        self.engine.shutdown().await;
    }
}

fn leave_warning(others: usize) -> String {
    let start = "You are attempting to leave the swarm on a node that is participating as a manager. ";
    let rest = match others {
        0 => "Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message."
            .to_owned(),
        others => {
            let remain = match (others, others.div_euclid(2) + 1) {
                (1, _) => "One manager remains, and the swarm accepts changes only while it is up".to_owned(),
                (others, needed) => {
                    format!(
                        "{others} managers remain, and the swarm accepts changes only while {needed} of them are up"
                    )
                }
            };
            format!(
                "{remain}. Demote this node first, on another manager: \"docker node demote\"; or use `--force` to ignore this \
                 message."
            )
        }
    };
    format!("{start}{rest}")
}

fn internal(error: impl Into<anyhow::Error>) -> ApiError {
    ApiError::internal(skep_common::error_chain(error.into().as_ref()))
}
