//! The connections to the other managers, and the calls on them.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use openraft::base::BoxFuture;
use parking_lot::Mutex;
use skep_proto::v1::raft_client::RaftClient;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tower::ServiceExt as _;

use super::port::{PortState, probe_port};
use crate::codec::MAX_MESSAGE_BYTES;
use crate::progress::AcknowledgedEntries;
use crate::{Dialer, PROOF};

/// A connection is replaced if calls get no answer for this long. For managers that accept connections and do not
/// answer; the kernel detects all other failures earlier.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// The number of calls without an answer before a connection is replaced.
const STALE_CALLS: u64 = 3;
/// Deadline for a call. The library may stop waiting for it earlier.
pub(super) const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// The number of unfinished calls to all managers. The library makes about four at a time to each manager.
const MAX_CALLS: usize = 256;
/// The number of open connections. It is reached only if managers change their addresses often.
const MAX_CONNECTIONS: usize = 128;

/// A connection for the generated gRPC client.
pub(crate) type Connection = tower::util::BoxCloneSyncService<
    http::Request<tonic::body::Body>,
    http::Response<tonic::body::Body>,
    tonic::Status,
>;

/// A function of an address.
pub(crate) type AddressFn<T> = Box<dyn Fn(&str) -> T + Send + Sync>;

/// How to connect to other managers. The simulation replaces it.
pub(crate) struct Connect {
    /// Creates a connection that connects when it is used.
    pub(crate) open: AddressFn<io::Result<Connection>>,
    /// See [`probe_port`].
    pub(crate) port: AddressFn<BoxFuture<'static, PortState>>,
}

/// Connects with the caller's dialer.
pub(crate) fn connect_with(dialer: Arc<dyn Dialer>) -> Connect {
    let port_dialer = Arc::clone(&dialer);
    let open = move |address: &str| {
        let (channel, dialer) = (dialer.channel(address)?, Arc::clone(&dialer));
        let channel = channel.map_request(move |mut request: http::Request<tonic::body::Body>| {
            if let Some(proof) = dialer.proof() {
                request.headers_mut().insert(PROOF, proof);
            }
            request
        });
        Ok(Connection::new(channel.map_err(|error| tonic::Status::from_error(error.into()))))
    };
    Connect { open: Box::new(open), port: Box::new(move |address| probe_port(Arc::clone(&port_dialer), address)) }
}

/// The purpose of a connection. Each has its own connection to a manager.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Purpose {
    /// Heartbeats, votes and other short calls.
    Control,
    Log,
    Snapshot,
}

/// Whether calls on a connection succeed.
pub(crate) struct Health {
    created: Instant,
    /// The last successful call, in milliseconds after `created`.
    last_success: AtomicU64,
    /// The number of calls since then.
    calls: AtomicU64,
}

impl Health {
    fn millis(&self) -> u64 {
        u64::try_from(self.created.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn record_success(&self) {
        self.last_success.store(self.millis(), Ordering::Relaxed);
        self.calls.store(0, Ordering::Relaxed);
    }

    /// A call had no answer for so long that the connection must be replaced.
    pub(super) fn record_timeout(&self) {
        self.calls.store(STALE_CALLS, Ordering::Relaxed);
    }

    fn is_stale(&self) -> bool {
        let silence = self.millis().saturating_sub(self.last_success.load(Ordering::Relaxed));
        self.calls.load(Ordering::Relaxed) >= STALE_CALLS && u128::from(silence) > STALE_AFTER.as_millis()
    }
}

/// The address of a manager, and what the connection is for.
type ConnectionKey = (String, Purpose);

/// The connections to all other managers.
pub(crate) struct ConnectionPool {
    connect: Connect,
    open: Mutex<HashMap<ConnectionKey, (Connection, Arc<Health>)>>,
    /// Whether this node leads without a quorum, and sends no heartbeats for now. The monitor decides that.
    pub(crate) heartbeats_paused: AtomicBool,
    /// Unfinished calls. They are aborted when the pool is dropped.
    calls: Mutex<JoinSet<()>>,
    /// One of the states below.
    superseded: AtomicU8,
    /// The last refusal of this node as a non-member: when, and by whom.
    refusal: Mutex<Option<(Instant, String)>>,
    pub(super) acknowledged: AcknowledgedEntries,
}

/// How long a refusal of this node as a non-member is valid. Without a leader, this node requests votes more often than
/// that, and gets a new refusal.
const REFUSAL_TTL: Duration = Duration::from_secs(10);

/// Whether another manager has created a new cluster without this one: no; reported, but not decided; this manager
/// stops; ignored; announced by the leader of that cluster, but not decided.
const NOT_SUPERSEDED: u8 = 0;
const SUPERSEDE_PENDING: u8 = 1;
const SUPERSEDED: u8 = 2;
const SUPERSEDE_IGNORED: u8 = 3;
const SUPERSEDE_ANNOUNCED: u8 = 4;

impl ConnectionPool {
    pub(crate) fn new(connect: Connect) -> Self {
        Self {
            connect,
            open: Mutex::new(HashMap::new()),
            heartbeats_paused: AtomicBool::new(false),
            calls: Mutex::default(),
            superseded: AtomicU8::new(NOT_SUPERSEDED),
            refusal: Mutex::new(None),
            acknowledged: AcknowledgedEntries::default(),
        }
    }

    /// See [`probe_port`].
    pub(crate) fn port(&self, address: &str) -> BoxFuture<'static, PortState> {
        (self.connect.port)(address)
    }

    /// Aborts all calls.
    pub(crate) fn close(&self) {
        self.calls.lock().abort_all();
    }

    /// Runs a call in its own task, so that it continues if the caller stops waiting. `None` if there are too many
    /// calls.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        call: impl Future<Output = T> + Send + 'static,
    ) -> Option<oneshot::Receiver<T>> {
        let mut calls = self.calls.lock();
        while calls.try_join_next().is_some() {}
        if calls.len() >= MAX_CALLS {
            return None;
        }
        let (done, answer) = oneshot::channel();
        calls.spawn(async move { drop(done.send(call.await)) });
        Some(answer)
    }

