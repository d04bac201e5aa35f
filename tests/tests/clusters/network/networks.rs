//! Containers that users start on overlay, macvlan and ipvlan networks, with the `docker` command.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_lab::Stage;
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, docker, eventually};

use super::nat::encryption::vxlan_packet;

/// The timeout of a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Containers on a macvlan network, in the subnet of the nodes.
fn macvlan_containers_work(cluster: &Cluster) -> Result<()> {
    let on = |node: &str, args: &[&str]| docker(&cluster.lab, node, None, args);
    let own = cluster.lab.address("n1")?;
    let (network, _) = own.rsplit_once('.').context("an address without dots")?;
    let at = |last: u8| format!("{network}.{last}");
    let (subnet, range) = (format!("{network}.0/24"), format!("{network}.240/29"));
    let create = ["network", "create", "-d", "macvlan", "--subnet", &subnet, "--ip-range", &range, "-o"];
    let unknown = on("n1", &[&create[..], &["parent=none0", "lan"]].concat());
    ensure!(unknown.is_err(), "a network was created with a missing parent interface");
    for node in ["n1", "n2"] {
        on(node, &[&create[..], &["parent=eth0", "lan"]].concat())?;
    }
    let run = ["run", "-d", "--network", "lan", "--name"];
    on("n1", &[&run[..], &["beside", "busybox", "sleep", "1000"]].concat())?;
    let chosen = ["--ip", &at(250), "--mac-address", "02:11:22:33:44:55"];
    on("n2", &[&run[..], &["chosen"], &chosen, &["busybox", "sleep", "1000"]].concat())?;
    eventually("a container on another node's link", || {
        on("n1", &["exec", "beside", "ping", "-c1", "-W2", &at(250)]).map(drop)
    })?;
    let neighbours = on("n1", &["exec", "beside", "arp", "-n"])?;
    ensure!(neighbours.contains("02:11:22:33:44:55"), "{neighbours}");
    let taken = on("n2", &["run", "--rm", "--network", "lan", "--ip", &at(250), "busybox", "true"]);
    ensure!(taken.is_err_and(|error| error.to_string().contains("already in use")));
    on("n1", &["rm", "-f", "beside"])?;
    on("n2", &["rm", "-f", "chosen"]).map(drop)
}

/// Tasks of a service on macvlan networks. Each node assigns addresses from its own part of the subnet.
fn macvlan_services_work(cluster: &Cluster) -> Result<()> {
    let on = |node: &str, args: &[&str]| docker(&cluster.lab, node, None, args);
    let own = cluster.lab.address("n1")?;
    let (network, _) = own.rsplit_once('.').context("an address without dots")?;
    for (node, range) in [("n1", "208/29"), ("n2", "216/29")] {
        let (subnet, range) = (format!("{network}.0/24"), format!("{network}.{range}"));
        let gateway = format!("{network}.200");
        let create = ["network", "create", "--config-only", "--subnet", &subnet, "--ip-range", &range];
        on(node, &[&create[..], &["--gateway", &gateway, "-o", "parent=eth0", "lan-config"]].concat())?;
    }
    let joined = on("n1", &["run", "--rm", "--network", "lan-config", "busybox", "true"]);
    ensure!(joined.is_err_and(|error| error.to_string().contains("configuration for other networks")));
    let create = ["network", "create", "-d", "macvlan", "--scope", "swarm"];
    let without = on("n1", &[&create[..], &["wide"]].concat());
    ensure!(without.is_err_and(|error| error.to_string().contains("--config-from")));
    let own = on("n1", &[&create[..], &["--config-from", "lan-config", "lan"]].concat());
    ensure!(own.is_err_and(|error| error.to_string().contains("network with name lan already exists")));
    on("n1", &[&create[..], &["--config-from", "lan-config", "wide"]].concat())?;
    let service = "service create -d --name beside --mode global --network wide busybox sleep 1000";
    on("n1", &service.split(' ').collect::<Vec<_>>())?;
    let task = |node: &str| -> Result<String> {
        let id = on(node, &["ps", "-q", "--filter", "name=beside"])?;
        ensure!(!id.is_empty(), "no task on {node}");
        Ok(id)
    };
    let addresses = |node: &str| on(node, &["exec", &task(node)?, "ip", "address"]);
    for (node, first) in [("n1", "208"), ("n2", "216")] {
        let first = format!("{network}.{first}/24");
        eventually("an address of the node's range", || {
            let found = addresses(node)?;
            ensure!(found.contains(&first), "{found}");
            Ok(())
        })?;
    }
    let far = format!("{network}.216");
    let ping = || on("n1", &["exec", &task("n1")?, "ping", "-c1", "-W2", &far]).map(drop);
    eventually("the task on the other node", ping)?;
    // A restarted daemon restores the addresses.
    cluster.lab.kill_daemon("n2")?;
    cluster.lab.restart("n2")?;
    eventually("the same task after the daemon's restart", || ping().and_then(|()| task("n2")))?;
    on("n1", &["service", "rm", "beside"])?;
    eventually("the network is free", || on("n1", &["network", "rm", "wide"]).map(drop))?;
    ["n1", "n2"].iter().try_for_each(|node| on(node, &["network", "rm", "lan-config"]).map(drop))
}

