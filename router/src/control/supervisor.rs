//! The daemon's side: keeps the routers of a node in the wanted state.
//!
//! One process accepts connections. Replaced processes finish theirs, and learn each change of tasks until they exit.
//! The daemon keeps the listening sockets open, too: if the process dies, clients wait in them for the next one.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skep_net_kernel::ns::{self, Namespace};
use skep_resolver::detached::{Detached, Host, RESPONSE_TIMEOUT, binary_name};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::messages::{Answer, MAX_ANSWER, Order};
use super::ports;
use super::process::{self, COMMAND, USER};
use crate::config::{RouterConfig, RouterStatus, Verification};
use crate::traffic::TrafficTotals;

/// How often processes are asked while a removed task is busy. The task's stop signal waits for the answer.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);
/// How often they are asked while a comparison runs. Each new result is an entry in the managers' log.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(250);
/// How often everything is checked, and a failed step is repeated.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A router that is silent for this time has a problem. It may only be starved, so it is replaced much later.
const SILENCE: Duration = Duration::from_secs(8);

/// What the node's router should do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wanted {
    /// The daemon has not heard from a manager. A running router stays as it is.
    Unknown,
    /// No router accepts connections.
    Stopped {
        /// The value for [`RouterStatus::applied`].
        generation: u64,
    },
    /// A router serves.
    Running {
        /// What it serves.
        config: Arc<RouterConfig>,
        /// The pinned network namespace from which it connects to tasks.
        namespace: PathBuf,
    },
}

/// Where the router runs and writes.
#[derive(Debug, Clone)]
pub struct Places {
    /// Contains the control sockets, and nothing else. Routers exit when it is removed.
    pub directory: PathBuf,
    /// The access log. Older lines are in a file with the suffix `.1`.
    pub access_log: PathBuf,
    /// Whether the router is a process or a thread.
    pub host: Host,
    /// Gets the counts of requests.
    pub traffic: TrafficTotals,
}

/// Why no router serves.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another program listens on this port.
    #[error("port {0} is in use by another program; stop that program, or exclude the node from routing")]
    PortInUse(u16),
    /// This port can't be opened for another reason.
    #[error("port {0} can't be opened: {1}")]
    Port(u16, io::Error),
    /// The network namespace can't be opened.
    #[error("the router's network is not ready: {0}")]
    Namespace(ns::Error),
    /// The directory of the control sockets can't be used.
    #[error("the router's directory {path} can't be used: {1}", path = .0.display())]
    Directory(PathBuf, io::Error),
    /// The process does not start.
    #[error("the router's process can't be started: {0}")]
    Start(io::Error),
    /// The connection to the process failed.
    #[error("the router's process is not responding: {0}")]
    Silent(io::Error),
    /// The process can't carry out an order.
    #[error("the router's process failed: {0}")]
    Refused(String),
}

/// Keeps the router as `wanted` says, and reports in `status`. Returns when the sender of `wanted` is dropped. The
/// router continues then, and also if this future is dropped.
pub async fn supervise(places: Places, mut wanted: watch::Receiver<Wanted>, status: watch::Sender<RouterStatus>) {
    let (mut supervisor, mut target) = (Supervisor::new(places), Wanted::Unknown);
    loop {
        match &*wanted.borrow_and_update() {
            Wanted::Unknown => {}
            known => {
                supervisor.count_for(known, &target);
                target = known.clone();
            }
        }
        let mut interval = CHECK_INTERVAL;
        let report_silence = async {
            sleep(SILENCE).await;
            status.send_modify(|known| known.problem = Some(Error::Silent(io::ErrorKind::TimedOut.into()).to_string()));
            std::future::pending().await
        };
        let reconciled = tokio::select! {
            biased;
            reconciled = supervisor.reconcile(&target) => reconciled,
            never = report_silence => never,
        };
        if let Some(now) = reconciled {
            if !now.busy.is_empty() {
                interval = BUSY_INTERVAL;
            } else if now.verification.reports.iter().any(|(_, report)| report.is_running) {
                interval = COMPARISON_INTERVAL;
            }
            if now.problem.is_some() && now.problem != status.borrow().problem {
                tracing::warn!(problem = now.problem, "the HTTP router is not serving requests; retrying");
            }
            status.send_if_modified(|known| std::mem::replace(known, now) != *known);
        }
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = supervisor.ended() => {}
            () = sleep(interval) => {}
        }
    }
}

