//! Nodes that are demoted, removed or leave, and join again.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use skep_tests::{Cluster, eventually};

#[test]
fn the_only_copy_of_the_state_is_not_demoted() -> Result<()> {
    let cluster = Cluster::up("handover", 2, 1)?;
    cluster.skep("n1", &["network", "create", "--driver", "overlay", "kept"])?;
    cluster.lab.kill("n2")?;
    cluster.skep("n1", &["node", "promote", "n2"])?;
    let refused = cluster.skep("n1", &["node", "demote", "n1"]).expect_err("n2 has no log");
    ensure!(format!("{refused:#}").contains("the only copy"), "{refused:#}");
    cluster.lab.restart("n2")?;
    eventually("the demotion", || cluster.skep("n1", &["node", "demote", "n1"]))?;
    eventually("the state on n2", || {
        ensure!(cluster.leader("n2")? == "n2");
        cluster.skep("n2", &["network", "inspect", "kept"])
    })?;
    cluster.down()
}

/// With one of three managers down, no other one can be demoted. With all three running, one can be demoted and
/// promoted again.
#[test]
fn a_demotion_that_would_lose_the_quorum_is_refused() -> Result<()> {
    let cluster = Cluster::up("demote", 3, 3)?;
    let wait_for_managers = |wanted: [&str; 3]| {
        eventually(&format!("managers that are {wanted:?}"), || {
            let list = cluster.skep("n1", &["node", "ls", "--format", "{{.Hostname}}={{.ManagerStatus}}"])?;
            let mut lines: Vec<&str> = list.lines().map(str::trim).collect();
            lines.sort_unstable();
            if lines == wanted { Ok(()) } else { bail!("{list}") }
        })
    };
    wait_for_managers(["n1=Leader", "n2=Reachable", "n3=Reachable"])?;
    cluster.lab.kill_daemon("n3")?;
    wait_for_managers(["n1=Leader", "n2=Reachable", "n3=Unreachable"])?;
    for node in ["n1", "n2"] {
        let refused = cluster.skep("n1", &["node", "demote", node]).expect_err("two of three are needed");
        let refused = format!("{refused:#}");
        assert!(refused.contains("can't be demoted now") && refused.contains("start n3 again"), "{refused}");
    }
    wait_for_managers(["n1=Leader", "n2=Reachable", "n3=Unreachable"])?;
    let empty = ["service", "create", "--detach", "--replicas", "0", "--name"];
    cluster.skep("n2", &[&empty[..], &["meanwhile", "whoami"]].concat())?;

    cluster.lab.restart("n3")?;
    wait_for_managers(["n1=Leader", "n2=Reachable", "n3=Reachable"])?;
    cluster.skep("n2", &["node", "demote", "n3"])?;
    wait_for_managers(["n1=Leader", "n2=Reachable", "n3="])?;
    eventually("a worker that says so", || {
        let answer = cluster.skep("n3", &["info", "--format", "{{.Swarm.ControlAvailable}}"])?;
        if answer.trim() == "false" { Ok(()) } else { bail!("{answer}") }
    })?;
    cluster.skep("n1", &["node", "promote", "n3"])?;
    let promoted = cluster.skep("n1", &["node", "inspect", "n3"])?;
    ensure!(promoted.contains("Reachability"), "the command has not waited: {promoted}");
    wait_for_managers(["n1=Leader", "n2=Reachable", "n3=Reachable"])?;
    // After its promotion, n3 votes again, and has the changes that were made without it.
    cluster.lab.kill_daemon("n2")?;
    eventually("a write that needs it", || cluster.skep("n3", &[&empty[..], &["after", "whoami"]].concat()))?;
    let list = cluster.skep("n3", &["service", "ls", "--format", "{{.Name}}"])?;
    assert_eq!(list.lines().collect::<BTreeSet<_>>(), BTreeSet::from(["after", "meanwhile"]));
    // Immediately after its demotion, a node can leave without `--force`, because it is a worker.
    cluster.lab.restart("n2")?;
    wait_for_managers(["n1=Leader", "n2=Reachable", "n3=Reachable"])?;
    cluster.skep("n1", &["node", "demote", "n2"])?;
    cluster.skep("n2", &["swarm", "leave"])?;
    cluster.down()
}

