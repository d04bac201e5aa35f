//! The ready tasks of each service, and the requests that each task is answering.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use ring::digest::{SHA256, digest};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::evidence::{Outage, ServiceEvidence, Sibling, Tally, TaskEvidence, Visit, compare};
use super::link::{Link, LinkKind, LinkPool};
use crate::config::{MAX_FAILURES, RequestFailure, Site, TrafficState, service_of};
use crate::limits::Limits;
use crate::quota::Quota;

/// A task that accepted no connection is the last choice for this many calls of [`ReadyTasks::maintain`].
const AVOIDED_SECONDS: u8 = 5;
/// A canary gets no request out of turn while it is answering this many.
const MAX_CANARY_REQUESTS: usize = 2;
/// How often the first queued request of a service looks for a task.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two queued requests that go to a task. All at once would overflow its queue of connections.
const RELEASE_INTERVAL: Duration = Duration::from_millis(2);

/// A task.
pub(crate) struct ReadyTask {
    pub(crate) id: String,
    /// Identifies the task in a cookie. It is the same on all nodes, and tells nothing about the cluster.
    pub(crate) tag: String,
    pub(super) address: SocketAddr,
    pub(super) has_tls: bool,
    /// One for each thread, so that a request does not wake another thread.
    pools: Box<[Mutex<LinkPool>]>,
    requests: AtomicUsize,
    is_removed: AtomicBool,
    avoided_seconds: AtomicU8,
    /// The time and the result of the last check that its node answers.
    probe: tokio::sync::Mutex<Option<(Instant, bool)>>,
    pub(super) tally: Tally,
    evidence: Mutex<TaskEvidence>,
    /// 0: it does not fail. Otherwise one more than the seconds since it got its last request.
    unchecked_seconds: AtomicU8,
}

impl ReadyTask {
    /// Whether a task that fails gets this safe request. One in each second shows whether it has recovered.
    fn takes_recovery_probe(&self) -> bool {
        self.unchecked_seconds.try_update(Relaxed, Relaxed, |seconds| (seconds > 1).then_some(1)).is_ok()
    }

    pub(super) fn is_failing(&self) -> bool {
        self.unchecked_seconds.load(Relaxed) > 0
    }

    /// Whether a canary gets this request out of turn. In a short canary phase, its share may miss a page.
    fn takes_canary_request(&self, visit: Visit) -> bool {
        !self.tally.has_answered(visit) && self.requests.load(Relaxed) < MAX_CANARY_REQUESTS
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(SeqCst)
    }

    pub(super) fn avoid(&self) {
        self.avoided_seconds.store(AVOIDED_SECONDS, Relaxed);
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
    traffic_state: TrafficState,
    /// The task is a canary or fails, and a regular one can get the request afterwards.
    pub(super) is_canary_request: bool,
    thread: usize,
    is_counted: bool,
    is_reusable: bool,
    link: Option<Link>,
}

impl Lease {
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

/// The tasks of a service. It outlives a configuration, so that a request that has waited sees the current tasks.
pub(crate) struct Balancer {
    /// The name of the cookie for sticky sessions. Services under one host name have different ones.
    pub(crate) cookie: String,
    tasks: RwLock<Vec<(Arc<ReadyTask>, TrafficState)>>,
    turn: AtomicUsize,
    /// Created by the first request, because a router may have very many services without any.
    evidence: OnceLock<Box<ServiceEvidence>>,
    /// See [`Site::queue_timeout`].
    queue_seconds: AtomicU32,
    /// For how long no task has taken requests; 0: one does.
    outage_seconds: AtomicU32,
    /// The queued requests, in the order of their arrival.
    queue: tokio::sync::Mutex<()>,
    /// Limits the queued requests of all services. The memory address of a balancer identifies its service there.
    queue_quota: Arc<Quota<usize>>,
}

/// What decides about the task of a request.
#[derive(Clone, Copy, Default)]
pub(crate) struct Choice<'a> {
    /// The number of the calling thread.
    pub(crate) thread: usize,
    /// The tag of the task that the client's cookie names.
    pub(crate) preferred: Option<&'a [u8]>,
    /// The request changes nothing, so it may fail at one task and be repeated at another.
    pub(crate) is_safe: bool,
    pub(crate) visit: Visit,
}

/// How good a task is for a request, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Regular,
    Canary,
    Failing,
    Avoided,
    LastResort,
}

