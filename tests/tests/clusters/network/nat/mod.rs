//! The encrypted data path between two providers and two homes. n1 and n2 are public. n3 and n4 share a NAT router,
//! and n5 is behind another one, with the private address of n3.

mod connection;
pub(crate) mod encryption;
mod long;
mod managers;
pub(crate) mod paths;
mod switching;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use skep_lab::{Packet, Plan, Topology};
use skep_tests::status::require_healthy;
use skep_tests::{Cluster, REQUEST_TIMEOUT, eventually, lab_name};

use super::addresses::{all_paths_work, deploy, skep};
use connection::Connections;
use paths::{Path, wait_for_path};

const VXLAN_PORT: u16 = 4789;
const TUNNEL_PORT: u16 = 4790;
/// The TTL of a packet that has passed no router.
const INITIAL_TTL: u8 = 64;

fn plan(what: &str, nodes: usize, managers: usize) -> Plan {
    Plan { topology: Topology::Sites, ..Plan::new(lab_name(what), nodes, managers) }
}

/// A cluster in which the tasks of all nodes reach each other.
fn deployed(plan: Plan) -> Result<Cluster> {
    let cluster = Cluster::planned(plan)?;
    deploy(&cluster)?;
    networks_work(&cluster)?;
    Ok(cluster)
}

/// Checks names, overlay networks and `exec` between all nodes, and the mesh at the public ones.
fn networks_work(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    let public = lab.nodes().into_iter().filter(|node| !lab.is_at_home(node));
    all_paths_work(cluster, &public.map(|node| lab.address(&node)).collect::<Result<Vec<_>>>()?)
}

/// The container of a service on a node.
fn container(cluster: &Cluster, node: &str, service: &str) -> Result<String> {
    let id = skep(cluster, node, &format!("ps --quiet --filter name={service}"))?;
    ensure!(id.lines().count() == 1, "service {service} has these containers on {node}: {id:?}");
    Ok(id)
}

/// The address of a node's task on the network that has the name of its service.
fn task_address(cluster: &Cluster, node: &str, service: &str) -> Result<Ipv4Addr> {
    let format = format!("{{{{.NetworkSettings.Networks.{service}.IPAddress}}}}");
    let inspect = format!("container inspect --format {format} {}", container(cluster, node, service)?);
    Ok(skep(cluster, node, &inspect)?.parse()?)
}

#[test]
fn workers_behind_nat_work_like_public_ones_and_all_traffic_is_encrypted() -> Result<()> {
    let cluster = deployed(plan("homes", 5, 1))?;
    for (from, to) in [("n1", "n2"), ("n1", "n3"), ("n2", "n5"), ("n3", "n4")] {
        wait_for_path(&cluster, "n1", [from, to], &Path::Direct)?;
    }
    for (from, to) in [("n3", "n5"), ("n4", "n5")] {
        wait_for_path(&cluster, "n1", [from, to], &Path::Relayed("n1".to_owned()))?;
    }
    let table = skep(&cluster, "n1", "node paths n5")?;
    ensure!(table.lines().count() == 5 && table.matches("relayed via n1").count() == 2, "{table}");
    eventually("a healthy status", || require_healthy(&cluster.lab, "n1"))?;

    the_mesh_works_in_a_home(&cluster)?;
    logs_come_from_all_nodes(&cluster)?;
    a_volume_moves_through_the_homes(&cluster)?;
    one_home_uses_its_lan(&cluster, &eventually_succeeds)?;
    encryption::no_link_has_cleartext(&cluster, &eventually_succeeds)?;
    a_deployment_keeps_the_learned_endpoints(&cluster)?;
    encryption::a_relayed_worker_enters_no_foreign_network(&cluster)?;

    let refused = skep(&cluster, "n1", "swarm update --data-path plain").err().context("plain was accepted")?;
    ensure!(format!("{refused:#}").contains("NAT"), "{refused:#}");
    encryption::a_removed_node_reaches_no_task(&cluster, "n5", &eventually_succeeds)?;
    cluster.down()
}

/// Repeats an attempt until it succeeds. Virtual machines need a longer deadline than namespaces.
pub(crate) type Wait = dyn Fn(&str, &mut dyn FnMut() -> Result<()>) -> Result<()>;

fn eventually_succeeds(what: &str, attempt: &mut dyn FnMut() -> Result<()>) -> Result<()> {
    eventually(what, attempt)
}

/// Sends a request that needs packets of the full size from the task `open` of one node to that of another one.
pub(crate) fn request(cluster: &Cluster, from: &str, to: &str, text: &str) -> Result<()> {
    let url = format!("http://{}/?{}{text}", task_address(cluster, to, "open")?, "x".repeat(4000));
    let get = format!("exec {} /whoami get {url} --timeout 5s", container(cluster, from, "open")?);
    let answer = skep(cluster, from, &get)?;
    ensure!(answer.contains(text), "{answer}");
    Ok(())
}

