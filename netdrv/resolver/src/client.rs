//! The daemon's side: opens the sockets, finds or starts the resolver's process, and sends it the changes.
//!
//! Each process listens on a socket in one directory, named after its program. So a daemon finds all processes, also if
//! the last daemon was killed while it replaced one. The daemon keeps the sandboxes' sockets open, too: if the process
//! dies, queries wait in them for the next process.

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
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, pidfd_open, pidfd_send_signal, waitpid};
use skep_net_kernel::ns::{self, Namespace};
use skep_net_plan::{DNS_ADDRESS, DNS_PORT, NameTable, Scope};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::control::{Connection, MAX_RESPONSE, Request, Response, SandboxKey, Sockets};
use crate::process::{self, NOBODY};

/// The running program, also after its file was replaced.
const PROGRAM: &str = "/proc/self/exe";
/// How long the process may take to start, to answer, and to exit: it may get little processor time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most sandboxes that a process may report: more than a node can run.
const MAX_SANDBOXES: usize = 16_384;

/// Where the resolver runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Host {
    /// In a process of its own. The running program must call [`run`](crate::run) for the arguments `resolver DIRECTORY`.
    Process,
    /// In a thread of the running program, with its privileges. For programs other than `skep`.
    #[default]
    Thread,
}

/// Why names can't be resolved.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A socket could not be opened inside the sandbox.
    #[error("resolver of sandbox {sandbox}: {source}; is something else bound to {DNS_ADDRESS}:{DNS_PORT} in there?")]
    Socket {
        /// The sandbox.
        sandbox: String,
        /// The reason.
        source: ns::Error,
    },
    /// The directory of the resolver can't be used.
    #[error("directory {} of the DNS resolver: {source}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// The process does not start.
    #[error("the DNS resolver's process can't be started: {0}")]
    Start(#[source] io::Error),
    /// The connection to the process failed.
    #[error("the DNS resolver's process does not answer: {0}")]
    Silent(#[source] io::Error),
    /// The process can't carry out a request.
    #[error("the DNS resolver's process failed: {0}")]
    Refused(String),
}

/// The resolver of one node. If it is dropped, the process continues.
#[derive(Debug)]
pub struct Client {
    host: Host,
    directory: PathBuf,
    /// The namespace from which upstream servers are asked.
    node: Namespace,
    names: NameTable,
    sandboxes: BTreeMap<String, Sandbox>,
    /// Whether the processes in the directory were found.
    has_searched: bool,
    /// The process of this program.
    current: Option<Process>,
    /// Processes of other programs. They answer until the current one does.
    outdated: Vec<Process>,
}

#[derive(Debug)]
struct Sandbox {
    key: SandboxKey,
    sockets: Sockets,
    scope: Scope,
}

/// A running resolver, with the state that it has confirmed.
#[derive(Debug)]
struct Process {
    connection: Connection,
    /// The file name of its listener.
    name: String,
    /// `None` for a thread.
    pidfd: Option<OwnedFd>,
    /// `None`: unknown.
    names: Option<NameTable>,
    /// Namespace and scope by sandbox id; `None`: an earlier daemon set them.
    sandboxes: BTreeMap<String, Option<(u64, Scope)>>,
}

impl Client {
    /// `directory` is created when it is needed.
    #[must_use]
    pub fn new(host: Host, directory: PathBuf, node: Namespace) -> Self {
        let (names, sandboxes) = (NameTable::default(), BTreeMap::new());
        Self { host, directory, node, names, sandboxes, has_searched: false, current: None, outdated: Vec::new() }
    }

    /// Makes the resolver answer in exactly these sandboxes, with these names. Returns the sandboxes in which it does
    /// not answer, each with the reason.
    ///
    /// # Errors
    /// The process does not start or does not answer.
    pub async fn set(
        &mut self,
        names: NameTable,
        wanted: Vec<(String, Namespace, Scope)>,
    ) -> Result<Vec<(String, Error)>, Error> {
        self.search().await?;
        self.names = names;
        let (mut known, mut failed) = (std::mem::take(&mut self.sandboxes), Vec::new());
        for (id, namespace, scope) in wanted {
            match open(&id, &namespace, known.remove(&id)) {
                Ok((key, sockets)) => drop(self.sandboxes.insert(id, Sandbox { key, sockets, scope })),
                Err(source) => failed.push((id.clone(), Error::Socket { sandbox: id, source })),
            }
        }
        drop(known);
        self.sync().await?;
        Ok(failed)
    }

    /// Waits until the process has ended. Then call [`Client::restart`].
    pub async fn ended(&self) {
        match &self.current {
            Some(process) => process.connection.closed().await,
            None => std::future::pending().await,
        }
    }

    /// Replaces a process that has ended, if a sandbox needs it.
    ///
    /// # Errors
    /// The new process does not start or does not answer.
    pub async fn restart(&mut self) -> Result<(), Error> {
        if !self.sandboxes.is_empty() {
            tracing::warn!("the DNS resolver's process has ended; starting another one");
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
        self.sandboxes.clear();
        for mut process in self.outdated.drain(..).chain(self.current.take()) {
            // A process without sandboxes has no queries to wait for.
            if process.close_except(&BTreeMap::new()).await.is_ok() && process.ask(&Request::Stop, None).await.is_ok() {
                let _ = timeout(RESPONSE_TIMEOUT, process.connection.closed()).await;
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
                Ok(listed) => self.sandboxes.extend(listed.into_iter().map(|found| (found.key.id.clone(), found))),
                Err(error) => {
                    tracing::warn!(%error, "the DNS resolver of an earlier daemon is replaced");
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
            // A process without sandboxes may exit at any time.
            Err(Error::Silent(_)) if was_running => self.update_current().await?,
            result => result?,
        }
        for mut process in std::mem::take(&mut self.outdated) {
            if process.ask(&Request::Stop, None).await.is_err() {
                process.kill().await;
            }
            let _ = fs::remove_file(self.directory.join(&process.name));
            tracing::info!("the DNS resolver of the previous program was replaced");
        }
        Ok(())
    }

    async fn update_current(&mut self) -> Result<(), Error> {
        if self.current.is_none() && !self.sandboxes.is_empty() {
            self.current = Some(self.start().map_err(Error::Start)?);
        }
        let Some(process) = &mut self.current else { return Ok(()) };
        let result = process.update(&self.names, &self.sandboxes).await;
        if matches!(result, Err(Error::Silent(_))) {
            self.discard_current().await;
        }
        result
    }

    /// Kills the current process, which would otherwise answer with old names.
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
            Host::Process => spawn(&self.directory, listener),
            Host::Thread => {
                let serve = move || process::serve_daemons(listener, &directory);
                thread::Builder::new().name("resolver".into()).spawn(serve).map(|_| None)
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
            // An upgrade without a service manager keeps the daemon's process, so an earlier daemon's resolver can be a
            // child, too. If it is none, the call returns at once.
            let reap = move || rustix::io::retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty())).is_ok();
            let _ = thread::Builder::new().name("resolver-exit".into()).stack_size(64 << 10).spawn(reap);
        }
        Self { connection: Connection(stream), name, pidfd, names: None, sandboxes: BTreeMap::new() }
    }

    /// Sends a request. Returns the sandboxes in the answer.
    async fn ask(&mut self, request: &Request, sockets: Option<&Sockets>) -> Result<Vec<Sandbox>, Error> {
        let connection = &mut self.connection;
        let exchange = async {
            connection.send(request, sockets).await.map_err(Error::Silent)?;
            let mut listed = Vec::new();
            loop {
                match connection.receive(MAX_RESPONSE).await.map_err(Error::Silent)? {
                    (Response::Done, _) => return Ok(listed),
                    (Response::Failed(why), _) => return Err(Error::Refused(why)),
                    (Response::Sandbox(key), Some(sockets)) if listed.len() < MAX_SANDBOXES => {
                        listed.push(Sandbox { key, sockets, scope: Scope::default() });
                    }
                    (Response::Sandbox(_), _) => return Err(Error::Silent(io::ErrorKind::InvalidData.into())),
                }
            }
        };
        timeout(RESPONSE_TIMEOUT, exchange).await.map_err(|elapsed| Error::Silent(elapsed.into()))?
    }

    async fn list(&mut self) -> Result<Vec<Sandbox>, Error> {
        let listed = self.ask(&Request::List, None).await?;
        self.sandboxes = listed.iter().map(|sandbox| (sandbox.key.id.clone(), None)).collect();
        Ok(listed)
    }

    /// Sends the changes. The names come first: without them, the process would answer that a name does not exist.
    async fn update(&mut self, names: &NameTable, sandboxes: &BTreeMap<String, Sandbox>) -> Result<(), Error> {
        self.close_except(sandboxes).await?;
        if sandboxes.is_empty() {
            return Ok(());
        }
        let replace = self.names.is_none();
        let changes = names.changes_since(&self.names.take().unwrap_or_default());
        if replace || !changes.is_empty() {
            self.ask(&Request::Names { replace, changes }, None).await?;
        }
        self.names = Some(names.clone());
        for (id, Sandbox { key, sockets, scope }) in sandboxes {
            let confirmed = self.sandboxes.get(id).and_then(Option::as_ref);
            if confirmed.is_none_or(|(namespace, known)| *namespace != key.namespace || known != scope) {
                self.ask(&Request::Serve { sandbox: key.clone(), scope: scope.clone() }, Some(sockets)).await?;
                self.sandboxes.insert(id.clone(), Some((key.namespace, scope.clone())));
            }
        }
        Ok(())
    }

    async fn close_except(&mut self, kept: &BTreeMap<String, Sandbox>) -> Result<(), Error> {
        let closed: BTreeSet<String> = self.sandboxes.keys().filter(|id| !kept.contains_key(*id)).cloned().collect();
        for id in closed {
            self.sandboxes.remove(&id);
            self.ask(&Request::Close { id }, None).await?;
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
fn open(id: &str, namespace: &Namespace, known: Option<Sandbox>) -> Result<(SandboxKey, Sockets), ns::Error> {
    let key = SandboxKey { id: id.to_owned(), namespace: namespace.id()?.inode };
    if let Some(known) = known.filter(|known| known.key == key) {
        return Ok((key, known.sockets));
    }
    let (udp, tcp) = namespace.listeners(SocketAddr::from((DNS_ADDRESS, DNS_PORT)))?;
    Ok((key, Sockets { udp: udp.into(), tcp: tcp.into() }))
}

fn spawn(directory: &Path, listener: UnixListener) -> io::Result<Option<Pid>> {
    let mut command = Command::new(PROGRAM);
    command.arg0("skep").arg("resolver").arg(directory).env_clear();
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
