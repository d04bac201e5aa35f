//! The body of a request on its way to a task, with its limits.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Version;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Sleep, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::limits::MAX_KEPT;
use crate::rules::rejection::Rejection;

/// How long, and how much of it, a body that no task takes is still read: more than a client sends before it has the
/// response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_DISCARDED: usize = 4 << 20;

/// Reads the rest of the HTTP/2 bodies of one connection that the router has refused, or that a task has not read.
/// Dropping such a body would reset its stream right after the response, and some clients then lose that response. Each
/// keeps its stream open, so the limit of streams applies.
#[derive(Default)]
pub(crate) struct UnreadBodies(Mutex<Vec<AbortOnDropHandle<()>>>);

impl UnreadBodies {
    pub(crate) fn discard(&self, body: Incoming) {
        // An upload may be dropped after its thread has stopped serving.
        let Some(runtime) = Handle::try_current().ok().filter(|_| !body.is_end_stream()) else { return };
        let reader = runtime.spawn(async move {
            let mut rest = Limited::new(body, MAX_DISCARDED);
            let _ = timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = rest.frame().await {} }).await;
        });
        let mut readers = self.0.lock();
        readers.retain(|reader| !reader.is_finished());
        readers.push(AbortOnDropHandle::new(reader));
    }
}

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
    /// `None` only while this is dropped.
    body: Option<Incoming>,
    unread: Weak<UnreadBodies>,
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
        unread: &Arc<UnreadBodies>,
    ) -> Result<Self, Rejection> {
        if body.is_end_stream() {
            return Ok(Self::empty());
        }
        let is_small = stall.is_some() && body.size_hint().exact().is_some_and(|length| length <= MAX_KEPT);
        let (allowed, stall) = (max_body.unwrap_or(u64::MAX), Stall::new(stall));
        let (body, unread, progress) = (Some(body), Arc::downgrade(unread), Arc::default());
        let mut upload = Self::Streamed(Box::new(StreamedUpload { body, unread, version, allowed, stall, progress }));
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
        let body = self.body.as_mut().ok_or(Rejection::Framing)?;
        let polled = Pin::new(&mut *body).poll_frame(context);
        let frame = ready!(self.stall.check(context, polled)).ok_or(Rejection::SlowClient)?;
        // hyper reports a stream that was reset with NO_ERROR as complete.
        if frame.is_none() && self.version == Version::HTTP_2 && !body.is_end_stream() {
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

impl Drop for StreamedUpload {
    fn drop(&mut self) {
        if self.version == Version::HTTP_2
            && let Some(unread) = self.unread.upgrade()
            && let Some(body) = self.body.take()
        {
            unread.discard(body);
        }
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
            Self::Streamed(stream) => stream.body.as_ref().map(Body::size_hint).unwrap_or_default(),
        }
    }
}
