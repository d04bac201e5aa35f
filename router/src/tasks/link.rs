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
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout_at;
use tokio_util::task::AbortOnDropHandle;

use super::pace::PacedReader;
use super::tls::task_connector;
use super::upload::Upload;
use crate::limits::{MAX_BUFFER, MAX_HEAD, MAX_HEADERS, MAX_STREAMS};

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

/// What a request needs of its connection.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct LinkKind {
    pub(super) is_http2: bool,
    /// The name in the TLS handshake; `None`: no TLS. Servers refuse a request for another name than this one.
    pub(super) server_name: Option<ServerName<'static>>,
}

/// Why there is no connection to a task.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    /// The task accepts no connection, or answers with another protocol than TLS.
    #[error(transparent)]
    Unusable(#[from] io::Error),
    /// The name and the protocol in the handshake come from the request, so the task may work for other requests.
    #[error("the TLS handshake failed")]
    Handshake(#[source] io::Error),
}

impl OpenError {
    fn of_handshake(error: io::Error) -> Self {
        match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidMessage(_)) => Self::Unusable(error),
            _ => Self::Handshake(error),
        }
    }
}

/// A connection to a task. It is closed when its last user drops it.
pub(super) struct Link {
    pub(super) kind: LinkKind,
    sender: RequestSender,
    driver: Arc<AbortOnDropHandle<()>>,
}

enum RequestSender {
    Http1(http1::SendRequest<Upload>),
    Http2(http2::SendRequest<Upload>),
}

impl Link {
    pub(super) async fn open(address: SocketAddr, kind: LinkKind, limit: Duration) -> Result<Self, OpenError> {
        let deadline = tokio::time::Instant::now() + limit;
        let stream = timeout_at(deadline, TcpStream::connect(address)).await.map_err(io::Error::from)??;
        stream.set_nodelay(true)?;
        SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
        let Some(name) = kind.server_name.clone() else { return Ok(Self::start(stream.into_split(), kind).await?) };
        let handshake = async {
            let stream = Box::pin(task_connector(kind.is_http2)?.connect(name, stream)).await?;
            Self::start(tokio::io::split(stream), kind).await
        };
        timeout_at(deadline, handshake).await.map_err(io::Error::from).flatten().map_err(OpenError::of_handshake)
    }

    async fn start(
        (reader, writer): (impl AsyncRead + Send + Unpin + 'static, impl AsyncWrite + Send + Unpin + 'static),
        kind: LinkKind,
    ) -> io::Result<Self> {
        // The error of a connection also reaches its requests.
        let (sender, driver) = if kind.is_http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            // Clients that don't read can't use up the window of the others.
            builder
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(STREAM_WINDOW * MAX_STREAMS);
            builder.max_header_list_size(MAX_HEAD).max_send_buf_size(MAX_BUFFER);
            let stream = TokioIo::new(tokio::io::join(reader, writer));
            let (sender, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;
            (RequestSender::Http2(sender), tokio::spawn(connection.map(drop)))
        } else {
            let mut builder = http1::Builder::new();
            // The client gets each header in its regular form, so it can't read one differently.
            builder
                .allow_spaces_after_header_name_in_responses(true)
                .allow_obsolete_multiline_headers_in_responses(true);
            builder.max_buf_size(MAX_BUFFER).max_headers(MAX_HEADERS);
            let stream = TokioIo::new(tokio::io::join(PacedReader::new(reader), writer));
            let (sender, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;
            (RequestSender::Http1(sender), tokio::spawn(connection.with_upgrades().map(drop)))
        };
        Ok(Self { kind, sender, driver: Arc::new(AbortOnDropHandle::new(driver)) })
    }

    /// The error contains the request if nothing of it was sent.
    pub(super) fn send(
        &mut self,
        request: Request<Upload>,
    ) -> impl Future<Output = Result<Response<Incoming>, Box<TrySendError<Request<Upload>>>>> + use<> {
        let response = match &mut self.sender {
            RequestSender::Http1(sender) => Either::Left(sender.try_send_request(request)),
            RequestSender::Http2(sender) => Either::Right(sender.try_send_request(request)),
        };
        response.map(|result| result.map_err(Box::new))
    }

    /// Another handle, if the connection carries several requests at a time.
    pub(super) fn share(&self) -> Option<Self> {
        let RequestSender::Http2(sender) = &self.sender else { return None };
        Some(Self {
            kind: self.kind.clone(),
            sender: RequestSender::Http2(sender.clone()),
            driver: self.driver.clone(),
        })
    }

    fn can_send(&self) -> bool {
        match &self.sender {
            RequestSender::Http1(sender) => sender.is_ready(),
            RequestSender::Http2(sender) => sender.is_ready() && Arc::strong_count(&self.driver) < MAX_STREAMS as usize,
        }
    }
}

/// Connections with the time of their last use, the latest last.
#[derive(Default)]
pub(super) struct LinkPool(Vec<(Link, Instant)>);

impl LinkPool {
    pub(super) fn take(&mut self, kind: &LinkKind, is_repeatable: bool) -> Option<Link> {
        let index = self.0.iter().rposition(|(link, _)| link.kind == *kind && link.can_send())?;
        let (link, used) = self.0.remove(index);
        (is_repeatable || used.elapsed() < SAFE_IDLE).then_some(link)
    }

    pub(super) fn put(&mut self, link: Link) {
        let is_closed = matches!(&link.sender, RequestSender::Http1(sender) if sender.is_closed());
        if self.0.len() < MAX_POOLED && !is_closed {
            self.0.push((link, Instant::now()));
        }
    }

    pub(super) fn close_idle(&mut self) {
        self.0.retain(|(_, used)| used.elapsed() < MAX_IDLE);
    }
}
