//! Faults of the paths between sites. The tests print the times that they measure.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Lab, Packet, Plan, Stage};
use skep_tests::{Cluster, Load, api, artifact, eventually, has_btrfs, retry};

use super::connection::{Connections, connect};
use super::paths::{Path, path, wait_for_path, wait_for_relay};
use super::{TUNNEL_PORT, deploy, deployed, networks_work, plan, request, skep};
use crate::network::hosts::sh;

/// A direct pair with one node behind NAT, and a relayed pair.
const PAIRS: [[&str; 2]; 2] = [["n2", "n3"], ["n3", "n5"]];
/// Longer than the 60 good seconds after which a pair returns to its direct path.
const BEYOND_RETURN: Duration = Duration::from_secs(75);
/// WireGuard renews its keys every two minutes.
const TWO_REKEYS: Duration = Duration::from_secs(250);
/// The limit for waits that include these times.
const LONG_DEADLINE: Duration = Duration::from_secs(400);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[test]
#[ignore = "long: make test-full"]
fn traffic_returns_after_the_nat_forgets_or_changes_its_address_and_after_a_reboot() -> Result<()> {
    let cluster = deployed(plan("nat-faults", 5, 1))?;
    let (lab, tasks) = (&cluster.lab, cluster.wait_for_tasks("n1", "open", 5)?);
    let connections = Connections::open(&cluster, &PAIRS)?;
    lab.flush_nat("n3")?;
    connections.resume("a flush of the NAT table")?;
    networks_work(&cluster)?;
    lab.change_home_address("n3", 103)?;
    connections.resume("a new public address")?;
    networks_work(&cluster)?;
    drop(connections);
    ensure!(cluster.wait_for_tasks("n1", "open", 5)? == tasks, "tasks were replaced");

    // No task sends anything, and only the node behind NAT can open the path again.
    lab.kill("n2")?;
    lab.restart("n2")?;
    eventually("a task on n2", || request(&cluster, "n2", "n2", "booted"))?;
    let begun = Instant::now();
    eventually("an answer from behind NAT", || request(&cluster, "n2", "n3", "booted"))?;
    println!("n2 rebooted: its new task reached n3 after {:.2?}", begun.elapsed());
    networks_work(&cluster)?;
    let now = cluster.wait_for_tasks("n1", "open", 5)?;
    ensure!(tasks.iter().all(|(id, node)| node == "n2" || now.contains_key(id)), "tasks of other nodes were replaced");
    cluster.down()
}

/// The paths that a pair has had, without repetitions and without the moments in which it had none.
struct PathHistory<'a> {
    cluster: &'a Cluster,
    pair: [&'a str; 2],
    paths: Vec<Path>,
}

impl PathHistory<'_> {
    /// Records the changes until the pair has had a path for some time.
    fn follow_until(&mut self, expected: &Path, duration: Duration) -> Result<()> {
        let (begun, mut since) = (Instant::now(), None);
        retry(LONG_DEADLINE, POLL_INTERVAL, &format!("the path {expected:?}"), || {
            let found = path(self.cluster, "n1", self.pair)?;
            if found != Path::Broken && self.paths.last() != Some(&found) {
                println!("the path is {found:?} after {:.2?}", begun.elapsed());
                self.paths.push(found.clone());
            }
            ensure!(found == *expected, "{:?}", self.paths);
            ensure!(since.get_or_insert_with(Instant::now).elapsed() >= duration);
            Ok(())
        })
    }
}

#[test]
#[ignore = "long: make test-full"]
fn a_lossy_path_is_left_once_and_used_again_when_it_is_repaired() -> Result<()> {
    let cluster = deployed(plan("lossy", 3, 1))?;
    let (pair, relayed) = (["n2", "n3"], Path::Relayed("n1".to_owned()));
    wait_for_path(&cluster, "n1", pair, &Path::Direct)?;
    let connections = Connections::open(&cluster, &[pair])?;
    let faults = [
        ("the loss of one direction", &[("n2", "n3")][..], 100),
        ("the loss of half of the packets", &[("n2", "n3"), ("n3", "n2")], 50),
    ];
    for (fault, directions, percent) in faults {
        let mut history = PathHistory { cluster: &cluster, pair, paths: vec![Path::Direct] };
        cluster.lab.lose_packets(directions, percent)?;
        history.follow_until(&relayed, BEYOND_RETURN)?;
        connections.resume(fault)?;
        cluster.lab.heal()?;
        history.follow_until(&Path::Direct, Duration::ZERO)?;
        connections.resume("the return to the direct path")?;
        ensure!(history.paths == [Path::Direct, relayed.clone(), Path::Direct], "{fault}: {:?}", history.paths);
    }
    drop(connections);
    cluster.down()
}

