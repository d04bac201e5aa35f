//! One of three managers is behind NAT.

use std::time::Instant;

use anyhow::{Result, ensure};
use skep_tests::status::require_healthy;
use skep_tests::{Cluster, eventually};

use super::connection::Connections;
use super::paths::{Path, path, wait_for_relay};
use super::{deployed, networks_work, plan, skep};

const MANAGERS: [&str; 3] = ["n1", "n2", "n3"];

fn wait_for_all_managers(cluster: &Cluster) -> Result<()> {
    eventually("three reachable managers", || {
        let listed = skep(cluster, "n1", "node ls --format {{.ManagerStatus}}")?;
        ensure!(listed.matches("Reachable").count() == 2 && listed.contains("Leader"), "{listed}");
        Ok(())
    })
}

/// Kills a manager, and waits until both others accept a change.
fn kill_manager(cluster: &Cluster, victim: &str) -> Result<()> {
    cluster.lab.kill(victim)?;
    let begun = Instant::now();
    for node in MANAGERS.into_iter().filter(|node| *node != victim) {
        let change = format!("node update --label-add survived={victim} {node}");
        eventually(&format!("a change through {node} without {victim}"), || skep(cluster, node, &change))?;
        println!("{victim} killed: {node} accepted a change after {:.2?}", begun.elapsed());
    }
    Ok(())
}

#[test]
fn a_manager_behind_nat_has_a_vote_and_serves_its_images() -> Result<()> {
    let cluster = Cluster::planned(plan("home-manager", 3, 3))?;
    wait_for_all_managers(&cluster)?;
    let address = skep(&cluster, "n1", "node inspect --format {{.ManagerStatus.Addr}} n3")?;
    ensure!(address.starts_with("240."), "n3 has the manager address {address}");

    // Only n3 has the image.
    cluster.load_shell("n3")?;
    let create = "service create --detach --name far --constraint node.hostname==n2 busybox sleep 1000";
    skep(&cluster, "n3", create)?;
    cluster.wait_for_tasks("n3", "far", 1)?;
    let task = super::container(&cluster, "n2", "far")?;
    ensure!(skep(&cluster, "n3", &format!("exec {task} echo reached"))? == "reached");

    kill_manager(&cluster, "n1")?;
    cluster.lab.restart("n1")?;
    wait_for_all_managers(&cluster)?;
    cluster.down()
}

mod long {
    use super::*;

    /// The workers in the two homes.
    const RELAYED: [&str; 2] = ["n4", "n5"];

    #[test]
    #[ignore = "long: make test-full"]
    fn each_manager_may_fail_and_a_dead_relay_is_replaced() -> Result<()> {
        let cluster = deployed(plan("home-failover", 5, 2))?;
        skep(&cluster, "n1", "node promote n3")?;
        wait_for_all_managers(&cluster)?;
        let connections = Connections::open(&cluster, &[RELAYED])?;
        // The first relay dies, then its successor, then the manager behind NAT.
        for is_relay in [true, true, false] {
            let victim = if is_relay { wait_for_relay(&cluster, "n3", RELAYED)? } else { "n3".to_owned() };
            let (asked, begun) = (if victim == "n1" { "n2" } else { "n1" }, Instant::now());
            kill_manager(&cluster, &victim)?;
            eventually("a relay that runs", || {
                let found = path(&cluster, asked, RELAYED)?;
                ensure!(matches!(&found, Path::Relayed(relay) if *relay != victim), "{found:?}");
                Ok(())
            })?;
            println!("{victim} killed: another manager relays after {:.2?}", begun.elapsed());
            connections.resume(&format!("the loss of {victim}"))?;
            cluster.lab.restart(&victim)?;
            wait_for_all_managers(&cluster)?;
            networks_work(&cluster)?;
        }
        drop(connections);
        eventually("a healthy status", || require_healthy(&cluster.lab, "n3"))?;
        cluster.down()
    }
}
