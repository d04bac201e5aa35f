//! `swarm init --force-new-cluster` after the loss of a quorum.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, bail};
use skep_lab::Stage;
use skep_lab::layout::OUTSIDE;
use skep_net_kernel::ns::Namespace;
use skep_tests::{Cluster, REQUEST_TIMEOUT, eventually};

use super::{managers, no_leader};

#[test]
fn force_new_cluster_keeps_services_and_old_managers_rejoin() -> Result<()> {
    let cluster = Cluster::up("force", 4, 3)?;
    cluster.web(4)?;
    cluster.skep("n1", &["service", "create", "--detach", "--replicas", "0", "--name", "kept", "whoami"])?;
    cluster.wait_until_reachable(4)?;
    let force = ["swarm", "init", "--force-new-cluster"];
    let outside = cluster.skep("n4", &force).expect_err("a worker has no state");
    assert!(format!("{outside:#}").contains("not a swarm manager"), "{outside:#}");

    // Machines that lose their power send no resets, so n3 has not noticed anything when the command arrives.
    cluster.lab.partition(&["n1,n2".to_owned(), "n3,n4".to_owned()])?;
    for lost in ["n1", "n2"] {
        cluster.lab.kill(lost)?;
    }
    let begun = Instant::now();
    cluster.skep("n3", &force)?;
    println!("force-new-cluster, s: {:.1}", begun.elapsed().as_secs_f32());
    cluster.lab.heal()?;
    // The state still has the lost nodes as ready.
    let status = String::from_utf8(cluster.lab.skep("n3", &["status"])?.stdout)?;
    assert!(status.contains("n1") && !status.contains("everything is healthy"), "{status}");
    assert_eq!(cluster.leader("n3")?, "n3");
    assert_eq!(managers(&cluster, "n3")?, ["n3"]);
    eventually("all tasks on the nodes that are left", || {
        let running = cluster.wait_for_tasks("n3", "web", 4)?;
        if running.values().all(|node| node == "n3" || node == "n4") { Ok(()) } else { bail!("{running:?}") }
    })?;
    let services = cluster.skep("n3", &["service", "ls", "--format", "{{.Name}}"])?;
    assert!(services.lines().any(|line| line == "kept"), "{services}");
    for node in ["n3", "n4"] {
        let address = cluster.published_address(node)?;
        eventually("traffic", || cluster.lab.get(OUTSIDE, address, REQUEST_TIMEOUT).map(|_| ()))?;
    }
    cluster.skep("n3", &["service", "scale", "--detach", "web=6"])?;
    cluster.wait_for_tasks("n3", "web", 6)?;

    // The old managers restart and still are a majority of the old Raft group. They must learn of the new cluster, and
    // join it as workers.
    for lost in ["n1", "n2"] {
        cluster.lab.restart(lost)?;
    }
    eventually("the old managers as workers", || {
        let list = cluster.skep("n3", &["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"])?;
        let ready = list.lines().filter(|line| line.trim() == "n1 Ready" || line.trim() == "n2 Ready").count();
        let own = ["n1", "n2"].iter().filter(|node| {
            let control = cluster.skep(node, &["info", "--format", "{{.Swarm.ControlAvailable}}"]);
            control.is_ok_and(|text| text.trim() == "false")
        });
        if ready == 2 && own.count() == 2 { Ok(()) } else { bail!("{list}") }
    })?;
    cluster.wait_for_tasks("n3", "web", 6)?;
    // A worker can become a manager by promotion, or by joining again.
    cluster.skep("n3", &["node", "promote", "n1"])?;
    cluster.skep("n2", &["swarm", "leave", "--force"])?;
    let token = cluster.skep("n3", &["swarm", "join-token", "--quiet", "manager"])?;
    let own = cluster.lab.address("n2")?;
    let remote = format!("{}:2377", cluster.lab.address("n3")?);
    cluster.skep("n2", &["swarm", "join", "--advertise-addr", &own, "--token", token.trim(), &remote])?;
    eventually("three managers", || {
        let now = managers(&cluster, "n3")?;
        if now == ["n1", "n2", "n3"] { Ok(()) } else { bail!("{now:?}") }
    })?;
    // A restart of the manager must not create a new cluster again, which would remove the other managers.
    cluster.lab.kill_daemon("n3")?;
    eventually("a write without the one that went on alone", || {
        cluster.skep("n1", &["service", "create", "--detach", "--replicas", "0", "--name", "late", "whoami"])
    })?;
    cluster.lab.restart("n3")?;
    eventually("three managers again", || {
        let now = managers(&cluster, "n1")?;
        if now == ["n1", "n2", "n3"] { Ok(()) } else { bail!("{now:?}") }
    })?;
    cluster.wait_for_tasks("n1", "web", 6)?;
    cluster.wait_until_reachable(6)?;
    cluster.down()
}

