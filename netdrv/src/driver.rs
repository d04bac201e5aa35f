//! The driver's handle for the worker, and its loop. The loop runs when the desired state changes, a request arrives,
//! the kernel reports changes, or a timer expires.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use futures::FutureExt as _;
use parking_lot::Mutex;
use skep_net_kernel::ipvs;
use skep_net_kernel::ns::Namespace;
use skep_net_plan::{Balancing, Desired};
use skep_resolver::{Client, QueryCounts, Role};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::Config;
use crate::error::{Error, Result};
use crate::firewall::{self, Firewall, Obstacle};
use crate::path_test::PathTest;
use crate::paths::{self, NarrowPaths};
use crate::peer_probe::PeerProbe;
use crate::pins::{self, Opened, Opening, OpeningGuard, Pins};
use crate::reconcile::{Outcome, Reconciler, Resync};
use crate::status::Status;
use crate::tunnel::{BlockedPeers, Tunnel, TunnelSockets};

/// The waits after failed rounds. Each is twice as long as the one before, up to [`RETRY_MAX`].
const RETRY_BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(100)).with_max_delay(RETRY_MAX).without_max_times();
const RETRY_MAX: Duration = Duration::from_secs(2);
/// For this many entries, the time until the next scheduled resync increases by one period, up to this limit: reading
/// an entry takes some microseconds, and delays changes. Resyncs after notifications are not delayed.
const RESYNC_ENTRIES: usize = 1000;
const RESYNC_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// How long the loop collects notifications after the first one, and the shortest time between two resyncs after
/// notifications. So a program that changes the network permanently doesn't keep the loop busy.
const NOTIFICATION_DEBOUNCE: Duration = Duration::from_millis(50);
const NOTIFICATION_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Deadline for a request to the loop. A round takes less than a second, but CPUs may be busy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The same for counters. The other metrics must not wait long for them.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// A running driver. Clones refer to the same driver. When the last one is dropped, the driver stops as with
/// [`Driver::stop`].
#[derive(Debug, Clone)]
pub struct Driver {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    requests: mpsc::Sender<DriverRequest>,
    status: watch::Receiver<Arc<Status>>,
    obstacle: watch::Receiver<Option<Obstacle>>,
    listeners: Arc<Notify>,
    desired: watch::Receiver<Arc<Desired>>,
    pins: Pins,
    opening: Opening,
    sockets: TunnelSockets,
    blocked: watch::Receiver<BlockedPeers>,
    task: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug)]
enum DriverRequest {
    /// A sandbox was opened. Answered after the next round.
    Opened(Box<OpenedSandbox>, oneshot::Sender<Result<()>>),
    Close(String, oneshot::Sender<Result<()>>),
    /// Needs no round.
    Count(oneshot::Sender<Option<QueryCounts>>),
    Stop,
}

/// A sandbox that `open_sandbox` passes to the loop.
#[derive(Debug)]
struct OpenedSandbox {
    id: String,
    opened: Opened,
    /// Dropped when the loop has received the sandbox.
    _opening: OpeningGuard,
}

