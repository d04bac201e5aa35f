//! Tests of validation, allocation and assignments.

use std::collections::BTreeSet;

use crate::fixtures::{Stepper, annotations, attach, constrain, container, published, spec, task};
use prost::Message;
use skep_admission::validate;
use skep_domain::routing::report;
use skep_plan::assignment;
use skep_plan::assignment::{Delta, NodeAssignments};
use skep_proto::id::{NetworkId, NodeId, SecretId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::*;
use skep_state::State;

fn port(published: u32, target: u32, protocol: Protocol, mode: PublishMode) -> PortConfig {
    let (protocol, mode) = (protocol.into(), mode.into());
    PortConfig { published_port: published, target_port: target, protocol, mode, ..PortConfig::default() }
}

fn with_ports(name: &str, ports: Vec<PortConfig>) -> ServiceSpec {
    ServiceSpec { endpoint: Some(EndpointSpec { ports, ..EndpointSpec::default() }), ..spec(name, 1) }
}

fn with_secret(mut spec: ServiceSpec, name: &str) -> ServiceSpec {
    container(&mut spec).secrets.push(SecretReference { secret_name: name.into(), ..SecretReference::default() });
    spec
}

#[test]
fn a_change_of_routes_names_a_router_that_does_not_get_it() {
    let mut w = Stepper::new(1);
    let (plain, mut routed) = (spec("web", 1), spec("web", 1));
    routed.annotations.as_mut().unwrap().labels.insert("skep.http".into(), "web.test".into());
    routed.annotations.as_mut().unwrap().set_stack("shop");
    let old = Service { id: "web".into(), spec: Some(routed.clone()), ..Service::default() };
    w.must(vec![Action::put(old.clone())]);
    for (state, host_reachable, cause, expected) in [
        (NodeState::Ready, false, DownCause::Unspecified, 0),
        (NodeState::Disconnected, true, DownCause::Unspecified, 1),
        (NodeState::Disconnected, false, DownCause::Unspecified, 1),
        (NodeState::Down, false, DownCause::Unspecified, 1),
        (NodeState::Down, false, DownCause::Left, 0),
    ] {
        let mut node = w.state.node(NodeId::new("node0")).unwrap().as_ref().clone();
        node.status =
            Some(NodeStatus { state: state.into(), host_reachable, cause: cause.into(), ..NodeStatus::default() });
        w.must(vec![Action::put(node)]);
        let counts = [(&routed, None), (&plain, Some(&old)), (&plain, None)]
            .map(|(spec, old)| validate::route_warnings(&w.state, spec, old).len());
        assert_eq!(counts, [expected, expected, 0], "{state:?} {cause:?}");
        // The service has no task, and its routes are reported nevertheless.
        let (now, mut progress) = (UnixTime::from_ns(w.now), ServiceProgress::default());
        report::add_to_progress(&w.state, &old, w.inputs(), now, &mut progress);
        let warns = [
            !progress.routes_warning.is_empty(),
            report::removal_warning(&w.state, &old).is_some(),
            skep_stacks::stack::remove(&w.state, "shop", now).unwrap().1.warning.is_some(),
        ];
        assert_eq!(warns, [expected == 1; 3], "{state:?} {cause:?}");
    }
}

#[test]
fn service_specs() {
    let mut w = Stepper::new(1);
    w.create_network("net-id", "net", "");
    w.create("web", with_ports("web", vec![port(8080, 80, Protocol::Tcp, PublishMode::Ingress)])).unwrap();
    let changed = |change: fn(&mut ServiceSpec)| {
        let mut spec = spec("x", 1);
        change(&mut spec);
        spec
    };
    let tcp = |published| with_ports("x", vec![port(published, 80, Protocol::Tcp, PublishMode::Ingress)]);
    let udp = |published| with_ports("x", vec![port(published, 80, Protocol::Udp, PublishMode::Host)]);
    for (spec, words) in [
        (spec("", 1), "a name is required"),
        (spec("-x", 1), "invalid name \"-x\""),
        (spec("a.b", 1), "invalid name \"a.b\": use letters, digits"),
        (spec(&"x".repeat(64), 1), "has 64 characters; 63 are allowed"),
        (spec("web", 1), "service web already exists"),
        (spec("x", 1_000_001), "at most 1000000 replicas are allowed"),
        (ServiceSpec { task: None, ..spec("x", 1) }, "a service needs a task template"),
        (changed(|spec| container(spec).image.clear()), "an image reference without spaces is required"),
        (changed(|spec| container(spec).env.push("=1".into())), "write NAME=VALUE"),
        (
            changed(|spec| container(spec).mounts.push(Mount { target: "x".into(), ..Mount::default() })),
            "absolute path",
        ),
        (
            changed(|spec| {
                container(spec).mounts.push(Mount { target: "/".into(), source: "/a".into(), ..Mount::default() })
            }),
            "choose another path",
        ),
        (with_secret(spec("x", 1), "s"), "secret s not found"),
        (changed(|spec| attach(spec, "no")), "network no not found"),
        (changed(|spec| attach(spec, "ingress")), "can't be attached to the ingress network"),
        (changed(|spec| constrain(spec, "zone")), "neither == nor !="),
        (
            changed(|spec| {
                task(spec).resources = Some(ResourceRequirements {
                    limits: Some(Resources { memory_bytes: 1024, nano_cpus: 0 }),
                    ..ResourceRequirements::default()
                })
            }),
            "the minimum is 6M",
        ),
        (
            ServiceSpec {
                update: Some(UpdateConfig { max_failure_ratio: 1.5, ..UpdateConfig::default() }),
                ..spec("x", 1)
            },
            "between 0 and 1",
        ),
        (tcp(8080), "port '8080' is already in use by service 'web' (web) as an ingress port"),
        (with_ports("x", vec![port(8080, 80, Protocol::Tcp, PublishMode::Host)]), "already in use"),
        (tcp(2377), "reserved for the managers"),
        (tcp(70000), "invalid port 70000"),
        (udp(4789), "reserved for overlay traffic"),
        (udp(7946), "reserved for traffic between nodes"),
        (with_ports("x", vec![port(1, 0, Protocol::Tcp, PublishMode::Host)]), "invalid port 0"),
        (
            with_ports(
                "x",
                vec![port(81, 80, Protocol::Tcp, PublishMode::Host), port(81, 82, Protocol::Tcp, PublishMode::Host)],
            ),
            "published twice",
        ),
        (
            ServiceSpec {
                endpoint: Some(EndpointSpec {
                    mode: ResolutionMode::Dnsrr.into(),
                    ports: vec![port(81, 80, Protocol::Tcp, PublishMode::Ingress)],
                }),
                ..spec("x", 1)
            },
            "dnsrr",
        ),
    ] {
        let error = validate::service(&w.state, spec.clone(), None).unwrap_err().to_string();
        assert!(error.contains(words), "{error:?} does not say {words:?}");
    }
    for fine in
        [tcp(8081), udp(8080), udp(2377), spec("a-b_c", 0), changed(|spec| container(spec).env.push("A".into()))]
    {
        validate::service(&w.state, fine, None).unwrap();
    }
    let named = changed(|spec| attach(spec, "net"));
    let accepted = validate::service(&w.state, named, None).unwrap();
    assert_eq!(accepted.task().networks[0].target, "net-id", "names become ids");
    let old = w.service("web");
    for (spec, words) in [
        (spec("other", 1), "renaming"),
        (
            ServiceSpec { mode: Some(service_spec::Mode::Global(Global {})), ..spec("web", 1) },
            "mode change is not allowed",
        ),
    ] {
        assert!(validate::service(&w.state, spec, Some(&old)).unwrap_err().to_string().contains(words), "{words}");
    }
    validate::service(&w.state, old.spec.clone().unwrap(), Some(&old)).unwrap();
}

fn net(name: &str, config: Option<IpamConfig>) -> NetworkSpec {
    let ipam = config.map(|config| Ipam { configs: vec![config], ..Ipam::default() });
    NetworkSpec { annotations: annotations(name), ipam, ..NetworkSpec::default() }
}

fn ipam(subnet: &str, range: &str, gateway: &str) -> Option<IpamConfig> {
    Some(IpamConfig { subnet: subnet.into(), range: range.into(), gateway: gateway.into(), ..IpamConfig::default() })
}

#[test]
fn networks_are_given_subnets_and_vnis_that_nobody_has() {
    let mut w = Stepper::new(1);
    let ingress = w.state.ingress().unwrap();
    assert_eq!((ingress.subnet.as_str(), ingress.gateway.as_str(), ingress.vni), ("10.0.0.0/24", "10.0.0.1", 4096));
    let large =
        validate::network(&w.state, net("big", ipam("10.0.1.0/24", "", "10.0.1.254")), NetworkId::new("big")).unwrap();
    assert_eq!((large.gateway.as_str(), large.vni), ("10.0.1.254", 4097));
    w.must(vec![Action::put(large)]);
    w.create_network("b", "b", "10.0.2.0/23");
    let next = validate::network(&w.state, net("c", None), NetworkId::new("c")).unwrap();
    assert_eq!((next.subnet.as_str(), next.vni), ("10.0.4.0/24", 4099));
    for (spec, words) in [
        (net("b", None), "network with name b already exists"),
        (net("host", None), "predefined"),
        (net("x", ipam("10.0.0.0/16", "", "")), "overlaps with 10.0."),
        (net("x", ipam("10.9.0.1/24", "", "")), "invalid IPv4 subnet"),
        (net("x", ipam("10.9.0.0/30", "", "")), "too small"),
        (net("x", ipam("10.9.0.0/24", "", "10.8.0.1")), "not a usable address"),
        (net("x", ipam("10.9.0.0/24", "10.9.1.0/25", "")), "does not lie in"),
        (net("x", ipam("", "10.9.1.0/25", "")), "a subnet is required"),
        (NetworkSpec { ingress: true, ..net("x", None) }, "an ingress network already"),
        (NetworkSpec { ipv6_only: true, ..net("x", None) }, "IPv4 or IPv6"),
        (net("x", ipam("fd00::/64", "", "")), "give --ipv6"),
        (NetworkSpec { ipv6: true, ..net("x", ipam("fe80::/64", "", "")) }, "link-local"),
        (
            NetworkSpec { driver: Some(Driver { name: "bridge".into(), ..Driver::default() }), ..net("x", None) },
            "--config-from",
        ),
    ] {
        let error = validate::network(&w.state, spec, NetworkId::new("x")).unwrap_err().to_string();
        assert!(error.contains(words), "{error:?} does not say {words:?}");
    }
    let mut user = spec("web", 1);
    attach(&mut user, "b");
    w.create("web", user).unwrap();
    let removal = |world: &Stepper, id: &str| {
        validate::network_removal(&world.state, &world.state.network(NetworkId::new(id)).unwrap())
    };
    assert!(removal(&w, "b").unwrap_err().to_string().contains("in use by service web"));
    assert_eq!(removal(&w, "big"), Ok(()));
    assert_eq!(removal(&w, "ingress-id"), Ok(()));
}

#[test]
fn address_pools_can_be_exhausted() {
    let mut w = Stepper::new(1);
    let mut cluster = w.state.cluster().unwrap().as_ref().clone();
    cluster.default_address_pools = vec!["10.0.0.0/23".into(), "10.50.0.0/24".into()];
    cluster.subnet_size = 24;
    validate::pools(&cluster).unwrap();
    w.must(vec![Action::put(cluster.clone())]);
    w.create_network("a", "a", "");
    w.create_network("b", "b", "");
    let subnets: Vec<_> = w.state.networks().map(|network| network.subnet.clone()).collect();
    assert_eq!(subnets, ["10.0.1.0/24", "10.50.0.0/24", "10.0.0.0/24"]);
    let error = validate::network(&w.state, net("c", None), NetworkId::new("c")).unwrap_err();
    assert!(error.to_string().contains("no subnet is left"));
    cluster.subnet_size = 8;
    assert!(validate::pools(&cluster).is_err());
    cluster = Cluster { default_address_pools: vec!["10.0.0.0/8".into(), "10.1.0.0/16".into()], ..Cluster::default() };
    assert!(validate::pools(&cluster).unwrap_err().to_string().contains("overlaps"));
    assert!(validate::pools(&Cluster { data_path_port: 80, ..Cluster::default() }).is_err());
}

#[test]
fn secrets_and_configs() {
    let mut w = Stepper::new(1);
    let data = |size: usize| SecretSpec {
        annotations: annotations("key"),
        data: vec![1; size].into(),
        ..SecretSpec::default()
    };
    assert!(validate::secret(&w.state, data(500 * 1024 + 1)).is_err());
    assert!(validate::secret(&w.state, data(0)).is_err());
    let secret = Secret {
        id: "secret-id".into(),
        meta: None,
        spec: Some(validate::secret(&w.state, data(500 * 1024)).unwrap()),
    };
    w.must(vec![Action::put(secret)]);
    assert_eq!(validate::secret(&w.state, data(1)).unwrap_err().reason(), RefusalReason::NameInUse);
    let stored = w.state.secret(SecretId::new("secret-id")).unwrap();
    let mut labelled = stored.spec.clone().unwrap();
    labelled.data = Vec::new().into();
    labelled.annotations.as_mut().unwrap().labels.insert("a".into(), "b".into());
    assert_eq!(validate::secret_update(&w.state, &stored, labelled.clone()).unwrap().data.len(), 500 * 1024);
    labelled.annotations.as_mut().unwrap().name = "other".into();
    let error = validate::secret_update(&w.state, &stored, labelled).unwrap_err().to_string();
    assert!(error.contains("only updates to Labels are allowed"), "{error}");
    w.create("web", with_secret(spec("web", 1), "key")).unwrap();
    let service = w.service("web");
    let reference = &service.spec().task().container().secrets[0];
    assert_eq!((reference.secret_id.as_str(), reference.file.as_ref().unwrap().name.as_str()), ("secret-id", "key"));
    let error = validate::secret_removal(&w.state, &stored).unwrap_err();
    assert!(error.to_string().starts_with("secret 'key' is in use by the following service: web\n"));
    assert!(matches!(error, validate::Error::InUse(_)), "its service is there to stay");
    w.settle();
    w.remove("web");
    validate::secret_removal(&w.state, &stored).unwrap();
}

/// A cluster in which the secret `key` is removed right after an update of `web` has dropped it.
fn with_removed_secret() -> Stepper {
    let mut w = Stepper::new(1);
    let data = SecretSpec { annotations: annotations("key"), data: vec![1].into(), ..Default::default() };
    w.must(vec![Action::put(Secret { id: "secret-id".into(), meta: None, spec: Some(data) })]);
    w.start("web", with_secret(spec("web", 3), "key"));
    w.update("web", |spec| container(spec).secrets.clear());
    let stored = w.state.secret(SecretId::new("secret-id")).unwrap();
    validate::secret_removal(&w.state, &stored).unwrap();
    w.must(vec![skep_plan::secret_versions::remove_secret(&w.state, &stored)]);
    w.settle();
    assert!(w.state.find_secret("key").is_err(), "its name is free");
    assert!(w.state.secret(SecretId::new("secret-id")).is_some(), "old tasks may have to restart");
    w
}

#[test]
fn a_secret_that_is_removed_during_an_update_ends_with_its_last_task() {
    let mut w = with_removed_secret();
    // A new secret with its name does not make it a version that a rollback could return to.
    let data = SecretSpec { annotations: annotations("key"), data: vec![2].into(), ..Default::default() };
    w.must(vec![Action::put(Secret { id: "new-id".into(), meta: None, spec: Some(data) })]);
    (0..120).for_each(|_| w.turn(500, 5));
    assert_eq!((w.ready("web").len(), w.state.secrets().count()), (3, 1));
}

#[test]
fn a_rollback_brings_a_removed_secret_back() {
    let mut w = with_removed_secret();
    let previous = w.service("web").previous_spec.clone().unwrap();
    w.update("web", |spec| *spec = previous);
    (0..120).for_each(|_| w.turn(500, 5));
    assert_eq!((w.ready("web").len(), w.state.find_secret("key").unwrap().id.as_str()), (3, "secret-id"));
}

#[test]
fn a_service_remembers_its_last_specifications() {
    let mut w = Stepper::new(1);
    w.create("web", spec("web", 1)).unwrap();
    for replicas in (2..=15).flat_map(|replicas| [replicas, replicas]) {
        w.now += 1;
        let service = w.service("web");
        let next = validate::service(&w.state, spec("web", replicas), Some(&service)).unwrap().update(&service, "");
        w.must(vec![Action::put(next)]);
    }
    let service = w.service("web");
    let revisions: Vec<u64> = service.history.iter().map(|earlier| earlier.revision).collect();
    assert_eq!((service.revision, revisions), (14, (5..14).rev().collect()), "the same specification is no revision");
    assert!(service.history.windows(2).all(|pair| pair[0].at_ns > pair[1].at_ns), "each revision has its own time");
}

#[test]
fn a_secret_with_other_data_replaces_the_former_one() {
    let mut w = Stepper::new(1);
    let data = |byte: u8| SecretSpec { annotations: annotations("key"), data: vec![byte].into(), ..Default::default() };
    w.must(vec![Action::put(Secret { id: "first".into(), meta: None, spec: Some(data(1)) })]);
    w.create("web", with_secret(spec("web", 2), "key")).unwrap();
    w.rest(2);
    let used = |world: &Stepper| {
        let service = world.service("web");
        service.spec().task().container().secrets[0].secret_id.clone()
    };
    for (former, next) in [("first", "second"), ("second", "third")] {
        let old = w.state.secret(SecretId::new(former)).unwrap();
        w.must(skep_plan::secret_versions::replace_secret(&w.state, &old, data(2), next, "").unwrap());
        assert_eq!((used(&w).as_str(), w.state.find_secret("key").unwrap().id.as_str()), (next, next));
        w.rest(2);
        assert!(w.state.secret(SecretId::new(former)).is_some(), "a rollback would need it");
    }
    w.rest(20);
    assert!(w.state.secret(SecretId::new("first")).is_none(), "nobody can use it any more");

    // `docker stack deploy` changes the secret and then the service. One rollback undoes both.
    let deploy = |world: &mut Stepper, spec| {
        let service = world.service("web");
        let next = validate::service(&world.state, spec, Some(&service)).unwrap().update(&service, "");
        world.must(vec![Action::put(next)]);
    };
    for next in ["fourth", "fifth"] {
        w.rest(30);
        let (old, before) = (w.state.secret(SecretId::new("third")).unwrap(), w.service("web").spec().clone());
        w.must(skep_plan::secret_versions::replace_secret(&w.state, &old, data(3), next, "").unwrap());
        w.settle();
        assert_eq!((used(&w).as_str(), w.state.find_secret("key").unwrap().id.as_str()), (next, next));
        let mut changed = before.clone();
        let container = container(&mut changed);
        container.secrets[0].secret_id = next.to_owned();
        container.env.push("A=1".to_owned());
        deploy(&mut w, changed);
        w.rest(30);
        let previous = w.service("web").previous_spec.clone().unwrap();
        deploy(&mut w, previous);
        w.settle();
        assert_eq!(w.service("web").spec(), &before, "{next}");
        assert_eq!(w.state.find_secret("key").unwrap().id, "third", "the version in use has the name");
    }
}

#[test]
fn a_secret_does_not_wait_for_tasks_that_are_stopping() {
    let mut w = Stepper::new(1);
    let data = SecretSpec { annotations: annotations("key"), data: vec![1].into(), ..Default::default() };
    w.must(vec![Action::put(Secret { id: "secret-id".into(), meta: None, spec: Some(data) })]);
    w.create("web", with_secret(spec("web", 2), "key")).unwrap();
    w.rest(2);
    assert_eq!(w.ready("web").len(), 2);
    w.remove("web");
    w.settle();
    validate::secret_removal(&w.state, &w.state.secret(SecretId::new("secret-id")).unwrap()).unwrap();
    w.must(vec![Action::remove(SecretId::new("secret-id"), 0)]);
}

#[test]
fn files_of_a_container_have_a_bound_together() {
    let mut w = Stepper::new(1);
    let large = |size: usize| ConfigSpec {
        annotations: annotations(&format!("c{size}")),
        data: vec![1; 1000 * 1024].into(),
        ..Default::default()
    };
    for n in 0..17 {
        let spec = Some(validate::config(&w.state, large(n)).unwrap());
        w.must(vec![Action::put(Config { id: format!("c{n}-id"), meta: None, spec })]);
    }
    let with = |count: usize| {
        let mut user = spec("web", 1);
        let configs = (0..count).map(|index| {
            let file = FileTarget { name: format!("/c/{index}"), ..FileTarget::default() };
            ConfigReference { config_name: format!("c{index}"), file: Some(file), ..ConfigReference::default() }
        });
        container(&mut user).configs = configs.collect();
        user
    };
    validate::service(&w.state, with(16), None).unwrap();
    let error = validate::service(&w.state, with(17), None).unwrap_err().to_string();
    assert!(error.contains("17408000 bytes together"), "{error}");
}

#[test]
fn a_task_that_has_not_started_on_a_lost_node_keeps_no_config() {
    let mut w = Stepper::new(1);
    let data = ConfigSpec { annotations: annotations("c"), data: vec![1].into(), ..ConfigSpec::default() };
    let config = Config { id: "c-id".into(), meta: None, spec: Some(data) };
    w.must(vec![Action::put(config.clone())]);
    let (mut user, file) = (spec("web", 1), Some(FileTarget { name: "/c".into(), ..FileTarget::default() }));
    container(&mut user).configs = vec![ConfigReference { config_name: "c".into(), file, ..Default::default() }];
    w.set_connected("node0", false);
    w.create("web", user).unwrap();
    w.rest(20);
    w.remove("web");
    w.rest(2);
    assert_eq!(w.tasks("web")[0].observed(), TaskState::Assigned);
    validate::config_removal(&w.state, &config).unwrap();
    w.must(vec![Action::remove(config.id(), 0)]);
}

#[test]
fn a_network_waits_for_tasks_of_removed_services_on_nodes_that_are_down() {
    let mut w = Stepper::new(2);
    w.create_network("net", "net", "");
    let mut user = spec("web", 2);
    attach(&mut user, "net");
    w.create("web", user).unwrap();
    w.rest(2);
    w.set_connected("node1", false);
    w.rest(20);
    w.remove("web");
    w.rest(20);
    assert!(w.state.service(ServiceId::new("web")).is_none() && !w.tasks("web").is_empty());
    let error = validate::network_removal(&w.state, &w.state.network(NetworkId::new("net")).unwrap()).unwrap_err();
    assert!(matches!(error, validate::Error::UsersStopping(_)), "{error}");
    assert!(error.to_string().contains("service web, which was removed while node node1 was down"), "{error}");
}

#[test]
fn a_removed_network_goes_when_the_last_task_on_it_has_ended_and_its_name_is_free_at_once() {
    for replicas in [0, 2] {
        let mut w = Stepper::new(2);
        w.create_network("old", "net", "10.7.0.0/24");
        let mut user = spec("web", replicas);
        attach(&mut user, "net");
        w.create("web", user.clone()).unwrap();
        w.rest(2);
        let network = w.state.network(NetworkId::new("old")).unwrap();
        assert!(matches!(validate::network_removal(&w.state, &network), Err(validate::Error::InUse(_))));
        w.remove("web");
        assert!(matches!(validate::network_removal(&w.state, &network), Err(validate::Error::UsersStopping(_))));
        // The API does the same.
        let network = w.state.network(NetworkId::new("old")).unwrap();
        w.must(vec![Action::put(Network { removing: true, ..network.as_ref().clone() })]);
        assert!(w.state.find_network("net").is_err() && w.state.find_network("old").is_err());
        // The subnet is still in use, and another one is not.
        let again = net("net", ipam("10.7.0.0/24", "", ""));
        let error = validate::network(&w.state, again.clone(), NetworkId::new("x")).unwrap_err();
        assert!(matches!(error, validate::Error::UsersStopping(_)), "{error}");
        w.create_network("new", "net", "");
        w.create("web-2", user).unwrap();
        w.settle();
        assert!(replicas == 0 || w.state.network(NetworkId::new("old")).is_some(), "its tasks have not ended");
        w.rest(12);
        assert!(w.state.network(NetworkId::new("old")).is_none(), "{replicas} replicas: it never ends");
        validate::network(&w.state, NetworkSpec { annotations: annotations("other"), ..again }, NetworkId::new("x"))
            .unwrap();
        let ready = w.ready("web-2");
        assert_eq!(ready.len() as u64, replicas);
        assert!(ready.iter().all(|task| task.networks[0].network_id == "new"));
    }
}

#[test]
fn nodes_and_the_cluster() {
    let mut w = Stepper::new(2);
    w.node("node0", |spec| spec.role = Role::Manager.into());
    let node = w.state.node(NodeId::new("node0")).unwrap();
    let demoted = NodeSpec { role: Role::Worker.into(), ..NodeSpec::default() };
    assert!(validate::node(&w.state, &node, demoted.clone()).unwrap_err().to_string().contains("last manager"));
    w.node("node1", |spec| spec.role = Role::Manager.into());
    validate::node(&w.state, &node, demoted).unwrap();
    let cluster = |change: fn(&mut ClusterSpec)| {
        let mut spec = ClusterSpec::default();
        change(&mut spec);
        validate::cluster(&w.state.cluster().unwrap(), spec).is_ok()
    };
    assert!(cluster(|_| {}));
    assert!(!cluster(|spec| spec.disconnected_timeout_ns = Some(i64::MAX)));
    assert!(!cluster(|spec| spec.heartbeat_ns = 1));
    assert!(!cluster(|spec| spec.certificate_expiry_ns = 1));
    let old = ClusterSpec { snapshot_interval: 10_000, ..ClusterSpec::default() };
    assert!(validate::cluster_warnings(&old, Some(&old)).is_empty());
    let new = ClusterSpec { snapshot_interval: 5, snapshots_kept: 2, ..ClusterSpec::default() };
    assert_eq!(validate::cluster_warnings(&new, Some(&old)).len(), 2);
}

#[test]
fn ports_are_chosen_from_the_range_and_kept() {
    let mut w = Stepper::new(1);
    let auto =
        || vec![port(0, 80, Protocol::Tcp, PublishMode::Ingress), port(0, 81, Protocol::Tcp, PublishMode::Ingress)];
    w.create("a", with_ports("a", auto())).unwrap();
    w.create("b", with_ports("b", auto())).unwrap();
    w.rest(2);
    let published =
        |world: &Stepper, id| Vec::from_iter(world.service(id).endpoint().ports.iter().map(|port| port.published_port));
    let (a, b) = (published(&w, "a"), published(&w, "b"));
    let all: BTreeSet<_> = a.iter().chain(&b).collect();
    assert_eq!(all.len(), 4);
    assert!(all.iter().all(|port| (30_000..=32_767).contains(*port)));
    w.update("a", |spec| spec.endpoint.as_mut().unwrap().ports.push(port(0, 82, Protocol::Udp, PublishMode::Ingress)));
    w.rest(2);
    assert_eq!(published(&w, "a")[..2], a);
}

#[test]
fn ports_that_the_cluster_needs_are_neither_published_nor_chosen() {
    let mut w = Stepper::new(3);
    for (id, address) in [("node0", "192.0.2.1:2399"), ("node1", "[fd00::2]:30000")] {
        let mut node = w.state.node(NodeId::new(id)).unwrap().as_ref().clone();
        node.manager = Some(ManagerInfo { raft_id: 1, address: address.into(), ..ManagerInfo::default() });
        w.must(vec![Action::put(node)]);
    }
    w.change_cluster(|cluster| cluster.data_path_port = 30_001);
    use Protocol::{Tcp, Udp};
    for (published, protocol, whom) in [
        (2377, Tcp, Some("the managers")),
        (2399, Tcp, Some("the managers")),
        (2399, Udp, None),
        (30_000, Tcp, Some("the managers")),
        (30_000, Udp, None),
        (30_001, Udp, Some("overlay traffic between nodes")),
        (30_001, Tcp, None),
        (4789, Udp, None),
        (7946, Tcp, Some("traffic between nodes")),
        (7946, Udp, Some("traffic between nodes")),
        (7947, Tcp, None),
    ] {
        for mode in [PublishMode::Ingress, PublishMode::Host] {
            let spec = with_ports("x", vec![port(published, 80, protocol, mode)]);
            let refused = validate::service(&w.state, spec, None).map(|_| ()).map_err(|error| error.to_string());
            let expected = whom.map_or(Ok(()), |whom| {
                let word = if protocol == Tcp { "tcp" } else { "udp" };
                let why = format!("port {published}/{word} is reserved for {whom}\nHint: publish another port");
                Err(format!("EndpointSpec.Ports.PublishedPort: {why}"))
            });
            assert_eq!(refused, expected, "{published} {protocol:?} {mode:?}");
        }
    }
    let auto = [Tcp, Udp, Tcp, Udp].map(|protocol| port(0, 80, protocol, PublishMode::Ingress));
    let auto = auto.into_iter().zip(80..).map(|(port, target_port)| PortConfig { target_port, ..port }).collect();
    w.create("auto", with_ports("auto", auto)).unwrap();
    w.rest(2);
    let service = w.service("auto");
    let chosen: Vec<_> = service.endpoint().ports.iter().map(|port| port.published_port).collect();
    assert_eq!(chosen, [30_001, 30_000, 30_002, 30_002]);
}

#[test]
fn no_manager_listens_on_a_port_of_the_mesh() {
    use Protocol::{Tcp, Udp};
    let mut w = Stepper::new(1);
    for (name, published, protocol, mode) in [
        ("web", 2399, Tcp, PublishMode::Ingress),
        ("names", 2400, Udp, PublishMode::Ingress),
        ("own", 2401, Tcp, PublishMode::Host),
    ] {
        w.create(name, with_ports(name, vec![port(published, 80, protocol, mode)])).unwrap();
    }
    w.rest(2);
    for (address, refused) in [
        ("192.0.2.1:2399", true),
        ("[fd00::1]:2399", true),
        ("192.0.2.1:2400", false),
        ("192.0.2.1:2401", false),
        ("192.0.2.1:2377", false),
        ("192.0.2.1", false),
    ] {
        match validate::manager_address(&w.state, address) {
            Ok(()) => assert!(!refused, "{address}"),
            Err(error) => {
                let words = error.to_string();
                assert!(refused && words.contains("2399/tcp is published by service web:"), "{address}: {words}");
            }
        }
    }
}

#[test]
fn released_addresses_are_not_reused_at_once() {
    let mut w = Stepper::new(1);
    w.create_network("net-id", "net", "");
    let mut user = spec("web", 2);
    attach(&mut user, "net");
    w.create("web", user).unwrap();
    w.rest(2);
    let used = |world: &Stepper| -> BTreeSet<String> {
        world.ready("web").iter().map(|task| task.networks[0].address.clone()).collect()
    };
    let first = used(&w);
    let service = w.service("web");
    let node = w.state.node(NodeId::new("node0")).unwrap();
    let virtual_ip = &service.endpoint().virtual_ips[0].address;
    let balancer = &node.attachments.iter().find(|attachment| attachment.network_id == "net-id").unwrap().address;
    // The first address is the gateway's.
    assert_eq!((virtual_ip.as_str(), balancer.as_str()), ("10.0.1.2", "10.0.1.5"));
    assert_eq!(first, ["10.0.1.3".to_owned(), "10.0.1.4".to_owned()].into());
    w.update("web", |spec| task(spec).force_update += 1);
    w.rest(40);
    assert!(first.is_disjoint(&used(&w)), "{first:?} {:?}", used(&w));
}

#[test]
fn a_node_is_told_what_it_needs_and_no_more() {
    let mut w = Stepper::new(3);
    w.create_network("net-id", "net", "");
    w.create_network("other-id", "other", "");
    for name in ["mine", "other"] {
        let spec = SecretSpec { annotations: annotations(name), data: vec![1].into(), ..SecretSpec::default() };
        w.must(vec![Action::put(Secret { id: format!("{name}-secret"), meta: None, spec: Some(spec) })]);
    }
    let service = |name: &str, network: &str, node: &str| {
        let mut spec = spec(name, 1);
        attach(&mut spec, network);
        task(&mut spec).networks[0].aliases = vec![format!("{name}-alias")];
        constrain(&mut spec, &format!("node.id=={node}"));
        spec
    };
    let web = with_secret(service("web", "net", "node0"), "mine");
    w.create("web", ServiceSpec { endpoint: published(80, PublishMode::Ingress), ..web }).unwrap();
    w.create("db", service("db", "net", "node1")).unwrap();
    w.create("far", service("far", "other", "node2")).unwrap();
    w.rest(2);
    let keys = |node: &str| -> Vec<String> {
        let set = assignment::for_node(&w.state, NodeId::new(node));
        let own = set.keys().filter(|(kind, _)| *kind != AssignmentKind::Task);
        own.map(|(kind, id)| format!("{kind:?} {id}")).collect()
    };
    assert_eq!(keys("node0"), ["Node node0", "Secret mine-secret"]);
    assert_eq!(keys("node1"), ["Node node1"]);
    assert!(assignment::for_node(&w.state, NodeId::new("nobody")).is_empty());
    for (node, network) in [("node0", "net-id"), ("node1", "net-id"), ("node2", "other-id"), ("nobody", "")] {
        let wanted: Vec<_> = ["ingress-id", network].into_iter().filter(|_| node != "nobody").collect();
        assert_eq!(
            assignment::networks_of(&w.state, NodeId::new(node)).iter().map(|id| id.as_str()).collect::<Vec<_>>(),
            wanted,
            "{node}"
        );
    }
    let on = |network: &str| -> Vec<String> {
        let items = assignment::network_items(&w.state, NetworkId::new(network)).into_iter();
        let word = |kind| match kind {
            Kind::Network(network) => format!("network {}", network.name),
            Kind::Peer(peer) => format!("peer {}", peer.node_id),
            Kind::Service(service) => format!("service {}", service.name),
            Kind::Endpoint(endpoint) => format!("endpoint of {} on {}", endpoint.service_id, endpoint.node_id),
            other => panic!("{other:?}"),
        };
        let mut words: Vec<_> = items.filter_map(|item| item.kind).map(word).collect();
        words.sort();
        words
    };
    let mesh = ["endpoint of web on node0", "network ingress", "peer node0", "peer node1", "peer node2", "service web"];
    assert_eq!(on("ingress-id"), mesh);
    assert_eq!(on("other-id"), ["endpoint of far on node2", "network other", "peer node2", "service far"]);
    let net = assignment::network_items(&w.state, NetworkId::new("net-id"));
    let web = net.iter().find_map(|item| match &item.kind {
        Some(Kind::Service(service)) if service.id == "web" => Some(service),
        _ => None,
    });
    assert_eq!(
        web.map(|service| (service.ports[0].published_port, service.aliases.as_slice())),
        Some((80, &["web-alias".to_owned()][..]))
    );
    let endpoint = net.iter().find_map(|item| match &item.kind {
        Some(Kind::Endpoint(endpoint)) if endpoint.service_id == "web" => Some(endpoint),
        _ => None,
    });
    let endpoint = endpoint.unwrap();
    assert!(endpoint.ready);
    assert_eq!((endpoint.node_id.as_str(), endpoint.vtep.as_str()), ("node0", "192.0.2.1"));
}

#[test]
fn a_change_is_sent_as_the_difference() {
    let mut w = Stepper::new(2);
    w.create("web", with_ports("web", vec![port(80, 80, Protocol::Tcp, PublishMode::Ingress)])).unwrap();
    w.create("other", with_ports("other", vec![port(81, 80, Protocol::Tcp, PublishMode::Ingress)])).unwrap();
    w.settle();
    let held = w.state.clone();
    let owner = w.tasks("web")[0].node_id.clone();
    let mut part = NodeAssignments::new(NodeId::new(&owner));
    part.complete(&held, |id, scope| assignment::encoded_network(&held, id, scope));
    w.work(&owner, 5);
    let follow = |part: &mut NodeAssignments, old: &State, new: &State| -> AssignmentChange {
        part.update(new, &Delta::between(old, new), |id, scope| assignment::encoded_network(new, id, scope)).unwrap()
    };
    let change = follow(&mut part, &held, &w.state);
    assert!(change.put.is_empty() && change.remove.is_empty(), "the worker's own words are not told to it again");
    let [network] = change.networks.as_slice() else { panic!() };
    let network = NetworkChange::decode(network.clone()).unwrap();
    let kinds: Vec<_> = network.put.iter().filter_map(|item| item.kind.as_ref()).collect();
    assert!(!kinds.is_empty() && kinds.iter().all(|kind| matches!(kind, Kind::Endpoint(e) if e.ready)), "{kinds:?}");
    let same = Delta::between(&w.state, &w.state.clone());
    assert!(part.update(&w.state, &same, |_, _| Vec::new()).is_none());
    let before = w.state.clone();
    w.remove("web");
    w.rest(3);
    let change = follow(&mut part, &before, &w.state);
    let network = NetworkChange::decode(change.networks[0].clone()).unwrap();
    assert!(network.remove.iter().any(|key| key.kind() == AssignmentKind::Service && key.id == "web"));
}
