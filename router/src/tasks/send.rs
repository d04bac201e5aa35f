//! Sends a request to a task. It is sent again only if no task has received it, or if its method is idempotent.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use http::header::{CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::{HeaderValue, Request, Response, Uri, Version};
use hyper::body::{Body, Incoming};
use tokio::time::{Instant, sleep, timeout};

use super::link::Link;
use super::ready::{Balancer, Lease, ReadyTask};
use super::upload::{Upload, UploadProgress};
use crate::limits::Limits;
use crate::rules::rejection::Rejection;

/// The most attempts for one request: enough to pass the tasks of a dead node.
const MAX_ATTEMPTS: usize = 8;
/// How often tasks may receive one request. A request that crashes its task must not crash all of them.
const MAX_SENT: usize = 3;

/// Where and how a request is sent.
pub(crate) struct Delivery<'a> {
    pub(crate) balancer: &'a Balancer,
    pub(crate) limits: &'a Limits,
    /// The number of the calling thread.
    pub(crate) thread: usize,
    pub(crate) is_http2: bool,
    /// The tag of the task that the client's cookie names.
    pub(crate) preferred: Option<&'a [u8]>,
}

/// Returns the head of the response. Keep the lease until its body has ended. `on_failure` gets the id of each task
/// that gives no response, and the reason.
pub(crate) async fn deliver(
    how: Delivery<'_>,
    first: Lease,
    mut request: Request<Upload>,
    mut on_failure: impl FnMut(&str, &dyn Error),
) -> Result<(Response<Incoming>, Lease), Rejection> {
    set_protocol(&mut request, how.is_http2).ok_or(Rejection::Host)?;
    let (progress, mut failed, mut sent) = (request.body().progress(), Vec::new(), 0);
    let is_repeatable = request.method().is_idempotent() && progress.is_none();
    let mut first = Some(first);
    for attempt in 0..MAX_ATTEMPTS {
        let next = || how.balancer.lease(how.thread, how.preferred, &failed);
        let mut lease = first.take().or_else(next).ok_or(Rejection::TaskFailed)?;
        // A task that has closed one idle connection has often closed all.
        let pooled = if attempt == 0 { lease.pooled(how.is_http2, is_repeatable) } else { None };
        let is_new = pooled.is_none();
        let link = match pooled {
            Some(link) => Ok(link),
            None => Box::pin(how.connect(&lease.task, &failed)).await,
        };
        let Ok(link) = link.map_err(|error| on_failure(&lease.task.id, &error)) else {
            failed.push(lease.task.address);
            continue;
        };
        let copy = if is_repeatable && sent + 1 < MAX_SENT { copy(&request) } else { None };
        let response = lease.hold(link).send(request);
        let abandoned = async {
            sleep(how.limits.connect).await;
            Box::pin(how.watch(&lease.task, progress.as_deref(), &failed, copy.is_some())).await
        };
        let unsent = tokio::select! {
            biased;
            response = response => match response {
                Ok(response) => return Ok((response, lease)),
                Err(mut error) => {
                    on_failure(&lease.task.id, error.error());
                    error.take_message()
                }
            },
            result = abandoned => result.map(|()| None)?,
        };
        if is_new {
            failed.push(lease.task.address);
        }
        sent += usize::from(unsent.is_none());
        let failure = progress.as_ref().and_then(|progress| progress.failure.get().copied());
        request = unsent.or(copy).ok_or(failure.unwrap_or(Rejection::TaskFailed))?;
    }
    Err(Rejection::TaskFailed)
}

impl Delivery<'_> {
    async fn connect(&self, task: &ReadyTask, failed: &[SocketAddr]) -> io::Result<Link> {
        // The last task gets the time for three lost packets: its queue of connections may be full.
        let is_last = !task.is_avoided() && !self.balancer.has_alternative(task, failed);
        let limit = self.limits.connect * if is_last { 6 } else { 1 };
        let link = timeout(limit, Link::open(task.address, self.is_http2)).await;
        link.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).inspect_err(|_| task.avoid())
    }

    /// Runs while a response is late. Returns `Ok` if the task's node does not answer, and another task should.
    async fn watch(
        &self,
        task: &ReadyTask,
        upload: Option<&UploadProgress>,
        failed: &[SocketAddr],
        is_repeatable: bool,
    ) -> Result<(), Rejection> {
        let (mut moved, mut lost_probes) = (Instant::now(), 0);
        loop {
            if upload.is_some_and(|upload| upload.has_moved.swap(false, Relaxed)) {
                (moved, lost_probes) = (Instant::now(), 0);
            } else if moved.elapsed() >= self.limits.task_stall {
                return Err(Rejection::SlowTask);
            } else if task.is_unreachable(self.limits.connect).await {
                task.avoid();
                lost_probes += 1;
                if is_repeatable && self.balancer.has_alternative(task, failed) {
                    return Ok(());
                }
                // About 30 s. The kernel would repeat the request's packets for 15 minutes.
                if lost_probes == 6 {
                    return Err(Rejection::SlowTask);
                }
            } else {
                lost_probes = 0;
            }
            sleep(self.limits.connect * 4).await;
        }
    }
}

/// Sets the version, and the headers that depend on it. The length is always that of the body, never the client's text.
fn set_protocol(request: &mut Request<Upload>, is_http2: bool) -> Option<()> {
    let had_length = request.headers_mut().remove(CONTENT_LENGTH).is_some();
    match request.body().size_hint().exact() {
        Some(0) if !had_length && request.method().is_safe() => None,
        Some(length) => request.headers_mut().insert(CONTENT_LENGTH, length.into()),
        None if is_http2 => None,
        // Without this, hyper drops the body of a GET.
        None => request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
    };
    *request.version_mut() = if is_http2 { Version::HTTP_2 } else { Version::HTTP_11 };
    if is_http2 {
        let (host, target) = (request.headers_mut().remove(HOST)?, request.uri().path_and_query()?.clone());
        *request.uri_mut() =
            Uri::builder().scheme("http").authority(host.as_bytes()).path_and_query(target).build().ok()?;
    }
    Some(())
}

fn copy(request: &Request<Upload>) -> Option<Request<Upload>> {
    let mut copy = Request::new(request.body().copy()?);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}