#[test]
fn the_container_of_a_task_can_be_connected_to_more_networks() -> Result<()> {
    if Command::new("docker").arg("--version").output().is_err() {
        println!("UNTESTED: network connect for tasks (there is no docker command)");
        return Ok(());
    }
    let cluster = Cluster::up("connect-task", 1, 1)?;
    let run = |line: &str| docker(&cluster.lab, "n1", None, &line.split(' ').collect::<Vec<_>>());
    cluster.load_shell("n1")?;
    for (network, driver) in [("own", "overlay --attachable"), ("added", "overlay --attachable"), ("local", "bridge")] {
        run(&format!("network create -d {driver} {network}"))?;
        run(&format!("run -d --name on-{network} --network {network} busybox sleep 1000"))?;
    }
    run(
        "service create -d --name proxy --network own --cap-add NET_ADMIN --restart-condition none -p mode=host,published=8090,target=80 busybox httpd -f",
    )?;
    cluster.wait_for_tasks("n1", "proxy", 1)?;
    let task = run("ps -q --filter name=proxy")?;
    let links = || run(&format!("exec {task} ip -o -4 address"));
    let of_service = links()?;
    let connect = |network: &str| run(&format!("network connect --alias front {network} {task}"));
    let port = format!("{}:8090", cluster.lab.address("n1")?);
    let reaches_all = || {
        for peer in ["on-own", "on-added", "on-local"] {
            run(&format!("exec {task} ping -c1 -W2 {peer}"))?;
        }
        run("exec on-added ping -c1 -W2 front")?;
        run("exec on-local ping -c1 -W2 front")?;
        let mut curl = cluster.lab.exec("outside", "curl")?;
        ensure!(curl.args(["-s", "-m", "10", &port]).output()?.status.success(), "the task's port does not answer");
        let listed = run(&format!("ps --filter id={task} --format {{{{.Networks}}}}"))?;
        ensure!(["own", "added", "local"].iter().all(|name| listed.contains(name)), "{listed}");
        Ok(())
    };
    // The networks do not get the names of interfaces that the container has created.
    for name in ["eth2", "eth3", "eth5"] {
        run(&format!("exec {task} ip link add {name} type bridge"))?;
    }
    connect("added")?;
    connect("local")?;
    eventually("the task is on all networks", reaches_all)?;
    let connected = links()?;
    for (line, reason) in [
        (format!("network connect own {task}"), "already exists"),
        (format!("network connect local {task}"), "already exists"),
        (format!("network connect none {task}"), "service update"),
        (format!("network disconnect own {task}"), "service update"),
    ] {
        let result = run(&line);
        ensure!(result.as_ref().is_err_and(|error| error.to_string().contains(reason)), "{line}: {result:?}");
    }

    // The next daemon keeps the links: their indexes and addresses stay the same.
    cluster.lab.kill_daemon("n1")?;
    cluster.lab.restart("n1")?;
    eventually("the task is still on all networks", reaches_all)?;
    ensure!(links()? == connected, "before: {connected}");
    run(&format!("network disconnect local {task}"))?;
    run(&format!("network disconnect added {task}"))?;
    ensure!(links()? == of_service, "before: {of_service}");

    // The end of the task releases its connections, so that the networks can be removed.
    connect("local")?;
    connect("added")?;
    run(&format!("kill {task} on-added on-local"))?;
    for network in ["added", "local"] {
        eventually("the network is unused", || run(&format!("network rm {network}")))?;
    }
    ensure!(connect("bridge").is_err(), "a task that has ended was connected");
    cluster.down()
}

