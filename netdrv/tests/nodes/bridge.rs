//! Bridge networks of a node that is in no swarm: reachability, published ports, and cleanup.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use skep_net_kernel::link::{Handle, IpNet};
use skep_net_kernel::nft;
use skep_net_kernel::ns::Namespace;
use skep_net_testkit::{Server, Topology, eventually, http_get};
use skep_netdrv::plan::{BridgeLink, Reached, Routing, SourceAddress};
use skep_netdrv::{
    Attachment, BoundPort, Bridge, Config, Desired, Driver, HostPort, Network, Protocol, Sandbox, SandboxState, Status,
    Underlay,
};
use tokio::sync::watch;

use crate::common::{privileged, reports};
use crate::names::lookup;

const WAIT_TIMEOUT: Duration = skep_net_testkit::ANSWER_TIMEOUT;
/// The deadline for connections that must fail.
const REFUSED: Duration = Duration::from_millis(500);

fn bridge(id: &str, third: u8, internal: bool) -> (String, Arc<Network>) {
    let bridge = Bridge {
        id: id.into(),
        name: format!("net-{id}"),
        gateway: skep_netdrv::Ipv4Net::new_assert(Ipv4Addr::new(172, 30, third, 1), 24),
        ipv6: None,
        mtu: 1500,
        internal,
        connected: true,
        names: true,
        link: BridgeLink::default(),
        container_links: "eth".into(),
        ipv4_routing: Routing::default(),
        ipv6_routing: Routing::default(),
        trusted_links: Vec::new(),
    };
    (id.into(), Arc::new(Network::Bridge(bridge)))
}

fn container(name: &str, network: &str, address: Ipv4Addr, ports: Vec<HostPort>) -> (String, Arc<Sandbox>) {
    let at = Attachment { address, mac: None, link: 0, aliases: vec![name.into()] };
    let sandbox = Sandbox {
        hostname: name.into(),
        networks: BTreeMap::from([(network.into(), at)]),
        host_ports: ports,
        ..Sandbox::default()
    };
    (name.into(), Arc::new(sandbox))
}

fn at(third: u8, last: u8) -> Ipv4Addr {
    Ipv4Addr::new(172, 30, third, last)
}

fn desired() -> Desired {
    let port = HostPort { protocol: Protocol::Tcp, published: 8080, target: 80 };
    Desired {
        generation: 1,
        underlay: Underlay { mtu: 1500, ..Desired::default().underlay },
        networks: [bridge("a", 1, false), bridge("b", 2, false), bridge("c", 3, true)].into(),
        attachments: [
            container("a1", "a", at(1, 2), vec![port]),
            container("a2", "a", at(1, 3), vec![]),
            container("b1", "b", at(2, 2), vec![]),
            container("c1", "c", at(3, 2), vec![]),
        ]
        .into(),
        ..Desired::default()
    }
}

