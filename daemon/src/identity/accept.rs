//! Accepts TLS connections, for the port of managers and for the Engine API.
//!
//! The number of concurrent handshakes is limited, and each has a deadline. Above the limit, [`ConnectionSlots`] closes
//! inactive connections first, so that they can't block other clients.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::task::coop::unconstrained;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::server::TlsStream;

use super::connection_slots::{ConnectionLimits, ConnectionSlot, ConnectionSlots};
use super::listener::Listener;
use super::second_runtime;

const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);

/// The limits of concurrent handshakes. Each needs about 40 KiB.
const HANDSHAKES: ConnectionLimits = ConnectionLimits { total: 1024, per_address: 256 };
/// The limits of connections that wait for their handshake. After a failure of the network, all nodes connect at once.
const WAITING: ConnectionLimits = ConnectionLimits { total: 4096, per_address: 256 };
/// So many addresses begin a handshake at a time. Thousands would share the CPUs until all have reached their
/// deadlines.
const TURNS: usize = 32;
/// A handshake that takes longer no longer keeps others waiting.
const TURN_TIME: Duration = Duration::from_secs(1);
/// The limit of the pause before a connection asks for a turn again doubles between these two.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// So many unfinished handshakes run on the daemon's own runtime. [`second_runtime`] gets the others, except those of
/// managers.
const HANDSHAKES_ON_MAIN_RUNTIME: usize = 32;
/// So many connections are accepted before other tasks can run. Tokio's own limit of 128 lets the kernel's queue
/// overflow, and thousands delay Raft's messages.
const ACCEPT_BATCH: u32 = 512;
/// The most addresses in [`ManagerAddresses`].
const MAX_MANAGERS: usize = 16;

/// The capacity of the queue of accepted connections.
pub(crate) const ACCEPT_QUEUE: usize = 64;

/// A connection after its handshake, and the address of the client.
pub(crate) type Accepted = (TlsStream<TcpStream>, SocketAddr);

/// The last addresses from which managers have connected. Their next connections do not wait among those of workers.
/// Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct ManagerAddresses(Arc<Mutex<VecDeque<IpAddr>>>);

impl ManagerAddresses {
    /// Call this when a client has shown the certificate of a manager.
    pub(super) fn record(&self, address: IpAddr) {
        let mut known = self.0.lock();
        known.retain(|other| *other != address);
        known.truncate(MAX_MANAGERS - 1);
        known.push_front(address);
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.0.lock().contains(&address)
    }
}

