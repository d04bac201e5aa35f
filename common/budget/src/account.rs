//! What the requests of one client share on a node: memory, and a few turns. A client waits only for its own work.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicIsize;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::{Budget, Overrun, poll_aside};

/// The memory of all requests and builds: some copies of the largest stack, and a quarter of a small manager.
const MAX_BYTES: usize = 256 << 20;
/// Requests at a time. Most take milliseconds.
const REQUESTS: usize = 4;
/// The CPU time of a request: several times that of the largest stack.
const REQUEST_TIME: Duration = Duration::from_secs(20);
/// How long a request waits for its turn: longer than a call waits for a leader.
const REQUEST_WAIT: Duration = Duration::from_secs(60);
/// Builds at a time.
const BUILDS: usize = 2;
/// The daemon's CPU time for a build, without its commands: enough to unpack, hash and copy several gigabytes.
const BUILD_TIME: Duration = Duration::from_secs(120);
/// How long a build waits for its turn: the other images of a project are before it.
const BUILD_WAIT: Duration = Duration::from_hours(2);
/// How long a step waits for its turn: as long as a manager waits for the next line of a search.
const SEARCH_WAIT: Duration = Duration::from_mins(10);
/// The most streams and waiting requests: the connections of two tokens.
const MAX_OPEN: usize = 256;

/// The turns of all accounts. Their threads are fewer than the runtime's 512 for blocking work, which Raft needs, too.
static ALL_REQUESTS: Semaphore = Semaphore::const_new(96);
static ALL_BUILDS: Semaphore = Semaphore::const_new(24);
static ALL_SEARCHES: Semaphore = Semaphore::const_new(4);

/// The accounts that have work in progress, for the Engine API and the manager of this process.
static ACCOUNTS: Mutex<BTreeMap<String, Weak<Account>>> = Mutex::new(BTreeMap::new());

/// The resources of one client.
#[derive(Debug)]
pub struct Account {
    pub(crate) max_bytes: usize,
    pub(crate) bytes: AtomicIsize,
    requests: Arc<Semaphore>,
    calls: Arc<Semaphore>,
    builds: Arc<Semaphore>,
    searches: Arc<Semaphore>,
    /// The one place that slow searches have in the queue of `searches`.
    slow_searches: Semaphore,
    streams: Semaphore,
}

impl Account {
    /// The most CPU time for one step of a log search, and for one piece of a log. A usual pattern needs milliseconds.
    pub const SEARCH_TIME: Duration = Duration::from_secs(2);

    /// The account with this name.
    pub fn named(name: String) -> Arc<Self> {
        let mut accounts = ACCOUNTS.lock();
        accounts.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let account = Self::new(MAX_BYTES);
            accounts.retain(|_, other| other.strong_count() > 0);
            accounts.insert(name, Arc::downgrade(&account));
            account
        })
    }

    pub(crate) fn new(max_bytes: usize) -> Arc<Self> {
        let [requests, calls, builds, searches] =
            [REQUESTS, REQUESTS, BUILDS, 1].map(|turns| Arc::new(Semaphore::new(turns)));
        let (bytes, slow_searches, streams) = (AtomicIsize::new(0), Semaphore::new(1), Semaphore::new(1));
        Arc::new(Self { max_bytes, bytes, requests, calls, builds, searches, slow_searches, streams })
    }

    /// Waits for the turn of a request.
    pub async fn request(self: &Arc<Self>) -> Result<Budget, Overrun> {
        self.turn(&self.requests, &ALL_REQUESTS, REQUEST_WAIT, REQUEST_TIME).await
    }

    /// Waits for the turn of a call to the leader. Calls have their own turns, because a request may wait for one.
    pub async fn call(self: &Arc<Self>) -> Result<Budget, Overrun> {
        self.turn(&self.calls, &ALL_REQUESTS, REQUEST_WAIT, REQUEST_TIME).await
    }

    /// Waits for the turn of a build.
    pub async fn build(self: &Arc<Self>) -> Result<Budget, Overrun> {
        self.turn(&self.builds, &ALL_BUILDS, BUILD_WAIT, BUILD_TIME).await
    }

    /// Waits for the turn of one step of a log search. All searches of a client share one thread of the node, so that
    /// their number does not matter to other clients.
    pub async fn search_step(name: &str) -> Result<Budget, Overrun> {
        let account = Self::of_searches(name);
        account.wait(&account.searches, &ALL_SEARCHES, SEARCH_WAIT, Self::SEARCH_TIME).await
    }

    /// Like [`Account::search_step`], for a search that has turned out to be slow. Only one of these is in the queue at
    /// a time, so that their number does not matter to the other searches of the client.
    pub async fn slow_search_step(name: &str) -> Result<Budget, Overrun> {
        let account = Self::of_searches(name);
        let _place = account.slow_searches.acquire().await;
        Self::search_step(name).await
    }

    /// Not the account of its requests, which refuses work beyond `MAX_OPEN`: a search has a step for each task.
    fn of_searches(name: &str) -> Arc<Self> {
        Self::named(format!("searches of {name}"))
    }

    /// Awaits the next item of a stream. Streams have no end, so they have no budget; all of them share one thread.
    pub async fn stream<T>(&self, next: impl Future<Output = T>) -> T {
        poll_aside(&self.streams, next).await
    }

    async fn turn(
        self: &Arc<Self>,
        own: &Arc<Semaphore>,
        all: &'static Semaphore,
        wait: Duration,
        time: Duration,
    ) -> Result<Budget, Overrun> {
        // Each request and each stream has a reference.
        if Arc::strong_count(self) > MAX_OPEN {
            return Err(Overrun::Busy);
        }
        self.wait(own, all, wait, time).await
    }

    async fn wait(
        self: &Arc<Self>,
        own: &Arc<Semaphore>,
        all: &'static Semaphore,
        wait: Duration,
        time: Duration,
    ) -> Result<Budget, Overrun> {
        let turn = async { Some((Arc::clone(own).acquire_owned().await.ok()?, all.acquire().await.ok()?)) };
        let turn = tokio::time::timeout(wait, turn).await.ok().flatten().ok_or(Overrun::Busy)?;
        Ok(Budget::of(Arc::clone(self), time, Some(turn)))
    }
}
