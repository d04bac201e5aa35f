//! Published ports and other machines: clients whose address is in a subnet of Skep's own networks, and neighbours that
//! try to reach a port of the loopback address.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_net_testkit::{ANSWER_TIMEOUT, Server, eventually, has_sctp, http_get, udp_ask};
use skep_netdrv::plan::BoundPort;
use skep_netdrv::{HostPort, Protocol};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::common::*;

/// How long to wait for an answer that must not come.
const SILENCE: Duration = Duration::from_millis(200);

/// The machine of the client is the router of the nodes, and sends from each address in turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_in_the_subnets_of_the_node_get_answers() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(2, &[("t1", 0)]).await?;
    let ports = [(Protocol::Tcp, PORT, 80), (Protocol::Udp, UDP_PORT, 5353), (Protocol::Sctp, PORT, 80)];
    c.host_ports = ports.map(|(protocol, _, target)| HostPort { protocol, published: 9000, target }).into();
    c.apply().await?;
    let router = &c.topology.client;
    router.sysctls(&[("net/ipv4/conf/all/arp_announce", "2")])?;
    for machine in &c.machines {
        machine.node.command("ip", &["route", "add", "default", "via", &router.address.to_string()])?;
        machine.node.sysctls(&[("net/ipv4/conf/all/rp_filter", "1")])?;
    }
    let send_from = |client: &str| {
        router.command("ip", &["address", "replace", &format!("{client}/32"), "dev", "eth0"])?;
        let mut nodes = c.machines.iter().map(|machine| machine.node.address.to_string());
        nodes.try_for_each(|node| {
            router.command("ip", &["route", "replace", &node, "dev", "eth0", "src", client]).map(drop)
        })
    };
    let lease = c.gateway_address("t1")?.to_string();
    // The last column says whether a task sees the address of a TCP client.
    for (what, client, kept) in [
        ("a free address of the ingress network", "10.0.0.77", true),
        ("the task's ingress address", "10.0.0.11", false),
        ("the first balancer", "10.0.0.2", false),
        ("the second balancer", "10.0.0.3", false),
        ("the broadcast address", "10.0.0.255", false),
        ("a free address of another overlay", "10.0.1.77", true),
        ("the task's address on that overlay", "10.0.1.11", false),
        ("a free address of the gateway bridge", "172.19.0.77", false),
        ("the gateway", "172.19.0.1", false),
        ("the task's address on the gateway bridge", &lease, false),
    ] {
        send_from(client)?;
        // SCTP announces all addresses of the client, so it is tried with the first one only.
        let with_sctp = has_sctp() && client == "10.0.0.77";
        for (protocol, ingress, _) in
            ports.into_iter().filter(|(protocol, ..)| *protocol != Protocol::Sctp || with_sctp)
        {
            for to in [(c.address(0), ingress), (c.address(1), ingress), (c.address(0), 9000)] {
                let what = format!("{what} to {to:?}, {protocol:?}");
                let answers = ask_by(&router.namespace, to, protocol, 1).await.context(what.clone())?;
                ensure!(
                    !kept || protocol != Protocol::Tcp || answers == [format!("t1 {client}")],
                    "{what}: {answers:?}"
                );
            }
        }
    }
    // Full-size packets in both directions, with and without a substitute address.
    c.servers.clear();
    let inside = c.inside("t1")?;
    let listener =
        eventually("the port is free", || async { Ok(inside.tcp_listener((Ipv4Addr::UNSPECIFIED, 80).into())?) })
            .await?;
    let listener = TcpListener::from_std(listener)?;
    for client in ["10.0.0.77", "10.0.0.11", "10.0.0.3", "10.0.1.11", "172.19.0.77"] {
        send_from(client)?;
        let stream = router.namespace.tcp_connect((c.address(1), PORT).into(), ANSWER_TIMEOUT)?;
        stream.set_nonblocking(true)?;
        let transfer = async {
            let (caller, (server, _)) = (TcpStream::from_std(stream)?, listener.accept().await?);
            tokio::try_join!(exchange(caller), exchange(server))
        };
        tokio::time::timeout(ANSWER_TIMEOUT, transfer).await.with_context(|| format!("a transfer of {client}"))??;
    }
    Ok(())
}

