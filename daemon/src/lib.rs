//! One node: settings, identity, role, and the Engine HTTP API.
//!
//! The only crate that depends on both the manager and the worker. It starts and stops them, and connects them to the
//! Engine API. The command line calls [`run`].
#![forbid(unsafe_code)]

mod addresses;
mod autoscaling;
mod backends;
mod backup;
mod binary;
pub mod config;
mod data_dir;
mod disk_cleaner;
pub mod doctor;
mod followed_tags;
pub mod halt;
mod host;
pub mod identity;
mod import;
mod listeners;
mod log_cleaner;
mod logging;
mod member;
mod new_cluster;
mod node;
mod node_ports;
mod pem;
mod servers;
mod tls_provider;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use binary::{RESTART_STATUS, version};
pub use config::{Config, LogFormat, Options};
pub use import::review as review_import;
pub use skep_doctor::{Finding, Severity};

use backends::{ClusterBackend, InfoBackend, LogsBackend};
use binary::BinaryFile;
use host::docker_paths::DockerPaths;
use node::Node;
use skep_api::{Api, ClientOrigin, EventHub, Gate, Images, MetricsState, Swarm, UsageHistory, routes};

/// Version of this binary.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// How long to wait for the lock on the data directory. The kernel releases the lock of a killed daemon only after it
/// has freed the daemon's memory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long API requests wait for the swarm's state when the daemon starts. After that, requests about the swarm fail
/// until it is loaded, and the others are answered.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// An orderly stop that takes longer is forced.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(18);

/// How the daemon has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// A signal has stopped it.
    Stopped,
    /// Its binary was replaced, and the service manager has to start the new one.
    Replaced,
}

/// Runs the daemon until SIGTERM or SIGINT. A second signal forces the stop. SIGHUP reloads the settings file and
/// applies the log level. When the binary was replaced, this process continues with the new one, except under a
/// service manager.
pub fn run(options: Options) -> Result<Ended> {
    skep_runtime::Allocator::adapt();
    let config = config::load(&options)?;
    let level = logging::init(config.log.format, &config.log.level)?;
    let lock = data_dir::lock::take(&config.data_dir, LOCK_TIMEOUT)?;
    data_dir::disk_version::check(&config.data_dir, skep_proto::formats::DISK)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("the Tokio runtime can't be started")?;
    let result = runtime.block_on(serve(config, options, level));
    // `serve` has waited for an orderly stop already.
    runtime.shutdown_timeout(Duration::from_secs(1));
    drop(lock);
    match result? {
        None => Ok(Ended::Stopped),
        // systemd passes the sockets that it has kept to a new process only.
        Some(_) if is_service() => Ok(Ended::Replaced),
        Some(binary) => Err(binary::start_again(&binary)),
    }
}

