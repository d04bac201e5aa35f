//! Tests the design of the routing mesh with the kernel: two hosts on an underlay, one overlay network, one task on
//! each host, and an external client.
//!
//! Tasks must see the client's address on both hosts, for TCP and UDP, for requests from outside, from the host itself,
//! to localhost, and between tasks. Only a task that reaches itself through its virtual address sees the balancer's
//! address.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_net_kernel::conntrack;
use skep_net_kernel::link::{
    ALL_V4, Bridge, Change, Fdb, FdbTarget, IpNet, Mac, Neighbour, Port, Route, Rule as RoutingRule, VethEnd, Vxlan,
};
use skep_net_kernel::nft::{
    Base, Batch, Chain, ChainType, CmpOp, CtDirection, CtKey, Element, Expr, Family, Field, Hook, Meta, Numgen, Reg,
    Rule, Set, Socket, TableId, Type, Value, concatenate, ct_state,
};
use skep_net_testkit::{Answer, Canary, Node, Server, Topology, answers, eventually, http_get, udp_ask};

const TCP: u8 = 6;
const UDP: u8 = 17;
const PUBLISHED: u16 = 8080;
const TARGET: u16 = 80;
/// Port of a server outside of the overlay.
const OUTSIDE: u16 = 9000;
const VNI: u32 = 4096;
const OVERLAY_MTU: u32 = 1450;
/// Addresses of the link between the host and the balancer.
const HOST_SIDE: Ipv4Addr = Ipv4Addr::new(172, 31, 255, 1);
const BALANCER_SIDE: Ipv4Addr = Ipv4Addr::new(172, 31, 255, 2);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 31, 254, 1);
const TASK_ON_GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 31, 254, 9);
/// Next hop of replies. No host has this address: a rule at the egress hook replaces the destination MAC.
const ANY_BALANCER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 254);
const VIRTUAL: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 50);
const TASKS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 0, 0, 11), Ipv4Addr::new(10, 0, 0, 12)];
const BALANCERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 0, 0, 2), Ipv4Addr::new(10, 0, 0, 3)];

fn at(address: Ipv4Addr, port: u16) -> SocketAddr {
    SocketAddr::from((address, port))
}

fn table(family: Family) -> TableId {
    TableId::new(family, "skep")
}

/// The routing mesh on two hosts.
struct Mesh {
    underlay: Topology,
    balancers: Vec<Node>,
    tasks: Vec<Node>,
    _servers: Vec<Server>,
}

impl Mesh {
    async fn build() -> Result<Self> {
        let underlay = Topology::new(2).await?;
        let (mut balancers, mut tasks, mut servers) = (Vec::new(), Vec::new(), Vec::new());
        for (index, host) in underlay.hosts.iter().enumerate() {
            let balancer =
                balancer(host, BALANCERS[index]).await.with_context(|| format!("balancer of {}", host.name))?;
            let task = task(host, &balancer, index).await.with_context(|| format!("task on {}", host.name))?;
            servers.push(Server::http(&task.namespace, TARGET, &task.name)?);
            servers.push(Server::udp(&task.namespace, TARGET, &task.name)?);
            balancers.push(balancer);
            tasks.push(task);
        }
        for index in [0, 1] {
            let other = 1 - index;
            add_remote_addresses(&balancers[index], underlay.hosts[other].address, &[TASKS[other], BALANCERS[other]])
                .await?;
        }
        Ok(Self { underlay, balancers, tasks, _servers: servers })
    }

    /// Sends six requests and compares the set of answers.
    async fn expect(&self, what: &str, from: &Node, to: SocketAddr, expected: &[Answer]) -> Result<()> {
        let seen = answers(from, to, 6).await.with_context(|| what.to_owned())?;
        let expected: BTreeSet<Answer> = expected.iter().cloned().collect();
        ensure!(seen == expected, "{what}: saw {seen:?}, expected {expected:?}");
        Ok(())
    }

