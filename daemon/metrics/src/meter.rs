//! The loop that records the history, and the answers to requests.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use skep_engine::Engine;
use skep_model::history::History;
use skep_proto::time::UnixTime;
use skep_router::TrafficTotals;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::history::file::{HistoryFile, INTERVAL};
use crate::history::rates::{self, Counters};
use crate::history::window::Window;
use crate::prometheus::{self, ManagerMetrics, NodeIdentity, NodeMetrics};
use crate::reading::{self, ContainerReading, MachineReading};

/// Rates over a shorter time are mostly noise.
const MIN_PERIOD: Duration = Duration::from_secs(2);
/// The most requests that read the disk at a time. If it hangs, they keep that many threads.
const MAX_READERS: usize = 4;
/// Time limit for a request: Prometheus waits ten seconds by default.
const TIMEOUT: Duration = Duration::from_secs(9);

/// Why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A disk hangs, or the node is overloaded.
    #[error("the metrics of this node were not read within {} s; check its disks", TIMEOUT.as_secs())]
    Timeout,
    /// A defect of this binary.
    #[error("the metrics of this node can't be computed; this is a bug, please report it")]
    Defect,
}

/// Measures one node. Clones share their state.
#[derive(Clone)]
pub struct Meter {
    engine: Engine,
    data_dir: PathBuf,
    traffic: TrafficTotals,
    file: Arc<HistoryFile>,
    readers: Arc<Semaphore>,
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Meter").field("file", &self.file).finish_non_exhaustive()
    }
}

impl Meter {
    /// The history is the file `history` in `data_dir`. Nothing is opened yet.
    pub fn new(engine: Engine, data_dir: &Path, traffic: TrafficTotals) -> Self {
        let file = Arc::new(HistoryFile::new(data_dir.join("history")));
        Self { engine, data_dir: data_dir.to_owned(), traffic, file, readers: Arc::new(Semaphore::new(MAX_READERS)) }
    }

    /// Records the history, and never returns. `observe` gets each reading of the containers.
    pub async fn record(self, observe: impl Fn(&[ContainerReading])) {
        let (mut before, mut has_failed) = (None::<Counters>, false);
        loop {
            let containers = reading::containers(&self.engine).await;
            observe(&containers);
            let (at, time, traffic, data_dir) = (Instant::now(), now(), self.traffic.read(), self.data_dir.clone());
            let machine = spawn_blocking(move || MachineReading::read(&data_dir)).await.unwrap_or_default();
            let counters = Counters { at, time, machine, containers, traffic };
            if let Some(before) = before.filter(|before| at.duration_since(before.at) >= MIN_PERIOD) {
                let (frame, file) = (rates::between(&before, &counters), Arc::clone(&self.file));
                // The middle of the period, so that a timer that is early or late does not matter.
                let middle = time.as_secs().unsigned_abs().saturating_sub(u64::from(INTERVAL / 2));
                let stored = spawn_blocking(move || file.add(middle, &frame)).await;
                let error = stored.map_err(std::io::Error::other).flatten().err();
                if let Some(error) = error.as_ref().filter(|_| !has_failed) {
                    tracing::warn!(path = %self.file.path().display(), %error, "failed to store metrics; retrying");
                }
                has_failed = error.is_some();
            }
            before = Some(counters);
            tokio::time::sleep(until_next_period()).await;
        }
    }

    /// The metrics of this node, without its id and name. `service`: the name of the only service; empty: all.
    ///
    /// # Errors
    /// The disk does not answer.
    pub async fn history(&self, window: Window, service: String) -> Result<History, Error> {
        let file = Arc::clone(&self.file);
        self.blocking(move || window.history(&file, &service)).await
    }

    /// All current metrics, in the format [`crate::CONTENT_TYPE`].
    ///
    /// # Errors
    /// A disk does not answer.
    pub async fn prometheus(&self, node: NodeIdentity, manager: Option<ManagerMetrics>) -> Result<String, Error> {
        let driver = self.engine.network().driver();
        let (containers, queries) = tokio::join!(timeout(TIMEOUT, reading::containers(&self.engine)), driver.queries());
        let metrics = NodeMetrics {
            node,
            now: now(),
            data_dir: self.data_dir.clone(),
            containers: containers.map_err(|_| Error::Timeout)?,
            stopped_containers: self
                .engine
                .containers()
                .list()
                .iter()
                .filter(|container| !container.run_state.phase.is_running())
                .count(),
            network: Arc::clone(&driver.status().borrow()),
            queries,
            traffic: self.traffic.read(),
        };
        self.blocking(move || prometheus::text(&metrics, manager.as_ref())).await?.map_err(|_| Error::Defect)
    }

    async fn blocking<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let work = async {
            let permit = Arc::clone(&self.readers).acquire_owned().await;
            spawn_blocking(move || (read(), permit).0).await
        };
        timeout(TIMEOUT, work).await.map_err(|_| Error::Timeout)?.map_err(|_| Error::Defect)
    }
}

fn now() -> UnixTime {
    SystemTime::now().into()
}

/// All nodes measure at the same multiples of the interval, so that their metrics can be added.
fn until_next_period() -> Duration {
    let (interval, since_epoch) = (Duration::from_secs(INTERVAL.into()), now().since(UnixTime::EPOCH));
    interval - Duration::new(since_epoch.as_secs() % interval.as_secs(), since_epoch.subsec_nanos())
}
