//! The side of the clients: accepts connections, and serves each on one of several threads.
//!
//! Each thread has its own runtime and its own connections to tasks, so a request stays on one core. The thread that
//! owns the [`HttpServer`] only accepts connections and applies configurations.

mod access_log;
mod activity;
mod authenticate;
mod batch;
mod compress;
mod connection;
mod passwords;
mod reply;
mod request;
mod state;
mod stream;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener as StdListener};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::state::{Routing, ServerState};
use crate::config::{RouterConfig, Site, Verification};
use crate::limits::Limits;
use crate::rules::routes::Routes;
use crate::tasks::{ReadyTasks, replay};
use crate::traffic::Unreported;

/// A router without its connection to the daemon. Dropping it closes all connections.
pub(crate) struct HttpServer {
    state: Arc<ServerState>,
    ready: Arc<Mutex<ReadyTasks>>,
    threads: Arc<[ServingThread]>,
    listeners: Vec<Arc<TcpListener>>,
    acceptors: JoinSet<()>,
    _stop: DropGuard,
}

struct ServingThread {
    runtime: Handle,
    connections: TaskTracker,
}

impl HttpServer {
    /// Starts all threads that the router will ever have.
    pub(crate) fn start(limits: Limits) -> io::Result<Self> {
        let (stop, ready) = (CancellationToken::new(), Arc::new(Mutex::new(ReadyTasks::new(&limits))));
        let _stop = stop.clone().drop_guard();
        let start_thread = |_| {
            let (runtime, stopped) =
                (Builder::new_current_thread().enable_all().build()?, stop.clone().cancelled_owned());
            let serving = ServingThread { runtime: runtime.handle().clone(), connections: TaskTracker::new() };
            thread::Builder::new().name("router-serve".into()).spawn(move || runtime.block_on(stopped))?;
            Ok(serving)
        };
        let threads: Arc<[ServingThread]> = (0..limits.threads).map(start_thread).collect::<io::Result<_>>()?;
        let maintained = ready.clone();
        // These end with their runtime.
        threads[0].runtime.spawn(replay::run(ready.clone()));
        threads[0].runtime.spawn(async move {
            loop {
                sleep(Duration::from_secs(1)).await;
                maintained.lock().maintain();
            }
        });
        let state = Arc::new(ServerState::start(limits)?);
        Ok(Self { state, ready, threads, listeners: Vec::new(), acceptors: JoinSet::new(), _stop })
    }

    /// Applies `config`, and keeps the certificates of the names in `kept`. No connection of a client is closed.
    /// Returns the names whose certificates can't be used.
    pub(crate) fn configure(&self, config: RouterConfig, kept: &[String]) -> Vec<String> {
        let unusable = self.state.certificates.replace(&config, kept);
        let routes = Routes::new(config);
        // The lock comes first: a route that moves to another service must not lead to one without tasks.
        let mut routing = self.state.routing.write();
        let balancers = self.ready.lock().replace(routes.sites.iter().map(|(name, site)| (&**name, site)));
        *routing = Arc::new(Routing { routes, balancers });
        unusable
    }

    /// Changes the tasks, by service and id, and keeps the routes.
    pub(crate) fn replace_tasks(&self, tasks: BTreeMap<String, BTreeMap<String, SocketAddr>>, tls: &BTreeSet<String>) {
        let routing = self.state.routing.read();
        let queue_timeout = |name: &str| {
            routing.routes.position(name).map(|at| routing.routes.sites[at].1.queue_timeout).unwrap_or_default()
        };
        let site = |(name, tasks): (String, BTreeMap<_, _>)| {
            let tls_tasks = tasks.keys().filter(|id| tls.contains(*id)).cloned().collect();
            (Site { tasks, tls_tasks, queue_timeout: queue_timeout(&name), ..Site::default() }, name)
        };
        let sites: Vec<(Site, String)> = tasks.into_iter().map(site).collect();
        self.ready.lock().replace(sites.iter().map(|(site, name)| (name.as_str(), site)));
    }

    /// Sets the access log and the file for its older lines.
    pub(crate) fn log_to(&self, files: Option<[File; 2]>) {
        self.state.log.set_files(files);
    }

    /// The ids of removed tasks that still answer a request.
    pub(crate) fn busy(&self) -> BTreeSet<String> {
        self.ready.lock().busy()
    }

    pub(crate) fn verification(&self) -> Verification {
        self.ready.lock().verification()
    }

    pub(crate) fn traffic(&self) -> &Unreported {
        &self.state.traffic
    }

    pub(crate) fn listeners(&self) -> impl Iterator<Item = &TcpListener> {
        self.listeners.iter().map(|listener| &**listener)
    }

    /// Accepts connections on a non-blocking listener. Call inside a Tokio runtime.
    pub(crate) fn accept(&mut self, listener: StdListener, has_tls: bool) -> io::Result<()> {
        let listener = Arc::new(TcpListener::from_std(listener)?);
        self.listeners.push(listener.clone());
        let (state, threads) = (self.state.clone(), self.threads.clone());
        self.acceptors.spawn(async move {
            loop {
                let Ok((stream, peer)) = listener.accept().await else {
                    // Too many open files, for instance.
                    sleep(Duration::from_millis(20)).await;
                    continue;
                };
                // Confined containers count as one client without an address. They are many, and their
                // addresses are in the usual lists of private networks.
                let Ok(called) = stream.local_addr() else { continue };
                let is_confined = skep_net_plan::is_confined_entry(called.ip());
                let peer = if is_confined { Ipv4Addr::UNSPECIFIED.into() } else { peer.ip().to_canonical() };
                let least_used = threads.iter().enumerate().min_by_key(|(_, thread)| thread.connections.len());
                let share = state.connections.take(Some(peer).filter(|peer| !state.trusts(*peer)));
                if let (Some(share), Some((number, thread)), Ok(stream)) = (share, least_used, stream.into_std()) {
                    let accepted = connection::Accepted { stream, peer, has_tls, thread: number, share };
                    thread.connections.spawn_on(connection::serve(state.clone(), accepted), &thread.runtime);
                }
            }
        });
        Ok(())
    }

    /// Closes the listeners. Connections end after their current or next request.
    pub(crate) async fn retire(&mut self) {
        self.acceptors.shutdown().await;
        self.listeners.clear();
        self.state.retired.get_or_init(Instant::now);
        for thread in self.threads.iter() {
            thread.connections.close();
        }
    }

    /// Completes when the router is retired and has no connections.
    pub(crate) fn finished(&self) -> impl Future<Output = ()> + use<> {
        let threads = self.threads.clone();
        async move {
            for thread in threads.iter() {
                thread.connections.wait().await;
            }
        }
    }
}
