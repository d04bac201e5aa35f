//! The body of a response on its way to the client, and the router's own pages.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Response, StatusCode};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;

use super::access_log::AccessLine;
use super::activity::Activity;
use super::compress::Compressor;
use crate::quota::Share;
use crate::rules::rejection::Rejection;
use crate::tasks::{Lease, Stall};

/// A request from its head to the end of its response.
pub(super) struct OpenRequest {
    activity: Arc<Mutex<Activity>>,
    /// Its position on the connection, from 0.
    pub(super) number: u64,
    is_unread: bool,
    is_answered: bool,
    /// The name of the service that it is for.
    pub(super) service: Option<Arc<str>>,
    /// Its method and target, from the time at which it has a service until it is counted.
    pub(super) route: Option<(Method, PathAndQuery)>,
    /// The cookies that forward authentication has set.
    pub(super) cookies: Vec<HeaderValue>,
    pub(super) share: Option<Share>,
    pub(super) line: Option<Box<AccessLine>>,
}

impl OpenRequest {
    pub(super) fn new(activity: &Arc<Mutex<Activity>>) -> Self {
        let mut counts = activity.lock();
        counts.open += 1;
        counts.requests += 1;
        Self {
            activity: activity.clone(),
            number: counts.requests - 1,
            is_unread: false,
            is_answered: false,
            service: None,
            route: None,
            cookies: Vec::new(),
            share: None,
            line: None,
        }
    }

    fn set_unread(&mut self, is_unread: bool) {
        let mut activity = self.activity.lock();
        activity.unread = activity.unread + usize::from(is_unread) - usize::from(self.is_unread);
        activity.has_moved |= is_unread;
        self.is_unread = is_unread;
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut activity = self.activity.lock();
        activity.unread -= usize::from(self.is_unread);
        activity.open -= 1;
        activity.cancelled = activity.cancelled.saturating_add_signed(if self.is_answered { -1 } else { 1 });
        activity.is_flushed = false;
        activity.has_moved = true;
    }
}

/// Where the body of a response comes from.
pub(super) enum Payload {
    Page(Bytes),
    Task(TaskBody),
}

pub(super) struct TaskBody {
    body: Incoming,
    lease: Lease,
    stall: Stall,
    compressor: Option<Box<Compressor>>,
    has_ended: bool,
}

impl Payload {
    pub(super) fn of_task(
        body: Incoming,
        mut lease: Lease,
        stall: Option<Duration>,
        compressor: Option<Box<Compressor>>,
    ) -> Self {
        let has_ended = body.is_end_stream();
        if has_ended {
            lease.complete();
        }
        Self::Task(TaskBody { body, lease, stall: Stall::new(stall), compressor, has_ended })
    }
}

impl TaskBody {
    fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        let frame = ready!(self.stall.check(context, polled)).ok_or(io::ErrorKind::TimedOut)?;
        let frame = frame.transpose().map_err(io::Error::other)?;
        let data = frame.as_ref().and_then(Frame::data_ref);
        self.has_ended = data.is_none() || self.body.is_end_stream();
        if self.has_ended {
            self.lease.complete();
        }
        Poll::Ready(match &mut self.compressor {
            Some(compressor) => {
                Some(compressor.compress(data.map_or(&[], |data| data), self.has_ended).map(Frame::data))
            }
            None => frame.map(Ok),
        })
    }
}

/// The body of a response.
pub(super) struct ReplyBody {
    payload: Payload,
    request: OpenRequest,
}

impl ReplyBody {
    pub(super) fn new(payload: Payload, mut request: OpenRequest) -> Self {
        request.set_unread(true);
        request.is_answered = true;
        Self { payload, request }
    }
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        // hyper would collect parts for a slow client until its buffer is full. The stream wakes this task after its
        // flush.
        if self.request.activity.lock().is_blocked {
            return Poll::Pending;
        }
        let polled = match &mut self.payload {
            Payload::Page(text) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(text))))),
            Payload::Task(body) => body.poll_frame(context),
        };
        // The connection asks for the next part when the client has read enough.
        self.request.set_unread(polled.is_ready());
        if let (Some(line), Poll::Ready(Some(Ok(frame)))) = (&mut self.request.line, &polled) {
            line.bytes += frame.data_ref().map_or(0, Bytes::len);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.payload {
            Payload::Page(text) => text.is_empty(),
            Payload::Task(body) => body.has_ended,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.payload {
            Payload::Page(text) => SizeHint::with_exact(text.len() as u64),
            Payload::Task(TaskBody { compressor: Some(_), .. }) => SizeHint::new(),
            Payload::Task(TaskBody { body, .. }) => body.size_hint(),
        }
    }
}

/// A response of the router in plain text.
pub(super) fn page(status: StatusCode, text: String) -> Response<Payload> {
    let mut response = Response::new(Payload::Page(text.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

pub(super) fn rejection_page(rejection: Rejection) -> Response<Payload> {
    let status = rejection.status();
    let mut response = page(status, format!("{status}\n{rejection}\n"));
    let mut set = |name, text| response.headers_mut().insert(name, HeaderValue::from_static(text));
    set(CACHE_CONTROL, "no-store");
    match status {
        StatusCode::UNAUTHORIZED => set(WWW_AUTHENTICATE, r#"Basic realm="restricted", charset="UTF-8""#),
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => set(RETRY_AFTER, "5"),
        _ => None,
    };
    response
}