impl Driver {
    /// Starts the loop. The node's namespace is `config.node_ns`, or that of the calling thread. The driver takes over
    /// the namespaces of an earlier driver unchanged. It changes nothing while `desired` has generation 0.
    ///
    /// Call inside a Tokio runtime. Not `async`, so that its futures are compiled once, here.
    ///
    /// # Errors
    /// The configuration is invalid, or a namespace or directory can't be opened.
    pub fn start(config: Config, desired: watch::Receiver<Arc<Desired>>) -> Result<Self> {
        let opening = Opening::default();
        let (reconciler, pins) = open(&config, opening.clone())?;
        let (requests, incoming) = mpsc::channel(64);
        let (status, status_rx) = watch::channel(Arc::default());
        let (narrow_paths, measured) = watch::channel(NarrowPaths::new());
        // Ends with the loop, which owns the receiver.
        tokio::spawn(paths::watch(desired.clone(), pins.clone(), config.measure, narrow_paths));
        let (found, obstacle) = watch::channel(None);
        let firewall = Firewall::new(node_of(&config)?, config.names()?, config.manage_firewall);
        let listeners = Arc::new(Notify::new());
        let firewall = firewall.run(desired.clone(), (status_rx.clone(), listeners.clone()), found);
        let firewall = AbortOnDropHandle::new(tokio::spawn(firewall));
        let (namespace, blocked) = match &reconciler.tunnel {
            Some(tunnel) => (tunnel.namespace.subscribe(), tunnel.blocked.clone()),
            None => (watch::channel(None).1, watch::channel(None).1),
        };
        let sockets = TunnelSockets { namespace, desired: desired.clone() };
        let resets = crate::resets::watch(desired.clone(), status_rx.clone(), pins.clone(), sockets.clone());
        let resets = AbortOnDropHandle::new(tokio::spawn(resets));
        let rounds = run(reconciler, (desired.clone(), measured), incoming, status, config.verify);
        let task = Mutex::new(Some(tokio::spawn(rounds.map(|()| drop((firewall, resets))))));
        let inner =
            Inner { requests, status: status_rx, obstacle, listeners, desired, pins, opening, sockets, blocked, task };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The state of the network.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Arc<Status>> {
        self.inner.status.clone()
    }

    /// Opens connections through the tunnel.
    #[must_use]
    pub fn tunnel_sockets(&self) -> TunnelSockets {
        self.inner.sockets.clone()
    }

    /// The peers to which the tunnel has no working direct path.
    #[must_use]
    pub fn blocked_peers(&self) -> watch::Receiver<BlockedPeers> {
        self.inner.blocked.clone()
    }

    /// Call when the router may have opened or closed its ports, so that the firewall follows.
    pub fn check_listeners(&self) {
        self.inner.listeners.notify_one();
    }

    /// What the firewall of another program still drops of the traffic of containers.
    #[must_use]
    pub fn obstacle(&self) -> Option<Obstacle> {
        self.inner.obstacle.borrow().clone()
    }

    /// Where the namespace of a network's balancer is pinned. `None`: it does not exist yet.
    #[must_use]
    pub fn balancer(&self, network_id: &str) -> Option<PathBuf> {
        self.inner.pins.balancer(network_id).ok().filter(|path| crate::Namespace::open(path).is_ok())
    }

    /// A new probe of the paths to other nodes. It sends packets only while its owner makes rounds.
    #[must_use]
    pub fn peer_probe(&self) -> PeerProbe {
        PeerProbe::new(self.inner.desired.clone(), self.inner.pins.clone())
    }

    /// Tests the paths to other nodes on demand.
    #[must_use]
    pub fn path_test(&self) -> PathTest {
        PathTest::new(self.inner.desired.clone(), self.inner.pins.clone())
    }

    /// Opens the namespace of a sandbox, and creates it if it doesn't exist. Returns the path where it is pinned. The
    /// desired state defines its networks.
    ///
    /// # Errors
    /// The id is no valid file name, or the namespace can't be created.
    pub async fn open_sandbox(&self, id: &str) -> Result<PathBuf> {
        let path = self.inner.pins.sandbox(id)?;
        let opening = self.inner.opening.begin(id);
        let opened = pins::open_or_create(path.clone()).await?;
        let sandbox = Box::new(OpenedSandbox { id: id.to_owned(), opened, _opening: opening });
        self.ask(|answer| DriverRequest::Opened(sandbox, answer)).await?;
        Ok(path)
    }

    /// Removes the namespace of a sandbox with all its links. Succeeds if it doesn't exist.
    ///
    /// # Errors
    /// A namespace or link can't be removed.
    pub async fn close_sandbox(&self, id: &str) -> Result<()> {
        self.ask(|answer| DriverRequest::Close(id.to_owned(), answer)).await
    }

    /// The counters of the DNS resolver. `None`: none runs, or the driver is too busy to ask.
    pub async fn queries(&self) -> Option<QueryCounts> {
        let (answer, answered) = oneshot::channel();
        self.inner.requests.try_send(DriverRequest::Count(answer)).ok()?;
        timeout(COUNT_TIMEOUT, answered).await.ok()?.ok()?
    }

    async fn ask(&self, request: impl FnOnce(oneshot::Sender<Result<()>>) -> DriverRequest) -> Result<()> {
        let (answer, answered) = oneshot::channel();
        let asked = async {
            self.inner.requests.send(request(answer)).await.map_err(|_| Error::Stopped)?;
            answered.await.map_err(|_| Error::Stopped)?
        };
        timeout(REQUEST_TIMEOUT, asked).await.map_err(|_| Error::Stopped)?
    }

    /// Stops the loop. The kernel's state and the processes are kept, so containers keep their connections and names.
    pub async fn stop(self) {
        let task = self.inner.task.lock().take();
        // An error means that the loop has already stopped.
        let _ = self.inner.requests.send(DriverRequest::Stop).await;
        if let Some(mut task) = task
            && timeout(REQUEST_TIMEOUT, &mut task).await.is_err()
        {
            task.abort();
        }
    }

    /// Removes everything that drivers with this configuration created on this node: sandboxes, balancers, links,
    /// nftables tables, rules in firewalls, and processes. Continues after a failure, and returns the first error. No
    /// driver may be running.
    ///
    /// # Errors
    /// Something could not be removed.
    pub async fn teardown(config: &Config) -> Result<()> {
        let (reconciler, _) = open(config, Opening::default())?;
        let removed = reconciler.teardown().await;
        removed.and(firewall::teardown(&node_of(config)?).await)
    }
}

fn node_of(config: &Config) -> Result<Namespace> {
    Ok(config.node_ns.clone().map_or_else(Namespace::current, Ok)?)
}

fn open(config: &Config, opening: Opening) -> Result<(Reconciler, Pins)> {
    let mut names = config.names()?;
    let pins = Pins::new(&config.run_dir);
    pins.prepare()?;
    let node = node_of(config)?;
    if names.balancing == Balancing::Ipvs
        && let Err(error) = ipvs::Socket::open(&node)
    {
        tracing::warn!(
            %error,
            "IPVS is unavailable, so load balancing uses nftables; load the kernel module ip_vs to use IPVS"
        );
        names.balancing = Balancing::Nftables;
    }
    let tunnel = config.encryption.as_ref().map(|encryption| Tunnel::new(encryption, pins.tunnel()));
    let clients =
        [Role::Resolver, Role::Proxy].map(|role| Client::new(role, config.resolver, &config.run_dir, node.clone()));
    Ok((Reconciler::new(names, pins.clone(), opening, node, tunnel, clients)?, pins))
}

/// How often the interval between scheduled resyncs doubles while they find nothing to repair. The kernel notifies the
/// driver of most changes; scheduled resyncs find the others, such as changed sysctls.
const INTERVAL_DOUBLINGS_MAX: u32 = 3;

/// Schedules resyncs.
struct Timer {
    interval: Duration,
    /// How often the interval has doubled.
    doublings: u32,
    next_scheduled: Instant,
    retries: ExponentialBackoff,
    /// When to resync because of notifications; `None`: there were none.
    after_notifications: Option<Instant>,
    /// The earliest time for the next resync after notifications.
    earliest: Instant,
}

impl Timer {
    fn new(interval: Duration) -> Self {
        let now = Instant::now();
        Self {
            interval,
            doublings: 0,
            next_scheduled: now,
            retries: RETRY_BACKOFF.build(),
            after_notifications: None,
            earliest: now,
        }
    }

