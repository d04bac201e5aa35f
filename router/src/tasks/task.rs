//! A ready task, and its use by one request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize};
use std::time::{Duration, Instant};

use http::header::HOST;
use http::uri::Scheme;
use http::{Request, Uri};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::link::{Link, LinkKind, LinkPool};
use super::upload::Upload;
use crate::config::{Site, TrafficState};

/// A task that accepted no connection is the last choice for this many calls of [`ReadyTask::maintain`].
const AVOIDED_SECONDS: u8 = 5;

/// A task.
pub(crate) struct ReadyTask {
    pub(crate) id: String,
    /// Identifies the task in a cookie. It is the same on all nodes, and tells nothing about the cluster.
    pub(crate) tag: String,
    pub(super) address: SocketAddr,
    has_tls: bool,
    /// One for each thread, so that a request does not wake another thread.
    pools: Box<[Mutex<LinkPool>]>,
    requests: AtomicUsize,
    is_removed: AtomicBool,
    avoided_seconds: AtomicU8,
    /// The time and the result of the last check that its node answers.
    probe: tokio::sync::Mutex<Option<(Instant, bool)>>,
    /// See [`skep_replay::Verifier::is_ejected`].
    is_ejected: AtomicBool,
}

impl ReadyTask {
    pub(super) fn new(id: &str, address: SocketAddr, site: &Site, threads: usize) -> Self {
        Self {
            id: id.to_owned(),
            tag: tag(id),
            address,
            has_tls: site.tls_tasks.contains(id),
            pools: (0..threads).map(|_| Mutex::default()).collect(),
            requests: AtomicUsize::new(0),
            is_removed: AtomicBool::new(false),
            avoided_seconds: AtomicU8::new(0),
            probe: tokio::sync::Mutex::new(None),
            is_ejected: AtomicBool::new(false),
        }
    }

    /// The connection that a request needs at this task.
    pub(super) fn link_kind(&self, request: &Request<Upload>, is_http2: bool) -> LinkKind {
        let name = || {
            let host =
                request.uri().host().or_else(|| request.headers().get(HOST)?.to_str().ok()?.split(':').next())?;
            ServerName::try_from(host.to_ascii_lowercase()).ok()
        };
        let server_name = self.has_tls.then(|| name().unwrap_or_else(|| self.address.ip().into()));
        LinkKind { is_http2, server_name }
    }

    /// Gives an HTTP/2 request the scheme of its connection. Some servers refuse another one.
    pub(super) fn with_scheme(&self, mut request: Request<Upload>) -> Request<Upload> {
        let scheme = if self.has_tls { Scheme::HTTPS } else { Scheme::HTTP };
        if request.uri().scheme().is_some_and(|own| *own != scheme) {
            let mut parts = request.uri().clone().into_parts();
            parts.scheme = Some(scheme);
            if let Ok(uri) = Uri::from_parts(parts) {
                *request.uri_mut() = uri;
            }
        }
        request
    }

    /// Closes idle connections, and ends the avoidance in time. Call once a second.
    pub(super) fn maintain(&self) {
        self.pools.iter().for_each(|pool| pool.lock().close_idle());
        let _ = self.avoided_seconds.try_update(Relaxed, Relaxed, |seconds| seconds.checked_sub(1));
    }

    pub(super) fn is_busy(&self) -> bool {
        self.requests.load(SeqCst) > 0
    }

    pub(super) fn is_ejected(&self) -> bool {
        self.is_ejected.load(Relaxed)
    }

    pub(super) fn set_ejected(&self, is_ejected: bool) {
        self.is_ejected.store(is_ejected, Relaxed);
    }

    /// Closes the idle connections, and keeps no further ones.
    pub(super) fn remove(&self) {
        self.is_removed.store(true, SeqCst);
        self.pools.iter().for_each(|pool| *pool.lock() = LinkPool::default());
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(SeqCst)
    }

    pub(super) fn avoid(&self) {
        self.avoided_seconds.store(AVOIDED_SECONDS, Relaxed);
    }

    pub(super) fn stop_avoiding(&self) {
        self.avoided_seconds.store(0, Relaxed);
    }

    pub(super) fn is_avoided(&self) -> bool {
        self.avoided_seconds.load(Relaxed) > 0
    }

    /// Tells a dead node from a slow task. Concurrent callers share one attempt to connect.
    pub(super) async fn is_unreachable(&self, limit: Duration) -> bool {
        let mut probe = self.probe.lock().await;
        if probe.is_none_or(|(time, _)| time.elapsed() > limit) {
            // A task that is stopping refuses connections, and still answers its requests.
            let result = timeout(limit, TcpStream::connect(self.address)).await;
            let is_unreachable = result
                .map_or(true, |result| result.is_err_and(|error| error.kind() == std::io::ErrorKind::HostUnreachable));
            *probe = Some((Instant::now(), is_unreachable));
        }
        probe.is_some_and(|(_, is_unreachable)| is_unreachable)
    }
}

/// The use of a task by one request. While it exists, the task is busy.
pub(crate) struct Lease {
    pub(crate) task: Arc<ReadyTask>,
    pub(super) traffic_state: TrafficState,
    /// Only this version has the resource, so the task is not the one for the client's further requests.
    pub(crate) is_fallback: bool,
    thread: usize,
    is_counted: bool,
    is_reusable: bool,
    link: Option<Link>,
}

impl Lease {
    pub(super) fn new(task: &Arc<ReadyTask>, traffic_state: TrafficState, thread: usize) -> Self {
        task.requests.fetch_add(1, SeqCst);
        let task = Arc::clone(task);
        Self { task, traffic_state, is_fallback: false, thread, is_counted: true, is_reusable: true, link: None }
    }

    /// The request ends only when its task stops, so the stop must not wait for it.
    pub(crate) fn stop_counting(&mut self) {
        if std::mem::take(&mut self.is_counted) {
            self.task.requests.fetch_sub(1, SeqCst);
        }
    }

    /// The connection is closed after the response.
    pub(crate) fn forbid_reuse(&mut self) {
        self.is_reusable = false;
    }

    /// The response is complete, so the connection can take another request.
    pub(crate) fn complete(&mut self) {
        if let Some(link) = self.link.take().filter(|link| self.is_reusable && !link.kind.is_http2) {
            self.offer(link);
        }
    }

    pub(super) fn pooled(&self, kind: &LinkKind, is_repeatable: bool) -> Option<Link> {
        self.task.pools[self.thread].lock().take(kind, is_repeatable)
    }

    /// Keeps the connection open until the request ends.
    pub(super) fn attach(&mut self, link: Link) -> &mut Link {
        if let Some(shared) = link.share() {
            self.offer(shared);
        }
        self.link.insert(link)
    }

    fn offer(&self, link: Link) {
        let mut pool = self.task.pools[self.thread].lock();
        if !self.task.is_removed.load(SeqCst) {
            pool.put(link);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.stop_counting();
    }
}

/// A short name that tells nothing about the cluster.
pub(super) fn tag(name: &str) -> String {
    hex::encode(&digest(&SHA256, name.as_bytes()).as_ref()[..8])
}
