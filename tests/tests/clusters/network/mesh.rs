//! The routing mesh and virtual addresses: which requests are answered, by which tasks, and with which client address.

use std::collections::{BTreeSet, VecDeque};
use std::net::UdpSocket;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use skep_lab::layout::OUTSIDE;
use skep_net_kernel::ns::Namespace;
use skep_tests::{Cluster, Load, REQUEST_TIMEOUT, eventually, request};

#[test]
fn the_mesh_keeps_the_clients_address() -> Result<()> {
    let cluster = Cluster::up("mesh", 3, 1)?;
    cluster.web(3)?;
    cluster.wait_until_reachable(3)?;
    let outside = cluster.lab.address(OUTSIDE)?;
    for node in cluster.lab.nodes() {
        let (own, address) = (cluster.lab.address(&node)?, cluster.published_address(&node)?);
        for _ in 0..6 {
            assert_eq!(
                cluster.lab.ask(OUTSIDE, address, REQUEST_TIMEOUT)?.client,
                outside,
                "from outside through {node}"
            );
            assert_eq!(cluster.lab.ask(&node, address, REQUEST_TIMEOUT)?.client, own, "from {node} to its own address");
            // For 127.0.0.0/8, the client address is not preserved, because other nodes can't answer to a loopback
            // address.
            cluster
                .lab
                .ask(&node, "127.0.0.1:8080".parse()?, REQUEST_TIMEOUT)
                .with_context(|| format!("localhost of {node}"))?;
        }
    }
    cluster.skep(
        "n1",
        &["service", "create", "--detach", "--name", "client", "--network", "net", "whoami", "client", "http://web/"],
    )?;
    eventually("an answer by name", || {
        let log = cluster.skep("n1", &["service", "logs", "--raw", "client"])?;
        if log.lines().any(|line| line.contains(" 200 ")) { Ok(()) } else { bail!("{log}") }
    })?;
    udp(&cluster)?;
    firewall_of_the_guide(&cluster)?;
    cluster.down()
}

/// The guide's example admits the clients of its subnet, and no others.
fn firewall_of_the_guide(cluster: &Cluster) -> Result<()> {
    let guide = include_str!("../../../../docs/guides/networks.md");
    let (rules, _) = guide.split_once("```nft\n").and_then(|(_, rest)| rest.split_once("```")).context("no example")?;
    for (node, subnet, admitted) in [("n1", "192.168.0.0/16", true), ("n2", "198.51.100.0/24", false)] {
        let output = cluster.lab.exec(node, "nft")?.arg(rules.replace("192.168.0.0/16", subnet)).output()?;
        ensure!(output.status.success(), "{output:?}");
        let answer = cluster.lab.ask(OUTSIDE, cluster.published_address(node)?, REQUEST_TIMEOUT);
        assert_eq!(answer.is_ok(), admitted, "{subnet}: {:?}", answer.err());
    }
    Ok(())
}

/// UDP through every node: the answer comes from the requested address, and contains the client's address.
fn udp(cluster: &Cluster) -> Result<()> {
    cluster.skep(
        "n1",
        &["service", "create", "--detach", "--name", "echo", "--replicas", "2", "--publish", "9090:80/udp", "whoami"],
    )?;
    cluster.wait_for_tasks("n1", "echo", 2)?;
    let outside = cluster.lab.address(OUTSIDE)?;
    let machine = PathBuf::from(format!("/proc/{}/ns/net", cluster.lab.init(OUTSIDE)?.pid));
    for node in cluster.lab.nodes() {
        let target = format!("{}:9090", cluster.lab.address(&node)?);
        eventually(&format!("udp through {node}"), || {
            let (target, own) = (target.clone(), format!("{outside}:0"));
            let answer = Namespace::open(&machine)?.run(move || -> std::io::Result<String> {
                let socket = UdpSocket::bind(own)?;
                socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
                // A connected socket only receives answers from the requested address.
                socket.connect(target)?;
                socket.send(b"hello")?;
                let mut buffer = [0; 512];
                let n = socket.recv(&mut buffer)?;
                Ok(String::from_utf8_lossy(&buffer[..n]).into_owned())
            })??;
            if answer.contains(&outside) && answer.contains("hello") { Ok(()) } else { bail!("answer {answer:?}") }
        })?;
    }
    Ok(())
}

