//! Serves gRPC to other nodes: accepts connections with [`accept()`] and authenticates requests with [`super::guard`].
//!
//! Connections without a certificate are for joining only. Their number is limited by [`ConnectionSlots`], and each is
//! closed after a deadline.
//!
//! In a large cluster, [`second_runtime`] serves most connections of workers.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use skep_manager::ca::certificate;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::Role;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use super::accept::{ACCEPT_QUEUE, Accepted, ManagerAddresses, accept};
use super::connection::{Revocable, rights_lost};
use super::connection_slots::{ConnectionLimits, ConnectionSlots};
use super::guard::{Caller, GuardLayer, PeerCheck};
use super::listener::Listener;
use super::{Error, Holder, second_runtime};

/// The limits of connections without a certificate. This is also the number of nodes that can join at the same moment.
const UNAUTHENTICATED_LIMITS: ConnectionLimits = ConnectionLimits { total: 128, per_address: 64 };

/// The most connections of one worker. It needs one for its session, and one for each image that it fetches.
const MAX_WORKER_CONNECTIONS: usize = 128;

/// So many connections of workers are served by the daemon's own runtime.
pub(super) const WORKERS_ON_MAIN_RUNTIME: usize = 200;

/// So many connections can wait for the second runtime. Beyond that, they delay those of managers.
const SECOND_QUEUE: usize = 1024;

/// Connections without a certificate are closed after this time. A join needs two calls.
const UNAUTHENTICATED_DEADLINE: Duration = Duration::from_secs(30);

/// The HTTP/2 flow-control window of a call. A slow reader of logs needs this much memory for each worker that sends
/// logs.
const STREAM_WINDOW: u32 = 128 << 10;

/// The flow-control window of a connection. A worker sends up to 128 logs at a time. Even if none of them is read, the
/// window must have space for the worker's heartbeats: without them, the worker is marked as down.
const CONNECTION_WINDOW: u32 = 160 * STREAM_WINDOW;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long unfinished calls may continue after the server was stopped.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The parameters of [`serve`].
pub struct Serving {
    /// The socket for new connections.
    pub listener: TcpListener,
    /// The services.
    pub routes: Routes,
    /// This node's identity.
    pub holder: Holder,
    /// An additional check of callers.
    pub peer_check: Option<PeerCheck>,
}

impl std::fmt::Debug for Serving {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Serving").field("listener", &self.listener).finish_non_exhaustive()
    }
}

/// Serves until `stop` is cancelled. Then it accepts no more calls, waits up to 5 s for unfinished ones, and closes all
/// connections.
///
/// # Errors
/// The server failed.
pub async fn serve(serving: Serving, stop: CancellationToken) -> Result<(), Error> {
    let Serving { listener, routes, holder, peer_check } = serving;
    let listener = Listener::new(listener, holder.tunnel()).await;
    let (connections, mut incoming) = mpsc::channel(ACCEPT_QUEUE);
    let close_all = CancellationToken::new();
    let _close_on_return = close_all.clone().drop_guard();
    let guard = GuardLayer { clock: holder.clock().clone(), peer_check };
    let server = |connections| {
        Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_INTERVAL))
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .layer(guard.clone())
            .add_routes(routes.clone())
            .serve_with_incoming_shutdown(
                ReceiverStream::new(connections).map(Ok::<_, io::Error>),
                stop.clone().cancelled_owned(),
            )
    };
    let (to_main, for_main) = mpsc::channel(ACCEPT_QUEUE);
    let (current_identity, managers) = (holder.clone(), ManagerAddresses::default());
    let distribute = Box::pin(async {
        let (unauthenticated, mut workers) =
            (ConnectionSlots::new(UNAUTHENTICATED_LIMITS), WorkerConnections::default());
        let mut second = None;
        while let Some(Some(accepted)) = stop.run_until_cancelled(incoming.recv()).await {
            let (connection, runtime) =
                connection(accepted, &current_identity, &unauthenticated, &mut workers, &managers, &close_all);
            let queue = runtime.map_or(&to_main, |runtime| {
                let start = || {
                    let (queue, connections) = mpsc::channel(SECOND_QUEUE);
                    (queue, AbortOnDropHandle::new(runtime.spawn(server(connections))))
                };
                &second.get_or_insert_with(start).0
            });
            stop.run_until_cancelled(queue.send(connection)).await;
        }
        if let Some((_, served)) = second
            && let Ok(Err(error)) = served.await
        {
            tracing::error!(error = skep_common::error_chain(&error), "the gRPC server for worker connections failed");
        }
    });
    let server = server(for_main);
    let config = move || Arc::clone(&holder.current().server);
    let accepting = stop.run_until_cancelled(Box::pin(accept(listener, config, managers.clone(), connections)));
    let forced = async {
        stop.cancelled().await;
        sleep(GRACE_PERIOD).await;
    };
    let served = async { tokio::join!(server, accepting, distribute).0 };
    tokio::select! {
        served = served => served.map_err(|e| Error::Tls(skep_common::error_chain(&e))),
        () = forced => {
            tracing::warn!("some calls were not finished after {} s and were aborted", GRACE_PERIOD.as_secs());
            Ok(())
        }
    }
}