    /// Schedules the next resync. `read`: the number of entries that the round read. `was_notified`: whether the round
    /// handled notifications. `has_repaired`: whether it repaired changes by other programs.
    fn round_done(&mut self, read: usize, resync: Resync, was_notified: bool, has_repaired: bool, outcome: Outcome) {
        let now = Instant::now();
        if has_repaired {
            self.doublings = 0;
            self.next_scheduled = self.next_scheduled.min(now + self.interval);
        }
        match outcome {
            Outcome::InSync => {
                self.retries = RETRY_BACKOFF.build();
                if resync == Resync::Scheduled {
                    let periods = u32::try_from(read / RESYNC_ENTRIES).unwrap_or(u32::MAX).saturating_add(1);
                    let periods = periods.saturating_mul(1 << self.doublings);
                    self.doublings = (self.doublings + 1).min(INTERVAL_DOUBLINGS_MAX);
                    self.next_scheduled =
                        now + self.interval.saturating_mul(periods).min(RESYNC_INTERVAL_MAX.max(self.interval));
                }
            }
            Outcome::Retry => {
                // If another program changes the network permanently, rounds may fail often: the limit for
                // notifications also applies then.
                let delay = self.retries.next().unwrap_or(RETRY_MAX);
                self.next_scheduled = now + if was_notified { delay.max(NOTIFICATION_INTERVAL_MIN) } else { delay };
            }
        }
        if resync != Resync::None {
            self.after_notifications = None;
            self.earliest = now + NOTIFICATION_INTERVAL_MIN;
        }
    }

    /// The kernel reported a change.
    fn notified(&mut self) {
        self.after_notifications.get_or_insert_with(|| (Instant::now() + NOTIFICATION_DEBOUNCE).max(self.earliest));
    }

