//! Chooses the task for each request of a service, and queues requests while it has none.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use skep_replay::Role;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::affinity::ClientIdentity;
use super::observer::{Observed, Observer};
use super::task::{Lease, ReadyTask, tag};
use crate::config::{SampleRules, Site, TrafficState, service_of};
use crate::quota::Quota;

/// How often the first queued request of a service looks for a task.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two queued requests that go to a task. All at once would overflow its queue of connections.
const RELEASE_INTERVAL: Duration = Duration::from_millis(2);

/// The tasks of a service. It outlives a configuration, so that a request that has waited sees the current tasks.
pub(crate) struct Balancer {
    /// The name of the cookie for sticky sessions. Services under one host name have different ones.
    pub(crate) cookie: String,
    /// The newest version first.
    backends: RwLock<Vec<BalancedTask>>,
    turn: AtomicUsize,
    pub(super) observer: Observer,
    sample_rules: Mutex<SampleRules>,
    /// A task of [`super::replay::run`] sends its replays.
    is_replaying: AtomicBool,
    replay_wake: Arc<Notify>,
    /// See [`Site::queue_timeout`].
    queue_seconds: AtomicU32,
    /// For how long no task has taken requests; 0: one does.
    outage_seconds: AtomicU32,
    /// The queued requests, in the order of their arrival.
    queue: tokio::sync::Mutex<()>,
    /// Limits the queued requests of all services. The memory address of a balancer identifies its service there.
    queue_quota: Arc<Quota<usize>>,
}

/// A task with what the configuration says about it.
struct BalancedTask {
    task: Arc<ReadyTask>,
    traffic_state: TrafficState,
    /// See [`Site::versions`].
    version: u64,
    /// The tag of its predecessor, whose sticky clients it takes over. Otherwise the first new task would get most of
    /// them.
    inherited_tag: Option<String>,
}

/// What decides about the task of a request.
#[derive(Clone, Copy)]
pub(crate) struct Choice<'a> {
    /// The number of the calling thread.
    pub(crate) thread: usize,
    /// The tag of the task that the client's cookie names.
    pub(crate) preferred: Option<&'a [u8]>,
    pub(crate) client: ClientIdentity,
}

/// How good a task is for a request, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Regular,
    Retiring,
    Ejected,
    Avoided,
    /// Even an avoided task is tried first: a client that reached the canary would have to switch back.
    Canary,
    LastResort,
}

impl BalancedTask {
    fn rank(&self) -> Rank {
        match self.traffic_state {
            TrafficState::LastResort => Rank::LastResort,
            TrafficState::Canary => Rank::Canary,
            _ if self.task.is_avoided() => Rank::Avoided,
            TrafficState::Retiring => Rank::Retiring,
            TrafficState::Regular if self.task.is_ejected() => Rank::Ejected,
            TrafficState::Regular => Rank::Regular,
        }
    }

    fn has_tag(&self, tag: &[u8]) -> bool {
        self.task.tag.as_bytes() == tag || self.inherited_tag.as_ref().is_some_and(|own| own.as_bytes() == tag)
    }

    fn is_usable(&self) -> bool {
        self.traffic_state != TrafficState::LastResort
    }

    fn is_likely_to_answer(&self) -> bool {
        self.is_usable() && !self.task.is_avoided()
    }

    fn role(&self) -> Option<Role> {
        match self.traffic_state {
            TrafficState::Regular => Some(Role::Regular),
            TrafficState::Canary => Some(Role::Canary),
            TrafficState::Retiring | TrafficState::LastResort => None,
        }
    }

    /// Call it with the lock of the backends, so that a removed task can't become busy later.
    fn lease(&self, choice: Choice<'_>) -> Lease {
        Lease::new(&self.task, self.traffic_state, choice.thread)
    }
}

impl Balancer {
    pub(super) fn new(site_name: &str, queue_quota: Arc<Quota<usize>>, replay_wake: Arc<Notify>) -> Self {
        Self {
            cookie: format!("skep_{}", tag(service_of(site_name))),
            backends: RwLock::default(),
            turn: AtomicUsize::new(0),
            observer: Observer::new(),
            sample_rules: Mutex::default(),
            is_replaying: AtomicBool::new(false),
            replay_wake,
            queue_seconds: AtomicU32::new(0),
            outage_seconds: AtomicU32::new(0),
            queue: tokio::sync::Mutex::new(()),
            queue_quota,
        }
    }

