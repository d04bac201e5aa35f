//! The resolver's process: gives up its privileges, and carries out the daemon's requests.
//!
//! It exits on request, when it has no sandboxes, and when its directory was removed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener as StdListener;
use std::path::Path;
use std::time::Duration;

use rustix::process::{DumpableBehavior, Gid, Resource, Rlimit, Uid};
use rustix::thread::{CapabilitySet, CapabilitySets};
use skep_net_plan::{NameTable, Scope};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::control::{Connection, MAX_REQUEST, Request, Response, SandboxKey, Sockets};
use crate::serve;

/// The id of the process's user and group.
pub(crate) const NOBODY: u32 = 65_534;
/// Connections of daemons that wait to be accepted.
const BACKLOG: i32 = 16;
/// How long the process waits for the next container after the last one. This saves a start for each `docker run`.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);
/// While no daemon is connected, the process checks at this interval that its directory exists.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long pending queries and open connections may delay the exit: longer than the deadline of upstream servers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The main function of `skep resolver DIRECTORY`. Standard input is the listener for the daemon. Call before the
/// process has a second thread: the kernel changes the user of one thread only.
///
/// # Errors
/// The directory or the listener can't be used.
pub fn run(directory: &Path) -> io::Result<()> {
    // Signals to the daemon's session must not end this process.
    let _ = rustix::process::setsid();
    let _ = rustix::thread::set_name(c"skep-resolver");
    let listener = StdListener::from(rustix::stdio::stdin().try_clone_to_owned()?);
    // Otherwise the listener would stay open after `Stop`.
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    let opened = File::open(directory)?;
    if let Err(error) = drop_privileges(directory) {
        return runtime()?.block_on(refuse(listener, format!("it can't give up its privileges: {error}")));
    }
    // From now on, a daemon that connects learns the process id and the user of this process.
    rustix::net::listen(&listener, BACKLOG)?;
    serve_daemons(listener, &opened)
}

/// Leaves the process with its sockets only. Its root becomes `directory`, which its user can't search.
fn drop_privileges(directory: &Path) -> io::Result<()> {
    // Each sandbox and each pending query needs descriptors.
    let files = rustix::process::getrlimit(Resource::Nofile);
    rustix::process::setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    rustix::process::chroot(directory)?;
    std::env::set_current_dir("/")?;
    let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    rustix::thread::set_thread_groups(&[])?;
    rustix::thread::set_thread_res_gid(group, group, group)?;
    rustix::thread::set_thread_res_uid(user, user, user)?;
    let none = CapabilitySet::empty();
    rustix::thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    rustix::thread::set_no_new_privs(true)?;
    rustix::process::setrlimit(Resource::Nproc, Rlimit { current: Some(0), maximum: Some(0) })?;
    // Other processes of this user must not trace it.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(())
}

fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Tells the daemon why this process can't work.
async fn refuse(listener: StdListener, why: String) -> io::Result<()> {
    let mut connection = Connection(UnixListener::from_std(listener)?.accept().await?.0);
    connection.receive::<Request>(MAX_REQUEST).await?;
    connection.send(&Response::Failed(why), None).await
}

/// Serves one daemon after the other, until the resolver must exit. The listener must be non-blocking.
pub(crate) fn serve_daemons(listener: StdListener, directory: &File) -> io::Result<()> {
    runtime()?.block_on(async {
        let listener = UnixListener::from_std(listener)?;
        let mut resolver = Resolver::default();
        let mut last = None;
        loop {
            let Ok(accepted) = timeout(DIRECTORY_CHECK_INTERVAL, listener.accept()).await else {
                if resolver.sandboxes.is_empty() || directory.metadata().is_ok_and(|found| found.nlink() == 0) {
                    break;
                }
                continue;
            };
            let Ok((stream, _)) = accepted else {
                // Too many open files, for instance.
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let mut connection = Connection(stream);
            // After an error, the daemon has ended or connects again.
            if resolver.serve_daemon(&mut connection).await.is_ok() || resolver.sandboxes.is_empty() {
                last = Some(connection);
                break;
            }
        }
        drop(listener);
        let _ = timeout(DRAIN_TIMEOUT, resolver.drain()).await;
        // The daemon may wait for the end of this connection.
        drop(last);
        Ok(())
    })
}

#[derive(Default)]
struct Resolver {
    names: watch::Sender<NameTable>,
    sandboxes: BTreeMap<String, Sandbox>,
    stop: CancellationToken,
}

struct Sandbox {
    key: SandboxKey,
    sockets: Sockets,
    scope: watch::Sender<Scope>,
    task: AbortOnDropHandle<()>,
}

impl Resolver {
    /// Carries out the requests of one daemon. Returns `Ok` if the process must exit.
    async fn serve_daemon(&mut self, connection: &mut Connection) -> io::Result<()> {
        loop {
            let (request, sockets) = tokio::select! {
                biased;
                received = connection.receive::<Request>(MAX_REQUEST) => received?,
                () = sleep(UNUSED_TIMEOUT), if self.sandboxes.is_empty() => return Ok(()),
            };
            let mut response = Response::Done;
            match request {
                Request::List => {
                    for sandbox in self.sandboxes.values() {
                        connection.send(&Response::Sandbox(sandbox.key.clone()), Some(&sandbox.sockets)).await?;
                    }
                }
                Request::Names { replace, changes } => self.names.send_modify(|names| {
                    if replace {
                        *names = NameTable::default();
                    }
                    names.apply(changes);
                }),
                Request::Serve { sandbox, scope } => {
                    if let Err(error) = self.serve(sandbox, scope, sockets) {
                        response = Response::Failed(error.to_string());
                    }
                }
                Request::Close { id } => drop(self.sandboxes.remove(&id)),
                Request::Stop => {
                    self.stop.cancel();
                    let _ = connection.send(&response, None).await;
                    return Ok(());
                }
            }
            connection.send(&response, None).await?;
        }
    }

    fn serve(&mut self, key: SandboxKey, scope: Scope, sockets: Option<Sockets>) -> io::Result<()> {
        if let Some(known) = self.sandboxes.get(&key.id).filter(|known| known.key == key) {
            known.scope.send_replace(scope);
            return Ok(());
        }
        // The kernel drops the descriptors of a message if the receiver has too many.
        let sockets = sockets.ok_or(rustix::io::Errno::MFILE)?;
        let scope = watch::Sender::new(scope);
        let task = serve::spawn(&sockets, self.names.subscribe(), scope.subscribe(), self.stop.clone())?;
        self.sandboxes.insert(key.id.clone(), Sandbox { key, sockets, scope, task });
        Ok(())
    }

    /// Stops to receive queries, and waits until the received ones are answered.
    async fn drain(self) {
        self.stop.cancel();
        for sandbox in self.sandboxes.into_values() {
            let _ = sandbox.task.await;
        }
    }
}
