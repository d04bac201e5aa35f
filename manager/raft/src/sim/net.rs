//! A network in memory. Messages have a random delay, links can fail in one or both directions, and crashed managers do
//! not answer.
//!
//! It connects the product's gRPC client with its service, without HTTP/2.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use skep_proto::v1::raft_server::RaftServer;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;
use tonic::body::Body;
use tower::Service as _;

use crate::RaftService;
use crate::network::{Connect, Connection, PortState};
use crate::types::Runtime;

/// The delay of messages in a healthy network.
pub(super) const HEALTHY: Delay =
    Delay { min: Duration::from_micros(50), max: Duration::from_millis(2), rare_max: Duration::from_millis(20) };

/// The number of frames of a body that can be in the network at a time.
const MAX_IN_FLIGHT: usize = 32;

/// Time until HTTP/2 keepalive closes a connection over a failed link.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Time to open a TCP connection, and time until a port counts as not answering.
const CONNECT_TIME: Duration = Duration::from_micros(300);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(800);

type Request = http::Request<Body>;
type Response = http::Response<Body>;

/// A manager's process. A restarted manager has a new one.
#[derive(Clone)]
pub(super) struct ManagerProcess {
    /// The number of the manager in the cluster.
    pub(super) node: usize,
    pub(super) crashed: CancellationToken,
}

/// The delay of messages: between `min` and `max`, and for one in fifty messages between `min` and `rare_max`.
#[derive(Clone, Copy)]
pub(super) struct Delay {
    pub(super) min: Duration,
    pub(super) max: Duration,
    pub(super) rare_max: Duration,
}

pub(super) struct Net(Mutex<NetworkState>);

struct NetworkState {
    rng: StdRng,
    servers: BTreeMap<String, (ManagerProcess, RaftServer<RaftService>)>,
    /// Failed links: sender and receiver.
    cut: HashSet<(usize, usize)>,
    /// The manager that exchanges no messages, although its port accepts connections.
    frozen: Option<usize>,
    delay: Delay,
}

