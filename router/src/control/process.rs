//! The process: gives up its privileges, and carries out the daemon's orders.
//!
//! It exits on request, when it has neither listeners nor connections, and when its directory was removed.

use std::fs::File;
use std::io;
use std::net::TcpListener;
use std::num::NonZero;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener as StdListener;
use std::path::Path;
use std::time::Duration;

use skep_resolver::detached::{Connection, detach, drop_privileges, forbid_children, removed};
use tokio::net::UnixListener;
use tokio::time::sleep;

use super::messages::{Answer, MAX_ORDER, Order};
use super::ports;
use crate::limits::Limits;
use crate::serve::HttpServer;

/// The argument of `skep` that runs the process.
pub const COMMAND: &str = "router";
/// The id of the process's user and group. Debian reserves its range, and images use 65532 and 65534.
pub const USER: u32 = skep_net_plan::ROUTER_USER;

/// The main function of `skep router DIRECTORY`. Standard input is the listener for the daemon. Call before the process
/// has opened a file or has a second thread: the kernel changes the user of one thread only.
///
/// # Errors
/// The directory or the listener can't be used.
pub fn run(directory: &Path) -> io::Result<()> {
    let listener = detach(c"skep-router")?;
    let opened = File::open(directory)?;
    // The daemon is protected when memory runs out. A router that clients have made large must not be.
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
    // This reads the files of the cgroup, so it comes before the change of the root directory.
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let server = drop_privileges(&listener, directory, USER).and_then(|()| HttpServer::start(Limits::new(cores)));
    serve(listener, &opened, forbid_children().and(server))
}

/// The main function of a router in a thread of another program.
pub(super) fn run_in_thread(listener: StdListener, directory: &File) -> io::Result<()> {
    serve(listener, directory, HttpServer::start(Limits::new(1)))
}

fn serve(listener: StdListener, directory: &File, server: io::Result<HttpServer>) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let listener = UnixListener::from_std(listener)?;
        let mut server = match server {
            Ok(server) => server,
            Err(error) => return refuse(&listener, &error).await,
        };
        let finished = server.finished();
        tokio::select! {
            () = serve_daemons(&listener, &mut server) => {}
            () = finished => {}
            () = removed(directory) => {}
        }
        Ok(())
    })
}

/// Tells the daemon why this process can't work.
async fn refuse(listener: &UnixListener, error: &io::Error) -> io::Result<()> {
    let mut connection = Connection(listener.accept().await?.0);
    connection.receive::<Order>(MAX_ORDER).await?;
    let failure = Some(format!("failed to drop privileges and start threads: {error}"));
    connection.send(&Answer { failure, ..Answer::default() }, &[]).await
}

/// Serves one daemon after the other, until the order to exit.
async fn serve_daemons(listener: &UnixListener, server: &mut HttpServer) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Too many open files, for instance.
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        if serve_daemon(Connection(stream), server).await.is_ok() {
            return;
        }
        // The daemon has ended before it passed the sockets.
        if server.listeners().next().is_none() {
            server.retire().await;
        }
    }
}

/// Returns `Ok` if the process must exit, and an error if the daemon has ended.
async fn serve_daemon(mut connection: Connection, server: &mut HttpServer) -> io::Result<()> {
    loop {
        let (order, fds) = connection.receive::<Order>(MAX_ORDER).await?;
        let (mut answer, mut attached) = (Answer::default(), Vec::new());
        match order {
            Order::Listeners => attached.extend(server.listeners().map(AsFd::as_fd)),
            Order::Configure { config, kept } => {
                server.log_to(<[OwnedFd; 2]>::try_from(fds).ok().map(|fds| fds.map(File::from)));
                answer.unusable = server.configure(config, &kept);
            }
            Order::Accept => answer.failure = accept(server, fds).err().map(|error| error.to_string()),
            Order::Retire { tasks, tls_tasks } => {
                server.replace_tasks(tasks, &tls_tasks);
                server.retire().await;
            }
            Order::Report => {}
            Order::Exit => {
                server.retire().await;
                return Ok(());
            }
        }
        (answer.busy, answer.verification) = (server.busy(), server.verification());
        (answer.traffic, answer.route_traffic) = (server.traffic().take_services(), server.traffic().take_routes());
        connection.send(&answer, &attached).await?;
    }
}

fn accept(server: &mut HttpServer, sockets: Vec<OwnedFd>) -> io::Result<()> {
    sockets.into_iter().map(TcpListener::from).try_for_each(|listener| {
        let has_tls = listener.local_addr()?.port() == ports::HTTPS;
        server.accept(listener, has_tls)
    })
}
