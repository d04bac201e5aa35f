//! Measures three real managers with thousands of simulated nodes. `make sim-scale` runs it.
//!
//! The managers are nodes of a lab, with synced disks. The agents run in processes of their own on the lab's outside machine. Each has
//! its own address, certificate and connection, and speaks the protocol of workers, but starts no containers.

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a program that prints what it measures")]

mod agent;
mod fleet;
mod managers;
mod phases;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, Parser, Subcommand};
use skep_lab::{Lab, Plan, Stage};

#[derive(Debug, Parser)]
struct Options {
    #[command(subcommand)]
    role: Role,
}

#[derive(Debug, Subcommand)]
enum Role {
    /// Runs all phases, and prints their figures.
    Run(Size),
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
    /// A file for the figures, as JSON.
    #[arg(long)]
    output: Option<PathBuf>,
}

fn main() -> Result<()> {
    let size = match Options::parse().role {
        Role::Agents(options) => return agent::serve(options),
        Role::Run(size) => size,
    };
    let name = "sim-scale".to_owned();
    let plan = Plan { name, nodes: 3, managers: 3, stage: Stage::Swarm, disk: None, virtual_machines: false };
    let phases = Lab::up(&plan, &skep_tests::program("skep")?, &mut |_| {}).and_then(|lab| phases::run(&lab, &size));
    Lab::down(&plan.name)?;
    let figures = serde_json::json!({ "nodes": size.nodes, "tasks": size.tasks, "phases": phases? });
    size.output.map_or(Ok(()), |path| Ok(std::fs::write(path, format!("{figures:#}\n"))?))
}
