//! `skep upgrade`: replaces the binary of all nodes while clients send requests and tasks resolve names.
//! `make test-upgrade` does the same with the binary
//! of an earlier version.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, bail, ensure};
use skep_lab::{Lab, Plan, Stage};
use skep_tests::lookups::Lookups;
use skep_tests::{Cluster, Load, artifact, eventually};

use crate::routes::{self, HttpClient};

const NODES: usize = 3;

/// The binaries of a test.
struct Binaries {
    directory: tempfile::TempDir,
}

impl Binaries {
    /// The tested binary, one with other bytes at its end, and an incomplete one.
    fn new() -> Result<Self> {
        let binaries = Self { directory: tempfile::Builder::new().prefix("skep-upgrade").tempdir()? };
        let old = binaries.path("old");
        // Without debug information, which is most of the file. A machine without `strip` copies all of it.
        let stripped = Command::new("strip").arg("-o").arg(&old).arg(artifact("skep")?).status();
        if !stripped.is_ok_and(|status| status.success()) {
            std::fs::copy(artifact("skep")?, &old)?;
        }
        let bytes = std::fs::read(&old)?;
        std::fs::write(binaries.path("new"), [&bytes, &b"new"[..]].concat())?;
        std::fs::write(binaries.path("incomplete"), &bytes[..bytes.len() / 2])?;
        Ok(binaries)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The path of a node's own binary.
    fn of_node(&self, node: &str) -> PathBuf {
        self.path(&format!("{node}/skep"))
    }
}

/// A cluster of managers, each with a binary of its own.
fn cluster(binaries: &Binaries) -> Result<Cluster> {
    let mut cluster = Cluster::staged("upgrade", NODES, NODES, Stage::Machines)?;
    for node in cluster.lab.nodes() {
        let own = binaries.of_node(&node);
        std::fs::create_dir_all(binaries.path(&node))?;
        std::fs::hard_link(binaries.path("old"), &own)?;
        cluster.lab.set_binary(&node, &own)?;
    }
    let plan = Plan::new(cluster.name(), NODES, NODES);
    cluster.lab = Lab::up(&plan, &artifact("skep")?, &mut |_| {})?;
    for node in cluster.lab.nodes() {
        cluster.skep(&node, &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    }
    cluster.web(NODES)?;
    cluster.wait_until_reachable(NODES)?;
    Ok(cluster)
}

/// Fails unless the upgrade stops with these words.
fn stops(result: Result<String>, expected: &[&str]) -> Result<()> {
    let Err(error) = result else { bail!("the upgrade did not stop: {result:?}") };
    let said = format!("{error:#}");
    ensure!(expected.iter().all(|part| said.contains(part)), "{said}\nlacks one of {expected:?}");
    Ok(())
}

fn containers(lab: &Lab) -> BTreeSet<i32> {
    lab.nodes().iter().flat_map(|node| lab.container_processes(node)).map(|process| process.pid).collect()
}

#[test]
fn an_upgrade_loses_no_request_and_stops_at_a_node_that_does_not_come_back() -> Result<()> {
    let binaries = Binaries::new()?;
    let cluster = cluster(&binaries)?;
    let lab = &cluster.lab;
    let (tasks, processes) = (cluster.wait_for_tasks("n1", "web", NODES)?, containers(lab));
    let addresses: Vec<_> = lab.nodes().iter().map(|node| cluster.published_address(node)).collect::<Result<_>>()?;
    let load = Load::start(lab, &addresses);
    let lookups = Lookups::of_service(lab, "web")?;
    let new = binaries.path("new");

    let leader = eventually("a leader", || cluster.leader("n1"))?;
    let first = lab.nodes().into_iter().find(|node| *node != leader).unwrap_or_default();
    let only = ["--node", first.as_str()];

    stops(cluster.upgrade(&binaries.path("incomplete"), &only), &[first.as_str(), "does not run on this node"])?;
    let previous = binaries.of_node(&first).with_extension("previous");
    ensure!(!previous.exists(), "a binary that does not run was installed");

    // An unknown setting keeps the daemon from starting.
    let settings = lab.settings(&first);
    let valid = std::fs::read_to_string(&settings)?;
    std::fs::write(&settings, format!("no-such-setting = 1\n{valid}"))?;
    let failed = cluster.upgrade(&new, &[&only[..], &["--timeout", "3s"]].concat());
    stops(failed, &[&format!("{first} did not come back"), "mv ", "skep.previous"])?;
    std::fs::write(&settings, valid)?;
    std::fs::rename(previous, binaries.of_node(&first))?;
    lab.restart_daemon(&first)?;

    let said = cluster.upgrade(&new, &[])?;
    ensure!(said.matches(": back after").count() == NODES, "{said}");
    let plan = cluster.upgrade(&new, &["--plan"])?;
    ensure!(plan.matches("has the binary").count() == NODES, "{plan}");

    // An upgrade to the `.previous` file restores the node's former binary.
    let said = cluster.upgrade(&binaries.of_node(&first).with_extension("previous"), &only)?;
    ensure!(said.matches(": back after").count() == 1, "{said}");

    lookups.more(20)?;
    lookups.stop()?;
    let (sent, failed) = load.stop();
    ensure!(failed.is_empty(), "{} of {sent} requests failed: {}", failed.len(), failed.join("; "));
    ensure!(cluster.wait_for_tasks("n1", "web", NODES)? == tasks, "tasks were replaced");
    ensure!(containers(lab) == processes, "containers were restarted");
    cluster.down()
}

#[test]
#[ignore = "takes minutes: `cargo nextest run -p skep-tests --run-ignored only no_https_request`"]
fn no_https_request_fails_through_updates_a_drain_killed_daemons_and_an_upgrade() -> Result<()> {
    let binaries = Binaries::new()?;
    let cluster = cluster(&binaries)?;
    let (http_client, run) = (HttpClient::new(&cluster)?, |line| routes::skep(&cluster, "n1", line));
    run("service create --name shop --replicas 3 --update-monitor 1s --label skep.http=shop.test whoami")?;
    http_client.trust(&run("route ca")?)?;
    http_client.under_load("shop.test", 100_000, || {
        run("service update --force shop")?;
        run("service update --force --update-order start-first shop")?;
        run("node drain --wait n3")?;
        let leader = eventually("a leader", || cluster.leader("n1"))?;
        for node in [if leader == "n2" { "n1" } else { "n2" }, &leader] {
            cluster.lab.kill_daemon(node)?;
            eventually("a leader", || cluster.leader(if node == "n3" { "n1" } else { "n3" }))?;
            cluster.lab.restart_daemon(node)?;
            eventually("the swarm is healthy", || run("status"))?;
        }
        cluster.upgrade(&binaries.path("new"), &[]).map(drop)
    })?;
    cluster.down()
}
