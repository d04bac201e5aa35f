//! Networks that get further subnets while their tasks run.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use anyhow::{Result, ensure};
use skep_lab::Stage;
use skep_tests::{Cluster, DEADLINE, Load, artifact, eventually};

use crate::routes::HttpClient;

/// Subnets have five addresses here, and the third node gets its own in an added one.
#[test]
fn networks_grow_without_a_restart_or_a_failed_request() -> Result<()> {
    let cluster = Cluster::staged("growth", 3, 1, Stage::Daemons)?;
    let on = |node: &str, words: &str| cluster.skep(node, &words.split(' ').collect::<Vec<_>>());
    let manager = cluster.lab.address("n1")?;
    on(
        "n1",
        &format!(
            "swarm init --advertise-addr {manager} --default-addr-pool 10.20.0.0/16 --default-addr-pool-mask-length 29"
        ),
    )?;
    let join = format!("swarm join --token {} {manager}", on("n1", "swarm join-token --quiet worker")?.trim());
    on("n1", &format!("image load --input {}", artifact("whoami.tar")?.display()))?;
    on("n2", &join)?;
    on("n1", "network create --driver overlay --attachable net")?;
    on("n1", "service create --name web --publish 8080:80 --network net --label skep.http=web.test whoami")?;
    let first = cluster.wait_for_tasks("n1", "web", 1)?;
    for change in ["address add 10.99.0.1/24 dev eth0", "route add 10.98.0.0/24 via 10.99.0.2"] {
        ensure!(cluster.lab.exec("n2", "ip")?.args(change.split(' ')).status()?.success());
    }

    let load = Load::start(&cluster.lab, &[cluster.published_address("n1")?, cluster.published_address("n2")?]);
    on("n1", "service scale web=6")?;
    on("n3", &join)?;
    on("n1", "service scale web=12")?;
    let all = cluster.wait_for_tasks("n1", "web", 12)?;
    cluster.wait_until_reachable(12)?;
    let (sent, failed) = load.stop();
    ensure!(failed.is_empty(), "of {sent} requests: {failed:?}");
    ensure!(first.keys().all(|task| all.contains_key(task)), "a task was replaced");
    for network in ["ingress", "net"] {
        let subnets = on("n1", &format!("network inspect {network}"))?.matches("\"Subnet\"").count();
        ensure!(subnets >= 3, "{network} has {subnets} subnets");
    }

    // Routers and containers reach the tasks in all subnets.
    let http_client = HttpClient::new(&cluster)?;
    for node in cluster.lab.nodes() {
        eventually(&format!("all tasks through the router of {node}"), || {
            let answers = http_client.curl(&node, "--insecure --fail --max-time 5 https://web.test/?n=[1-48]")?;
            let tasks: std::collections::BTreeSet<_> =
                answers.lines().filter(|line| line.starts_with("Hostname")).collect();
            ensure!(tasks.len() == 12 && !answers.contains("curl:"), "{answers}");
            Ok(())
        })?;
    }
    cluster.load_shell("n3")?;
    let script = "for n in $(seq 24); do timeout 5 wget -qO /dev/null http://web/ || exit; done";
    cluster.skep("n3", &["run", "--rm", "--network", "net", "busybox", "sh", "-c", script])?;

    for subnet in ["10.99.0.0/24", "10.98.0.0/24"] {
        eventually("the managers know the subnet that n2 got while it ran", || {
            let Err(error) = on("n1", &format!("network create --driver overlay --subnet {subnet} late")) else {
                on("n1", "network rm late")?;
                anyhow::bail!("{subnet} was accepted");
            };
            ensure!(format!("{error:#}").contains("a local subnet of node n2"), error);
            Ok(())
        })?;
    }
    cluster.down()
}

/// Above 32 nodes, a node without a task gets only a part of the ingress network. Lists of tasks have pages of 1,000.
#[test]
fn all_nodes_of_a_large_cluster_publish_a_port_and_all_tasks_are_listed() -> Result<()> {
    let cluster = Cluster::up("large", 34, 1)?;
    let on = |words: &str| cluster.skep("n1", &words.split(' ').collect::<Vec<_>>());
    on(&format!("image load --input {}", artifact("whoami.tar")?.display()))?;
    on("service create --name web --publish 8080:80 --constraint node.hostname==n2 whoami")?;
    cluster.wait_until_reachable(1)?;
    on("service update --constraint-rm node.hostname==n2 --constraint-add node.hostname==n34 web")?;
    cluster.wait_until_reachable(1)?;

    on("service create --detach --name waiting --replicas 2100 --constraint node.hostname==none whoami")?;
    eventually("each task in the list once", || {
        let tasks = skep_tests::api(&cluster.lab.socket("n1"), "/tasks")?;
        let ids: Vec<_> = tasks.as_array().into_iter().flatten().filter_map(|task| task["ID"].as_str()).collect();
        let distinct = ids.iter().collect::<std::collections::BTreeSet<_>>().len();
        ensure!([ids.len(), distinct] == [2102; 2], "{} tasks, {distinct} distinct", ids.len());
        Ok(())
    })?;

    // One more client than there are turns. It begins only when the node has disconnected one that does not read.
    let stall = |_| {
        let mut client = UnixStream::connect(cluster.lab.socket("n1"))?;
        client.set_read_timeout(Some(DEADLINE))?;
        client.write_all(b"GET /tasks HTTP/1.1\r\nHost: skep\r\nConnection: close\r\n\r\n")?;
        client.read_exact(&mut [0]).map(|()| client)
    };
    let mut complete = 0;
    for mut client in (0..33).map(stall).collect::<std::io::Result<Vec<_>>>()? {
        let mut answer = Vec::new();
        client.read_to_end(&mut answer)?;
        complete += usize::from(answer.ends_with(b"]\r\n0\r\n\r\n"));
    }
    ensure!((1..33).contains(&complete), "{complete} lists are complete");
    cluster.down()
}
