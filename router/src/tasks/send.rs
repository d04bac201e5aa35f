//! Sends a request to a task. It is sent again only if no task has received it, or if its method is idempotent.
//!
//! During an update, a `GET` that one version answers with 404 goes to the other one: a page may refer to a script that
//! only its own version has.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::header::{CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Incoming};
use skep_replay::HttpOutcome;
use tokio::time::{Instant, sleep, timeout};

use super::balancer::{Balancer, Choice};
use super::link::{Link, LinkKind, OpenError};
use super::observer::{self, Observed, is_html};
use super::task::{Lease, ReadyTask};
use super::upload::{Upload, UploadProgress};
use crate::limits::Limits;
use crate::rules::rejection::Rejection;

/// The most attempts for one request: enough to pass the tasks of a dead node, and for those while it is queued.
const MAX_ATTEMPTS: usize = 24;
/// How often tasks may receive one request. A request that crashes its task must not crash all of them.
const MAX_SENT: usize = 3;
/// A request counts as failed if it has no response after this time, or after the shorter one if its client gives up.
const LATE: Duration = Duration::from_secs(10);
const LATE_FOR_CLIENT: Duration = Duration::from_secs(2);
/// How long a client that has got a 404 waits for the other version.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a request that waits for a connection checks whether its task was replaced.
const REPLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Where and how a request is sent.
pub(crate) struct Delivery<'a> {
    pub(crate) balancer: &'a Balancer,
    pub(crate) limits: &'a Limits,
    pub(crate) is_http2: bool,
    pub(crate) choice: Choice<'a>,
    pub(crate) method: &'a Method,
    /// The path as the client has sent it.
    pub(crate) path: &'a str,
}

/// The head of a response. Keep the lease until its body has ended.
type Delivered = (Response<Incoming>, Lease);

/// Sends a request. `on_failure` gets the id of each task that gives no response, and the reason.
pub(crate) async fn deliver(
    how: Delivery<'_>,
    first: Lease,
    mut request: Request<Upload>,
    on_failure: impl FnMut(&str, &dyn Error),
) -> Result<Delivered, Rejection> {
    set_protocol(&mut request, how.is_http2).ok_or(Rejection::Host)?;
    how.send(first, request, on_failure).await
}

/// A request that a task has got, and not answered yet.
struct Unanswered<'a> {
    how: &'a Delivery<'a>,
    since: Instant,
    /// `false`: it is counted or answered, or its upload may explain the delay.
    may_be_late: bool,
}

impl Unanswered<'_> {
    fn count_if_late(&mut self, limit: Duration) {
        if self.may_be_late && self.since.elapsed() >= limit {
            self.may_be_late = false;
            self.how.record_failure(HttpOutcome::NoResponse);
        }
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.count_if_late(LATE_FOR_CLIENT);
    }
}

