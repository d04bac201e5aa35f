//! Accepts TLS connections, for the port of managers and for the Engine API.
//!
//! The number of concurrent handshakes is limited, and each has a deadline. Above the limit, [`ConnectionSlots`] closes inactive
//! connections first, so that they can't block other clients.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::server::TlsStream;

use super::connection_slots::{ConnectionLimits, ConnectionSlot, ConnectionSlots};

const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);

/// The limits of concurrent handshakes. Each needs about 40 KiB. After a restart of a manager, all nodes may connect at once;
/// nodes above the limit try again.
const HANDSHAKES: ConnectionLimits = ConnectionLimits { total: 1024, per_address: 256 };

/// The capacity of the queue of accepted connections.
pub(crate) const ACCEPT_QUEUE: usize = 64;

/// A connection after its handshake, and the address of the client.
pub(crate) type Accepted = (TlsStream<TcpStream>, SocketAddr);

/// Accepts connections until the future is dropped, which also closes unfinished handshakes. Calls `config` for each handshake, so
/// that a renewed certificate is used.
pub(crate) async fn accept(
    listener: TcpListener,
    config: impl Fn() -> Arc<ServerConfig> + Clone + Send + Sync + 'static,
    accepted: mpsc::Sender<Accepted>,
) {
    let handshakes = ConnectionSlots::new(HANDSHAKES);
    let mut tasks = JoinSet::new();
    loop {
        while tasks.try_join_next().is_some() {}
        let (tcp, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Usually too many open files. The pause avoids a busy loop.
                tracing::warn!(error = %error, "a connection can't be accepted");
                sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let (config, accepted, slot) = (config.clone(), accepted.clone(), handshakes.take(address.ip()));
        tasks.spawn(async move {
            let stream = Box::pin(timeout(HANDSHAKE_DEADLINE, handshake(tcp, address, config, &slot)));
            match slot.evicted().run_until_cancelled(stream).await {
                Some(Ok(Some(stream))) => drop(accepted.send((stream, address)).await),
                Some(Ok(None)) => {}
                Some(Err(_)) => tracing::debug!(peer = %address, "no TLS handshake within 10 s"),
                None => tracing::debug!(peer = %address, "connection closed: too many handshakes from its address"),
            }
        });
    }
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
        // Not logged: other managers connect without a handshake to check that this port is reachable.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return None,
        Err(error) => return failed(error, acceptor.take_io()).await,
    };
    slot.mark_active();
    match client_hello.into_stream(config()).into_fallible().await {
        Ok(stream) => Some(stream),
        Err((error, tcp)) => failed(error, Some(tcp)).await,
    }
}

/// Reads until the client closes the connection: closing a socket with unread data resets it, and the client would lose the TLS
/// alert.
async fn close_politely(mut tcp: TcpStream) {
    let _ = tcp.shutdown().await;
    let mut rest = [0; 4096];
    let _ =
        timeout(Duration::from_millis(500), async { while tcp.read(&mut rest).await.is_ok_and(|n| n > 0) {} }).await;
}
