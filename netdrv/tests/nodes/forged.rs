//! A container that controls its own namespace, and sends any frame.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::process::Command;

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, socket_with};
use skep_common::{Mac, Subnet};
use skep_net_kernel::link::{Handle, IpNet};
use skep_net_testkit::eventually;

use crate::common::*;

/// The links of a task.
const APP: &str = "eth0";
const INGRESS: &str = "eth1";
const GATEWAY: &str = "eth2";
/// The last byte of the attacker's addresses, and of those that it forges.
const OWN: u8 = 11;
const OTHER: u8 = 99;
/// Each frame ends with its name, which has this length.
const NAME: u8 = 64;
const UDP: [u8; 8] = [0, 9, 0, 9, 0, 8 + NAME, 0, 0];

/// The name, the link and the headers of a frame. It may arrive only if its name starts with "honest".
type Frame = (String, &'static str, Vec<u8>);

fn ipv4(from: Ipv4Addr, to: Ipv4Addr, udp: [u8; 8]) -> Vec<u8> {
    let mut header = [&[0x45, 0, 0, 28 + NAME, 0, 0, 0, 0, 64, 17, 0, 0][..], &from.octets(), &to.octets()].concat();
    let sum: u32 = header.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    header[10..12].copy_from_slice(&(!u16::try_from(sum % 0xffff).unwrap()).to_be_bytes());
    [&[8, 0][..], &header, &udp].concat()
}

fn ipv6(from: Ipv6Addr, to: Ipv6Addr, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let length = NAME + u8::try_from(payload.len()).unwrap();
    [&[0x86, 0xdd, 0x60, 0, 0, 0, 0, length, protocol, 255][..], &from.octets(), &to.octets(), payload].concat()
}

fn arp(mac: Mac, sender: Ipv4Addr) -> Vec<u8> {
    [&[8, 6, 0, 1, 8, 0, 6, 4, 0, 2][..], &mac.0, &sender.octets(), &[0; 6], &app(200).octets()].concat()
}

fn frame(name: &str, link: &'static str, from: Ipv4Addr, to: Mac, packet: &[u8]) -> Frame {
    (name.to_owned(), link, [&to.0[..], &Mac::of(from).0, packet].concat())
}

/// Frames for the task whose addresses end with `victim`.
fn to_task(c: &Cluster, victim: u8) -> Vec<Frame> {
    let network = c.desired(0).networks["id-app"].overlay().unwrap().ipv6.clone().unwrap();
    let (v6, ing) = (|number| network.address(app(number)), |number| Ipv4Addr::new(10, 0, 0, number));
    let on_app = |name, packet: Vec<u8>| frame(name, APP, app(OWN), Mac::of(app(victim)), &packet);
    let on_ingress =
        |name, from, to, udp| frame(name, INGRESS, ing(from), Mac::of(ing(to)), &ipv4(ing(OWN), ing(victim), udp));
    let advertise = |number| [&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &v6(number).octets()].concat();
    let (honest, forged) = (ipv4(app(OWN), app(victim), UDP), ipv4(app(OTHER), app(victim), UDP));
    let options = [vec![58, 0, 1, 4, 0, 0, 0, 0], advertise(OTHER)].concat();
    let frames = [
        on_ingress("ingress", OWN, victim, UDP),
        on_ingress("MAC of a balancer", 3, victim, UDP),
        on_ingress("through the balancer", OWN, 2, UDP),
        on_ingress("through another balancer", OWN, 3, UDP),
        on_ingress("invalid, through the balancer", OWN, 2, [0; 8]),
        frame("MAC", APP, app(OTHER), Mac::of(app(victim)), &honest),
        frame("routed IPv4", APP, app(OWN), Mac::of(app(2)), &forged),
        on_app("VLAN", [&[0x81, 0, 0, 0][..], &honest].concat()),
        on_app("two VLANs", [&[0x88, 0xa8, 0, 0, 0x81, 0, 0, 0][..], &forged].concat()),
        on_app("other protocol", vec![0x88, 0xb5]),
        on_app("IPv4", forged),
        on_app("IPv6", ipv6(v6(OTHER), v6(victim), 17, &UDP)),
        on_app("link-local", ipv6("fe80::1".parse().unwrap(), v6(victim), 17, &UDP)),
        on_app("ARP", arp(Mac::of(app(OWN)), app(OTHER))),
        on_app("MAC in ARP", arp(Mac::of(app(OTHER)), app(OWN))),
        on_app("advertisement", ipv6(v6(OWN), v6(victim), 58, &advertise(OTHER))),
        on_app("advertisement after options", ipv6(v6(OWN), v6(victim), 60, &options)),
        on_app("honest advertisement", ipv6(v6(OWN), v6(victim), 58, &advertise(OWN))),
        on_app("honest ARP", arp(Mac::of(app(OWN)), app(OWN))),
        on_app("honest IPv6", ipv6(v6(OWN), v6(victim), 17, &UDP)),
        on_app("honest IPv4", honest),
    ];
    frames.map(|(name, link, headers)| (format!("{name} to {victim}"), link, headers)).into()
}

fn frames(c: &Cluster) -> Result<Vec<Frame>> {
    let (own, other, node) = (c.gateway_address("attacker")?, c.gateway_address("beside")?, c.gateway.host());
    let outside = ipv4(app(OWN), c.address(1), UDP);
    let first = vec![
        frame("gateway, address", GATEWAY, own, Mac::of(node), &ipv4(other, node, UDP)),
        frame("gateway, MAC", GATEWAY, other, Mac::of(node), &ipv4(own, node, UDP)),
        frame("gateway, reserved MAC", GATEWAY, own, Mac([1, 0x80, 0xc2, 0, 0, 14]), &ipv4(other, node, UDP)),
        frame("honest, gateway", GATEWAY, own, Mac::of(node), &ipv4(own, node, UDP)),
        frame("out through a neighbour", APP, app(OWN), Mac::of(app(12)), &outside),
        frame("flooded", APP, app(OWN), Mac::of(app(OTHER)), &ipv4(app(OWN), app(OTHER), UDP)),
    ];
    Ok([first, to_task(c, 12), to_task(c, 13)].concat())
}

/// Sends the frames through a kind of socket. Exactly those with an `expected` name must arrive.
async fn send(c: &Cluster, socket: &str, frames: &[Frame], expected: fn(&str) -> bool) -> Result<()> {
    // Each receiver with whether it is a task. Tasks count all frames on their links.
    let mut receivers: Vec<(OwnedFd, bool)> = Vec::new();
    for (task, machine) in ["beside", "elsewhere"].into_iter().zip(&c.machines) {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let capture = || socket_with(AddressFamily::PACKET, SocketType::RAW, flags, Some(eth::ALL));
        receivers.push((c.inside(task)?.run(capture)??, true));
        receivers.push((machine.node.namespace.udp_socket((Ipv4Addr::UNSPECIFIED, 9).into())?.into(), false));
    }
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("send_frames.py"), socket]);
    for (name, link, headers) in frames {
        let name = format!("{:1$}", format!("<{name}>"), usize::from(NAME));
        let bytes: Vec<_> = headers.iter().chain(name.as_bytes()).map(|byte| format!("{byte:02x}")).collect();
        python.arg(format!("{link}={}", bytes.concat()));
    }
    ensure!(c.inside("attacker")?.run(|| python.status())??.success(), "the frames were not sent");
    let names = || frames.iter().map(|(name, ..)| name.as_str());
    let (expected, arrived) = (names().filter(|name| expected(name)).collect(), Mutex::new(BTreeSet::new()));
    eventually("the expected frames", || async {
        let (mut arrived, mut buffer) = (arrived.lock(), [0; 2048]);
        for (receiver, is_task) in &receivers {
            while let Ok(length) = rustix::io::read(receiver, &mut buffer) {
                let text = String::from_utf8_lossy(&buffer[..length]);
                let found = names().filter(|name| text.contains(&format!("<{name}>")));
                arrived.extend(found.filter(|name| !(*is_task && name.starts_with("out "))));
            }
        }
        let wrong: Vec<_> = arrived.symmetric_difference(&expected).collect();
        ensure!(wrong.is_empty(), "{socket}: unexpected or missing: {wrong:?}");
        Ok(())
    })
    .await
}

