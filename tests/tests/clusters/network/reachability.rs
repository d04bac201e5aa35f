//! Traffic goes only where it arrives: blocked overlays, and a tunnel whose process fails.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_lab::Stage;
use skep_lab::layout::OUTSIDE;
use skep_tests::delay::SlowLink;
use skep_tests::status::require_healthy;
use skep_tests::{Cluster, REQUEST_TIMEOUT, artifact, eventually};

use super::addresses::{all_paths_work, deploy, skep};
use super::hosts::sh;

/// The tasks that answer many requests in a row. Fails if one request fails.
fn answering(ask: impl Fn() -> Result<String>) -> Result<BTreeSet<String>> {
    (0..12).map(|_| ask()).collect()
}

#[test]
fn balancers_and_routers_skip_the_tasks_that_they_do_not_reach() -> Result<()> {
    let cluster = Cluster::up("blocked", 2, 1)?;
    let lab = &cluster.lab;
    lab.block_overlay(&["n2".to_owned()])?;
    let labels = "--label skep.http=shop.test --label skep.http.tls=false --label skep.http.port=80";
    // Longer than the probes need also on a busy machine.
    let create =
        format!("skep service create --name web --mode global --update-monitor 10s -p 8080:80 {labels} whoami");
    let printed = sh(&cluster, "n1", &format!("{create} 2>&1"))?;
    ensure!(printed.contains("WARNING") && printed.contains("4790/udp"), "{printed}");
    let through_mesh = |node| Ok(lab.ask(OUTSIDE, cluster.published_address(node)?, REQUEST_TIMEOUT / 3)?.hostname);
    let through_router = |node| {
        // Shorter than the time after which a router tries another task.
        let curl = format!("curl -sf --noproxy '*' --max-time 0.9 -H Host:shop.test http://{}/", lab.address(node)?);
        Ok(sh(&cluster, OUTSIDE, &curl)?.lines().next().context("no answer")?.to_owned())
    };
    let each_node_has_tasks = |count: usize| {
        for node in ["n1", "n2"] {
            for tasks in [answering(|| through_mesh(node))?, answering(|| through_router(node))?] {
                ensure!(tasks.len() == count, "{tasks:?} answer through {node}");
            }
        }
        Ok(())
    };
    eventually("only answers of the own task", || each_node_has_tasks(1))?;
    lab.heal()?;
    eventually("answers of both tasks", || each_node_has_tasks(2))?;
    eventually("a healthy status", || require_healthy(lab, "n1"))?;

    // As a middlebox that lets handshakes and keepalives pass.
    let rules = "type filter hook prerouting priority -300; udp dport 4790 meta length > 400 drop;";
    sh(&cluster, "n2", &format!("nft 'table ip filter {{ chain large {{ {rules} }}; }}'"))?;
    eventually("only answers of the own task", || each_node_has_tasks(1))?;
    cluster.down()
}

#[test]
fn the_process_of_the_tunnel_is_replaced_when_it_is_killed_frozen_or_outdated() -> Result<()> {
    let mut cluster = Cluster::staged("tunnel", 2, 1, Stage::Swarm)?;
    deploy(&cluster)?;
    all_paths_work(&cluster, &[])?;
    let process = |cluster: &Cluster| anyhow::Ok(sh(cluster, "n2", "pgrep -f '^skep tunnel'")?.trim().to_owned());
    let is_replaced = |cluster: &Cluster, old: &str| {
        eventually("another process", || {
            let now: String = process(cluster)?;
            ensure!(now.lines().count() == 1 && now != old, "{now:?} run");
            Ok(())
        })?;
        all_paths_work(cluster, &[])
    };
    for signal in ["KILL", "STOP"] {
        let old = process(&cluster)?;
        sh(&cluster, "n2", &format!("kill -{signal} {old}"))?;
        is_replaced(&cluster, &old).with_context(|| format!("after SIG{signal}"))?;
    }

    let old = process(&cluster)?;
    cluster.lab.restart_daemon("n2")?;
    skep(&cluster, "n1", "service update --force --quiet --update-monitor 1s sealed")?;
    ensure!(process(&cluster)? == old, "a restart of the daemon has replaced the process");

    let directory = tempfile::tempdir()?;
    let copy = directory.path().join("skep");
    std::fs::copy(artifact("skep")?, &copy)?;
    cluster.lab.set_binary("n2", &copy)?;
    cluster.lab.restart_daemon("n2")?;
    is_replaced(&cluster, &old).context("after an upgrade")?;
    cluster.down()
}

#[test]
fn a_slow_path_is_not_taken_for_a_broken_one() -> Result<()> {
    /// Longer than a round of probes.
    const ROUND_TRIP: Duration = Duration::from_millis(1200);
    let cluster = Cluster::up("slow", 3, 1)?;
    let link = SlowLink::between(&cluster.lab, ["n2", "n3"], ROUND_TRIP)?;
    // Longer than the probes need to find a blocked path.
    let create = "skep service create --name web --mode global --update-monitor 10s -p 8080:80 whoami";
    let printed = sh(&cluster, "n1", &format!("{create} 2>&1"))?;
    ensure!(!printed.contains("WARNING"), "{printed}");

    let listed = skep(&cluster, "n1", "node paths n2 --format json")?;
    let paths = listed.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    let path = paths.iter().find(|path| path["To"] == "n3").with_context(|| listed.clone())?;
    let round_trip = Duration::from_nanos(path["RoundTripNs"].as_u64().unwrap_or_default());
    ensure!(path["Path"] == "direct" && path["Problem"] == "" && round_trip >= ROUND_TRIP, "{path}");
    require_healthy(&cluster.lab, "n1")?;
    drop(link);
    cluster.down()
}

#[test]
fn exec_works_over_a_slow_path() -> Result<()> {
    /// A node's session with its manager needs less than a second.
    const ROUND_TRIP: Duration = Duration::from_millis(850);
    let cluster = Cluster::up("slow-exec", 2, 1)?;
    skep(&cluster, "n2", "run --detach --name far whoami")?;
    // A busy machine adds to the delay, and must not make the node miss its heartbeats.
    skep(&cluster, "n1", "swarm update --dispatcher-heartbeat 60s")?;
    let link = SlowLink::between(&cluster.lab, ["n1", "n2"], ROUND_TRIP)?;
    let answer = skep(&cluster, "n1", "exec n2/far /whoami get http://127.0.0.1/")?;
    ensure!(answer.contains("Hostname"), "{answer}");
    drop(link);
    cluster.down()
}