/// Counts open connections: each has a clone of its counters.
#[derive(Default)]
struct WorkerConnections {
    of_worker: HashMap<OwnedNodeId, Arc<()>>,
    on_main_runtime: Arc<()>,
}

impl WorkerConnections {
    /// Counts a connection until the result is dropped. `None`: the worker has reached its limit.
    fn count(&mut self, node_id: &NodeId) -> Option<Arc<()>> {
        // Workers without a connection are forgotten before the map grows.
        if self.of_worker.len() == self.of_worker.capacity() {
            self.of_worker.retain(|_, open| Arc::strong_count(open) > 1);
        }
        let open = self.of_worker.entry(node_id.to_owned()).or_default();
        (Arc::strong_count(open) <= MAX_WORKER_CONNECTIONS).then(|| Arc::clone(open))
    }

    /// Counts a connection on the daemon's own runtime until the result is dropped. `None`: that has enough of them.
    fn count_on_main_runtime(&self) -> Option<Arc<()>> {
        (Arc::strong_count(&self.on_main_runtime) <= WORKERS_ON_MAIN_RUNTIME).then(|| Arc::clone(&self.on_main_runtime))
    }
}

/// Adds the identity of the client to a connection, and decides when the connection is closed. Also returns the runtime
/// that has to serve it, unless that is the current one.
fn connection(
    (mut stream, address): Accepted,
    holder: &Holder,
    unauthenticated: &ConnectionSlots,
    workers: &mut WorkerConnections,
    managers: &ManagerAddresses,
    close_all: &CancellationToken,
) -> (Revocable<Caller>, Option<&'static Handle>) {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    // The handshake has verified the signature of the certificate. This checks the cluster id.
    let certificate = chain
        .first()
        .and_then(|leaf| certificate::read(leaf).ok())
        .filter(|read| read.subject.cluster_id == holder.current().subject.cluster_id);
    let mut needs_second_runtime = false;
    let revoked = match &certificate {
        Some(certificate) if certificate.subject.role == Role::Manager => {
            managers.record(address.ip());
            rights_lost(holder, certificate, chain)
        }
        Some(certificate) => match workers.count(&certificate.subject.node_id) {
            Some(counted) => {
                let on_main = workers.count_on_main_runtime();
                needs_second_runtime = on_main.is_none();
                rights_lost(holder, certificate, chain).inspect(move |_| drop((counted, on_main))).boxed()
            }
            None => std::future::ready("the other node has too many connections").boxed(),
        },
        None => {
            let slot = unauthenticated.take(address.ip());
            Box::pin(async move {
                slot.evicted().run_until_cancelled(sleep(UNAUTHENTICATED_DEADLINE)).await;
                "connections without a certificate are limited"
            })
        }
    };
    let close_all = close_all.clone();
    let closed = async move { close_all.run_until_cancelled(revoked).await.unwrap_or("the server has stopped") };
    let peer = certificate.map(|read| (read.subject, read.not_after));
    let runtime = needs_second_runtime.then(|| second_runtime::adopt(stream.get_mut().0)).flatten();
    (Revocable::new(stream.into(), Caller { address: Some(address), peer }, Box::pin(closed)), runtime)
}

impl Connected for Revocable<Caller> {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.peer.clone()
    }
}