fn the_mesh_works_in_a_home(cluster: &Cluster) -> Result<()> {
    let (published, mut tasks) = (cluster.published_address("n3")?, BTreeSet::new());
    eventually("answers of all tasks through n3", || {
        tasks.insert(cluster.lab.ask("n4", published, REQUEST_TIMEOUT)?.hostname);
        ensure!(tasks.len() == cluster.lab.size().0, "only {tasks:?}");
        Ok(())
    })
}

fn logs_come_from_all_nodes(cluster: &Cluster) -> Result<()> {
    eventually("the logs of all tasks", || {
        let logs = skep(cluster, "n1", "service logs open")?;
        ensure!(cluster.lab.nodes().iter().all(|node| logs.contains(&format!("@{node}"))), "{logs}");
        Ok(())
    })
}

/// Into a home, through the relay into the other one, and out again.
fn a_volume_moves_through_the_homes(cluster: &Cluster) -> Result<()> {
    let allow = |node: &str| skep(cluster, "n1", &format!("node update --label-add data=yes {node}"));
    let count_visit = |node: &str| {
        eventually(&format!("the volume on {node}"), || {
            let get = format!("exec {} /whoami get http://127.0.0.1/visits", container(cluster, node, "data")?);
            Ok(skep(cluster, node, &get)?.parse::<usize>()?)
        })
    };
    allow("n2")?;
    let options = "--constraint node.labels.data==yes --mount source=data,target=/data";
    skep(cluster, "n1", &format!("service create --detach --name data {options} whoami"))?;
    let mut visits = count_visit("n2")?;
    for node in ["n3", "n5", "n1"] {
        allow(node)?;
        skep(cluster, "n1", &format!("volume move data {node}"))?;
        let before = std::mem::replace(&mut visits, count_visit(node)?);
        ensure!(visits > before, "the move to {node} lost data");
    }
    skep(cluster, "n1", "service rm data").map(drop)
}

/// The router has no hairpinning, so n3 and n4 must meet at their private addresses.
pub(crate) fn one_home_uses_its_lan(cluster: &Cluster, wait: &Wait) -> Result<()> {
    let [n3, n4]: [Ipv4Addr; 2] = [cluster.lab.address("n3")?.parse()?, cluster.lab.address("n4")?.parse()?];
    wait("a request within the home", &mut || {
        // Larger than handshakes and keepalives.
        let is_data = |packet: &Packet| packet.has_udp_port(TUNNEL_PORT) && packet.payload.len() > 1000;
        let capture = cluster.lab.capture(is_data)?;
        request(cluster, "n3", "n4", "at-home")?;
        let packets = capture.finish()?;
        for (from, to) in [(n3, n4), (n4, n3)] {
            let is_direct = |packet: &Packet| *packet.source.ip() == from && *packet.destination.ip() == to;
            ensure!(packets.iter().any(is_direct), "{from} sent nothing to {to}");
        }
        Ok(())
    })
}

fn a_deployment_keeps_the_learned_endpoints(cluster: &Cluster) -> Result<()> {
    let connections = Connections::open(cluster, &[["n1", "n3"], ["n2", "n5"], ["n3", "n5"]])?;
    let public: [Ipv4Addr; 2] = [cluster.lab.address("n1")?.parse()?, cluster.lab.address("n2")?.parse()?];
    // Only the first link counts: behind a router, replies have a private destination too.
    let is_misdirected = move |packet: &Packet| {
        let is_to_home = packet.destination.ip().is_private() && packet.destination.port() == TUNNEL_PORT;
        packet.ttl == INITIAL_TTL && public.contains(packet.source.ip()) && is_to_home
    };
    let capture = cluster.lab.capture(is_misdirected)?;
    // With the public addresses of the homes in a network, a tunnel could run inside itself.
    let refused = skep(cluster, "n1", "network create --driver overlay --subnet 192.0.2.0/27 added").err();
    ensure!(refused.is_some_and(|error| format!("{error:#}").contains("would cut that node off")));
    skep(cluster, "n1", "network create --driver overlay added")?;
    skep(cluster, "n1", "service create --detach --mode global --name added --network added whoami")?;
    cluster.wait_for_tasks("n1", "added", cluster.lab.size().0)?;
    let get = format!(
        "exec {} /whoami get http://{}/ --timeout 3s",
        container(cluster, "n3", "added")?,
        task_address(cluster, "n5", "added")?
    );
    eventually("an answer on the new network", || skep(cluster, "n3", &get))?;
    skep(cluster, "n1", "service rm added")?;
    connections.resume("a deployment")?;
    let misdirected = capture.finish()?;
    ensure!(misdirected.is_empty(), "a public node sent to a private address: {:?}", misdirected.first());
    Ok(())
}
