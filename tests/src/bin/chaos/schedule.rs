//! Decides which faults are injected, and when. Depends only on the seed.
//!
//! Lanes run in parallel: killed processes, starved processes, partitioned networks, bad disks, changed roles. The
//! faults of one lane never overlap, so that undoing one doesn't affect the next.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

/// Faults pause once in this period. A request that still fails at the end of the pause is explained by no fault.
const FAULT_CYCLE: Duration = Duration::from_secs(100);
/// The length of this pause.
const FAULT_FREE_TIME: Duration = Duration::from_secs(32);

/// A sequence of faults of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Lane {
    /// Kills daemons and nodes.
    Processes,
    /// Partitions networks, or only their overlays.
    Networks,
    /// Fills disks, or makes them hang.
    Disks,
    /// Stops daemons, or limits their CPU time.
    Cpus,
    /// Demotes, promotes and removes nodes, and lets them join again.
    Members,
}

/// The target of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// The node with this number, from 1: `n1`, `n2` …
    Node(usize),
    /// The current leader.
    Leader,
}

/// A fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Kills the node's daemon with SIGKILL.
    KillDaemon(Target),
    /// Kills all managers' daemons at once.
    KillManagers,
    /// Kills all processes of the node at once.
    KillNode(Target),
    /// Isolates these nodes from all others and from the clients.
    Isolate(Vec<usize>),
    /// Drops packets from the first node to the second one.
    DropOneWay(usize, usize),
    /// Drops all packets that the node sends. It still receives packets.
    DropSent(Target),
    /// Drops the packets of overlay networks from and to the node.
    BlockOverlay(Target),
    /// Fills the node's data disk.
    FillDisk(Target),
    /// Makes each write to the node's data disk wait.
    HangDisk(Target),
    /// Stops the node's daemon with SIGSTOP, and continues it later.
    Pause(Target),
    /// Repeatedly stops and continues the node's daemon. It is stopped most of the time.
    Starve(Target),
    /// Limits the CPU time of these nodes' daemons to a percentage of one CPU.
    Throttle(Vec<usize>, u32),
    /// Demotes a manager.
    Demote(usize),
    /// Promotes a worker.
    Promote(usize),
    /// Removes a node, which then joins again.
    Remove(usize),
}

/// A scheduled fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScheduledFault {
    /// When it is injected, relative to the start of the run.
    pub(crate) at: Duration,
    /// How long it lasts; zero: it is undone immediately.
    pub(crate) lasts: Duration,
    /// The fault.
    pub(crate) fault: Fault,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(number) => write!(f, "n{number}"),
            Self::Leader => f.write_str("the leader"),
        }
    }
}

/// A random time in milliseconds.
fn pause(random: &mut StdRng, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(random.random_range(range))
}

/// A random node, with a probability of 50 % the leader.
fn target(random: &mut StdRng, nodes: usize) -> Target {
    if random.random_bool(0.5) { Target::Leader } else { Target::Node(random.random_range(1..=nodes)) }
}

