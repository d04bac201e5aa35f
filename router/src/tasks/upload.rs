//! The body of a request on its way to a task, with its limits.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Version;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Sleep, sleep};

use crate::limits::MAX_KEPT;
use crate::rules::rejection::Rejection;

/// Limits the time for which a body has no data.
pub(crate) struct Stall {
    limit: Option<Duration>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Stall {
    pub(crate) fn new(limit: Option<Duration>) -> Self {
        Self { limit, timer: None }
    }

    /// Passes on the result of a poll. `None`: polls were pending for too long.
    pub(crate) fn check<T>(&mut self, context: &mut Context<'_>, polled: Poll<T>) -> Poll<Option<T>> {
        if let (Poll::Pending, Some(limit)) = (&polled, self.limit) {
            return self.timer.get_or_insert_with(|| Box::pin(sleep(limit))).as_mut().poll(context).map(|()| None);
        }
        self.timer = None;
        polled.map(Some)
    }
}

/// What the sender of a request learns about a body that the connection reads.
#[derive(Default)]
pub(super) struct UploadProgress {
    pub(super) has_moved: AtomicBool,
    pub(super) failure: OnceLock<Rejection>,
}

/// The body of a request.
pub(crate) enum Upload {
    Kept(Full<Bytes>),
    Streamed(Box<StreamedUpload>),
}

pub(crate) struct StreamedUpload {
    body: Incoming,
    version: Version,
    allowed: u64,
    stall: Stall,
    progress: Arc<UploadProgress>,
}

impl Upload {
    pub(crate) fn empty() -> Self {
        Self::Kept(Full::default())
    }

    pub(crate) async fn new(
        body: Incoming,
        version: Version,
        max_body: Option<u64>,
        stall: Option<Duration>,
    ) -> Result<Self, Rejection> {
        if body.is_end_stream() {
            return Ok(Self::empty());
        }
        let is_small = stall.is_some() && body.size_hint().exact().is_some_and(|length| length <= MAX_KEPT);
        let (allowed, stall) = (max_body.unwrap_or(u64::MAX), Stall::new(stall));
        let mut upload =
            Self::Streamed(Box::new(StreamedUpload { body, version, allowed, stall, progress: Arc::default() }));
        if !is_small {
            return Ok(upload);
        }
        // A copy, because each frame of one byte would keep a whole buffer of the connection.
        let mut kept = Vec::new();
        while let Some(frame) = upload.frame().await {
            kept.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        Ok(Self::Kept(kept.into()))
    }

    pub(super) fn copy(&self) -> Option<Self> {
        match self {
            Self::Kept(body) => Some(Self::Kept(body.clone())),
            Self::Streamed(_) => None,
        }
    }

    pub(super) fn progress(&self) -> Option<Arc<UploadProgress>> {
        match self {
            Self::Kept(_) => None,
            Self::Streamed(stream) => Some(stream.progress.clone()),
        }
    }
}

impl StreamedUpload {
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Rejection>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        let frame = ready!(self.stall.check(context, polled)).ok_or(Rejection::SlowClient)?;
        // hyper reports a stream that was reset with NO_ERROR as complete.
        if frame.is_none() && self.version == Version::HTTP_2 && !self.body.is_end_stream() {
            return Poll::Ready(Err(Rejection::Framing));
        }
        // Trailers are dropped: some servers add them to the headers, where they would replace those of the router.
        let data = frame.transpose().map_err(|_| Rejection::Framing)?.and_then(|frame| frame.into_data().ok());
        self.allowed =
            self.allowed.checked_sub(data.as_ref().map_or(0, Bytes::len) as u64).ok_or(Rejection::TooLarge)?;
        self.progress.has_moved.store(true, Relaxed);
        Poll::Ready(Ok(data))
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Rejection;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Rejection>>> {
        match self.get_mut() {
            Self::Kept(body) => Pin::new(body).poll_frame(context).map_err(|never| match never {}),
            Self::Streamed(stream) => {
                let polled = stream.poll_data(context).map(Result::transpose).map_ok(Frame::data);
                polled.map_err(|rejection| *stream.progress.failure.get_or_init(|| rejection))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Kept(body) if body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Kept(body) => body.size_hint(),
            Self::Streamed(stream) => stream.body.size_hint(),
        }
    }
}
