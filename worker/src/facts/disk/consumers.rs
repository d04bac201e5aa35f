//! Chooses the consumers that a node names while its disk is under pressure: the largest ones, and those that have
//! grown most since the pressure began. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use skep_proto::v1::{DiskConsumer, DiskConsumerKind, DiskFault, DiskState};

/// How many of the largest consumers are named, and how many of the fastest-growing ones.
const NAMED: usize = 3;
/// A consumer is large if it uses more than this part of the disk.
const LARGE_DIVISOR: u64 = 100;

/// What a disk is short of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Bytes,
    Inodes,
}

/// Something that uses the disk. The fields are those of [`DiskConsumer`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConsumerId {
    pub(super) kind: DiskConsumerKind,
    pub(super) name: String,
    pub(super) task_id: String,
}

/// What a consumer uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) used: u64,
    /// The measurement has timed out or the tree is too deep, so `used` is a lower bound.
    pub(super) is_partial: bool,
}

/// One measurement of all consumers.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The capacity of the disk.
    pub(super) total: u64,
    pub(super) amounts: BTreeMap<ConsumerId, Amount>,
}

impl Scan {
    /// Adds what the disk has `used` beyond the measured consumers, so that small ones are not blamed for it. After a
    /// partial measurement, that is not known.
    pub(super) fn with_rest(mut self, used: u64) -> Self {
        if self.amounts.values().all(|amount| !amount.is_partial) {
            let rest = self.amounts.values().fold(used, |rest, amount| rest.saturating_sub(amount.used));
            let id = ConsumerId { kind: DiskConsumerKind::Other, name: String::new(), task_id: String::new() };
            self.amounts.insert(id, Amount { used: rest, is_partial: false });
        }
        self
    }
}

/// The consumers during one period of pressure.
#[derive(Debug)]
pub(super) struct Ranking {
    pub(super) unit: Unit,
    /// The first measurement. `None`: it has not ended yet.
    baseline: Option<BTreeMap<ConsumerId, Amount>>,
    /// The consumers to report: those that were measured partially, then the largest.
    pub(super) named: Vec<DiskConsumer>,
}

impl Unit {
    /// `None`: the fault is no shortage.
    pub(super) fn under_pressure(fault: &DiskFault) -> Option<Self> {
        match fault.state() {
            DiskState::Low | DiskState::Full | DiskState::Exhausted => {
                Some(if fault.inodes { Self::Inodes } else { Self::Bytes })
            }
            DiskState::Failed | DiskState::Stalled => None,
        }
    }

    /// Smaller amounts and changes are not reported.
    fn noise(self) -> u64 {
        match self {
            Self::Bytes => 4 << 20,
            Self::Inodes => 200,
        }
    }
}

impl Ranking {
    pub(super) fn new(unit: Unit) -> Self {
        Self { unit, baseline: None, named: Vec::new() }
    }

    /// Takes a measurement. Each change of the result is an entry in the managers' log, so small ones are ignored.
    pub(super) fn update(&mut self, scan: &Scan) {
        let noise = self.unit.noise();
        let baseline = self.baseline.get_or_insert_with(|| scan.amounts.clone());
        let describe = |(id, amount): (&ConsumerId, &Amount)| DiskConsumer {
            kind: id.kind.into(),
            name: id.name.clone(),
            task_id: id.task_id.clone(),
            used: amount.used,
            growth: growth(baseline.get(id).copied().unwrap_or_default(), *amount, noise),
            partial: amount.is_partial,
        };
        let large = (scan.total / LARGE_DIVISOR).max(noise);
        let named = select(scan.amounts.iter().map(describe).collect(), large);
        let is_known = |new: &DiskConsumer| self.named.iter().any(|known| is_similar(known, new, noise));
        if named.len() != self.named.len() || !named.iter().all(is_known) {
            self.named = named;
        }
    }
}

/// 0 if the growth is small or unknown.
fn growth(first: Amount, now: Amount, noise: u64) -> u64 {
    let growth = now.used.saturating_sub(first.used);
    if first.is_partial || growth < noise { 0 } else { growth }
}

