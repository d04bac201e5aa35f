//! Sends a request to a task. It is sent again only if no task has received it, or if its method is idempotent.
//!
//! A canary gets only a copy of a safe request. If it fails, a regular task answers the client.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::header::{CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::uri::Scheme;
use http::{HeaderValue, Request, Response, StatusCode, Uri, Version};
use hyper::body::Body;
use rustls::pki_types::ServerName;
use tokio::time::{Instant, sleep, timeout};

use super::download::Download;
use super::evidence::LATE;
use super::link::{Link, LinkKind, OpenError};
use super::ready::{Balancer, Choice, Lease, ReadyTask};
use super::upload::{Upload, UploadProgress};
use crate::limits::Limits;
use crate::rules::rejection::Rejection;

/// The most attempts for one request: enough to pass the tasks of a dead node, and for those while it is queued.
const MAX_ATTEMPTS: usize = 24;
/// How often tasks may receive one request. A request that crashes its task must not crash all of them.
const MAX_SENT: usize = 3;
/// A request whose client gives up counts as failed after this time, instead of [`LATE`].
const LATE_FOR_CLIENT: Duration = Duration::from_secs(2);
/// How often a request that waits for a connection checks whether its task was replaced.
const REPLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Where and how a request is sent.
pub(crate) struct Delivery<'a> {
    pub(crate) balancer: &'a Balancer,
    pub(crate) limits: &'a Limits,
    pub(crate) is_http2: bool,
    pub(crate) choice: Choice<'a>,
}

/// The head of a response. Keep the lease until its body has ended.
type Delivered = (Response<Download>, Lease);

/// Sends a request. `on_failure` gets the id of each task that gives no response, and the reason.
pub(crate) async fn deliver(
    how: Delivery<'_>,
    first: Lease,
    mut request: Request<Upload>,
    on_failure: impl FnMut(&str, &dyn Error),
) -> Result<Delivered, Rejection> {
    set_protocol(&mut request, how.is_http2).ok_or(Rejection::Host)?;
    match first.is_canary_request.then(|| copy(&request)).flatten() {
        Some(copy) => Box::pin(how.send_canary_request(first, copy, request, on_failure)).await,
        None => how.send(Some(first), request, on_failure).await,
    }
}

/// A request that a task has got, and not answered yet.
struct Unanswered<'a> {
    how: &'a Delivery<'a>,
    task: Arc<ReadyTask>,
    since: Instant,
    is_safe: bool,
    /// The successes of the task at that time. `None`: the request can't be late.
    successes: Option<u32>,
}

impl Unanswered<'_> {
    fn count_if_late(&mut self, limit: Duration) {
        if self
            .successes
            .take_if(|before| *before == self.task.tally.successes() && self.since.elapsed() >= limit)
            .is_some()
        {
            self.how.count_failure(&self.task, 0);
        }
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.count_if_late(LATE_FOR_CLIENT);
    }
}

