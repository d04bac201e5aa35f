//! `/usage`: what the running containers use now and used during the last hour. Only Skep has this request.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use skep_engine::Engine;
use skep_metrics::ContainerReading;
use skep_model::usage::{self, ContainerUsage, UsageQuery};
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::LocalContainer;

use crate::ApiError;
use crate::backends::NodeInfo;
use crate::containers::stats::{NetworkUse, Stats};
use crate::protocol::body::SortedJson;
use crate::protocol::clock;
use crate::protocol::params::Params;

/// Containers are read every ten seconds, and each third reading is kept.
const MIN_INTERVAL: Duration = Duration::from_secs(25);
/// The readings of one hour.
const MAX_READINGS: usize = 120;
/// Rates are averages over at least this time.
const MIN_RATE_PERIOD: Duration = Duration::from_secs(1);
/// Label of a task's container: the name of its service.
const SERVICE_LABEL: &str = "com.docker.swarm.service.name";

/// Counters of a container at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Reading {
    /// Unix nanoseconds.
    at_ns: i64,
    /// CPU time used so far, nanoseconds.
    cpu_ns: u64,
    /// Bytes.
    memory: u64,
    /// Bytes received and sent so far.
    network: [u64; 2],
}

impl Reading {
    fn new(at_ns: i64, cpu_ns: u64, memory: u64, networks: &BTreeMap<String, NetworkUse>) -> Self {
        let network = networks.values().fold([0, 0], |[received, sent]: [u64; 2], used| {
            [received.saturating_add(used.received[0]), sent.saturating_add(used.sent[0])]
        });
        Self { at_ns, cpu_ns, memory, network }
    }
}

/// The resource usage of this node's containers during the last hour, by container id. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct UsageHistory(Arc<Mutex<BTreeMap<String, VecDeque<Reading>>>>);

impl UsageHistory {
    /// Takes a reading of all running containers, unless the last one is recent.
    pub fn observe(&self, containers: &[ContainerReading]) {
        let at_ns = clock::now_ns();
        let last_ns = self.readings().values().filter_map(VecDeque::front).map(|newest| newest.at_ns).max();
        if last_ns.is_some_and(|last_ns| last_ns <= at_ns && duration(at_ns - last_ns) < MIN_INTERVAL) {
            return;
        }
        let reading = |container: &ContainerReading| {
            let (cpu_ns, memory) = (container.used.cpu_ns, container.used.memory_bytes);
            (container.record.id.clone(), Reading { at_ns, cpu_ns, memory, network: container.traffic() })
        };
        self.add(containers.iter().map(reading).collect());
    }

    fn readings(&self) -> MutexGuard<'_, BTreeMap<String, VecDeque<Reading>>> {
        self.0.lock()
    }

    /// Adds the newest readings. Containers without one have ended; their history is dropped.
    fn add(&self, newest: Vec<(String, Reading)>) {
        let mut before = std::mem::take(&mut *self.readings());
        let extended = newest.into_iter().map(|(id, reading)| {
            let mut readings = before.remove(&id).unwrap_or_default();
            readings.truncate(MAX_READINGS - 1);
            readings.push_front(reading);
            (id, readings)
        });
        *self.readings() = extended.collect();
    }
}

/// The running containers with their counters.
async fn running(engine: &Engine, node: &dyn NodeInfo) -> Vec<(Arc<LocalContainer>, Stats)> {
    let read = engine.containers().list().into_iter().map(async |container| {
        // A container may end meanwhile.
        let stats = Stats::read(engine, node, &container).await.ok()??;
        Some((container.record, stats))
    });
    join_all(read).await.into_iter().flatten().collect()
}