    async fn expect_udp(&self, what: &str, from: &Node, to: SocketAddr, expected: &[Answer]) -> Result<()> {
        let mut seen = BTreeSet::new();
        for _ in 0..6 {
            seen.insert(udp_ask(&from.namespace, to, Duration::from_secs(2)).await.with_context(|| what.to_owned())?);
        }
        let expected: BTreeSet<Answer> = expected.iter().cloned().collect();
        ensure!(seen == expected, "{what}: saw {seen:?}, expected {expected:?}");
        Ok(())
    }
}

/// Creates a balancer: a namespace with a VXLAN device, a bridge, a link to the host, and the balancing maps.
async fn balancer(host: &Node, own: Ipv4Addr) -> Result<Node> {
    let balancer = Node::alone(format!("b-{}", host.name)).await?;
    // The UDP socket stays in the host's namespace, and the link is in the balancer's.
    let vxlan = Vxlan {
        name: "vx0",
        vni: VNI,
        port: 4789,
        local: host.address.into(),
        learning: false,
        fragments: true,
        mac: None,
        mtu: Some(OVERLAY_MTU),
        namespace: Some(&balancer.namespace),
    };
    host.link.add_vxlan(&vxlan).await?;
    let bridge = Bridge { name: "br0", mac: Some(Mac::of(own)), mtu: Some(OVERLAY_MTU), up: true, ..Bridge::default() };
    balancer.link.add_bridge(&bridge).await?;
    let bridge = balancer.link.index("br0").await?;
    balancer.link.add_address(bridge, IpNet::new_assert(own.into(), 24)).await?;
    let vxlan = balancer.link.index("vx0").await?;
    balancer.link.change(vxlan, &Change { master: Some(bridge), up: Some(true), ..Change::default() }).await?;
    let quiet = Port { neigh_suppress: Some(true), learning: Some(false), ..Port::default() };
    balancer.link.set_port(vxlan, &quiet).await?;

    let outer = VethEnd { name: "skgw", up: true, ..VethEnd::default() };
    let inner = VethEnd { name: "gw0", up: true, namespace: Some(&balancer.namespace), ..VethEnd::default() };
    host.link.add_veth(&outer, &inner).await?;
    host.link.add_address(host.link.index("skgw").await?, IpNet::new_assert(HOST_SIDE.into(), 24)).await?;
    let inner = balancer.link.index("gw0").await?;
    balancer.link.add_address(inner, IpNet::new_assert(BALANCER_SIDE.into(), 24)).await?;
    balancer.link.add_route(&Route { via: Some(HOST_SIDE.into()), ..Route::to(ALL_V4) }).await?;

    let forward =
        [("net/ipv4/ip_forward", "1"), ("net/ipv4/conf/all/rp_filter", "0"), ("net/ipv4/conf/default/rp_filter", "0")];
    host.sysctls(&forward)?;
    host.sysctls(&[("net/ipv4/conf/all/route_localnet", "1")])?;
    balancer.sysctls(&forward)?;
    balancer.sysctls(&[
        ("net/ipv4/conf/gw0/rp_filter", "0"),
        ("net/ipv4/conf/br0/rp_filter", "0"),
        ("net/ipv4/conf/all/send_redirects", "0"),
        ("net/ipv4/conf/br0/send_redirects", "0"),
    ])?;
    // Fails on kernels that can't track bridged packets, which is fine.
    let _ = balancer.sysctls(&[("net/bridge/bridge-nf-call-iptables", "0")]);

    host_rules().commit(&mut Socket::open(&host.namespace)?)?;
    balancer_rules().commit(&mut Socket::open(&balancer.namespace)?)?;
    Ok(balancer)
}

