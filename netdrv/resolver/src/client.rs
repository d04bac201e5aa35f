//! The daemon's side: opens the sockets, finds or starts a process, and sends it the changes.
//!
//! Each process listens on a socket in one directory, named after its binary. So a daemon finds all processes, also if
//! the last daemon was killed while it replaced one. The daemon keeps the listeners' sockets open, too: if the process
//! dies, clients wait in them for the next process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::net::{Shutdown, shutdown};
use skep_net_kernel::ns::{self, Namespace};
use skep_net_plan::{DNS_ADDRESS, DNS_PORT, NameTable, Scope};
use tokio::time::timeout;

use crate::control::{ControlRequest, Key, MAX_RESPONSE, QueryCounts, Response, Sockets, Work};
use crate::detached::{Detached, Host, RESPONSE_TIMEOUT, binary_name};
use crate::process::{self, NOBODY, Role};
use crate::proxy;

/// The most listeners that a process may report: more than a node has sandboxes or ports.
const MAX_LISTENERS: usize = 1 << 17;

/// Why the resolver or the proxy does not work.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A socket could not be opened inside the sandbox.
    #[error(
        "network namespace {sandbox}: {source}; check whether a program in the container listens on \
        {DNS_ADDRESS}:{DNS_PORT}"
    )]
    Socket {
        /// The sandbox.
        sandbox: String,
        /// The reason.
        source: ns::Error,
    },
    /// The directory of the process can't be used.
    #[error("directory {}: {source}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// The process does not start.
    #[error("failed to start the helper process: {0}")]
    Start(#[source] io::Error),
    /// The connection to the process failed.
    #[error("the helper process is not responding: {0}")]
    Silent(#[source] io::Error),
    /// The process can't carry out a request.
    #[error("the helper process failed: {0}")]
    Refused(String),
}

/// The resolver or the proxy of one node. If it is dropped, the process continues.
#[derive(Debug)]
pub struct Client {
    role: Role,
    host: Host,
    directory: PathBuf,
    /// The namespace in which the process runs.
    node: Namespace,
    names: NameTable,
    listeners: BTreeMap<String, Listener>,
    /// Whether the processes in the directory were found.
    has_searched: bool,
    /// The process of this binary.
    current: Option<Process>,
    /// Processes of other binaries. They answer until the current one does.
    outdated: Vec<Process>,
}

#[derive(Debug)]
struct Listener {
    key: Key,
    sockets: Sockets,
    work: Work,
}

/// A running process, with the state that it has confirmed.
#[derive(Debug)]
struct Process {
    child: Detached,
    /// `None`: unknown.
    names: Option<NameTable>,
    /// Namespace and work by id; `None`: an earlier daemon set them.
    listeners: BTreeMap<String, Option<(u64, Work)>>,
    /// As it last reported them.
    counts: QueryCounts,
}

impl Client {
    /// The directory of the process is created in `run_dir` when it is needed.
    #[must_use]
    pub fn new(role: Role, host: Host, run_dir: &Path, node: Namespace) -> Self {
        let directory = run_dir.join(role.command());
        let (names, listeners) = (NameTable::default(), BTreeMap::new());
        Self { role, host, directory, node, names, listeners, has_searched: false, current: None, outdated: Vec::new() }
    }

    /// Makes the resolver answer in exactly these sandboxes, with these names. Returns the sandboxes in which it does
    /// not answer, each with the reason.
    ///
    /// # Errors
    /// The process does not start or does not answer.
    pub async fn resolve(
        &mut self,
        names: NameTable,
        wanted: Vec<(String, Namespace, Scope)>,
    ) -> Result<Vec<(String, Error)>, Error> {
        debug_assert_eq!(self.role, Role::Resolver);
        self.search().await?;
        self.names = names;
        let (mut known, mut failed) = (std::mem::take(&mut self.listeners), Vec::new());
        for (id, namespace, scope) in wanted {
            match open_in_sandbox(&id, &namespace, known.remove(&id)) {
                Ok((key, sockets)) => {
                    drop(self.listeners.insert(id, Listener { key, sockets, work: Work::Resolve(scope) }))
                }
                Err(source) => failed.push((id.clone(), Error::Socket { sandbox: id, source })),
            }
        }
        drop(known);
        self.sync().await?;
        Ok(failed)
    }

    /// Makes the proxy forward exactly these IPv6 addresses of the node. Returns those on which it listens.
    ///
    /// # Errors
    /// The process does not start or does not answer.
    pub async fn forward(&mut self, wanted: &BTreeMap<SocketAddr, SocketAddr>) -> Result<BTreeSet<SocketAddr>, Error> {
        debug_assert_eq!(self.role, Role::Proxy);
        self.search().await?;
        self.listeners.retain(|id, listener| {
            let is_wanted = id.parse::<SocketAddr>().is_ok_and(|from| wanted.contains_key(&from));
            if !is_wanted {
                // The process still has the socket, and a new listener may need the port.
                let _ = shutdown(&listener.sockets.tcp, Shutdown::Both);
            }
            is_wanted
        });
        let (runtime, mut listening) = (tokio::runtime::Handle::current(), BTreeSet::new());
        for (from, to) in wanted {
            let (id, work) = (from.to_string(), Work::Forward(*to));
            if let Some(known) = self.listeners.get_mut(&id) {
                known.work = work;
            } else {
                let listen = || {
                    let _runtime = runtime.enter();
                    proxy::listen(*from)
                };
                match self.node.run(listen).map_err(io::Error::other).flatten() {
                    Ok(tcp) => {
                        let key = Key { id: id.clone(), namespace: 0 };
                        self.listeners.insert(id, Listener { key, sockets: Sockets { tcp, udp: None }, work });
                    }
                    // The kernel has no IPv6, or another program listens there.
                    Err(error) => {
                        tracing::debug!(address = %from, %error, "no proxy for IPv6 clients");
                        continue;
                    }
                }
            }
            listening.insert(*from);
        }
        self.sync().await?;
        Ok(listening)
    }

    /// Asks the resolver for its counters. `None`: no process runs, or it was killed because it did not answer.
    pub async fn queries(&mut self) -> Option<QueryCounts> {
        let process = self.current.as_mut()?;
        if process.ask(&ControlRequest::Count, None).await.is_ok() {
            return Some(process.counts);
        }
        // A late answer would be taken for that of the next request.
        let _ = self.restart().await;
        None
    }

    /// Waits until the process has ended. Then call [`Client::restart`].
    pub async fn ended(&self) {
        match &self.current {
            Some(process) => process.child.connection.closed().await,
            None => std::future::pending().await,
        }
    }

    /// Replaces a process that has ended, if a listener needs it.
    ///
    /// # Errors
    /// The new process does not start or does not answer.
    pub async fn restart(&mut self) -> Result<(), Error> {
        if !self.listeners.is_empty() {
            tracing::warn!(process = self.role.command(), "a network helper process exited; restarting it");
        }
        self.discard_current().await;
        self.sync().await
    }

    /// Ends all processes, and removes the directory.
    ///
    /// # Errors
    /// The directory can't be read or removed.
    pub async fn teardown(&mut self) -> Result<(), Error> {
        self.search().await?;
        self.listeners.clear();
        for mut process in self.outdated.drain(..).chain(self.current.take()) {
            // A thread can't be killed.
            if process.child.is_thread() && process.close_except(&BTreeMap::new()).await.is_ok() {
                let _ = process.ask(&ControlRequest::Stop, None).await;
            }
            process.child.kill().await;
        }
        match fs::remove_dir_all(&self.directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.directory_error(error)),
            _ => Ok(()),
        }
    }

    /// Connects to the processes that earlier daemons started, and fetches their sockets.
    async fn search(&mut self) -> Result<(), Error> {
        if self.has_searched || !self.directory.exists() {
            self.has_searched = true;
            return Ok(());
        }
        let own = binary_name().map_err(Error::Start)?;
        for child in Detached::find(&self.directory, NOBODY).await.map_err(|error| self.directory_error(error))? {
            let mut process = Process::new(child);
            match process.list().await {
                Ok(listed) => self.listeners.extend(listed.into_iter().map(|found| (found.key.id.clone(), found))),
                Err(error) => {
                    tracing::warn!(
                        process = self.role.command(), %error,
                        "failed to reuse a network helper process after the daemon restarted; replacing the process"
                    );
                    process.child.kill().await;
                    let _ = fs::remove_file(self.directory.join(&process.child.name));
                    continue;
                }
            }
            if process.child.name == own {
                self.current = Some(process);
            } else {
                self.outdated.push(process);
            }
        }
        self.has_searched = true;
        Ok(())
    }

    /// Brings the current process up to date, and then stops the others.
    async fn sync(&mut self) -> Result<(), Error> {
        let was_running = self.current.is_some();
        match self.update_current().await {
            // A process without listeners may exit at any time.
            Err(Error::Silent(_)) if was_running => self.update_current().await?,
            result => result?,
        }
        for mut process in std::mem::take(&mut self.outdated) {
            if process.ask(&ControlRequest::Stop, None).await.is_err() {
                process.child.kill().await;
            }
            let _ = fs::remove_file(self.directory.join(&process.child.name));
            tracing::info!(process = self.role.command(), "the process of the previous binary was replaced");
        }
        Ok(())
    }

    async fn update_current(&mut self) -> Result<(), Error> {
        if self.current.is_none() && !self.listeners.is_empty() {
            self.current = Some(self.start().map_err(Error::Start)?);
        }
        let Some(process) = &mut self.current else { return Ok(()) };
        let result = process.update(&self.names, &self.listeners).await;
        if matches!(result, Err(Error::Silent(_))) {
            self.discard_current().await;
        }
        result
    }

    /// Kills the current process, which would otherwise continue with its old work.
    async fn discard_current(&mut self) {
        if let Some(process) = self.current.take() {
            process.child.kill().await;
            let _ = fs::remove_file(self.directory.join(&process.child.name));
        }
    }

    fn start(&self) -> io::Result<Process> {
        let (command, name) = (self.role.command(), binary_name()?);
        Detached::start(self.host, command, &self.directory, name, &self.node, process::serve_daemons).map(Process::new)
    }

    fn directory_error(&self, source: io::Error) -> Error {
        Error::Directory { path: self.directory.clone(), source }
    }
}

