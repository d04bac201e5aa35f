//! The body of a task's response, of which the start may have been read in advance.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use crate::limits::MAX_BUFFER;

/// How long the start of a body is awaited. A stream must not be delayed for longer.
const READ_AHEAD_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) struct Download {
    start: Bytes,
    rest: Incoming,
}

impl From<Incoming> for Download {
    fn from(rest: Incoming) -> Self {
        Self { start: Bytes::new(), rest }
    }
}

impl Download {
    /// Reads a small body to its end, so that the client gets none of it if the task fails in between. Trailers are
    /// dropped; only gRPC needs them, which has no GET.
    pub(super) async fn read_ahead(mut rest: Incoming) -> hyper::Result<Self> {
        let mut start = Vec::new();
        let read = async {
            while start.len() < MAX_BUFFER
                && let Some(frame) = rest.frame().await
            {
                start.extend_from_slice(&frame?.into_data().unwrap_or_default());
            }
            hyper::Result::Ok(())
        };
        tokio::time::timeout(READ_AHEAD_TIMEOUT, read).await.unwrap_or(Ok(()))?;
        Ok(Self { start: start.into(), rest })
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        if self.start.is_empty() {
            return Pin::new(&mut self.rest).poll_frame(context);
        }
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.start)))))
    }

    fn is_end_stream(&self) -> bool {
        self.start.is_empty() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let length = self.rest.size_hint().exact();
        length.map_or_else(SizeHint::new, |rest| SizeHint::with_exact(rest.saturating_add(self.start.len() as u64)))
    }
}