async fn reaches(what: &str, from: &Namespace, to: impl Into<SocketAddr>, wanted: bool) -> Result<()> {
    let answer = http_get(from, to.into(), if wanted { WAIT_TIMEOUT } else { REFUSED }).await;
    ensure!(answer.is_ok() == wanted, "{what}: {answer:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bound_port_is_open_on_its_address_only() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let topology = Topology::new(1).await?;
    let (node, client) = (topology.hosts[0].clone(), topology.client.clone());
    let handle = Handle::open(&node.namespace)?;
    let device = handle.addresses().await?.into_iter().find(|address| address.net.addr() == IpAddr::from(node.address));
    let device = device.context("the node has no link with its address")?.device;
    let second = Ipv4Addr::new(198, 51, 100, 1);
    handle.add_address(device, IpNet::new_assert(second.into(), 32)).await?;
    client.command("ip", &["route", "add", &second.to_string(), "via", &node.address.to_string()])?;
    let dir = tempfile::tempdir()?;
    let mut config = Config::new(dir.path().join("net"));
    config.node_ns = Some(node.namespace.clone());
    let port = |published| HostPort { protocol: Protocol::Tcp, published, target: 80 };
    let bound = |address, published| BoundPort { address, port: port(published) };
    let desired = Desired {
        networks: [bridge("a", 1, false)].into(),
        attachments: [container("a1", "a", at(1, 2), vec![])].into(),
        bound_ports: [("a1".into(), vec![bound(second.into(), 8081), bound(Ipv4Addr::LOCALHOST.into(), 8082)])].into(),
        ..desired()
    };
    let wanted = watch::Sender::new(Arc::new(desired));
    let driver = Driver::start(config, wanted.subscribe())?;
    let inside = Namespace::open(&driver.open_sandbox("a1").await?)?;
    let _server = Server::http(&inside, 80, "a1")?;
    let attached = |now: &Status| matches!(now.sandboxes.get("a1"), Some(SandboxState::Ready { .. }));
    reports(&driver, "the container is attached", attached).await?;
    for (what, from, to, reached) in [
        ("its address", &client, (second, 8081), true),
        ("another address of the node", &client, (node.address, 8081), false),
        ("its address, from the node", &node, (second, 8081), true),
        ("the loopback, from the node", &node, (Ipv4Addr::LOCALHOST, 8081), false),
        ("a port of the loopback", &node, (Ipv4Addr::LOCALHOST, 8082), true),
        ("a port of the loopback, from outside", &client, (node.address, 8082), false),
    ] {
        reaches(what, &from.namespace, to, reached).await?;
    }
    // The network's options select the source address of outgoing packets.
    let _outside = Server::http(&client.namespace, 80, "outside")?;
    client.command("ip", &["route", "add", "172.30.1.0/24", "via", &node.address.to_string()])?;
    let change = |change: &dyn Fn(&mut Bridge)| {
        wanted.send_modify(|held| {
            let mut next = Desired::clone(held);
            next.generation += 1;
            if let Some(Network::Bridge(bridge)) = next.networks.get_mut("a").map(Arc::make_mut) {
                change(bridge);
            }
            *held = Arc::new(next);
        });
    };
    for (source, expected) in [
        (SourceAddress::Address(second.into()), second),
        (SourceAddress::Container, at(1, 2)),
        (SourceAddress::Link, node.address),
    ] {
        change(&|bridge| bridge.ipv4_routing.source = source);
        eventually("the source that is asked for", || async {
            let answer = http_get(&inside, (client.address, 80).into(), WAIT_TIMEOUT).await?;
            ensure!(answer.client == IpAddr::from(expected), "{source:?}: {answer}");
            Ok(())
        })
        .await?;
    }
    // Expected results: published port at the container's address, another port there, published port at the node's
    // address.
    let _another = Server::http(&inside, 81, "a1")?;
    let link = handle.links().await?.into_iter().find(|link| link.index == device).context("the node's link")?.name;
    let trusted = |links: &[&str]| links.iter().map(|link| (*link).to_owned()).collect::<Vec<_>>();
    for (reached, trusted, expected) in [
        (Reached::AtNode, trusted(&[]), [false, false, true]),
        (Reached::AtNode, trusted(&["other", &link]), [true, false, true]),
        (Reached::Everything, trusted(&[]), [true, true, true]),
        (Reached::AtContainer, trusted(&[]), [true, false, false]),
    ] {
        change(&|bridge| {
            bridge.ipv4_routing.reached = reached;
            bridge.trusted_links.clone_from(&trusted);
        });
        let generation = wanted.borrow().generation;
        reports(&driver, "the network is as it is asked for", |now| now.applied == generation).await?;
        let called = [(at(1, 2), 80), (at(1, 2), 81), (second, 8081)];
        for (to, expected) in called.into_iter().zip(expected) {
            reaches(&format!("{reached:?} {trusted:?} {to:?}"), &client.namespace, to, expected).await?;
        }
    }
    driver.close_sandbox("a1").await?;
    driver.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bridges_with_user_defined_names() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let topology = Topology::new(1).await?;
    let node = topology.hosts[0].clone();
    let handle = Handle::open(&node.namespace)?;
    handle.add_bridge(&skep_net_kernel::link::Bridge { name: "lan", ..Default::default() }).await?;
    handle.add_bridge(&skep_net_kernel::link::Bridge { name: "taken", ..Default::default() }).await?;
    let dir = tempfile::tempdir()?;
    let mut config = Config::new(dir.path().join("net"));
    config.node_ns = Some(node.namespace.clone());
    let named = |id: &str, third, link: BridgeLink| {
        let (id, mut network) = bridge(id, third, false);
        if let Network::Bridge(bridge) = Arc::make_mut(&mut network) {
            (bridge.link, bridge.container_links) = (link, "lan".to_owned());
            // The administrator assigns its address.
            bridge.ipv4_routing.without_gateway = third == 1;
        }
        (id, network)
    };
    let networks = [
        named("a", 1, BridgeLink::Named("own".into())),
        named("b", 2, BridgeLink::Existing("lan".into())),
        // Another program created this bridge after the network.
        named("c", 3, BridgeLink::Named("taken".into())),
    ];
    let attachments = [container("a1", "a", at(1, 2), vec![]), container("b1", "b", at(2, 2), vec![])];
    let first = Desired { networks: networks.into(), attachments: attachments.into(), ..desired() };
    let wanted = watch::Sender::new(Arc::new(first));
    let addresses = async |bridge: &'static str| {
        let link = handle.links().await?.into_iter().find(|link| link.name == bridge);
        let Some(link) = link else { return Ok::<_, anyhow::Error>(None) };
        let all = handle
            .addresses()
            .await?
            .into_iter()
            .filter(|address| address.device == link.index && address.net.addr().is_ipv4());
        Ok(Some(all.map(|address| address.net.addr()).collect::<Vec<_>>()))
    };
    let with_ipv6 = || node.namespace.sysctl("net/ipv6/conf/lan/disable_ipv6");
    let before = with_ipv6()?;
    for first in [true, false] {
        let driver = Driver::start(config.clone(), wanted.subscribe())?;
        for (name, own) in [("a1", at(1, 2)), ("b1", at(2, 2))] {
            let inside = Namespace::open(&driver.open_sandbox(name).await?)?;
            eventually("the container has its link", || async {
                let (links, addresses) =
                    (Handle::open(&inside)?.links().await?, Handle::open(&inside)?.addresses().await?);
                let link = links.iter().find(|link| link.name == "lan0").context("no link lan0")?;
                ensure!(
                    addresses
                        .iter()
                        .any(|address| address.device == link.index && address.net.addr() == IpAddr::from(own))
                );
                Ok(())
            })
            .await?;
        }
        let own = if first { vec![] } else { vec![IpAddr::from(at(1, 1))] };
        ensure!(addresses("own").await? == Some(own), "{:?}", addresses("own").await?);
        ensure!(addresses("lan").await? == Some(vec![at(2, 1).into()]), "{:?}", addresses("lan").await?);
        ensure!(with_ipv6()? == before, "settings of the existing bridge have changed");
        if first {
            handle.add_address(handle.index("own").await?, IpNet::new_assert(at(1, 1).into(), 24)).await?;
        }
        ensure!(addresses("taken").await?.is_some(), "a bridge of another program was removed");
        driver.stop().await;
    }
    // After the networks were removed, a new daemon still knows which bridges Skep created.
    let driver = Driver::start(config, wanted.subscribe())?;
    let mut fewer = Desired::clone(&wanted.borrow());
    (fewer.generation, fewer.networks) = (2, fewer.networks.into_iter().filter(|(id, _)| id != "c").collect());
    wanted.send_replace(Arc::new(fewer));
    reports(&driver, "nothing is in the way of the others", |now| now.applied == 2 && now.last_error.is_none()).await?;
    let underlay = wanted.borrow().underlay.clone();
    wanted.send_replace(Arc::new(Desired { generation: 3, underlay, ..Desired::default() }));
    driver.close_sandbox("a1").await?;
    driver.close_sandbox("b1").await?;
    eventually("the bridge goes with its network", || async {
        ensure!(addresses("own").await?.is_none());
        ensure!(addresses("lan").await? == Some(vec![]), "the existing bridge keeps the gateway address");
        Ok(())
    })
    .await?;
    ensure!(
        addresses("lan").await?.is_some() && addresses("taken").await?.is_some(),
        "a bridge of another program was removed"
    );
    driver.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bridge_networks_are_isolated() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let topology = Topology::new(1).await?;
    let (node, client) = (topology.hosts[0].clone(), topology.client.clone());
    let dir = tempfile::tempdir()?;
    let mut config = Config::new(dir.path().join("net"));
    config.node_ns = Some(node.namespace.clone());
    let wanted = watch::Sender::new(Arc::new(desired()));
    let mut driver = Driver::start(config.clone(), wanted.subscribe())?;
    let (mut inside, mut servers) = (BTreeMap::new(), Vec::new());
    for name in ["a1", "a2", "b1", "c1"] {
        let namespace = Namespace::open(&driver.open_sandbox(name).await?)?;
        servers.push(Server::http(&namespace, 80, name)?);
        inside.insert(name, namespace);
    }
    servers.push(Server::http(&client.namespace, 80, "outside")?);
    let ready =
        |now: &Status| now.sandboxes.values().filter(|state| matches!(state, SandboxState::Ready { .. })).count() == 4;
    reports(&driver, "containers attached", ready).await?;

    let (a1, a2, b1, c1) = (&inside["a1"], &inside["a2"], &inside["b1"], &inside["c1"]);
    reaches("the same network", a2, (at(1, 2), 80), true).await?;
    reaches("another network", b1, (at(1, 2), 80), false).await?;
    reaches("from an internal network", c1, (at(1, 2), 80), false).await?;
    reaches("the outside", a1, (client.address, 80), true).await?;
    reaches("the outside from an internal network", c1, (client.address, 80), false).await?;
    reaches("a published port from the outside", &client.namespace, (node.address, 8080), true).await?;
    reaches("a published port on the loopback", &node.namespace, (Ipv4Addr::LOCALHOST, 8080), true).await?;
    reaches("a published port from another network", b1, (node.address, 8080), true).await?;
    reaches("its own published port", a1, (node.address, 8080), true).await?;
    let observed = http_get(&client.namespace, (node.address, 8080).into(), WAIT_TIMEOUT).await?;
    ensure!(observed.to_string().contains(&client.address.to_string()), "the client's address is lost: {observed}");

    let found = lookup(a2, "a1.", RecordType::A, false).await?;
    ensure!(found == (ResponseCode::NoError, vec![at(1, 2).to_string()]), "{found:?}");
    let found = lookup(b1, "a1.", RecordType::A, false).await?;
    ensure!(found.1.is_empty(), "a name of another network: {found:?}");

    // Restarting the daemon changes nothing.
    driver.stop().await;
    reaches("without a driver", &client.namespace, (node.address, 8080), true).await?;
    driver = Driver::start(config, wanted.subscribe())?;
    reports(&driver, "containers attached", ready).await?;
    reaches("with the next driver", &client.namespace, (node.address, 8080), true).await?;

    drop(servers);
    for name in inside.keys() {
        driver.close_sandbox(name).await?;
    }
    let empty = Desired { generation: 2, underlay: desired().underlay, ..Desired::default() };
    wanted.send_replace(Arc::new(empty));
    eventually("nothing left", || async {
        let links = Handle::open(&node.namespace)?.links().await?;
        let left: Vec<_> = links.iter().map(|link| &link.name).filter(|name| name.starts_with("skep")).collect();
        let tables = nft::Socket::open(&node.namespace)?.tables()?;
        ensure!(left.is_empty() && tables.is_empty(), "{left:?} {tables:?}");
        Ok(())
    })
    .await?;
    driver.stop().await;
    Ok(())
}
