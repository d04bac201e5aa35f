//! Runs the scripts in `scripts/`, and fixed seeds.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::fs;
use std::num::NonZeroUsize;

use skep_sim::{Feature, RunOptions, SeedSearch, generate, run, shrink};
use strum::VariantArray as _;

const SEEDS: u64 = 300;

/// `SKEP_SIM_REWRITE=1` stores the present output. A violation is never stored.
#[test]
fn scripts_have_their_expected_output() {
    let mut failures = Vec::new();
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts")).unwrap() {
        let path = entry.unwrap().path();
        let script = fs::read_to_string(&path).unwrap();
        let outcome = run(&script, RunOptions { compare: true, trace: false }).unwrap();
        if outcome.violations.is_empty() && std::env::var_os("SKEP_SIM_REWRITE").is_some() {
            fs::write(&path, outcome.transcript).unwrap();
        } else if !outcome.violations.is_empty() || outcome.transcript != script {
            failures.push(format!("{} gives:\n{}", path.display(), outcome.transcript));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn fixed_seeds_break_no_promise_and_test_each_one() {
    let search =
        SeedSearch { seeds: 0..SEEDS, features: Feature::VARIANTS, compare: false, threads: NonZeroUsize::MIN };
    let summary = search.run().unwrap();
    if let Some((violation, seeds)) = summary.failures.first_key_value() {
        let seed = *seeds.first().unwrap();
        let script = shrink(&generate(seed, Feature::VARIANTS), *violation);
        let outcome = run(&script, RunOptions { compare: true, trace: false }).unwrap();
        panic!("seed {seed} shrinks to:\n{}", outcome.transcript);
    }
    let gaps = summary.coverage.gaps(SEEDS);
    assert!(gaps.is_empty(), "{}\n{}", summary.coverage, gaps.join("\n"));
}

#[test]
fn a_seed_repeats_exactly() {
    for seed in 0..5 {
        let trace =
            || run(&generate(seed, Feature::VARIANTS), RunOptions { compare: false, trace: true }).unwrap().transcript;
        assert_eq!(trace(), trace());
    }
}