#[test]
#[ignore = "long: make test-full"]
fn a_path_of_1280_bytes_without_icmp_carries_100_megabytes() -> Result<()> {
    let cluster = Cluster::planned(plan("small-mtu", 5, 1))?;
    cluster.lab.limit_mtu("n3", 1280)?;
    // n3 gets the image through the tunnel.
    deploy(&cluster)?;
    networks_work(&cluster)?;
    wait_for_path(&cluster, "n1", PAIRS[0], &Path::Direct)?;
    wait_for_relay(&cluster, "n1", PAIRS[1])?;
    for [one, other] in PAIRS {
        for pair in [[one, other], [other, one]] {
            transfer(&cluster, pair).with_context(|| format!("{pair:?}"))?;
        }
    }
    cluster.down()
}

fn transfer(cluster: &Cluster, pair: [&str; 2]) -> Result<()> {
    const BYTES: u64 = 100_000_000;
    let ([mut sender, receiver], begun) = (connect(cluster, pair)?, Instant::now());
    let received = std::thread::scope(|scope| {
        scope.spawn(move || std::io::copy(&mut std::io::repeat(7).take(BYTES), &mut sender));
        std::io::copy(&mut &receiver, &mut std::io::sink())
    })?;
    ensure!(received == BYTES, "{received} bytes arrived");
    println!("100 MB from {} to {} took {:.2?}", pair[0], pair[1], begun.elapsed());
    Ok(())
}

/// The copy even has the private address of the original. `machines::long` has the node with a wrong clock.
#[test]
#[ignore = "long: make test-full"]
fn a_copy_of_a_disk_in_another_home_is_refused_and_takes_no_traffic() -> Result<()> {
    let cluster = deployed(plan("home-copy", 5, 1))?;
    let lab = &cluster.lab;
    lab.kill("n5")?;
    skep(&cluster, "n1", "node rm --force n5")?;
    std::fs::remove_dir_all(lab.data_dir("n5"))?;
    lab.pause_daemon("n3", true)?;
    let copied = Command::new("cp").arg("-a").args([lab.data_dir("n3"), lab.data_dir("n5")]).status();
    lab.pause_daemon("n3", false)?;
    ensure!(copied?.success(), "the disk of n3 was not copied");

    let connections = Connections::open(&cluster, &[["n1", "n3"], ["n2", "n3"]])?;
    let home = lab.home_address("n5")?;
    let is_data = |packet: &Packet| packet.has_udp_port(TUNNEL_PORT) && packet.payload.len() > 1000;
    let capture = lab.capture(move |packet| *packet.destination.ip() == home && is_data(packet))?;
    lab.restart("n5")?;
    eventually("the refusal", || {
        let state = skep(&cluster, "n5", "info --format {{.Swarm.LocalNodeState}}:{{.Swarm.Error}}")?;
        ensure!(state.starts_with("error:node n3 already runs"), "{state}");
        Ok(())
    })?;
    // Some seconds later, it loads its stored assignments.
    eventually("the end of its boot", || {
        let log = std::fs::read_to_string(lab.log("n5"))?;
        ensure!(log.contains("stopping the stored tasks"), "{log}");
        sh(&cluster, "n5", "pgrep -f '^skep tunnel'")
    })?;
    connections.resume("the boot of a copy")?;
    for node in ["n1", "n2", "n4"] {
        request(&cluster, node, "n3", "original")?;
    }
    drop(connections);
    let taken = capture.finish()?.len();
    ensure!(taken == 0, "{taken} packets for n3 went to its copy");
    cluster.down()
}

#[test]
#[ignore = "long: make test-full"]
fn no_request_fails_while_the_keys_are_renewed() -> Result<()> {
    let cluster = deployed(plan("rekeying", 5, 1))?;
    let lab = &cluster.lab;
    let (public, home): (Ipv4Addr, _) = (lab.address("n1")?.parse()?, lab.home_address("n3")?);
    let capture = lab.capture(move |packet| {
        packet.has_address(public) && packet.has_address(home) && is_handshake_response(packet)
    })?;
    let connections = Connections::open(&cluster, &PAIRS)?;
    let (load, begun) = (Load::start(lab, &[cluster.published_address("n1")?]), Instant::now());
    let renewed = retry(LONG_DEADLINE, POLL_INTERVAL, "two new keys for both nodes of a home", || {
        let responses: BTreeSet<Vec<u8>> = capture.packets().into_iter().map(|packet| packet.payload).collect();
        ensure!(responses.len() >= 4 && begun.elapsed() >= TWO_REKEYS, "{} handshakes", responses.len());
        Ok(())
    });
    let (sent, failed) = load.stop();
    ensure!(failed.is_empty(), "{} of {sent} requests failed: {}", failed.len(), failed.join("; "));
    renewed?;
    connections.resume("two rekeys")?;
    drop((connections, capture));
    cluster.down()
}