impl Net {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        let rng = StdRng::seed_from_u64(seed);
        Arc::new(Self(Mutex::new(NetworkState {
            rng,
            servers: BTreeMap::new(),
            cut: HashSet::new(),
            frozen: None,
            delay: HEALTHY,
        })))
    }

    fn state(&self) -> MutexGuard<'_, NetworkState> {
        self.0.lock().unwrap()
    }

    pub(super) fn serve(&self, address: &str, process: &ManagerProcess, server: RaftServer<RaftService>) {
        self.state().servers.insert(address.into(), (process.clone(), server));
    }

    pub(super) fn cut(&self, from: usize, to: usize) {
        self.state().cut.insert((from, to));
    }

    /// Lasts until the end of the simulation.
    pub(super) fn freeze(&self, node: usize) {
        self.state().frozen = Some(node);
    }

    /// Ends all faults of the network.
    pub(super) fn repair(&self) {
        let mut state = self.state();
        state.cut.clear();
        state.delay = HEALTHY;
    }

    /// Repairs the links between these managers, and resets the delay of all links.
    pub(super) fn repair_between(&self, nodes: &[usize]) {
        let mut state = self.state();
        state.cut.retain(|(from, to)| !nodes.contains(from) || !nodes.contains(to));
        state.delay = HEALTHY;
    }

    pub(super) fn set_delay(&self, delay: Delay) {
        self.state().delay = delay;
    }

    /// How the process `from` connects to other managers.
    pub(super) fn connect(self: &Arc<Self>, from: &ManagerProcess) -> Connect {
        let (net, process) = (Arc::clone(self), from.clone());
        let open = move |address: &str| {
            let (net, from, address) = (Arc::clone(&net), process.clone(), address.to_owned());
            Ok(Connection::new(tower::service_fn(move |request: Request| {
                Arc::clone(&net).call(from.clone(), address.clone(), request)
            })))
        };
        let (net, process) = (Arc::clone(self), from.clone());
        let port = move |address: &str| -> BoxFuture<'static, PortState> {
            let (net, from, address) = (Arc::clone(&net), process.clone(), address.to_owned());
            Box::pin(async move { net.port(&from, &address).await })
        };
        Connect { open: Box::new(open), port: Box::new(port) }
    }

    /// The state of a manager's port. The kernel answers fast, even if the manager is slow.
    async fn port(&self, from: &ManagerProcess, address: &str) -> PortState {
        let found = self.state().servers.get(address).map(|(to, _)| to.clone());
        let Some(to) = found else { return PortState::NoAnswer };
        let is_cut = |state: &NetworkState| {
            state.cut.contains(&(from.node, to.node)) || state.cut.contains(&(to.node, from.node))
        };
        if is_cut(&self.state()) {
            sleep(CONNECT_TIMEOUT).await;
            return PortState::NoAnswer;
        }
        sleep(CONNECT_TIME).await;
        if to.crashed.is_cancelled() { PortState::Closed } else { PortState::Open }
    }

    /// The delay of a message.
    fn delay(&self) -> Duration {
        let mut state = self.state();
        let Delay { min, max, rare_max } = state.delay;
        let max = if state.rng.random_ratio(1, 50) { rare_max } else { max };
        state.rng.random_range(min..=max)
    }

    /// Waits until a message arrives. If the link has failed, returns an error when the connection is closed.
    async fn arrive(&self, from: &ManagerProcess, to: &ManagerProcess, at: Instant) -> Result<(), Status> {
        sleep_until(at).await;
        let is_frozen = self.state().frozen.is_some_and(|node| node == from.node || node == to.node);
        if is_frozen || from.crashed.is_cancelled() || to.crashed.is_cancelled() {
            std::future::pending::<()>().await;
        }
        if self.state().cut.contains(&(from.node, to.node)) {
            sleep(KEEPALIVE_TIMEOUT).await;
            return Err(Status::unavailable("keep-alive timed out"));
        }
        Ok(())
    }

    async fn call(
        self: Arc<Self>,
        from: ManagerProcess,
        address: String,
        request: Request,
    ) -> Result<Response, Status> {
        let found = self.state().servers.get(&address).cloned();
        let (to, mut server) = found.ok_or_else(|| Status::unavailable("no manager has this address"))?;
        let at = Instant::now() + self.delay();
        if to.crashed.is_cancelled() {
            sleep_until(at).await;
            return Err(Status::unavailable("connection refused"));
        }
        // Ends the request's stream when the caller drops the response.
        let dropped = CancellationToken::new();
        let guard = dropped.clone().drop_guard();
        let (parts, body) = request.into_parts();
        let body = self.transfer(body, &from, &to, at, dropped, None);
        self.arrive(&from, &to, at).await?;
        let (done, answer) = oneshot::channel();
        let (net, seed) = (Arc::clone(&self), self.state().rng.random());
        let ends = (from, to.clone());
        // In its own task, because the server handles the request even if the caller stops waiting.
        tokio::spawn(Runtime::scope(seed, async move {
            let (from, to) = ends;
            let response = server.call(Request::from_parts(parts, body)).await.unwrap_or_else(|never| match never {});
            let at = Instant::now() + net.delay();
            let response =
                response.map(|body| net.transfer(body, &to, &from, at, CancellationToken::new(), Some(guard)));
            done.send(net.arrive(&to, &from, at).await.map(|()| response)).ok();
        }));
        tokio::select! {
            biased;
            response = answer => response.map_err(|_| Status::unavailable("the manager's handler panicked"))?,
            () = to.crashed.cancelled() => Err(Status::unavailable("connection reset")),
        }
    }

    /// Transfers a body. Each frame is sent immediately, has its own delay, and arrives after the previous one. `head`
    /// is the time when the headers arrive.
    fn transfer(
        self: &Arc<Self>,
        body: Body,
        from: &ManagerProcess,
        to: &ManagerProcess,
        head: Instant,
        until: CancellationToken,
        guard: Option<DropGuard>,
    ) -> Body {
        let (sent, arriving) = mpsc::channel(MAX_IN_FLIGHT);
        let seed = self.state().rng.random();
        tokio::spawn(Runtime::scope(seed, send(Arc::clone(self), body, head, sent, until.clone())));
        let state = (arriving, Arc::clone(self), from.clone(), to.clone(), guard);
        let frames = futures::stream::unfold(state, |mut state| async move {
            let (arriving, net, from, to, _) = &mut state;
            let frame = tokio::select! {
                biased;
                () = from.crashed.cancelled() => Some(Err(Status::unavailable("connection reset"))),
                frame = async {
                    let (at, frame) = arriving.recv().await?;
                    net.arrive(from, to, at).await.map_or_else(|lost| Some(Err(lost)), |()| frame)
                } => frame,
            };
            frame.map(|frame| (frame, state))
        });
        Body::new(StreamBody::new(futures::StreamExt::take_until(Box::pin(frames), until.cancelled_owned())))
    }
}

/// A frame of a body, or its end, and when it arrives.
type Sent = (Instant, Option<Result<Frame<Bytes>, Status>>);

/// Sends the frames of a body until its end, or until the receiver drops it.
async fn send(net: Arc<Net>, mut body: Body, head: Instant, sent: mpsc::Sender<Sent>, until: CancellationToken) {
    let mut last = head;
    let sending = async {
        loop {
            // Frames that are ready immediately are sent together with the headers.
            let (frame, ready) = match body.frame().now_or_never() {
                Some(frame) => (frame, last == head),
                None => (body.frame().await, false),
            };
            let end = frame.is_none();
            last = if ready { head } else { last.max(Instant::now() + net.delay()) };
            if sent.send((last, frame)).await.is_err() || end {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = until.cancelled() => {}
        () = sent.closed() => {}
        () = sending => {}
    }
}