/// Rules of the host: forward published ports to the balancer, for requests from outside and from the host itself.
fn host_rules() -> Batch {
    let table = table(Family::Ip);
    let mut batch = Batch::new();
    batch.add_table(&table).add_set(&table, "ports", &Set::keys(&[Type::Proto, Type::Port]));
    let ports =
        [TCP, UDP].map(|protocol| (concatenate(&[Field::Proto(protocol), Field::Port(PUBLISHED)]), Value::None));
    batch.add_elements(&table, "ports", &ports);
    for (chain, hook) in [("pre", Hook::Prerouting), ("out", Hook::Output)] {
        let published = Rule::tagged("published port to the balancer")
            .to_local_address()
            .load_l4proto(Reg(0))
            .load_destination_port(Reg(1))
            .in_set("ports", Reg(0))
            .load(Reg(4), &BALANCER_SIDE.octets())
            .dnat(Family::Ip, Reg(4), None);
        batch
            .add_chain(&table, chain, &Chain::base(ChainType::Nat, hook, -100, Vec::new()))
            .add_rule(&table, chain, &published);
    }
    // Packets with a source address in 127.0.0.0/8 must not leave the host.
    let localhost =
        Rule::new().oif_name("skgw").source_in(IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 8)).masquerade();
    batch
        .add_chain(&table, "post", &Chain::base(ChainType::Nat, Hook::Postrouting, 100, Vec::new()))
        .add_rule(&table, "post", &localhost);
    batch
}

/// Rules of the balancer: one map lookup per connection, address . protocol . port . slot -> endpoint. The source
/// address does not change.
fn balancer_rules() -> Batch {
    let table = table(Family::Ip);
    let mut batch = Batch::new();
    let key = [Type::Ipv4, Type::Proto, Type::Port, Type::Mark];
    batch.add_table(&table);
    batch.add_set(&table, "endpoints", &Set::map(&key, &[Type::Ipv4, Type::Port]));
    batch.add_set(&table, "hairpin", &Set::keys(&[Type::Ipv4, Type::Ipv4]));
    batch.add_elements(&table, "endpoints", &endpoints());
    batch.add_elements(
        &table,
        "hairpin",
        &TASKS.map(|task| (concatenate(&[Field::Address(task.into()), Field::Address(task.into())]), Value::None)),
    );

    batch.add_chain(&table, "pre", &Chain::base(ChainType::Nat, Hook::Prerouting, -100, Vec::new()));
    let next_endpoint = |rule: Rule| {
        rule.load_destination(Family::Ip, Reg(4))
            .load_l4proto(Reg(5))
            .load_destination_port(Reg(6))
            .expr(Expr::Numgen { to: Reg(7), kind: Numgen::Incremental, modulus: 2, offset: 0 })
            .map("endpoints", Reg(4), Reg(8))
            .dnat(Family::Ip, Reg(8), Some(Reg(9)))
    };
    batch.add_rule(&table, "pre", &next_endpoint(Rule::tagged("published ports").iif_name("gw0")));
    batch.add_rule(&table, "pre", &next_endpoint(Rule::tagged("virtual addresses").iif_name("br0")));

    batch.add_chain(&table, "post", &Chain::base(ChainType::Nat, Hook::Postrouting, 100, Vec::new()));
    let hairpin = Rule::new()
        .oif_name("br0")
        .load_source(Family::Ip, Reg(0))
        .load_destination(Family::Ip, Reg(1))
        .in_set("hairpin", Reg(0))
        .masquerade();
    batch.add_rule(&table, "post", &hairpin);
    batch
}

fn endpoints() -> Vec<Element> {
    let mut elements = Vec::new();
    for (address, port) in [(BALANCER_SIDE, PUBLISHED), (VIRTUAL, TARGET)] {
        for protocol in [TCP, UDP] {
            for (slot, task) in (0..).zip(TASKS) {
                let key =
                    [Field::Address(address.into()), Field::Proto(protocol), Field::Port(port), Field::Mark(slot)];
                elements.push((
                    concatenate(&key),
                    Value::Bytes(concatenate(&[Field::Address(task.into()), Field::Port(TARGET)])),
                ));
            }
        }
    }
    elements
}

