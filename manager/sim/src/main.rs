//! The command line of the simulator.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command line")]

use std::collections::BTreeMap;
use std::error::Error;
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use itertools::Itertools as _;
use skep_sim::{Feature, RunOptions, Violation, generate, run, shrink};
use strum::VariantArray as _;

const USAGE: &str = "\
usage: skep-sim [OPTIONS] FROM..TO   run these seeds, and shrink one script for each kind of violation
       skep-sim [OPTIONS] SEED       run one seed
       skep-sim [OPTIONS] FILE       run a script

  --trace         print each change of the state
  --compare       compare each plan with that of a new planner
  --no-shrink     only list the seeds that fail
  --only=TEXT     ignore the violations of a range whose names lack this text
  --with=A,B      use only these features
  --without=A,B   leave out features:";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Default)]
struct Arguments {
    target: String,
    options: RunOptions,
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
        let (began, mut simulated) = (Instant::now(), Duration::ZERO);
        let mut failures: BTreeMap<Violation, Vec<u64>> = BTreeMap::new();
        for seed in seeds.clone() {
            let outcome = run(&generate(seed, &self.features), RunOptions { trace: false, ..self.options })?;
            simulated += outcome.elapsed;
            for violation in
                outcome.violations.into_iter().filter(|violation| violation.to_string().contains(&self.only))
            {
                failures.entry(violation).or_default().push(seed);
            }
        }
        let failed = failures.values().flatten().unique().count();
        println!("# seeds {seeds:?}: {failed} failed; {simulated:.0?} simulated in {:.1?}", began.elapsed());
        for (violation, seeds) in &mut failures {
            seeds.sort_by_cached_key(|seed| generate(*seed, &self.features).len());
            println!("# {violation} in {} seeds, shortest first: {}", seeds.len(), seeds.iter().take(8).join(" "));
            if !self.no_shrink {
                let script = shrink(&generate(seeds[0], &self.features), *violation);
                println!("{}", run(&script, self.options)?.transcript);
            }
        }
        Ok(failures.is_empty())
    }
}