#[test]
fn user_containers_can_join_attachable_networks() -> Result<()> {
    if Command::new("docker").arg("--version").output().is_err() {
        println!("UNTESTED: containers on attachable networks (there is no docker command)");
        return Ok(());
    }
    let cluster = Cluster::up("attachable", 2, 1)?;
    let on = |node: &str, args: &[&str]| docker(&cluster.lab, node, None, args);
    ["n1", "n2"].iter().try_for_each(|node| cluster.load_shell(node))?;
    cluster.web(2)?;
    for more in [&["--attachable", "open"][..], &["--attachable", "--internal", "inner"], &["closed"]] {
        on("n1", &[&["network", "create", "--driver", "overlay"], more].concat())?;
    }
    let refused = on("n2", &["run", "--rm", "--network", "closed", "busybox", "true"]);
    let refused = refused.err().context("a container joined a network that is not attachable")?.to_string();
    ensure!(refused.contains("not manually attachable"), "{refused}");

    // Containers on different nodes can resolve and reach each other and tasks.
    let run = ["run", "-d", "--network", "open", "--name"];
    on(
        "n2",
        &[&run[..], &["far", "--restart", "always", "--network-alias", "other", "busybox", "sleep", "1000"]].concat(),
    )?;
    on("n1", &[&run[..], &["near", "busybox", "sleep", "1000"]].concat())?;
    let ping = |node: &str, from: &str, to: &str| on(node, &["exec", from, "ping", "-c1", "-W2", to]).map(drop);
    for name in ["far", "other"] {
        eventually(name, || ping("n1", "near", name))?;
    }
    eventually("near", || ping("n2", "far", "near"))?;
    // A worker knows the networks that it is on, and no others.
    let known = on("n2", &["network", "ls", "--filter", "driver=overlay", "--format", "{{.Name}}"])?;
    ensure!(known.contains("open") && !known.contains("closed"), "{known}");
    let format = "{{.Id}} {{range .IPAM.Config}}{{.Subnet}}{{end}}";
    let inspect = |node: &str| on(node, &["network", "inspect", "--format", format, "open"]);
    ensure!(inspect("n2")? == inspect("n1")?);
    ensure!(on("n2", &["network", "inspect", "open"])?.contains("\"far\""));
    ensure!(on("n2", &["network", "rm", "open"]).is_err_and(|error| error.to_string().contains("manager")));
    // Tasks find each other by their host names, as members of a cluster do.
    let members = ["service", "create", "--detach", "--name", "members", "--replicas", "2", "--network", "open"];
    cluster
        .skep("n1", &[&members[..], &["--hostname", "member-{{.Task.Slot}}", "busybox", "sleep", "1000"]].concat())?;
    for name in ["member-1", "member-2"] {
        eventually(name, || ping("n1", "near", name))?;
    }
    cluster.skep("n1", &["service", "rm", "members"])?;
    let listed = cluster.skep("n1", &["service", "ls", "--format", "{{.Name}}"])?;
    ensure!(listed.trim() == "web", "the internal services of containers are listed: {listed}");

    // Connect a running container to a second network and disconnect it from the first. Its address on the second
    // doesn't change.
    on("n2", &["network", "connect", "inner", "far"])?;
    let address = |network: &str| {
        on(
            "n2",
            &["inspect", "-f", &format!("{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}"), "far"],
        )
    };
    let (open, inner) = (address("open")?, address("inner")?);
    ensure!(open.starts_with("10.") && inner.starts_with("10.") && open != inner, "{open} {inner}");
    on("n2", &["network", "disconnect", "open", "far"])?;
    let routes = on("n2", &["exec", "far", "ip", "route"])?;
    ensure!(!routes.contains("default"), "a container on an internal network has a default route: {routes}");

    // A container keeps running with its address when the daemon restarts, and gets an address again when it is
    // restarted.
    cluster.lab.kill_daemon("n2")?;
    cluster.lab.restart("n2")?;
    eventually("the address after the daemon's restart", || {
        let now = address("inner")?;
        ensure!(now == inner, "{now}");
        on("n2", &["exec", "far", "ip", "address"]).and_then(|links| {
            ensure!(links.contains(&inner), "{links}");
            Ok(())
        })
    })?;
    // The same if it was also connected to a local network later.
    on("n2", &["network", "create", "own"])?;
    on("n2", &["network", "connect", "own", "far"])?;
    on("n2", &["restart", "-t", "0", "far"])?;
    let links = on("n2", &["exec", "far", "ip", "address"])?;
    ensure!(links.contains(&address("inner")?), "{links}");

    // After a power failure, the container is restarted, with an address from the managers.
    cluster.lab.kill("n2")?;
    cluster.lab.restart("n2")?;
    eventually("the container runs again", || {
        let links = on("n2", &["exec", "far", "ip", "address"])?;
        ensure!(links.contains(&address("inner")?), "{links}");
        Ok(())
    })?;
    macvlan_containers_work(&cluster)?;
    macvlan_services_work(&cluster)?;
    fixed_address_and_callers_work(&cluster)?;

    // While a node is down, its containers are listed and keep their network in use, until the node is removed.
    on("n1", &["rm", "-f", "near"])?;
    cluster.lab.kill("n2")?;
    eventually("the container that keeps the network", || {
        let shown = on("n1", &["network", "inspect", "--verbose", "inner"])?;
        ensure!(shown.contains("\"far\"") && shown.contains("\"down\""), "{shown}");
        Ok(())
    })?;
    let refused = on("n1", &["network", "rm", "inner"]).err().context("a network in use was removed")?.to_string();
    ensure!(refused.contains("in use by container far (") && refused.contains(") on node n2"), "{refused}");
    cluster.skep("n1", &["node", "rm", "n2"])?;
    for network in ["open", "inner", "closed"] {
        eventually("the network is free", || on("n1", &["network", "rm", network]).map(drop))?;
    }
    cluster.down()
}

