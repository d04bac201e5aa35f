//! Addresses of real servers: nodes behind 1:1 NAT, nodes that get another address, and faults in the swarm's network.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Stage, machine};
use skep_net_kernel::ns::Namespace;
use skep_tests::{Cluster, REQUEST_TIMEOUT, artifact, eventually};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

pub(super) fn skep(cluster: &Cluster, node: &str, line: &str) -> Result<String> {
    Ok(cluster.skep(node, &line.split(' ').collect::<Vec<_>>())?.trim().to_owned())
}

/// Waits until the output of a command contains a text.
fn wait_for(cluster: &Cluster, node: &str, line: &str, expected: &str) -> Result<()> {
    eventually(&format!("{expected:?} from {line:?} on {node}"), || {
        let output = skep(cluster, node, line)?;
        ensure!(output.contains(expected), "{output}");
        Ok(())
    })
}

/// Runs a program on a node or router.
fn run(cluster: &Cluster, machine: &str, name: &str, line: &str) -> Result<()> {
    let output = cluster.lab.init(machine)?.command(&artifact("skep")?, name).args(line.split(' ')).output()?;
    ensure!(output.status.success(), "{name} {line}: {output:?}");
    Ok(())
}

fn ip(cluster: &Cluster, machine: &str, line: &str) -> Result<()> {
    run(cluster, machine, "ip", line)
}

/// Makes the packets that a machine sends to an address arrive from another address than its own.
fn send_from(cluster: &Cluster, machine: &str, source: &str, to: &str) -> Result<()> {
    ip(cluster, machine, &format!("address add {source}/24 dev eth0"))?;
    let chain = format!("type nat hook postrouting priority 50 ; ip daddr {to} snat to {source} ;");
    run(cluster, machine, "nft", &format!("table ip other {{ chain out {{ {chain} }} ; }}"))
}

pub(super) fn load_image(cluster: &Cluster) -> Result<()> {
    cluster.skep("n1", &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()]).map(drop)
}

/// Gives each node a task on an overlay network and in the mesh, and one on an encrypted network. Only n1 has the image
/// at first.
pub(super) fn deploy(cluster: &Cluster) -> Result<()> {
    load_image(cluster)?;
    skep(cluster, "n1", "network create --driver overlay open")?;
    skep(cluster, "n1", "network create --driver overlay --opt encrypted sealed")?;
    let create = "service create --detach --mode global --restart-delay 100ms";
    skep(cluster, "n1", &format!("{create} --name open --network open --publish 8080:80 whoami"))?;
    skep(cluster, "n1", &format!("{create} --name sealed --network sealed whoami")).map(drop)
}

/// Repeats a request until the tasks of all nodes have answered it, without a failure in between.
fn all_tasks_answer(cluster: &Cluster, what: &str, ask: impl Fn() -> Result<String>) -> Result<()> {
    let (nodes, _) = cluster.lab.size();
    eventually(what, || {
        let mut seen = BTreeSet::new();
        for _ in 0..4 * nodes {
            seen.insert(ask()?);
            if seen.len() == nodes {
                return Ok(());
            }
        }
        anyhow::bail!("only {seen:?}")
    })
}

/// Sends requests between all nodes on both networks, and from outside through the mesh at each address. n1 forwards
/// the commands.
pub(super) fn all_paths_work(cluster: &Cluster, addresses: &[String]) -> Result<()> {
    // The requests need packets of the full size.
    let path = "x".repeat(4000);
    for service in ["open", "sealed"] {
        for node in &cluster.lab.nodes() {
            all_tasks_answer(cluster, &format!("answers on network {service} for {node}"), || {
                let container = skep(cluster, node, &format!("ps --quiet --filter name={service}"))?;
                let get = format!("exec {container} /whoami get http://{service}/?{path} --timeout 3s");
                let answer = skep(cluster, "n1", &get)?;
                Ok(answer.lines().find(|line| line.starts_with("Hostname")).context("no host name")?.to_owned())
            })?;
        }
    }
    for address in addresses {
        let published = format!("{address}:8080").parse()?;
        all_tasks_answer(cluster, &format!("answers through {address}"), || {
            let answer = cluster.lab.ask(OUTSIDE, published, REQUEST_TIMEOUT)?;
            ensure!(answer.client == cluster.lab.address(OUTSIDE)?, "{answer:?}");
            Ok(answer.hostname)
        })?;
    }
    Ok(())
}