/// Creates a task's namespace: attached to the overlay and to a gateway, with the constant rules that route replies.
async fn task(host: &Node, balancer: &Node, index: usize) -> Result<Node> {
    let own = TASKS[index];
    let task = Node::alone(format!("t{}", index + 1)).await?;
    let bridge = balancer.link.index("br0").await?;
    let port = VethEnd { name: "pt", mtu: Some(OVERLAY_MTU), master: Some(bridge), up: true, ..VethEnd::default() };
    let end = VethEnd {
        name: "eth0",
        mac: Some(Mac::of(own)),
        mtu: Some(OVERLAY_MTU),
        up: true,
        namespace: Some(&task.namespace),
        ..VethEnd::default()
    };
    balancer.link.add_veth(&port, &end).await?;
    let eth0 = task.link.index("eth0").await?;
    task.link.add_address(eth0, IpNet::new_assert(own.into(), 24)).await?;
    // The gateway link has the default route, which must not be used for replies. The host's end represents the gateway
    // bridge.
    let inner = VethEnd { name: "gw", up: true, ..VethEnd::default() };
    let outer = VethEnd { name: "gwt", up: true, namespace: Some(&host.namespace), ..VethEnd::default() };
    task.link.add_veth(&inner, &outer).await?;
    task.link.add_address(task.link.index("gw").await?, IpNet::new_assert(TASK_ON_GATEWAY.into(), 24)).await?;
    host.link.add_address(host.link.index("gwt").await?, IpNet::new_assert(GATEWAY.into(), 24)).await?;
    // Preferred source address: a UDP server that is not bound to an address must reply from the overlay address,
    // otherwise the reply does not match the tracked connection. Packets that leave through the gateway are
    // masqueraded.
    task.link.add_route(&Route { via: Some(GATEWAY.into()), source: Some(own.into()), ..Route::to(ALL_V4) }).await?;

    constant_rules().commit(&mut Socket::open(&task.namespace)?)?;
    let reply =
        Route { via: Some(ANY_BALANCER.into()), device: Some(eth0), onlink: true, table: 100, ..Route::to(ALL_V4) };
    task.link.add_route(&reply).await?;
    let placeholder = Neighbour { device: eth0, address: ANY_BALANCER.into(), mac: Mac::of(Ipv4Addr::UNSPECIFIED) };
    task.link.add_neighbour(&placeholder).await?;
    task.link.add_rule(&RoutingRule { invert: true, mark: Some((0, u32::MAX)), ..RoutingRule::to(100) }).await?;
    task.sysctls(&[("net/ipv4/conf/all/rp_filter", "0"), ("net/ipv4/conf/eth0/rp_filter", "0")])?;

    // The virtual address belongs to the balancer of the same host. Endpoints have their own MAC addresses.
    let own_balancer = Neighbour { device: eth0, address: VIRTUAL.into(), mac: Mac::of(BALANCERS[index]) };
    task.link.replace_neighbour(&own_balancer).await?;
    for address in TASKS {
        balancer
            .link
            .replace_neighbour(&Neighbour { device: bridge, address: address.into(), mac: Mac::of(address) })
            .await?;
    }
    Ok(task)
}