/// Each task starts to listen one second after its process has started, like many servers.
#[test]
fn updates_of_servers_that_start_slowly_lose_no_request() -> Result<()> {
    let cluster = Cluster::up("slow", 3, 1)?;
    let create = "service create --detach --name web --replicas 3 --publish 8080:80 whoami --delay 1s";
    cluster.skep("n1", &create.split(' ').collect::<Vec<_>>())?;
    cluster.wait_until_reachable(3)?;
    let addresses: Vec<_> =
        cluster.lab.nodes().iter().map(|node| cluster.published_address(node)).collect::<Result<_>>()?;
    let load = Load::start(&cluster.lab, &addresses);
    load.more(200)?;
    for order in ["stop-first", "start-first"] {
        let before = cluster.wait_for_tasks("n1", "web", 3)?;
        cluster.skep("n1", &["service", "update", "--force", "--update-order", order, "web"])?;
        let after = cluster.wait_for_tasks("n1", "web", 3)?;
        assert!(after.keys().all(|task| !before.contains_key(task)), "{before:?} {after:?}");
    }
    let (sent, failed) = load.stop();
    assert!(failed.is_empty(), "{} of {sent} requests failed: {failed:?}", failed.len());
    cluster.down()
}

/// Fails requests and the health check during the first second.
const UNHEALTHY_AT_FIRST: &str = "mkdir /www; (sleep 1; echo ok > /www/index.html) & exec httpd -f -p 80 -h /www";

#[test]
fn only_healthy_tasks_get_requests() -> Result<()> {
    let cluster = Cluster::up("health", 2, 1)?;
    for node in cluster.lab.nodes() {
        cluster.load_shell(&node)?;
    }
    let create = "service create --detach --name web --replicas 3 --publish 8080:80 --update-order start-first \
        --stop-signal KILL --health-start-period 20s --health-interval 200ms --health-retries 2 --restart-delay 100ms \
        --health-cmd";
    let check = "test -e /www/index.html -a ! -e /sick";
    let arguments =
        [&create.split_whitespace().collect::<Vec<_>>()[..], &[check, "busybox", "sh", "-c", UNHEALTHY_AT_FIRST]];
    cluster.skep("n1", &arguments.concat())?;
    let before = cluster.wait_for_tasks("n1", "web", 3)?;
    let addresses: Vec<_> =
        cluster.lab.nodes().iter().map(|node| cluster.published_address(node)).collect::<Result<_>>()?;
    for address in &addresses {
        eventually("an answer", || cluster.lab.get(OUTSIDE, *address, REQUEST_TIMEOUT))?;
    }
    let load = Load::start(&cluster.lab, &addresses);
    load.more(200)?;
    cluster.skep("n1", &["service", "update", "--force", "web"])?;
    let after = cluster.wait_for_tasks("n1", "web", 3)?;
    assert!(after.keys().all(|task| !before.contains_key(task)), "{before:?} {after:?}");

    // A task that becomes unhealthy completes its active requests, and is replaced.
    let (task, node) = after.first_key_value().context("no task")?;
    let list = ["ps", "--quiet", "--filter", &format!("label=com.docker.swarm.task.id={task}")];
    let container = cluster.skep(node, &list)?;
    cluster.skep(node, &["exec", container.trim(), "touch", "/sick"])?;
    eventually("another task", || {
        let tasks = cluster.wait_for_tasks("n1", "web", 3)?;
        ensure!(!tasks.contains_key(task), "{tasks:?}");
        Ok(())
    })?;
    let shown = cluster.skep("n1", &["service", "ps", "--no-trunc", "--format", "{{.ID}} {{.Error}}", "web"])?;
    assert!(shown.lines().any(|line| line.starts_with(task) && line.contains("unhealthy container")), "{shown}");

    // An update whose tasks never become healthy is paused, and the old tasks keep serving.
    let kept = cluster.wait_for_tasks("n1", "web", 3)?;
    let worse = ["service", "update", "--detach", "--health-start-period", "0s", "--health-cmd", "false", "web"];
    cluster.skep("n1", &worse)?;
    eventually("a paused update", || {
        let state = cluster.skep("n1", &["service", "inspect", "--format", "{{.UpdateStatus.State}}", "web"])?;
        ensure!(state.trim() == "paused", "{state}");
        Ok(())
    })?;
    assert_eq!(cluster.wait_for_tasks("n1", "web", 3)?, kept);
    let (sent, failed) = load.stop();
    assert!(failed.is_empty(), "{} of {sent} requests failed: {failed:?}", failed.len());
    cluster.down()
}

