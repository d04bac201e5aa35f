//! The daemon's side: opens the sockets, finds or starts a process, and sends it the changes.
//!
//! Each process listens on a socket in one directory, named after its program. So a daemon finds all processes, also if
//! the last daemon was killed while it replaced one. The daemon keeps the listeners' sockets open, too: if the process
//! dies, clients wait in them for the next process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{Shutdown, shutdown};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, pidfd_open, pidfd_send_signal, waitpid};
use skep_net_kernel::ns::{self, Namespace};
use skep_net_plan::{DNS_ADDRESS, DNS_PORT, NameTable, Scope};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::control::{Connection, ControlRequest, Key, MAX_RESPONSE, Response, Sockets, Work};
use crate::process::{self, NOBODY, Role};
use crate::proxy;

/// The running program, also after its file was replaced.
const PROGRAM: &str = "/proc/self/exe";
/// How long the process may take to start, to answer, and to exit: it may get little processor time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most listeners that a process may report: more than a node has sandboxes or ports.
const MAX_LISTENERS: usize = 1 << 17;

/// Where the resolver and the proxy run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Host {
    /// In a process of its own. The running program must call [`run`](crate::run) for the arguments `COMMAND DIRECTORY`.
    Process,
    /// In a thread of the running program, with its privileges. For programs other than `skep`.
    #[default]
    Thread,
}

/// Why the resolver or the proxy does not work.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A socket could not be opened inside the sandbox.
    #[error("sandbox {sandbox}: {source}; is something else bound to {DNS_ADDRESS}:{DNS_PORT} in there?")]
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
    #[error("its process can't be started: {0}")]
    Start(#[source] io::Error),
    /// The connection to the process failed.
    #[error("its process does not answer: {0}")]
    Silent(#[source] io::Error),
    /// The process can't carry out a request.
    #[error("its process failed: {0}")]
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
    /// The process of this program.
    current: Option<Process>,
    /// Processes of other programs. They answer until the current one does.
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
    connection: Connection,
    /// The file name of its socket.
    name: String,
    /// `None` for a thread.
    pidfd: Option<OwnedFd>,
    /// `None`: unknown.
    names: Option<NameTable>,
    /// Namespace and work by id; `None`: an earlier daemon set them.
    listeners: BTreeMap<String, Option<(u64, Work)>>,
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

    /// Waits until the process has ended. Then call [`Client::restart`].
    pub async fn ended(&self) {
        match &self.current {
            Some(process) => process.connection.closed().await,
            None => std::future::pending().await,
        }
    }

    /// Replaces a process that has ended, if a listener needs it.
    ///
    /// # Errors
    /// The new process does not start or does not answer.
    pub async fn restart(&mut self) -> Result<(), Error> {
        if !self.listeners.is_empty() {
            tracing::warn!(process = self.role.command(), "a process has ended; starting another one");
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
            if process.pidfd.is_none() && process.close_except(&BTreeMap::new()).await.is_ok() {
                let _ = process.ask(&ControlRequest::Stop, None).await;
            }
            process.kill().await;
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
        let own = program_name().map_err(Error::Start)?;
        let directory = File::open(&self.directory).map_err(|error| self.directory_error(error))?;
        let entries = fs::read_dir(&self.directory).map_err(|error| self.directory_error(error))?;
        let names: Vec<String> = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
        for name in names {
            let path = short_path(&directory, &name);
            let Ok(stream) = UnixStream::connect(&path).await else {
                // Its process has ended.
                let _ = fs::remove_file(&path);
                continue;
            };
            let peer = stream.peer_cred().ok().filter(|peer| peer.uid() == NOBODY);
            let mut process = Process::new(stream, name, peer.and_then(|peer| Pid::from_raw(peer.pid()?)));
            match process.list().await {
                Ok(listed) => self.listeners.extend(listed.into_iter().map(|found| (found.key.id.clone(), found))),
                Err(error) => {
                    tracing::warn!(process = self.role.command(), %error, "the process of an earlier daemon is replaced");
                    process.kill().await;
                    let _ = fs::remove_file(&path);
                    continue;
                }
            }
            if process.name == own {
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
                process.kill().await;
            }
            let _ = fs::remove_file(self.directory.join(&process.name));
            tracing::info!(process = self.role.command(), "the process of the previous program was replaced");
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
            process.kill().await;
            let _ = fs::remove_file(self.directory.join(&process.name));
        }
    }

    fn start(&self) -> io::Result<Process> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let (directory, name) = (File::open(&self.directory)?, program_name()?);
        let path = short_path(&directory, &name);
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        // The connection waits in the listener until the process accepts it.
        let stream = std::os::unix::net::UnixStream::connect(&path)?;
        stream.set_nonblocking(true)?;
        let stream = UnixStream::from_std(stream)?;
        let started = self.node.run(|| match self.host {
            Host::Process => spawn(self.role, &self.directory, listener),
            Host::Thread => {
                let serve = move || process::serve_daemons(listener, &directory);
                thread::Builder::new().name(self.role.command().into()).spawn(serve).map(|_| None)
            }
        });
        Ok(Process::new(stream, name, started.map_err(io::Error::other)??))
    }

    fn directory_error(&self, source: io::Error) -> Error {
        Error::Directory { path: self.directory.clone(), source }
    }
}

impl Process {
    fn new(stream: UnixStream, name: String, pid: Option<Pid>) -> Self {
        let pidfd = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        if let Some(pid) = pid {
            // An upgrade without a service manager keeps the daemon's process, so an earlier daemon's process can be a
            // child, too. If it is none, the call returns at once.
            let reap = move || rustix::io::retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty())).is_ok();
            let _ = thread::Builder::new().name("reaper".into()).stack_size(64 << 10).spawn(reap);
        }
        Self { connection: Connection(stream), name, pidfd, names: None, listeners: BTreeMap::new() }
    }

    /// Sends a request. Returns the listeners in the answer.
    async fn ask(&mut self, request: &ControlRequest, sockets: Option<&Sockets>) -> Result<Vec<Listener>, Error> {
        let connection = &mut self.connection;
        let exchange = async {
            connection.send(request, sockets).await.map_err(Error::Silent)?;
            let mut listed = Vec::new();
            loop {
                match connection.receive(MAX_RESPONSE).await.map_err(Error::Silent)? {
                    (Response::Done, _) => return Ok(listed),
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

    /// Kills the process if it runs, and waits until it has closed its sockets.
    async fn kill(&self) {
        let Some(pidfd) = &self.pidfd else { return };
        if pidfd_send_signal(pidfd, Signal::KILL).is_ok()
            && let (Ok(pidfd), Ok(limit)) = (pidfd.try_clone(), Timespec::try_from(RESPONSE_TIMEOUT))
        {
            let wait = move || poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&limit)).is_ok();
            let _ = tokio::task::spawn_blocking(wait).await;
        }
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

fn spawn(role: Role, directory: &Path, listener: UnixListener) -> io::Result<Option<Pid>> {
    let mut command = Command::new(PROGRAM);
    command.arg0("skep").arg(role.command()).arg(directory).env_clear();
    command.stdin(OwnedFd::from(listener)).stdout(Stdio::null()).stderr(Stdio::null());
    Ok(Some(Pid::from_child(&command.spawn()?)))
}

/// Identifies the running program. While a process runs it, nobody can change the file or reuse its inode.
fn program_name() -> io::Result<String> {
    fs::metadata(PROGRAM).map(|file| format!("{}-{}", file.dev(), file.ino()))
}

/// A path of a file in `directory` that fits into the address of a socket.
fn short_path(directory: &File, name: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()).into()
}