/// Whether a service manager has started this process.
fn is_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Returns the path of the binary with which the daemon has to start again, if its binary was replaced.
async fn serve(config: Config, options: Options, level: logging::Level) -> Result<Option<PathBuf>> {
    let (mut term, mut int) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut hup = signal(SignalKind::hangup())?;
    let sockets = config.api.sockets.clone();
    let (stop, servers) = (CancellationToken::new(), TaskTracker::new());
    let checked = config.clone();
    servers.spawn_blocking(move || doctor::log(&checked));
    let (running, events) = (config.clone(), EventHub::new());
    let (engine_server, managers) = servers::engine::queue();
    let node = Node::open(config, Arc::new(backends::EventsBackend(Arc::clone(&events))), engine_server)?;
    let reload = Reload { options, running, level, node: Arc::clone(&node), events: Arc::clone(&events) };
    // Recover before the API is served: otherwise, running containers would be listed as created.
    node.engine().containers().recover().await;
    let backups = node.backups().clone();
    let binary = Arc::new(BinaryFile::new(Arc::clone(&node)).context("failed to find the path of the skep binary")?);
    let engine = node.engine();
    let (info, cluster) = (Arc::new(InfoBackend(Arc::clone(&node))), Arc::new(ClusterBackend(Arc::clone(&node))));
    let swarm = Swarm::new(Arc::clone(&info) as _, Arc::clone(&cluster) as _, stop.clone());
    let images =
        Images::new(engine.clone(), Arc::clone(node.registries()), Arc::clone(&cluster) as _, Arc::clone(&events));
    let usage = UsageHistory::default();
    let gate = Gate::new(&swarm, Arc::clone(&cluster) as _);
    let metrics =
        MetricsState { meter: node.meter(), node: Arc::clone(&info) as _, manager: Arc::clone(&cluster) as _ };
    let engine_routes = routes::engine(&swarm, &images, &backups, usage.clone());
    let coordinator = Arc::new(backup::coordinator::Coordinator {
        node: Arc::clone(&node),
        api: Api::new(engine_routes.clone(), stop.clone()).forwarding(engine.clone(), Arc::clone(&cluster) as _, false),
    });
    let routes = routes::node(info)
        .merge(routes::metrics(metrics.clone()))
        .merge(routes::access(&swarm, &gate))
        .merge(routes::events(Arc::clone(&events), stop.clone()))
        .merge(routes::binary(Arc::clone(&binary) as _))
        .merge(routes::swarm(&swarm, Arc::new(LogsBackend(Arc::clone(&node))), Arc::new(images.clone())))
        .merge(routes::recovery(&swarm, Arc::clone(&coordinator) as _))
        .merge(engine_routes);
    let local_api = Api::new(routes, stop.clone());
    let api =
        local_api.forwarding(engine.clone(), cluster, node.config().api.list_all_containers).guarded(gate.clone());
    // Clients can connect at once. Their requests wait until this is cancelled.
    let loaded = stop.child_token();
    let mut kept = listeners::api_socket::KeptSockets::take();
    for path in &sockets {
        servers.spawn(when_loaded(
            loaded.clone(),
            skep_api::serve(api.clone(), kept.listen(path)?, |stream, _| {
                ClientOrigin::User(listeners::caller::local_user(stream.writer().as_ref()))
            }),
        ));
    }
    let docker_paths = node.config().docker_paths.as_deref();
    let socket = sockets.first().map(PathBuf::as_path);
    let docker_paths = DockerPaths::create(docker_paths, socket, engine.volumes().directory());
    // The socket files are new, unless systemd has kept the sockets.
    engine.containers().renew_socket_mounts(&sockets).await;
    for address in &node.config().api.tcp {
        let listener =
            listeners::tls_listener::TlsListener::bind(*address, &node.config().api.tls, Arc::downgrade(&node)).await?;
        servers
            .spawn(when_loaded(loaded.clone(), skep_api::serve(api.clone(), listener, listeners::caller::tls_client)));
    }
    if let Some(address) = node.config().api.metrics {
        let listener = tokio::net::TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("can't listen on metrics-addr {address}"))?;
        let server = when_loaded(loaded.clone(), skep_api::serve_metrics(metrics.clone(), listener));
        servers.spawn(stop.clone().run_until_cancelled_owned(server));
    }
    servers.spawn(stop.clone().run_until_cancelled_owned(autoscaling::run(Arc::clone(&node), api.clone())));
    // Managers forward only requests about this node, so their connections need no user name and no forwarding.
    servers.spawn(skep_api::serve(local_api, managers, |_, ()| ClientOrigin::User(String::new())));
    servers.spawn(skep_api::serve(api, listeners::tasks::TaskListener(Arc::clone(&node)), |_, task| {
        ClientOrigin::Task(task)
    }));
    servers.spawn(stop.clone().run_until_cancelled_owned(gate.clone().run()));
    let history = metrics.meter.record(move |containers| usage.observe(containers));
    servers.spawn(stop.clone().run_until_cancelled_owned(history));
    servers.spawn(skep_api::follow_cluster(swarm, events));
    servers.spawn(stop.clone().run_until_cancelled_owned(followed_tags::run(Arc::clone(&node), images.clone())));
    let of_node = Arc::clone(&node);
    let assignments = move || Some(of_node.member()?.worker().assignments());
    let cleaner =
        disk_cleaner::run(node.config().images, Arc::clone(node.images()), images, engine.clone(), assignments);
    servers.spawn(stop.clone().run_until_cancelled_owned(cleaner));
    servers.spawn(log_cleaner::run(engine.runtime().kept_logs(), node.config().kept_logs, stop.clone()));
    let dns = host::dns::follow(engine.clone(), node.config().dns.clone());
    servers.spawn(stop.clone().run_until_cancelled_owned(dns));
    let rounds = stop.child_token();
    servers.spawn(rounds.clone().run_until_cancelled_owned(Box::pin(coordinator.schedule_as_leader())));
    let own_backups = when_loaded(loaded.clone(), backup::scheduler::schedule_without_leader(Arc::clone(&node)));
    servers.spawn(rounds.clone().run_until_cancelled_owned(own_backups));
    servers.spawn(backups.clone().monitor(node.failed_backups()));
    servers.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&node).follow_addresses()));
    let removals = Arc::clone(&node).handle_removals();
    servers.spawn(stop.clone().run_until_cancelled_owned(removals));
    let resumed = tokio::select! {
        () = node.resume() => true,
        _ = term.recv() => false,
        _ = int.recv() => false,
    };
    let mut replaced = None;
    if resumed {
        node.resume_join();
        loaded.cancel();
        tracing::info!(version = VERSION, "daemon ready");
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
        let watched = Arc::clone(&node);
        let watchdog = host::watchdog::notify_systemd(move || watched.has_sealed_keys());
        servers.spawn(stop.clone().run_until_cancelled_owned(watchdog));
        replaced = tokio::select! {
            () = wait_for_stop_signal(&mut term, &mut int, &mut hup, &reload) => None,
            path = binary.wait_for_replacement() => Some(path.to_owned()),
        };
    }
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    tracing::info!("stopping; containers keep running");
    let orderly = async {
        gate.flush().await;
        // First, so that an interrupted backup does not count as failed, and the next leader repeats it.
        rounds.cancel();
        backups.shutdown().await;
        node.shutdown().await;
        stop.cancel();
        servers.close();
        servers.wait().await;
    };
    let is_signalled = async {
        tokio::select! { _ = term.recv() => {}, _ = int.recv() => {} }
    };
    tokio::select! {
        () = orderly => tracing::info!("stopped"),
        () = tokio::time::sleep(SHUTDOWN_TIMEOUT) => tracing::warn!("shutdown timed out; forcing an exit"),
        () = is_signalled => {
            tracing::warn!("a second signal forced the stop");
            // The daemon must end now, and not start again with a new binary.
            replaced = None;
        }
    }
    drop(docker_paths);
    // systemd may keep the sockets for the next daemon.
    for path in sockets.iter().filter(|_| !is_service()) {
        let _ = std::fs::remove_file(path);
    }
    Ok(replaced)
}

