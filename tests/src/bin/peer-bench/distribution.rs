//! Measures how long an image of one node takes to reach many others whose links are limited.

use std::fs::File;
use std::io::Read as _;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde::Serialize;
use skep_lab::{Lab, Plan};
use skep_tests::{released, retry, shell_archive};

use crate::report::publish;
use crate::stage::{Fresh, command};

const RECEIVERS: usize = 50;
const BYTES: u32 = 300_000_000;
/// So slow that the links are the limit, and not the one machine that decrypts, hashes and writes for all nodes.
const BITS_PER_SECOND: u32 = 10_000_000;
const TIMEOUT: Duration = Duration::from_mins(30);

#[derive(Debug, Serialize)]
struct Durations {
    /// Of one copy over one link.
    limit_seconds: f64,
    /// Until the slowest node has received and verified the layer.
    received_seconds: f64,
    /// Until the tasks of all nodes run.
    seconds: f64,
}

pub(crate) fn measure() -> Result<()> {
    // Each node has the layer and its files.
    let _fresh = [Fresh::disk(3 * u64::from(BYTES) * RECEIVERS as u64)?, Fresh::memory()?];
    let (name, nodes) = ("bench-distribution".to_owned(), RECEIVERS + 1);
    let plan = Plan::new(name, nodes, 1);
    let seconds = Lab::up(&plan, &released("skep")?, &mut |_| {}).and_then(|lab| distribute(&lab));
    Lab::down(&plan.name)?;
    let ((received_seconds, seconds), limit_seconds) = (seconds?, f64::from(BYTES) * 8.0 / f64::from(BITS_PER_SECOND));
    let text = format!(
        "one node has an image with {} MB of random data, and {RECEIVERS} others get a task with it. Each node sends {} Mbit/s at most. \
         All nodes unpack the layer at the same time, on the CPUs and the disk of one machine.\n\n\
         | what | s | ratio |\n|---|---|---|\n| one copy over one link | {limit_seconds:.0} | 1 |\n\
         | until the slowest node has the layer | {received_seconds:.0} | {:.2} |\n| until all tasks run | {seconds:.0} | {:.2} |\n",
        BYTES / 1_000_000,
        BITS_PER_SECOND / 1_000_000,
        received_seconds / limit_seconds,
        seconds / limit_seconds
    );
    publish("distribution", "An image for many nodes", &text, &Durations { limit_seconds, received_seconds, seconds })
}

/// The seconds until all nodes have the layer, and until all tasks run.
fn distribute(lab: &Lab) -> Result<(f64, f64)> {
    let (archive, dir) = (shell_archive()?, tempfile::tempdir()?);
    let mut random = File::open("/dev/urandom")?.take(BYTES.into());
    std::io::copy(&mut random, &mut File::create(dir.path().join("data"))?)?;
    let archive = archive.path().to_string_lossy();
    command(&["tar", "--append", "--file", &archive, "--directory", &dir.path().to_string_lossy(), "data"])?;
    lab.skep_ok("n1", &["image", "import", &archive, "large"])?;
    for node in lab.nodes() {
        let limit = format!("qdisc add dev eth0 root tbf rate {BITS_PER_SECOND} burst 128k latency 100ms");
        ensure!(lab.exec(&node, "tc")?.args(limit.split(' ')).status()?.success(), "tc {limit}");
    }
    let begun = Instant::now();
    lab.skep_ok(
        "n1",
        &["service", "create", "--detach", "--name", "all", "--mode", "global", "large", "sleep", "9999"],
    )?;
    let receiving = |wanted: usize| {
        retry(TIMEOUT, Duration::from_millis(500), "the transfers", || {
            let count = lab.nodes().iter().filter(|node| is_receiving(lab, node)).count();
            ensure!(count == wanted, "{count} nodes are receiving the layer");
            Ok(begun.elapsed().as_secs_f64())
        })
    };
    receiving(RECEIVERS)?;
    let received = receiving(0)?;
    retry(TIMEOUT, Duration::from_millis(500), "the tasks", || {
        let replicas = lab.skep_ok("n1", &["service", "ls", "--format", "{{.Replicas}}"])?;
        ensure!(replicas.starts_with(&format!("{}/", RECEIVERS + 1)), "{replicas}");
        Ok((received, begun.elapsed().as_secs_f64()))
    })
}

/// A download loses its extension when its digest is verified.
fn is_receiving(lab: &Lab, node: &str) -> bool {
    let mut downloads = std::fs::read_dir(lab.data_dir(node).join("images/downloads")).into_iter().flatten().flatten();
    downloads.any(|entry| entry.path().extension().is_some())
}