/// A removed manager still has the swarm's state, so it could split the swarm with `--force-new-cluster`. The error
/// must not suggest this, and the command must be refused. Its certificate must not open the Engine API of other nodes.
#[test]
fn a_removed_manager_can_not_force_a_new_cluster() -> Result<()> {
    let cluster = Cluster::up("removed", 3, 3)?;
    cluster.lab.kill("n3")?;
    let identity = cluster.lab.data_dir("n3").join("identity");
    wait_for_engine_answer(&cluster, &identity, "grpc-status: 0")?;
    cluster.skep("n1", &["node", "demote", "n3"])?;
    wait_for_engine_answer(&cluster, &identity, "is no longer a manager")?;
    eventually("n3 removed", || cluster.skep("n1", &["node", "rm", "n3"]))?;
    wait_for_engine_answer(&cluster, &identity, "is not part of the cluster any more")?;
    cluster.lab.restart("n3")?;
    eventually("it hears that it was removed", || {
        let refused = cluster.skep("n3", &["node", "ls"]).expect_err("nobody leads it");
        let told = format!("{refused:#}");
        let right = told.contains("this node was removed from the swarm") && told.contains("skep swarm leave --force");
        ensure!(right && !told.contains("force-new-cluster"), "{told}");
        Ok(())
    })?;
    let refused = cluster.skep("n3", &["swarm", "init", "--force-new-cluster"]).expect_err("the swarm is well");
    assert!(format!("{refused:#}").contains("this node was removed from the swarm"), "{refused:#}");
    cluster.assert_node_count("n1", 2)?;
    // The command that the error suggests works.
    cluster.skep("n3", &["swarm", "leave", "--force"])?;
    let token = cluster.skep("n1", &["swarm", "join-token", "--quiet", "worker"])?;
    let manager = format!("{}:2377", cluster.lab.address("n1")?);
    cluster.skep("n3", &["swarm", "join", "--token", token.trim(), &manager])?;
    cluster.assert_node_count("n1", 3)?;
    cluster.down()
}

/// Connects to the Engine API of n2 with only the files of an `identity` directory, until the response has this text.
fn wait_for_engine_answer(cluster: &Cluster, identity: &Path, expected: &str) -> Result<()> {
    let url = format!("https://{}:7946/skep.v1.NodeApi/OpenConnection", cluster.lab.address("n2")?);
    let options = "--silent --show-error --insecure --http2 --noproxy * --max-time 20 --dump-header - --request POST \
                   --header content-type:application/grpc";
    eventually(expected, || {
        let mut curl = cluster.lab.exec("outside", "curl")?;
        curl.args(options.split_whitespace()).arg(&url);
        let output =
            curl.arg("--cert").arg(identity.join("node.crt")).arg("--key").arg(identity.join("node.key")).output()?;
        ensure!(String::from_utf8_lossy(&output.stdout).replace("%20", " ").contains(expected), "{output:?}");
        Ok(())
    })
}

/// A heartbeat interval of one minute: without a message from the node, its loss would only be noticed after three
/// minutes.
#[test]
fn a_leaving_node_is_down_immediately() -> Result<()> {
    let cluster = Cluster::up("leaving", 2, 1)?;
    cluster.skep("n1", &["swarm", "update", "--dispatcher-heartbeat", "60s"])?;
    cluster.web(4)?;
    cluster.skep("n2", &["swarm", "leave"])?;
    eventually("n2 gone", || cluster.skep("n1", &["node", "rm", "n2"]))?;
    let tasks = cluster.wait_for_tasks("n1", "web", 4)?;
    ensure!(tasks.values().all(|node| node == "n1"), "{tasks:?}");
    cluster.assert_node_count("n1", 1)?;

    // Without a manager, the node leaves with a warning.
    let token = cluster.skep("n1", &["swarm", "join-token", "--quiet", "worker"])?;
    cluster.skep("n2", &["swarm", "join", "--token", token.trim(), &format!("{}:2377", cluster.lab.address("n1")?)])?;
    cluster.lab.kill_daemon("n1")?;
    let left = cluster.lab.skep("n2", &["swarm", "leave"])?;
    let has_warned = String::from_utf8_lossy(&left.stderr).contains("no manager has confirmed");
    ensure!(left.status.success() && has_warned, "{left:?}");
    cluster.lab.restart("n1")?;
    cluster.down()
}

