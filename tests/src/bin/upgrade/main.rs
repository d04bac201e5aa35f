//! `make test-upgrade`: upgrades a cluster of an earlier version with `skep upgrade`, while clients write and send
//! requests. No acknowledged change may be lost, no task replaced, and no request may fail. A stack of the earlier
//! version keeps its tasks and the data in its volume.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the report is what it is for")]

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use serde_json::json;
use skep_lab::{Lab, Plan, Stage};
use skep_tests::lookups::Lookups;
use skep_tests::notes::{self, Notes};
use skep_tests::{Cluster, Load, artifact, request};

const NODES: usize = 5;
const MANAGERS: usize = 3;
/// The timeout of a write.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);
/// The pause between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// The number of requests that must succeed after the upgrade.
const REQUESTS: usize = 100;

/// Replaces the nodes of a cluster of an earlier version one by one
#[derive(Debug, Parser)]
struct Args {
    /// The earlier `skep` binary
    #[arg(long)]
    from: PathBuf,
}

fn main() -> Result<()> {
    let args = Args::parse();
    // `skep upgrade` replaces the file of each node, so each one has its own name for the earlier binary.
    let beside = args.from.parent().context("the earlier binary has no directory")?;
    let files = tempfile::Builder::new().prefix("nodes").tempdir_in(beside)?;
    let cluster = earlier_cluster(&args.from, files.path())?;
    let done = with_stack(&cluster, &args.from, || upgrade(&cluster.lab, &cluster));
    let down = cluster.down();
    done.and(down)
}

/// Creates a cluster whose daemons run the earlier version.
fn earlier_cluster(from: &Path, files: &Path) -> Result<Cluster> {
    let mut cluster = Cluster::staged("upgrade", NODES, MANAGERS, Stage::Machines)?;
    for node in cluster.lab.nodes() {
        let own = files.join(&node);
        std::fs::hard_link(from, &own)?;
        cluster.lab.set_binary(&node, &own)?;
    }
    let plan = Plan::new(cluster.name(), NODES, MANAGERS);
    cluster.lab = Lab::up(&plan, &artifact("skep")?, &mut |line| eprintln!("{line}"))?;
    let image = artifact("whoami.tar")?;
    for node in cluster.lab.nodes() {
        cluster.skep(&node, &["image", "load", "--input", &image.to_string_lossy()])?;
    }
    cluster.web(NODES)?;
    cluster.wait_until_reachable(NODES)?;
    Ok(cluster)
}

/// Deploys a stack with the earlier binary, and checks after the upgrade that this version takes it over.
fn with_stack(cluster: &Cluster, earlier: &Path, upgrade: impl FnOnce() -> Result<()>) -> Result<()> {
    let (stack, home) = (Notes::of(cluster), format!("n{NODES}"));
    stack.create(earlier, &home)?;
    let tasks = stack.tasks()?;
    ensure!(tasks.lines().count() == 2, "the stack has the tasks {tasks:?}");
    upgrade()?;
    stack.adopt()?;
    ensure!(stack.tasks()? == tasks, "tasks of the stack were replaced");
    stack.deploy_again(&home)?;
    println!("passed: the stack {} has kept its tasks and its volume", notes::NAME);
    Ok(())
}

/// Creates configs on all managers in turn until the sender of `stop` is dropped. Returns the acknowledged ones.
fn write(managers: &[PathBuf], stop: &Receiver<()>) -> BTreeSet<String> {
    let mut written = BTreeSet::new();
    let is_running = || stop.recv_timeout(WRITE_INTERVAL) == Err(RecvTimeoutError::Timeout);
    for (number, socket) in managers.iter().cycle().take_while(|_| is_running()).enumerate() {
        let name = format!("config-{number}");
        let spec = json!({ "Name": name, "Data": "eA==" });
        let create = |stream| request(stream, "POST", "/configs/create", Some(&spec), ANSWER_TIMEOUT);
        if let Ok(Ok((201, _))) = UnixStream::connect(socket).map(create) {
            written.insert(name);
        }
    }
    written
}

/// The ids of all nodes' containers, each with its process id.
fn containers(lab: &Lab) -> BTreeMap<String, i32> {
    let processes = lab.nodes().into_iter().flat_map(|node| lab.container_processes(&node));
    processes.map(|process| (process.container, process.pid)).collect()
}

fn upgrade(lab: &Lab, cluster: &Cluster) -> Result<()> {
    let managers: Vec<PathBuf> = lab.nodes().iter().take(MANAGERS).map(|node| lab.socket(node)).collect();
    let addresses: Vec<_> = lab.nodes().iter().map(|node| cluster.published_address(node)).collect::<Result<_>>()?;
    let load = Load::start(lab, &addresses);
    let lookups = Lookups::of_service(lab, "web")?;
    let (done, written) = std::thread::scope(|scope| {
        let (running, stop) = mpsc::channel();
        let writer = scope.spawn(move || write(&managers, &stop));
        let done = replace_binaries(lab, cluster, &load);
        drop(running);
        (done, writer.join())
    });
    let (sent, failed) = load.stop();
    done?;
    lookups.more(REQUESTS)?;
    lookups.stop()?;
    let written = written.ok().context("the writer panicked")?;
    ensure!(!written.is_empty(), "no manager has acknowledged a config");
    ensure!(failed.is_empty(), "{} of {sent} requests failed: {}", failed.len(), failed.join("; "));
    for node in lab.nodes().iter().take(MANAGERS) {
        let listed = cluster.skep(node, &["config", "ls", "--format", "{{.Name}}"])?;
        let listed: BTreeSet<String> = listed.lines().map(str::to_owned).collect();
        let lost: Vec<&String> = written.difference(&listed).collect();
        ensure!(lost.is_empty(), "{node} has lost {} of {} configs: {lost:?}", lost.len(), written.len());
    }
    println!("passed: {} acknowledged configs are on every manager, {sent} requests were answered", written.len());
    Ok(())
}

/// Upgrades the nodes with `skep upgrade`.
fn replace_binaries(lab: &Lab, cluster: &Cluster, load: &Load) -> Result<()> {
    let (tasks, processes) = (cluster.wait_for_tasks("n1", "web", NODES)?, containers(lab));
    print!("{}", cluster.upgrade(&artifact("skep")?, &[])?);
    load.more(REQUESTS)?;
    ensure!(cluster.wait_for_tasks("n1", "web", NODES)? == tasks, "tasks were replaced");
    ensure!(containers(lab) == processes, "containers did not outlive the daemons");
    cluster.skep("n1", &["service", "create", "--detach", "--name", "new", "--network", "net", "whoami"])?;
    cluster.wait_for_tasks("n1", "new", 1).map(drop)
}
