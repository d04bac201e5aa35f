//! Connections that can be closed from outside. After an upgrade, any task may own one, and may never use it again.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;

use crate::protocol::caller::ClientOrigin;

/// A stream that fails after [`ConnectionHandle::close`].
pub(crate) struct Closable<S>(Arc<Mutex<Slot<S>>>);

struct Slot<S> {
    stream: Option<S>,
    /// The tasks that wait for each [`Direction`].
    waiting: [Option<Waker>; 2],
}

#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write,
}

trait Close: Send + Sync {
    fn close(&self);
}

impl<S: Send> Close for Mutex<Slot<S>> {
    fn close(&self) {
        let Slot { waiting, .. } = std::mem::replace(&mut *self.lock(), Slot { stream: None, waiting: [None, None] });
        waiting.into_iter().flatten().for_each(Waker::wake);
    }
}

/// Refers to a connection without keeping it open.
#[derive(Clone)]
pub(crate) struct ConnectionHandle {
    pub(crate) origin: ClientOrigin,
    slot: Weak<dyn Close>,
    /// Ends the running request, which may neither read nor write for a long time.
    pub(crate) closed: CancellationToken,
}

impl ConnectionHandle {
    pub(crate) fn close(&self) {
        self.closed.cancel();
        if let Some(slot) = self.slot.upgrade() {
            slot.close();
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.slot.strong_count() > 0
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        self.slot.ptr_eq(&other.slot)
    }
}

impl<S: Send + Unpin + 'static> Closable<S> {
    pub(crate) fn new(stream: S, origin: ClientOrigin) -> (Self, ConnectionHandle) {
        let slot = Arc::new(Mutex::new(Slot { stream: Some(stream), waiting: [None, None] }));
        let handle = ConnectionHandle { origin, slot: Arc::downgrade(&slot) as _, closed: CancellationToken::new() };
        (Self(slot), handle)
    }

    fn poll<T>(
        &self,
        direction: Direction,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut slot = self.0.lock();
        let Some(stream) = &mut slot.stream else { return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())) };
        let polled = poll(Pin::new(stream), cx);
        if polled.is_pending() {
            slot.waiting[direction as usize] = Some(cx.waker().clone());
        }
        polled
    }
}

impl<S: AsyncRead + Send + Unpin + 'static> AsyncRead for Closable<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll(Direction::Read, cx, |stream, cx| stream.poll_read(cx, buffer))
    }
}

impl<S: AsyncWrite + Send + Unpin + 'static> AsyncWrite for Closable<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(Direction::Write, cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(Direction::Write, cx, |stream, cx| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.as_ref().is_some_and(S::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(Direction::Write, cx, S::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(Direction::Write, cx, S::poll_shutdown)
    }
}