impl Delivery<'_> {
    /// Sends a request to one task after the other. If none is left, it is queued until the service has another.
    async fn send(
        &self,
        first: Lease,
        mut request: Request<Upload>,
        mut on_failure: impl FnMut(&str, &dyn Error),
    ) -> Result<Delivered, Rejection> {
        let (mut first, progress, mut failed, mut sent) = (Some(first), request.body().progress(), Vec::new(), 0);
        let is_repeatable = request.method().is_idempotent() && progress.is_none();
        // A client can make a handshake fail, so it is no reason to wait for another task.
        let mut has_failed_handshake = false;
        for attempt in 0..MAX_ATTEMPTS {
            let mut lease = match first.take().or_else(|| self.balancer.lease(self.choice, &failed)) {
                Some(lease) => lease,
                None if has_failed_handshake => {
                    self.record_failure(HttpOutcome::NoResponse);
                    break;
                }
                None => {
                    self.record_failure(HttpOutcome::NoResponse);
                    // A task that has got the request must not get it again.
                    let lease = Box::pin(self.balancer.wait_in_queue(self.choice, &failed)).await;
                    lease
                        .filter(|lease| sent == 0 || !failed.contains(&lease.task.address))
                        .ok_or(Rejection::TaskFailed)?
                }
            };
            let kind = lease.task.link_kind(&request, self.is_http2);
            // A task that has closed one idle connection has often closed all.
            let pooled = if attempt == 0 { lease.pooled(&kind, is_repeatable) } else { None };
            let is_new = pooled.is_none();
            let link = match pooled {
                Some(link) => Ok(link),
                None => Box::pin(self.connect(&lease.task, kind, &failed)).await,
            };
            let link = match link {
                Ok(link) => link,
                Err(error) => {
                    on_failure(&lease.task.id, &error);
                    failed.push(lease.task.address);
                    self.balancer.suspect(&lease.task, self.observed());
                    has_failed_handshake |= matches!(error, OpenError::Handshake(_));
                    continue;
                }
            };
            let copy = if is_repeatable && sent + 1 < MAX_SENT { copy(&request) } else { None };
            let addressed = lease.task.with_scheme(request);
            let response = lease.attach(link).send(addressed);
            let mut unanswered = Unanswered { how: self, since: Instant::now(), may_be_late: progress.is_none() };
            let abandoned = async {
                sleep(self.limits.connect).await;
                Box::pin(self.watch(&lease.task, &mut unanswered, progress.as_deref(), &failed, copy.is_some())).await
            };
            let result = tokio::select! {
                biased;
                response = response => response.map_err(|mut error| {
                    on_failure(&lease.task.id, error.error());
                    error.take_message()
                }),
                result = abandoned => Err(result.map(|()| None)?),
            };
            unanswered.may_be_late = false;
            let unsent = match result {
                Ok(response) if self.is_not_found(&response) => {
                    self.balancer.end_outage(&lease);
                    let elsewhere = Box::pin(self.ask_other_version(&lease.task, copy)).await;
                    return Ok(elsewhere.unwrap_or((response, lease)));
                }
                Ok(response) => {
                    self.record_response(&lease, copy, &response, unanswered.since);
                    return Ok((response, lease));
                }
                Err(unsent) => unsent,
            };
            if let Some(failure) = progress.as_ref().and_then(|progress| progress.failure.get()) {
                return Err(*failure);
            }
            sent += usize::from(unsent.is_none());
            let next = unsent.or(copy);
            if is_new || next.is_none() {
                self.record_failure(HttpOutcome::NoResponse);
                self.balancer.suspect(&lease.task, self.observed());
                failed.push(lease.task.address);
            }
            request = next.ok_or(Rejection::TaskFailed)?;
        }
        Err(Rejection::TaskFailed)
    }

    /// The response of a task with another version, if that has the resource.
    async fn ask_other_version(&self, first: &ReadyTask, request: Option<Request<Upload>>) -> Option<Delivered> {
        let request = request.filter(|request| matches!(*request.method(), Method::GET | Method::HEAD))?;
        let mut lease = self.balancer.lease_other_version(first, self.choice)?;
        let exchange = async {
            let kind = lease.task.link_kind(&request, self.is_http2);
            let link = Link::open(lease.task.address, kind, self.limits.connect).await.ok()?;
            let addressed = lease.task.with_scheme(request);
            lease.attach(link).send(addressed).await.ok()
        };
        let response = timeout(FALLBACK_TIMEOUT, exchange).await.ok()??;
        let has_resource = response.status().is_success() || response.status() == StatusCode::NOT_MODIFIED;
        (has_resource && !self.is_not_found(&response)).then_some((response, lease))
    }

    /// The server of a single-page application answers each unknown path with its page, also that of a script.
    fn is_not_found(&self, response: &Response<Incoming>) -> bool {
        let is_asset = [".js", ".mjs", ".css"].into_iter().any(|extension| self.path.ends_with(extension));
        let is_page = || response.status() == StatusCode::OK && is_html(response.headers());
        response.status() == StatusCode::NOT_FOUND || (is_asset && is_page())
    }

    fn observed(&self) -> Observed<'_> {
        Observed { method: self.method, path: self.path, client: self.choice.client }
    }

    /// A status of the class 4xx says nothing about a route.
    fn record_response(
        &self,
        lease: &Lease,
        request: Option<Request<Upload>>,
        response: &Response<Incoming>,
        sent_at: Instant,
    ) {
        self.balancer.end_outage(lease);
        let status = response.status();
        if status.is_server_error() {
            self.record_failure(HttpOutcome::Status(status.as_u16()));
            self.balancer.suspect(&lease.task, self.observed());
        } else if !status.is_client_error() {
            self.balancer.observer.record_success(self.observed(), || {
                let request = request.filter(|_| self.balancer.may_sample(self.path))?;
                observer::sample(request, response, self.choice.client, sent_at.elapsed())
            });
        }
    }

    fn record_failure(&self, outcome: HttpOutcome) {
        self.balancer.observer.record_failure(self.observed(), outcome);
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

    /// Runs while a response is late. Returns `Ok` if another task should answer: this one is ejected, or its node is
    /// gone.
    async fn watch(
        &self,
        task: &ReadyTask,
        request: &mut Unanswered<'_>,
        upload: Option<&UploadProgress>,
        failed: &[SocketAddr],
        is_repeatable: bool,
    ) -> Result<(), Rejection> {
        let (mut moved, mut lost_probes) = (Instant::now(), 0);
        self.balancer.suspect(task, self.observed());
        loop {
            request.count_if_late(LATE);
            if upload.is_some_and(|upload| upload.has_moved.swap(false, Relaxed)) {
                (moved, lost_probes) = (Instant::now(), 0);
            } else if moved.elapsed() >= self.limits.task_stall {
                return Err(Rejection::SlowTask);
            } else if is_repeatable && self.method.is_safe() && task.is_ejected() && self.balancer.has_regular_task() {
                return Ok(());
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
