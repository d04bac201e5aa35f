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
pub(super) struct BatchedStream(Arc<Mutex<(Box<dyn Duplex>, BytesMut)>>);

impl BatchedStream {
    pub(super) fn new(stream: Box<dyn Duplex>) -> Self {
        Self(Arc::new(Mutex::new((stream, BytesMut::new()))))
    }

    pub(super) fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (stream, batch) = &mut *self.0.lock();
        while !batch.is_empty() {
            if ready!(poll_write_buf(Pin::new(&mut *stream), context, batch))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        // An idle connection keeps no buffer.
        *batch = BytesMut::new();
        Pin::new(stream).poll_flush(context)
    }
}

impl AsyncRead for BatchedStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().0).poll_read(context, buffer)
    }
}

impl AsyncWrite for BatchedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.0.lock().1.len() >= FULL {
            ready!(self.poll_send(context))?;
        }
        self.0.lock().1.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.0.lock().0).poll_shutdown(context)
    }
}
