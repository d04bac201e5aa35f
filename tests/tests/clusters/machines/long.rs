//! Virtual machines in a cloud, and tasks that try to use up a machine with 1 GB and cgroups of version 2.

mod sites;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Plan, Topology};
use skep_tests::{Cluster, artifact, lab_name, retry};

use super::{RESPONSE_TIMEOUT, is_possible, run};

/// The largest process of the machine. The task fails if it is killed, or if a process can't be started.
const BYSTANDER: &str = "mkfifo /pipe; sleep 100000 < /pipe & dd if=/dev/zero of=/pipe bs=100M & \
    while kill -0 $! && /bin/sleep 1; do :; done";
/// The name of a service, its script, and what the status says about it.
const CULPRITS: [(&str, &str, &str); 4] = [
    ("leak", "exec tail /dev/zero", "ran out of memory"),
    ("many", "for i in $(seq 150); do dd if=/dev/zero bs=8M | sleep 9999 & done; wait", "ran out of memory"),
    ("files", "cat /dev/zero > /memory/file", "ran out of memory"),
    ("fork", "while :; do (while :; do sleep 9999 & done); done 2> /dev/null", "reached its PID limit"),
];

#[test]
#[ignore = "long: make test-full"]
fn virtual_machines_form_a_cloud_whose_tunnel_outlasts_its_process() -> Result<()> {
    if !is_possible() {
        return Ok(());
    }
    let plan = Plan { virtual_machines: true, topology: Topology::Cloud, ..Plan::new(lab_name("vmcloud"), 2, 1) };
    let cluster = Cluster::planned(plan)?;
    let lab = &cluster.lab;
    cluster.skep("n1", &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    cluster.skep("n1", &["network", "create", "--driver", "overlay", "--opt", "encrypted", "secret"])?;
    for (name, node, port) in [("server", "n1", "8080:80"), ("client", "n2", "8081:80")] {
        let options = format!("--detach --name {name} --network secret --constraint node.hostname=={node} -p {port}");
        cluster.skep("n1", &format!("service create {options} whoami").split(' ').collect::<Vec<_>>())?;
    }
    let through_mesh = cluster.published_address("n2")?;
    patiently("an answer at the public address", || lab.ask(OUTSIDE, through_mesh, RESPONSE_TIMEOUT))?;
    let on = |node: &str, script: &str| run(&cluster, node, script);
    let through_tunnel = || on("n2", "skep exec $(skep ps --quiet --filter name=client) /whoami get http://server/");
    patiently("an answer through the tunnel", through_tunnel)?;
    let process = || on("n1", "ps -o pid,args | awk '/skep tunne[l]/ { print $1 }'");
    let old = process()?;
    on("n1", &format!("kill -KILL {old}"))?;
    patiently("another process", || {
        let new = process()?;
        ensure!(!new.is_empty() && new != old, "{new:?} runs");
        through_tunnel()
    })?;
    cluster.down()
}

fn patiently<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    retry(Duration::from_secs(400), Duration::from_secs(2), what, attempt)
}

#[test]
#[ignore = "long: make test-full"]
fn tasks_that_leak_or_fork_harm_no_manager_and_no_other_service() -> Result<()> {
    if !is_possible() {
        return Ok(());
    }
    // Each of two managers is needed for the quorum.
    let cluster = Cluster::of_virtual_machines("reserve", 2, 2)?;
    let lab = &cluster.lab;
    cluster.skep("n1", &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    cluster.load_shell("n1")?;
    create(&cluster, "web", &["--publish", "8080:80", "whoami"])?;
    create(&cluster, "bystander", &["busybox", "sh", "-c", BYSTANDER])?;
    let address: SocketAddr = format!("{}:8080", lab.address("n2")?).parse()?;
    patiently("an answer", || lab.ask(OUTSIDE, address, RESPONSE_TIMEOUT))?;
    let before = (term(&cluster)?, cluster.wait_for_tasks("n2", "bystander", 1)?);

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let client = scope.spawn(|| -> Result<()> {
            while !is_done.load(Ordering::Relaxed) {
                lab.ask(OUTSIDE, address, RESPONSE_TIMEOUT).context("a request to another service")?;
                // Paces the requests: they share one emulated CPU with the tasks.
                std::thread::sleep(Duration::from_millis(200));
            }
            Ok(())
        });
        let named = run_culprits(&cluster);
        is_done.store(true, Ordering::Relaxed);
        client.join().expect("the client panicked").and(named)
    })?;
    let after = (term(&cluster)?, cluster.wait_for_tasks("n2", "bystander", 1)?);
    ensure!(after == before, "the term and the bystander were {before:?}, and are {after:?}");
    let kernel = String::from_utf8(lab.exec("n1", "dmesg")?.output()?.stdout)?;
    ensure!(!kernel.contains("global_oom"), "the machine has run out of memory");
    cluster.down()
}

/// Runs one after the other, until the status names it.
fn run_culprits(cluster: &Cluster) -> Result<()> {
    for (name, script, predicate) in CULPRITS {
        create(cluster, name, &["--mount", "type=tmpfs,target=/memory,tmpfs-size=2g", "busybox", "sh", "-c", script])?;
        patiently("the status to name the task", || {
            let status = String::from_utf8(cluster.lab.skep("n2", &["status"])?.stdout)?;
            ensure!(status.contains(&format!("task {name}.1 on n1 {predicate}")), "{status}");
            println!("{status}");
            Ok(())
        })?;
        cluster.skep("n1", &["run", "--rm", "--network", "none", "busybox", "sh", "-c", "ls | cat"])?;
        cluster.skep("n1", &["service", "rm", name])?;
        patiently("the end of the task", || {
            ensure!(cluster.skep("n1", &["ps", "--quiet", "--filter", &format!("name={name}.1")])?.is_empty());
            Ok(())
        })?;
    }
    Ok(())
}

fn create(cluster: &Cluster, name: &str, rest: &[&str]) -> Result<()> {
    let create =
        "service create --detach --constraint node.hostname==n1 --restart-condition none --stop-signal KILL --name";
    let args: Vec<&str> = create.split(' ').chain([name]).chain(rest.iter().copied()).collect();
    cluster.skep("n1", &args).map(drop)
}

/// The line of the metrics that changes with each election.
fn term(cluster: &Cluster) -> Result<String> {
    let mut curl = std::process::Command::new("curl");
    curl.args(["--silent", "--max-time", "60", "--unix-socket"]).arg(cluster.lab.socket("n2"));
    let metrics = String::from_utf8(curl.arg("http://localhost/metrics").output()?.stdout)?;
    metrics.lines().find(|line| line.starts_with("skep_raft_term")).map(str::to_owned).context("no term in the metrics")
}
