//! Compares this manager's clock with those of other nodes. [`skep_plan::cluster::clocks`] decides which one is right.
//!
//! A manager whose clock is wrong transfers leadership. It uses the time of the majority for certificates, so that it
//! stays a working member. The monotonic clock advances the readings, so a jump of the wall clock is noticed without a
//! call.

pub(crate) mod comparison;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use skep_common::phrases::NodeProblem;
use skep_plan::cluster::clocks::{Verdict, agree, judge};
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{Node, Role};

/// The time of a clock at one moment.
#[derive(Debug, Clone, Copy)]
struct ClockReading {
    time: SystemTime,
    at: Instant,
}

impl ClockReading {
    fn new(time: SystemTime) -> Self {
        Self { time, at: Instant::now() }
    }

    /// How far that clock is ahead of this machine's clock now.
    fn offset(self) -> SignedDuration {
        offset(self.time + self.at.elapsed(), SystemTime::now())
    }
}

/// The readings of other nodes' clocks, by node id.
type ReadingsById = BTreeMap<OwnedNodeId, ClockReading>;

#[derive(Debug, Default)]
struct ClockReadings {
    managers: ReadingsById,
    workers: ReadingsById,
    manager_count: usize,
}

impl ClockReadings {
    fn verdict(&self) -> Verdict {
        let offsets = |readings: &ReadingsById| readings.values().map(|reading| reading.offset()).collect::<Vec<_>>();
        judge(&offsets(&self.managers), self.manager_count, &offsets(&self.workers))
    }

    /// Whether the managers alone can decide which clock is right.
    fn have_majority(&self) -> bool {
        let offsets: Vec<_> = self.managers.values().map(|reading| reading.offset()).collect();
        !offsets.is_empty() && !matches!(judge(&offsets, self.manager_count, &[]), Verdict::Disputed(_))
    }
}

/// The clocks of the swarm, as one manager knows them. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Clocks(Arc<Mutex<ClockReadings>>);

impl Clocks {
    /// The time of the swarm: that of this machine, unless a majority has another one.
    pub fn now(&self) -> SystemTime {
        match self.verdict() {
            Verdict::Wrong(offset) => shifted(offset),
            Verdict::Right | Verdict::Disputed(_) => SystemTime::now(),
        }
    }

    /// The times that may be right. The first one is [`Self::now`]. Without a majority, those of the other managers
    /// follow.
    pub(crate) fn candidates(&self) -> Vec<SystemTime> {
        let mut times = vec![self.now()];
        let readings = self.0.lock();
        if matches!(readings.verdict(), Verdict::Disputed(_)) {
            times.extend(readings.managers.values().map(|reading| shifted(reading.offset())));
        }
        times
    }

    /// The time at which certificates must be valid. Without a majority it is the earliest time of a manager, so that
    /// managers do not refuse each other.
    pub fn certificate_time(&self) -> SystemTime {
        self.candidates().into_iter().min().unwrap_or_else(SystemTime::now)
    }

    /// What the other clocks say about this manager's.
    pub fn verdict(&self) -> Verdict {
        self.0.lock().verdict()
    }

    /// What is wrong with this manager's clock, for users.
    pub fn problem(&self) -> Option<String> {
        Some(format!("the clock of this manager is {}", self.own_difference()?))
    }

    fn own_difference(&self) -> Option<String> {
        match self.verdict() {
            Verdict::Right => None,
            Verdict::Wrong(offset) => Some(outvoted(-offset, Role::Manager)),
            Verdict::Disputed(offset) => Some(format!(
                "{} that of another node, and no manager's clock has a majority; compare the clocks, and set them with NTP",
                difference(-offset)
            )),
        }
    }

    /// What is wrong with the clock of a node, for the list of nodes. `is_self`: the node is this manager.
    pub(crate) fn node_message(&self, node: &Node, is_self: bool) -> Option<String> {
        let of_other = || {
            let readings = self.0.lock();
            let offset = readings.managers.get(node.id()).or(readings.workers.get(node.id()))?.offset();
            let differs = !agree(offset, SignedDuration::ZERO) && readings.verdict() == Verdict::Right;
            differs.then(|| outvoted(offset, node.spec().role()))
        };
        let difference = if is_self { self.own_difference() } else { of_other() };
        Some(NodeProblem::ClockDiffers.message(difference?))
    }
}

/// Describes a clock that is `offset` ahead of the majority.
fn outvoted(offset: SignedDuration, role: Role) -> String {
    let effect = if role == Role::Manager { ", so it does not lead" } else { "" };
    format!("{} those of most nodes{effect}; set it with NTP", difference(offset))
}

/// Describes a clock that is `offset` ahead of another one, to the minute: "24h ahead of", "5m behind".
pub fn difference(offset: SignedDuration) -> String {
    let minutes = SignedDuration::from_mins((offset.as_secs().abs() + 30) / 60);
    format!("{minutes:#} {}", if offset.is_negative() { "behind" } else { "ahead of" })
}

/// How far `time` is ahead of `reference`.
pub fn offset(time: SystemTime, reference: SystemTime) -> SignedDuration {
    SignedDuration::system_until(reference, time).unwrap_or_default()
}

/// Formats a time for messages: RFC 3339, whole seconds, UTC.
pub fn text(at: SystemTime) -> String {
    Timestamp::try_from(at).map_or_else(|_| "a time out of range".to_owned(), |at| format!("{at:.0}"))
}

/// The time of a clock that is `offset` ahead of this machine's.
fn shifted(offset: SignedDuration) -> SystemTime {
    let (now, by) = (SystemTime::now(), offset.unsigned_abs());
    if offset.is_negative() { now - by } else { now + by }
}
