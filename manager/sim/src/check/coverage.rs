//! Counts what runs have checked and reached, so that a simulator that no longer tests something fails.

use std::collections::BTreeMap;
use std::fmt;

use itertools::Itertools as _;
use strum::VariantArray as _;

use super::{Mark, Violation};

/// So many seeds evaluate each check and reach each mark, except for the rare ones.
const SEEDS_FOR_COMMON: u64 = 300;
/// So many seeds leave out nothing.
const SEEDS_FOR_RARE: u64 = 20_000;
/// A check that is exempted more often is as good as switched off.
const MAX_EXEMPTED_PERCENT: u64 = 75;

/// Why a check can't be judged on one occasion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Exemption {
    /// A machine that takes part had a fault at that time.
    MachineFault,
    /// The managers had returned to a backup, and did not know what had happened since.
    Restore,
    /// The database of a service with a host name was down, so its versions could not be told apart.
    Outage,
    /// The disk of a machine that takes part was full.
    FullDisk,
    /// A copy of the volume was lost or set back, or the user chose among the copies.
    DataFault,
    /// A process of the service was killed.
    Kill,
    /// The managers had a new leader.
    Election,
    /// The user changed or rebalanced the service at that time.
    Request,
    /// The availability or the labels of a node that takes part changed.
    NodeUpdate,
    /// A volume of the service was moving.
    Move,
    /// A rollout decided about the slot.
    Rollout,
    /// The service was changed while some slots had no working task, or had two tasks.
    Unconverged,
    /// A task may have lacked a node, memory, a port or an address.
    NoRoom,
    /// A task failed, and the user's policy tolerates that or forbids a restart.
    Policy,
    /// A time was too close to a limit.
    Borderline,
    /// The subject has just changed, so the managers need not show that yet.
    Recent,
}

/// The counts of one run, or of many.
#[derive(Debug, Default)]
pub struct Coverage {
    checks: BTreeMap<Violation, Counts>,
    /// The number of runs that have reached each mark.
    marks: BTreeMap<Mark, u64>,
}

#[derive(Debug, Default)]
struct Counts {
    /// The evaluations that have passed or were violated.
    evaluated: u64,
    exempted: BTreeMap<Exemption, u64>,
    /// The exempted evaluations that would or could have been violations. Without any, the exemptions may be needless.
    excused: u64,
}

impl Coverage {
    pub(super) fn count(&mut self, check: Violation, exemption: Option<Exemption>, holds: bool) {
        let counts = self.checks.entry(check).or_default();
        counts.excused += u64::from(exemption.is_some() && !holds);
        match exemption {
            None => counts.evaluated += 1,
            Some(reason) => *counts.exempted.entry(reason).or_default() += 1,
        }
    }

    pub(super) fn reach(&mut self, mark: Mark) {
        self.marks.insert(mark, 1);
    }

    /// Adds the counts of other runs.
    pub fn merge(&mut self, other: Self) {
        for (check, added) in other.checks {
            let counts = self.checks.entry(check).or_default();
            counts.evaluated += added.evaluated;
            counts.excused += added.excused;
            for (reason, count) in added.exempted {
                *counts.exempted.entry(reason).or_default() += count;
            }
        }
        for (mark, runs) in other.marks {
            *self.marks.entry(mark).or_default() += runs;
        }
    }

    /// Describes what this number of seeds with all features should have tested, and has not.
    pub fn gaps(&self, seeds: u64) -> Vec<String> {
        if seeds < SEEDS_FOR_COMMON {
            return Vec::new();
        }
        let mut gaps = Vec::new();
        for check in Violation::VARIANTS {
            match self.checks.get(check).map(Counts::exempted_percent) {
                _ if is_rare(*check) && seeds < SEEDS_FOR_RARE => {}
                None => gaps.push(format!("{check} was never evaluated")),
                Some(0..=MAX_EXEMPTED_PERCENT) => {}
                Some(percent) => gaps.push(format!("{check} was exempted in {percent} % of the cases")),
            }
        }
        let expected = Mark::VARIANTS.iter().filter(|mark| seeds >= SEEDS_FOR_RARE || !mark.is_rare());
        let missed = expected.filter(|mark| !self.marks.contains_key(mark));
        gaps.extend(missed.map(|mark| format!("{mark} was never reached")));
        gaps
    }
}

impl fmt::Display for Coverage {
    /// Two tables. Their lines are comments of a script.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# {:38} {:>10} {:>9} {:>8}  REASONS", "CHECK", "EVALUATED", "EXEMPTED", "EXCUSED")?;
        let none = Counts::default();
        for check in Violation::VARIANTS {
            let counts = self.checks.get(check).unwrap_or(&none);
            let reasons = counts.exempted.iter().map(|(reason, count)| format!("{reason} {count}")).join(", ");
            let (evaluated, exempted, excused) = (counts.evaluated, counts.total_exempted(), counts.excused);
            let line = format!("# {check:38} {evaluated:>10} {exempted:>9} {excused:>8}  {reasons}");
            writeln!(f, "{}", line.trim_end())?;
        }
        writeln!(f, "#\n# {:38} {:>10}", "MARK", "SEEDS")?;
        for mark in Mark::VARIANTS {
            writeln!(f, "# {mark:38} {:>10}", self.marks.get(mark).unwrap_or(&0))?;
        }
        Ok(())
    }
}

impl Counts {
    fn total_exempted(&self) -> u64 {
        self.exempted.values().sum()
    }

    fn exempted_percent(&self) -> u64 {
        self.total_exempted() * 100 / (self.evaluated + self.total_exempted())
    }
}

/// Whether a few hundred seeds have too few occasions for a check.
fn is_rare(check: Violation) -> bool {
    matches!(
        check,
        Violation::NeedlessFailover
            | Violation::ManualFailover
            | Violation::NoStandbyFailover
            | Violation::ForecastFailover
            | Violation::ForecastLoss
            | Violation::OutdatedRecovery
            | Violation::OutdatedFailover
            | Violation::FalseLostWrites
            | Violation::Unfenced
            | Violation::NeedlessFence
            | Violation::StandbyReplacement
            | Violation::BrokenRestart
            | Violation::BadRelease
            | Violation::RestartAttempts
            | Violation::ScheduledRuns
            | Violation::RunOverlap
            | Violation::RunResult
    )
}