/// Returns the current resource usage of running containers.
#[cfg_attr(test, utoipa::path(
    get, path = "/usage", operation_id = "Usage",
    params(UsageQuery),
    responses((status = 200, description = "One entry for each container.", body = Vec<ContainerUsage>)),
))]
pub(crate) async fn usage(
    State(engine): State<Engine>,
    State(node): State<Arc<dyn NodeInfo>>,
    State(history): State<UsageHistory>,
    params: Params,
) -> Result<SortedJson<Vec<ContainerUsage>>, ApiError> {
    let query: UsageQuery = params.read()?;
    let (running, now) = (running(&engine, &*node).await, clock::now_ns());
    let history = history.readings();
    let entries = running.iter().map(|(container, stats)| {
        let readings = history.get(&container.id);
        let newest = Reading::new(now, stats.used.cpu_ns, stats.used.memory_bytes, &stats.networks);
        let history = query.history.then(|| readings.into_iter().flatten().rev().map(reading_out).collect());
        ContainerUsage { history, ..entry(container, stats, rates(newest, readings.into_iter().flatten())) }
    });
    Ok(SortedJson(entries.collect()))
}

/// CPU time in percent of one CPU, and bytes received and sent per second. Zero without an earlier reading.
fn rates<'a>(newest: Reading, mut earlier: impl Iterator<Item = &'a Reading>) -> (f64, [u64; 2]) {
    let Some(before) = earlier.find(|before| duration(newest.at_ns - before.at_ns) >= MIN_RATE_PERIOD) else {
        return (0.0, [0, 0]);
    };
    let elapsed_ns = u64::try_from(newest.at_ns - before.at_ns).unwrap_or(u64::MAX).max(1);
    let per_second = |now: u64, before: u64| {
        let bytes = u128::from(now.saturating_sub(before)) * Duration::from_secs(1).as_nanos() / u128::from(elapsed_ns);
        u64::try_from(bytes).unwrap_or(u64::MAX)
    };
    // Hundredths of a percent are exact enough, and fit into the type without loss.
    let cpu = u128::from(newest.cpu_ns.saturating_sub(before.cpu_ns)) * 10_000 / u128::from(elapsed_ns);
    let cpu = f64::from(u32::try_from(cpu).unwrap_or(u32::MAX)) / 100.0;
    (cpu, [0, 1].map(|direction| per_second(newest.network[direction], before.network[direction])))
}

fn entry(
    container: &LocalContainer,
    stats: &Stats,
    (cpu_percent, [received, sent]): (f64, [u64; 2]),
) -> ContainerUsage {
    let spec = container.spec.clone().unwrap_or_default();
    ContainerUsage {
        id: container.id.clone(),
        name: container.name.clone(),
        service: spec.labels.get(SERVICE_LABEL).cloned(),
        image: spec.image,
        cpu_percent,
        memory: stats.used.memory_bytes,
        memory_limit: stats.memory_limit_bytes,
        pids: stats.used.pids,
        received,
        sent,
        history: None,
        node: None,
    }
}

fn reading_out(&Reading { at_ns, cpu_ns, memory, network: [received, sent] }: &Reading) -> usage::Reading {
    let at = u32::try_from(UnixTime::from_ns(at_ns).as_secs()).unwrap_or_default();
    usage::Reading { at, cpu_ns, memory, received, sent }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_averages_since_a_reading_that_is_old_enough() {
        let at = |seconds: i64, cpu_ms: u64, bytes: u64| Reading {
            at_ns: seconds * 1_000_000_000,
            cpu_ns: cpu_ms * 1_000_000,
            memory: 0,
            network: [bytes, 2 * bytes],
        };
        let newest = at(20, 3000, 4000);
        for (earlier, expected) in [
            (vec![], (0.0, [0, 0])),
            (vec![at(20, 2999, 3999)], (0.0, [0, 0])),
            (vec![at(20, 2999, 3999), at(10, 1000, 2000), at(0, 0, 0)], (20.0, [200, 400])),
            (vec![at(18, 5000, 9000)], (0.0, [0, 0])),
        ] {
            assert_eq!(rates(newest, earlier.iter()), expected, "{earlier:?}");
        }
    }

    #[test]
    fn the_history_has_a_limit_and_forgets_ended_containers() {
        let history = UsageHistory::default();
        for at_ns in 0..1000 {
            let both = ["a", "b"].iter().take(if at_ns < 999 { 2 } else { 1 });
            history.add(both.map(|id| ((*id).to_owned(), Reading { at_ns, ..Reading::default() })).collect());
        }
        let readings = history.readings();
        assert_eq!(readings.keys().collect::<Vec<_>>(), ["a"]);
        assert_eq!((readings["a"].len(), readings["a"][0].at_ns), (MAX_READINGS, 999));
    }
}