impl Process {
    fn new(child: Detached) -> Self {
        Self { child, names: None, listeners: BTreeMap::new(), counts: QueryCounts::default() }
    }

    /// Sends a request. Returns the listeners in the answer.
    async fn ask(&mut self, request: &ControlRequest, sockets: Option<&Sockets>) -> Result<Vec<Listener>, Error> {
        let (connection, known_counts) = (&mut self.child.connection, &mut self.counts);
        let exchange = async {
            connection
                .send(request, &sockets.map(Sockets::attached).unwrap_or_default())
                .await
                .map_err(Error::Silent)?;
            let mut listed = Vec::new();
            loop {
                let (response, fds) = connection.receive(MAX_RESPONSE).await.map_err(Error::Silent)?;
                match (response, Sockets::received(fds)) {
                    (Response::Done, _) => return Ok(listed),
                    (Response::Counts(counts), _) => {
                        *known_counts = counts;
                        return Ok(listed);
                    }
                    (Response::Failed(why), _) => return Err(Error::Refused(why)),
                    (Response::Listener(key), Some(sockets)) if listed.len() < MAX_LISTENERS => {
                        listed.push(Listener { key, sockets, work: Work::Resolve(Scope::default()) });
                    }
                    (Response::Listener(_), _) => return Err(Error::Silent(io::ErrorKind::InvalidData.into())),
                }
            }
        };
        timeout(RESPONSE_TIMEOUT, exchange).await.map_err(|elapsed| Error::Silent(elapsed.into()))?
    }

