//! Serves the sockets of one sandbox: answers the names on its networks, and forwards other queries to upstream
//! servers.
//!
//! The number of pending queries and connections is limited, and every upstream query has a deadline.

use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skep_net_plan::{NameTable, Scope};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::control::{QueryCounts, Sockets};
use crate::reply::{Reply, failure, reply};
use crate::upstream;

/// The most queries of one sandbox that wait for upstream servers.
const MAX_PENDING: usize = 128;
/// The most TCP connections of one sandbox.
const MAX_CONNECTIONS: usize = 16;
/// The largest query in bytes.
const MAX_QUESTION: usize = 4096;
/// How long a TCP connection may be idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The common state of a sandbox's tasks.
struct ResolverState {
    names: watch::Receiver<NameTable>,
    scope: watch::Receiver<Scope>,
    stop: CancellationToken,
    pending: Arc<Semaphore>,
    counts: Arc<Mutex<QueryCounts>>,
    /// Rotates the order of several addresses, because many clients use the first one.
    rotation: AtomicUsize,
}

/// Serves the sockets. After `stop`, the task leaves new queries in them, and ends when it has answered the others.
pub(crate) fn spawn(
    sockets: &Sockets,
    names: watch::Receiver<NameTable>,
    scope: watch::Receiver<Scope>,
    counts: Arc<Mutex<QueryCounts>>,
    stop: CancellationToken,
) -> io::Result<AbortOnDropHandle<()>> {
    let udp = UdpSocket::from_std(sockets.udp.as_ref().ok_or(rustix::io::Errno::MFILE)?.try_clone()?.into())?;
    let tcp = TcpListener::from_std(sockets.tcp.try_clone()?.into())?;
    let pending = Arc::new(Semaphore::new(MAX_PENDING));
    let shared = Arc::new(ResolverState { names, scope, stop, pending, counts, rotation: AtomicUsize::new(0) });
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::join!(serve_udp(udp, shared.clone()), serve_tcp(tcp, shared));
    })))
}

impl ResolverState {
    /// Answers a query locally, or returns the upstream servers to ask.
    fn local(&self, question: &[u8], udp: bool) -> Reply {
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let (names, scope) = (self.names.borrow(), self.scope.borrow());
        // A defect that one packet triggers must not end the sandbox's task.
        let decide = AssertUnwindSafe(|| reply(question, &names, &scope, rotation, udp));
        let reply = catch_unwind(decide).unwrap_or(Reply::Nothing);
        self.counts.lock().local += u64::from(matches!(reply, Reply::Answer(_)));
        reply
    }

    /// Forwards a query to upstream servers.
    async fn forward(&self, question: &[u8], servers: &[SocketAddr], udp: bool) -> Vec<u8> {
        let Some(answer) = upstream::ask(question, servers, udp).await else { return self.fail(question) };
        self.counts.lock().forwarded += 1;
        answer
    }

    fn fail(&self, question: &[u8]) -> Vec<u8> {
        self.counts.lock().failed += 1;
        failure(question)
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
            () = shared.stop.cancelled() => break,
        };
        // An error usually reports that a client closed its socket before the answer. If the socket itself failed, the
        // next call reports it.
        let Ok((length, client)) = received else {
            tokio::time::sleep(Duration::from_millis(5)).await;
            continue;
        };
        let question = buffer.get(..length).unwrap_or_default();
        match shared.local(question, true) {
            Reply::Answer(answer) => {
                let _ = socket.send_to(&answer, client).await;
            }
            Reply::Forward(servers) => {
                // At the limit, queries are refused without starting a task.
                let Ok(permit) = shared.pending.clone().try_acquire_owned() else {
                    let _ = socket.send_to(&shared.fail(question), client).await;
                    continue;
                };
                let (socket, question, shared) = (socket.clone(), question.to_vec(), shared.clone());
                asking.spawn(async move {
                    let answer = shared.forward(&question, &servers, true).await;
                    drop(permit);
                    let _ = socket.send_to(&answer, client).await;
                });
                while asking.try_join_next().is_some() {}
            }
            Reply::Nothing => {}
        }
    }
    while asking.join_next().await.is_some() {}
}

async fn serve_tcp(listener: TcpListener, shared: Arc<ResolverState>) {
    let mut clients = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if clients.len() < MAX_CONNECTIONS => accepted,
            Some(_) = clients.join_next() => continue,
            () = shared.stop.cancelled() => break,
        };
        match accepted {
            Ok((stream, _)) => {
                clients.spawn(serve_client(stream, shared.clone()));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
    while clients.join_next().await.is_some() {}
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
            Reply::Answer(answer) => answer,
            Reply::Forward(servers) => match shared.pending.try_acquire() {
                Ok(_permit) => shared.forward(&question, &servers, false).await,
                Err(_) => shared.fail(&question),
            },
            Reply::Nothing => return None,
        };
        let mut framed = u16::try_from(answer.len()).ok()?.to_be_bytes().to_vec();
        framed.extend(answer);
        timeout(IDLE_TIMEOUT, stream.write_all(&framed)).await.ok()?.ok()?;
    }
}