/// Accepts connections until the future is dropped, which also closes unfinished handshakes. Calls `config` for each
/// handshake, so that a renewed certificate is used.
pub(crate) async fn accept(
    listener: impl Into<Listener>,
    config: impl Fn() -> Arc<ServerConfig> + Clone + Send + Sync + 'static,
    managers: ManagerAddresses,
    accepted: mpsc::Sender<Accepted>,
) {
    let queue = || (ConnectionSlots::new(WAITING), Arc::new(Semaphore::new(TURNS)));
    let (of_managers, of_others, handshakes) = (queue(), queue(), ConnectionSlots::new(HANDSHAKES));
    let (mut listener, mut tasks) = (listener.into(), JoinSet::new());
    for count in (1..=ACCEPT_BATCH).cycle() {
        if count == ACCEPT_BATCH {
            yield_now().await;
        }
        let next = unconstrained(listener.accept()).await;
        while tasks.try_join_next().is_some() {}
        let (tcp, address) = match next {
            Ok(accepted) => accepted,
            Err(error) => {
                // Usually too many open files. The pause avoids a busy loop.
                tracing::warn!(error = %error, "failed to accept a connection");
                sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let is_manager = managers.contains(address.ip());
        let (waiting, turns) = if is_manager { &of_managers } else { &of_others };
        let (config, accepted, place) = (config.clone(), accepted.clone(), waiting.take(address.ip()));
        let (handshakes, turns) = (handshakes.clone(), Arc::clone(turns));
        let task = async move {
            let stream = async {
                let admitted = admit(&tcp, address.ip(), &place, &handshakes, &turns);
                let (slot, turn) = place.evicted().run_until_cancelled(admitted).await??;
                drop(place);
                let stream = slot.evicted().run_until_cancelled(Box::pin(handshake(tcp, address, config, &slot)));
                let end_turn = async {
                    sleep(TURN_TIME).await;
                    drop(turn);
                    std::future::pending().await
                };
                tokio::select! {
                    stream = stream => stream?,
                    never = end_turn => never,
                }
            };
            match timeout(HANDSHAKE_DEADLINE, stream).await {
                Ok(Some(stream)) => drop(accepted.send((stream, address)).await),
                Ok(None) => {}
                Err(_) => tracing::debug!(peer = %address, "no TLS handshake within 10 s"),
            }
        };
        match (!is_manager && tasks.len() >= HANDSHAKES_ON_MAIN_RUNTIME).then(second_runtime::handle).flatten() {
            Some(runtime) => tasks.spawn_on(task, runtime),
            None => tasks.spawn(task),
        };
    }
}

/// Waits until a client has sent data, and may begin its handshake. `None`: it has closed the connection.
///
/// The order is random: in a long queue, each client would reach its deadline just before its turn. An address takes
/// one turn at most, so that it can't keep others waiting.
async fn admit<'a>(
    tcp: &TcpStream,
    address: IpAddr,
    place: &ConnectionSlot,
    handshakes: &ConnectionSlots,
    turns: &'a Semaphore,
) -> Option<(ConnectionSlot, Option<SemaphorePermit<'a>>)> {
    // Other nodes connect without a handshake to check that this port is reachable.
    tcp.peek(&mut [0]).await.ok().filter(|bytes| *bytes > 0)?;
    place.mark_active();
    let mut pause = PAUSE_MIN;
    while !handshakes.has(address) {
        // A client that has given up would use a turn for nothing.
        if tcp
            .ready(Interest::READABLE)
            .now_or_never()
            .is_some_and(|ready| ready.is_ok_and(|readiness| readiness.is_read_closed()))
        {
            return None;
        }
        if let Ok(turn) = turns.try_acquire() {
            return Some((handshakes.take(address), Some(turn)));
        }
        sleep(pause.mul_f32(rand::random())).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
    Some((handshakes.take(address), None))
}

/// Does a TLS handshake. Logs errors and returns `None` for them.
async fn handshake(
    tcp: TcpStream,
    address: SocketAddr,
    config: impl Fn() -> Arc<ServerConfig>,
    slot: &ConnectionSlot,
) -> Option<TlsStream<TcpStream>> {
    let _ = tcp.set_nodelay(true);
    let failed = async |error: io::Error, tcp: Option<TcpStream>| {
        tracing::info!(peer = %address, error = %error, "TLS handshake failed");
        if let Some(tcp) = tcp {
            close_politely(tcp).await;
        }
        None
    };
    let mut acceptor = LazyConfigAcceptor::new(Acceptor::default(), tcp);
    let client_hello = match (&mut acceptor).await {
        Ok(client_hello) => client_hello,
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return None,
        Err(error) => return failed(error, acceptor.take_io()).await,
    };
    slot.mark_active();
    match client_hello.into_stream(config()).into_fallible().await {
        Ok(stream) => Some(stream),
        Err((error, tcp)) => failed(error, Some(tcp)).await,
    }
}

/// Reads until the client closes the connection: closing a socket with unread data resets it, and the client would lose
/// the TLS alert.
async fn close_politely(mut tcp: TcpStream) {
    let _ = tcp.shutdown().await;
    let mut rest = [0; 4096];
    let _ =
        timeout(Duration::from_millis(500), async { while tcp.read(&mut rest).await.is_ok_and(|count| count > 0) {} })
            .await;
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn an_address_takes_one_turn_and_another_one_waits_for_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(b"hello").await.unwrap();
        let (tcp, _) = listener.accept().await.unwrap();
        let (first, second) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let (place, handshakes) = (ConnectionSlots::new(WAITING).take(first), ConnectionSlots::new(HANDSHAKES));
        let turns = Semaphore::new(1);
        let begin = |address| admit(&tcp, address, &place, &handshakes, &turns);
        let (_slot, turn) = begin(first).await.unwrap();
        assert!(turn.is_some() && begin(first).await.unwrap().1.is_none());
        let mut waiting = Box::pin(begin(second));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(turn);
        let (_slot, turn) = timeout(HANDSHAKE_DEADLINE, waiting).await.unwrap().unwrap();
        assert!(turn.is_some());
        drop(client);
        let given_up = timeout(HANDSHAKE_DEADLINE, begin(IpAddr::from([10, 0, 0, 3]))).await;
        assert!(given_up.unwrap().is_none());
    }
}