/// Runs a server of the API when `loaded` is cancelled, or after [`LOAD_TIMEOUT`].
async fn when_loaded(loaded: CancellationToken, server: impl Future<Output = ()>) {
    if tokio::time::timeout(LOAD_TIMEOUT, loaded.cancelled()).await.is_err() {
        tracing::warn!(waited = ?LOAD_TIMEOUT, "the swarm's state is not loaded yet; serving the API anyway");
    }
    server.await;
}

/// Reloads the settings at SIGHUP.
struct Reload {
    options: Options,
    /// The settings at the start of the daemon.
    running: Config,
    level: logging::Level,
    node: Arc<Node>,
    events: Arc<EventHub>,
}

impl Reload {
    /// Applies the new log level. Logs which other changed settings need a restart.
    fn reload(&self) {
        let read = config::load(&self.options).map_err(anyhow::Error::from).and_then(|config| {
            self.level.set(&config.log.level)?;
            Ok(config)
        });
        match read {
            Ok(config) => {
                tracing::info!(log_level = config.log.level, "settings reloaded; the log level is applied");
                let (id, hostname) = self.node.names();
                self.events.publish(backends::reloaded(id, hostname));
                let changed = self.running.changes_that_need_restart(&config);
                if !changed.is_empty() {
                    tracing::warn!(settings = changed.join(", "), "restart the daemon to apply these changed settings");
                }
            }
            Err(error) => tracing::warn!(error = format!("{error:#}"), "settings can't be reloaded; nothing changed"),
        }
    }
}

/// Waits for SIGTERM or SIGINT, and reloads the settings at every SIGHUP.
async fn wait_for_stop_signal(term: &mut Signal, int: &mut Signal, hup: &mut Signal, reload: &Reload) {
    loop {
        tokio::select! {
            _ = term.recv() => return,
            _ = int.recv() => return,
            _ = hup.recv() => reload.reload(),
        }
    }
}
