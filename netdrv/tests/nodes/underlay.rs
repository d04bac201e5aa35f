//! The network between the nodes: which machines can send packets into an overlay network, and a node without others.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use skep_common::Subnet;
use skep_net_kernel::link::{Handle, IpNet};
use skep_net_kernel::ns::Namespace;
use skep_net_testkit::eventually;

use crate::common::*;

/// The port in a container that receives the packets in the tunnel.
const INNER_PORT: u16 = 6000;

/// A datagram to a container on the network `app`, in a VXLAN packet (RFC 7348).
fn vxlan_packet(vni: u32, to: Ipv4Addr, payload: &[u8]) -> Vec<u8> {
    let short = |number: usize| u16::try_from(number).unwrap_or_default().to_be_bytes();
    let from = app(200);
    let mut ip = [&[0x45, 0], &short(28 + payload.len())[..], &[0, 0, 0, 0, 64, 17, 0, 0]].concat();
    ip.extend(from.octets());
    ip.extend(to.octets());
    let sum = ip.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum::<u32>();
    let sum = (sum & 0xffff) + (sum >> 16);
    let checksum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap_or_default();
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    let mut packet = vec![8, 0, 0, 0];
    packet.extend((vni << 8).to_be_bytes());
    for address in [to, from] {
        packet.extend([0x02, 0x42]);
        packet.extend(address.octets());
    }
    packet.extend([0x08, 0x00]);
    packet.extend(ip);
    packet.extend([short(1234), INNER_PORT.to_be_bytes(), short(8 + payload.len()), [0, 0]].concat());
    packet.extend(payload);
    packet
}

/// Returns what a container received before a datagram of another node arrived.
async fn received(inside: &UdpSocket, peer: &Namespace, node: SocketAddr, packet: &[u8]) -> Result<Vec<String>> {
    let mut all = Vec::new();
    eventually("a packet of another node", || {
        let sent = peer.udp_socket((Ipv4Addr::UNSPECIFIED, 0).into()).map(|socket| socket.send_to(packet, node));
        let mut buffer = [0; 100];
        while let Ok(length) = inside.recv(&mut buffer) {
            all.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
        let arrived = all.iter().any(|payload| payload == "peer");
        async move {
            sent??;
            ensure!(arrived);
            Ok(())
        }
    })
    .await?;
    Ok(all)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_can_send_into_an_overlay() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(2, &[("t1", 0), ("t2", 1)]).await?;
    let vni = c.desired(0).networks["id-app"].overlay().context("no overlay network")?.vni;
    let (t1, t2) = (c.inside("t1")?, c.inside("t2")?);
    let (h1, h2) = (c.address(0), c.address(1));
    // A container can use any source address.
    let loopback = Handle::open(&t1)?;
    loopback.add_address(loopback.index("lo").await?, IpNet::new_assert(h2.into(), 32)).await?;
    let (node, second) = (&c.machines[0].node.link, Ipv4Addr::from(u32::from(h1) + 50));
    node.add_address(node.index("eth0").await?, IpNet::new_assert(second.into(), 32)).await?;
    for port in [4789, 5789] {
        c.vxlan_port = port;
        c.apply().await?;
        let listener = t1.udp_socket((Ipv4Addr::UNSPECIFIED, INNER_PORT).into())?;
        let client = c.topology.client.clone();
        let any = Ipv4Addr::UNSPECIFIED;
        let strangers = [
            ("a machine that is no node", &client.namespace, any, h1),
            ("a container of the node", &t1, any, h1),
            ("a container of the node, to its gateway", &t1, any, c.gateway.host()),
            ("a container of the node with another node's address", &t1, h2, h1),
            ("a container of another node", &t2, any, h1),
            ("a container of another node, to a second address", &t2, any, second),
        ];
        for repaired in [false, true] {
            if repaired {
                let before = c.status(0).repaired;
                delete_tables(&c.machines[0].node.namespace)?;
                c.repairs_after(before, "the rules are back").await?;
            }
            for (who, from, source, node) in strangers {
                let sent = from
                    .udp_socket((source, 0).into())?
                    .send_to(&vxlan_packet(vni, app(11), who.as_bytes()), (node, port));
                ensure!(sent.is_ok(), "{who}: {sent:?}");
            }
            let packet = vxlan_packet(vni, app(11), b"peer");
            let payloads = received(&listener, &c.machines[1].node.namespace, (h1, port).into(), &packet).await?;
            ensure!(payloads.iter().all(|payload| payload == "peer"), "port {port}, repaired {repaired}: {payloads:?}");
        }
    }
    Ok(())
}

/// The configuration of `swarm init --advertise-addr 127.0.0.1`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_uses_the_loopback_address() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let c = Cluster::new(1, &[("t1", 0)]).await?;
    let mut desired = c.desired(0);
    desired.generation += 1;
    desired.underlay.address = Ipv4Addr::LOCALHOST.into();
    for service in desired.services.values_mut() {
        Arc::make_mut(service).endpoints.iter_mut().for_each(|endpoint| endpoint.underlay = Ipv4Addr::LOCALHOST.into());
    }
    let observed = c.send(0, desired).await?;
    ensure!(observed.last_error.is_none(), "{observed:?}");
    let t1 = c.inside("t1")?;
    let link = Handle::open(&t1)?.link("eth0").await?;
    ensure!(link.mtu == 1450, "{link:?}");
    let node = &c.machines[0].node.namespace;
    for (from, to) in [
        (node, (Ipv4Addr::LOCALHOST, PORT)),
        (node, (c.address(0), PORT)),
        (&c.topology.client.namespace, (c.address(0), PORT)),
        (&t1, (c.address(0), PORT)),
        (&t1, (VIP, 80)),
    ] {
        let answers = ask(from, to, false, 2).await?;
        ensure!(answers.len() == 1 && answers[0].starts_with("t1 "), "{to:?}: {answers:?}");
    }
    Ok(())
}
