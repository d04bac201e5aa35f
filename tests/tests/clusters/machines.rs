//! Runs a lab of virtual machines. Their kernel has features that this machine's kernel may lack.

mod long;

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Impairment, Lab, Plan, Stage};
use skep_tests::{Cluster, artifact, eventually, lab_name};

/// Emulated CPUs are slow.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn is_possible() -> bool {
    let emulates = cfg!(target_arch = "x86_64") && Command::new("qemu-system-x86_64").arg("--version").output().is_ok();
    let kernel = artifact("skep").is_ok_and(|exe| exe.ancestors().any(|above| above.join("test-kernel").exists()));
    if !(emulates && kernel) {
        println!("UNTESTED: a lab of virtual machines (no qemu-system-x86_64 or no test-kernel; `make setup-test`)");
    }
    emulates && kernel
}

/// Runs a shell script in a virtual machine, and returns its output.
fn run(cluster: &Cluster, node: &str, script: &str) -> Result<String> {
    let output = cluster.lab.exec(node, "sh")?.args(["-c", script]).output()?;
    ensure!(output.status.success(), "{script} on {node}: {output:?}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A swarm of virtual machines, one of which lacks the kernel's WireGuard until it reboots. `prepare` runs before the
/// nodes join, which creates their tunnels.
fn swarm_with_userspace_tunnel(plan: Plan, node: &str, prepare: fn(&Cluster) -> Result<()>) -> Result<Cluster> {
    let plan = Plan { virtual_machines: true, ..plan };
    let mut cluster = Cluster::planned(Plan { stage: Stage::Daemons, ..plan.clone() })?;
    run(&cluster, node, "rmmod wireguard")?;
    prepare(&cluster)?;
    cluster.lab = Lab::up(&plan, &artifact("skep")?, &mut |_| {})?;
    Ok(cluster)
}

fn has_kernel_wireguard(cluster: &Cluster, node: &str) -> Result<bool> {
    let kind = "mount -t sysfs sysfs /sys && cat /sys/class/net/tunnel/uevent";
    let link = run(cluster, node, &format!("nsenter --net=/run/skep/net/tunnel/ns unshare -m sh -c '{kind}'"))?;
    Ok(link.contains("wireguard"))
}

#[test]
fn virtual_machines_can_be_nodes() -> Result<()> {
    if !is_possible() {
        return Ok(());
    }
    let cluster = swarm_with_userspace_tunnel(Plan::new(lab_name("vm"), 2, 1), "n2", |_| Ok(()))?;
    let lab = &cluster.lab;
    let kernel = lab.exec("n2", "uname")?.arg("-r").output()?.stdout;
    ensure!(kernel != Command::new("uname").arg("-r").output()?.stdout, "the node uses this machine's kernel");
    let code = lab.exec("n1", "sh")?.args(["-c", "cat; exit 7"]).stdin(std::process::Stdio::null()).status()?.code();
    ensure!(code == Some(7), "{code:?}");

    // A service is reachable through both nodes.
    let image = artifact("whoami.tar")?;
    cluster.skep("n1", &["image", "load", "--input", &image.to_string_lossy()])?;
    let create = "service create --detach --name web --replicas 2 --publish 8080:80 whoami";
    cluster.skep("n1", &create.split(' ').collect::<Vec<_>>())?;
    for node in ["n1", "n2"] {
        let address: SocketAddr = format!("{}:8080", lab.address(node)?).parse()?;
        eventually("an answer", || lab.ask(OUTSIDE, address, RESPONSE_TIMEOUT))?;
    }
    docker_client(&cluster)?;
    direct_networks(&cluster)?;
    slow_connection(&cluster)?;
    encrypted_network(&cluster)?;

    // One node loses power: the service continues, and the node returns.
    lab.kill("n2")?;
    eventually("both tasks on n1", || {
        let tasks = cluster.skep("n1", &["service", "ps", "web", "--filter", "desired-state=running"])?;
        let here = tasks.lines().filter(|line| line.contains(" n1 ") && line.contains("Running")).count();
        if here == 2 { Ok(()) } else { bail!("{tasks}") }
    })?;
    lab.restart("n2")?;
    eventually("two nodes", || {
        let nodes = cluster.skep("n1", &["node", "ls"])?;
        if nodes.matches("Ready").count() == 2 { Ok(()) } else { bail!("{nodes}") }
    })?;
    cluster.down()
}

/// The `docker` command works with a node's daemon, also in a script within the machine.
fn docker_client(cluster: &Cluster) -> Result<()> {
    for (program, args) in [("docker", &["node", "ls"][..]), ("sh", &["-c", "docker node ls"])] {
        let output = cluster.lab.exec("n1", program)?.args(args).output()?;
        let nodes = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success() && nodes.matches("Ready").count() == 2, "{program}: {output:?}");
    }
    Ok(())
}

/// An encrypted network between a node with kernel WireGuard and a node with the userspace implementation.
fn encrypted_network(cluster: &Cluster) -> Result<()> {
    cluster.skep("n1", &["network", "create", "--driver", "overlay", "--opt", "encrypted", "secret"])?;
    for (name, node) in [("server", "n1"), ("client", "n2")] {
        let place = format!("node.hostname=={node}");
        let create = ["service", "create", "--detach", "--name", name, "--network", "secret", "--constraint", &place];
        cluster.skep("n1", &[&create[..], &["whoami"]].concat())?;
    }
    let ask = "skep exec $(skep ps --quiet --filter name=client) /whoami get http://server/";
    eventually("an answer through the tunnel", || {
        let said = run(cluster, "n2", ask)?;
        if said.contains("Hostname") || said.contains(" 200 ") { Ok(()) } else { bail!("{said}") }
    })?;
    ensure!(has_kernel_wireguard(cluster, "n1")? && !has_kernel_wireguard(cluster, "n2")?);
    cluster.skep("n1", &["service", "rm", "server", "client"]).map(drop)
}

/// Only packets between the two impaired nodes are delayed.
fn slow_connection(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    let round_trip = || -> Result<f64> {
        let ping = lab.exec("n1", "ping")?.args(["-c", "3", &lab.address("n2")?]).output()?;
        let text = String::from_utf8_lossy(&ping.stdout).into_owned();
        let least = text.rsplit(" = ").next().and_then(|times| times.split('/').next()?.trim().parse().ok());
        least.with_context(|| format!("no times in {text:?}"))
    };
    lab.link("n1", "n2", Some(Impairment { delay: Duration::from_millis(150), loss: 0.0 }))?;
    let slow = round_trip()?;
    ensure!(slow >= 300.0, "{slow} ms");
    lab.link("n1", "n2", None)?;
    let normal = round_trip()?;
    ensure!(normal < 150.0, "{normal} ms");
    Ok(())
}

/// A network on a VLAN creates the VLAN interface on each node, and removes it afterwards.
fn vlan(cluster: &Cluster) -> Result<()> {
    let nodes = [("n1", "10.50.0.11"), ("n2", "10.50.0.12")];
    for (node, address) in nodes {
        let create = "network create --driver macvlan --subnet 10.50.0.0/24 --opt parent=eth0.50 vlan";
        cluster.skep(node, &create.split(' ').collect::<Vec<_>>())?;
        let run = format!("run --detach --name vlan --network vlan --ip {address} whoami");
        cluster.skep(node, &run.split(' ').collect::<Vec<_>>())?;
    }
    eventually("an answer within the VLAN", || {
        let url = format!("http://{}/", nodes[1].1);
        let said = cluster.skep("n1", &["run", "--rm", "--network", "vlan", "whoami", "get", &url])?;
        if said.contains("Hostname") || said.contains("200") { Ok(()) } else { bail!("{said}") }
    })?;
    let link =
        || Ok::<_, anyhow::Error>(cluster.lab.exec("n1", "ip")?.args(["link", "show", "eth0.50"]).output()?.status);
    ensure!(link()?.success(), "the VLAN has no link");
    for (node, _) in nodes {
        cluster.skep(node, &["rm", "--force", "vlan"])?;
        cluster.skep(node, &["network", "rm", "vlan"])?;
    }
    eventually("the VLAN's link is gone", || if link()?.success() { bail!("it still exists") } else { Ok(()) })
}

/// macvlan and ipvlan containers can reach each other and other hosts in the nodes' network.
fn direct_networks(cluster: &Cluster) -> Result<()> {
    // Workers don't search other nodes for images by name.
    cluster.skep("n2", &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    vlan(cluster)?;
    for (driver, first) in [("macvlan", 100), ("ipvlan", 110)] {
        let address = |number: usize| format!("192.168.77.{}", first + number);
        for (number, node) in ["n1", "n2"].into_iter().enumerate() {
            let create = format!(
                "network create --driver {driver} --subnet 192.168.77.0/24 --gateway 192.168.77.200 --opt parent=eth0 {driver}"
            );
            cluster.skep(node, &create.split(' ').collect::<Vec<_>>())?;
            let run = format!("run --detach --name {driver} --network {driver} --ip {} whoami", address(number));
            cluster.skep(node, &run.split(' ').collect::<Vec<_>>())?;
        }
        // Requests from another host, and from a container.
        let far: SocketAddr = format!("{}:80", address(1)).parse()?;
        eventually("an answer to a machine", || cluster.lab.ask(OUTSIDE, far, RESPONSE_TIMEOUT))?;
        let url = format!("http://{far}/");
        let run = ["run", "--rm", "--network", driver, "--ip", &address(2), "whoami", "get", &url];
        let said = cluster.skep("n1", &run).context(driver)?;
        ensure!(said.contains("Hostname") || said.contains("200"), "{driver}: {said}");
        for node in ["n1", "n2"] {
            cluster.skep(node, &["rm", "--force", driver])?;
            cluster.skep(node, &["network", "rm", driver])?;
        }
    }
    Ok(())
}