    async fn list(&mut self) -> Result<Vec<Listener>, Error> {
        let listed = self.ask(&ControlRequest::List, None).await?;
        self.listeners = listed.iter().map(|listener| (listener.key.id.clone(), None)).collect();
        Ok(listed)
    }

    /// Sends the changes. The names come first: without them, the resolver would answer that a name does not exist.
    async fn update(&mut self, names: &NameTable, listeners: &BTreeMap<String, Listener>) -> Result<(), Error> {
        self.close_except(listeners).await?;
        if listeners.is_empty() {
            return Ok(());
        }
        let replace = self.names.is_none();
        let changes = names.changes_since(&self.names.take().unwrap_or_default());
        if replace || !changes.is_empty() {
            self.ask(&ControlRequest::Names { replace, changes }, None).await?;
        }
        self.names = Some(names.clone());
        for (id, Listener { key, sockets, work }) in listeners {
            let confirmed = self.listeners.get(id).and_then(Option::as_ref);
            if confirmed.is_none_or(|(namespace, known)| *namespace != key.namespace || known != work) {
                self.ask(&ControlRequest::Serve { key: key.clone(), work: work.clone() }, Some(sockets)).await?;
                self.listeners.insert(id.clone(), Some((key.namespace, work.clone())));
            }
        }
        Ok(())
    }

    async fn close_except(&mut self, kept: &BTreeMap<String, Listener>) -> Result<(), Error> {
        let closed: BTreeSet<String> = self.listeners.keys().filter(|id| !kept.contains_key(*id)).cloned().collect();
        for id in closed {
            self.listeners.remove(&id);
            self.ask(&ControlRequest::Close { id }, None).await?;
        }
        Ok(())
    }
}

/// The sockets of a sandbox: the known ones if they are in its namespace, otherwise new ones.
fn open_in_sandbox(id: &str, namespace: &Namespace, known: Option<Listener>) -> Result<(Key, Sockets), ns::Error> {
    let key = Key { id: id.to_owned(), namespace: namespace.id()?.inode };
    if let Some(known) = known.filter(|known| known.key == key) {
        return Ok((key, known.sockets));
    }
    let (udp, tcp) = namespace.listeners(SocketAddr::from((DNS_ADDRESS, DNS_PORT)))?;
    Ok((key, Sockets { udp: Some(udp.into()), tcp: tcp.into() }))
}
