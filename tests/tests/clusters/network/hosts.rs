//! Nodes that are set up like real servers: in a cloud, at several sites, with a DNS stub, a VPN or policy routing.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Plan, Topology};
use skep_tests::status::{findings, require_healthy};
use skep_tests::{Cluster, REQUEST_TIMEOUT, artifact, eventually, lab_name};

use super::addresses::{all_paths_work, deploy, first_addresses, load_image, skep};

fn cluster(what: &str, topology: Topology, nodes: usize) -> Result<Cluster> {
    Cluster::planned(Plan { topology, ..Plan::new(lab_name(what), nodes, 1) })
}

/// Runs a shell script on a machine, and returns its output.
pub(super) fn sh(cluster: &Cluster, machine: &str, script: &str) -> Result<String> {
    let output = cluster.lab.exec(machine, "sh")?.args(["-ec", script]).output()?;
    ensure!(output.status.success(), "{script} on {machine}: {output:?}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The name that the lab's DNS stub resolves to the address of a machine.
fn dns_name(cluster: &Cluster, machine: &str) -> Result<String> {
    Ok(format!("{}.lab", cluster.lab.address(machine)?.replace('.', "-")))
}

/// Checks overlay networks with and without encryption, the mesh, and the way from tasks to a server outside.
fn networks_work(cluster: &Cluster) -> Result<()> {
    deploy(cluster)?;
    all_paths_work(cluster, &first_addresses(cluster)?)?;
    // The server ends with its machine.
    sh(cluster, OUTSIDE, &format!("{} >/dev/null 2>&1 &", artifact("whoami")?.display()))?;
    for node in cluster.lab.nodes() {
        let address = skep(cluster, &node, "info --format {{.Swarm.NodeAddr}}")?;
        ensure!(address == cluster.lab.swarm_address(&node)?, "{node} advertises {address}");
        let task = skep(cluster, &node, "ps --quiet --filter name=open")?;
        let get = format!("exec {task} /whoami get http://{}/ --timeout 3s", dns_name(cluster, OUTSIDE)?);
        let answer = eventually("an answer from outside", || skep(cluster, &node, &get))?;
        ensure!(answer.contains(&format!("RemoteAddr: {}:", cluster.lab.address(&node)?)), "{answer}");
    }
    outer_packets_fill_no_conntrack_table(cluster)?;
    eventually("a healthy status", || require_healthy(&cluster.lab, "n1"))
}

/// VXLAN would need an entry for each inner connection. WireGuard has one flow for each peer.
fn outer_packets_fill_no_conntrack_table(cluster: &Cluster) -> Result<()> {
    for node in cluster.lab.nodes() {
        let tracked = sh(cluster, &node, "cat /proc/net/nf_conntrack 2>/dev/null || true")?;
        let entries = |port: u16| tracked.lines().filter(|line| line.contains(&format!("dport={port} "))).count();
        ensure!(entries(4789) == 0 && entries(4790) < cluster.lab.size().0, "{node} tracks: {tracked}");
    }
    Ok(())
}

#[test]
fn networks_work_between_two_providers() -> Result<()> {
    let cluster = cluster("providers", Topology::Sites, 2)?;
    networks_work(&cluster)?;
    skep(&cluster, "n1", "swarm update --data-path plain")?;
    all_paths_work(&cluster, &first_addresses(&cluster)?)?;
    outer_packets_fill_no_conntrack_table(&cluster)?;
    // As with iptables-services, whose rules name a state.
    let rules =
        "type filter hook input priority 0; udp dport 4789 ct state new,established accept; udp dport 4789 drop;";
    sh(&cluster, "n2", &format!("nft 'table ip firewall {{ chain input {{ {rules} }}; }}'"))?;
    all_paths_work(&cluster, &first_addresses(&cluster)?)?;
    cluster.down()
}

#[test]
fn networks_work_in_a_cloud_with_policy_routing_and_a_vpn_gateway() -> Result<()> {
    let cluster = cluster("cloud", Topology::Cloud, 2)?;
    networks_work(&cluster)?;
    forwards_only_when_its_administrator_says_so(&cluster)?;
    replies_leave_the_way_the_request_came(&cluster)?;
    cluster.down()
}

/// n2 reaches `outside` through n1, as the client of a VPN would.
fn forwards_only_when_its_administrator_says_so(cluster: &Cluster) -> Result<()> {
    let outside = cluster.lab.address(OUTSIDE)?;
    let masquerade = "chain out { type nat hook postrouting priority 99; ip saddr 10.0.0.2 oifname eth0 masquerade; }";
    sh(cluster, "n1", &format!("nft 'table ip vpn {{ {masquerade}; }}'"))?;
    sh(cluster, "n2", &format!("ip route add {outside} via 10.0.0.1"))?;
    let server = format!("{outside}:80").parse()?;
    let through_gateway = || cluster.lab.ask("n2", server, REQUEST_TIMEOUT / 6);
    ensure!(through_gateway().is_err(), "Skep has made the node a router");
    sh(cluster, "n1", "echo 1 > /proc/sys/net/ipv4/ip_forward")?;
    let answer = eventually("an answer through the gateway", through_gateway)?;
    ensure!(answer.client == cluster.lab.address("n1")?, "{answer:?}");
    // This also turns forwarding off for containers, until Skep repairs that.
    sh(cluster, "n1", "echo 0 > /proc/sys/net/ipv4/ip_forward")?;
    let published = cluster.published_address("n1")?;
    eventually("an answer of the published port, and none through the gateway", || {
        cluster.lab.ask(OUTSIDE, published, REQUEST_TIMEOUT / 6)?;
        ensure!(through_gateway().is_err(), "the node is still a router");
        Ok(())
    })?;
    sh(cluster, "n2", &format!("ip route del {outside}")).map(drop)
}

/// The default route of n1 leads nowhere. Only packets from its public address take the way to clients, which has a
/// smaller MTU than the clients assume.
fn replies_leave_the_way_the_request_came(cluster: &Cluster) -> Result<()> {
    let public = cluster.lab.address("n1")?;
    skep(
        cluster,
        "n1",
        "service create --detach --mode global --name direct --publish mode=host,published=8081,target=80 whoami",
    )?;
    skep(cluster, "n1", "run --detach --publish 8082:80 whoami")?;
    sh(
        cluster,
        "n1",
        &format!(
            "ip route add default via 203.0.113.254 dev eth0 onlink mtu lock 1300 table 100
             ip rule add from {public} lookup 100
             ip route replace default via 10.0.0.99 dev eth1"
        ),
    )?;
    let (query, client) = ("x".repeat(4000), cluster.lab.address(OUTSIDE)?);
    // Twice for the mesh, so that the tasks of both nodes answer.
    for port in [8080, 8080, 8081, 8082] {
        let get = format!("{} get http://{public}:{port}/?{query} --timeout 3s", artifact("whoami")?.display());
        let answer = eventually(&format!("an answer of port {port}"), || sh(cluster, OUTSIDE, &get))?;
        ensure!(answer.contains(&query) && answer.contains(&format!("RemoteAddr: {client}:")), "{answer}");
    }
    Ok(())
}

/// As on a server that has a private IPv4 network, and no public IPv4 address.
#[test]
fn tasks_of_an_ipv6_only_node_reach_what_it_reaches() -> Result<()> {
    if !Path::new("/proc/net/if_inet6").exists() {
        println!("UNTESTED: IPv6-only nodes (there is no IPv6)");
        return Ok(());
    }
    let cluster = cluster("ipv6-only", Topology::Lan, 1)?;
    sh(&cluster, OUTSIDE, "ip address add fd99::9/64 dev eth0 nodad; ip address add fd98::9/128 dev lo")?;
    sh(&cluster, OUTSIDE, &format!("{} >/dev/null 2>&1 &", artifact("whoami")?.display()))?;
    sh(
        &cluster,
        "n1",
        "ip address add fd99::1/64 dev eth0 nodad; ip route add default via fd99::9; ip route del default",
    )?;
    cluster.load_shell("n1")?;
    let port = "--publish mode=host,published=8081,target=80";
    skep(&cluster, "n1", &format!("service create --detach --name app {port} busybox httpd -f -p 0.0.0.0:80"))?;
    cluster.wait_for_tasks("n1", "app", 1)?;
    let get = format!("exec {} wget -qO- http://[fd98::9]/", skep(&cluster, "n1", "ps --quiet")?);
    let answer = eventually("an answer by IPv6", || skep(&cluster, "n1", &get))?;
    ensure!(answer.contains("RemoteAddr: [fd99::1]:"), "{answer}");
    // The server listens on IPv4 only.
    let ask = "curl -s --noproxy '*' --max-time 3 http://[fd99::1]:8081/";
    eventually("an answer for an IPv6 client", || sh(&cluster, OUTSIDE, ask))?;
    cluster.down()
}

#[test]
fn a_dns_stub_keeps_its_traffic_and_a_task_on_its_overlay_address_is_named() -> Result<()> {
    let cluster = cluster("stub", Topology::Lan, 1)?;
    load_image(&cluster)?;
    skep(&cluster, "n1", "service create --detach --name dns --publish 53:80/udp whoami")?;
    let ask = |machine: &str, address: &str| -> Result<()> {
        let script = format!("exec 3<>/dev/udp/{address}/53; echo hello >&3; timeout 1 head -c 8 <&3");
        let answer = sh(&cluster, machine, &format!("bash -c '{script}'"))?;
        ensure!(answer.len() == 8, "{answer:?} is not the start of a host name");
        Ok(())
    };
    eventually("an answer of the service", || ask(OUTSIDE, &cluster.lab.address("n1")?))?;
    eventually("an answer on the loopback address that is free", || ask("n1", "127.0.0.1"))?;
    let resolved = sh(&cluster, "n1", &format!("getent hosts {}", dns_name(&cluster, OUTSIDE)?))?;
    ensure!(resolved.starts_with(&cluster.lab.address(OUTSIDE)?), "{resolved}");

    // Clustered databases bind to the address of their host name.
    cluster.load_shell("n1")?;
    skep(&cluster, "n1", "network create --driver overlay --subnet 10.7.0.0/24 members")?;
    let serve = "httpd -f -p $(ip -o -4 address | grep -o '10.7.0.[0-9]*' | head -n 1):80";
    let create = "service create --detach --name member --network members --publish 8080:80 busybox sh -c";
    cluster.skep("n1", &create.split(' ').chain([serve]).collect::<Vec<_>>())?;
    eventually("the reason", || {
        let error = skep(&cluster, "n1", "service ps --no-trunc --format {{.Error}} member")?;
        ensure!(error.contains("it listens only on 10.7.0."), "{error}");
        Ok(())
    })?;
    cluster.down()
}

#[test]
fn a_node_that_no_manager_reaches_does_not_count_as_a_manager() -> Result<()> {
    let cluster = cluster("no-vote", Topology::Lan, 3)?;
    let rules = "type filter hook prerouting priority -300; tcp dport 2377 drop;";
    sh(&cluster, "n3", &format!("nft 'table ip firewall {{ chain provider {{ {rules} }}; }}'"))?;
    skep(&cluster, "n1", "node update --role manager n3")?;
    let found = eventually("a condition", || {
        let mut all = findings(&cluster.lab, "n1")?.into_iter();
        all.find(|found| found.object == "n3" && found.kind == "unreachable").context("none about n3")
    })?;
    ensure!(found.message.contains("not a voting manager") || found.message.contains("unreachable"), "{found:?}");
    let status = sh(&cluster, "n1", "skep status || true")?;
    ensure!(status.contains("3 nodes (1 manager)"), "{status}");
    skep(&cluster, "n1", "node demote n3")?;
    eventually("a healthy status", || require_healthy(&cluster.lab, "n1"))?;
    cluster.down()
}
