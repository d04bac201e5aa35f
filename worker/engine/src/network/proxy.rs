//! Answers IPv6 clients of published TCP ports. The kernel forwards a port in one address family only; containers usually have
//! IPv4 addresses, and nothing can be forwarded from `::1`. As Docker's proxy does, this one listens on IPv6 addresses of the node
//! and connects to the port's IPv4 side. Its connections end with the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::net::{Shutdown, shutdown, sockopt};
use skep_net_plan::{BoundPort, Desired, Protocol, PublishedPort};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::network::listeners;
use crate::network::node::Local;

/// Clients that may be connected to one port at the same time.
const MAX_CLIENTS: usize = 1024;
/// Connections that wait to be accepted.
const BACKLOG: u32 = 1024;
/// How long connections stay open after their port is withdrawn. A task that stops can finish its requests in this time.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The address at which the proxy connects to a published port. Not 127.0.0.1: while a service has no ready task, the kernel does not
/// forward its port, and other machines would reach a program that listens there.
const RELAY: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 6, 1));

/// IPv6 addresses with ports on which the node answers, each with the IPv4 address to connect to.
type Forwards = BTreeMap<SocketAddr, SocketAddr>;

/// The ports of services and of their tasks, each with its address (`None` = all) and number. Also has the ports that users'
/// containers publish on all addresses.
fn tcp_ports<'a>(desired: &'a Desired, local: &'a Local) -> impl Iterator<Item = (Option<IpAddr>, u16)> + 'a {
    let ingress = desired.services.values().flat_map(|service| &service.ports);
    let ingress = ingress.map(|port| (port.address, port.protocol, port.published));
    let unbound = desired.attachments.values().flat_map(|sandbox| &sandbox.host_ports);
    let unbound = unbound.map(|port| (None, port.protocol, port.published));
    let of_tasks = desired.bound_ports.iter().filter(|(id, _)| !local.bound_ports.contains_key(*id));
    let bound = of_tasks.flat_map(|(_, ports)| ports).map(|at| (Some(at.address), at.port.protocol, at.port.published));
    let all = ingress.chain(unbound).chain(bound);
    all.filter(|(_, protocol, _)| *protocol == Protocol::Tcp).map(|(address, _, port)| (address, port))
}

/// Publishes the TCP ports that services have on an IPv6 address on [`RELAY`] too, so that the proxy reaches them. Pure.
pub(super) fn add_relay_ports(desired: &mut Desired) {
    let needs_relay = |address: IpAddr, protocol| address.is_ipv6() && protocol == Protocol::Tcp;
    for service in desired.services.values_mut() {
        let ports = service.ports.iter().filter(|port| port.address.is_some_and(|at| needs_relay(at, port.protocol)));
        let relays: BTreeSet<_> = ports.map(|port| PublishedPort { address: Some(RELAY), ..*port }).collect();
        if !relays.is_empty() {
            Arc::make_mut(service).ports.extend(relays);
        }
    }
    for ports in desired.bound_ports.values_mut() {
        let relays = ports.iter().filter(|bound| needs_relay(bound.address, bound.port.protocol));
        let relays: BTreeSet<_> = relays.map(|bound| BoundPort { address: RELAY, ..*bound }).collect();
        ports.extend(relays);
    }
}

/// The published ports that need a proxy. `desired`: the whole configuration, if it is known. Pure.
fn wanted(local: &Local, desired: Option<&Desired>) -> Forwards {
    let mut forwards = Forwards::new();
    if let Some(desired) = desired {
        let is_open = |(_, port): &(_, u16)| !desired.sources.contains_key(&(Protocol::Tcp, *port));
        for (address, port) in tcp_ports(desired, local).filter(is_open) {
            if let from @ IpAddr::V6(_) = address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()) {
                forwards.insert((from, port).into(), (RELAY, port).into());
            }
        }
    }
    for (id, sandbox) in &local.sandboxes {
        // A source filter would see the proxy's address instead of the client's.
        let limited = local.sources.get(id);
        let is_open = |published| limited.is_none_or(|limited| !limited.contains_key(&(Protocol::Tcp, published)));
        for port in sandbox.host_ports.iter().filter(|port| port.protocol == Protocol::Tcp && is_open(port.published)) {
            let from = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port.published));
            forwards.insert(from, (RELAY, port.published).into());
        }
        let address = sandbox.networks.values().map(|at| at.address).find(|address| !address.is_unspecified());
        for bound in local.bound_ports.get(id).into_iter().flatten() {
            if let (IpAddr::V6(from), Some(to)) = (bound.address, address)
                && bound.port.protocol == Protocol::Tcp
                && is_open(bound.port.published)
            {
                forwards.insert((from, bound.port.published).into(), (to, bound.port.target).into());
            }
        }
    }
    forwards
}

/// A listener, and the clients that it has accepted.
#[derive(Debug)]
struct Proxy {
    to: SocketAddr,
    listener: OwnedFd,
    /// Number of the listening socket.
    socket: u64,
    _accepts: DropGuard,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Done now, because the task closes its socket later, and the port would count as in use until then.
        let _ = shutdown(&self.listener, Shutdown::Both);
    }
}

