//! The commands.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};

use crate::tidy;
use crate::world::World;

/// Runs all checks except the tests and the check of licences, which `make verify` adds.
pub(crate) fn verify() -> Result<()> {
    step("format", || cargo(&["fmt", "--all", "--check"], &[]))?;
    step("tidy", tidy)?;
    step("clippy", || cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"], &[]))?;
    step("documentation", doc)
}

/// Applies automatic corrections.
pub(crate) fn fix() -> Result<()> {
    cargo(&["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"], &[])?;
    cargo(&["fmt", "--all"], &[])
}

/// Builds the documentation of all crates of the workspace.
pub(crate) fn doc() -> Result<()> {
    cargo(&["doc", "--workspace", "--no-deps", "--quiet"], &[("RUSTDOCFLAGS", "-D warnings")])
}

/// Checks the rules of this repository.
pub(crate) fn tidy() -> Result<()> {
    let findings = tidy::check(&World::read()?);
    for warning in &findings.warnings {
        println!("warning: {warning}");
    }
    for error in &findings.errors {
        println!("error: {error}");
    }
    match findings.errors.len() {
        0 => Ok(()),
        n => bail!("tidy found {n} error(s)"),
    }
}

fn step(name: &str, run: impl FnOnce() -> Result<()>) -> Result<()> {
    println!("== {name}");
    let begun = Instant::now();
    run().with_context(|| format!("{name} failed"))?;
    println!("== {name}: fine ({:.1} s)", begun.elapsed().as_secs_f64());
    Ok(())
}

fn cargo(args: &[&str], environment: &[(&str, &str)]) -> Result<()> {
    // Uses the cargo that runs xtask, and so the same toolchain.
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(args).envs(environment.iter().copied()).current_dir(World::root());
    // `cargo run` has set these variables. The build script of `ring` watches them, so nearly all crates would be
    // compiled again.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    let status = command.status().context("cargo could not be started")?;
    if status.success() { Ok(()) } else { bail!("cargo {} ended with {status}", args.join(" ")) }
}
