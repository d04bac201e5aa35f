//! Desired values for a small cluster, and a model of the kernel that applies steps.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use skep_net_plan::*;
use skep_nftables::{Elements, NftOp, TableId, Value, Verdict};

pub const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
pub const FAR: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));

pub fn ip(a: u8, b: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, a, b)
}

pub fn network(id: &str, third: u8, ingress: bool) -> Network {
    let plain = Overlay::new(id, id, 4096 + u32::from(third), Ipv4Net::new_assert(ip(third, 0), 24), ip(third, 2));
    let peer = Peer { underlay: FAR, balancer: ip(third, 3), tunnel_key: None, path_mtu: None, lost: false };
    Network::Overlay(Overlay { ingress, peers: BTreeMap::from([("n2".into(), peer)]), ..plain })
}

/// The overlay network with this id, for changes.
pub fn overlay<'a>(desired: &'a mut Desired, id: &str) -> &'a mut Overlay {
    match Arc::make_mut(desired.networks.get_mut(id).unwrap()) {
        Network::Overlay(overlay) => overlay,
        _ => panic!("{id} is no overlay network"),
    }
}

/// IPv6 addresses of a network with this subnet.
pub fn ipv6(prefix: &str, subnet: &str, only: bool) -> Ipv6 {
    Ipv6::new(Ipv6Range::new(prefix.parse().unwrap(), subnet.parse().unwrap()).unwrap(), only)
}