/// A container with `--ip`, and a label that limits its callers.
fn fixed_address_and_callers_work(cluster: &Cluster) -> Result<()> {
    let on = |node: &str, args: &[&str]| docker(&cluster.lab, node, None, args);
    on("n1", &["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.78.0.0/24", "fixed"])?;
    let run = |node: &str, name: &str, options: &[&str]| {
        let common = ["run", "-d", "--network", "fixed", "--name", name];
        on(node, &[&common[..], options, &["busybox", "sleep", "1000"]].concat())
    };
    run("n2", "db", &["--ip", "10.78.0.50", "--label", "skep.allow-callers=front"])?;
    for (address, why) in
        [("10.78.0.50", "in use on network fixed by container"), ("10.79.0.5", "not a usable address")]
    {
        let refused =
            run("n1", "second", &["--ip", address]).err().context("a wrong address was accepted")?.to_string();
        ensure!(refused.contains(why), "{refused}");
        on("n1", &["rm", "second"])?;
    }
    run("n1", "front", &[])?;
    run("n1", "other", &[])?;
    let ping = |from: &str| on("n1", &["exec", from, "ping", "-c1", "-W2", "10.78.0.50"]).map(drop);
    for _ in 0..3 {
        eventually("the caller that is allowed", || ping("front"))?;
        ensure!(ping("other").is_err(), "db answers a caller that it does not name");
        on("n2", &["restart", "-t", "0", "db"])?;
    }
    let local = on("n1", &["run", "--rm", "--label", "skep.allow-callers=front", "busybox", "true"]);
    ensure!(local.is_err(), "a label without effect was accepted");
    on("n2", &["rm", "-f", "db"])?;
    on("n1", &["rm", "-f", "front", "other"])?;
    eventually("the network is free", || on("n1", &["network", "rm", "fixed"]).map(drop))
}