    /// Applies a configuration. Returns the tasks that it no longer has.
    pub(super) fn configure(&self, site: &Site, threads: usize) -> Vec<Arc<ReadyTask>> {
        self.queue_seconds.store(site.queue_timeout.as_secs().try_into().unwrap_or(u32::MAX), Relaxed);
        let mut backends = self.backends.write();
        let before = usable_addresses(&backends);
        let mut known: BTreeMap<(String, SocketAddr), Arc<ReadyTask>> =
            backends.drain(..).map(|backend| ((backend.task.id.clone(), backend.task.address), backend.task)).collect();
        for (id, address) in &site.tasks {
            let task = known.remove(&(id.clone(), *address));
            backends.push(BalancedTask {
                task: task.unwrap_or_else(|| Arc::new(ReadyTask::new(id, *address, site, threads))),
                traffic_state: site.traffic_state(id),
                version: site.versions.get(id).copied().unwrap_or_default(),
                inherited_tag: site.predecessors.get(id).filter(|_| site.sticky).map(|old| tag(old)),
            });
        }
        backends.sort_by_key(|backend| Reverse(backend.version));
        known.values().for_each(|task| task.remove());
        // A service that gets its first replicas has not been waited for yet.
        if usable_addresses(&backends) != before || site.queue_timeout.is_zero() {
            self.outage_seconds.store(0, Relaxed);
        }
        let roles = backends.iter().filter_map(|backend| Some((backend.task.id.clone(), backend.role()?))).collect();
        drop(backends);
        self.configure_verifier(site, roles);
        known.into_values().collect()
    }

    fn configure_verifier(&self, site: &Site, roles: BTreeMap<String, Role>) {
        let rules = site.sample_rules();
        let former_rules = std::mem::replace(&mut *self.sample_rules.lock(), rules.clone());
        let mut verifier = self.observer.verifier();
        if !rules.accepts_samples_of(&former_rules) {
            verifier.forget_samples();
        }
        verifier.configure(roles, site.stack_check);
        if verifier.has_work() {
            self.replay_wake.notify_one();
        }
        drop(verifier);
        self.apply_ejections();
    }

    /// Chooses the first task for a request, and waits for one if there is none.
    pub(crate) async fn lease_or_queue(&self, choice: Choice<'_>) -> Option<Lease> {
        match self.lease(choice, &[]) {
            Some(lease) => Some(lease),
            None => Box::pin(self.wait_in_queue(choice, &[])).await,
        }
    }

    /// Chooses a task that is not in `failed`. If there is none, the request should be queued.
    pub(super) fn lease(&self, choice: Choice<'_>, failed: &[SocketAddr]) -> Option<Lease> {
        self.choose(choice, failed, Rank::Canary)
    }

    /// Chooses among the best tasks: the preferred one, or else the next in turn that has the client's version.
    fn choose(&self, choice: Choice<'_>, failed: &[SocketAddr], worst: Rank) -> Option<Lease> {
        let backends = self.backends.read();
        let untried = backends.iter().filter(|backend| !failed.contains(&backend.task.address));
        let rank = untried.clone().map(BalancedTask::rank).min()?.min(worst);
        let best = untried.clone().filter(|backend| backend.rank() <= rank);
        let preferred = choice.preferred.and_then(|tag| best.clone().find(|backend| backend.has_tag(tag)));
        let of_version = || {
            let version = version_of(choice, &backends)?;
            self.next_in_turn(best.clone().filter(|backend| backend.version == version))
        };
        let backend = preferred
            .or_else(of_version)
            .or_else(|| self.next_in_turn(best.clone()))
            // Another thread may have changed a rank meanwhile.
            .or_else(|| untried.clone().find(|backend| backend.rank() <= worst))?;
        Some(backend.lease(choice))
    }