/// Ends all routers with their connections, and removes their directory. Drop the future of [`supervise`] first.
///
/// # Errors
/// The directory can't be read or removed.
pub async fn stop(places: &Places) -> Result<(), Error> {
    for process in find(places).await? {
        process.end(&places.directory).await;
    }
    match fs::remove_dir_all(&places.directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::Directory(places.directory.clone(), error)),
        _ => Ok(()),
    }
}

async fn find(Places { directory, traffic, .. }: &Places) -> Result<Vec<RouterProcess>, Error> {
    match Detached::find(directory, USER).await {
        Ok(found) => Ok(found.into_iter().map(|child| RouterProcess::new(child, traffic)).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(Error::Directory(directory.to_owned(), error)),
    }
}

struct Supervisor {
    places: Places,
    has_searched: bool,
    listeners: Vec<TcpListener>,
    /// The process of this binary that accepts connections.
    current: Option<RouterProcess>,
    others: Vec<RouterProcess>,
    applied: u64,
}

impl Supervisor {
    fn new(places: Places) -> Self {
        Self { places, has_searched: false, listeners: Vec::new(), current: None, others: Vec::new(), applied: 0 }
    }

    /// Keeps totals for the wanted services only.
    fn count_for(&self, wanted: &Wanted, before: &Wanted) {
        match (wanted, before) {
            (Wanted::Running { config, .. }, Wanted::Running { config: old, .. }) if Arc::ptr_eq(config, old) => {}
            (Wanted::Running { config, .. }, _) => {
                self.places.traffic.keep(config.sites.keys().map(|site| crate::service_of(site)).chain([""]));
            }
            (Wanted::Stopped { .. } | Wanted::Unknown, _) => self.places.traffic.keep(std::iter::empty()),
        }
    }

    async fn reconcile(&mut self, wanted: &Wanted) -> Option<RouterStatus> {
        let (config, namespace) = match wanted {
            Wanted::Unknown => return None,
            Wanted::Stopped { generation } => {
                (Arc::new(RouterConfig { generation: *generation, ..RouterConfig::default() }), None)
            }
            Wanted::Running { config, namespace } => (config.clone(), Some(namespace)),
        };
        let mut result = self.search().await;
        if result.is_ok() {
            match namespace {
                Some(namespace) => result = self.serve(&config, namespace).await,
                None => self.others.extend(self.current.take()),
            }
            if self.current.is_none() {
                // Clients are refused, so that they try another node.
                self.listeners.clear();
            }
            self.retire_others(&config, result.is_err()).await;
            if !self.others.iter().any(|process| process.accepts) {
                self.applied = config.generation;
            }
        }
        let busy = self.current.iter().chain(&self.others).flat_map(|process| process.busy.clone()).collect();
        let verification = self.current.as_ref().map(|process| process.verification.clone()).unwrap_or_default();
        Some(RouterStatus {
            applied: self.applied,
            busy,
            verification,
            problem: result.err().map(|error| error.to_string()),
        })
    }

    /// Connects to the processes of earlier daemons.
    async fn search(&mut self) -> Result<(), Error> {
        if !self.has_searched {
            for mut process in find(&self.places).await? {
                match process.listeners().await {
                    Ok(_) => self.others.push(process),
                    Err(_) => process.end(&self.places.directory).await,
                }
            }
            self.has_searched = true;
        }
        Ok(())
    }

    /// Afterwards the current process has `config`. After an error, there is no current process.
    async fn serve(&mut self, config: &Arc<RouterConfig>, namespace: &Path) -> Result<(), Error> {
        self.others.extend(self.current.take());
        let namespace = Namespace::open(namespace).map_err(Error::Namespace)?;
        self.open_ports().await?;
        // A socket is named after the namespace and the binary of its process.
        let network = format!("{}_", namespace.id().map_err(Error::Namespace)?.inode);
        let kind = format!("{network}{}_", binary_name().map_err(Error::Start)?);
        // These can't reach a task, and would keep their namespace alive.
        for process in
            self.others.extract_if(.., |process| !process.child.name.starts_with(&network)).collect::<Vec<_>>()
        {
            process.end(&self.places.directory).await;
        }
        if let Some(index) =
            self.others.iter().position(|process| process.accepts && process.child.name.starts_with(&kind))
        {
            let running = self.others.swap_remove(index);
            match self.make_current(running, config).await {
                Ok(()) => return Ok(()),
                Err(error) => tracing::warn!(
                    %error,
                    "failed to reuse the running HTTP router process; starting a new one"
                ),
            }
        }
        let Places { directory, host, traffic, .. } = &self.places;
        let name = (0..u32::MAX).map(|number| format!("{kind}{number}")).find(|name| !directory.join(name).exists());
        let child =
            Detached::start(*host, COMMAND, directory, name.unwrap_or(kind), &namespace, process::run_in_thread);
        self.make_current(RouterProcess::new(child.map_err(Error::Start)?, traffic), config).await?;
        tracing::info!(generation = config.generation, "the router was started");
        Ok(())
    }

    /// Takes the listening sockets from a running process, or opens them.
    async fn open_ports(&mut self) -> Result<(), Error> {
        if !self.listeners.is_empty() {
            return Ok(());
        }
        for process in &mut self.others {
            if self.listeners.is_empty() && process.accepts {
                self.listeners = process.listeners().await.unwrap_or_default();
            }
        }
        if self.listeners.is_empty() {
            for port in [ports::HTTPS, ports::HTTP] {
                self.listeners.extend(ports::open(port).map_err(|error| match error.kind() {
                    io::ErrorKind::AddrInUse => Error::PortInUse(port),
                    _ => Error::Port(port, error),
                })?);
            }
        }
        self.listeners.iter().for_each(ports::mark);
        Ok(())
    }

    async fn make_current(&mut self, mut process: RouterProcess, config: &Arc<RouterConfig>) -> Result<(), Error> {
        let mut result = process.configure(config, &self.places.access_log).await;
        if result.is_ok() && !process.accepts {
            process.accepts = true;
            let sockets: Vec<_> = self.listeners.iter().map(AsFd::as_fd).collect();
            result = process.ask(&Order::Accept, &sockets).await.map(drop);
        }
        match result {
            Ok(()) => self.current = Some(process),
            Err(_) => process.end(&self.places.directory).await,
        }
        result
    }

    /// `lacks_successor`: a process that accepts connections continues, because that is better than no router.
    async fn retire_others(&mut self, config: &Arc<RouterConfig>, lacks_successor: bool) {
        for mut process in std::mem::take(&mut self.others) {
            let is_settled = if process.accepts { lacks_successor } else { process.has(config) };
            let order = if is_settled {
                Order::Report
            } else {
                (process.accepts, process.config) = (false, Some(config.clone()));
                Order::Retire {
                    tasks: config.sites.iter().map(|(name, site)| (name.clone(), site.best_tasks())).collect(),
                    tls_tasks: config.sites.values().flat_map(|site| &site.tls_tasks).cloned().collect(),
                }
            };
            match process.ask(&order, &[]).await {
                Ok(_) => self.others.push(process),
                Err(_) => process.end(&self.places.directory).await,
            }
        }
    }

    /// Waits until the current process has ended.
    async fn ended(&self) {
        match &self.current {
            Some(process) => process.child.connection.closed().await,
            None => std::future::pending().await,
        }
    }
}

/// A router, with the state that it has confirmed.
struct RouterProcess {
    child: Detached,
    accepts: bool,
    /// `None`: it has none, or that of an earlier daemon.
    config: Option<Arc<RouterConfig>>,
    busy: BTreeSet<String>,
    verification: Verification,
    traffic: TrafficTotals,
    has_answered: bool,
}

impl RouterProcess {
    fn new(child: Detached, traffic: &TrafficTotals) -> Self {
        let traffic = traffic.clone();
        Self {
            child,
            accepts: false,
            config: None,
            busy: BTreeSet::new(),
            verification: Verification::default(),
            traffic,
            has_answered: false,
        }
    }

    /// Whether its configuration differs from `config` at most in the generation.
    fn has(&self, config: &Arc<RouterConfig>) -> bool {
        let RouterConfig { generation: _, sites, certificates, challenges, trusted_proxies, access_log } = &**config;
        self.config.as_ref().is_some_and(|known| {
            Arc::ptr_eq(known, config)
                || (sites, certificates, challenges, trusted_proxies, access_log)
                    == (&known.sites, &known.certificates, &known.challenges, &known.trusted_proxies, &known.access_log)
        })
    }

    async fn configure(&mut self, config: &Arc<RouterConfig>, access_log: &Path) -> Result<(), Error> {
        if self.has(config) {
            self.ask(&Order::Report, &[]).await?;
        } else {
            let (known, mut changes) = (self.config.take().unwrap_or_default(), RouterConfig::clone(config));
            let unchanged =
                changes.certificates.extract_if(.., |name, pair| known.certificates.get(name) == Some(pair));
            let kept = unchanged.map(|(name, _)| name).collect();
            let files = config.access_log.then(|| open_log(access_log)).transpose().unwrap_or_else(|error| {
                tracing::warn!(path = %access_log.display(), %error, "the router's access log can't be opened");
                None
            });
            let files: Vec<_> = files.iter().flatten().map(AsFd::as_fd).collect();
            self.ask(&Order::Configure { config: changes, kept }, &files).await?;
        }
        self.config = Some(config.clone());
        Ok(())
    }

    async fn listeners(&mut self) -> Result<Vec<TcpListener>, Error> {
        let sockets = self.ask(&Order::Listeners, &[]).await?;
        self.accepts = !sockets.is_empty();
        Ok(sockets.into_iter().map(TcpListener::from).collect())
    }

    async fn ask(&mut self, order: &Order, fds: &[BorrowedFd<'_>]) -> Result<Vec<OwnedFd>, Error> {
        let exchange = async {
            self.child.connection.send(order, fds).await?;
            self.child.connection.receive::<Answer>(MAX_ANSWER).await
        };
        let (answer, fds) =
            timeout(RESPONSE_TIMEOUT, exchange).await.map_err(io::Error::from).flatten().map_err(Error::Silent)?;
        if !answer.unusable.is_empty() {
            tracing::error!(
                names = ?answer.unusable,
                "the HTTP router failed to load the TLS certificates for these host names"
            );
        }
        (self.busy, self.verification) = (answer.busy, answer.verification);
        // The first answer has all requests of the time without a daemon, which would look like a peak.
        if std::mem::replace(&mut self.has_answered, true) {
            self.traffic.add(answer.traffic, answer.route_traffic, std::time::Instant::now());
        }
        answer.failure.map_or(Ok(fds), |why| Err(Error::Refused(why)))
    }

    async fn end(mut self, directory: &Path) {
        if self.child.is_thread() {
            let _ = self.ask(&Order::Exit, &[]).await;
        }
        self.child.kill().await;
        let _ = fs::remove_file(directory.join(&self.child.name));
    }
}

/// Opens the access log and the file for its older lines. The process can't open files.
fn open_log(path: &Path) -> io::Result<[File; 2]> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let open = |path: &Path| File::options().read(true).append(true).create(true).mode(0o600).open(path);
    Ok([open(path)?, open(&path.with_added_extension("1"))?])
}
