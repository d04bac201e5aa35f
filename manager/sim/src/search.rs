//! Runs a range of seeds on several threads. The result does not depend on their number.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::check::{Coverage, Violation};
use crate::generate::{Feature, generate};
use crate::script;
use crate::simulation::{RunOptions, run};

/// Of so many seeds, one compares each plan with that of a new planner. That doubles its time.
const COMPARE_INTERVAL: u64 = 16;

/// A range of seeds, and how to run them.
#[derive(Debug)]
pub struct SeedSearch<'a> {
    /// The seeds to run.
    pub seeds: Range<u64>,
    /// The features that they may use.
    pub features: &'a [Feature],
    /// Whether all of them compare each plan with that of a new planner, and not only some.
    pub compare: bool,
    /// How many run at a time.
    pub threads: NonZeroUsize,
}

/// The outcomes of many seeds.
#[derive(Debug, Default)]
pub struct Summary {
    /// The seeds that have each violation.
    pub failures: BTreeMap<Violation, BTreeSet<u64>>,
    /// What they have checked and reached.
    pub coverage: Coverage,
    /// The simulated time.
    pub elapsed: Duration,
}

impl SeedSearch<'_> {
    /// Runs all seeds.
    ///
    /// # Errors
    /// The generator has written a line that is not valid.
    pub fn run(&self) -> Result<Summary, script::Error> {
        let next_seed = AtomicU64::new(self.seeds.start);
        thread::scope(|scope| {
            let workers: Vec<_> = (0..self.threads.get()).map(|_| scope.spawn(|| self.work(&next_seed))).collect();
            let mut summary = Summary::default();
            for worker in workers {
                summary.merge(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(summary)
        })
    }

    /// Runs seeds until none is left.
    fn work(&self, next_seed: &AtomicU64) -> Result<Summary, script::Error> {
        let mut summary = Summary::default();
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= self.seeds.end {
                return Ok(summary);
            }
            let options = RunOptions { compare: self.compare || seed.is_multiple_of(COMPARE_INTERVAL), trace: false };
            let outcome = run(&generate(seed, self.features), options)?;
            let failures = outcome.violations.into_iter().map(|violation| (violation, [seed].into())).collect();
            summary.merge(Summary { failures, coverage: outcome.coverage, elapsed: outcome.elapsed });
        }
    }
}

impl Summary {
    fn merge(&mut self, other: Self) {
        for (violation, seeds) in other.failures {
            self.failures.entry(violation).or_default().extend(seeds);
        }
        self.coverage.merge(other.coverage);
        self.elapsed += other.elapsed;
    }
}