impl Rank {
    fn of((task, traffic_state): &(Arc<ReadyTask>, TrafficState)) -> Self {
        match traffic_state {
            TrafficState::LastResort => Self::LastResort,
            _ if task.is_avoided() => Self::Avoided,
            TrafficState::Canary => Self::Canary,
            TrafficState::Regular if task.is_failing() => Self::Failing,
            TrafficState::Regular => Self::Regular,
        }
    }
}

impl Balancer {
    /// Chooses the first task for a request, and waits for one if there is none.
    pub(crate) async fn lease_or_queue(&self, choice: Choice<'_>) -> Option<Lease> {
        match self.lease(choice, &[]) {
            Some(lease) => Some(lease),
            None => Box::pin(self.wait_in_queue(choice, &[])).await,
        }
    }

    /// Chooses a task that is not in `failed`. If there is none, the request should be queued.
    pub(super) fn lease(&self, choice: Choice<'_>, failed: &[SocketAddr]) -> Option<Lease> {
        self.choose(choice, failed, Rank::Avoided)
    }

    /// Chooses among the best tasks: the preferred one, or else the next in turn.
    fn choose(&self, choice: Choice<'_>, failed: &[SocketAddr], worst: Rank) -> Option<Lease> {
        // The lock is held until the request is counted, so a removed task can't become busy later.
        let tasks = self.tasks.read();
        let untried = tasks.iter().filter(|(task, _)| !failed.contains(&task.address));
        let (best, last) = untried
            .clone()
            .map(Rank::of)
            .fold((Rank::LastResort, Rank::Regular), |(best, last), rank| (best.min(rank), last.max(rank)));
        let may_use_canary = choice.is_safe && best == Rank::Regular;
        let is_due = |entry: &&(Arc<ReadyTask>, TrafficState)| match Rank::of(entry) {
            Rank::Canary => entry.0.takes_canary_request(choice.visit),
            rank => rank == Rank::Failing && entry.0.takes_recovery_probe(),
        };
        let limit = if may_use_canary { Rank::Canary } else { best.min(worst) };
        let good = untried.clone().filter(|entry| Rank::of(entry) <= limit);
        let entry = choice
            .preferred
            .and_then(|tag| good.clone().find(|(task, _)| task.tag.as_bytes() == tag))
            .or_else(|| untried.clone().filter(|_| may_use_canary && last > Rank::Regular).find(is_due))
            .or_else(|| good.clone().nth(self.turn.fetch_add(1, Relaxed).checked_rem(good.clone().count())?))
            // Another thread may have changed a rank meanwhile.
            .or_else(|| untried.clone().find(|entry| Rank::of(entry) <= worst))?;
        entry.0.requests.fetch_add(1, SeqCst);
        let (task, is_canary_request) = (entry.0.clone(), may_use_canary && Rank::of(entry) != Rank::Regular);
        let (traffic_state, thread) = (entry.1, choice.thread);
        Some(Lease { task, traffic_state, is_canary_request, thread, is_counted: true, is_reusable: true, link: None })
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
                if self.tasks.read().iter().any(|entry| Rank::of(entry) <= Rank::Failing) {
                    sleep(RELEASE_INTERVAL).await;
                    if let Some(lease) = self.choose(choice, &[], Rank::Failing) {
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

    /// Records that a task has answered.
    pub(super) fn end_outage(&self, lease: &Lease) {
        if self.outage_seconds.load(Relaxed) > 0 && lease.traffic_state != TrafficState::LastResort {
            self.outage_seconds.store(0, Relaxed);
            lease.task.avoided_seconds.store(0, Relaxed);
        }
    }

    pub(super) fn evidence(&self) -> &ServiceEvidence {
        self.evidence.get_or_init(|| Box::new(ServiceEvidence::new()))
    }

    pub(super) fn has_regular_task(&self) -> bool {
        self.tasks.read().iter().any(|entry| Rank::of(entry) == Rank::Regular)
    }

    /// Whether a task other than `current` is likely to answer.
    pub(super) fn has_alternative(&self, current: &ReadyTask, failed: &[SocketAddr]) -> bool {
        let is_other = |task: &ReadyTask| task.address != current.address && !failed.contains(&task.address);
        self.tasks.read().iter().any(|entry| is_other(&entry.0) && Rank::of(entry) < Rank::Avoided)
    }

    fn maintain(&self) {
        let tasks = self.tasks.read();
        for (task, _) in tasks.iter() {
            task.pools.iter().for_each(|pool| pool.lock().close_idle());
            let _ = task.avoided_seconds.try_update(Relaxed, Relaxed, |seconds| seconds.checked_sub(1));
        }
        let goes_on =
            |seconds: u32| (seconds > 0 || usable(&tasks).next().is_none()).then(|| seconds.saturating_add(1));
        let _ = self.outage_seconds.try_update(Relaxed, Relaxed, goes_on);
        let Some(evidence) = self.evidence.get() else { return };
        evidence.tick();
        let mut locked: Vec<_> =
            usable(&tasks).map(|(task, traffic_state)| (task.evidence.lock(), task, *traffic_state)).collect();
        let siblings = locked.iter_mut().map(|(evidence, task, traffic_state)| Sibling {
            evidence,
            tally: &task.tally,
            is_canary: *traffic_state == TrafficState::Canary,
        });
        compare(&mut siblings.collect::<Vec<_>>());
        for (evidence, task, _) in locked {
            let next = |seconds: u8| Some(if evidence.failing.is_some() { seconds.saturating_add(1) } else { 0 });
            let _ = task.unchecked_seconds.try_update(Relaxed, Relaxed, next);
        }
    }
}

/// The tasks of all services.
pub(crate) struct ReadyTasks {
    threads: usize,
    queue_quota: Arc<Quota<usize>>,
    balancers: BTreeMap<String, Arc<Balancer>>,
    /// Removed tasks that may still be busy.
    removed: Vec<Arc<ReadyTask>>,
}

impl ReadyTasks {
    pub(crate) fn new(limits: &Limits) -> Self {
        // The other half is for the services that have tasks.
        let queue_quota = Quota::new(limits.requests / 2);
        Self { threads: limits.threads, queue_quota, balancers: BTreeMap::new(), removed: Vec::new() }
    }

    /// Sets the tasks of all services. Returns the balancers in the order of `wanted`.
    pub(crate) fn replace<'a>(&mut self, wanted: impl Iterator<Item = (&'a str, &'a Site)>) -> Vec<Arc<Balancer>> {
        let (mut known, mut ordered) = (std::mem::take(&mut self.balancers), Vec::new());
        for (name, site) in wanted {
            let balancer = known.remove(name).unwrap_or_else(|| {
                let (tasks, turn, evidence, queue_seconds, outage_seconds, queue) = Default::default();
                let (cookie, queue_quota) = (format!("skep_{}", tag(service_of(name))), self.queue_quota.clone());
                Arc::new(Balancer { cookie, tasks, turn, evidence, queue_seconds, outage_seconds, queue, queue_quota })
            });
            self.update(&balancer, site);
            ordered.push(balancer.clone());
            self.balancers.insert(name.to_owned(), balancer);
        }
        known.values().for_each(|balancer| self.update(balancer, &Site::default()));
        ordered
    }

    fn update(&mut self, balancer: &Balancer, site: &Site) {
        balancer.queue_seconds.store(site.queue_timeout.as_secs().try_into().unwrap_or(u32::MAX), Relaxed);
        let addresses = |tasks: &[_]| -> Vec<SocketAddr> { usable(tasks).map(|(task, _)| task.address).collect() };
        let mut tasks = balancer.tasks.write();
        let (before, mut new) = (addresses(&tasks), site.tasks.clone());
        for (task, _) in tasks.extract_if(.., |(task, _)| new.get(&task.id) != Some(&task.address)) {
            task.is_removed.store(true, SeqCst);
            task.pools.iter().for_each(|pool| *pool.lock() = LinkPool::default());
            self.removed.push(task);
        }
        for (task, traffic_state) in tasks.iter_mut() {
            new.remove(&task.id);
            *traffic_state = site.traffic_state(&task.id);
        }
        tasks.extend(new.into_iter().map(|(id, address)| {
            let (traffic_state, pools) =
                (site.traffic_state(&id), (0..self.threads).map(|_| Mutex::default()).collect());
            let (requests, is_removed, avoided_seconds, probe, tally, evidence, unchecked_seconds) = Default::default();
            let tag = tag(&id);
            let task = ReadyTask {
                has_tls: site.tls_tasks.contains(&id),
                id,
                tag,
                address,
                pools,
                requests,
                is_removed,
                avoided_seconds,
                probe,
                tally,
                evidence,
                unchecked_seconds,
            };
            (Arc::new(task), traffic_state)
        }));
        // A service that gets its first replicas has not been waited for yet.
        if addresses(&tasks) != before || site.queue_timeout.is_zero() {
            balancer.outage_seconds.store(0, Relaxed);
        }
    }

    /// The services and tasks whose requests fail. Canaries come first, because their verification depends on it.
    pub(crate) fn failures(&self) -> Vec<RequestFailure> {
        let mut found = Vec::new();
        for (name, balancer) in &self.balancers {
            let Some(evidence) = balancer.evidence.get() else { continue };
            let failure = |task: Option<&String>, status| RequestFailure {
                site: service_of(name).to_owned(),
                task: task.cloned(),
                status,
                ..RequestFailure::default()
            };
            if let Some(Outage { status, unnoticed_seconds, only_writes }) = evidence.failing() {
                found.push((1, RequestFailure { unnoticed_seconds, only_writes, ..failure(None, status) }));
            }
            for (task, traffic_state) in usable(&balancer.tasks.read()) {
                let order = if *traffic_state == TrafficState::Canary { 0 } else { 2 };
                found.extend(task.evidence.lock().failing.map(|status| (order, failure(Some(&task.id), status))));
            }
        }
        found.sort_by_key(|(order, _)| *order);
        // A failure at several ports is reported once.
        let mut subjects = BTreeSet::new();
        found.retain(|(_, failure)| subjects.insert((failure.site.clone(), failure.task.clone())));
        // Stacks take turns, so that one can't hide the failures of the others.
        let mut counts = BTreeMap::<String, usize>::new();
        for (order, failure) in &mut found {
            let count = counts.entry(failure.site.split('_').next().unwrap_or_default().to_owned()).or_default();
            *order = std::mem::replace(count, *count + 1);
        }
        found.sort_by_key(|(order, _)| *order);
        found.into_iter().map(|(_, failure)| failure).take(MAX_FAILURES).collect()
    }

    /// The ids of removed tasks that still answer a request.
    pub(crate) fn busy(&mut self) -> BTreeSet<String> {
        self.removed.retain(|task| task.requests.load(SeqCst) > 0);
        self.removed.iter().map(|task| task.id.clone()).collect()
    }

    /// Closes idle connections, lets avoided tasks be tried again, and judges the requests. Call once a second.
    pub(crate) fn maintain(&self) {
        self.balancers.values().for_each(|balancer| balancer.maintain());
    }
}

fn usable(tasks: &[(Arc<ReadyTask>, TrafficState)]) -> impl Iterator<Item = &(Arc<ReadyTask>, TrafficState)> {
    tasks.iter().filter(|(_, traffic_state)| *traffic_state != TrafficState::LastResort)
}

fn tag(name: &str) -> String {
    hex::encode(&digest(&SHA256, name.as_bytes()).as_ref()[..8])
}