#[test]
fn encrypted_networks_neither_send_nor_accept_unencrypted_packets() -> Result<()> {
    let missing = |program: &str| Command::new(program).arg("--version").output().is_err();
    if missing("docker") || missing("tcpdump") || !Path::new("/dev/net/tun").exists() {
        println!("UNTESTED: encrypted networks (docker, tcpdump or /dev/net/tun is missing)");
        return Ok(());
    }
    let cluster = Cluster::staged("encrypted", 2, 1, Stage::Swarm)?;
    let lab = &cluster.lab;
    cluster.skep("n1", &["swarm", "update", "--data-path", "plain"])?;
    let on = |node: &str, args: &[&str]| docker(lab, node, None, args);
    let shell = |node: &str, container: &str, line: &str| on(node, &["exec", container, "sh", "-c", line]);
    ["n1", "n2"].iter().try_for_each(|node| cluster.load_shell(node))?;
    let files = tempfile::tempdir()?;
    let capture = files.path().join("capture");
    let mut watching = lab.exec("n2", "tcpdump")?;
    watching.args(["-i", "eth0", "-U", "-s0", "-Z", "root", "-w"]).arg(&capture);
    let mut watching = watching.stderr(Stdio::null()).spawn()?;
    eventually("tcpdump listens", || Ok(std::fs::metadata(&capture)?))?;

    // The command that sends a VXLAN packet to n1, for its container on a network.
    let injection = |network: &str| -> Result<String> {
        let field = format!("{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}");
        let to: Ipv4Addr = on("n1", &["inspect", "-f", &field, &format!("{network}1")])?.trim().parse()?;
        let vni = r#"{{index .Options "com.docker.network.driver.overlay.vxlanid_list"}}"#;
        let vni: u32 = on("n1", &["network", "inspect", "-f", vni, network])?.trim().parse()?;
        let packet = files.path().join(network);
        std::fs::write(&packet, vxlan_packet(vni, to))?;
        Ok(format!("cat {} > /dev/udp/{}/4789", packet.display(), lab.address("n1")?))
    };
    // The kernel counts datagrams for unused ports.
    let arrived = |network: &str| -> Result<u32> {
        let counted = shell("n1", &format!("{network}1"), "grep ^Udp: /proc/net/snmp | tail -n 1 | cut -d ' ' -f 3")?;
        Ok(counted.trim().parse()?)
    };

    // On each network, send a text between containers, and inject unencrypted packets from outside.
    for (network, option) in [("open", "com.docker.network.driver.mtu=1400"), ("sealed", "encrypted")] {
        on("n1", &["network", "create", "-d", "overlay", "--attachable", "--opt", option, network])?;
        let serve = "while true; do nc -l -p 9000 -e cat; done";
        on("n1", &["run", "-d", "--network", network, "--name", &format!("{network}1"), "busybox", "sh", "-c", serve])?;
        let sleep = ["busybox", "sleep", "1000"];
        on("n2", &[&["run", "-d", "--network", network, "--name", &format!("{network}2")], &sleep[..]].concat())?;
        let (mark, line) =
            (format!("said-on-{network}"), format!("echo said-on-{network} | timeout 3 nc {network}1 9000"));
        eventually("the other container answers", || {
            let said = shell("n2", &format!("{network}2"), &line)?;
            ensure!(said.contains(&mark), "{said}");
            Ok(())
        })?;
        let (before, inject) = (arrived(network)?, injection(network)?);
        for _ in 0..3 {
            ensure!(lab.exec("n2", "bash")?.args(["-c", &inject]).status()?.success());
        }
        if network == "open" {
            eventually("the packets arrive on the unencrypted network", || {
                ensure!(arrived(network)? == before + 3);
                Ok(())
            })?;
        } else {
            ensure!(arrived(network)? == before, "an unencrypted packet was accepted on an encrypted network");
        }
    }

    // n2 has the networks above, and no container on these. A packet into one of its own shows that both have arrived.
    let tunnel =
        format!("--net={}/net/tunnel/ns", skep_lab::layout::Layout::new(cluster.name())?.node_run_dir("n2").display());
    for (own, foreign, option) in
        [("open", "apart", "com.docker.network.driver.mtu=1400"), ("sealed", "secret", "encrypted")]
    {
        on("n1", &["network", "create", "-d", "overlay", "--attachable", "--opt", option, foreign])?;
        on("n1", &["run", "-d", "--network", foreign, "--name", &format!("{foreign}1"), "busybox", "sleep", "1000"])?;
        let before = [arrived(foreign)?, arrived(own)?];
        for network in [foreign, own] {
            let inject = injection(network)?;
            let namespace = if own == "sealed" { &tunnel } else { "--net=/proc/self/ns/net" };
            ensure!(lab.exec("n2", "nsenter")?.args([namespace, "bash", "-c", &inject]).status()?.success());
        }
        eventually("the packet arrives on the sender's own network", || {
            ensure!(arrived(own)? > before[1]);
            Ok(())
        })?;
        ensure!(arrived(foreign)? == before[0], "a node has sent into network {foreign}, on which it has no container");
    }

    // Connections survive a restart of the daemon. After a crash of the tunnel process, new connections work.
    let listen = "sleep 1000 | nc -l -p 9001 > /ticks";
    on("n1", &["exec", "-d", "sealed1", "sh", "-c", listen])?;
    on("n2", &["exec", "-d", "sealed2", "sh", "-c", "while true; do echo tick; sleep 0.1; done | nc sealed1 9001"])?;
    let ticks = || -> Result<usize> { Ok(shell("n1", "sealed1", "wc -l < /ticks")?.trim().parse()?) };
    let more = |than: usize| {
        eventually("the connection goes on", || {
            let now = ticks()?;
            ensure!(now > than, "{now} ticks");
            Ok(now)
        })
    };
    let before = more(5)?;
    lab.kill_daemon("n1")?;
    lab.restart("n1")?;
    eventually("the daemon is back", || ticks().map(drop))?;
    more(ticks()?.max(before) + 10)?;
    let processes = lab.exec("n1", "pkill")?.args(["-9", "-f", "skep tunnel"]).status()?;
    ensure!(processes.success(), "no process for the tunnel was found");
    eventually("a new process for the tunnel", || {
        let said = shell("n2", "sealed2", "echo again | timeout 3 nc sealed1 9000")?;
        ensure!(said.contains("again"), "{said}");
        Ok(())
    })?;

    lab.exec("n2", "pkill")?.arg("tcpdump").status()?;
    watching.wait()?;
    let seen = std::fs::read(&capture)?;
    let holds = |text: &str| seen.windows(text.len()).any(|window| window == text.as_bytes());
    ensure!(holds("said-on-open"), "the capture shows nothing of a network that is not encrypted");
    for text in ["said-on-sealed", "tick\n", "again\n"] {
        ensure!(!holds(text), "{text:?} was sent unencrypted");
    }
    for (node, name) in [("n1", "open1"), ("n1", "sealed1"), ("n2", "open2"), ("n2", "sealed2")] {
        on(node, &["rm", "-f", name])?;
    }
    cluster.down()
}