    /// What the next round has to resync if it starts now.
    fn overdue(&self) -> Resync {
        let now = Instant::now();
        if self.next_scheduled <= now {
            Resync::Scheduled
        } else if self.after_notifications.is_some_and(|at| at <= now) {
            Resync::Notified
        } else {
            Resync::None
        }
    }

    /// Waits until the next resync is due.
    async fn due(&self) -> Resync {
        match self.after_notifications.filter(|at| *at < self.next_scheduled) {
            Some(at) => {
                sleep_until(at).await;
                Resync::Notified
            }
            None => {
                sleep_until(self.next_scheduled).await;
                Resync::Scheduled
            }
        }
    }
}

/// The loop. Ends on request, and when the last handle was dropped.
async fn run(
    mut reconciler: Reconciler,
    (mut desired, mut narrow_paths): (watch::Receiver<Arc<Desired>>, watch::Receiver<NarrowPaths>),
    mut requests: mpsc::Receiver<DriverRequest>,
    status: watch::Sender<Arc<Status>>,
    interval: Duration,
) {
    let mut timer = Timer::new(interval);
    let mut resync = Resync::Scheduled;
    let mut waiting = Vec::new();
    // A closed channel would always be ready.
    let mut changing = true;
    loop {
        let latest = desired.borrow_and_update().clone();
        let (woken, repaired) = (reconciler.status().woken, reconciler.status().repaired);
        let outcome = reconciler.round(latest, resync).await;
        let was_notified = reconciler.status().woken != woken;
        let has_repaired = reconciler.status().repaired != repaired;
        publish(&status, reconciler.status());
        for answer in waiting.drain(..) {
            // The caller may have given up.
            let _ = oneshot::Sender::<Result<()>>::send(answer, Ok(()));
        }
        timer.round_done(reconciler.entries_read(), resync, was_notified, has_repaired, outcome);
        resync = loop {
            if reconciler.has_notifications() {
                timer.notified();
            }
            tokio::select! {
                biased;
                changed = desired.changed(), if changing => {
                    changing = changed.is_ok();
                    break timer.overdue();
                }
                Ok(()) = narrow_paths.changed() => {
                    reconciler.set_narrow_paths(narrow_paths.borrow_and_update().clone());
                    break timer.overdue();
                }
                request = requests.recv() => match request {
                    None | Some(DriverRequest::Stop) => return,
                    Some(request @ DriverRequest::Count(_)) => serve(&mut reconciler, request, &mut waiting).await,
                    Some(request) => {
                        serve(&mut reconciler, request, &mut waiting).await;
                        break timer.overdue();
                    }
                },
                () = reconciler.resolver.ended() => {
                    // Without a round first, because a round can fail for other reasons.
                    if reconciler.resolver.restart().await.is_err() {
                        break timer.overdue();
                    }
                }
                () = reconciler.proxy.ended() => {
                    if reconciler.proxy.restart().await.is_err() {
                        break timer.overdue();
                    }
                }
                resync = timer.due() => break resync,
                () = reconciler.unanswered() => reconciler.flush_unanswered().await,
                // Once a resync is scheduled, further notifications can wait in the sockets.
                () = reconciler.notified(), if timer.after_notifications.is_none() => reconciler.collect_notifications(),
            }
        };
        while let Ok(request) = requests.try_recv() {
            if matches!(request, DriverRequest::Stop) {
                return;
            }
            serve(&mut reconciler, request, &mut waiting).await;
        }
    }
}

/// Handles a request. Callers that are answered after the next round are added to `waiting`.
async fn serve(reconciler: &mut Reconciler, request: DriverRequest, waiting: &mut Vec<oneshot::Sender<Result<()>>>) {
    match request {
        DriverRequest::Opened(sandbox, answer) => {
            let sandbox = *sandbox;
            reconciler.receive_sandbox(&sandbox.id, sandbox.opened);
            waiting.push(answer);
        }
        DriverRequest::Count(answer) if answer.is_closed() => {}
        DriverRequest::Count(answer) => drop(answer.send(reconciler.resolver.queries().await)),
        DriverRequest::Close(id, answer) => match reconciler.close(&id).await {
            Ok(()) => waiting.push(answer),
            Err(error) => drop(answer.send(Err(error))),
        },
        DriverRequest::Stop => {}
    }
}

fn publish(sender: &watch::Sender<Arc<Status>>, status: &Status) {
    sender.send_if_modified(|held| {
        let changed = **held != *status;
        if changed {
            *held = Arc::new(status.clone());
        }
        changed
    });
}