/// Each node that leaves changes the assignments of the others, while these are leaving.
#[test]
fn the_managers_learn_of_all_nodes_that_leave_together() -> Result<()> {
    let cluster = Cluster::up("exodus", 5, 1)?;
    cluster.load_shell("n1")?;
    let create = "service create --detach --name web --replicas 10 --publish 8080:80 busybox httpd -f";
    cluster.skep("n1", &create.split(' ').collect::<Vec<_>>())?;
    cluster.wait_for_tasks("n1", "web", 10)?;
    let workers = ["n2", "n3", "n4", "n5"];
    std::thread::scope(|scope| {
        let lab = &cluster.lab;
        let leaves = workers.map(|node| scope.spawn(move || lab.skep_ok(node, &["swarm", "leave"])));
        for replicas in (10..=14).rev() {
            cluster.skep("n1", &["service", "scale", "--detach", &format!("web={replicas}")])?;
        }
        leaves.into_iter().try_for_each(|leave| leave.join().expect("the thread has panicked").map(drop))
    })?;
    eventually("the nodes to be down because they have left", || {
        let reasons =
            cluster.skep("n1", &[&["node", "inspect", "--format", "{{.Status.Message}}"], &workers[..]].concat())?;
        ensure!(reasons.matches("left the swarm").count() == workers.len(), "{reasons}");
        Ok(())
    })?;
    cluster.down()
}

/// Containers of a leaving node have their stop grace period. Neither `swarm leave` nor joining another swarm waits for
/// it.
#[test]
fn leaving_does_not_wait_for_stopping_tasks() -> Result<()> {
    const GRACE: Duration = Duration::from_secs(8);
    let cluster = Cluster::up("leave", 2, 1)?;
    cluster.load_shell("n2")?;
    let deaf = "trap '' TERM; while :; do sleep 1; done";
    let options = ["--detach", "--name", "deaf", "--replicas", "2", "--constraint", "node.hostname==n2"];
    let grace = ["--stop-grace-period", "8s", "busybox", "sh", "-c", deaf];
    cluster.skep("n1", &[&["service", "create"], &options[..], &grace].concat())?;
    cluster.wait_for_tasks("n1", "deaf", 2)?;
    let on_n2 = || containers(cluster.name(), "n2");
    let token = cluster.skep("n1", &["swarm", "join-token", "--quiet", "worker"])?;
    let manager = format!("{}:2377", cluster.lab.address("n1")?);

    let begun = Instant::now();
    cluster.skep("n2", &["swarm", "leave", "--force"])?;
    let left = begun.elapsed();
    ensure!(left < GRACE / 2, "leaving took {left:?}");
    let stopping = on_n2()?;
    ensure!(!stopping.is_empty(), "the containers had no grace period");
    cluster.skep("n2", &["swarm", "join", "--token", token.trim(), &manager])?;
    println!("left after {left:?}, joined after {:?}", begun.elapsed());
    // The node gets new tasks while the containers of the old ones are stopping.
    eventually("the old containers to end", || {
        let left: Vec<String> = on_n2()?.into_iter().filter(|process| stopping.contains(process)).collect();
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })?;
    println!("the old containers had ended after {:?}", begun.elapsed());
    ensure!(begun.elapsed() >= GRACE, "they were killed after {:?}", begun.elapsed());
    cluster.wait_for_tasks("n1", "deaf", 2)?;

    // If the daemon is killed while these containers are stopping, the next daemon removes them.
    cluster.skep("n2", &["swarm", "leave", "--force"])?;
    cluster.lab.kill_daemon("n2")?;
    ensure!(!on_n2()?.is_empty(), "the containers ended with the daemon");
    cluster.lab.restart("n2")?;
    eventually("nothing to be left", || {
        let left = on_n2()?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })?;
    cluster.down()
}

