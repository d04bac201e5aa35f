//! Nodes behind NAT with the kernel's WireGuard. n4 has the userspace implementation, so that pairs are also mixed.

use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use skep_lab::{Plan, Topology};
use skep_tests::{Cluster, artifact, lab_name};

use super::patiently;
use crate::machines::{has_kernel_wireguard, is_possible, run, swarm_with_userspace_tunnel};
use crate::network::nat::paths::{Path, require_path};
use crate::network::nat::{encryption, one_home_uses_its_lan, request};

fn skep(cluster: &Cluster, node: &str, line: &str) -> Result<String> {
    cluster.skep(node, &line.split(' ').collect::<Vec<_>>())
}

fn wait(what: &str, attempt: &mut dyn FnMut() -> Result<()>) -> Result<()> {
    patiently(what, attempt)
}

#[test]
#[ignore = "long: make test-full"]
fn kernel_and_userspace_tunnels_work_through_nat_and_a_relay() -> Result<()> {
    if !is_possible() {
        return Ok(());
    }
    let plan = Plan { topology: Topology::Sites, ..Plan::new(lab_name("vmsites"), 4, 1) };
    let cluster = swarm_with_userspace_tunnel(plan, "n4", |cluster| set_clock_ahead(cluster, "n3"))?;
    cluster.skep("n1", &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    skep(&cluster, "n1", "network create --driver overlay open")?;
    skep(&cluster, "n1", "service create --detach --mode global --name open --network open --publish 8080:80 whoami")?;
    all_tasks_reach_each_other(&cluster)?;
    for node in cluster.lab.nodes() {
        ensure!(has_kernel_wireguard(&cluster, &node)? == (node != "n4"), "{node} has the other implementation");
    }
    names_exec_and_logs_work(&cluster)?;
    one_home_uses_its_lan(&cluster, &wait)?;

    // The peers remember the time of the last handshake of n3, which is now in its future.
    cluster.lab.kill("n3")?;
    cluster.lab.restart("n3")?;
    all_tasks_reach_each_other(&cluster)?;

    cluster.lab.lose_packets(&[("n2", "n3"), ("n2", "n4")], 100)?;
    for node in ["n3", "n4"] {
        patiently("a relay", || require_path(&cluster, "n1", ["n2", node], &Path::Relayed("n1".to_owned())))?;
        patiently("an answer through the relay", || request(&cluster, "n2", node, "relayed"))?;
    }
    encryption::no_link_has_cleartext(&cluster, &wait)?;
    cluster.lab.heal()?;
    encryption::a_removed_node_reaches_no_task(&cluster, "n4", &wait)?;
    cluster.lab.kill("n4")?;
    a_manager_behind_nat_has_a_vote(&cluster)?;
    cluster.down()
}

/// Sets the clock of a virtual machine an hour ahead, until it reboots.
fn set_clock_ahead(cluster: &Cluster, node: &str) -> Result<()> {
    ensure!(cluster.lab.has_virtual_machines(), "a node in namespaces has the clock of the host");
    let ahead = SystemTime::UNIX_EPOCH.elapsed()? + Duration::from_secs(3600);
    run(cluster, node, &format!("date -s @{}", ahead.as_secs())).map(drop)
}

fn all_tasks_reach_each_other(cluster: &Cluster) -> Result<()> {
    let nodes = cluster.lab.nodes();
    for from in &nodes {
        for to in nodes.iter().filter(|to| *to != from) {
            patiently(&format!("an answer of {to} for {from}"), || request(cluster, from, to, "reached"))?;
        }
    }
    Ok(())
}

fn names_exec_and_logs_work(cluster: &Cluster) -> Result<()> {
    for node in ["n3", "n4"] {
        let task = skep(cluster, node, "ps --quiet --filter name=open")?;
        let get = format!("exec {} /whoami get http://open/", task.trim());
        patiently("a command behind NAT", || skep(cluster, "n1", &get))?;
        patiently("logs from behind NAT", || {
            let logs = skep(cluster, "n1", "service logs open")?;
            ensure!(logs.contains(&format!("@{node}")), "{logs}");
            Ok(())
        })?;
    }
    Ok(())
}

fn a_manager_behind_nat_has_a_vote(cluster: &Cluster) -> Result<()> {
    patiently("the direct path", || require_path(cluster, "n1", ["n2", "n3"], &Path::Direct))?;
    for node in ["n2", "n3"] {
        patiently("a promotion", || skep(cluster, "n1", &format!("node promote {node}")))?;
    }
    patiently("three reachable managers", || {
        let listed = skep(cluster, "n3", "node ls --format {{.ManagerStatus}}")?;
        ensure!(listed.matches("Reachable").count() == 2, "{listed}");
        Ok(())
    })?;
    cluster.lab.kill("n1")?;
    patiently("a change without n1", || skep(cluster, "n3", "node update --label-add survived=n1 n3")).map(drop)
}
