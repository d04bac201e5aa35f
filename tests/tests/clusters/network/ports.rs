//! Published ports that are in use by other processes, and labels that limit the clients of a service.

use std::net::SocketAddr;
use std::process::{Child, Stdio};
use std::time::Instant;

use anyhow::{Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, DEADLINE, REQUEST_TIMEOUT, eventually};

/// A process of a node that listens on a port, until its first connection or the end of the lab.
struct Listener(Child);

impl Listener {
    fn start(cluster: &Cluster, node: &str, port: &str) -> Result<Self> {
        let mut command = cluster.lab.exec(node, "busybox")?;
        // For IPv4 only: the daemon has the IPv6 side of a published port.
        let listener = Self(command.args(["nc", "-l", "-p", port, "0.0.0.0"]).stdin(Stdio::null()).spawn()?);
        eventually("somebody listens", || {
            let listed = cluster.lab.exec(node, "busybox")?.args(["netstat", "-ltn"]).output()?;
            ensure!(
                String::from_utf8_lossy(&listed.stdout).contains(&format!("0.0.0.0:{port} ")),
                "nothing listens on {port}"
            );
            Ok(())
        })?;
        Ok(listener)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn create(cluster: &Cluster, words: &str) -> Result<()> {
    let words: Vec<&str> = "service create --detach".split(' ').chain(words.split_whitespace()).collect();
    cluster.skep("n1", &words).map(|_| ())
}

/// Removes a node from the swarm. Returns the token for joining as a manager.
fn remove_node(cluster: &Cluster, node: &str) -> Result<String> {
    cluster.skep(node, &["swarm", "leave"])?;
    cluster.skep("n1", &["node", "rm", "--force", node])?;
    Ok(cluster.skep("n1", &["swarm", "join-token", "--quiet", "manager"])?.trim().to_owned())
}

/// A manager can't use a published port, because packets to this port are redirected to the service.
#[test]
fn a_manager_can_not_listen_on_a_published_port() -> Result<()> {
    let cluster = Cluster::up("portjoin", 2, 1)?;
    create(&cluster, "--name web --publish 2399:80 whoami")?;
    cluster.wait_for_tasks("n1", "web", 1)?;
    let token = remove_node(&cluster, "n2")?;
    let listen = format!("{}:2399", cluster.lab.address("n2")?);
    let remote = format!("{}:2377", cluster.lab.address("n1")?);
    let refused = cluster.skep("n2", &["swarm", "join", "--token", &token, "--listen-addr", &listen, &remote]);
    let error = format!("{:#}", refused.unwrap_err());
    ensure!(error.contains("port 2399/tcp is published by service web"), "{error}");
    cluster.assert_node_count("n1", 1)?;
    let info = cluster.skep("n2", &["info", "--format", "{{.Swarm.LocalNodeState}}"])?;
    ensure!(info.trim() == "inactive", "{info}");
    cluster.skep("n2", &["swarm", "join", "--token", &token, &remote])?;
    cluster.down()
}

/// A manager that the other managers can't reach must not join. The error says so, and no state remains on either side.
#[test]
fn an_unreachable_manager_can_not_join() -> Result<()> {
    let cluster = Cluster::up("unreached", 2, 1)?;
    let token = remove_node(&cluster, "n2")?;
    let join = ["swarm", "join", "--token", &token];
    let own = cluster.lab.address("n2")?;
    let remote = format!("{}:2377", cluster.lab.address("n1")?);
    // An unused port, and an unused address.
    for advertise in [format!("{own}:2444"), format!("{}:2377", own.rsplit_once('.').unwrap().0.to_owned() + ".99")] {
        let begun = Instant::now();
        let words = ["--advertise-addr", &advertise, "--listen-addr", &own, &remote];
        let refused = cluster.skep("n2", &[&join[..], &words[..]].concat());
        let error = format!("{:#}", refused.unwrap_err());
        ensure!(error.contains(&format!("reach the new manager at {advertise}")), "{error}");
        ensure!(error.contains("--advertise-addr") && !error.contains("node rm"), "{error}");
        ensure!(begun.elapsed() < DEADLINE, "{:?}", begun.elapsed());
        cluster.assert_node_count("n1", 1)?;
    }
    // The managers are unreachable, because packets are dropped. The node joins when they answer.
    cluster.lab.partition(&["n1".to_owned(), "n2".to_owned()])?;
    let begun = Instant::now();
    let error = format!("{:#}", cluster.skep("n2", &[&join[..], &[&remote]].concat()).unwrap_err());
    ensure!(error.contains(&remote) && error.contains("will continue in the background"), "{error}");
    ensure!(begun.elapsed() < DEADLINE, "{:?}", begun.elapsed());
    let state = || cluster.skep("n2", &["info", "--format", "{{.Swarm.LocalNodeState}}"]);
    assert_eq!(state()?.trim(), "pending");
    // The next daemon continues.
    cluster.lab.restart_daemon("n2")?;
    assert_eq!(state()?.trim(), "pending");
    cluster.lab.heal()?;
    eventually("the node in the swarm", || {
        ensure!(state()?.trim() == "active");
        Ok(())
    })?;
    cluster.assert_node_count("n1", 2)?;
    cluster.down()
}

/// A node can join through a manager that is not the leader. If it advertises the address of another manager, the error
/// names that manager.
#[test]
fn a_manager_can_join_through_a_follower() -> Result<()> {
    let cluster = Cluster::up("through", 4, 3)?;
    let token = remove_node(&cluster, "n4")?;
    let leader = cluster.leader("n1")?;
    let follower = cluster.lab.nodes().into_iter().find(|node| *node != leader && node != "n4").unwrap();
    let join = ["swarm", "join", "--token", &token];
    for (remote, taken) in [(&follower, &follower), (&follower, &leader), (&leader, &leader)] {
        let (remote, address) = (cluster.lab.address(remote)?, format!("{}:2377", cluster.lab.address(taken)?));
        let own = cluster.lab.address("n4")?;
        let refused = cluster
            .skep("n4", &[&join[..], &["--advertise-addr", &address, "--data-path-addr", &own, &remote]].concat());
        let error = format!("{:#}", refused.unwrap_err());
        ensure!(error.contains(&format!("address {address} belongs to manager {taken}")), "{error}");
        cluster.assert_node_count("n1", 3)?;
    }
    cluster.skep("n4", &[&join[..], &[&cluster.lab.address(&follower)?]].concat())?;
    let managers = cluster.skep("n4", &["node", "ls", "--format", "{{.ManagerStatus}}"])?;
    ensure!(managers.matches("Reachable").count() == 3, "{managers}");
    cluster.down()
}

#[test]
fn a_port_in_use_is_an_error_and_a_later_listener_a_warning() -> Result<()> {
    let cluster = Cluster::up("ports", 2, 1)?;
    let _listener = Listener::start(&cluster, "n2", "8081")?;
    let _other = Listener::start(&cluster, "n2", "8082")?;
    create(
        &cluster,
        "--name own --publish published=8081,target=80,mode=host --constraint node.role==worker \
         --restart-delay 500ms whoami",
    )?;
    eventually("a refusal that names port and process", || {
        let tasks = cluster.skep("n1", &["service", "ps", "--no-trunc", "--format", "{{.Error}}", "own"])?;
        ensure!(tasks.contains("address already in use: port 8081/tcp is in use on this node by busybox"), "{tasks}");
        Ok(())
    })?;
    // The ingress network needs the port on every node.
    let refused = create(&cluster, "--name mesh --publish published=8082,target=80 whoami");
    let error = format!("{:#}", refused.unwrap_err());
    ensure!(
        error.contains("port '8082' is already in use by busybox (pid ") && error.contains("on node n2"),
        "{error}"
    );
    create(&cluster, "--name mesh --publish published=8083,target=80 whoami")?;
    let _late = Listener::start(&cluster, "n2", "8083")?;
    eventually("a warning on that node", || {
        let info = cluster.skep("n2", &["info", "--format", "{{json .Warnings}}"])?;
        ensure!(info.contains("port 8083/tcp is in use on this node by busybox"), "{info}");
        Ok(())
    })?;
    let elsewhere = cluster.skep("n1", &["info", "--format", "{{json .Warnings}}"])?;
    ensure!(!elsewhere.contains("8083"), "{elsewhere}");
    // The service's own port is no conflict when the service is updated.
    cluster.skep("n1", &["service", "update", "--detach", "--label-add", "a=b", "mesh"])?;
    // The listener exits after its first connection. Killing its parent process would not stop it.
    let asked = cluster.lab.exec("n2", "busybox")?.args(["nc", "127.0.0.1", "8081"]).stdin(Stdio::null()).status()?;
    ensure!(asked.success(), "nothing listened");
    eventually("the port free, the task there", || cluster.wait_for_tasks("n1", "own", 1))?;
    cluster.down()
}

#[test]
fn a_label_limits_the_clients_of_a_published_port() -> Result<()> {
    let cluster = Cluster::up("sources", 2, 1)?;
    let label = |ranges: &str| format!("skep.allow-from={ranges}");
    for (name, port) in [("mesh", "8080:80"), ("host", "mode=host,published=8081,target=80")] {
        let line = format!("--name {name} --mode global --publish {port} --label {} whoami", label("203.0.113.0/24"));
        create(&cluster, &line)?;
        cluster.wait_for_tasks("n1", name, 2)?;
    }
    let ask = |from: &str, node: &str, port: u16| {
        let address = SocketAddr::new(cluster.lab.address(node)?.parse()?, port);
        cluster.lab.ask(from, address, REQUEST_TIMEOUT).map(drop)
    };
    for port in [8080, 8081] {
        // Connections from the node itself are always allowed.
        eventually("the node's own request", || ask("n2", "n2", port))?;
        ensure!(ask(OUTSIDE, "n2", port).is_err(), "{port} answers a client outside the range");
        ensure!(ask("n1", "n2", port).is_err(), "{port} answers another node");
    }
    let allowed = label(&cluster.lab.address(OUTSIDE)?);
    for (name, port) in [("mesh", 8080), ("host", 8081)] {
        cluster.skep("n1", &["service", "update", "--detach", "--label-add", &allowed, name])?;
        eventually("an answer", || ask(OUTSIDE, "n2", port))?;
        ensure!(ask("n1", "n2", port).is_err(), "{port} answers another node");
    }
    cluster.down()
}

/// The network's first subnet is too small for all tasks.
#[test]
fn a_label_limits_the_callers_of_a_service() -> Result<()> {
    let cluster = Cluster::up("callers", 2, 1)?;
    cluster.load_shell("n2")?;
    let network = "network create --driver overlay --attachable --subnet 10.71.0.0/29 --subnet 10.72.0.0/24 app";
    cluster.skep("n1", &network.split(' ').collect::<Vec<_>>())?;
    create(&cluster, "--name db --replicas 8 --network app --label skep.allow-callers=front whoami")?;
    cluster.wait_for_tasks("n1", "db", 8)?;
    let call = |options: &[&str]| {
        // `&& true` keeps the shell as process 1, because a process 1 ignores signals, such as that of `timeout`.
        let program = ["busybox", "sh", "-c", "timeout 3 wget -qO- http://db/ && true"];
        cluster.skep("n2", &[&["run", "--rm", "--network", "app"], options, &program].concat())
    };
    eventually("an answer to a caller that is allowed", || call(&["--network-alias", "front"]).map(drop))?;
    ensure!(call(&[]).is_err(), "db answers a caller that is not allowed");
    cluster.skep("n1", &["service", "update", "--detach", "--label-rm", "skep.allow-callers", "db"])?;
    eventually("an answer to everybody", || call(&[]).map(drop))?;
    cluster.down()
}
