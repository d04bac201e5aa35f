//! Examples: the plan for a small cluster, the number of changed elements, and names.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use crate::common::*;
use skep_common::Mac;
use skep_net_plan::*;
use skep_nftables::{NftOp, Value};

fn planned(desired: &Desired, slots: &Slots) -> NodePlan {
    plan(desired, &Config::default(), &facts(desired, slots))
}

fn applied(plan: &NodePlan) -> Kernel {
    plan.namespaces.iter().map(|(namespace, planned)| (namespace.clone(), ObservedState::of(planned))).collect()
}

fn steps(from: &NodePlan, to: &NodePlan) -> Vec<Step> {
    let kernel = applied(from);
    steps_from(&kernel, &kernel, to)
}

fn balancer(id: &str) -> NamespaceId {
    NamespaceId::Balancer(id.into())
}

#[test]
fn the_mtu_is_the_configured_one_or_the_largest_that_the_underlay_allows() {
    for (wanted, shown) in [(1300, 1300), (9000, 1450)] {
        let mut d = desired(vec![endpoint(2, true)]);
        overlay(&mut d, "app").mtu = Some(wanted);
        assert_eq!(planned(&d, &Slots::new()).namespaces[&balancer("app")].links["br0"].mtu, shown);
    }
}

#[test]
fn the_smallest_path_mtu_of_all_nodes_limits_the_containers_mtu() {
    let mut d = desired(vec![endpoint(2, true)]);
    overlay(&mut d, "app").peers.values_mut().for_each(|peer| peer.path_mtu = Some(1400));
    let own = Facts { limits: BTreeMap::from([("ing".into(), 1300)]), ..facts(&d, &Slots::new()) };
    let plan = plan(&d, &Config::default(), &own);
    let sandbox = &plan.namespaces[&NamespaceId::Sandbox("t2".into())];
    for (network, link, expected) in [("app", "eth0", 1350), ("ing", "eth1", 1300)] {
        let balancer = &plan.namespaces[&balancer(network)];
        let port = &balancer.links[&Config::port_link("t2")];
        // The bridge keeps the full MTU, because the driver measures paths with packets of that size.
        assert_eq!((balancer.links["br0"].mtu, port.mtu, sandbox.links[link].mtu), (1450, expected, expected));
    }
    assert_eq!(Encapsulation::of(&d).outer_size(1350, false), 1400);
    // IPv6 needs an MTU of 1280 bytes, also on a path with a smaller one.
    overlay(&mut d, "app").ipv6 = Some(ipv6("fd00:1::/64", "10.0.1.0/24", false));
    overlay(&mut d, "app").peers.values_mut().for_each(|peer| peer.path_mtu = Some(1200));
    let plan = self::plan(&d, &Config::default(), &facts(&d, &Slots::new()));
    assert_eq!(plan.namespaces[&NamespaceId::Sandbox("t2".into())].links["eth0"].mtu, 1280);
}

#[test]
fn remote_endpoints_have_two_forwarding_entries_and_local_ones_a_port() {
    let p = planned(&desired(vec![endpoint(1, true), endpoint(2, true)]), &Slots::new());
    let app = &p.namespaces[&balancer("app")];
    let far = |vtep| FdbKey { dev: "vx0".into(), mac: Mac::of(ip(1, 11)), vtep };
    assert_eq!((app.fdb[&far(true)], app.fdb[&far(false)]), (Some(FAR), None));
    let near = FdbKey { dev: Config::port_link("t2"), mac: Mac::of(ip(1, 12)), vtep: false };
    assert_eq!(app.fdb[&near], None);
    assert!(!app.fdb.keys().any(|key| key.dev == "vx0" && key.mac == near.mac));
    let neighbours: Vec<_> = app.neighbours.keys().map(|(_, address)| *address).collect();
    assert_eq!(neighbours, [ip(1, 3), ip(1, 11), ip(1, 12)]);
    assert!(
        app.addresses.contains(&("br0".into(), Ipv4Net::new_assert(ip(1, 250), 32).into())),
        "the virtual address is assigned to the bridge"
    );
}