pub(super) fn first_addresses(cluster: &Cluster) -> Result<Vec<String>> {
    cluster.lab.nodes().iter().map(|node| cluster.lab.address(node)).collect()
}

/// Starts a container that uses no network of the swarm, and requests its published port.
fn a_container_starts(cluster: &Cluster, node: &str, port: u16) -> Result<()> {
    skep(cluster, node, &format!("run --detach --publish {port}:80 whoami"))?;
    let published = format!("{}:{port}", cluster.lab.address(node)?).parse()?;
    eventually("an answer of the container", || cluster.lab.ask(OUTSIDE, published, REQUEST_TIMEOUT)).map(drop)
}

#[test]
fn a_swarm_works_with_its_only_manager_behind_nat() -> Result<()> {
    let cluster = Cluster::behind_nat("nat-one", 3, 1, &["n1"])?;
    deploy(&cluster)?;
    a_container_starts(&cluster, "n1", 9000)?;
    all_paths_work(&cluster, &first_addresses(&cluster)?)?;
    // The node reaches the mesh at its loopback address, but not at its public one.
    all_tasks_answer(&cluster, "answers for n1", || {
        Ok(cluster.lab.ask("n1", "127.0.0.1:8080".parse()?, REQUEST_TIMEOUT)?.hostname)
    })?;
    ensure!(cluster.lab.ask("n1", cluster.published_address("n1")?, REQUEST_TIMEOUT / 10).is_err());

    // As in a private network in which only n1 advertises its public address.
    send_from(&cluster, "router-n1", "192.168.77.51", "192.168.77.2")?;
    send_from(&cluster, "n3", "192.168.77.53", "192.168.77.1")?;
    ["n1", "n3"].into_iter().try_for_each(|node| cluster.lab.restart_daemon(node))?;
    all_paths_work(&cluster, &first_addresses(&cluster)?)?;
    cluster.down()
}

#[test]
fn a_swarm_works_with_all_nodes_behind_nat() -> Result<()> {
    let cluster = Cluster::behind_nat("nat-all", 3, 3, &NODES)?;
    ip(&cluster, "router-n2", "route change 192.168.77.0/24 dev eth0 mtu lock 1400")?;
    ip(&cluster, "router-n2", "route change 192.168.78.0/24 dev eth1 mtu lock 1400")?;
    deploy(&cluster)?;
    wait_for(&cluster, "n1", "info --format {{.Warnings}}", "don't reach node 192.168.77.2")?;
    all_paths_work(&cluster, &first_addresses(&cluster)?)?;
    // The managers' probe reaches the machine, so they know that only its daemon has stopped.
    cluster.lab.kill_daemon("n3")?;
    wait_for(&cluster, "n1", "node inspect --format {{.Status.State}} n3", "disconnected")?;
    cluster.down()
}

/// Replaces the address of a running node, as a DHCP client does.
fn renumber(cluster: &Cluster, addresses: &mut [String], node: &str) -> Result<()> {
    let index = NODES.iter().position(|known| *known == node).context("no such node")?;
    let new = format!("192.168.77.{}", 101 + index);
    ip(cluster, node, &format!("address del {}/24 dev eth0", addresses[index]))?;
    ip(cluster, node, &format!("address add {new}/24 dev eth0"))?;
    wait_for(cluster, node, "info --format {{.Swarm.NodeAddr}}", &new)?;
    addresses[index] = new;
    Ok(())
}

fn new_tasks_start(cluster: &Cluster, name: &str) -> Result<()> {
    let create = format!("service create --detach --mode global --name {name} --network open whoami");
    eventually("a new service", || {
        skep(cluster, "n1", &create).or_else(|_| skep(cluster, "n1", &format!("service ps {name}")))
    })?;
    cluster.wait_for_tasks("n1", name, NODES.len()).map(drop)
}

