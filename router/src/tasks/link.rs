//! Connections to a task, and the pool of those that can take a request.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::Either;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

use super::pace::PacedReader;
use super::upload::Upload;
use crate::limits::{MAX_BUFFER, MAX_HEAD, MAX_STREAMS};

/// Idle connections are closed after this time, which is before Node.js and Apache close them (5 s).
const MAX_IDLE: Duration = Duration::from_secs(3);
/// A request that can't be repeated takes no connection that was idle for longer: Gunicorn closes after 2 s.
const SAFE_IDLE: Duration = Duration::from_millis(900);
/// Idle connections of one thread to one task: enough for the requests that arrive at once on a busy node.
const MAX_POOLED: usize = 1024;
/// The bytes that a task may send ahead on one HTTP/2 stream.
const STREAM_WINDOW: u32 = 256 << 10;
/// Ends a silent connection to a dead node after 30 s.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(5)).with_retries(3);

/// A connection to a task. It is closed when its last user drops it.
pub(super) enum Link {
    Http1 { sender: http1::SendRequest<Upload>, _driver: AbortOnDropHandle<()> },
    Http2 { sender: http2::SendRequest<Upload>, driver: Arc<AbortOnDropHandle<()>> },
}

impl Link {
    pub(super) async fn open(address: SocketAddr, is_http2: bool) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
        // The error of a connection also reaches its requests.
        if is_http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            // Clients that don't read can't use up the window of the others.
            builder
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(STREAM_WINDOW * MAX_STREAMS);
            builder.max_header_list_size(MAX_HEAD).max_send_buf_size(MAX_BUFFER);
            let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
            Ok(Self::Http2 { sender, driver: Arc::new(AbortOnDropHandle::new(tokio::spawn(connection.map(drop)))) })
        } else {
            let (reader, writer) = stream.into_split();
            let stream = TokioIo::new(tokio::io::join(PacedReader::new(reader), writer));
            let handshake = http1::Builder::new().max_buf_size(MAX_BUFFER).handshake(stream);
            let (sender, connection) = handshake.await.map_err(io::Error::other)?;
            Ok(Self::Http1 {
                sender,
                _driver: AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades().map(drop))),
            })
        }
    }

    /// The error contains the request if nothing of it was sent.
    pub(super) fn send(
        &mut self,
        request: Request<Upload>,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<Upload>>>> + use<> {
        match self {
            Self::Http1 { sender, .. } => Either::Left(sender.try_send_request(request)),
            Self::Http2 { sender, .. } => Either::Right(sender.try_send_request(request)),
        }
    }

    /// Another handle, if the connection carries several requests at a time.
    pub(super) fn share(&self) -> Option<Self> {
        match self {
            Self::Http1 { .. } => None,
            Self::Http2 { sender, driver } => Some(Self::Http2 { sender: sender.clone(), driver: driver.clone() }),
        }
    }

    fn can_send(&self, is_http2: bool) -> bool {
        match self {
            Self::Http1 { sender, .. } => !is_http2 && sender.is_ready(),
            Self::Http2 { sender, driver } => {
                is_http2 && sender.is_ready() && Arc::strong_count(driver) < MAX_STREAMS as usize
            }
        }
    }
}

/// Connections with the time of their last use, the latest last.
#[derive(Default)]
pub(super) struct LinkPool(Vec<(Link, Instant)>);

impl LinkPool {
    pub(super) fn take(&mut self, is_http2: bool, is_repeatable: bool) -> Option<Link> {
        let index = self.0.iter().rposition(|(link, _)| link.can_send(is_http2))?;
        let (link, used) = self.0.remove(index);
        (is_repeatable || used.elapsed() < SAFE_IDLE).then_some(link)
    }

    pub(super) fn put(&mut self, link: Link) {
        let is_closed = matches!(&link, Link::Http1 { sender, .. } if sender.is_closed());
        if self.0.len() < MAX_POOLED && !is_closed {
            self.0.push((link, Instant::now()));
        }
    }

    pub(super) fn close_idle(&mut self) {
        self.0.retain(|(_, used)| used.elapsed() < MAX_IDLE);
    }
}