/// The proxies of this node.
#[derive(Debug)]
pub(crate) struct Proxies {
    runtime: Handle,
    running: Mutex<BTreeMap<SocketAddr, Proxy>>,
    /// The tasks of the proxies. A task outlives its proxy until its clients are done.
    tasks: parking_lot::Mutex<JoinSet<()>>,
}

impl Proxies {
    /// Call inside a Tokio runtime.
    pub(crate) fn new() -> Self {
        Self { runtime: Handle::current(), running: Mutex::default(), tasks: parking_lot::Mutex::default() }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Proxy>> {
        // The map is still valid after a panic.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts and stops proxies to match the published ports.
    pub(crate) fn show(&self, local: &Local, desired: Option<&Desired>) {
        let wanted = wanted(local, desired);
        let mut running = self.running();
        running.retain(|from, proxy| wanted.get(from) == Some(&proxy.to));
        for (from, to) in wanted {
            if running.contains_key(&from) {
                continue;
            }
            match self.start(from, to) {
                Ok(proxy) => drop(running.insert(from, proxy)),
                // The kernel has no IPv6, or another program listens there.
                Err(error) => tracing::debug!(address = %from, %error, "no proxy for IPv6 clients"),
            }
        }
        listeners::set_own(running.values().map(|proxy| proxy.socket).collect());
    }

    /// The TCP ports on which the node answers at `[::]`.
    pub(crate) fn ports(&self) -> BTreeSet<u16> {
        self.running().keys().filter(|from| from.ip().is_unspecified()).map(SocketAddr::port).collect()
    }

    fn start(&self, from: SocketAddr, to: SocketAddr) -> io::Result<Proxy> {
        let _runtime = self.runtime.enter();
        let socket = TcpSocket::new_v6()?;
        // The kernel forwards requests to IPv4 addresses.
        sockopt::set_ipv6_v6only(&socket, true)?;
        socket.set_reuseaddr(true)?;
        socket.bind(from)?;
        let listener = socket.listen(BACKLOG)?;
        let (socket, own) = (rustix::fs::fstat(&listener)?.st_ino, listener.as_fd().try_clone_to_owned()?);
        let (withdrawn, mut tasks) = (CancellationToken::new(), self.tasks.lock());
        while tasks.try_join_next().is_some() {}
        tasks.spawn(serve(listener, to, withdrawn.clone()));
        Ok(Proxy { to, listener: own, socket, _accepts: withdrawn.drop_guard() })
    }
}

async fn serve(listener: TcpListener, to: SocketAddr, withdrawn: CancellationToken) {
    let mut clients = JoinSet::new();
    withdrawn.run_until_cancelled(accept(listener, to, &mut clients)).await;
    // After the timeout, the remaining connections are closed.
    drop(tokio::time::timeout(DRAIN_TIMEOUT, clients.join_all()).await);
}

async fn accept(listener: TcpListener, to: SocketAddr, clients: &mut JoinSet<()>) {
    let free = Arc::new(Semaphore::new(MAX_CLIENTS));
    while let Ok(permit) = Arc::clone(&free).acquire_owned().await {
        while clients.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((client, _)) => drop(clients.spawn(async move {
                forward(client, to).await;
                drop(permit);
            })),
            // Too many open files, for instance.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn forward(mut client: TcpStream, to: SocketAddr) {
    // The client sees the end of its connection, whatever the reason.
    if let Ok(mut server) = TcpStream::connect(to).await {
        // Both ends have already decided when to send.
        let _ = client.set_nodelay(true).and(server.set_nodelay(true));
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::print_stdout)]
    use skep_net_plan::{HostPort, Sandbox};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn ipv6_clients_reach_published_ports() {
        let server = TcpListener::bind((RELAY, 0)).await.unwrap();
        let published = server.local_addr().unwrap().port();
        let port = |protocol| HostPort { protocol, published, target: 80 };
        let sandbox = Sandbox { host_ports: [Protocol::Tcp, Protocol::Udp].map(port).into(), ..Sandbox::default() };
        let mut local = Local::default();
        local.sandboxes.insert("c".to_owned(), Arc::new(sandbox));
        let proxies = Proxies::new();
        proxies.show(&local, None);
        if proxies.ports().is_empty() {
            return println!("UNTESTED: IPv6 clients of published ports (this machine has no IPv6)");
        }
        let answer = async {
            let (mut client, _) = server.accept().await.unwrap();
            client.write_all(b"hello").await.unwrap();
        };
        let ask = async {
            let mut text = String::new();
            let mut stream = TcpStream::connect((Ipv6Addr::LOCALHOST, published)).await.unwrap();
            stream.read_to_string(&mut text).await.unwrap();
            text
        };
        assert_eq!(tokio::join!(answer, ask).1, "hello");
        assert!(
            listeners::taken([(None, Protocol::Tcp, published)]).len() == 1,
            "only the server counts as a listener"
        );
        proxies.show(&Local::default(), None);
        assert!(proxies.ports().is_empty());
        drop(server);
        assert!(listeners::taken([(None, Protocol::Tcp, published)]).is_empty());
    }
}