/// Sends and receives more bytes than fit into one packet.
async fn exchange(mut stream: TcpStream) -> std::io::Result<()> {
    let mut bytes = vec![0; 10_000];
    stream.write_all(&bytes).await?;
    stream.read_exact(&mut bytes).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_without_a_default_route_answers_and_can_not_call_out() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(1, &[]).await?;
    let task = Task { id: "t1".into(), host: 0, number: 11, ready: true, ingress: true };
    c.serve(&task).await?;
    c.tasks.push(task);
    c.generation += 1;
    let mut desired = c.desired(0);
    desired.attachments.values_mut().for_each(|sandbox| Arc::make_mut(sandbox).gateway = false);
    c.machines[0].desired.send_replace(Arc::new(desired));
    c.settled().await?;
    let client = &c.topology.client;
    for (udp, port) in [(false, PORT), (true, UDP_PORT)] {
        expect("from outside", &client.namespace, (c.address(0), port), udp, &[format!("t1 {}", client.address)])
            .await?;
    }
    let _outside = Server::http(&client.namespace, 80, "outside")?;
    let answer = http_get(&c.inside("t1")?, (client.address, 80).into(), ANSWER_TIMEOUT).await;
    ensure!(format!("{answer:?}").contains("refused"), "{answer:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_neighbour_can_not_reach_a_port_of_the_loopback_address() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(1, &[("t1", 0)]).await?;
    let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
    c.generation += 1;
    let mut desired = c.desired(0);
    for port in desired.services.values_mut().flat_map(|service| &mut Arc::make_mut(service).ports) {
        port.address = Some(loopback);
    }
    let own = [(Protocol::Tcp, 80), (Protocol::Udp, 5353)];
    let own = own.map(|(protocol, target)| BoundPort {
        address: loopback,
        port: HostPort { protocol, published: 9000, target },
    });
    desired.bound_ports.insert("t1".into(), own.into());
    c.machines[0].desired.send_replace(Arc::new(desired));
    c.settled().await?;
    let (node, neighbour) = (&c.machines[0].node, &c.topology.client);
    for (udp, port) in [(false, PORT), (true, UDP_PORT), (false, 9000), (true, 9000)] {
        ask(&node.namespace, (loopback, port), udp, 1).await.with_context(|| format!("the node's own port {port}"))?;
    }
    // The neighbour sends everything to the node, also its packets to 127.0.0.1.
    neighbour.command("ip", &["address", "flush", "dev", "lo"])?;
    neighbour.sysctls(&[("net/ipv4/conf/all/route_localnet", "1")])?;
    neighbour.command("ip", &["route", "add", "default", "via", &node.address.to_string()])?;
    let (published, inside) = ([(PORT, UDP_PORT), (9000, 9000)].as_slice(), [(80, 5353)].as_slice());
    for (what, address, ports) in [
        ("the node", node.address, published),
        ("its loopback address", Ipv4Addr::LOCALHOST, published),
        ("the balancer", Ipv4Addr::new(169, 254, 172, 2), published),
        ("the task's ingress address", Ipv4Addr::new(10, 0, 0, 11), inside),
        ("the task's address on the gateway bridge", c.gateway_address("t1")?, inside),
    ] {
        for (tcp, udp) in ports {
            let from = &neighbour.namespace;
            let (tcp, udp) = tokio::join!(
                http_get(from, (address, *tcp).into(), SILENCE),
                udp_ask(from, (address, *udp).into(), SILENCE)
            );
            ensure!(tcp.is_err() && udp.is_err(), "{what} answers a neighbour: {tcp:?} {udp:?}");
        }
    }
    Ok(())
}
