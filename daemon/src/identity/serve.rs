//! Serves gRPC to other nodes: accepts connections with [`accept()`] and authenticates requests with [`super::guard`].
//!
//! Connections without a certificate are for joining only. Their number is limited by [`ConnectionSlots`], and each is closed after
//! a deadline.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use skep_manager::ca::certificate;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::server::TlsStream;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use super::accept::{ACCEPT_QUEUE, Accepted, accept};
use super::connection_slots::{ConnectionLimits, ConnectionSlots};
use super::guard::{Caller, GuardLayer, PeerCheck};
use super::{Error, Holder};

/// The limits of connections without a certificate. This is also the number of nodes that can join at the same moment.
const UNAUTHENTICATED_LIMITS: ConnectionLimits = ConnectionLimits { total: 128, per_address: 64 };

/// Connections without a certificate are closed after this time. A join needs two calls.
const UNAUTHENTICATED_DEADLINE: Duration = Duration::from_secs(30);

/// The HTTP/2 flow-control window of a call. A slow reader of logs needs this much memory for each worker that sends logs.
const STREAM_WINDOW: u32 = 128 << 10;

/// The flow-control window of a connection. A worker sends up to 128 logs at a time. Even if none of them is read, the window must
/// have space for the worker's heartbeats: without them, the worker is marked as down.
const CONNECTION_WINDOW: u32 = 160 * STREAM_WINDOW;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long unfinished calls may continue after the server was stopped.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The parameters of [`serve`].
pub struct Serving {
    /// The socket for new connections.
    pub listener: TcpListener,
    /// The services.
    pub routes: Routes,
    /// This node's identity.
    pub holder: Holder,
    /// An additional check of callers.
    pub peer_check: Option<PeerCheck>,
}

impl std::fmt::Debug for Serving {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Serving").field("listener", &self.listener).finish_non_exhaustive()
    }
}

/// Serves until `stop` is cancelled. Then it accepts no more calls, waits up to 5 s for unfinished ones, and closes all
/// connections.
///
/// # Errors
/// The server failed.
pub async fn serve(serving: Serving, stop: CancellationToken) -> Result<(), Error> {
    let Serving { listener, routes, holder, peer_check } = serving;
    let (connections, incoming) = mpsc::channel(ACCEPT_QUEUE);
    let close_all = CancellationToken::new();
    let _close_on_return = close_all.clone().drop_guard();
    let guard = GuardLayer { clock: holder.clock().clone(), peer_check };
    let (unauthenticated, current_identity) = (ConnectionSlots::new(UNAUTHENTICATED_LIMITS), holder.clone());
    let incoming = ReceiverStream::new(incoming)
        .map(move |accepted| Ok::<_, io::Error>(connection(accepted, &current_identity, &unauthenticated, &close_all)));
    let server = Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_INTERVAL))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .layer(guard)
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
    let config = move || Arc::clone(&holder.current().server);
    let accepting = stop.run_until_cancelled(accept(listener, config, connections));
    let forced = async {
        stop.cancelled().await;
        sleep(GRACE_PERIOD).await;
    };
    let served = async { tokio::join!(server, accepting).0 };
    tokio::select! {
        served = served => served.map_err(|e| Error::Tls(skep_common::error_chain(&e))),
        () = forced => {
            tracing::warn!("some calls were not finished after {} s and were aborted", GRACE_PERIOD.as_secs());
            Ok(())
        }
    }
}

/// Adds the identity of the client to a connection, and decides when the connection is closed.
fn connection(
    (stream, address): Accepted,
    holder: &Holder,
    unauthenticated: &ConnectionSlots,
    close_all: &CancellationToken,
) -> Connection {
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[CertificateDer<'_>]>::first);
    // The handshake has verified the signature of the certificate. This checks the cluster id.
    let peer = leaf
        .and_then(|leaf| certificate::read(leaf).ok())
        .filter(|read| read.subject.cluster_id == holder.current().subject.cluster_id)
        .map(|read| (read.subject, read.not_after));
    let close_all = close_all.clone().cancelled_owned();
    let closed: Pin<Box<dyn Future<Output = ()> + Send>> = if peer.is_some() {
        Box::pin(close_all)
    } else {
        let slot = unauthenticated.take(address.ip());
        Box::pin(async move {
            tokio::select! { () = close_all => {} () = sleep(UNAUTHENTICATED_DEADLINE) => {} () = slot.evicted().cancelled() => {} }
        })
    };
    Connection { stream, caller: Caller { address: Some(address), peer }, closed }
}

/// A connection after its handshake. Reads fail as soon as `closed` is ready.
struct Connection {
    stream: TlsStream<TcpStream>,
    caller: Caller,
    closed: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.closed.as_mut().poll(context).is_ready() {
            // A completed future must not be polled again. The new one makes all later reads fail too.
            self.closed = Box::pin(std::future::ready(()));
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
