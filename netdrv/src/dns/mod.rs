//! The DNS resolver of each sandbox at 127.0.0.11. Tasks of the daemon serve sockets that were opened in the sandbox's
//! namespace. The resolver answers names on the sandbox's networks, and forwards other queries to upstream servers.
//!
//! It never answers names of other networks. The number of pending queries and connections is limited, and every
//! upstream query has a deadline.

mod reply;
mod upstream;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use skep_net_kernel::ns::{self, Namespace};
use skep_net_plan::{DNS_ADDRESS, DNS_PORT, Desired, NameTable};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

pub(crate) use upstream::Upstream;

/// The most queries of one sandbox that wait for upstream servers.
const MAX_PENDING: usize = 128;
/// The most TCP connections of one sandbox.
const MAX_CONNECTIONS: usize = 16;
/// The largest query in bytes.
const MAX_QUESTION: usize = 4096;
/// How long a TCP connection may be idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The data that resolvers answer from. The loop publishes a new value after each change.
#[derive(Debug, Default)]
pub(crate) struct DnsData {
    pub(crate) desired: Arc<Desired>,
    pub(crate) names: NameTable,
}

/// Why a resolver could not be started.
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
    /// The async runtime could not register a socket.
    #[error("resolver of sandbox {sandbox}: {source}")]
    Register {
        /// The sandbox.
        sandbox: String,
        /// The reason.
        source: std::io::Error,
    },
}

/// A running resolver. Dropping it stops the resolver.
#[derive(Debug)]
pub(crate) struct Resolver {
    tasks: [JoinHandle<()>; 2],
}

impl Drop for Resolver {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// The common state of a resolver's tasks.
struct ResolverState {
    sandbox: String,
    data: watch::Receiver<Arc<DnsData>>,
    upstream: Upstream,
    pending: Arc<Semaphore>,
    /// Rotates the order of several addresses, because many clients use the first one.
    rotation: AtomicUsize,
}

impl Resolver {
    /// Opens the sockets in `namespace`, and serves them.
    pub(crate) fn start(
        sandbox: &str,
        namespace: &Namespace,
        upstream: Upstream,
        data: watch::Receiver<Arc<DnsData>>,
    ) -> Result<Self, Error> {
        let at = SocketAddr::from((DNS_ADDRESS, DNS_PORT));
        let socket = |source| Error::Socket { sandbox: sandbox.to_owned(), source };
        let register = |source| Error::Register { sandbox: sandbox.to_owned(), source };
        let (udp, tcp) = namespace.listeners(at).map_err(socket)?;
        let udp = UdpSocket::from_std(udp).map_err(register)?;
        let tcp = TcpListener::from_std(tcp).map_err(register)?;
        let shared = Arc::new(ResolverState {
            sandbox: sandbox.to_owned(),
            data,
            upstream,
            pending: Arc::new(Semaphore::new(MAX_PENDING)),
            rotation: AtomicUsize::new(0),
        });
        Ok(Self { tasks: [tokio::spawn(serve_udp(udp, shared.clone())), tokio::spawn(serve_tcp(tcp, shared))] })
    }

    /// Whether the resolver still runs.
    pub(crate) fn alive(&self) -> bool {
        self.tasks.iter().all(|t| !t.is_finished())
    }
}

impl ResolverState {
    /// Answers a query locally, or returns the upstream servers to ask.
    fn local(&self, question: &[u8], udp: bool) -> reply::Reply {
        let data = self.data.borrow().clone();
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let sandbox = data.desired.attachments.get(&self.sandbox);
        reply::reply(question, &data.names, sandbox.map(Arc::as_ref), &data.desired.resolvers, rotation, udp)
    }