    /// The last error of a manager that refused this node as a non-member, unless it is too old.
    pub(crate) fn refusal(&self) -> Option<String> {
        let last = self.refusal.lock();
        last.as_ref().filter(|(at, _)| at.elapsed() <= REFUSAL_TTL).map(|(_, message)| message.clone())
    }

    /// Records that a manager refused this node as a non-member.
    pub(crate) fn record_refusal(&self, address: &str, status: &tonic::Status) {
        let message = format!("answer of the manager at {address}: {}", status.message());
        let mut last = self.refusal.lock();
        if last.as_ref().is_none_or(|(at, _)| at.elapsed() > REFUSAL_TTL) {
            tracing::warn!(
                peer.address = address,
                error = status.message(),
                "another manager refuses this node, because it is not a member of the raft group"
            );
        }
        *last = Some((Instant::now(), message));
    }

    /// Records that another manager has created a new cluster without this one. Returns whether this is the first
    /// report.
    pub(super) fn record_superseded(&self) -> bool {
        let (from, to) = (NOT_SUPERSEDED, SUPERSEDE_PENDING);
        self.superseded.compare_exchange(from, to, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    /// Records that the leader of a new cluster looks for this node.
    pub(crate) fn record_announced(&self) {
        let (from, to) = (NOT_SUPERSEDED, SUPERSEDE_ANNOUNCED);
        // Fails if the new cluster was reported before.
        let _ = self.superseded.compare_exchange(from, to, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Whether the report that is not decided yet came from [`Self::record_announced`].
    pub(crate) fn is_announced(&self) -> bool {
        self.superseded.load(Ordering::Relaxed) == SUPERSEDE_ANNOUNCED
    }

    /// Whether another manager has reported that it created a new cluster, and this manager has not decided what to do.
    pub(crate) fn is_supersede_pending(&self) -> bool {
        matches!(self.superseded.load(Ordering::Relaxed), SUPERSEDE_PENDING | SUPERSEDE_ANNOUNCED)
    }

    /// Whether this manager stops because another one has created a new cluster.
    pub(crate) fn is_superseded(&self) -> bool {
        self.superseded.load(Ordering::Relaxed) == SUPERSEDED
    }

    /// Sets whether this manager stops because another one has created a new cluster. Otherwise that cluster is
    /// ignored.
    pub(crate) fn set_superseded(&self, stops: bool) {
        self.superseded.store(if stops { SUPERSEDED } else { SUPERSEDE_IGNORED }, Ordering::Relaxed);
    }

    /// A client for one call.
    pub(crate) fn client(&self, address: &str, purpose: Purpose) -> io::Result<(RaftClient<Connection>, Arc<Health>)> {
        let mut open = self.open.lock();
        let key = (address.to_owned(), purpose);
        if open.get(&key).is_some_and(|(_, health)| health.is_stale()) {
            tracing::debug!(peer.address = address, ?purpose, "calls get no answer; opening a new connection");
            open.remove(&key);
        }
        if open.len() >= MAX_CONNECTIONS {
            open.clear();
        }
        let (connection, health) = match open.entry(key) {
            std::collections::hash_map::Entry::Occupied(entry) => entry.into_mut(),
            std::collections::hash_map::Entry::Vacant(entry) => {
                let (last_success, calls) = (AtomicU64::new(0), AtomicU64::new(0));
                let health = Health { created: Instant::now(), last_success, calls };
                entry.insert(((self.connect.open)(address)?, Arc::new(health)))
            }
        };
        health.calls.fetch_add(1, Ordering::Relaxed);
        let client = RaftClient::new(connection.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        Ok((client, Arc::clone(health)))
    }
}
