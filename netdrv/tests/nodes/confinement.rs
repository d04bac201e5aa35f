//! What a confined container reaches of the nodes, and of a metadata service.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_common::reach::{Destination, Reach};
use skep_net_kernel::ns::Namespace;
use skep_net_plan::{ConfinedSandbox, HostPort, Nodes, Protocol, may_forward_dns};
use skep_net_testkit::{ANSWER_TIMEOUT, Server, eventually, http_get};

use crate::common::*;

/// The port of a program of each node, and two published ones: for everybody, and for the addresses of nodes.
const PROGRAM: u16 = 5432;
const PUBLIC: u16 = 9000;
const LIMITED: u16 = 9001;

/// Confines the task `t1`. `nodes`: the addresses of both nodes.
async fn confine(c: &mut Cluster, nodes: &[IpAddr], reach: Reach) -> Result<()> {
    c.generation += 1;
    let mut desired = c.desired(0);
    desired.confined.insert("t1".into(), ConfinedSandbox { reach });
    desired
        .sources
        .insert((Protocol::Tcp, LIMITED), vec!["0.0.0.0/1".parse()?, "128.0.0.0/1".parse()?, "fd00::/8".parse()?]);
    desired.nodes = Arc::new(Nodes {
        addresses: nodes.iter().copied().collect(),
        routers: nodes.iter().copied().collect(),
        open_ports: nodes.iter().map(|address| (*address, Protocol::Tcp, PUBLIC)).collect(),
        ..Nodes::default()
    });
    for server in ["10.99.60.2", "::ffff:10.99.60.1", "172.19.0.1", "fd73:6b65:7000::ac13:1", "169.254.169.254"] {
        let server = SocketAddr::new(server.parse()?, 53);
        ensure!(!may_forward_dns(&desired, "t1", server) && may_forward_dns(&desired, "t0", server), "{server}");
    }
    desired.resolvers = vec!["169.254.169.254:53".parse()?];
    ensure!(
        may_forward_dns(&desired, "t1", desired.resolvers[0])
            && may_forward_dns(&desired, "t1", "192.0.2.1:53".parse()?)
    );
    c.send(0, desired).await.map(drop)
}

async fn server(from: &Namespace, to: (IpAddr, u16)) -> Result<String> {
    Ok(eventually("an answer", || http_get(from, to.into(), ANSWER_TIMEOUT)).await?.server)
}

/// The first datagram that arrives is that of `free`, although `confined` has sent one before, also in fragments.
fn drops_datagrams(confined: &Namespace, free: &Namespace, node: &Namespace, address: IpAddr) -> Result<()> {
    let listener = node.udp_socket((address, 0).into())?;
    listener.set_nonblocking(false)?;
    listener.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }.parse()?;
    for (from, size) in [(confined, 1), (confined, 4000), (free, 2)] {
        from.udp_socket(any)?.send_to(&vec![0; size], listener.local_addr()?)?;
    }
    let size = listener.recv(&mut [0; 4000]).with_context(|| address.to_string())?;
    ensure!(size == 2, "{size} bytes reach {address}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_confined_container_reaches_only_public_ports_of_nodes() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(2, &[("t0", 0), ("t1", 0), ("t2", 1)]).await?;
    let (here, there, client) = (c.machines[0].node.clone(), c.machines[1].node.clone(), c.topology.client.clone());
    let mut families: Vec<[IpAddr; 5]> = vec![
        [here.address, there.address, client.address, "172.19.0.1".parse()?, "169.254.169.254".parse()?]
            .map(Into::into),
    ];
    if client.sysctls(&[("net/ipv6/conf/all/disable_ipv6", "0")]).is_ok() {
        let on = crate::ipv6::address;
        let (gateway, metadata) = ("fd73:6b65:7000::ac13:1".parse()?, "fd00:ec2::254".parse()?);
        families.push([on(&here, 1).await?, on(&there, 2).await?, on(&client, 100).await?, gateway, metadata]);
        c.ipv6 = Some(false);
    } else {
        println!("UNTESTED: networks with IPv6 (the kernel has none)");
    }
    for [_, _, outside, _, metadata] in families.iter().map(|all| all.map(|address| address.to_string())) {
        client.command("ip", &["address", "add", &metadata, "dev", "eth0"])?;
        here.command("ip", &["route", "add", &metadata, "via", &outside])?;
    }
    let listen = [(&here, PROGRAM), (&there, PROGRAM), (&here, 80), (&there, 80), (&client, 80)];
    let _servers = listen.map(|(node, port)| Server::http(&node.namespace, port, &node.name).unwrap());
    c.host_ports =
        [PUBLIC, LIMITED].map(|published| HostPort { protocol: Protocol::Tcp, published, target: 80 }).into();
    c.apply().await?;
    let nodes: Vec<_> = families.iter().flat_map(|all| [all[0], all[1]]).collect();
    let (free, confined) = (c.inside("t0")?, c.inside("t1")?);
    for bridged in ["0", "1"] {
        // A kernel without bridge netfilter has only the first case.
        let _ = here.sysctls(&[
            ("net/bridge/bridge-nf-call-iptables", bridged),
            ("net/bridge/bridge-nf-call-ip6tables", bridged),
        ]);
        c.restart(0).await?;
        for &[own, other, outside, gateway, metadata] in &families {
            let closed = [
                (own, PROGRAM),
                (gateway, PROGRAM),
                (other, PROGRAM),
                (own, LIMITED),
                (other, LIMITED),
                (metadata, 80),
            ];
            let all = [Destination::Metadata, Destination::NodePort(PROGRAM), Destination::NodePort(LIMITED)];
            confine(&mut c, &nodes, all.into()).await?;
            for to in closed {
                server(&confined, to).await?;
            }
            confine(&mut c, &nodes, Reach::new()).await?;
            for to in closed {
                server(&free, to).await?;
                // Bridge netfilter loses the reset for a port that leads back to the same bridge.
                let (limit, error) =
                    if bridged == "1" { (Duration::from_millis(300), "Err") } else { (ANSWER_TIMEOUT, "refused") };
                let answer = http_get(&confined, to.into(), limit).await;
                ensure!(format!("{answer:?}").contains(error), "{to:?}, bridged {bridged}: {answer:?}");
            }
            for to in [(own, PORT), (other, PORT), (own, PUBLIC), (other, PUBLIC), (outside, 80)] {
                server(&confined, to).await?;
            }
            ensure!(server(&confined, (other, 80)).await? == here.name, "another router takes it for its node");
            drops_datagrams(&confined, &free, &here.namespace, own)?;
            drops_datagrams(&confined, &free, &there.namespace, other)?;
        }
    }
    server(&here.namespace, (c.gateway_address("t1")?.into(), 80)).await?;
    c.apply().await?;
    server(&confined, (there.address.into(), PROGRAM)).await?;
    c.leaves_nothing().await
}
