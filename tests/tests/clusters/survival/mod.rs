//! Failures of daemons, managers, nodes and networks.

mod backup;
mod boot;
mod disk_pressure;
mod faults;
mod force_new_cluster;
mod full_disks;
mod idle_connections;
mod lost_node;
mod partition;
pub(crate) mod reboots;
mod starved;
mod volumes;
pub(crate) mod without_managers;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skep_lab::layout::{Layout, OUTSIDE};
use skep_net_kernel::ns::Namespace;
use skep_tests::{Cluster, REQUEST_TIMEOUT, eventually};

#[test]
fn a_connection_survives_restarts_of_all_daemons() -> Result<()> {
    let cluster = Cluster::up("stream", 2, 1)?;
    cluster.web(2)?;
    cluster.wait_until_reachable(2)?;
    let machine = PathBuf::from(format!("/proc/{}/ns/net", cluster.lab.init(OUTSIDE)?.pid));
    let mut stream = Namespace::open(&machine)?.tcp_connect(cluster.published_address("n1")?, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    write!(stream, "GET /stream HTTP/1.1\r\nHost: web\r\n\r\n")?;
    let mut assert_data_arrives = |what: &str| -> Result<()> {
        // The server sends every 100 ms, so each read returns new data.
        for _ in 0..10 {
            let mut buffer = [0; 4096];
            if stream.read(&mut buffer).with_context(|| format!("{what}: the stream stopped"))? == 0 {
                bail!("{what}: the stream ended");
            }
        }
        Ok(())
    };
    assert_data_arrives("before")?;
    for node in cluster.lab.nodes() {
        let before = cluster.wait_for_tasks("n1", "web", 2)?;
        cluster.lab.kill_daemon(&node)?;
        assert_data_arrives(&format!("daemon of {node} dead"))?;
        cluster.lab.restart(&node)?;
        assert_data_arrives(&format!("daemon of {node} back"))?;
        let after = eventually("the same tasks", || {
            let after = cluster.wait_for_tasks("n1", "web", 2)?;
            if after == before { Ok(after) } else { bail!("{before:?} became {after:?}") }
        })?;
        assert_eq!(before, after, "no task was replaced");
    }
    cluster.wait_until_reachable(2)?;
    cluster.down()
}

/// Five managers accept changes while three of them run. Without a quorum, they refuse changes and lose none.
#[test]
fn five_managers_survive_the_loss_of_two() -> Result<()> {
    let cluster = Cluster::up("five", 5, 5)?;
    let managers = cluster.skep("n3", &["node", "ls", "--format", "{{.ManagerStatus}}"])?;
    ensure!(managers.matches("Reachable").count() == 4 && managers.matches("Leader").count() == 1, "{managers}");
    let create = |asked: &str, name: &str| {
        let words = ["service", "create", "--detach", "--name", name, "--replicas", "0", "whoami"];
        match cluster.skep(asked, &words) {
            // An earlier attempt succeeded, but its response was lost.
            Err(error) if format!("{error:#}").contains("already exists") => Ok(()),
            done => done.map(|_| ()),
        }
    };
    let mut nodes = cluster.lab.nodes();
    let leader = cluster.leader("n1")?;
    nodes.retain(|node| *node != leader);
    let last = nodes.pop().context("five nodes")?;
    for (lost, name) in [(&leader, "one"), (&last, "two")] {
        cluster.lab.kill(lost)?;
        for asked in &nodes {
            let name = format!("{name}-{asked}");
            eventually("a write is accepted", || create(asked, &name))?;
        }
    }
    // The leader stays: its follower goes on getting heartbeats, and has to learn from it that the quorum is lost.
    let second_leader = cluster.leader(&nodes[0])?;
    let third = nodes.remove(usize::from(nodes[0] == second_leader));
    cluster.lab.kill(&third)?;
    nodes.sort_by_key(|node| *node == second_leader);
    for asked in &nodes {
        let Err(error) = create(asked, "none") else { bail!("{asked} has accepted a change without a quorum") };
        let error = format!("{error:#}");
        ensure!(error.contains("The swarm does not have a leader") && error.contains("5 managers"), "{error}");
    }
    for back in [&third, &last, &leader] {
        cluster.lab.restart(back)?;
    }
    let made = ["one", "two"].map(|name| nodes.iter().chain([&third]).map(move |asked| format!("{name}-{asked}")));
    let made: BTreeSet<String> = made.into_iter().flatten().collect();
    for asked in cluster.lab.nodes() {
        eventually("all that was accepted is known everywhere", || {
            let list = cluster.skep(&asked, &["service", "ls", "--format", "{{.Name}}"])?;
            ensure!(list.lines().map(str::to_owned).collect::<BTreeSet<_>>() == made, "{list}");
            Ok(())
        })?;
    }
    cluster.down()
}

/// A drained node loses its tasks. A paused node keeps its tasks, but gets no new ones.
#[test]
fn drained_and_paused_nodes_get_no_tasks() -> Result<()> {
    let cluster = Cluster::up("drain", 3, 1)?;
    cluster.web(3)?;
    let on = |node: &str, tasks: usize| -> Result<usize> {
        Ok(cluster.wait_for_tasks("n1", "web", tasks)?.values().filter(|name| *name == node).count())
    };
    let make = |node: &str, availability: &str| {
        cluster.skep("n1", &["node", "update", "--availability", availability, node]).map(|_| ())
    };
    let scale = |tasks: usize| cluster.skep("n1", &["service", "scale", "--detach", &format!("web={tasks}")]);
    ensure!(on("n2", 3)? == 1 && on("n3", 3)? == 1, "the tasks are not distributed");
    make("n2", "drain")?;
    eventually("no task on the drained node", || {
        ensure!(on("n2", 3)? == 0, "n2 still has tasks");
        Ok(())
    })?;
    // Its published ports still forward requests to tasks on other nodes.
    cluster.wait_until_reachable(3)?;
    let kept = on("n3", 3)?;
    make("n3", "pause")?;
    scale(6)?;
    ensure!(on("n3", 6)? == kept && on("n2", 6)? == 0, "kept {kept}: {:?}", cluster.tasks("n1", "web")?);
    make("n2", "active")?;
    make("n3", "active")?;
    scale(9)?;
    ensure!(on("n2", 9)? > 0, "nothing on a node that is active again");
    cluster.wait_until_reachable(9)?;
    cluster.down()
}

/// The manager of a node's current session, and the number of sessions so far, according to the node's log.
fn session(cluster: &Cluster, node: &str) -> Result<(String, usize)> {
    let log = std::fs::read_to_string(cluster.lab.log(node))?;
    let opened: Vec<&str> = log.lines().filter(|line| line.contains("session open")).collect();
    let last = opened.last().context("no session yet")?;
    for manager in cluster.lab.nodes() {
        if last.contains(&format!("manager.address=\"{}:2377\"", cluster.lab.address(&manager)?)) {
            return Ok((manager, opened.len()));
        }
    }
    bail!("no manager in {last:?}")
}

#[test]
fn a_worker_whose_manager_dies_reconnects_and_stays_ready() -> Result<()> {
    let cluster = Cluster::up("orphan", 4, 3)?;
    let create = "service create --detach --name pinned --replicas 2 --constraint node.role==worker whoami";
    cluster.skep("n1", &create.split_whitespace().collect::<Vec<_>>())?;
    let mut tasks = cluster.wait_for_tasks("n1", "pinned", 2)?;
    for replicas in 3..5 {
        assert!(tasks.values().all(|node| node == "n4"), "{tasks:?}");
        let containers = cluster.skep("n4", &["container", "ls", "--no-trunc", "--quiet"])?;
        let (lost, opened) = session(&cluster, "n4")?;
        let asked = if lost == "n1" { "n2" } else { "n1" };
        let led = cluster.leader(asked)?;
        let begun = Instant::now();
        cluster.lab.kill(&lost)?;

        // Wait until the dead manager is reported as down. By then, the worker would also be down if it had no session.
        let (mut seen, mut moved) = (BTreeSet::new(), None);
        eventually("the loss noticed, and another session", || {
            let (manager, now) = session(&cluster, "n4")?;
            if now > opened && manager != lost {
                moved.get_or_insert((manager, begun.elapsed()));
            }
            let list = cluster.skep(asked, &["node", "ls", "--format", "{{.Hostname}} {{.Status}}"])?;
            seen.extend(
                list.lines().filter_map(|line| line.strip_prefix("n4 ")).map(|status| status.trim().to_owned()),
            );
            ensure!(list.lines().any(|line| line.trim() == format!("{lost} Down")), "{list}");
            ensure!(moved.is_some(), "still with {lost}");
            Ok(())
        })?;
        let dead = begun.elapsed();
        println!("n4's manager {lost} killed (leader {led}); session with, after: {moved:?}; down after {dead:?}");
        assert_eq!(seen, BTreeSet::from(["Ready".to_owned()]), "what n4 was listed as meanwhile");

        cluster.skep(asked, &["service", "scale", "--detach", &format!("pinned={replicas}")])?;
        let after = cluster.wait_for_tasks(asked, "pinned", replicas)?;
        assert!(tasks.iter().all(|task| after.get(task.0) == Some(task.1)), "{tasks:?} became {after:?}");
        let running = cluster.skep("n4", &["container", "ls", "--no-trunc", "--quiet"])?;
        assert!(containers.lines().all(|id| running.lines().any(|line| line == id)), "{containers} became {running}");
        tasks = after;
        cluster.lab.restart(&lost)?;
        eventually("three managers again", || {
            let now = managers(&cluster, asked)?;
            if now == ["n1", "n2", "n3"] { Ok(()) } else { bail!("{now:?}") }
        })?;
    }
    cluster.down()
}

#[test]
fn no_acknowledged_change_is_lost_when_all_managers_are_killed() -> Result<()> {
    let cluster = Cluster::up("allmgr", 3, 3)?;
    let mut acknowledged = BTreeSet::new();
    for round in 0..3 {
        for i in 0..5 {
            let name = format!("s{round}x{i}");
            let created =
                cluster.skep("n1", &["service", "create", "--detach", "--replicas", "0", "--name", &name, "whoami"]);
            if created.is_ok() {
                acknowledged.insert(name);
            }
        }
        for node in cluster.lab.nodes() {
            cluster.lab.kill_daemon(&node)?;
        }
        for node in cluster.lab.nodes() {
            cluster.lab.restart(&node)?;
        }
        eventually("every acknowledged service", || {
            let list = cluster.skep("n2", &["service", "ls", "--format", "{{.Name}}"])?;
            let there: BTreeSet<String> = list.lines().map(str::to_owned).collect();
            let lost: Vec<_> = acknowledged.difference(&there).collect();
            if lost.is_empty() { Ok(()) } else { bail!("lost: {lost:?}") }
        })?;
    }
    assert!(acknowledged.len() >= 10, "too few were acknowledged to prove anything: {acknowledged:?}");
    cluster.down()
}

#[test]
fn no_change_is_lost_when_a_manager_loses_its_log() -> Result<()> {
    let cluster = Cluster::up("lostlog", 3, 3)?;
    cluster.lab.kill("n2")?;
    let names: BTreeSet<String> = (0..5).map(|number| format!("kept{number}")).collect();
    for name in &names {
        cluster.skep("n1", &["service", "create", "--detach", "--replicas", "0", "--name", name, "whoami"])?;
    }
    cluster.lab.kill("n1")?;
    cluster.lab.kill_daemon("n3")?;
    std::fs::remove_dir_all(Layout::new(cluster.name())?.node_data_dir("n3").join("raft"))?;
    // A majority of the managers runs, but without the only one that has the changes.
    for node in ["n3", "n2"] {
        cluster.lab.restart(node)?;
    }
    eventually("n3 says what it lacks", || {
        let told = cluster.skep("n3", &["info", "--format", "{{.Swarm.Error}}"])?;
        if told.contains("copy of the swarm's state was lost") { Ok(()) } else { bail!("{told}") }
    })?;
    no_leader(&cluster, "n2")?;
    cluster.lab.restart("n1")?;
    for node in cluster.lab.nodes() {
        eventually("three managers that know every change", || {
            let list = cluster.skep(&node, &["service", "ls", "--format", "{{.Name}}"])?;
            let there: BTreeSet<String> = list.lines().map(str::to_owned).collect();
            ensure!(there == names, "{node} knows {there:?}");
            let now = managers(&cluster, &node)?;
            ensure!(now == ["n1", "n2", "n3"], "{now:?}");
            Ok(())
        })?;
    }
    // n3 joined with a new Raft id, and its old one was removed. So any two of the three managers are a majority.
    cluster.lab.kill("n1")?;
    eventually("a change without n1", || {
        cluster.skep("n2", &["service", "create", "--detach", "--replicas", "0", "--name", "last", "whoami"])
    })?;
    cluster.down()
}

/// Changes bytes in the first records of a Raft log.
fn damage(log: &Path) -> Result<()> {
    // The records begin after the two slots of the superblock.
    Ok(std::fs::OpenOptions::new().write(true).open(log)?.write_all_at(&[0xa5; 64], (512 << 10) + 1000)?)
}

/// A manager whose disk was restored from a backup has lost entries that it acknowledged, and its votes. A manager
/// whose log is damaged can't read them.
#[test]
fn a_manager_with_an_old_or_damaged_log_joins_again() -> Result<()> {
    let cluster = Cluster::up("restored", 3, 3)?;
    let data = Layout::new(cluster.name())?.node_data_dir("n3");
    let number = || -> Result<String> {
        let record = String::from_utf8_lossy(&std::fs::read(data.join("swarm.json"))?).into_owned();
        let (_, number) = record.split_once("raft_id").context("swarm.json has no raft_id")?;
        Ok(number
            .chars()
            .skip_while(|character| !character.is_ascii_digit())
            .take_while(char::is_ascii_digit)
            .collect())
    };
    let copy = |from: PathBuf, to: PathBuf| -> Result<()> {
        ensure!(std::process::Command::new("cp").arg("-a").args([from, to]).status()?.success(), "not copied");
        Ok(())
    };
    let create = |node: &str, name: &str| {
        cluster.skep(node, &["service", "create", "--detach", "--replicas", "0", "--name", name, "whoami"])
    };
    cluster.lab.kill_daemon("n3")?;
    copy(data.join("raft"), data.join("backup"))?;
    cluster.lab.restart("n3")?;
    eventually("a change through n3", || create("n3", "later"))?;
    eventually("n3 in step", || {
        let now = managers(&cluster, "n1")?;
        ensure!(now == ["n1", "n2", "n3"], "{now:?}");
        Ok(())
    })?;
    cluster.lab.kill_daemon("n3")?;
    std::fs::remove_dir_all(data.join("raft"))?;
    copy(data.join("backup"), data.join("raft"))?;
    let joins_again = || {
        let before = number()?;
        cluster.lab.restart("n3")?;
        eventually("n3 under a new number", || {
            ensure!(number()? != before, "n3 still has its old Raft id");
            // Only a member of the Raft group can answer.
            let now = managers(&cluster, "n3")?;
            ensure!(now == ["n1", "n2", "n3"], "{now:?}");
            Ok(())
        })
    };
    joins_again()?;
    cluster.lab.kill_daemon("n3")?;
    damage(&data.join("raft/blocks"))?;
    joins_again()?;
    ensure!(data.join("raft.damaged/blocks").is_file(), "the damaged log was not kept");
    // Any two of the three managers are a majority.
    cluster.lab.kill("n1")?;
    eventually("a change without n1", || create("n3", "last"))?;
    let list = cluster.skep("n3", &["service", "ls", "--format", "{{.Name}}"])?;
    ensure!(list.lines().collect::<BTreeSet<_>>() == BTreeSet::from(["last", "later"]), "{list}");
    cluster.down()
}

#[test]
fn changes_are_accepted_after_each_of_twenty_killed_leaders() -> Result<()> {
    let cluster = Cluster::up("leader", 3, 3)?;
    let mut times = Vec::new();
    for round in 0..20 {
        let leader = eventually("a leader", || cluster.leader("n1").or_else(|_| cluster.leader("n2")))?;
        let others: Vec<String> = cluster.lab.nodes().into_iter().filter(|node| *node != leader).collect();
        let begun = Instant::now();
        cluster.lab.kill_daemon(&leader)?;
        let name = format!("r{round}");
        eventually("the next write", || {
            cluster.skep(
                &others[round % 2],
                &["service", "create", "--detach", "--replicas", "0", "--name", &name, "whoami"],
            )
        })?;
        times.push(begun.elapsed());
        cluster.lab.restart(&leader)?;
        eventually("all managers back", || {
            let list = cluster.skep(&others[0], &["node", "ls", "--format", "{{.ManagerStatus}}"])?;
            let good = list.lines().filter(|line| matches!(line.trim(), "Leader" | "Reachable")).count();
            if good == 3 { Ok(()) } else { bail!("{list}") }
        })?;
    }
    times.sort();
    let shown: Vec<u128> = times.iter().map(Duration::as_millis).collect();
    println!("leader killed -> next write accepted, ms: {shown:?}");
    let list = cluster.skep("n3", &["service", "ls", "--format", "{{.Name}}"])?;
    assert_eq!(list.lines().count(), 20, "{list}");
    cluster.down()
}

/// Waits until a manager reports that there is no leader. From then on, reads and writes must fail immediately.
fn no_leader(cluster: &Cluster, node: &str) -> Result<()> {
    let said = |args: &[&str]| -> Result<Duration> {
        let begun = Instant::now();
        match cluster.skep(node, args) {
            Ok(text) => bail!("answered: {text}"),
            Err(error) if format!("{error:#}").contains("The swarm does not have a leader") => Ok(begun.elapsed()),
            Err(error) => Err(error),
        }
    };
    let first = eventually("no leader", || said(&["service", "ls"]))?;
    let read = said(&["service", "ls"])?;
    let write = said(&["network", "create", "--driver", "overlay", "never"])?;
    println!("no leader: told after {first:?}, then a reader after {read:?}, a writer after {write:?}");
    assert!(first < Duration::from_secs(8) && read < Duration::from_secs(2) && write < Duration::from_secs(2));
    Ok(())
}

/// The names of the reachable managers, according to the node `asked`.
fn managers(cluster: &Cluster, asked: &str) -> Result<Vec<String>> {
    let list = cluster.skep(asked, &["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"])?;
    let mut names: Vec<String> = list
        .lines()
        .filter_map(|line| line.trim().split_once(' '))
        .filter(|(_, status)| matches!(*status, "Leader" | "Reachable"))
        .map(|(name, _)| name.to_owned())
        .collect();
    names.sort();
    Ok(names)
}
