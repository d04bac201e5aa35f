//! The command line of the simulator.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command line")]

use std::collections::BTreeSet;
use std::error::Error;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::process::ExitCode;
use std::time::Instant;

use itertools::Itertools as _;
use skep_sim::{Feature, RunOptions, SeedSearch, Violation, generate, run, shrink};
use strum::VariantArray as _;

const USAGE: &str = "\
usage: skep-sim [OPTIONS] FROM..TO   run these seeds, and shrink one script for each kind of violation;
                                     print how often each check was evaluated, and each mark was reached
       skep-sim [OPTIONS] SEED       run one seed
       skep-sim [OPTIONS] FILE       run a script

  --trace         print each change of the state
  --compare       compare each plan with that of a new planner (default: in every 16th seed of a range)
  --threads=N     run so many seeds at a time (default: one for each CPU)
  --no-shrink     only list the seeds that fail
  --only=TEXT     ignore the violations of a range whose names lack this text
  --with=A,B      use only these features
  --without=A,B   leave out features:";

/// Seeds spend a tenth of their time in the allocator of the C library.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Default)]
struct Arguments {
    target: String,
    options: RunOptions,
    threads: Option<NonZeroUsize>,
    no_shrink: bool,
    only: String,
    features: Vec<Feature>,
}

fn main() -> ExitCode {
    match Arguments::parse().and_then(|arguments| arguments.execute()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}\n\n{USAGE} {}", Feature::VARIANTS.iter().join(", "));
            ExitCode::from(2)
        }
    }
}

impl Arguments {
    fn parse() -> Result<Self> {
        let mut parsed = Self { features: Feature::VARIANTS.into(), ..Self::default() };
        for argument in std::env::args().skip(1) {
            match argument.split_once('=').unwrap_or((&argument, "")) {
                ("--trace", "") => parsed.options.trace = true,
                ("--compare", "") => parsed.options.compare = true,
                ("--threads", count) => parsed.threads = Some(count.parse()?),
                ("--no-shrink", "") => parsed.no_shrink = true,
                ("--only", text) => parsed.only = text.into(),
                ("--with", list) => parsed.features = list.split(',').map(str::parse).try_collect()?,
                ("--without", list) => {
                    let excluded: Vec<Feature> = list.split(',').map(str::parse).try_collect()?;
                    parsed.features.retain(|feature| !excluded.contains(feature));
                }
                _ if parsed.target.is_empty() && !argument.starts_with('-') => parsed.target = argument,
                _ => return Err(format!("unexpected argument {argument}").into()),
            }
        }
        Ok(parsed)
    }

    /// Returns whether there was no violation.
    fn execute(&self) -> Result<bool> {
        let target = &self.target;
        if let Some((Ok(from), Ok(to))) = target.split("..").map(str::parse).collect_tuple() {
            return self.search(from..to);
        }
        let script = match target.parse() {
            Ok(seed) => generate(seed, &self.features),
            Err(_) => std::fs::read_to_string(target).map_err(|error| format!("can't read {target:?}: {error}"))?,
        };
        let outcome = run(&script, self.options)?;
        print!("{}", outcome.transcript);
        Ok(outcome.violations.is_empty())
    }

    fn search(&self, seeds: Range<u64>) -> Result<bool> {
        // A panic is a violation, and shrinking repeats it many times.
        std::panic::set_hook(Box::new(|_| {}));
        let began = Instant::now();
        let threads = self.threads.map_or_else(std::thread::available_parallelism, Ok)?;
        let search = SeedSearch { seeds, features: &self.features, compare: self.options.compare, threads };
        let mut summary = search.run()?;
        summary.failures.retain(|violation, _| violation.to_string().contains(&self.only));

        println!("{}#", summary.coverage);
        let failed = summary.failures.values().flatten().unique().count();
        let (seeds, simulated) = (search.seeds, summary.elapsed);
        println!("# seeds {seeds:?}: {failed} failed; {simulated:.0?} simulated in {:.1?}", began.elapsed());
        for (violation, seeds) in &summary.failures {
            self.print_failure(*violation, seeds)?;
        }
        // Some features alone can't reach everything.
        let has_all_features = self.features == Feature::VARIANTS;
        let gaps =
            if has_all_features { summary.coverage.gaps(seeds.end.saturating_sub(seeds.start)) } else { Vec::new() };
        gaps.iter().for_each(|gap| println!("# GAP: {gap}"));
        Ok(summary.failures.is_empty() && gaps.is_empty())
    }

    fn print_failure(&self, violation: Violation, seeds: &BTreeSet<u64>) -> Result<()> {
        let script_of = |seed: u64| generate(seed, &self.features);
        let seeds = seeds.iter().copied().sorted_by_cached_key(|seed| script_of(*seed).len()).collect_vec();
        println!("# {violation} in {} seeds, shortest first: {}", seeds.len(), seeds.iter().take(8).join(" "));
        if !self.no_shrink {
            let script = shrink(&script_of(seeds[0]), violation);
            println!("{}", run(&script, RunOptions { compare: true, ..self.options })?.transcript);
        }
        Ok(())
    }
}
