//! Tests of the addresses that users choose: subnets, addresses of published ports, and IPv6 addresses of containers.

use crate::fixtures::{Stepper, annotations, attach, container, spec, task};
use skep_admission::validate;
use skep_plan::assignment;
use skep_proto::id::{NetworkId, NodeId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::*;

/// A service with an ingress port and a host-mode port on the loopback address.
fn on_loopback() -> ServiceSpec {
    let port = |published_port, mode: PublishMode| PortConfig {
        published_port,
        target_port: 80,
        mode: mode.into(),
        ..PortConfig::default()
    };
    let ports = vec![port(8080, PublishMode::Ingress), port(8081, PublishMode::Host)];
    let mut spec = ServiceSpec { endpoint: Some(EndpointSpec { ports, ..EndpointSpec::default() }), ..spec("db", 1) };
    spec.annotations.get_or_insert_default().labels.insert("skep.allow-on".into(), "127.0.0.1".into());
    spec
}

#[test]
fn a_port_on_one_address_is_assigned_only_with_that_address() {
    let mut w = Stepper::new(1);
    w.create("db", on_loopback()).unwrap();
    w.rest(10);
    let own = assignment::for_node(&w.state, NodeId::new("node0")).into_values().map(|item| item.as_ref().clone());
    let mut bound = Vec::new();
    for item in own.chain(assignment::network_items(&w.state, NetworkId::new("ingress-id"))) {
        let (known, new) = match item.kind {
            Some(Kind::Task(assigned)) => (assigned.task.unwrap().host_ports, assigned.bound_ports),
            Some(Kind::Service(service)) => (service.ports, service.bound_ports),
            _ => continue,
        };
        assert_eq!(known, []);
        bound.extend(new.into_iter().map(|port| (port.published_port, port.host_ips)));
    }
    assert_eq!(bound, [8081, 8080].map(|port| (port, vec!["127.0.0.1".to_owned()])));
}

#[test]
fn labels_that_would_not_limit_the_access_are_refused() {
    let mut w = Stepper::new(1);
    type Change = fn(&mut ServiceSpec);
    fn label(spec: &mut ServiceSpec, name: &str) {
        spec.annotations.get_or_insert_default().labels.insert(name.into(), "web".into());
    }
    fn on_host(spec: &mut ServiceSpec) {
        spec.endpoint.as_mut().unwrap().ports.remove(0);
        attach(spec, "host");
    }
    let table: &[(&str, Change)] = &[
        ("unknown label skep.allow-fromm", |spec| label(spec, "skep.allow-fromm")),
        ("invalid address \"web\"", |spec| label(spec, "skep.allow-on.8080")),
        ("listens on the addresses that its program chooses", on_host),
        ("skep.allow-callers has no effect on the network host", |spec| {
            on_host(spec);
            label(spec, "skep.allow-callers");
        }),
        ("has no effect on the containers of a service", |spec| {
            container(spec).labels.insert("skep.allow-from".into(), "10.0.0.0/8".into());
        }),
    ];
    for (words, change) in table {
        let mut spec = on_loopback();
        change(&mut spec);
        let refused = w.create("db", spec).unwrap_err().to_string();
        assert!(refused.contains(words), "{refused}");
    }
}

#[test]
fn no_task_gets_an_ipv6_address_that_is_chosen_or_reserved() {
    let mut w = Stepper::new(1);
    let reserved = [("router".to_owned(), "fd00::5".to_owned())].into();
    let ipv6 = IpamConfig { subnet: "fd00::/64".into(), gateway: "fd00::4".into(), reserved, ..IpamConfig::default() };
    let configs = vec![IpamConfig { subnet: "10.9.0.0/28".into(), ..IpamConfig::default() }, ipv6];
    let ipam = Some(Ipam { configs, ..Ipam::default() });
    let network = NetworkSpec { annotations: annotations("net"), ipv6: true, ipam, ..NetworkSpec::default() };
    let network = validate::network(&w.state, network, NetworkId::new("net-id")).unwrap();
    w.must(vec![Action::put(network)]);
    for (name, replicas, ipv6_address) in [("chosen", 1, "fd00::9"), ("others", 14, "")] {
        let mut spec = spec(name, replicas);
        let on =
            NetworkAttachmentConfig { target: "net".into(), ipv6_address: ipv6_address.into(), ..Default::default() };
        task(&mut spec).networks.push(on);
        w.create(name, spec).unwrap();
        w.rest(10);
    }
    assert_eq!(w.tasks("chosen")[0].networks[0].ipv6_address, "fd00::9");
    let given: Vec<String> =
        w.tasks("others").into_iter().flat_map(|task| task.networks).map(|on| on.address).collect();
    assert!(given.contains(&"10.9.0.14".to_owned()), "{given:?}");
    assert!(
        ["10.9.0.4", "10.9.0.5", "10.9.0.9"].iter().all(|address| !given.contains(&(*address).to_owned())),
        "{given:?}"
    );
}

#[test]
fn tasks_on_a_full_network_are_replaced_while_others_wait() {
    let mut w = Stepper::new(3);
    w.create_network("net-id", "net", "10.9.0.0/28");
    // Two services, nine tasks and two nodes use all 13 addresses.
    for (name, replicas, node) in [("a", 8, "node0"), ("b", 1, "node1")] {
        let mut spec = spec(name, replicas);
        attach(&mut spec, "net-id");
        crate::fixtures::constrain(&mut spec, &format!("node.id=={node}"));
        w.create(name, spec).unwrap();
        w.rest(10);
    }
    assert_eq!(w.state.used_addresses(NetworkId::new("net-id")), 13);
    w.update("a", |spec| crate::fixtures::scale(spec, 20));
    w.rest(10);
    for (name, ready, by_update) in [("a", 8, false), ("b", 1, false), ("b", 1, true)] {
        let old = w.ready(name)[0].id.clone();
        match by_update {
            true => w.update(name, |spec| task(spec).force_update += 1),
            false => w.fail(&old),
        }
        (0..20).for_each(|_| w.turn(1000, 5));
        assert_eq!(w.ready(name).iter().filter(|task| task.id != old).count(), ready, "{name}, update: {by_update}");
    }
    w.start("outside", spec("outside", 1));
    let mut joining = w.service("outside").spec().clone();
    attach(&mut joining, "net-id");
    let refused = validate::service(&w.state, joining, Some(&w.service("outside"))).unwrap_err().to_string();
    assert!(refused.contains("net has 0 free addresses, and the services that join it need 3"), "{refused}");
    let mut late = spec("late", 1);
    attach(&mut late, "net-id");
    w.create("late", late).unwrap();
    w.rest(10);
    assert!(w.tasks("late")[0].status().error.starts_with("network net has no free address"));
}

#[test]
fn a_drain_on_a_full_network_keeps_all_replicas() {
    let mut w = Stepper::new(3);
    w.create_network("net-id", "net", "10.9.0.0/28");
    for (name, replicas, constraint) in [("web", 6, "node.id!=node2"), ("many", 20, "node.id==node1")] {
        let mut spec = spec(name, replicas);
        attach(&mut spec, "net-id");
        crate::fixtures::constrain(&mut spec, constraint);
        w.start(name, spec);
    }
    w.node("node0", |node| node.set_availability(Availability::Drain));
    (0..20).for_each(|_| w.turn(1000, 5));
    assert_eq!(w.ready("web").iter().filter(|task| task.node_id == "node1").count(), 6);
}