/// The faults of each lane, in order. The first `managers` nodes are managers.
pub(crate) fn schedule(seed: u64, length: Duration, nodes: usize, managers: usize) -> Vec<(Lane, Vec<ScheduledFault>)> {
    let mut random = StdRng::seed_from_u64(seed);
    let processes = lane(&mut random, length, 300..5_000, |random| {
        let fault = match random.random_range(0..10) {
            // The hardest case is a leader that returns before its failure was detected.
            0..5 => return (Fault::KillDaemon(Target::Leader), Duration::ZERO),
            5..7 => Fault::KillDaemon(target(random, nodes)),
            7 => Fault::KillManagers,
            _ => Fault::KillNode(target(random, nodes)),
        };
        let lasts = if random.random_bool(0.5) { Duration::ZERO } else { pause(random, 100..12_000) };
        (fault, lasts)
    });
    let networks = lane(&mut random, length, 10_000..60_000, |random| {
        let fault = match random.random_range(0..5) {
            0 => Fault::Isolate(vec![random.random_range(1..=nodes)]),
            1 => Fault::Isolate((1..=nodes).sample(random, nodes / 2)),
            2 => Fault::DropSent(target(random, nodes)),
            3 => Fault::BlockOverlay(target(random, nodes)),
            _ => {
                let from = random.random_range(1..=managers);
                let to = (1..=nodes).filter(|to| *to != from).choose(random).unwrap_or(from);
                Fault::DropOneWay(from, to)
            }
        };
        (fault, pause(random, 200..15_000))
    });
    let disks = lane(&mut random, length, 20_000..60_000, |random| {
        let fault = match random.random_range(0..3) {
            0 => Fault::FillDisk(target(random, managers)),
            1 => Fault::FillDisk(target(random, nodes)),
            _ => Fault::HangDisk(target(random, nodes)),
        };
        (fault, pause(random, 500..15_000))
    });
    let cpus = lane(&mut random, length, 5_000..30_000, |random| {
        let fault = match random.random_range(0..4) {
            0 => return (Fault::Pause(target(random, nodes)), pause(random, 100..8_000)),
            1 => Fault::Starve(target(random, nodes)),
            2 => Fault::Throttle(vec![random.random_range(1..=nodes)], random.random_range(2..20)),
            _ => Fault::Throttle((1..=managers).collect(), random.random_range(5..30)),
        };
        (fault, pause(random, 1_000..15_000))
    });
    let members = lane(&mut random, length, 10_000..40_000, |random| {
        let fault = match random.random_range(0..3) {
            0 if managers > 1 => Fault::Demote(random.random_range(1..=managers)),
            1 if nodes > managers => Fault::Promote(random.random_range(managers + 1..=nodes)),
            _ => Fault::Remove(random.random_range(1..=nodes)),
        };
        (fault, pause(random, 500..10_000))
    });
    vec![
        (Lane::Processes, processes),
        (Lane::Networks, networks),
        (Lane::Disks, disks),
        (Lane::Cpus, cpus),
        (Lane::Members, members),
    ]
}

/// A sequence of faults with random pauses (in milliseconds) between them.
fn lane(
    random: &mut StdRng,
    length: Duration,
    pauses: std::ops::Range<u64>,
    mut next: impl FnMut(&mut StdRng) -> (Fault, Duration),
) -> Vec<ScheduledFault> {
    let mut planned = Vec::new();
    let mut at = Duration::ZERO;
    while at < length {
        at += pause(random, pauses.clone());
        let (fault, lasts) = next(random);
        let cycles = u32::try_from(at.as_secs() / FAULT_CYCLE.as_secs()).unwrap_or(u32::MAX);
        if at + lasts > FAULT_CYCLE * (cycles + 1) - FAULT_FREE_TIME {
            at = FAULT_CYCLE * (cycles + 1);
            continue;
        }
        if at + lasts >= length {
            return planned;
        }
        planned.push(ScheduledFault { at, lasts, fault });
        at += lasts;
    }
    planned
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_always_gives_the_same_faults_in_order_and_within_the_time() {
        let length = Duration::from_secs(600);
        let lanes = schedule(7, length, 5, 3);
        assert_eq!(lanes, schedule(7, length, 5, 3));
        assert_ne!(lanes, schedule(8, length, 5, 3));
        for (_, lane) in &lanes {
            assert!(lane.len() > 2, "{lane:?}");
            assert!(lane.is_sorted_by(|a, b| a.at + a.lasts < b.at));
            assert!(lane.iter().all(|fault| fault.at + fault.lasts < length));
            let is_fault_free =
                |at: Duration| at.as_secs() % FAULT_CYCLE.as_secs() >= (FAULT_CYCLE - FAULT_FREE_TIME).as_secs();
            assert!(
                !lane.iter().any(|fault| is_fault_free(fault.at) || is_fault_free(fault.at + fault.lasts)),
                "{lane:?}"
            );
        }
    }
}
