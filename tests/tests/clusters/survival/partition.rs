//! A worker without a connection to the managers.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use skep_tests::{Cluster, api, eventually};

#[test]
fn a_partitioned_worker_returns_without_duplicate_addresses() -> Result<()> {
    let cluster = Cluster::up("part", 3, 1)?;
    cluster.web(3)?;
    cluster.wait_until_reachable(3)?;
    cluster.lab.partition(&["n1,n2".to_owned(), "n3".to_owned()])?;
    eventually("n3 down", || {
        let list = cluster.skep("n1", &["node", "ls", "--format", "{{.Hostname}} {{.Status}}"])?;
        if list.lines().any(|line| line == "n3 Down") { Ok(()) } else { bail!("{list}") }
    })?;
    let running = cluster.wait_for_tasks("n1", "web", 3)?;
    assert!(running.values().all(|node| node != "n3"), "{running:?}");
    assert_unique_addresses(&cluster)?;
    cluster.lab.heal()?;
    eventually("n3 ready", || {
        let list = cluster.skep("n1", &["node", "ls", "--format", "{{.Hostname}} {{.Status}}"])?;
        if list.lines().any(|line| line == "n3 Ready") { Ok(()) } else { bail!("{list}") }
    })?;
    // n3 stops the old tasks when it gets its new assignments.
    eventually("n3's old tasks gone", || {
        let list = cluster.skep("n3", &["container", "ls", "--quiet"])?;
        if list.trim().is_empty() { Ok(()) } else { bail!("{list}") }
    })?;
    assert_unique_addresses(&cluster)?;
    cluster.wait_until_reachable(3)?;
    cluster.down()
}

/// Checks that no two tasks have the same address, according to the managers, and according to the network namespaces
/// of the containers.
fn assert_unique_addresses(cluster: &Cluster) -> Result<()> {
    let mut owners = task_addresses(cluster)?;
    let told: BTreeSet<String> = owners.keys().cloned().collect();
    let mut agreed = 0;
    for (address, task) in container_addresses(cluster)? {
        agreed += usize::from(told.contains(&address));
        if let Some(other) = owners.insert(address.clone(), task.clone())
            && other != task
        {
            bail!("tasks {other} and {task} both hold {address}");
        }
    }
    // Three tasks, each on `net` and on `ingress`.
    assert!(agreed >= 6, "the containers' addresses differ from those on n1: {owners:?}");
    Ok(())
}

/// The overlay addresses of all containers, with their tasks. Includes n3 while it is partitioned.
fn container_addresses(cluster: &Cluster) -> Result<Vec<(String, String)>> {
    let mut held = Vec::new();
    for node in cluster.lab.nodes() {
        for id in cluster.skep(&node, &["container", "ls", "--no-trunc", "--quiet"])?.lines() {
            let container = api(&cluster.lab.socket(&node), &format!("/containers/{id}/json"))?;
            let task = container["Config"]["Labels"]["com.docker.swarm.task.id"].as_str().context("no task's label")?;
            let pid = container["State"]["Pid"].as_i64().context("no process")?.to_string();
            let mut look = cluster.lab.exec(&node, "nsenter")?;
            let output = look.args(["-t", &pid, "-n", "busybox", "ip", "-4", "-o", "addr"]).output()?;
            let shown = String::from_utf8_lossy(&output.stdout).into_owned();
            ensure!(output.status.success(), "{node}: {shown}{}", String::from_utf8_lossy(&output.stderr));
            // Without the addresses of gateways, and without virtual addresses of services, which are on `lo`.
            let addresses = shown.lines().filter(|line| line.contains(" inet 10.") && !line.contains(": lo "));
            for line in addresses {
                let address =
                    line.split_whitespace().skip_while(|word| *word != "inet").nth(1).context("an address")?;
                held.push((address.to_owned(), task.to_owned()));
            }
        }
    }
    Ok(held)
}

/// The addresses of all tasks that may still run, according to n1.
fn task_addresses(cluster: &Cluster) -> Result<BTreeMap<String, String>> {
    let ids = cluster.skep("n1", &["service", "ps", "--no-trunc", "--quiet", "web"])?;
    let mut owners: BTreeMap<String, String> = BTreeMap::new();
    for id in ids.lines() {
        let socket = cluster.lab.socket("n1");
        let task = api(&socket, &format!("/tasks/{id}"))?;
        if matches!(
            task["Status"]["State"].as_str(),
            Some("complete" | "failed" | "shutdown" | "rejected" | "orphaned")
        ) {
            continue;
        }
        for network in task["NetworksAttachments"].as_array().into_iter().flatten() {
            for address in network["Addresses"].as_array().into_iter().flatten().filter_map(|address| address.as_str())
            {
                if let Some(other) = owners.insert(address.to_owned(), id.to_owned()) {
                    bail!("tasks {other} and {id} both hold {address}");
                }
            }
        }
    }
    Ok(owners)
}
