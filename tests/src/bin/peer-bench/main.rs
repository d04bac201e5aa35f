//! Compares Skep with its peers on the same machine, in network namespaces on one virtual switch.
//!
//! `make bench` runs it in a separate mount namespace. Each part writes its section of `docs/benchmarks.md`, and its
//! raw results into `docs/benchmarks/`. It measures times, but has no limits for them.

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a program that prints what it measures")]

mod cluster;
mod dashboard;
mod distribution;
mod floor;
mod git;
mod growth;
mod images;
mod logs;
mod releases;
mod report;
mod router;
mod stage;
mod standby;
mod streams;
mod throughput;
mod volumes;
mod writes;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

/// The longest wait. Docker Swarm is known to need more than a minute for some steps.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// The resolution of measured waits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Measures something, and publishes the results.
type Part = fn() -> Result<()>;

const PARTS: [(&str, Part); 16] = [
    ("cluster", cluster::compare),
    ("many", cluster::compare_many),
    ("writes", writes::compare),
    ("images", images::compare),
    ("distribution", distribution::measure),
    ("streams", streams::compare),
    ("logs", logs::compare),
    ("networks", throughput::compare),
    ("volumes", volumes::measure),
    ("standby", standby::measure),
    ("git", git::measure),
    ("dashboard", dashboard::measure),
    ("router", router::compare_speed),
    ("router-memory", router::compare_memory),
    ("releases", releases::compare),
    ("growth", growth::show),
];

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    if let Some(done) = throughput::end(&arguments) {
        return done;
    }
    ensure!(
        fs::read_link("/proc/self/ns/mnt")?
            != fs::read_link(format!("/proc/{}/ns/mnt", std::os::unix::process::parent_id()))?,
        "start it with `make bench`: it mounts file systems, which belong into a mount namespace of their own"
    );
    let names = PARTS.map(|(name, _)| name.to_owned());
    for name in if arguments.len() > 1 { &arguments[1..] } else { &names } {
        let found = PARTS.iter().find(|(known, _)| known == name);
        let (_, part) =
            found.with_context(|| format!("there is no part {name:?}; the parts are {}", names.join(", ")))?;
        part().with_context(|| format!("part {name}"))?;
    }
    Ok(())
}