#[test]
fn workers_and_the_only_manager_go_on_with_other_addresses() -> Result<()> {
    let cluster = Cluster::staged("moved", 3, 1, Stage::Swarm)?;
    let mut addresses = first_addresses(&cluster)?;
    deploy(&cluster)?;
    cluster.wait_for_tasks("n1", "open", 3)?;
    renumber(&cluster, &mut addresses, "n2")?;
    wait_for(&cluster, "n1", "node inspect --format {{.Status.Addr}} n2", &addresses[1])?;
    renumber(&cluster, &mut addresses, "n1")?;
    wait_for(&cluster, "n1", "swarm join-token worker", &addresses[0])?;
    new_tasks_start(&cluster, "new")?;
    all_paths_work(&cluster, &addresses)?;
    // The machine boots with its first address.
    wait_for(&cluster, "n2", "info --format {{.Swarm.RemoteManagers}}", &addresses[0])?;
    cluster.lab.kill("n2")?;
    cluster.lab.restart("n2")?;
    addresses[1] = cluster.lab.address("n2")?;
    all_paths_work(&cluster, &addresses)?;

    // n2 gets the address of a node that is off.
    cluster.lab.kill("n3")?;
    ip(&cluster, "n2", &format!("address del {}/24 dev eth0", addresses[1]))?;
    ip(&cluster, "n2", &format!("address add {}/24 dev eth0", addresses[2]))?;
    ip(&cluster, "n1", "neighbour flush dev eth0")?;
    wait_for(&cluster, "n1", "node inspect --format {{.Status.Addr}} n2", &addresses[2])?;
    wait_for(&cluster, "n1", "node inspect --format {{.Status.State}} n3", "down")?;
    eventually("an answer of n2 on the encrypted network", || {
        let [own, other] = ["n1", "n2"].map(|node| skep(&cluster, node, "ps --quiet --filter name=sealed"));
        let format = "{{.NetworkSettings.Networks.sealed.IPAddress}}";
        let address = skep(&cluster, "n2", &format!("container inspect --format {format} {}", other?))?;
        skep(&cluster, "n1", &format!("exec {} /whoami get http://{address}/ --timeout 3s", own?))
    })?;
    cluster.down()
}

#[test]
fn a_copy_of_a_worker_gets_no_tasks_while_the_original_runs() -> Result<()> {
    let cluster = Cluster::up("copied", 3, 1)?;
    let lab = &cluster.lab;
    skep(&cluster, "n3", "swarm leave")?;
    skep(&cluster, "n1", "node rm --force n3")?;
    lab.kill("n3")?;
    let files = ["identity", "swarm.json"].map(|name| lab.data_dir("n2").join(name));
    ensure!(Command::new("cp").arg("-a").args(files).arg(lab.data_dir("n3")).status()?.success());
    lab.restart("n3")?;
    let refusal = format!("error:node n2 already runs at {}", lab.address("n2")?);
    wait_for(&cluster, "n3", "info --format {{.Swarm.LocalNodeState}}:{{.Swarm.Error}}", &refusal)?;
    skep(&cluster, "n1", "service create --detach --name data --constraint node.role==worker whoami")?;
    cluster.wait_for_tasks("n1", "data", 1)?;
    ensure!(skep(&cluster, "n3", "ps --all --quiet")?.is_empty() && !skep(&cluster, "n2", "ps --quiet")?.is_empty());

    // Without the original, the copy is a machine that was moved.
    lab.kill("n2")?;
    wait_for(&cluster, "n3", "ps --format {{.Names}}", "data.1")?;
    ensure!(skep(&cluster, "n3", "info --format {{.Swarm.LocalNodeState}}{{.Swarm.Error}}")? == "active");
    cluster.down()
}

#[test]
fn a_former_manager_that_returns_with_another_address_joins_the_restored_swarm() -> Result<()> {
    let cluster = Cluster::staged("returned", 3, 1, Stage::Swarm)?;
    let (mut addresses, dir) = (first_addresses(&cluster)?, tempfile::tempdir()?);
    skep(&cluster, "n3", "swarm leave")?;
    skep(&cluster, "n1", "node rm --force n3")?;
    renumber(&cluster, &mut addresses, "n1")?;
    wait_for(&cluster, "n1", "node inspect --format {{.Status.Addr}} n1", &addresses[0])?;
    std::fs::write(dir.path().join("password"), "open sesame")?;
    let files = format!("{0}/backup --password-file {0}/password", dir.path().display());
    skep(&cluster, "n1", &format!("backup create --repository {files}"))?;
    cluster.lab.kill("n1")?;
    skep(&cluster, "n3", &format!("swarm restore {files} --advertise-addr {}", addresses[2]))?;
    wait_for(&cluster, "n2", "info --format {{.Swarm.RemoteManagers}}", &addresses[2])?;
    // The machine boots with its first address.
    cluster.lab.restart("n1")?;
    wait_for(&cluster, "n1", "info --format {{.Swarm.LocalNodeState}}{{.Swarm.ControlAvailable}}", "activefalse")?;
    wait_for(&cluster, "n3", "node inspect --format {{.Status.Addr}} n1", &cluster.lab.address("n1")?)?;
    cluster.down()
}