/// IPv6 for services by name, for published ports, and for local networks. The nodes also communicate over IPv6.
#[test]
fn networks_support_ipv6() -> Result<()> {
    if Command::new("docker").arg("--version").output().is_err() || !Path::new("/proc/net/if_inet6").exists() {
        println!("UNTESTED: IPv6 on networks of users (there is no docker command or no IPv6)");
        return Ok(());
    }
    let cluster = Cluster::up("ipv6", 2, 1)?;
    let on = |node: &str, args: &[&str]| docker(&cluster.lab, node, None, args);
    cluster.load_shell("n1")?;
    for (node, address) in [("n1", "fd99::1/64"), ("n2", "fd99::2/64"), (OUTSIDE, "fd99::9/64")] {
        let add = ["-6", "address", "add", address, "dev", "eth0", "nodad"];
        ensure!(cluster.lab.exec(node, "ip")?.args(add).status()?.success(), "{node} has no IPv6 address");
    }
    on("n2", &["swarm", "leave"])?;
    on("n1", &["swarm", "leave", "--force"])?;
    on("n1", &["swarm", "init", "--advertise-addr", "fd99::1"])?;
    let token = on("n1", &["swarm", "join-token", "-q", "worker"])?;
    on("n2", &["swarm", "join", "--token", &token, "--advertise-addr", "fd99::2", "fd99::1"])?;
    // Published ports of services support IPv6 if the ingress network does.
    cluster.skep("n1", &["network", "rm", "--force", "ingress"])?;
    let create = ["network", "create", "--driver", "overlay", "--ipv6"];
    on("n1", &[&create[..], &["--ingress", "ingress"]].concat())?;
    on("n1", &[&create[..], &["--attachable", "net"]].concat())?;
    let service = "service create --detach --name web --replicas 2 --publish 8080:80 --network net whoami";
    on("n1", &service.split(' ').collect::<Vec<_>>())?;
    for node in ["fd99::1", "fd99::2"] {
        let address: SocketAddr = format!("[{node}]:8080").parse()?;
        let answer = eventually("an answer by IPv6", || cluster.lab.ask(OUTSIDE, address, RESPONSE_TIMEOUT))?;
        ensure!(answer.client == "fd99::9", "the task saw {}", answer.client);
    }
    let run = ["run", "--rm", "--network", "net", "busybox", "sh", "-c"];
    let by_name = "nslookup web | grep -q 'Address: fd' && wget -qO- http://web/ | grep RemoteAddr:.*fd";
    eventually("the service by its name", || on("n1", &[&run[..], &[by_name]].concat()).map(drop))?;

    // A local network.
    let create = ["network", "create", "--ipv6", "--subnet", "172.29.5.0/24", "--subnet", "fd00:5::/64", "own"];
    on("n1", &create)?;
    on("n1", &["run", "-d", "--name", "server", "--network", "own", "-p", "8081:80", "whoami"])?;
    let inspect = "{{(index .NetworkSettings.Networks \"own\").GlobalIPv6Address}}";
    ensure!(on("n1", &["inspect", "-f", inspect, "server"])? == "fd00:5::2");
    eventually("its port", || cluster.lab.ask(OUTSIDE, "[fd99::1]:8081".parse()?, RESPONSE_TIMEOUT))?;
    on("n1", &["run", "-d", "--name", "late", "busybox", "sleep", "1000"])?;
    on("n1", &["network", "connect", "--ip", "172.29.5.77", "own", "late"])?;
    let addresses = on("n1", &["exec", "late", "ip", "address"])?;
    ensure!(addresses.contains("172.29.5.77/24") && addresses.contains("fd00:5::4d/64"), "{addresses}");
    on("n1", &["rm", "-f", "server", "late"])?;
    on("n1", &["network", "rm", "own"])?;
    let only = ["network", "create", "--ipv6", "--ipv4=false", "only"];
    on("n1", &only)?;
    let addresses = on("n1", &["run", "--rm", "--network", "only", "busybox", "ip", "address", "show", "eth0"])?;
    ensure!(addresses.contains("inet6 fd") && !addresses.contains("inet "), "{addresses}");
    cluster.down()
}