/// WireGuard's message of type 2, which completes a handshake.
fn is_handshake_response(packet: &Packet) -> bool {
    packet.has_udp_port(TUNNEL_PORT) && packet.payload.len() == 92 && packet.payload.starts_with(&[2, 0, 0, 0])
}

#[test]
#[ignore = "long: make test-full"]
fn connections_survive_killed_and_frozen_tunnel_processes_and_an_upgrade() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::planned(Plan { stage: Stage::Machines, ..plan("home-upgrade", 5, 3) })?;
    let new = install_binaries(&mut cluster, directory.path())?;
    let swarm = Plan { name: cluster.name().to_owned(), ..plan("", 5, 3) };
    cluster.lab = Lab::up(&swarm, &artifact("skep")?, &mut |_| {})?;
    deploy(&cluster)?;
    networks_work(&cluster)?;
    let tasks = cluster.wait_for_tasks("n1", "open", 5)?;
    let connections = Connections::open(&cluster, &PAIRS)?;
    for node in ["n3".to_owned(), wait_for_relay(&cluster, "n1", PAIRS[1])?] {
        for signal in ["KILL", "STOP"] {
            let process = sh(&cluster, &node, "pgrep -f '^skep tunnel'")?;
            sh(&cluster, &node, &format!("kill -{signal} {process}"))?;
            connections.resume(&format!("SIG{signal} for the tunnel of {node}"))?;
            networks_work(&cluster)?;
        }
    }
    eventually("a healthy status", || skep(&cluster, "n1", "status"))?;
    let printed = cluster.upgrade(&new, &[])?;
    ensure!(printed.matches(": back after").count() == 5, "{printed}");
    networks_work(&cluster)?;
    connections.resume("an upgrade")?;
    drop(connections);
    ensure!(cluster.wait_for_tasks("n1", "open", 5)? == tasks, "tasks were replaced");
    cluster.down()
}

/// Gives each node a binary of its own, which an upgrade may replace. Returns a binary with other bytes at its end.
fn install_binaries(cluster: &mut Cluster, directory: &std::path::Path) -> Result<PathBuf> {
    let (old, new) = (directory.join("old"), directory.join("new"));
    // Debug information is most of the file.
    ensure!(Command::new("strip").arg("-o").arg(&old).arg(artifact("skep")?).status()?.success());
    for node in cluster.lab.nodes() {
        let own = directory.join(&node).join("skep");
        std::fs::create_dir(directory.join(&node))?;
        std::fs::hard_link(&old, &own)?;
        cluster.lab.set_binary(&node, &own)?;
    }
    std::fs::copy(&old, &new)?;
    std::fs::File::options().append(true).open(&new)?.write_all(b"new")?;
    Ok(new)
}

#[test]
#[ignore = "long: make test-full"]
fn a_volume_fails_over_to_its_standby_in_another_home() -> Result<()> {
    /// A current copy may be five seconds old.
    const MAX_LAG: Duration = Duration::from_secs(6);
    if !has_btrfs()? {
        return Ok(());
    }
    let cluster = deployed(Plan { disk: Some(1 << 30), ..plan("home-standby", 5, 3) })?;
    let options = "--constraint node.role==worker --publish 8081:80";
    let mount = "--mount source=db,target=/data,volume-label=skep.volume.standby=auto";
    skep(&cluster, "n1", &format!("service create --detach --name db {options} {mount} whoami"))?;
    let get = format!("{} get http://{}:8081/visits", artifact("whoami")?.display(), cluster.lab.address("n1")?);
    let count_visit = || anyhow::Ok(sh(&cluster, OUTSIDE, &get)?.trim().parse::<usize>()?);
    let (visits, begun) = (eventually("the first visit", count_visit)?, Instant::now());
    let primary = retry(LONG_DEADLINE, POLL_INTERVAL, "a current standby", || {
        let volumes = api(&cluster.lab.socket("n1"), "/swarm/volumes")?;
        let mut listed = volumes.as_array().into_iter().flatten();
        let volume = listed.find(|volume| volume["Name"] == "db" && volume["State"] == "ready").context("no volume")?;
        let standby = &volume["Standby"];
        ensure!(standby["Automatic"] == true && standby["Current"] == true && begun.elapsed() > MAX_LAG, "{volume}");
        ensure!(standby["Node"].as_str().is_some_and(|node| cluster.lab.is_at_home(node)), "{volume}");
        Ok(volume["Node"].as_str().context("no primary")?.to_owned())
    })?;
    cluster.lab.cut_power(&primary)?;
    let after = retry(LONG_DEADLINE, POLL_INTERVAL, "an answer of the standby", count_visit)?;
    ensure!(after > visits, "the standby lacks the data");
    cluster.down()
}
