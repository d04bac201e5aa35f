//! Nobody between the nodes reads their traffic, and no node sends into a network that it is not on.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use skep_lab::Packet;
use skep_lab::layout::{Layout, OUTSIDE};
use skep_net_kernel::ns::Namespace;
use skep_tests::{Cluster, artifact, eventually};

use super::connection::task_network;
use super::{VXLAN_PORT, Wait, container, request, skep, task_address};
use crate::network::hosts::sh;

const SECRET: &str = "session-cookie";
/// The UDP port to which injected packets go.
const INJECTED_PORT: u16 = 9002;

/// Sends a text from the last node to all others, and through the mesh. Only the client's own packets may show it.
pub(crate) fn no_link_has_cleartext(cluster: &Cluster, wait: &Wait) -> Result<()> {
    let lab = &cluster.lab;
    let capture = lab.capture(|packet| packet.contains(SECRET) || packet.has_udp_port(VXLAN_PORT))?;
    let mut nodes = lab.nodes();
    let url = format!("http://{}/?{SECRET}", cluster.published_address("n1")?);
    let through_mesh = format!("{} get {url} --timeout 5s", artifact("whoami")?.display());
    // The balancer takes the tasks in turns.
    for _ in &nodes {
        wait("an answer through the mesh", &mut || sh(cluster, OUTSIDE, &through_mesh).map(drop))?;
    }
    let last = nodes.pop().context("a lab has nodes")?;
    for node in &nodes {
        wait(&format!("an answer of {node}"), &mut || request(cluster, &last, node, SECRET))?;
    }
    let client = lab.address(OUTSIDE)?.parse()?;
    let (of_client, between_nodes): (Vec<Packet>, Vec<Packet>) =
        capture.finish()?.into_iter().partition(|packet| packet.has_address(client));
    ensure!(!of_client.is_empty(), "the capture missed the unencrypted requests of the client");
    let flows: Vec<_> = between_nodes.iter().map(|packet| (packet.source, packet.destination)).collect();
    ensure!(flows.is_empty(), "unencrypted packets between nodes: {flows:?}");
    Ok(())
}

/// The node's daemon is stopped first, so the node keeps its tunnel, its keys and its tasks.
pub(crate) fn a_removed_node_reaches_no_task(cluster: &Cluster, removed: &str, wait: &Wait) -> Result<()> {
    let inspect = format!("container inspect --format {{{{.State.Pid}}}} {}", container(cluster, removed, "open")?);
    let process = format!("/proc/{}", skep(cluster, removed, &inspect)?);
    let get = |address: Ipv4Addr| {
        let get = format!("{process}/root/whoami get http://{address}/ --timeout 2s");
        let script = format!("test -e {process}/root/whoami; nsenter --net={process}/ns/net {get} || echo failed");
        anyhow::Ok(sh(cluster, removed, &script)?.contains("Hostname"))
    };
    let tasks = [task_address(cluster, "n1", "open")?, task_address(cluster, "n3", "open")?];
    let wait_for_all = |answers: bool| {
        wait(if answers { "answers for a member" } else { "no answer for a removed node" }, &mut || {
            tasks.iter().try_for_each(|task| {
                ensure!(get(*task)? == answers, "the task at {task}");
                Ok(())
            })
        })
    };
    wait_for_all(true)?;
    cluster.lab.kill_daemon(removed)?;
    skep(cluster, "n1", &format!("node rm --force {removed}"))?;
    wait_for_all(false)?;
    wait("an answer between the other nodes", &mut || request(cluster, "n1", "n3", "remaining"))
}

/// n5 sends VXLAN packets through the relay to n3: for a network that it has no task on, and then for one that it is
/// on. When the second packet arrives, the first one would have arrived too.
pub(super) fn a_relayed_worker_enters_no_foreign_network(cluster: &Cluster) -> Result<()> {
    skep(cluster, "n1", "network create --driver overlay foreign")?;
    // The relay is on this network, so its own address would be accepted.
    let nodes = "--constraint node.hostname!=n5 --mode global";
    skep(cluster, "n1", &format!("service create --detach --name foreign --network foreign {nodes} whoami"))?;
    cluster.wait_for_tasks("n1", "foreign", cluster.lab.size().0 - 1)?;
    let target = |network: &str| {
        let address = task_address(cluster, "n3", network)?;
        let socket = task_network(cluster, "n3", network)?.udp_socket((address, INJECTED_PORT).into())?;
        anyhow::Ok((socket, vxlan_packet(vni(cluster, network)?, address)))
    };
    let [(foreign, into_foreign), (own, into_own)] = [target("foreign")?, target("open")?];
    let sender = Namespace::open(&tunnel_network(cluster, "n5")?)?.udp_socket((Ipv4Addr::UNSPECIFIED, 0).into())?;
    let vtep = (tunnel_address(cluster, "n3")?, VXLAN_PORT);
    eventually("a packet on the sender's own network", || {
        sender.send_to(&into_foreign, vtep)?;
        sender.send_to(&into_own, vtep)?;
        Ok(own.recv(&mut [0])?)
    })?;
    ensure!(foreign.recv(&mut [0]).is_err(), "n5 sent into a network on which it has no task");
    skep(cluster, "n1", "service rm foreign").map(drop)
}

fn vni(cluster: &Cluster, network: &str) -> Result<u32> {
    let format = r#"{{index .Options "com.docker.network.driver.overlay.vxlanid_list"}}"#;
    Ok(cluster.skep("n1", &["network", "inspect", "--format", format, network])?.trim().parse()?)
}

/// The file of the network namespace of a node's tunnel, as the host sees it.
fn tunnel_network(cluster: &Cluster, node: &str) -> Result<PathBuf> {
    Ok(format!("/proc/{}/root{}", cluster.lab.init(node)?.pid, tunnel_file(cluster, node)?).into())
}

/// The same file on the node.
fn tunnel_file(cluster: &Cluster, node: &str) -> Result<String> {
    Ok(format!("{}/net/tunnel/ns", Layout::new(cluster.name())?.node_run_dir(node).display()))
}

/// A node's address inside the tunnel. Its other address, for probes, is in the upper half of the range.
fn tunnel_address(cluster: &Cluster, node: &str) -> Result<Ipv4Addr> {
    let list = format!("nsenter --net={} ip -o -4 address show to 240.0.0.0/9", tunnel_file(cluster, node)?);
    let listed = sh(cluster, node, &list)?;
    let address = listed.split([' ', '/']).find_map(|word| word.parse().ok());
    address.with_context(|| format!("{node} has no tunnel address: {listed}"))
}

/// A VXLAN packet with an empty UDP datagram to a task, from an unused address of its network.
pub(in crate::network) fn vxlan_packet(vni: u32, to: Ipv4Addr) -> Vec<u8> {
    let from = Ipv4Addr::from(to.to_bits() + 100);
    let mac = |address: Ipv4Addr| [&[0x02, 0x42], &address.octets()[..]].concat();
    let mut ip = [&[0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0][..], &from.octets(), &to.octets()].concat();
    let sum: u32 = ip.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    let checksum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    let udp = [INJECTED_PORT, INJECTED_PORT, 8, 0].map(u16::to_be_bytes).concat();
    let vxlan = [[8, 0, 0, 0], (vni << 8).to_be_bytes()].concat();
    [vxlan, mac(to), mac(from), vec![8, 0], ip, udp].concat()
}