#[test]
fn the_leader_and_a_follower_go_on_with_other_addresses() -> Result<()> {
    let cluster = Cluster::staged("moved-managers", 3, 3, Stage::Swarm)?;
    let mut addresses = first_addresses(&cluster)?;
    deploy(&cluster)?;
    cluster.wait_for_tasks("n1", "open", 3)?;
    let mut unmoved = BTreeSet::from(NODES);
    for leads in [true, false] {
        let leader = eventually("a leader", || cluster.leader("n1"))?;
        let node = *unmoved.iter().find(|node| (**node == leader) == leads).context("no such manager")?;
        unmoved.remove(node);
        renumber(&cluster, &mut addresses, node)?;
        // The manager answers only when it has a leader again.
        wait_for(&cluster, node, "node inspect --format {{.ManagerStatus.Addr}} self", "192.168.77.10")?;
    }
    new_tasks_start(&cluster, "new")?;
    all_paths_work(&cluster, &addresses)?;
    // The two managers that have moved are a quorum.
    let last = unmoved.pop_first().context("no third manager")?;
    cluster.lab.kill(last)?;
    for node in NODES.into_iter().filter(|node| *node != last) {
        eventually("a change", || skep(&cluster, node, &format!("node update --label-add moved=yes {node}")))?;
    }
    cluster.down()
}

#[test]
fn faults_of_the_swarm_do_not_block_other_containers() -> Result<()> {
    let cluster = Cluster::staged("net-faults", 1, 1, Stage::Daemons)?;
    let network = Namespace::open(Path::new(&format!("/proc/{}/ns/net", cluster.lab.init("n1")?.pid)))?;
    let vxlan_port = network.udp_socket((Ipv4Addr::UNSPECIFIED, 4789).into())?;
    let tunnel_port = network.udp_socket((Ipv4Addr::UNSPECIFIED, 4790).into())?;
    skep(&cluster, "n1", "swarm init --autolock --data-path plain --advertise-addr 203.0.113.1")?;
    deploy(&cluster)?;
    let warnings = "info --format {{.Warnings}}";
    wait_for(&cluster, "n1", warnings, "UDP port 4790")?;
    a_container_starts(&cluster, "n1", 9000)?;
    drop(tunnel_port);
    wait_for(&cluster, "n1", warnings, "another program uses UDP port 4789")?;
    a_container_starts(&cluster, "n1", 9001)?;
    skep(&cluster, "n1", "service create --detach --name plain whoami")?;
    cluster.wait_for_tasks("n1", "plain", 1)?;
    drop(vxlan_port);
    eventually("no fault", || {
        let shown = skep(&cluster, "n1", warnings)?;
        ensure!(!shown.contains("can't be set up"), "{shown}");
        Ok(())
    })?;

    // The next daemon is locked, so it has no worker, and the process for encrypted networks does not answer it.
    let of_lab = |args: &[&str]| matches!(args, [_, "tunnel", directory] if directory.contains(&format!("/{}/", cluster.name())));
    for tunnel in machine::find(of_lab) {
        ensure!(Command::new("kill").args(["-STOP", &tunnel.pid.to_string()]).status()?.success());
    }
    cluster.lab.restart_daemon("n1")?;
    wait_for(&cluster, "n1", "info --format {{.Swarm.LocalNodeState}}", "locked")?;
    a_container_starts(&cluster, "n1", 9002)?;
    cluster.lab.ask(OUTSIDE, cluster.published_address("n1")?, REQUEST_TIMEOUT)?;
    cluster.down()
}
