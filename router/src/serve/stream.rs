//! The byte streams of a client: the socket below TLS, and the observed stream above it.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use proxy_header::{ParseConfig, ProxyHeader};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use super::activity::Activity;
use crate::rules::escape::{Http2Paths, escape_positions};

/// The longest PROXY header. Those of cloud providers have about 100 bytes.
const MAX_PROXY_HEADER: usize = 4096;
/// How long data is discarded after the last response. Closing with unread data would reset the connection, and the
/// client could lose that response.
const LINGER: Duration = Duration::from_secs(2);
/// Unsent bytes in the kernel. With its default of megabytes, the progress of a slow client would not be visible.
const MAX_UNSENT: u32 = 128 << 10;
/// Ends the WebSockets and streams of a client that has disappeared, after two minutes.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(15)).with_retries(4);

/// A client's socket, whose first bytes can be examined.
pub(super) struct ClientSocket {
    stream: TcpStream,
    unread: Vec<u8>,
    linger: Option<Pin<Box<Sleep>>>,
}

impl ClientSocket {
    pub(super) fn new(stream: std::net::TcpStream) -> io::Result<Self> {
        let socket = SockRef::from(&stream);
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(&KEEPALIVE)?;
        socket.set_tcp_notsent_lowat(MAX_UNSENT)?;
        Ok(Self { stream: TcpStream::from_std(stream)?, unread: Vec::new(), linger: None })
    }

    pub(super) async fn starts_with(&mut self, start: &[u8]) -> io::Result<bool> {
        while self.unread.len() < start.len() && start.starts_with(&self.unread) {
            self.read_ahead().await?;
        }
        Ok(self.unread.starts_with(start))
    }

    /// Removes a PROXY header of version 1 or 2, if there is one. Returns the client that it names.
    pub(super) async fn proxied_client(&mut self) -> io::Result<Option<IpAddr>> {
        if !self.starts_with(b"PROXY ").await? && !self.starts_with(b"\r\n\r\n\0").await? {
            return Ok(None);
        }
        loop {
            match ProxyHeader::parse(&self.unread, ParseConfig { include_tlvs: false, ..ParseConfig::default() }) {
                Ok((header, length)) => {
                    let client = header.proxied_address().map(|addresses| addresses.source.ip().to_canonical());
                    self.unread = self.unread.split_off(length);
                    return Ok(client);
                }
                Err(proxy_header::Error::BufferTooShort) if self.unread.len() < MAX_PROXY_HEADER => {}
                Err(error) => return Err(io::Error::other(error)),
            }
            self.read_ahead().await?;
        }
    }

    async fn read_ahead(&mut self) -> io::Result<()> {
        self.unread.reserve(MAX_PROXY_HEADER);
        if self.stream.read_buf(&mut self.unread).await? == 0 {
            Err(io::ErrorKind::UnexpectedEof.into())
        } else {
            Ok(())
        }
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.linger.is_some() {
            return Poll::Ready(Ok(()));
        }
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..length]);
        self.unread = self.unread[length..].to_vec();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match parts {
            // `send` takes a shorter way through the kernel than `writev`.
            [only] => self.poll_write(context, only),
            _ => Pin::new(&mut self.stream).poll_write_vectored(context, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, linger, .. } = self.get_mut();
        if linger.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(context))?;
        }
        let (linger, mut space) = (linger.get_or_insert_with(|| Box::pin(sleep(LINGER))), [0; 8192]);
        while linger.as_mut().poll(context).is_pending() {
            let mut discarded = ReadBuf::new(&mut space);
            ready!(Pin::new(&mut *stream).poll_read(context, &mut discarded))?;
            if discarded.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// A stream with or without TLS.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The stream of an HTTP/1 connection, which reports to its [`Activity`].
pub(super) struct ObservedStream {
    pub(super) stream: Box<dyn Duplex>,
    pub(super) activity: Arc<Mutex<Activity>>,
    /// The byte that has ended the wait of an idle connection.
    pub(super) first_byte: Option<u8>,
    /// Bytes with an escaped target that hyper has not read yet.
    pub(super) escaped: Bytes,
}

impl AsyncRead for ObservedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if pass_on(&mut self.escaped, buffer) {
            return Poll::Ready(Ok(()));
        }
        let start = buffer.filled().len();
        if let Some(byte) = self.first_byte.take_if(|_| buffer.remaining() > 0) {
            buffer.put_slice(&[byte]);
        }
        // The first byte comes with the following ones, because hyper doubles its buffer after an incomplete head.
        if Pin::new(&mut self.stream).poll_read(context, buffer)?.is_pending() && buffer.filled().len() == start {
            return Poll::Pending;
        }
        let Self { activity, escaped, .. } = &mut *self;
        let Activity { framing, requests, .. } = &mut *activity.lock();
        if let Some(framing) = framing {
            let raw = framing.read(&buffer.filled()[start..]);
            // The body of the current request is invalid. Its task must not see an end of it.
            if requests.checked_sub(1).is_some_and(|current| framing.refuses(current)) {
                buffer.set_filled(start);
                return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
            }
            if !raw.is_empty() {
                *escaped = escape_positions(&buffer.filled()[start..], &raw).into();
                buffer.set_filled(start);
                pass_on(escaped, buffer);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ObservedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        let mut activity = self.activity.lock();
        activity.has_moved |= written.is_ready();
        activity.is_blocked |= written.is_pending();
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper calls this when its own buffer is empty.
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        let mut activity = self.activity.lock();
        if std::mem::replace(&mut activity.is_blocked, flushed.is_pending()) && flushed.is_ready() {
            activity.has_moved = true;
            // The body of the response waits for this, in the same task.
            context.waker().wake_by_ref();
        }
        flushed.map_ok(|()| activity.is_flushed = true)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// The bytes of an HTTP/2 client, with escaped paths.
pub(super) struct Http2Reader<R> {
    reader: R,
    paths: Http2Paths,
    escaped: Bytes,
}

impl<R> Http2Reader<R> {
    pub(super) fn new(reader: R) -> Self {
        Self { reader, paths: Http2Paths::new(), escaped: Bytes::new() }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Http2Reader<R> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (Self { reader, paths, escaped }, start) = (self.get_mut(), buffer.filled().len());
        while !pass_on(escaped, buffer) {
            ready!(Pin::new(&mut *reader).poll_read(context, buffer))?;
            if buffer.filled().len() == start {
                break;
            }
            *escaped = paths.read(&buffer.filled()[start..]).into();
            buffer.set_filled(start);
        }
        Poll::Ready(Ok(()))
    }
}

/// Moves as many bytes as fit. Returns whether there were any.
fn pass_on(bytes: &mut Bytes, buffer: &mut ReadBuf<'_>) -> bool {
    // An idle connection keeps no buffer.
    let part =
        if bytes.len() > buffer.remaining() { bytes.split_to(buffer.remaining()) } else { std::mem::take(bytes) };
    buffer.put_slice(&part);
    !part.is_empty() || !bytes.is_empty()
}