impl Delivery<'_> {
    /// Sends `copy` to a canary or a task that fails. Unless that succeeds, a regular task gets the request.
    async fn send_canary_request(
        &self,
        mut lease: Lease,
        copy: Request<Upload>,
        request: Request<Upload>,
        mut on_failure: impl FnMut(&str, &dyn Error),
    ) -> Result<Delivered, Rejection> {
        let (task, mut status) = (lease.task.clone(), 0);
        let attempt = async {
            let kind = self.kind(&task, &copy);
            let link = match lease.pooled(&kind, false) {
                Some(link) => link,
                None => self.connect(&task, kind, &[]).await.map_err(io::Error::other)?,
            };
            let response = lease
                .attach(link)
                .send(with_scheme(copy, &task))
                .await
                .map_err(|error| io::Error::other(error.into_error()))?;
            let (head, body) = response.into_parts();
            if head.status.is_server_error() {
                status = head.status.as_u16();
                return Err(io::Error::other(head.status.to_string()));
            }
            Ok(Response::from_parts(head, Download::read_ahead(body).await.map_err(io::Error::other)?))
        };
        let result = timeout(self.limits.canary_response, attempt).await;
        let was_late = result.is_err();
        match result.map_err(io::Error::from).flatten() {
            Ok(response) => {
                task.tally.add_canary_request(self.choice.visit, false);
                self.count_response(&lease, response.status());
                return Ok((response, lease));
            }
            Err(error) => on_failure(&task.id, &error),
        }
        drop(lease);
        let began = Instant::now();
        let (response, lease) = self.send(None, request, on_failure).await?;
        // A page that is broken or slow at both tasks says nothing against the first.
        let is_fault =
            !response.status().is_server_error() && (!was_late || began.elapsed() < self.limits.canary_response / 3);
        task.tally.add_canary_request(self.choice.visit, is_fault);
        if is_fault {
            task.tally.add_fault(status);
        }
        Ok((response, lease))
    }

    /// Sends a request to one task after the other. If none is left, it is queued until the service has another.
    async fn send(
        &self,
        mut first: Option<Lease>,
        mut request: Request<Upload>,
        mut on_failure: impl FnMut(&str, &dyn Error),
    ) -> Result<Delivered, Rejection> {
        let (progress, mut failed, mut sent) = (request.body().progress(), Vec::new(), 0);
        let is_repeatable = request.method().is_idempotent() && progress.is_none();
        let choice = Choice { is_safe: false, ..self.choice };
        // A client can make a handshake fail. So that is a fault only if another task answers the request.
        let mut failed_handshakes = Vec::<Arc<ReadyTask>>::new();
        for attempt in 0..MAX_ATTEMPTS {
            let mut lease = match first.take().or_else(|| self.balancer.lease(choice, &failed)) {
                Some(lease) => lease,
                None if !failed_handshakes.is_empty() => {
                    self.balancer.evidence().add_failure(self.choice.visit, 0, false);
                    break;
                }
                None => {
                    let evidence = self.balancer.evidence();
                    evidence.add_failure(self.choice.visit, 0, sent == 0 || evidence.is_fault(self.choice.visit, 0));
                    // A task that has got the request must not get it again.
                    let lease = Box::pin(self.balancer.wait_in_queue(choice, &failed)).await;
                    lease
                        .filter(|lease| sent == 0 || !failed.contains(&lease.task.address))
                        .ok_or(Rejection::TaskFailed)?
                }
            };
            let task = lease.task.clone();
            let kind = self.kind(&task, &request);
            // A task that has closed one idle connection has often closed all.
            let pooled = if attempt == 0 { lease.pooled(&kind, is_repeatable) } else { None };
            let is_new = pooled.is_none();
            let link = match pooled {
                Some(link) => Ok(link),
                None => Box::pin(self.connect(&task, kind, &failed)).await,
            };
            let link = match link {
                Ok(link) => link,
                Err(error) => {
                    on_failure(&task.id, &error);
                    failed.push(task.address);
                    match error {
                        OpenError::Unusable(_) => task.tally.add_fault(0),
                        OpenError::Handshake(_) => failed_handshakes.push(task),
                    }
                    continue;
                }
            };
            let is_safe = request.method().is_safe();
            let copy = if is_repeatable && sent + 1 < MAX_SENT { copy(&request) } else { None };
            let response = lease.attach(link).send(with_scheme(request, &task));
            let successes = progress.is_none().then(|| task.tally.successes());
            let mut unanswered = Unanswered { how: self, task, since: Instant::now(), is_safe, successes };
            let abandoned = async {
                sleep(self.limits.connect).await;
                Box::pin(self.watch(&mut unanswered, progress.as_deref(), &failed, copy.is_some())).await
            };
            let result = tokio::select! {
                biased;
                response = response => response.map_err(|mut error| {
                    on_failure(&lease.task.id, error.error());
                    error.take_message()
                }),
                result = abandoned => Err(result.map(|()| None)?),
            };
            unanswered.successes = None;
            let unsent = match result {
                Ok(response) => {
                    self.count_response(&lease, response.status());
                    if !response.status().is_server_error() {
                        failed_handshakes.iter().for_each(|task| task.tally.add_fault(0));
                    }
                    return Ok((response.map(Download::from), lease));
                }
                Err(unsent) => unsent,
            };
            if let Some(failure) = progress.as_ref().and_then(|progress| progress.failure.get()) {
                return Err(*failure);
            }
            sent += usize::from(unsent.is_none());
            let next = unsent.or(copy);
            if is_new || next.is_none() {
                self.count_failure(&lease.task, 0);
                failed.push(lease.task.address);
            }
            request = next.ok_or(Rejection::TaskFailed)?;
        }
        Err(Rejection::TaskFailed)
    }

    fn count_response(&self, lease: &Lease, status: StatusCode) {
        self.balancer.end_outage(lease);
        if status.is_server_error() {
            return self.count_failure(&lease.task, status.as_u16());
        }
        lease.task.tally.add_success();
        self.balancer.evidence().add_success(self.choice.visit, status.as_u16());
    }

    /// `status`: 0 if there is no answer.
    fn count_failure(&self, task: &ReadyTask, status: u16) {
        let is_fault = self.balancer.evidence().is_fault(self.choice.visit, status);
        self.balancer.evidence().add_failure(self.choice.visit, status, is_fault);
        if is_fault {
            task.tally.add_fault(status);
        }
    }

    /// The connection that a request needs at this task.
    fn kind(&self, task: &ReadyTask, request: &Request<Upload>) -> LinkKind {
        let name = || {
            let host =
                request.uri().host().or_else(|| request.headers().get(HOST)?.to_str().ok()?.split(':').next())?;
            ServerName::try_from(host.to_ascii_lowercase()).ok()
        };
        let server_name = task.has_tls.then(|| name().unwrap_or_else(|| task.address.ip().into()));
        LinkKind { is_http2: self.is_http2, server_name }
    }

    async fn connect(&self, task: &ReadyTask, kind: LinkKind, failed: &[SocketAddr]) -> Result<Link, OpenError> {
        // The last task gets the time for three lost packets: its queue of connections may be full.
        let is_last = !task.is_avoided() && !self.balancer.has_alternative(task, failed);
        let limit = self.limits.connect * if is_last { 6 } else { 1 };
        // A task that was lost with its node never answers.
        let replaced = async {
            sleep(REPLACEMENT_POLL_INTERVAL).await;
            while !(task.is_removed() && self.balancer.has_alternative(task, failed)) {
                sleep(REPLACEMENT_POLL_INTERVAL).await;
            }
        };
        let link = tokio::select! {
            biased;
            link = Link::open(task.address, kind, limit) => link,
            () = replaced => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
        };
        if matches!(link, Err(OpenError::Unusable(_))) {
            task.avoid();
        }
        link
    }

    /// Runs while a response is late. Returns `Ok` if another task should answer: this one fails, or its node is gone.
    async fn watch(
        &self,
        request: &mut Unanswered<'_>,
        upload: Option<&UploadProgress>,
        failed: &[SocketAddr],
        is_repeatable: bool,
    ) -> Result<(), Rejection> {
        let (task, mut moved, mut lost_probes) = (request.task.clone(), Instant::now(), 0);
        loop {
            request.count_if_late(LATE);
            if upload.is_some_and(|upload| upload.has_moved.swap(false, Relaxed)) {
                (moved, lost_probes) = (Instant::now(), 0);
            } else if moved.elapsed() >= self.limits.task_stall {
                return Err(Rejection::SlowTask);
            } else if is_repeatable && request.is_safe && task.is_failing() && self.balancer.has_regular_task() {
                return Ok(());
            } else if task.is_unreachable(self.limits.connect).await {
                task.avoid();
                lost_probes += 1;
                if is_repeatable && self.balancer.has_alternative(&task, failed) {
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

/// Gives an HTTP/2 request the scheme of its connection. Some servers refuse another one.
fn with_scheme(mut request: Request<Upload>, task: &ReadyTask) -> Request<Upload> {
    let scheme = if task.has_tls { Scheme::HTTPS } else { Scheme::HTTP };
    if request.uri().scheme().is_some_and(|own| *own != scheme) {
        let mut parts = request.uri().clone().into_parts();
        parts.scheme = Some(scheme);
        if let Ok(uri) = Uri::from_parts(parts) {
            *request.uri_mut() = uri;
        }
    }
    request
}

fn copy(request: &Request<Upload>) -> Option<Request<Upload>> {
    let mut copy = Request::new(request.body().copy()?);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}
