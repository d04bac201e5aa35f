//! Writes the frames of several HTTP/2 responses at once.
//!
//! The library flushes after each frame with data, which would cost a TLS record and a system call for each response.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_write_buf;

use super::stream::Duplex;

/// A batch of this size is written at once: two TLS records.
const FULL: usize = 32 << 10;

/// A stream that ignores flushes. Its owner calls [`BatchedStream::poll_send`] after each poll of the connection.
#[derive(Clone)]
pub(super) struct BatchedStream(Arc<Mutex<PendingOutput>>);

struct PendingOutput {
    stream: Box<dyn Duplex>,
    bytes: BytesMut,
    /// Whether earlier bytes wait for space in the socket. More bytes would only need memory.
    is_blocked: bool,
}

impl BatchedStream {
    pub(super) fn new(stream: Box<dyn Duplex>) -> Self {
        Self(Arc::new(Mutex::new(PendingOutput { stream, bytes: BytesMut::new(), is_blocked: false })))
    }

    pub(super) fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_send(context)
    }
}

impl PendingOutput {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_blocked = true;
        while !self.bytes.is_empty() {
            if ready!(poll_write_buf(Pin::new(&mut self.stream), context, &mut self.bytes))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        // An idle connection keeps no buffer.
        self.bytes = BytesMut::new();
        Pin::new(&mut self.stream).poll_flush(context).map_ok(|()| self.is_blocked = false)
    }
}

impl AsyncRead for BatchedStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for BatchedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut batch = self.0.lock();
        if batch.is_blocked || batch.bytes.len() >= FULL {
            ready!(batch.poll_send(context))?;
        }
        batch.bytes.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.0.lock().stream).poll_shutdown(context)
    }
}