#[test]
fn all_links_have_the_mtu_of_the_underlay_minus_the_outer_headers() {
    let p = planned(&desired(vec![endpoint(2, true)]), &Slots::new());
    let app = &p.namespaces[&balancer("app")];
    for link in ["br0", "vx0", &Config::port_link("t2")] {
        assert_eq!(app.links[link].mtu, 1450, "{link}");
    }
    let sandbox = &p.namespaces[&NamespaceId::Sandbox("t2".into())];
    assert_eq!(
        sandbox.links.iter().map(|(name, link)| (name.as_str(), link.mtu)).collect::<Vec<_>>(),
        [("eth0", 1450), ("eth1", 1450), ("eth2", 1500)]
    );
}

#[test]
fn a_published_port_is_forwarded_only_while_an_endpoint_is_ready() {
    let mesh = |ready| {
        let p = planned(&desired(vec![endpoint(1, ready)]), &Slots::new());
        let table = p.namespaces[&NamespaceId::Host].tables[&table_id(Family::Ip)].clone();
        let balancing = p.namespaces[&balancer("ing")].tables[&table_id(Family::Ip)].clone();
        (table.sets["mesh"].elements.len(), balancing.sets["port-slots"].elements.len())
    };
    assert_eq!((mesh(true), mesh(false)), ((2, 2), (0, 0)));
}

