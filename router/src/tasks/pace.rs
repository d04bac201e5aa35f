//! Reads from a task in small parts, unless the client takes them quickly.
//!
//! hyper enlarges its buffer whenever a read fills it, which a fast task always does. A slow client would then keep
//! several large buffers. hyper reads only when the previous part was taken, so the rate of reads is that of the
//! client.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

/// A little less than 32 KiB: hyper's buffer stays at that size, and a chunk with its framing fits into two TLS
/// records. With half of it, many parallel downloads need 30% more CPU time.
const SMALL_READ: u64 = (32 << 10) - 64;
/// Reads are small for this many bytes of each [`PERIOD`]. The socket buffers of a client that reads nothing take less.
const SMALL_BYTES: usize = 1 << 20;
/// With [`SMALL_BYTES`], a client is fast from 4 MB/s.
const PERIOD: Duration = Duration::from_millis(250);

/// The reading half of an HTTP/1 connection to a task.
pub(super) struct PacedReader<R> {
    reader: R,
    period_start: Instant,
    /// The bytes that were read in this period.
    received: usize,
}

impl<R> PacedReader<R> {
    pub(super) fn new(reader: R) -> Self {
        Self { reader, period_start: Instant::now(), received: 0 }
    }

    /// The most bytes for a read at `now`.
    fn limit(&mut self, now: Instant) -> u64 {
        if now.duration_since(self.period_start) >= PERIOD {
            (self.period_start, self.received) = (now, 0);
        }
        if self.received < SMALL_BYTES { SMALL_READ } else { u64::MAX }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for PacedReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (limit, start) = (self.limit(Instant::now()), buffer.filled().len());
        let polled = Pin::new(&mut (&mut self.reader).take(limit)).poll_read(context, buffer);
        self.received += buffer.filled().len() - start;
        match polled {
            // Many servers close a connection without ending TLS. hyper notices a body that is shorter than announced.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            polled => polled,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_are_large_only_while_the_client_is_fast() -> io::Result<()> {
        let (mut reader, mut buffer) = (PacedReader::new(tokio::io::repeat(0)), vec![0; 128 << 10]);
        // The period does not end by itself, however slow the test is.
        reader.period_start += Duration::from_secs(3600);
        while reader.received < SMALL_BYTES {
            assert_eq!(reader.read(&mut buffer).await? as u64, SMALL_READ);
        }
        assert_eq!(reader.read(&mut buffer).await?, buffer.len());
        assert_eq!(reader.limit(reader.period_start + PERIOD), SMALL_READ);
        Ok(())
    }
}
