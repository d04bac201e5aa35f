//! A process: gives up its privileges, and carries out the daemon's requests.
//!
//! It exits on request, when it has no listeners and connections, and when its directory was removed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixListener as StdListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_net_plan::{NameTable, Scope};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::control::{ControlRequest, Key, MAX_REQUEST, QueryCounts, Response, Sockets, Work};
use crate::detached::{Connection, detach, drop_privileges, forbid_children, removed};
use crate::{proxy, serve};

/// The id of the process's user and group.
pub(crate) const NOBODY: u32 = 65_534;
/// How long the process waits for the next listener after the last one. This saves a start for each `docker run`.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);
/// How long DNS clients may delay the exit: longer than the deadline of upstream servers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The purpose of a process. Each has its own, so that the traffic of published ports does not delay DNS queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Answers the DNS queries of containers.
    Resolver,
    /// Forwards IPv6 connections to published ports.
    Proxy,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 2] = [Self::Resolver, Self::Proxy];

    /// The argument of `skep` that runs the process, and the name of its directory.
    #[must_use]
    pub const fn command(self) -> &'static str {
        match self {
            Self::Resolver => "resolver",
            Self::Proxy => "port-proxy",
        }
    }
}

/// The main function of `skep COMMAND DIRECTORY`. Standard input is the listener for the daemon. Call before the
/// process has opened a file or has a second thread: the kernel changes the user of one thread only.
///
/// # Errors
/// The directory or the listener can't be used.
pub fn run(role: Role, directory: &Path) -> io::Result<()> {
    let listener = detach(match role {
        Role::Resolver => c"skep-resolver",
        Role::Proxy => c"skep-port-proxy",
    })?;
    let opened = File::open(directory)?;
    if let Err(error) = drop_privileges(&listener, directory, NOBODY).and_then(|()| forbid_children()) {
        return runtime()?.block_on(refuse(listener, format!("failed to drop privileges: {error}")));
    }
    serve_daemons(listener, &opened)
}

fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Tells the daemon why this process can't work.
async fn refuse(listener: StdListener, why: String) -> io::Result<()> {
    let mut connection = Connection(UnixListener::from_std(listener)?.accept().await?.0);
    connection.receive::<ControlRequest>(MAX_REQUEST).await?;
    connection.send(&Response::Failed(why), &[]).await
}

