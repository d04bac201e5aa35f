//! One connection of a client: the PROXY header, the TLS handshake, HTTP, and another protocol after an upgrade.

use std::io;
use std::net::{IpAddr, TcpStream};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::time::{sleep, timeout};

use super::activity::Liveness;
use super::batch::BatchedStream;
use super::request::{ClientConnection, answer};
use super::state::ServerState;
use super::stream::{ClientSocket, Duplex, Http2Reader, ObservedStream};
use super::tls;
use crate::limits::{MAX_BUFFER, MAX_CANCELLED, MAX_HEAD, MAX_HEADERS, MAX_STREAMS};
use crate::quota::Share;
use crate::rules::escape;
use crate::rules::framing::Framing;
use crate::rules::headers::Sender;

/// The bytes that an HTTP/2 client may send ahead on one stream: 10 MB/s at a round trip of 50 ms.
const STREAM_WINDOW: u32 = 512 << 10;
/// The unsent bytes of an HTTP/2 response below which it takes the next part from its task: one frame.
const STREAM_BUFFER: usize = 16 << 10;
/// The buffer for each direction after an upgrade. Most WebSockets are idle, and their messages are small.
const RELAY_BUFFER: usize = 4096;

/// A connection on its way to the thread that serves it.
pub(super) struct Accepted {
    pub(super) stream: TcpStream,
    pub(super) peer: IpAddr,
    pub(super) has_tls: bool,
    pub(super) thread: usize,
    pub(super) share: Share,
}

/// Serves a connection until it ends. An error concerns only its client.
///
/// Each phase is boxed, so that an open connection holds only the memory of its current one.
pub(super) async fn serve(state: Arc<ServerState>, accepted: Accepted) -> io::Result<()> {
    let Accepted { stream, peer, has_tls, thread, share: _share } = accepted;
    let (stream, sender, is_http2) =
        Box::pin(timeout(state.limits.head, greet(&state, stream, peer, has_tls))).await??;
    let (activity, upgraded, unread) = Default::default();
    let client = Arc::new(ClientConnection { state, sender, thread, activity, upgraded, unread });
    if is_http2 {
        serve_http2(&client, stream).await;
        return Ok(());
    }
    let Some(mut stream) = serve_http1(&client, stream).await else { return Ok(()) };
    let upgraded = client.upgraded.lock().take();
    match upgraded {
        Some(task) => Box::pin(relay(stream, task)).await,
        None => timeout(client.state.limits.client_stall, stream.shutdown()).await?,
    }
}

/// Reads all that precedes HTTP. Also returns whether the client speaks HTTP/2.
async fn greet(
    state: &ServerState,
    stream: TcpStream,
    peer: IpAddr,
    has_tls: bool,
) -> io::Result<(Box<dyn Duplex>, Sender, bool)> {
    let mut socket = ClientSocket::new(stream)?;
    let proxied = if state.trusts(peer) { socket.proxied_client().await? } else { None };
    let sender = Sender::new(proxied.unwrap_or(peer), has_tls);
    if !has_tls {
        let is_http2 = socket.starts_with(b"PRI * HTTP/2").await?;
        return Ok((Box::new(socket), sender, is_http2));
    }
    let mut stream = Box::new(state.tls.accept(socket).await?);
    match stream.get_ref().1.alpn_protocol() {
        // The handshake was the whole answer to the challenge.
        Some(tls::ACME) => stream.shutdown().await.and(Err(io::ErrorKind::ConnectionAborted.into())),
        Some(tls::HTTP2) => Ok((stream, sender, true)),
        _ => Ok((stream, sender, false)),
    }
}

