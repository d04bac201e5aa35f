//! Daemons that get little CPU time, as on a busy machine.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use skep_lab::Lab;
use skep_tests::Cluster;

/// How long the daemons are stopped, and how long they run, in turns.
const STOPPED: Duration = Duration::from_millis(250);
const RUNNING: Duration = Duration::from_millis(20);

/// Repeatedly stops and continues all daemons, until `ended` is set.
fn starve(lab: &Lab, ended: &AtomicBool) {
    let nodes = lab.nodes();
    while !ended.load(Ordering::Relaxed) {
        for (paused, time) in [(true, STOPPED), (false, RUNNING)] {
            for node in &nodes {
                // If a daemon has exited, the test fails elsewhere.
                lab.pause_daemon(node, paused).ok();
            }
            sleep(time);
        }
    }
}

/// The number of leader elections, according to the daemons' logs.
fn count_elections(cluster: &Cluster) -> Result<usize> {
    let mut terms = BTreeSet::new();
    for node in cluster.lab.nodes() {
        let log = std::fs::read_to_string(cluster.lab.log(&node))?;
        // A leader whose lease has expired begins again in the same term.
        terms.extend(log.lines().filter_map(|line| Some(line.split_once("leadership begins")?.1.to_owned())));
    }
    Ok(terms.len())
}

/// Creates services for 20 seconds, each through another manager. Returns the durations in milliseconds.
fn create_services(cluster: &Cluster) -> Result<Vec<u128>> {
    let (mut times, begun) = (Vec::new(), Instant::now());
    while begun.elapsed() < Duration::from_secs(20) {
        let (name, asked) = (format!("s{}", times.len()), format!("n{}", times.len() % 3 + 1));
        let begun = Instant::now();
        // The first attempt must succeed.
        cluster.skep(&asked, &["service", "create", "--detach", "--name", &name, "--replicas", "0", "whoami"])?;
        times.push(begun.elapsed().as_millis());
    }
    Ok(times)
}

#[test]
fn starved_managers_keep_their_leader() -> Result<()> {
    let cluster = Cluster::up("starved", 3, 3)?;
    cluster.web(3)?;
    let tasks = cluster.wait_for_tasks("n1", "web", 3)?;
    let (before, ended, lab) = (count_elections(&cluster)?, AtomicBool::new(false), &cluster.lab);
    let times = std::thread::scope(|scope| {
        scope.spawn(|| starve(lab, &ended));
        let times = create_services(&cluster);
        ended.store(true, Ordering::Relaxed);
        times
    })?;
    let new = count_elections(&cluster)? - before;
    println!("{new} new leaders; service create took, in ms: {times:?}");
    ensure!(new <= 1, "{new} new leaders");
    let list = cluster.skep("n3", &["service", "ls", "--quiet"])?;
    ensure!(list.lines().count() == times.len() + 1, "{list}");
    assert_eq!(cluster.wait_for_tasks("n1", "web", 3)?, tasks, "a task was replaced");
    cluster.down()
}

/// How soon that happens depends on the load of this machine. The simulation of Raft checks the time.
#[test]
fn a_change_outlasts_a_frozen_leader() -> Result<()> {
    let cluster = Cluster::up("frozen", 3, 3)?;
    let leader = cluster.leader("n1")?;
    let other = if leader == "n2" { "n3" } else { "n2" };
    cluster.lab.pause_daemon(&leader, true)?;
    let started = Instant::now();
    skep_tests::eventually("a change", || cluster.skep(other, &["node", "update", "--label-add", "a=b", other]))?;
    println!("a change was accepted after {:?}", started.elapsed());
    cluster.lab.pause_daemon(&leader, false)?;
    cluster.down()
}