#[test]
fn scaling_under_load_loses_no_request() -> Result<()> {
    let cluster = Cluster::up("scale", 3, 1)?;
    cluster.web(3)?;
    cluster.wait_until_reachable(3)?;
    let addresses: Vec<_> =
        cluster.lab.nodes().iter().map(|node| cluster.published_address(node)).collect::<Result<_>>()?;
    let load = Load::start(&cluster.lab, &addresses);
    load.more(200)?;
    for replicas in [6, 2] {
        cluster.skep("n1", &["service", "scale", "--detach", &format!("web={replicas}")])?;
        cluster.wait_for_tasks("n1", "web", replicas)?;
        load.more(200)?;
    }
    let (sent, failed) = load.stop();
    assert!(failed.is_empty(), "{} of {sent} requests failed: {failed:?}", failed.len());
    cluster.down()
}

/// Creates and removes many services of a network, and kills a node's daemon meanwhile. Then the node's kernel must
/// have exactly the addresses of the remaining services.
#[test]
fn the_kernel_has_exactly_the_remaining_addresses_after_many_changes() -> Result<()> {
    const SERVICES: usize = 500;
    const LEFT: usize = 5;
    let cluster = Cluster::up("changes", 2, 1)?;
    cluster.web(2)?;
    // A global service, so that every node has the network.
    let everywhere = "service create --detach --name everywhere --mode global --network net whoami";
    cluster.skep("n1", &everywhere.split(' ').collect::<Vec<_>>())?;
    let socket = cluster.lab.socket("n1");
    let ask = |method: &str, path: &str, body: Option<&serde_json::Value>| {
        let (status, answer) = request(UnixStream::connect(&socket)?, method, path, body, REQUEST_TIMEOUT)?;
        ensure!((200..300).contains(&status), "{method} {path}: {status} {answer}");
        Ok(answer)
    };
    let mut left = VecDeque::new();
    for number in 0..SERVICES {
        // Each service has a virtual address, which is configured on all nodes of the network.
        let service = json!({
            "Name": format!("s{number}"), "Mode": { "Replicated": { "Replicas": 0 } },
            "TaskTemplate": { "ContainerSpec": { "Image": "whoami" }, "Networks": [{ "Target": "net" }] },
        });
        let made = ask("POST", "/services/create", Some(&service))?;
        left.push_back(made["ID"].as_str().context("no identifier")?.to_owned());
        if left.len() > LEFT {
            ask("DELETE", &format!("/services/{}", left.pop_front().unwrap_or_default()), None)?;
        }
        match number {
            200 => cluster.lab.kill_daemon("n2")?,
            400 => drop(cluster.lab.restart("n2")?),
            _ => {}
        }
    }
    let run_dir = cluster.lab.socket("n2").parent().context("no directory")?.join("r/net/balancers");
    let list = format!("for ns in {}/*; do nsenter --net=$ns ip -o -4 address show dev br0; done", run_dir.display());
    eventually("the node shows the virtual addresses of all services, and no others", || {
        // The last service may get its address some time after its creation.
        let mut wanted = BTreeSet::new();
        for service in ask("GET", "/services", None)?.as_array().context("no list")? {
            for at in service["Endpoint"]["VirtualIPs"].as_array().into_iter().flatten() {
                wanted.extend(at["Addr"].as_str().map(|address| address.replace("/24", "/32")));
            }
        }
        let output = cluster.lab.exec("n2", "sh")?.args(["-c", &list]).output()?;
        let text = String::from_utf8(output.stdout)?;
        let shown = text.split_whitespace().filter(|word| word.ends_with("/32")).map(str::to_owned);
        let shown: BTreeSet<String> = shown.collect();
        ensure!(shown == wanted, "{shown:?}, wanted {wanted:?}");
        Ok(())
    })?;
    cluster.wait_until_reachable(2)?;
    cluster.down()
}