/// Rules of a task: four for replies, and one for packets through the gateway. They are the same for all containers
/// and never change.
fn constant_rules() -> Batch {
    let mut batch = Batch::new();
    let inet = table(Family::Inet);
    batch.add_table(&inet);
    // The client may use one source port for both hosts.
    batch.add_chain(&inet, "raw", &Chain::base(ChainType::Filter, Hook::Prerouting, -300, Vec::new()));
    let zone = Rule::tagged("a zone for each balancer")
        .iif_name("eth0")
        .expr(Expr::Payload { base: Base::Link, offset: 10, len: 2, to: Reg(0) })
        .expr(Expr::CtZone { from: Reg(0), direction: CtDirection::Original });
    batch.add_rule(&inet, "raw", &zone);
    batch.add_chain(&inet, "in", &Chain::base(ChainType::Filter, Hook::Prerouting, -150, Vec::new()));
    let store_balancer = Rule::tagged("store the balancer")
        .iif_name("eth0")
        .ct_direction(false)
        .ct_bits(CtKey::State, ct_state::NEW)
        .expr(Expr::Payload { base: Base::Link, offset: 6, len: 2, to: Reg(0) })
        .expr(Expr::Cmp { reg: Reg(0), op: CmpOp::Eq, value: vec![0x02, 0x42] })
        .expr(Expr::Payload { base: Base::Link, offset: 8, len: 4, to: Reg(0) })
        .expr(Expr::CtSet { key: CtKey::Mark, from: Reg(0) });
    batch.add_rule(&inet, "in", &store_balancer);
    batch.add_chain(&inet, "out", &Chain::base(ChainType::Route, Hook::Output, -150, Vec::new()));
    let mark = Rule::tagged("mark replies")
        .ct_direction(true)
        .expr(Expr::Ct { key: CtKey::Mark, direction: None, to: Reg(0) })
        .expr(Expr::Cmp { reg: Reg(0), op: CmpOp::Ne, value: vec![0; 4] })
        .expr(Expr::MetaSet { key: Meta::Mark, from: Reg(0) });
    batch.add_rule(&inet, "out", &mark);

    let ip = table(Family::Ip);
    batch.add_table(&ip);
    batch.add_chain(&ip, "post", &Chain::base(ChainType::Nat, Hook::Postrouting, 100, Vec::new()));
    batch.add_rule(&ip, "post", &Rule::new().oif_name("gw").masquerade());

    let netdev = table(Family::Netdev);
    batch.add_table(&netdev);
    batch.add_chain(&netdev, "eg", &Chain::base(ChainType::Filter, Hook::Egress("eth0".into()), 0, Vec::new()));
    let address = Rule::tagged("address replies to their balancer")
        .expr(Expr::Meta { key: Meta::Mark, to: Reg(0) })
        .expr(Expr::Cmp { reg: Reg(0), op: CmpOp::Ne, value: vec![0; 4] })
        .expr(Expr::PayloadSet { base: Base::Link, offset: 2, len: 4, from: Reg(0), checksum: None });
    batch.add_rule(&netdev, "eg", &address);
    batch
}

