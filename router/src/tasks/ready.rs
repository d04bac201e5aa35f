//! The ready tasks of each service, and the requests that each task is answering.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use ring::digest::{SHA256, digest};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::link::{Link, LinkPool};

/// A task that accepted no connection is the last choice for this many calls of [`ReadyTasks::maintain`].
const AVOIDED_SECONDS: u8 = 5;

/// A task.
pub(crate) struct ReadyTask {
    pub(crate) id: String,
    /// Identifies the task in a cookie. It is the same on all nodes, and tells nothing about the cluster.
    pub(crate) tag: String,
    pub(super) address: SocketAddr,
    /// One for each thread, so that a request does not wake another thread.
    pools: Box<[Mutex<LinkPool>]>,
    requests: AtomicUsize,
    is_removed: AtomicBool,
    avoided_seconds: AtomicU8,
    /// The time and the result of the last check that its node answers.
    probe: tokio::sync::Mutex<Option<(Instant, bool)>>,
}

impl ReadyTask {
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
    thread: usize,
    is_counted: bool,
    link: Option<Link>,
}

impl Lease {
    /// The request ends only when its task stops, so the stop must not wait for it.
    pub(crate) fn stop_counting(&mut self) {
        if std::mem::take(&mut self.is_counted) {
            self.task.requests.fetch_sub(1, SeqCst);
        }
    }

    /// The response is complete, so the connection can take another request.
    pub(crate) fn complete(&mut self) {
        if let Some(link @ Link::Http1 { .. }) = self.link.take() {
            self.offer(link);
        }
    }

    pub(super) fn pooled(&self, is_http2: bool, is_repeatable: bool) -> Option<Link> {
        self.task.pools[self.thread].lock().take(is_http2, is_repeatable)
    }

    /// Keeps the connection open until the request ends.
    pub(super) fn hold(&mut self, link: Link) -> &mut Link {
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
#[derive(Default)]
pub(crate) struct Balancer {
    /// The name of the cookie for sticky sessions. Services under one host name have different ones.
    pub(crate) cookie: String,
    tasks: RwLock<Vec<Arc<ReadyTask>>>,
    turn: AtomicUsize,
}

impl Balancer {
    /// Chooses the task with the tag `preferred`, or else the next in turn.
    pub(crate) fn lease(&self, thread: usize, preferred: Option<&[u8]>, failed: &[SocketAddr]) -> Option<Lease> {
        // The lock is held until the request is counted, so a removed task can't become busy later.
        let tasks = self.tasks.read();
        let mut untried = tasks.iter().filter(|task| !failed.contains(&task.address));
        let good = untried.clone().filter(|task| !task.is_avoided());
        let task = preferred
            .and_then(|tag| good.clone().find(|task| task.tag.as_bytes() == tag))
            .or_else(|| good.clone().nth(self.turn.fetch_add(1, Relaxed).checked_rem(good.clone().count())?))
            .or_else(|| untried.next())?;
        task.requests.fetch_add(1, SeqCst);
        Some(Lease { task: task.clone(), thread, is_counted: true, link: None })
    }

    /// Whether a task other than `current` is likely to answer.
    pub(super) fn has_alternative(&self, current: &ReadyTask, failed: &[SocketAddr]) -> bool {
        self.tasks
            .read()
            .iter()
            .any(|task| task.address != current.address && !task.is_avoided() && !failed.contains(&task.address))
    }
}

/// The tasks of all services.
#[derive(Default)]
pub(crate) struct ReadyTasks {
    balancers: HashMap<String, Arc<Balancer>>,
    /// Removed tasks that may still be busy.
    removed: Vec<Arc<ReadyTask>>,
}

impl ReadyTasks {
    /// Sets the tasks by service and id. Returns the balancers in the order of `wanted`.
    pub(crate) fn replace(
        &mut self,
        wanted: BTreeMap<String, BTreeMap<String, SocketAddr>>,
        threads: usize,
    ) -> Vec<Arc<Balancer>> {
        let (mut known, mut ordered) = (std::mem::take(&mut self.balancers), Vec::new());
        for (name, tasks) in wanted {
            let new = || Arc::new(Balancer { cookie: format!("skep_{}", tag(&name)), ..Balancer::default() });
            let balancer = known.remove(&name).unwrap_or_else(new);
            self.update(&balancer, tasks, threads);
            ordered.push(balancer.clone());
            self.balancers.insert(name, balancer);
        }
        known.values().for_each(|balancer| self.update(balancer, BTreeMap::new(), threads));
        ordered
    }

    fn update(&mut self, balancer: &Balancer, mut wanted: BTreeMap<String, SocketAddr>, threads: usize) {
        let mut tasks = balancer.tasks.write();
        for task in tasks.extract_if(.., |task| wanted.get(&task.id) != Some(&task.address)) {
            task.is_removed.store(true, SeqCst);
            task.pools.iter().for_each(|pool| *pool.lock() = LinkPool::default());
            self.removed.push(task);
        }
        for task in tasks.iter() {
            wanted.remove(&task.id);
        }
        tasks.extend(wanted.into_iter().map(|(id, address)| {
            let pools = (0..threads).map(|_| Mutex::default()).collect();
            let (requests, is_removed, avoided_seconds, probe) = Default::default();
            Arc::new(ReadyTask { tag: tag(&id), id, address, pools, requests, is_removed, avoided_seconds, probe })
        }));
    }

    /// The ids of removed tasks that still answer a request.
    pub(crate) fn busy(&mut self) -> BTreeSet<String> {
        self.removed.retain(|task| task.requests.load(SeqCst) > 0);
        self.removed.iter().map(|task| task.id.clone()).collect()
    }

    /// Closes idle connections, and lets avoided tasks be tried again. Call once a second.
    pub(crate) fn maintain(&self) {
        for balancer in self.balancers.values() {
            for task in balancer.tasks.read().iter() {
                task.pools.iter().for_each(|pool| pool.lock().close_idle());
                let _ = task.avoided_seconds.fetch_update(Relaxed, Relaxed, |seconds| seconds.checked_sub(1));
            }
        }
    }
}

fn tag(name: &str) -> String {
    hex::encode(&digest(&SHA256, name.as_bytes()).as_ref()[..8])
}