    fn next_in_turn<'a>(
        &self,
        mut backends: impl Iterator<Item = &'a BalancedTask> + Clone,
    ) -> Option<&'a BalancedTask> {
        match backends.clone().count() {
            0 | 1 => backends.next(),
            count => backends.nth(self.turn.fetch_add(1, Relaxed) % count),
        }
    }

    /// Chooses a task of another verified version than `current` has.
    pub(super) fn lease_other_version(&self, current: &ReadyTask, choice: Choice<'_>) -> Option<Lease> {
        let backends = self.backends.read();
        let version = backends.iter().find(|backend| backend.task.id == current.id)?.version;
        let others = backends.iter().filter(|backend| backend.version != version && backend.rank() <= Rank::Retiring);
        let mut lease = self.next_in_turn(others)?.lease(choice);
        lease.is_fallback = true;
        Some(lease)
    }

    /// Waits for a task until the service has been without one for its limit. A task that fails its probes is the last
    /// choice.
    pub(super) async fn wait_in_queue(&self, choice: Choice<'_>, failed: &[SocketAddr]) -> Option<Lease> {
        let elapsed = self.outage_seconds.fetch_max(1, Relaxed);
        let left = Duration::from_secs(self.queue_seconds.load(Relaxed).saturating_sub(elapsed).into());
        let wait = async {
            let _share = self.queue_quota.take_for(Some(std::ptr::from_ref(self).addr()))?;
            let _turn = self.queue.lock().await;
            while self.queue_seconds.load(Relaxed) > 0 {
                if self.backends.read().iter().any(BalancedTask::is_likely_to_answer) {
                    sleep(RELEASE_INTERVAL).await;
                    if let Some(lease) = self.lease(choice, &self.avoided_addresses()) {
                        return Some(lease);
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
            None
        };
        let queued = if left.is_zero() { None } else { timeout(left, wait).await.ok().flatten() };
        queued.or_else(|| self.choose(choice, failed, Rank::LastResort))
    }

    fn avoided_addresses(&self) -> Vec<SocketAddr> {
        let backends = self.backends.read();
        backends.iter().filter(|backend| backend.task.is_avoided()).map(|backend| backend.task.address).collect()
    }

    /// Records that a task has answered.
    pub(super) fn end_outage(&self, lease: &Lease) {
        if self.outage_seconds.load(Relaxed) > 0 && lease.traffic_state != TrafficState::LastResort {
            self.outage_seconds.store(0, Relaxed);
            lease.task.stop_avoiding();
        }
    }

    pub(super) fn has_regular_task(&self) -> bool {
        self.backends.read().iter().any(|backend| backend.rank() == Rank::Regular)
    }

    /// Whether a task other than `current` is likely to answer.
    pub(super) fn has_alternative(&self, current: &ReadyTask, failed: &[SocketAddr]) -> bool {
        let is_other = |task: &ReadyTask| task.address != current.address && !failed.contains(&task.address);
        self.backends.read().iter().any(|backend| is_other(&backend.task) && backend.is_likely_to_answer())
    }

    pub(super) fn task(&self, id: &str) -> Option<Arc<ReadyTask>> {
        self.backends.read().iter().find(|backend| backend.task.id == id).map(|backend| Arc::clone(&backend.task))
    }

    /// Whether the requests for a path may be replayed.
    pub(super) fn may_sample(&self, path: &str) -> bool {
        self.sample_rules.lock().allows(path)
    }

    /// Has a task compared with the others, because a request has failed there or is late.
    pub(super) fn suspect(&self, task: &ReadyTask, request: Observed<'_>) {
        if self.observer.suspect(&task.id, request) {
            self.replay_wake.notify_one();
        }
    }

    /// Whether the caller has to send replays from now on, until it calls [`Self::end_replays`].
    pub(super) fn begin_replays(&self) -> bool {
        self.observer.verifier().has_work() && !self.is_replaying.swap(true, SeqCst)
    }

    pub(super) fn end_replays(&self) {
        self.is_replaying.store(false, SeqCst);
    }

    /// Copies the decisions of the verifier to the tasks, where requests read them without a lock.
    pub(super) fn apply_ejections(&self) {
        let (backends, verifier) = (self.backends.read(), self.observer.verifier());
        backends.iter().for_each(|backend| backend.task.set_ejected(verifier.is_ejected(&backend.task.id)));
    }

    /// Call once a second.
    pub(super) fn maintain(&self) {
        self.observer.maintain();
        let backends = self.backends.read();
        backends.iter().for_each(|backend| backend.task.maintain());
        let has_outage = |seconds: u32| seconds > 0 || !backends.iter().any(BalancedTask::is_usable);
        let next = |seconds: u32| has_outage(seconds).then(|| seconds.saturating_add(1));
        let _ = self.outage_seconds.try_update(Relaxed, Relaxed, next);
    }
}

/// The version that a client should get. `None`: all tasks have the same.
fn version_of(choice: Choice<'_>, backends: &[BalancedTask]) -> Option<u64> {
    if backends.first()?.version == backends.last()?.version {
        return None;
    }
    let regular = backends.iter().filter(|backend| backend.traffic_state == TrafficState::Regular);
    let mut versions = regular.map(|backend| backend.version);
    match choice.preferred {
        // It has lost its session, and would lose it once more at another old task.
        Some(_) => versions.next(),
        None => choice.client.version(versions),
    }
}

fn usable_addresses(backends: &[BalancedTask]) -> Vec<SocketAddr> {
    let mut addresses: Vec<_> = backends.iter().filter(|one| one.is_usable()).map(|one| one.task.address).collect();
    addresses.sort();
    addresses
}