/// Returns the stream after the last response, unless the client is too slow.
///
/// hyper keeps 16 kB of buffers for a connection. Among many connections, an idle one therefore waits without hyper.
async fn serve_http1(client: &Arc<ClientConnection>, stream: Box<dyn Duplex>) -> Option<Box<dyn Duplex>> {
    client.activity.lock().framing = Some(Framing::default());
    let mut stream =
        ObservedStream { stream, activity: client.activity.clone(), first_byte: None, escaped: Bytes::new() };
    loop {
        tokio::select! {
            biased;
            byte = stream.stream.read_u8() => match byte {
                Ok(byte) => stream.first_byte = Some(byte),
                Err(_) => break,
            },
            liveness = check(client) => match liveness {
                Liveness::Keep => continue,
                Liveness::Finish | Liveness::Cut => break,
            },
        }
        if Box::pin(serve_requests(client, &mut stream)).await?.is_break() {
            break;
        }
    }
    Some(stream.stream)
}

/// Serves HTTP/1 requests. `Continue`: the connection is idle. `None`: the client is too slow.
async fn serve_requests(client: &Arc<ClientConnection>, stream: &mut ObservedStream) -> Option<ControlFlow<()>> {
    let mut connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_header_size(MAX_HEAD as usize)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_BUFFER)
        .serve_connection(TokioIo::new(stream), service_fn(|request| answer(client.clone(), request)));
    loop {
        let is_crowded = client.state.is_crowded();
        let progress = std::future::poll_fn(|context| match connection.poll_without_shutdown(context) {
            Poll::Pending if is_crowded && client.activity.lock().is_between_requests() => {
                Poll::Ready(ControlFlow::Continue(()))
            }
            polled => polled.map(|_| ControlFlow::Break(())),
        });
        tokio::select! {
            biased;
            flow = progress => {
                let parts = connection.into_parts();
                if !parts.read_buf.is_empty() || !parts.io.inner().escaped.is_empty() {
                    // If an upgrade was accepted, the client has sent these bytes before it had the 101.
                    client.upgraded.lock().take();
                }
                return Some(flow);
            }
            liveness = check(client) => match liveness {
                Liveness::Keep => {}
                Liveness::Finish => std::pin::Pin::new(&mut connection).graceful_shutdown(),
                Liveness::Cut => return None,
            },
        }
    }
}

/// The library limits CONTINUATION frames, and streams that are reset before the router has seen them.
async fn serve_http2(client: &Arc<ClientConnection>, stream: Box<dyn Duplex>) {
    let stream = BatchedStream::new(stream);
    let io = TokioIo::new(tokio::io::join(Http2Reader::new(stream.clone()), stream.clone()));
    let mut connection = Box::pin(
        http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(MAX_STREAMS)
            .max_header_list_size(MAX_HEAD)
            .header_table_size(escape::TABLE_SIZE)
            .max_send_buf_size(STREAM_BUFFER)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(2 * STREAM_WINDOW)
            .serve_connection(io, service_fn(|request| answer(client.clone(), request))),
    );
    loop {
        let ended =
            std::future::poll_fn(|context| match (connection.as_mut().poll(context), stream.poll_send(context)) {
                (Poll::Ready(_), _) | (_, Poll::Ready(Err(_))) => Poll::Ready(()),
                _ if client.activity.lock().cancelled >= MAX_CANCELLED => Poll::Ready(()),
                _ => Poll::Pending,
            });
        tokio::select! {
            biased;
            () = ended => return,
            liveness = check(client) => match liveness {
                Liveness::Keep if !client.state.is_retired() => {}
                Liveness::Keep | Liveness::Finish => connection.as_mut().graceful_shutdown(),
                Liveness::Cut => return,
            },
        }
    }
}

/// Waits for the next check of the connection's timeouts.
async fn check(client: &ClientConnection) -> Liveness {
    let ServerState { limits, connections, .. } = &*client.state;
    let interval = limits.head / 4;
    // A client that keeps its connection busy must not postpone the check by using up the task's budget.
    tokio::task::coop::unconstrained(sleep(interval)).await;
    client.activity.lock().check(interval, limits, client.state.is_retired() || connections.is_scarce())
}

/// Copies the bytes of an upgraded connection. It has no timeout: TCP keepalive finds a dead end.
async fn relay(mut client: Box<dyn Duplex>, task: Upgraded) -> io::Result<()> {
    copy_bidirectional_with_sizes(&mut client, &mut TokioIo::new(task), RELAY_BUFFER, RELAY_BUFFER).await.map(drop)
}
