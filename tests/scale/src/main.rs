//! Measures three real managers with thousands of simulated nodes. `make sim-scale` runs it.
//!
//! The managers are nodes of a lab, with synced disks. The agents run in processes of their own on the lab's outside
//! machine. Each has its own address, certificate and connection, and speaks the protocol of workers, but starts no
//! containers.

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a program that prints what it measures")]

mod agent;
mod comparison;
mod fleet;
mod managers;
mod phases;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, Parser, Subcommand};
use serde::Serialize;
use skep_lab::{Lab, Plan};

#[derive(Debug, Parser)]
struct Options {
    #[command(subcommand)]
    role: Role,
}

#[derive(Debug, Subcommand)]
enum Role {
    /// Runs all phases, and prints their results.
    Run(Size),
    /// Compares the traffic of simulated nodes with that of real ones.
    Compare {
        /// A file for the results, as JSON.
        #[arg(long)]
        output: Option<PathBuf>,
    },
    /// Runs some of the agents. `run` starts these processes.
    Agents(agent::Options),
}

#[derive(Debug, Args)]
struct Size {
    /// The number of simulated nodes.
    #[arg(long)]
    nodes: u32,
    /// The number of tasks that they run.
    #[arg(long)]
    tasks: u64,
    /// The number of further tasks, which no node can take.
    #[arg(long, default_value_t = 0)]
    waiting: u64,
    /// A file for the results, as JSON.
    #[arg(long)]
    output: Option<PathBuf>,
}

/// What a run stores. `peer-bench growth` reads it.
#[derive(Debug, Serialize)]
struct Results {
    origin: String,
    nodes: u32,
    tasks: u64,
    /// In Markdown.
    table: String,
    phases: Vec<phases::PhaseResults>,
}

const MANAGERS: usize = 3;

fn main() -> Result<()> {
    match Options::parse().role {
        Role::Agents(options) => agent::serve(options),
        Role::Run(size) => in_lab(0, size.output.clone(), |lab| phases::run(lab, &size)),
        Role::Compare { output } => in_lab(comparison::NODES as usize, output, comparison::run),
    }
}

/// `workers`: the number of real ones. The managers get no tasks.
fn in_lab(workers: usize, output: Option<PathBuf>, run: impl FnOnce(&Lab) -> Result<Results>) -> Result<()> {
    let (name, nodes) = ("sim-scale".to_owned(), MANAGERS + workers);
    let plan = Plan::new(name, nodes, MANAGERS);
    let results = Lab::up(&plan, &skep_tests::artifact("skep")?, &mut |_| {}).and_then(|lab| {
        for node in &lab.nodes()[..MANAGERS] {
            lab.skep_ok(node, &["node", "update", "--availability", "drain", node])?;
        }
        run(&lab)
    });
    Lab::down(&plan.name)?;
    let results = serde_json::to_string_pretty(&results?)?;
    output.map_or(Ok(()), |path| Ok(std::fs::write(path, results + "\n")?))
}