/// Serves one daemon after the other, until the process must exit. The listener must be non-blocking.
pub(crate) fn serve_daemons(listener: StdListener, directory: &File) -> io::Result<()> {
    runtime()?.block_on(async {
        let listener = UnixListener::from_std(listener)?;
        let mut server = Server::default();
        loop {
            let accepted = tokio::select! {
                biased;
                accepted = listener.accept() => accepted,
                () = removed(directory) => return Ok(()),
                () = server.unused() => break,
            };
            let Ok((stream, _)) = accepted else {
                // Too many open files, for instance.
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            // After an error, the daemon has ended or connects again.
            if server.serve_daemon(Connection(stream)).await.is_ok() || server.is_unused() {
                break;
            }
        }
        drop(listener);
        tokio::select! {
            () = server.drain() => {}
            () = removed(directory) => {}
        }
        Ok(())
    })
}

#[derive(Default)]
struct Server {
    names: watch::Sender<NameTable>,
    listeners: BTreeMap<String, Listener>,
    /// The connections of the proxy. They outlive their listener.
    clients: TaskTracker,
    counts: Arc<Mutex<QueryCounts>>,
    stop: CancellationToken,
}

struct Listener {
    key: Key,
    sockets: Sockets,
    state: ListenerState,
    task: AbortOnDropHandle<()>,
}

enum ListenerState {
    Resolves(watch::Sender<Scope>),
    Forwards { to: SocketAddr, withdrawn: DropGuard },
}

impl Server {
    fn is_unused(&self) -> bool {
        self.listeners.is_empty() && self.clients.is_empty()
    }

    /// Waits until the process has had nothing to do for some time.
    async fn unused(&self) {
        if !self.listeners.is_empty() {
            return std::future::pending().await;
        }
        sleep(UNUSED_TIMEOUT).await;
        while !self.is_unused() {
            sleep(UNUSED_TIMEOUT).await;
        }
    }

    /// Carries out the requests of one daemon. Returns `Ok` if the process must exit.
    async fn serve_daemon(&mut self, mut connection: Connection) -> io::Result<()> {
        loop {
            let (request, fds) = tokio::select! {
                biased;
                received = connection.receive::<ControlRequest>(MAX_REQUEST) => received?,
                () = self.unused() => return Ok(()),
            };
            let mut response = Response::Done;
            match request {
                ControlRequest::List => {
                    for listener in self.listeners.values() {
                        connection
                            .send(&Response::Listener(listener.key.clone()), &listener.sockets.attached())
                            .await?;
                    }
                }
                ControlRequest::Names { replace, changes } => self.names.send_modify(|names| {
                    if replace {
                        *names = NameTable::default();
                    }
                    names.apply(changes);
                }),
                ControlRequest::Serve { key, work } => {
                    if let Err(error) = self.serve(key, work, Sockets::received(fds)) {
                        response = Response::Failed(error.to_string());
                    }
                }
                ControlRequest::Count => response = Response::Counts(*self.counts.lock()),
                ControlRequest::Close { id } => {
                    if let Some(Listener { task, .. }) = self.listeners.remove(&id) {
                        // The daemon may bind the address again as soon as it has the response.
                        task.abort();
                        let _ = task.await;
                    }
                }
                ControlRequest::Stop => {
                    self.stop.cancel();
                    let _ = connection.send(&response, &[]).await;
                    return Ok(());
                }
            }
            connection.send(&response, &[]).await?;
        }
    }

    fn serve(&mut self, key: Key, work: Work, sockets: Option<Sockets>) -> io::Result<()> {
        let known = self.listeners.get(&key.id).filter(|known| known.key == key).map(|known| &known.state);
        match (known, &work) {
            (Some(ListenerState::Resolves(known)), Work::Resolve(scope)) => {
                known.send_replace(scope.clone());
                return Ok(());
            }
            (Some(ListenerState::Forwards { to: known, .. }), Work::Forward(to)) if known == to => return Ok(()),
            _ => {}
        }
        // The kernel drops the descriptors of a message if the receiver has too many.
        let sockets = sockets.ok_or(rustix::io::Errno::MFILE)?;
        let stop = self.stop.clone();
        let (task, state) = match work {
            Work::Resolve(scope) => {
                let scope = watch::Sender::new(scope);
                (
                    serve::spawn(&sockets, self.names.subscribe(), scope.subscribe(), self.counts.clone(), stop)?,
                    ListenerState::Resolves(scope),
                )
            }
            Work::Forward(to) => {
                let withdrawn = CancellationToken::new();
                let task = proxy::spawn(&sockets.tcp, to, self.clients.clone(), stop, withdrawn.clone())?;
                (task, ListenerState::Forwards { to, withdrawn: withdrawn.drop_guard() })
            }
        };
        self.listeners.insert(key.id.clone(), Listener { key, sockets, state, task });
        Ok(())
    }

    /// Leaves new clients to the next process, and waits for the accepted ones. Connections to published ports have no
    /// deadline: an upgrade must not cut them.
    async fn drain(self) {
        self.stop.cancel();
        let mut tasks = Vec::new();
        for Listener { state, task, .. } in self.listeners.into_values() {
            if let ListenerState::Forwards { withdrawn, .. } = state {
                withdrawn.disarm();
            }
            tasks.push(task);
        }
        let finished = async {
            for task in tasks {
                let _ = task.await;
            }
        };
        let _ = timeout(DRAIN_TIMEOUT, finished).await;
        self.clients.close();
        self.clients.wait().await;
    }
}