/// The addresses of a removed worker are assigned to other nodes. So it must stop its tasks, and `skep info` must show
/// the reason.
#[test]
fn a_removed_worker_stops_its_tasks_and_reports_the_removal() -> Result<()> {
    let cluster = Cluster::up("expelled", 3, 1)?;
    cluster.web(6)?;
    let on_n3 = || containers(cluster.name(), "n3");
    ensure!(!on_n3()?.is_empty(), "no task of six is on n3");
    cluster.skep("n1", &["node", "rm", "--force", "n3"])?;
    let wait_for_error = |by: &str| {
        eventually(by, || {
            let format = "{{.Swarm.LocalNodeState}} {{.Swarm.Error}}";
            let said = cluster.skep("n3", &["info", "--format", format])?;
            ensure!(said.starts_with("error ") && said.contains("removed from the swarm"), "{said}");
            Ok(())
        })
    };
    wait_for_error("n3 to say that it was removed")?;
    let ended = || {
        eventually("its containers to end", || {
            let left = on_n3()?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })
    };
    ended()?;
    eventually("its wires to go", || {
        let listed = cluster.lab.exec("n3", "ip")?.args(["-brief", "link"]).output()?;
        let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
        let mut links: Vec<&str> = listed.lines().filter_map(|line| line.split(['@', ' ']).next()).collect();
        links.sort_unstable();
        ensure!(links == ["eth0", "lo"], "{listed}");
        Ok(())
    })?;
    cluster.wait_for_tasks("n1", "web", 6)?;
    // A restarted daemon still reports the removal.
    cluster.lab.restart("n3")?;
    wait_for_error("a new daemon to say so too")?;
    cluster.skep("n3", &["swarm", "leave"])?;
    let token = cluster.skep("n1", &["swarm", "join-token", "--quiet", "worker"])?;
    let manager = format!("{}:2377", cluster.lab.address("n1")?);
    cluster.skep("n3", &["swarm", "join", "--token", token.trim(), &manager])?;
    cluster.skep("n1", &["service", "scale", "--detach", "web=12"])?;
    let tasks = cluster.wait_for_tasks("n1", "web", 12)?;
    ensure!(tasks.values().any(|node| node == "n3"), "{tasks:?}");
    cluster.wait_until_reachable(12)?;
    // The worker is removed while its daemon is down and its stored assignments are lost. The new daemon must still
    // stop the containers.
    cluster.lab.kill_daemon("n3")?;
    cluster.skep("n1", &["node", "rm", "--force", "n3"])?;
    ensure!(!on_n3()?.is_empty(), "the containers ended with the daemon");
    std::fs::remove_file(format!("/run/skep-lab/{}/n3/r/assignments", cluster.name()))?;
    cluster.lab.restart("n3")?;
    wait_for_error("n3 to say that it was removed meanwhile")?;
    ended()?;
    cluster.down()
}

/// The processes in the containers of a node, as directories in `/proc`.
fn containers(lab: &str, node: &str) -> Result<Vec<String>> {
    let (of_node, of_supervisors) = (format!("/skep-lab-{lab}/{node}/"), format!("/{node}/shims"));
    let in_container = |cgroup: &str| cgroup.contains(&of_node) && !cgroup.ends_with(&of_supervisors);
    let processes = std::fs::read_dir("/proc")?.flatten().map(|process| process.path());
    let inside = processes.filter(|process| {
        std::fs::read_to_string(process.join("cgroup")).is_ok_and(|cgroups| cgroups.lines().any(in_container))
    });
    Ok(inside.map(|process| process.display().to_string()).collect())
}