/// `large`: the least usage that is worth naming. A consumer that was measured partially may use any amount, so it
/// comes first. Such consumers have places of their own, so that they can't hide one that is known to be large.
fn select(mut all: Vec<DiskConsumer>, large: u64) -> Vec<DiskConsumer> {
    all.sort_by_key(|consumer| Reverse(consumer.growth));
    let growing = all.iter().take(NAMED).filter(|consumer| consumer.growth > 0);
    let mut named: Vec<DiskConsumer> = growing.cloned().collect();
    all.sort_by_key(|consumer| Reverse(consumer.used));
    let partial = all.iter().filter(|consumer| consumer.partial).take(NAMED);
    let largest = all.iter().filter(|consumer| consumer.used >= large).take(NAMED);
    for consumer in partial.chain(largest) {
        if !named.contains(consumer) {
            named.push(consumer.clone());
        }
    }
    named.sort_by_key(|consumer| Reverse((consumer.partial, consumer.used)));
    named
}

fn is_similar(known: &DiskConsumer, new: &DiskConsumer, noise: u64) -> bool {
    let is_same = known.kind == new.kind && known.name == new.name && known.task_id == new.task_id;
    is_same
        && known.partial == new.partial
        && known.used.abs_diff(new.used) < (known.used / 4).max(noise)
        && known.growth.abs_diff(new.growth) < (known.growth / 2).max(noise)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The MiB of each volume. A name that begins with `~` is measured partially.
    type Volumes = &'static [(&'static str, u64)];

    /// The report after these measurements of a disk with 10,000 MiB.
    fn named(scans: &[Volumes]) -> String {
        let mut ranking = Ranking::new(Unit::Bytes);
        for volumes in scans {
            let entry = |&(name, mib): &(&str, u64)| {
                let amount = Amount { used: mib << 20, is_partial: name.starts_with('~') };
                let name = name.trim_start_matches('~').to_owned();
                (ConsumerId { kind: DiskConsumerKind::Volume, name, task_id: String::new() }, amount)
            };
            ranking.update(&Scan { total: 10_000 << 20, amounts: volumes.iter().map(entry).collect() });
        }
        let show = |named: &DiskConsumer| format!("{} {}+{}", named.name, named.used >> 20, named.growth >> 20);
        ranking.named.iter().map(show).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn the_space_that_no_consumer_explains_is_one_too() {
        let volume = ConsumerId { kind: DiskConsumerKind::Volume, name: "db".into(), task_id: String::new() };
        for (is_partial, expected) in [(false, &[30, 670][..]), (true, &[30])] {
            let scan = Scan { total: 1000, amounts: [(volume.clone(), Amount { used: 30, is_partial })].into() };
            assert_eq!(scan.with_rest(700).amounts.values().map(|amount| amount.used).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn the_largest_and_the_fastest_growing_consumers_are_named() {
        let table: &[(&str, &[Volumes], &str)] = &[
            ("something else fills the disk", &[&[("a", 99), ("b", 0)]], ""),
            ("the three largest", &[&[("a", 200), ("b", 500), ("c", 300), ("d", 400)]], "b 500+0, d 400+0, c 300+0"),
            (
                "a small one grows",
                &[&[("a", 900), ("b", 800), ("c", 700), ("d", 1)], &[("a", 900), ("b", 800), ("c", 700), ("d", 21)]],
                "a 900+0, b 800+0, c 700+0, d 21+20",
            ),
            ("a large one that grows is named once", &[&[("a", 900)], &[("a", 950)]], "a 950+50"),
            ("a new one has grown from nothing", &[&[], &[("a", 50)]], "a 50+50"),
            ("a small change", &[&[("a", 900)], &[("a", 903)]], "a 900+0"),
            ("a small change of the growth", &[&[("a", 900)], &[("a", 1000)], &[("a", 1020)]], "a 1000+100"),
            ("it was emptied", &[&[("a", 900)], &[("a", 2)]], ""),
            ("it was removed", &[&[("a", 900)], &[]], ""),
            ("too many files to count", &[&[("~a", 10)]], "a 10+0"),
            (
                "a partial count comes first, and hides no other",
                &[&[("~a", 1), ("b", 500), ("c", 300), ("d", 400)]],
                "a 1+0, b 500+0, d 400+0, c 300+0",
            ),
            ("a count becomes complete", &[&[("~a", 200), ("b", 500)], &[("a", 200), ("b", 500)]], "b 500+0, a 200+0"),
            ("a complete count after a partial one is no growth", &[&[("~a", 10)], &[("a", 500)]], "a 500+0"),
        ];
        for (what, scans, expected) in table {
            assert_eq!(named(scans), *expected, "{what}");
        }
    }
}