/// Adds a bridge network with one container, which publishes a port.
pub fn add_bridge(desired: &mut Desired, internal: bool) {
    let bridge = Bridge {
        id: "br".into(),
        name: "br".into(),
        gateway: "172.17.0.1/16".parse().unwrap(),
        ipv6: Some(ipv6("fd00:2::/64", "172.17.0.0/16", false)),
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
    let at = Attachment { address: Ipv4Addr::new(172, 17, 0, 2), mac: None, link: 0, aliases: vec!["db".into()] };
    let sandbox = Sandbox {
        networks: BTreeMap::from([("br".into(), at)]),
        host_ports: vec![HostPort { protocol: Protocol::Tcp, published: 8081, target: 80 }],
        ..Sandbox::default()
    };
    desired.networks.insert("br".into(), Arc::new(Network::Bridge(bridge)));
    desired.attachments.insert("u0".into(), Arc::new(sandbox));
}

/// Endpoint `n` of the service. Endpoints with even numbers are on this node.
pub fn endpoint(n: u8, ready: bool) -> Endpoint {
    let here = n.is_multiple_of(2);
    Endpoint {
        task_id: format!("t{n}"),
        name: format!("web.{n}"),
        hostname: format!("Host{n}"),
        node_id: if here { "n1" } else { "n2" }.into(),
        underlay: if here { OWN } else { FAR },
        ready,
        addresses: BTreeMap::from([("ing".into(), ip(0, 10 + n)), ("app".into(), ip(1, 10 + n))]),
    }
}

pub fn sandbox(n: u8) -> Sandbox {
    // "app" comes first, by its name.
    let at = |third| Attachment { address: ip(third, 10 + n), mac: None, link: 1 - u32::from(third), aliases: vec![] };
    Sandbox {
        hostname: format!("t{n}"),
        networks: BTreeMap::from([("ing".into(), at(0)), ("app".into(), at(1))]),
        gateway: true,
        ..Sandbox::default()
    }
}

/// Two networks, one service `web` with these endpoints, and the sandboxes of endpoints on this node.
pub fn desired(endpoints: Vec<Endpoint>) -> Desired {
    let here = endpoints.iter().filter(|endpoint| endpoint.underlay == OWN);
    let attachments = here
        .map(|endpoint| (endpoint.task_id.clone(), Arc::new(sandbox(endpoint.task_id[1..].parse().unwrap()))))
        .collect();
    let on = |vip| ServiceNetwork { vip: Some(vip), aliases: vec!["www".into()] };
    let service = Service {
        id: "s1".into(),
        name: "web".into(),
        networks: BTreeMap::from([("app".into(), on(ip(1, 250))), ("ing".into(), ServiceNetwork::default())]),
        ports: vec![
            PublishedPort { address: None, protocol: Protocol::Tcp, published: 8080, target: 80 },
            PublishedPort { address: None, protocol: Protocol::Udp, published: 53, target: 5353 },
        ],
        endpoints,
    };
    Desired {
        generation: 1,
        swarm: Some("s".into()),
        underlay: Underlay { address: OWN, port: 4789, mtu: 1500 },
        networks: [network("ing", 0, true), network("app", 1, false)]
            .map(|network| (network.id().to_owned(), Arc::new(network)))
            .into(),
        services: BTreeMap::from([("s1".into(), Arc::new(service))]),
        attachments,
        ..Desired::default()
    }
}

pub fn facts(desired: &Desired, slots: &Slots) -> Facts {
    let lease = |index: usize| Ipv4Addr::new(172, 19, 0, 2 + u8::try_from(index).unwrap());
    Facts {
        mtu: 1500,
        sandboxes: desired.attachments.keys().enumerate().map(|(index, id)| (id.clone(), Some(lease(index)))).collect(),
        slots: slots.clone(),
        behind_nat: false,
        bridged: false,
        router: false,
        routes_by_source: false,
        ipv6_only: false,
        tracks_vxlan: false,
        limits: BTreeMap::new(),
    }
}

pub type Kernel = BTreeMap<NamespaceId, ObservedState>;

/// The steps from an observed kernel state.
pub fn steps_from(kernel: &Kernel, cached: &Kernel, wanted: &NodePlan) -> Vec<Step> {
    let shared = |kernel: &Kernel| {
        kernel.iter().map(|(namespace, observed)| (namespace.clone(), Arc::new(observed.clone()))).collect()
    };
    diff(&shared(kernel), &shared(cached), &wanted.namespaces, &Config::default())
}

/// Copies a state without shared memory, like a new observation of the kernel.
pub fn reread(observed: &ObservedState) -> ObservedState {
    let table = |table: &ObservedTable| ObservedTable {
        sets: table
            .sets
            .iter()
            .map(|(name, elements)| {
                (name.clone(), elements.iter().map(|(key, value)| (key.clone(), value.clone())).collect())
            })
            .collect(),
        chains: table.chains.iter().map(|(name, tags)| (name.clone(), tags.clone())).collect(),
        outdated: table.outdated,
    };
    ObservedState {
        addresses: observed.addresses.iter().cloned().collect(),
        neighbours: observed.neighbours.iter().map(|(key, value)| (key.clone(), *value)).collect(),
        fdb: observed.fdb.iter().map(|(key, value)| (key.clone(), *value)).collect(),
        tables: observed.tables.iter().map(|(id, found)| (id.clone(), table(found))).collect(),
        ..observed.clone()
    }
}

/// Applies the steps like the kernel; panics where the kernel would return an error.
pub fn apply(kernel: &mut Kernel, steps: &[Step]) {
    for step in steps {
        apply_op(kernel, &step.namespace, &step.op);
    }
}

pub fn del_link(kernel: &mut Kernel, namespace: &NamespaceId, name: &str) {
    let observed = kernel.get_mut(namespace).unwrap();
    observed.links.remove(name);
    observed.addresses = observed.addresses.iter().filter(|(dev, _)| dev != name).cloned().collect();
    observed.routes.retain(|_, route| route.dev != name);
    observed.neighbours = observed
        .neighbours
        .iter()
        .filter(|((dev, _), _)| dev != name)
        .map(|(key, value)| (key.clone(), *value))
        .collect();
    observed.fdb =
        observed.fdb.iter().filter(|(key, _)| key.dev != name).map(|(key, value)| (key.clone(), *value)).collect();
    observed.sysctls.retain(|path, _| !path.split('/').any(|part| part == name));
    for table in observed.tables.values_mut() {
        table.chains.remove(&format!("egress-{name}"));
    }
}

/// The other end of each veth device in a plan.
pub fn peers(plan: &NodePlan) -> BTreeMap<(NamespaceId, String), (NamespaceId, String)> {
    let mut ends = BTreeMap::new();
    for (namespace, planned) in &plan.namespaces {
        for (name, link) in &planned.links {
            if let LinkKind::Veth { peer } = &link.kind {
                ends.insert((namespace.clone(), name.clone()), (peer.namespace.clone(), peer.name.clone()));
                ends.insert((peer.namespace.clone(), peer.name.clone()), (namespace.clone(), name.clone()));
            }
        }
    }
    ends
}

fn apply_op(kernel: &mut Kernel, namespace: &NamespaceId, op: &Op) {
    if let Op::AddLink { name, link } = op {
        let down =
            |mac, mtu, kind| ObservedLink { kind, mac, mtu, up: false, master: None, port: PortFlags::default() };
        if let LinkKind::Veth { peer } = &link.kind {
            let end = down(Some(peer.mac), link.mtu, ObservedLinkKind::Veth);
            let other = kernel.entry(peer.namespace.clone()).or_default();
            assert!(other.links.insert(peer.name.clone(), end).is_none(), "{} exists", peer.name);
        }
        let observed = kernel.entry(namespace.clone()).or_default();
        assert!(
            observed.links.insert(name.clone(), down(link.mac, link.mtu, link.kind.observed())).is_none(),
            "{name} exists"
        );
        return;
    }
    if let Op::DelLink { name } = op {
        return del_link(kernel, namespace, name);
    }
    let observed = kernel.entry(namespace.clone()).or_default();
    let has =
        |observed: &ObservedState, dev: &str| assert!(observed.links.contains_key(dev), "no link {dev} in {namespace}");
    match op.clone() {
        Op::AddLink { .. } | Op::DelLink { .. } => {}
        Op::SetMac { name, mac } => observed.links.get_mut(&name).unwrap().mac = Some(mac),
        Op::SetMtu { name, mtu } => observed.links.get_mut(&name).unwrap().mtu = mtu,
        Op::SetMaster { name, master } => {
            master.iter().for_each(|master| has(observed, master));
            let link = observed.links.get_mut(&name).unwrap();
            (link.master, link.port) = (master, PortFlags::default());
        }
        Op::SetPort { name, flags } => {
            assert!(observed.links[&name].master.is_some(), "{name} is no port");
            observed.links.get_mut(&name).unwrap().port = flags;
        }
        Op::SetUp { name } => observed.links.get_mut(&name).unwrap().up = true,
        Op::AddAddress { dev, address } => {
            has(observed, &dev);
            assert!(observed.addresses.insert((dev, address)).is_none(), "address exists");
        }
        Op::DelAddress { dev, address } => assert!(observed.addresses.remove(&(dev, address)).is_some()),
        Op::SetRoute { key, route } => {
            assert!(observed.links.get(&route.dev).is_some_and(|link| link.up), "route through a link that is down");
            observed.routes.insert(key, route);
        }
        Op::DelRoute { key, .. } => assert!(observed.routes.remove(&key).is_some()),
        Op::AddRule { rule } => assert!(observed.rules.insert(rule)),
        Op::DelRule { rule } => assert!(observed.rules.remove(&rule)),
        Op::SetNeighbour { dev, address, mac } => {
            has(observed, &dev);
            observed.neighbours.insert((dev, address), mac);
        }
        Op::DelNeighbour { dev, address } => assert!(observed.neighbours.remove(&(dev, address)).is_some()),
        Op::SetFdb { key, vtep } => {
            has(observed, &key.dev);
            observed.fdb.insert(key, vtep);
        }
        Op::DelFdb { key, .. } => assert!(observed.fdb.remove(&key).is_some()),
        Op::SetSysctl { path, value } => {
            observed.sysctls.insert(path, value);
        }
        Op::Balance { changes } => {
            for VirtualServiceChange { service, held, wanted } in changes {
                let before = match wanted {
                    Some(wanted) => observed.virtual_services.insert(service, wanted),
                    None => observed.virtual_services.remove(&service),
                };
                assert_eq!(before, held, "the virtual service had other destinations");
            }
        }
        Op::Nft { ops } => ops.iter().for_each(|op| nft(&mut observed.tables, op)),
    }
}

fn nft(tables: &mut BTreeMap<TableId, ObservedTable>, op: &NftOp) {
    match op.clone() {
        NftOp::AddTable { table } => assert!(tables.insert(table, ObservedTable::default()).is_none()),
        NftOp::DelTable { table } => assert!(tables.remove(&table).is_some()),
        NftOp::AddChain { table, chain, .. } => {
            tables.get_mut(&table).unwrap().chains.entry(chain).or_default();
        }
        NftOp::AddSet { table, set, .. } => {
            assert!(tables.get_mut(&table).unwrap().sets.insert(set, Elements::new()).is_none());
        }
        NftOp::DelElements { table, set, elements } => {
            let set = tables.get_mut(&table).unwrap().sets.get_mut(&set).unwrap();
            elements
                .iter()
                .for_each(|(key, value)| assert_eq!(set.remove(key).as_ref(), Some(value), "no such element"));
        }
        NftOp::AddElements { table, set, elements } => {
            let table = tables.get_mut(&table).unwrap();
            for (key, value) in elements {
                if let Value::Verdict(Verdict::Goto(chain)) = &value {
                    assert!(table.chains.contains_key(chain), "no chain {chain}");
                }
                assert!(table.sets.get_mut(&set).unwrap().insert(key, value).is_none(), "element exists");
            }
        }
        NftOp::FlushChain { table, chain } => tables.get_mut(&table).unwrap().chains.get_mut(&chain).unwrap().clear(),
        NftOp::AddRule { table, chain, rule } => {
            tables.get_mut(&table).unwrap().chains.get_mut(&chain).unwrap().push(rule.tag);
        }
        NftOp::DelSet { table, set } => assert!(tables.get_mut(&table).unwrap().sets.remove(&set).is_some()),
        NftOp::DelChain { table, chain } => {
            let table = tables.get_mut(&table).unwrap();
            let gone = Value::Verdict(Verdict::Goto(chain.clone()));
            assert!(!table.sets.values().any(|set| set.values().any(|value| *value == gone)), "chain in use");
            assert!(table.chains.remove(&chain).unwrap().is_empty(), "chain has rules");
        }
    }
}