async fn stop_drivers(c: &mut Cluster) {
    for machine in &mut c.machines {
        machine.driver.take().unwrap().stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_frames_reach_no_task_and_no_node() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(2, &[("attacker", 0), ("beside", 0), ("elsewhere", 1)]).await?;
    c.ipv6 = Some(false);
    c.apply().await?;
    // A container inherits this setting from its machine.
    c.inside("beside")?.set_sysctl("net/ipv4/ip_forward", "1")?;
    let frames = frames(&c)?;

    // Without the rules outside of the containers, the frames are good enough to arrive.
    stop_drivers(&mut c).await;
    for (host, machine) in c.machines.iter().enumerate() {
        let node = &machine.node;
        for link in node.link.links().await?.iter().map(|link| link.name.as_str()).chain(["all"]) {
            node.namespace.set_sysctl(&format!("net/ipv4/conf/{link}/rp_filter"), "0")?;
        }
        for namespace in [&node.namespace, &c.balancer(host, "id-app")?, &c.balancer(host, "id-ing")?] {
            delete_tables(namespace)?;
        }
    }
    send(&c, "packet", &frames, |_| true).await?;

    // New drivers give the rules to running containers, as after an upgrade.
    c.restart(0).await?;
    c.restart(1).await?;
    c.apply().await?;
    stop_drivers(&mut c).await;
    delete_tables(&c.inside("attacker")?)?;
    for socket in ["xdp", "packet"] {
        send(&c, socket, &frames, |name| name.starts_with("honest")).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_container_gets_no_address_of_another_one_at_a_restart() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(1, &[("attacker", 0), ("beside", 0)]).await?;
    let addresses =
        |cluster: &Cluster| anyhow::Ok([cluster.gateway_address("attacker")?, cluster.gateway_address("beside")?]);
    let before = addresses(&c)?;
    let inside = Handle::open(&c.inside("attacker")?)?;
    inside.add_address(inside.index(APP).await?, IpNet::new_assert(before[1].into(), 32)).await?;
    c.restart(0).await?;
    c.apply().await?;
    ensure!(addresses(&c)? == before);
    Ok(())
}
