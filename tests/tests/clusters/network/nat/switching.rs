//! A running swarm changes its data path.

use anyhow::{Result, ensure};
use skep_lab::{Packet, Plan};
use skep_tests::status::require_healthy;
use skep_tests::{Cluster, eventually, lab_name};

use super::connection::Connections;
use super::{VXLAN_PORT, deployed, networks_work, request, skep};
use crate::network::hosts::sh;

#[test]
fn connections_survive_a_switch_of_the_data_path_and_join_names_a_blocked_port() -> Result<()> {
    let cluster = deployed(Plan::new(lab_name("data-path"), 2, 1))?;
    let tasks = cluster.wait_for_tasks("n1", "open", 2)?;
    let connections = Connections::open(&cluster, &[["n1", "n2"], ["n2", "n1"]])?;
    wait_for_encryption(&cluster, true)?;
    for (data_path, is_encrypted) in [("plain", false), ("encrypted", true)] {
        skep(&cluster, "n1", &format!("swarm update --data-path {data_path}"))?;
        wait_for_encryption(&cluster, is_encrypted)?;
        connections.resume(&format!("the switch to {data_path}"))?;
        networks_work(&cluster)?;
        eventually("a healthy status", || require_healthy(&cluster.lab, "n1"))?;
    }
    drop(connections);
    ensure!(cluster.wait_for_tasks("n1", "open", 2)? == tasks, "tasks were replaced");
    ensure!(!sh(&cluster, "n1", "skep doctor || true")?.contains("is used by"), "the tunnel counts as a conflict");
    cluster.lab.block_overlay(&["n2".to_owned()])?;
    let printed = sh(&cluster, "n1", "skep swarm update --data-path plain 2>&1")?;
    ensure!(printed.contains("4789/udp") && printed.contains("To switch back"), "{printed}");
    cluster.lab.heal()?;
    let printed = sh(&cluster, "n1", "skep swarm update --data-path encrypted 2>&1")?;
    ensure!(!printed.contains("WARNING"), "{printed}");
    join_warns_if_udp_is_blocked(&cluster)?;
    cluster.down()
}

/// Waits until a request and its answer are both encrypted, or both unencrypted.
fn wait_for_encryption(cluster: &Cluster, is_encrypted: bool) -> Result<()> {
    let senders = [cluster.lab.address("n1")?, cluster.lab.address("n2")?];
    eventually(if is_encrypted { "encrypted packets" } else { "VXLAN packets" }, || {
        let capture = cluster.lab.capture(|packet| packet.has_udp_port(VXLAN_PORT))?;
        request(cluster, "n1", "n2", "switched")?;
        let unencrypted = capture.finish()?;
        for sender in &senders {
            let is_its = |packet: &Packet| packet.source.ip().to_string() == *sender;
            ensure!(unencrypted.iter().any(is_its) != is_encrypted, "{sender} uses the other data path");
        }
        Ok(())
    })
}

fn join_warns_if_udp_is_blocked(cluster: &Cluster) -> Result<()> {
    skep(cluster, "n2", "swarm leave")?;
    skep(cluster, "n1", "node rm --force n2")?;
    cluster.lab.block_overlay(&["n2".to_owned()])?;
    let (token, manager) = (skep(cluster, "n1", "swarm join-token --quiet worker")?, cluster.lab.address("n1")?);
    let printed = sh(cluster, "n2", &format!("skep swarm join --token {token} {manager}:2377 2>&1"))?;
    ensure!(printed.contains("4790/udp"), "{printed}");
    Ok(())
}
