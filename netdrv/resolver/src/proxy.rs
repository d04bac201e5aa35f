//! Forwards the TCP connections of one IPv6 listener to an IPv4 address. The kernel forwards a published port within
//! one address family only, and not at all from `::1`.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::Uid;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// The user id that owns the proxy's listeners. It marks them in the kernel's lists of sockets, and no process has it.
pub const PROXY_OWNER: u32 = 65_533;
/// Clients that may be connected to one port at the same time.
const MAX_CLIENTS: usize = 1024;
/// Connections that wait to be accepted.
const BACKLOG: u32 = 1024;
/// How long connections stay open after their port is withdrawn. A task that stops can finish its requests in this
/// time.
const WITHDRAWN_TIMEOUT: Duration = Duration::from_secs(600);

/// Opens a listener in the namespace of the calling thread. Call inside a Tokio runtime.
pub(crate) fn listen(address: SocketAddr) -> io::Result<OwnedFd> {
    let socket = TcpSocket::new_v6()?;
    // The kernel forwards requests to IPv4 addresses.
    sockopt::set_ipv6_v6only(&socket, true)?;
    socket.set_reuseaddr(true)?;
    // Connections inherit this. A client that has disappeared must not keep a replaced process alive.
    socket.set_keepalive(true)?;
    rustix::fs::fchown(&socket, Some(Uid::from_raw(PROXY_OWNER)), None)?;
    socket.bind(address)?;
    Ok(socket.listen(BACKLOG)?.into_std()?.into())
}

/// Accepts clients until `stop`. Their connections are tasks of `clients`, which end some time after `withdrawn`.
pub(crate) fn spawn(
    listener: &OwnedFd,
    to: SocketAddr,
    clients: TaskTracker,
    stop: CancellationToken,
    withdrawn: CancellationToken,
) -> io::Result<AbortOnDropHandle<()>> {
    let listener = TcpListener::from_std(listener.try_clone()?.into())?;
    let accept = async move {
        let free = Arc::new(Semaphore::new(MAX_CLIENTS));
        while let Ok(permit) = Arc::clone(&free).acquire_owned().await {
            let Ok((client, _)) = listener.accept().await else {
                // Too many open files, for instance.
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let withdrawn = withdrawn.clone();
            let expired = async move {
                withdrawn.cancelled().await;
                sleep(WITHDRAWN_TIMEOUT).await;
            };
            clients.spawn(async move {
                tokio::select! {
                    () = forward(client, to) => {}
                    () = expired => {}
                }
                drop(permit);
            });
        }
    };
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        stop.run_until_cancelled(accept).await;
    })))
}

async fn forward(mut client: TcpStream, to: SocketAddr) {
    // The client sees the end of its connection, whatever the reason.
    if let Ok(mut server) = TcpStream::connect(to).await {
        // Both ends have already decided when to send.
        let _ = client.set_nodelay(true).and(server.set_nodelay(true));
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    }
}