#[test]
fn removing_an_endpoint_changes_at_most_two_slots() {
    let before = planned(&desired((1..=5).map(|number| endpoint(number, true)).collect()), &Slots::new());
    let less = (1..=5).map(|number| endpoint(number, number != 1)).collect();
    let after = planned(&desired(less), &before.slots);
    let steps = steps(&before, &after);
    assert!(steps.iter().all(|step| step.phase == Phase::Firewall), "{steps:?}");
    let mut changed = BTreeMap::new();
    for step in &steps {
        let Op::Nft { ops } = &step.op else { panic!("{step:?}") };
        for op in ops {
            match op {
                NftOp::AddElements { set, elements, .. } => *changed.entry(set.clone()).or_insert(0) += elements.len(),
                NftOp::DelElements { set, elements, .. } => *changed.entry(set.clone()).or_insert(0) += elements.len(),
                NftOp::FlushChain { .. } | NftOp::AddRule { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }
    // The free slot gets the endpoint of the last one, and the last slot is removed. Two ports share a map.
    assert_eq!(changed, BTreeMap::from([("port-slots".into(), 6), ("vip-slots".into(), 3)]));
}

#[test]
fn slots_are_read_back_from_the_tables() {
    let p = planned(&desired((1..=3).map(|number| endpoint(number, true)).collect()), &Slots::new());
    let mut read = Slots::new();
    for (namespace, planned) in &p.namespaces {
        let NamespaceId::Balancer(network) = namespace else { continue };
        let table = ObservedTable::of(&planned.tables[&table_id(Family::Ip)]);
        read.extend(
            slots_of(&table)
                .into_iter()
                .map(|(frontend, backends)| (FrontendKey { network: network.clone(), frontend }, backends)),
        );
    }
    assert_eq!(read, p.slots);
    assert_eq!(p.slots.len(), 3);
}

#[test]
fn a_container_with_a_published_udp_port_replies_from_its_ingress_address() {
    let p = planned(&desired(vec![endpoint(2, true)]), &Slots::new());
    let sandbox = &p.namespaces[&NamespaceId::Sandbox("t2".into())];
    let default = RouteKey { table: 254, destination: "0.0.0.0/0".parse().unwrap() };
    assert_eq!(sandbox.routes[&default].source, Some(ip(0, 12).into()));
    assert!(sandbox.tables[&table_id(Family::Ip)].chains.get("source").is_some());
}

#[test]
fn connections_are_flushed_to_removed_endpoints_and_partly_to_draining_ones() {
    let before = planned(&desired(vec![endpoint(1, true), endpoint(3, true)]), &Slots::new());
    let draining = planned(&desired(vec![endpoint(1, true), endpoint(3, false)]), &before.slots);
    let found = flushes(&before.slots, &draining.slots, &steps(&before, &draining), &BTreeMap::new());
    for (protocol, unanswered) in [(Protocol::Udp, false), (Protocol::Tcp, true)] {
        let of = found.iter().filter(|flush| flush.protocol == Some(protocol)).collect::<Vec<_>>();
        assert!(!of.is_empty() && of.iter().all(|flush| flush.unanswered == unanswered), "{found:?}");
    }
    assert!(
        found.iter().all(|flush| flush.endpoint == Some(ip(0, 13).into()) || flush.endpoint == Some(ip(1, 13).into()))
    );
    let dead = planned(&desired(vec![endpoint(1, true)]), &draining.slots);
    let found = flushes(&draining.slots, &dead.slots, &steps(&draining, &dead), &BTreeMap::new());
    assert_eq!(
        found.iter().filter(|flush| flush.protocol.is_none()).filter_map(|flush| flush.endpoint).collect::<Vec<_>>(),
        [IpAddr::from(ip(1, 13)), ip(0, 13).into()]
    );
}

#[test]
fn only_udp_connections_to_the_nodes_own_port_are_flushed() {
    let nobody = planned(&desired(vec![endpoint(1, false)]), &Slots::new());
    let first = planned(&desired(vec![endpoint(1, true)]), &nobody.slots);
    let on_host = |before: &NodePlan, after: &NodePlan| -> Vec<_> {
        let found = flushes(&before.slots, &after.slots, &steps(before, after), &BTreeMap::new());
        let found = found.into_iter().filter(|flush| flush.namespace == NamespaceId::Host);
        found.map(|flush| (flush.protocol, flush.destination, flush.port, flush.endpoint)).collect()
    };
    let udp = Some(Protocol::Udp);
    let balancer = Config::default().ingress_subnet.nth(2).map(IpAddr::from);
    assert_eq!(on_host(&nobody, &first), [(udp, Some(CalledAddress::Own), Some(53), None)]);
    assert_eq!(on_host(&first, &nobody), [(udp, None, Some(53), balancer)]);
}

#[test]
fn a_bound_port_is_forwarded_on_its_address_only() {
    let mut d = desired(vec![]);
    add_bridge(&mut d, false);
    let before = planned(&d, &Slots::new());
    let port = HostPort { protocol: Protocol::Udp, published: 53, target: 5353 };
    d.bound_ports.insert("u0".into(), vec![BoundPort { address: OWN, port }]);
    let after = planned(&d, &Slots::new());
    let elements = |plan: &NodePlan, set: &str| -> Vec<_> {
        let table = &plan.namespaces[&NamespaceId::Host].tables[&table_id(Family::Ip)];
        table.sets[set].elements.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
    };
    let to = key::addr_port("172.17.0.2".parse().unwrap(), 5353);
    assert_eq!(elements(&after, "boundports"), [(key::addr_proto_port(OWN, Protocol::Udp, 53), Value::Bytes(to))]);
    assert_eq!(elements(&after, "hostports"), elements(&before, "hostports"));
    let called = |before: &NodePlan, after: &NodePlan| -> Vec<_> {
        let found = flushes(&before.slots, &after.slots, &steps(before, after), &BTreeMap::new());
        found.into_iter().map(|flush| (flush.destination, flush.port, flush.endpoint)).collect()
    };
    assert_eq!(called(&before, &after), [(Some(CalledAddress::Address(OWN)), Some(53), None)]);
    assert_eq!(called(&after, &before), [(None, Some(53), Some("172.17.0.2".parse().unwrap()))]);
}

#[test]
fn names_resolve_on_the_networks_of_a_container() {
    let mut d = desired(vec![endpoint(1, true), endpoint(2, false)]);
    let dnsrr = ServiceNetwork { vip: None, aliases: vec![] };
    let mut rr = Service::clone(&d.services["s1"]);
    (rr.id, rr.name, rr.networks) = ("s2".into(), "rr".into(), BTreeMap::from([("app".into(), dnsrr)]));
    (rr.endpoints[0].name, rr.endpoints[0].hostname) = ("rr.1".into(), "rr".into());
    rr.endpoints.truncate(1);
    d.services.insert("s2".into(), rr.into());
    Arc::make_mut(d.attachments.get_mut("t2").unwrap()).networks.get_mut("app").unwrap().aliases.push("Mine".into());
    let table = NameTable::new(&d);
    let (all, none) = (Scope::on(&["app", "ing"]), Scope::default());
    let a = |addresses: &[u8]| LookupResult::Addresses(addresses.iter().map(|number| ip(1, *number).into()).collect());
    for (name, expected) in [
        ("web", a(&[250])),
        ("WEB.", a(&[250])),
        ("web.app", a(&[250])),
        ("www", a(&[250])),
        ("tasks.web", a(&[11])),
        ("tasks.www.app", a(&[11])),
        ("rr", a(&[11])),
        ("web.2", a(&[12])),
        ("host1", a(&[11])),
        ("host2", a(&[12])),
        ("mine", a(&[12])),
        ("nobody", LookupResult::Unknown),
        ("web.ing", LookupResult::Unknown),
        ("", LookupResult::Unknown),
    ] {
        assert_eq!(table.lookup(&all, name), expected, "{name}");
        assert_eq!(table.lookup(&none, name), LookupResult::Unknown, "{name} from another network");
    }
    assert_eq!(table.reverse(&all, ip(1, 250).into()), LookupResult::Name("web.app".into()));
    assert_eq!(table.reverse(&all, ip(1, 99).into()), LookupResult::Unknown);
    Arc::make_mut(d.services.get_mut("s2").unwrap()).endpoints[0].ready = false;
    assert_eq!(NameTable::new(&d).lookup(&all, "rr"), a(&[]), "known, without addresses");
}

#[test]
fn the_own_stack_decides_between_owners_of_a_name_and_then_dockers_order() {
    // The ids sort in another order than the names. The third byte of an address is the index of its network.
    let names = ["zoo", "proxy", "shop_default", "shop_back", "custom", "a_internal", "Shop_Edge"];
    let id = |name: &str| names.iter().position(|known| *known == name).map_or(name.to_owned(), |at| at.to_string());
    let mut base = Desired::default();
    for (third, name) in (0..).zip(names) {
        base.networks.insert(id(name), network(&id(name), third, false).into());
        let network = overlay(&mut base, &id(name));
        (network.name, network.internal) = (name.into(), ["shop_back", "a_internal"].contains(&name));
    }
    // A bridge network with a container `db`.
    add_bridge(&mut base, false);
    // The caller's stack, the services with the alias `db` on their networks, and the indexes of the chosen ones.
    type Row<'a> = (&'a str, &'a [(&'a str, &'a str)], &'a [u8]);
    let rows: [Row<'_>; 11] = [
        ("shop", &[("blog_db", "proxy"), ("shop_db", "shop_default")], &[1]),
        ("shop", &[("blog_db", "proxy"), ("shop_db", "shop_back")], &[1]),
        ("shop", &[("blog_db", "proxy"), ("shop_db", "zoo")], &[1]),
        ("shop", &[("blog_db", "proxy"), ("shop_db", "proxy")], &[1]),
        ("shop", &[("shop_eu_db", "shop_default"), ("shop_db", "zoo")], &[1]),
        ("shop", &[("blog_db", "Shop_Edge"), ("shop_pg", "shop_back")], &[1]),
        ("shop", &[("blog_db", "proxy"), ("alone", "shop_back")], &[1]),
        ("shop", &[("blog_pg", "proxy"), ("shop_pg", "proxy")], &[1]),
        ("sho", &[("shop_db", "shop_default"), ("blog_db", "proxy")], &[1]),
        ("", &[("a", "zoo"), ("b", "custom"), ("c", "a_internal")], &[1]),
        ("", &[("c", "a_internal")], &[0]),
    ];
    for (stack, services, chosen) in rows {
        let address = |number: u8, last: u8| ip(id(services[usize::from(number)].1).parse().unwrap(), last + number);
        let mut d = base.clone();
        for (n, (name, network)) in (0..).zip(services) {
            let mut service = Service::clone(&desired(vec![endpoint(n, true)]).services["s1"]);
            (service.id, service.name) = ((*name).into(), (*name).into());
            service.networks =
                [(id(network), ServiceNetwork { vip: Some(address(n, 200)), aliases: vec!["db".into()] })].into();
            service.endpoints[0].addresses = [(id(network), address(n, 10))].into();
            d.services.insert(service.id.clone(), service.into());
        }
        let mut scope = Scope { networks: d.networks.keys().cloned().collect(), ..Scope::default() };
        scope.naming.stack = Some(stack.to_owned()).filter(|stack| !stack.is_empty());
        for (name, last) in [("db", 200), ("tasks.db", 10)] {
            let expected = LookupResult::Addresses(chosen.iter().map(|number| address(*number, last).into()).collect());
            assert_eq!(NameTable::new(&d).lookup(&scope, name), expected, "{name} in {stack:?}: {services:?}");
        }
    }
}

#[test]
fn the_alias_of_a_link_is_resolved_first_and_only_on_its_network() {
    let mut d = desired(vec![endpoint(1, true)]);
    add_bridge(&mut d, false);
    let (table, mut scope) = (NameTable::new(&d), Scope::on(&["app", "br"]));
    let links = [("web", "db"), ("db", "stopped"), ("far", "web")].map(|(alias, name)| (alias.into(), name.into()));
    scope.naming.links.insert("br".into(), links.into());
    let db = table.lookup(&Scope::on(&["br"]), "db");
    assert!(matches!(&db, LookupResult::Addresses(both_families) if both_families.len() == 2));
    for (name, expected) in [
        ("web", &db),
        ("WEB.br.", &db),
        ("web.app", &LookupResult::Addresses(vec![ip(1, 250).into()])),
        ("db", &LookupResult::Unknown),
        ("far", &LookupResult::Unknown),
    ] {
        assert_eq!(&table.lookup(&scope, name), expected, "{name}");
    }
}

#[test]
fn links_of_skep_are_recognised_by_name() {
    let config = Config::default();
    for (name, ours) in [
        ("skep-gw".to_owned(), true),
        (config.gateway_link("t1"), true),
        (config.ingress_link("ing"), true),
        ("skepg".into(), false),
        ("skepg012345678".into(), false),
        ("skepper0".into(), false),
        ("docker0".into(), false),
        ("eth0".into(), false),
    ] {
        assert_eq!(config.owns(&name), ours, "{name}");
        assert!(name.len() <= 15);
    }
}

/// The caller removes a namespace that it can't observe from the plan.
#[test]
fn links_into_a_namespace_that_cannot_be_observed_are_not_changed() {
    let mut p = planned(&desired(vec![endpoint(2, true), endpoint(4, true)]), &Slots::new());
    let unread = NamespaceId::Sandbox("t2".into());
    let mut kernel = applied(&p);
    p.namespaces.remove(&unread);
    kernel.remove(&unread);
    // All others are observed again.
    let found = steps_from(&kernel, &Kernel::new(), &p);
    assert!(found.is_empty(), "{found:?}");
    let port = Config::port_link("t2");
    for (namespace, link) in [(NamespaceId::Host, Config::default().gateway_link("t2")), (balancer("app"), port)] {
        kernel.get_mut(&namespace).unwrap().links.remove(&link);
        let found = steps_from(&kernel, &Kernel::new(), &p);
        assert!(!found.iter().any(|step| matches!(&step.op, Op::AddLink { .. } | Op::SetUp { .. })), "{found:?}");
    }
}
