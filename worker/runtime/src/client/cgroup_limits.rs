//! Keeps the limits that containers share up to date, and remembers which containers have reached a limit.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_common::timer;

use super::Runtime;
use super::blocking::Inner;
use crate::state::Exit;
use crate::workloads::{Resource, StackLimits};

/// How often the totals are read.
const INTERVAL: Duration = Duration::from_secs(1);
/// After this many intervals, each cgroup is read, also if the totals have not changed.
const FULL_ROUND: u32 = 10;
/// How long a hit is reported: long enough for a user who was notified.
const HIT_LIFETIME: Duration = Duration::from_secs(300);
/// The most hits that are remembered. A node reports 100 faults at most.
const MAX_HITS: usize = 16;

/// The kernel has killed or refused a process of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitHit {
    /// The container, which may have been removed if it belonged to a service.
    pub id: String,
    /// Its labels.
    pub labels: Vec<(String, String)>,
    /// What it has used up.
    pub resource: Resource,
    /// Its service, or else its id.
    group: String,
    at: Instant,
}

impl Runtime {
    /// The bytes of memory that the reservations of containers may add up to.
    pub fn allocatable_memory(&self) -> u64 {
        self.inner.workloads.allocatable_memory()
    }

    /// Replaces the stacks of services; see [`crate::Resources::service`]. A container stays in the cgroup in which it
    /// has started, and the limits of that cgroup follow.
    pub fn set_stacks(&self, stacks: BTreeMap<String, StackLimits>) {
        self.inner.workloads.set_stacks(stacks);
    }

    /// Replaces the bytes of memory that containers have reserved, by their ids. Others leave that memory free.
    pub fn set_reservations(&self, reservations: BTreeMap<String, u64>) {
        self.inner.workloads.set_reservations(reservations);
    }

    /// Adjusts the limits that containers share to their usage. Runs until it is dropped.
    pub async fn adjust_cgroup_limits(&self) {
        let mut known_kills = None;
        for round in (0..FULL_ROUND).cycle() {
            if !self.inner.workloads.is_empty() {
                let adjusted = self.blocking(move |inner| {
                    inner.workloads.balance(round == 0);
                    if round == 0 {
                        inner.workloads.release_ended();
                    }
                    // A kill has to be known before its task is verified.
                    let kills = memory_kills();
                    if round == 0 || kills != known_kills {
                        inner.workloads.new_hits().iter().for_each(|(id, resource)| inner.note_hit(id, *resource));
                    }
                    Ok(kills)
                });
                match adjusted.await {
                    Ok(kills) => known_kills = kills,
                    Err(error) => tracing::warn!(%error, "the shared cgroup limits of containers were not updated"),
                }
            }
            tokio::time::sleep_until(timer::aligned(timer::epoch(), Instant::now(), INTERVAL).into()).await;
        }
    }

    /// The newest hit of each service and resource in the last five minutes. Does not block.
    pub fn limit_hits(&self) -> Vec<LimitHit> {
        let mut hits = self.inner.hits.lock().clone();
        hits.retain(|hit| hit.at.elapsed() < HIT_LIFETIME);
        hits.sort_by(|a, b| (&a.group, a.resource).cmp(&(&b.group, b.resource)));
        hits
    }

    /// Waits until there is a new hit since the last call. Only one caller may wait.
    pub async fn next_limit_hit(&self) {
        self.inner.new_hit.notified().await;
    }
}

/// How many processes the kernel has killed for lack of memory, in any cgroup.
fn memory_kills() -> Option<u64> {
    let counters = std::fs::read_to_string("/proc/vmstat").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("oom_kill "))?.parse().ok()
}

impl Inner {
    /// The exit of a user's container at its own limit is an ordinary failure, and no hit.
    pub(super) fn note_exit(&self, id: &str, exit: &Exit) {
        let record = || self.dirs(id).read_record().ok().flatten();
        if exit.oom_killed
            && record().is_some_and(|record| {
                let resources = record.spec.resources;
                resources.memory_bytes.is_none() || !resources.service.is_empty()
            })
        {
            self.note_hit(id, Resource::Memory);
        }
    }

    /// Forgets the hits of a removed container without a service.
    pub(super) fn forget_hits(&self, id: &str) {
        self.hits.lock().retain(|hit| hit.group != id);
    }

    fn note_hit(&self, id: &str, resource: Resource) {
        let Ok(Some(record)) = self.dirs(id).read_record() else { return };
        let service = record.spec.resources.service;
        let group = if service.is_empty() { id.to_owned() } else { service };
        let mut hits = self.hits.lock();
        hits.retain(|hit| (&hit.group, hit.resource) != (&group, resource));
        hits.insert(0, LimitHit { id: record.id, labels: record.labels, resource, group, at: Instant::now() });
        hits.truncate(MAX_HITS);
        self.new_hit.notify_one();
    }
}