    /// Forwards a query to upstream servers.
    async fn forward(&self, question: &[u8], servers: &[SocketAddr], udp: bool) -> Vec<u8> {
        match self.upstream.ask(question, servers, udp).await {
            Some(answer) => answer,
            None => reply::failure(question),
        }
    }
}

async fn serve_udp(socket: UdpSocket, shared: Arc<ResolverState>) {
    let socket = Arc::new(socket);
    let mut asking = JoinSet::new();
    let mut buffer = vec![0; MAX_QUESTION];
    loop {
        let received = tokio::select! {
            received = socket.recv_from(&mut buffer) => received,
            Some(_) = asking.join_next() => continue,
        };
        // An error usually reports that a client closed its socket before the answer. If the socket itself failed, the
        // next call reports it.
        let Ok((length, client)) = received else {
            tokio::time::sleep(Duration::from_millis(5)).await;
            continue;
        };
        let question = buffer.get(..length).unwrap_or_default();
        match shared.local(question, true) {
            reply::Reply::Answer(answer) => {
                let _ = socket.send_to(&answer, client).await;
            }
            reply::Reply::Forward(servers) => {
                // At the limit, queries are refused without starting a task.
                let Ok(permit) = shared.pending.clone().try_acquire_owned() else {
                    let _ = socket.send_to(&reply::failure(question), client).await;
                    continue;
                };
                let (socket, shared, question) = (socket.clone(), shared.clone(), question.to_vec());
                asking.spawn(async move {
                    let answer = shared.forward(&question, &servers, true).await;
                    drop(permit);
                    let _ = socket.send_to(&answer, client).await;
                });
                while asking.try_join_next().is_some() {}
            }
            reply::Reply::Nothing => {}
        }
    }
}

async fn serve_tcp(listener: TcpListener, shared: Arc<ResolverState>) {
    let mut clients = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if clients.len() < MAX_CONNECTIONS => accepted,
            Some(_) = clients.join_next() => continue,
        };
        match accepted {
            Ok((stream, _)) => {
                clients.spawn(serve_client(stream, shared.clone()));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

/// Serves one connection: queries and answers with a length prefix (RFC 7766), one at a time.
async fn serve_client(mut stream: TcpStream, shared: Arc<ResolverState>) -> Option<()> {
    loop {
        let length = usize::from(timeout(IDLE_TIMEOUT, stream.read_u16()).await.ok()?.ok()?);
        if length > MAX_QUESTION {
            return None;
        }
        let mut question = vec![0; length];
        timeout(IDLE_TIMEOUT, stream.read_exact(&mut question)).await.ok()?.ok()?;
        let answer = match shared.local(&question, false) {
            reply::Reply::Answer(answer) => answer,
            reply::Reply::Forward(servers) => match shared.pending.try_acquire() {
                Ok(_permit) => shared.forward(&question, &servers, false).await,
                Err(_) => reply::failure(&question),
            },
            reply::Reply::Nothing => return None,
        };
        let mut framed = u16::try_from(answer.len()).ok()?.to_be_bytes().to_vec();
        framed.extend(answer);
        timeout(IDLE_TIMEOUT, stream.write_all(&framed)).await.ok()?.ok()?;
    }
}

/// Parses the address of a reverse lookup: `4.3.2.1.in-addr.arpa`, or 32 hexadecimal digits before `ip6.arpa`.
fn reversed(name: &str) -> Option<IpAddr> {
    let name = name.trim_end_matches('.');
    if let Some(digits) = name.strip_suffix(".ip6.arpa") {
        let digits: Vec<&str> = digits.split('.').rev().collect();
        let whole = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
        let address = whole.then(|| u128::from_str_radix(&digits.concat(), 16).ok())??;
        return Some(Ipv6Addr::from(address).into());
    }
    let labels: Vec<_> = name.strip_suffix(".in-addr.arpa")?.split('.').collect();
    let [d, c, b, a] = labels.as_slice() else { return None };
    Some(Ipv4Addr::new(a.parse().ok()?, b.parse().ok()?, c.parse().ok()?, d.parse().ok()?).into())
}