/// Adds forwarding entries for addresses on another node.
async fn add_remote_addresses(balancer: &Node, remote: Ipv4Addr, addresses: &[Ipv4Addr]) -> Result<()> {
    let vxlan = balancer.link.index("vx0").await?;
    for address in addresses {
        let remote = IpAddr::V4(remote);
        for target in [FdbTarget::Tunnel { remote }, FdbTarget::Bridge] {
            balancer.link.add_fdb(&Fdb { device: vxlan, mac: Mac::of(*address), target }).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_see_the_address_of_the_client() -> Result<()> {
    let mesh = Mesh::build().await?;
    let mut canary = Canary::new().await?;
    let nodes = [&mesh.underlay.switch, &mesh.underlay.client].into_iter().chain(&mesh.underlay.hosts);
    for node in nodes.chain(&mesh.balancers).chain(&mesh.tasks) {
        canary.watch(node).await?;
    }
    let client = &mesh.underlay.client;
    let [h1, h2] = [&mesh.underlay.hosts[0], &mesh.underlay.hosts[1]];
    let t1 = &mesh.tasks[0];
    let both = |client: Ipv4Addr| [Answer::new("t1", client), Answer::new("t2", client)];

    mesh.expect("task 1 to task 2", t1, at(TASKS[1], TARGET), &[Answer::new("t2", TASKS[0])]).await?;
    mesh.expect("client to host 1", client, at(h1.address, PUBLISHED), &both(client.address)).await?;
    mesh.expect("client to host 2", client, at(h2.address, PUBLISHED), &both(client.address)).await?;
    mesh.expect("host 1 to its own address", h1, at(h1.address, PUBLISHED), &both(h1.address)).await?;
    mesh.expect("host 1 to localhost", h1, at(Ipv4Addr::LOCALHOST, PUBLISHED), &both(HOST_SIDE)).await?;
    let hairpin = [Answer::new("t1", BALANCERS[0]), Answer::new("t2", TASKS[0])];
    mesh.expect("task 1 to the virtual address", t1, at(VIRTUAL, TARGET), &hairpin).await?;

    mesh.expect_udp("client to host 1, UDP", client, at(h1.address, PUBLISHED), &both(client.address)).await?;
    mesh.expect_udp("client to host 2, UDP", client, at(h2.address, PUBLISHED), &both(client.address)).await?;
    mesh.expect_udp("task 1 to the virtual address, UDP", t1, at(VIRTUAL, TARGET), &hairpin).await?;

    let socket = tokio::net::UdpSocket::from_std(client.namespace.udp_socket(at(Ipv4Addr::UNSPECIFIED, 5000))?)?;
    for host in [h1, h2] {
        socket.connect(at(host.address, PUBLISHED)).await?;
        ask(&socket).await.context("one source port for both hosts")?;
    }

    let outside = Server::http(&h1.namespace, OUTSIDE, "outside")?;
    let egress = [Answer::new("outside", TASK_ON_GATEWAY)];
    mesh.expect("task 1 to a server outside", t1, at(h1.address, OUTSIDE), &egress).await?;

    // Sockets also keep their namespace, so drop the servers too.
    drop((mesh, outside, socket));
    canary.all_gone().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn map_changes_move_new_connections_and_conntrack_deletions_move_open_ones() -> Result<()> {
    let mesh = Mesh::build().await?;
    let client = &mesh.underlay.client;
    let published = at(mesh.underlay.hosts[0].address, PUBLISHED);

    // A UDP flow stays at its endpoint as long as it is tracked.
    let socket = client.namespace.udp_socket(at(Ipv4Addr::UNSPECIFIED, 0))?;
    let socket = tokio::net::UdpSocket::from_std(socket)?;
    socket.connect(published).await?;
    let first = ask(&socket).await?;
    ensure!(ask(&socket).await? == first, "a flow changed its endpoint without a change of the map");

    // Assign both slots to the other endpoint, in one transaction.
    let (removed, remaining) = if first.server == "t1" { (TASKS[0], TASKS[1]) } else { (TASKS[1], TASKS[0]) };
    let moved: Vec<Element> = [TCP, UDP]
        .iter()
        .flat_map(|protocol| {
            [0, 1].map(|slot| {
                [
                    Field::Address(BALANCER_SIDE.into()),
                    Field::Proto(*protocol),
                    Field::Port(PUBLISHED),
                    Field::Mark(slot),
                ]
            })
        })
        .map(|key| {
            (concatenate(&key), Value::Bytes(concatenate(&[Field::Address(remaining.into()), Field::Port(TARGET)])))
        })
        .collect();
    let mut nft = Socket::open(&mesh.balancers[0].namespace)?;
    Batch::new().replace_elements(&table(Family::Ip), "endpoints", &moved).commit(&mut nft)?;

    for _ in 0..4 {
        let answer = http_get(&client.namespace, published, Duration::from_secs(2)).await?;
        ensure!(answer.server != first.server, "a new connection went to the endpoint that was removed");
    }
    ensure!(ask(&socket).await? == first, "an open flow changed its endpoint, so draining does not work");

    let mut conntrack = conntrack::Socket::open(&mesh.balancers[0].namespace)?;
    let to_removed = conntrack::Filter {
        protocol: Some(UDP),
        reply: conntrack::Tuple { source: Some(removed.into()), ..conntrack::Tuple::default() },
        ..conntrack::Filter::default()
    };
    let deleted = conntrack.delete(&to_removed, 1000)?;
    ensure!(deleted.count == 1 && !deleted.more, "deleted {deleted:?}");
    let after = eventually("the flow moves", || ask(&socket)).await?;
    ensure!(after.server != first.server, "the flow stayed at the removed endpoint");
    ensure!(after.client == first.client, "the client's address was lost: {after:?}");
    Ok(())
}

async fn ask(socket: &tokio::net::UdpSocket) -> Result<Answer> {
    socket.send(b"who").await?;
    let mut buffer = [0; 256];
    let length =
        tokio::time::timeout(Duration::from_secs(2), socket.recv(&mut buffer)).await.context("no answer")??;
    std::str::from_utf8(&buffer[..length])?.parse()
}