#[test]
fn force_new_cluster_accepts_a_new_address() -> Result<()> {
    let cluster = Cluster::up("forceaddr", 2, 2)?;
    cluster.skep("n1", &["service", "create", "--detach", "--name", "one", "whoami"])?;
    cluster.wait_for_tasks("n1", "one", 1)?;
    cluster.lab.kill("n1")?;
    no_leader(&cluster, "n2")?;
    let told = format!("{}:2399", cluster.lab.address("n2")?);
    let force = ["swarm", "init", "--force-new-cluster", "--listen-addr", "0.0.0.0:2399"];
    // A port in use is detected before anything changes.
    let taken = Namespace::open(&PathBuf::from(format!("/proc/{}/ns/net", cluster.lab.init("n2")?.pid)))?
        .tcp_listener("0.0.0.0:2399".parse()?)?;
    let refused = cluster.skep("n2", &force).expect_err("the port is taken");
    assert!(format!("{refused:#}").contains("can't listen on"), "{refused:#}");
    drop(taken);
    no_leader(&cluster, "n2")?;
    cluster.skep("n2", &force)?;
    let shown = cluster.skep("n2", &["node", "inspect", "--format", "{{.ManagerStatus.Addr}}", "self"])?;
    assert_eq!(shown.trim(), told);
    cluster.wait_for_tasks("n2", "one", 1)?;
    // Force a new cluster again, first with the old port, then with the docker client.
    cluster.skep("n2", &["swarm", "init", "--force-new-cluster", "--listen-addr", "0.0.0.0:2377"])?;
    docker_forces(&cluster, "n2")?;
    let shown = cluster.skep("n2", &["node", "inspect", "--format", "{{.ManagerStatus.Addr}}", "self"])?;
    assert_eq!(shown.trim(), format!("{}:2377", cluster.lab.address("n2")?));
    cluster.wait_for_tasks("n2", "one", 1)?;
    cluster.lab.restart("n1")?;
    eventually("the other one as a worker", || {
        let list = cluster.skep("n2", &["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"])?;
        if list.lines().any(|line| line.trim() == "n1 Ready") { Ok(()) } else { bail!("{list}") }
    })?;
    cluster.down()
}

#[test]
fn a_manager_that_others_cannot_reach_stays_alone_until_it_has_another_address() -> Result<()> {
    let cluster = Cluster::staged("foreign", 2, 1, Stage::Daemons)?;
    let (own, foreign) = (cluster.lab.address("n1")?, "203.0.113.5");
    let made = cluster.lab.exec("n1", "skep")?.args(["swarm", "init", "--advertise-addr", foreign]).output()?;
    let warning = String::from_utf8_lossy(&made.stderr);
    assert!(made.status.success() && warning.contains("does not have the advertised address 203.0.113.5"), "{warning}");
    // The node still reaches its own manager, as a node behind NAT must.
    eventually("n1 is ready", || {
        let status = cluster.skep("n1", &["node", "ls", "--format", "{{.Status}}"])?;
        if status.trim() == "Ready" { Ok(()) } else { bail!("{status}") }
    })?;
    let join = |address: &str| -> Result<String> {
        let token = cluster.skep("n1", &["swarm", "join-token", "--quiet", "manager"])?;
        cluster.skep("n2", &["swarm", "join", "--token", token.trim(), &format!("{address}:2377")])
    };
    let refused = join(&own).expect_err("n2 can't reach the leader at its advertised address");
    assert!(format!("{refused:#}").contains(foreign), "{refused:#}");
    assert_eq!(cluster.leader("n1")?, "n1");

    cluster.skep("n1", &["swarm", "init", "--force-new-cluster", "--advertise-addr", &own])?;
    join(&own)?;
    // The address stops working after the join. n2 could not request the vote of n1, so n1 must stay the leader.
    let nft = |rules: &str| -> Result<()> {
        let output = cluster.lab.exec("n1", "nft")?.arg(rules).output()?;
        if output.status.success() { Ok(()) } else { bail!("{output:?}") }
    };
    nft("table inet test { chain input { type filter hook input priority 0; iifname eth0 tcp dport 2377 drop; }; }")?;
    let refused = cluster.skep("n1", &["node", "demote", "n1"]).expect_err("n2 can't be elected");
    assert!(format!("{refused:#}").contains("can't demote the leader"), "{refused:#}");
    assert_eq!(cluster.leader("n1")?, "n1");
    nft("delete table inet test")?;
    eventually("n1 is demoted", || cluster.skep("n2", &["node", "demote", "n1"]))?;
    eventually("n2 leads", || if cluster.leader("n2")? == "n2" { Ok(()) } else { bail!("another node leads") })?;
    cluster.down()
}

/// Runs the same command with all installed versions of the docker client.
fn docker_forces(cluster: &Cluster, node: &str) -> Result<()> {
    let clients = ["/usr/bin/docker", "/usr/local/bin/docker"].map(PathBuf::from);
    let mut clients = clients.iter().filter(|client| client.exists()).peekable();
    if clients.peek().is_none() {
        println!("UNTESTED: there is no docker client on this machine");
    }
    for client in clients {
        let output = std::process::Command::new("timeout")
            .arg("60")
            .arg(client)
            .args(["swarm", "init", "--force-new-cluster"])
            .env_remove("DOCKER_CONTEXT")
            .env("DOCKER_HOST", format!("unix://{}", cluster.lab.socket(node).display()))
            .output()?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && said.contains("is now a manager"), "{}: {said}", client.display());
    }
    Ok(())
}
