//! Passes the results of clients' requests to the [`Verifier`] of their service.
//!
//! All threads share a verifier. So that they rarely need its lock, only the first success of a route in each second is
//! recorded, and the first one after a failure.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::header::{
    AUTHORIZATION, COOKIE, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, RANGE, SET_COOKIE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use skep_replay::{HttpOutcome, HttpRoute, RouteKey, Sample, Verifier};
use tokio::time::Instant;

use super::affinity::ClientIdentity;
use super::upload::Upload;
use crate::rules::headers::{media_type, unshare};

/// The most bytes of the target and the headers of a sample.
const MAX_SAMPLE_BYTES: usize = 16 << 10;
/// Tells an application and its log that a request is not from a client.
const REPLAY_HEADER: &str = "skep-replay";

/// A request of a client, as far as its route and its sender are concerned.
#[derive(Clone, Copy)]
pub(super) struct Observed<'a> {
    pub(super) method: &'a Method,
    pub(super) path: &'a str,
    pub(super) client: ClientIdentity,
}

impl Observed<'_> {
    fn route(self) -> HttpRoute {
        HttpRoute::new(self.method.as_str(), self.path)
    }

    fn key(self) -> u64 {
        RouteKey::new(self.method.as_str(), self.path).0
    }
}

pub(super) struct Observer {
    verifier: Mutex<Verifier<Parts>>,
    /// The routes whose success was recorded in this second. Created by the first request, because a router may have
    /// very many services without any.
    recorded: OnceLock<Box<[AtomicU64; 256]>>,
    start: Instant,
}

impl Observer {
    pub(super) fn new() -> Self {
        Self { verifier: Mutex::default(), recorded: OnceLock::new(), start: Instant::now() }
    }

    pub(super) fn verifier(&self) -> MutexGuard<'_, Verifier<Parts>> {
        self.verifier.lock()
    }

    /// The time for the verifier.
    pub(super) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn slot(&self, key: u64) -> &AtomicU64 {
        let slots = self.recorded.get_or_init(|| Box::new([const { AtomicU64::new(0) }; _]));
        &slots[key as usize % slots.len()]
    }

    /// `sample` is called only if one is needed.
    pub(super) fn record_success(&self, request: Observed<'_>, sample: impl FnOnce() -> Option<Sample<Parts>>) {
        let key = request.key();
        let slot = self.slot(key);
        if slot.load(Relaxed) != key {
            let mut verifier = self.verifier();
            slot.store(key, Relaxed);
            verifier.record_success(request.route(), request.client.address, sample, self.now());
        }
    }

    pub(super) fn record_failure(&self, request: Observed<'_>, outcome: HttpOutcome) {
        let mut verifier = self.verifier();
        self.slot(request.key()).store(0, Relaxed);
        verifier.record_failure(&request.route(), request.client.address, outcome, self.now());
    }

    /// See [`Verifier::suspect`].
    pub(super) fn suspect(&self, task: &str, request: Observed<'_>) -> bool {
        self.verifier().suspect(task, &request.route(), self.now())
    }

    /// Call once a second.
    pub(super) fn maintain(&self) {
        if let Some(slots) = self.recorded.get() {
            slots.iter().for_each(|slot| slot.store(0, Relaxed));
            self.verifier().expire(self.now());
        }
    }
}

/// The sample of a request that a task has answered. `None`: it must not be replayed.
pub(super) fn sample<B>(
    request: Request<Upload>,
    response: &Response<B>,
    client: ClientIdentity,
    latency: Duration,
) -> Option<Sample<Parts>> {
    let (mut head, body) = request.into_parts();
    let target = head.uri.to_string();
    let header_bytes: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let is_stream = media_type(response.headers()).eq_ignore_ascii_case("text/event-stream");
    let is_replayable = head.method == Method::GET
        && hyper::body::Body::is_end_stream(&body)
        && response.status() == StatusCode::OK
        && !is_stream
        && target.len() + header_bytes <= MAX_SAMPLE_BYTES;
    if !is_replayable {
        return None;
    }
    // With these, a task could answer without doing its work.
    for condition in [IF_MATCH, IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE, IF_RANGE, RANGE] {
        head.headers.remove(condition);
    }
    remove_rotating_cookies(&mut head.headers, response.headers());
    head.headers.insert(REPLAY_HEADER, HeaderValue::from_static("1"));
    // Copies, so that the sample does not keep the buffer of its connection.
    unshare(&mut head.headers);
    head.uri = target.parse().ok()?;
    let is_file = head.uri.path().rsplit('/').next().is_some_and(|name| name.contains('.'));
    let is_json = media_type(response.headers()).ends_with("json");
    let is_page = is_html(response.headers()) || (is_json && !is_file);
    let has_credentials = head.headers.contains_key(COOKIE) || head.headers.contains_key(AUTHORIZATION);
    let is_plain = !has_credentials && head.uri.query().is_none();
    Some(Sample { request: head, client: client.address, is_page, is_plain, latency })
}

pub(super) fn is_html(response: &HeaderMap) -> bool {
    media_type(response).eq_ignore_ascii_case("text/html")
}

/// Some cookies are valid once, and an application that sees one again assumes a theft and logs the user out. These are
/// the cookies that the response replaces, and the tokens with which a task that lacks the session would begin one.
fn remove_rotating_cookies(request: &mut HeaderMap, response: &HeaderMap) {
    let name_of = |cookie: &str| cookie.split('=').next().unwrap_or_default().trim().to_ascii_lowercase();
    let lines = |headers: &HeaderMap, name| -> Vec<String> {
        headers.get_all(name).iter().map(|line| String::from_utf8_lossy(line.as_bytes()).into_owned()).collect()
    };
    let replaced: Vec<String> = lines(response, SET_COOKIE).iter().map(|line| name_of(line)).collect();
    let rotates = |name: String| replaced.contains(&name) || name.contains("remember") || name.contains("refresh");
    let sent = lines(request, COOKIE);
    let cookies = sent.iter().flat_map(|line| line.split(';')).map(str::trim);
    let kept: Vec<&str> = cookies.filter(|cookie| !rotates(name_of(cookie))).collect();
    request.remove(COOKIE);
    if !kept.is_empty()
        && let Ok(line) = HeaderValue::try_from(kept.join("; "))
    {
        request.insert(COOKIE, line);
    }
}
