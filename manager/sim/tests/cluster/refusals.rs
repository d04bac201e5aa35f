//! Tests that invalid specifications are refused with the name of the field.

use crate::fixtures::{Stepper, annotations, attach, constrain, container, map, spec, task};
use skep_admission::validate;
use skep_proto::id::{NetworkId, NodeId};
use skep_proto::v1::*;

const YEARS: i64 = 2 * 366 * 24 * 3600 * 1_000_000_000;

fn world() -> Stepper {
    let mut w = Stepper::new(1);
    w.create_network("net-id", "net", "");
    for name in ["key", "other"] {
        let data = vec![1].into();
        let secret = SecretSpec { annotations: annotations(name), data, ..SecretSpec::default() };
        w.must(vec![Action::put(Secret { id: format!("{name}-id"), meta: None, spec: Some(secret) })]);
        let config = ConfigSpec { annotations: annotations(name), data: vec![2].into(), ..ConfigSpec::default() };
        w.must(vec![Action::put(Config { id: format!("{name}-cfg"), meta: None, spec: Some(config) })]);
    }
    w
}

type Change = fn(&mut ServiceSpec);

fn changed(change: &Change) -> ServiceSpec {
    let mut spec = spec("web", 1);
    change(&mut spec);
    spec
}

fn replicated(spec: &ServiceSpec) -> bool {
    matches!(spec.mode, Some(service_spec::Mode::Replicated(_)))
}

fn secret(target: &str) -> SecretReference {
    let file = FileTarget { name: target.into(), ..FileTarget::default() };
    SecretReference { secret_name: "key".into(), file: Some(file), ..SecretReference::default() }
}

fn config(target: &str) -> ConfigReference {
    let file = FileTarget { name: target.into(), ..FileTarget::default() };
    ConfigReference { config_name: "key".into(), file: Some(file), ..ConfigReference::default() }
}

fn mount(r#type: MountType, source: &str, target: &str) -> Mount {
    Mount { r#type: r#type.into(), source: source.into(), target: target.into(), ..Mount::default() }
}

fn published(spec: &mut ServiceSpec, port: PortConfig) {
    spec.endpoint = Some(EndpointSpec { ports: vec![port], ..EndpointSpec::default() });
}

fn logging(spec: &mut ServiceSpec, name: &str, option: (&str, &str)) {
    task(spec).log_driver = Some(Driver { name: name.into(), options: map(&[option]) });
}

/// Field names, each with a change that makes the field invalid.
const WRONG: &[(&str, Change)] = &[
    ("Labels", |spec| spec.annotations.as_mut().unwrap().labels = map(&[(" ", "x")])),
    ("Labels", |spec| spec.annotations.as_mut().unwrap().labels = map(&[("a", "\0")])),
    ("TaskTemplate.ContainerSpec.Labels", |spec| container(spec).labels = map(&[("", "x")])),
    ("Labels", |spec| spec.annotations.as_mut().unwrap().labels = map(&[("skep.readiness.timeout", "soon")])),
    ("TaskTemplate.ContainerSpec.Mounts.Source", |spec| {
        container(spec).mounts.push(mount(MountType::Volume, "../data", "/data"));
    }),
    ("TaskTemplate.ContainerSpec.Mounts", |spec| {
        container(spec).mounts = vec![mount(MountType::Tmpfs, "", "/a"), mount(MountType::Bind, "/x", "/b/../a")];
    }),
    ("TaskTemplate.ContainerSpec.Mounts", |spec| container(spec).mounts.push(mount(MountType::Tmpfs, "", "/proc/sys"))),
    ("TaskTemplate.ContainerSpec.Mounts", |spec| {
        container(spec).mounts.push(mount(MountType::Bind, "/x/{{.Task.Slot}}", "/x"));
    }),
    ("TaskTemplate.ContainerSpec.Mounts.Source", |spec| container(spec).mounts.push(mount(MountType::Bind, "x", "/x"))),
    ("TaskTemplate.ContainerSpec.Mounts.Source", |spec| {
        container(spec).mounts.push(mount(MountType::Tmpfs, "/x", "/x"))
    }),
    ("TaskTemplate.ContainerSpec.Mounts.TmpfsOptions.Mode", |spec| {
        container(spec).mounts.push(Mount { tmpfs_mode: 0o10000, ..mount(MountType::Tmpfs, "", "/x") });
    }),
    ("TaskTemplate.ContainerSpec.Mounts.TmpfsOptions", |spec| {
        container(spec).mounts.push(Mount { tmpfs_size_bytes: 1, ..mount(MountType::Bind, "/x", "/x") });
    }),
    ("TaskTemplate.ContainerSpec.Mounts.BindOptions.Propagation", |spec| {
        container(spec).mounts.push(Mount { propagation: "rslow".into(), ..mount(MountType::Bind, "/x", "/x") });
    }),
    ("TaskTemplate.ContainerSpec.Secrets.File.Name", |spec| container(spec).secrets.push(secret("x/.."))),
    ("TaskTemplate.ContainerSpec.Secrets.File.Name", |spec| container(spec).secrets.push(secret("x/"))),
    ("TaskTemplate.ContainerSpec.Secrets", |spec| container(spec).secrets.push(secret("a\0"))),
    ("TaskTemplate.ContainerSpec.Secrets", |spec| container(spec).secrets.push(secret("/proc/x"))),
    ("TaskTemplate.ContainerSpec.Secrets", |spec| {
        container(spec).secrets = vec![secret("a"), secret("/run/secrets/a")]
    }),
    ("TaskTemplate.ContainerSpec.Configs", |spec| {
        container(spec).secrets = vec![secret("a")];
        container(spec).configs = vec![config("/run/secrets/a")];
    }),
    ("TaskTemplate.ContainerSpec.Configs", |spec| {
        container(spec).mounts.push(mount(MountType::Tmpfs, "", "/key"));
        container(spec).configs = vec![config("")];
    }),
    ("TaskTemplate.ContainerSpec.Configs.File.UID", |spec| {
        let mut wrong = config("a");
        wrong.file.as_mut().unwrap().uid = "root".into();
        container(spec).configs.push(wrong);
    }),
    ("TaskTemplate.Placement.Constraints", |spec| constrain(spec, "node.role=manager")),
    ("TaskTemplate.Placement.Constraints", |spec| constrain(spec, "node.labels.a>==1")),
    ("TaskTemplate.Placement.MaxReplicas", |spec| {
        spec.mode = Some(service_spec::Mode::Global(Global {}));
        task(spec).placement = Some(Placement { max_replicas: 1, ..Placement::default() });
    }),
    ("TaskTemplate.RestartPolicy", |spec| {
        task(spec).restart = Some(RestartPolicy { delay_ns: Some(i64::MAX), ..RestartPolicy::default() });
    }),
    ("TaskTemplate.RestartPolicy", |spec| {
        task(spec).restart = Some(RestartPolicy { window_ns: Some(-1), ..RestartPolicy::default() });
    }),
    ("TaskTemplate.LogDriver.Options", |spec| logging(spec, "syslog", ("syslog-address", "ftp://server"))),
    ("TaskTemplate.LogDriver.Name", |spec| logging(spec, "awslogs", ("max-file", "1"))),
    ("TaskTemplate.LogDriver.Options", |spec| logging(spec, "json-file", ("max-size", "ten"))),
    ("TaskTemplate.LogDriver.Options", |spec| logging(spec, "json-file", ("max-size", "1k"))),
    ("TaskTemplate.LogDriver.Options", |spec| logging(spec, "local", ("max-file", "0"))),
    ("TaskTemplate.Networks.Aliases", |spec| {
        let aliases = vec!["a b".to_owned()];
        task(spec).networks.push(NetworkAttachmentConfig { target: "net".into(), aliases, ..Default::default() });
    }),
    ("TaskTemplate.Networks", |spec| {
        attach(spec, "net");
        attach(spec, "net");
    }),
    ("UpdateConfig.Delay", |spec| spec.update = Some(UpdateConfig { delay_ns: YEARS, ..UpdateConfig::default() })),
    ("UpdateConfig.Monitor", |spec| spec.update = Some(UpdateConfig { monitor_ns: -1, ..UpdateConfig::default() })),
    ("UpdateConfig.Parallelism", |spec| {
        spec.update = Some(UpdateConfig { parallelism: u64::MAX, ..UpdateConfig::default() });
    }),
    ("RollbackConfig.MaxFailureRatio", |spec| {
        spec.rollback = Some(UpdateConfig { max_failure_ratio: f64::NAN, ..UpdateConfig::default() });
    }),
    ("RollbackConfig.FailureAction", |spec| {
        let failure_action = FailureAction::Rollback.into();
        spec.rollback = Some(UpdateConfig { failure_action, ..UpdateConfig::default() });
    }),
    ("EndpointSpec.Ports", |spec| {
        attach(spec, "host");
        published(spec, PortConfig { target_port: 80, published_port: 80, ..PortConfig::default() });
    }),
    ("TaskTemplate.ContainerSpec.Sysctls", |spec| {
        attach(spec, "host");
        container(spec).sysctls = [("net.ipv4.ip_forward".to_owned(), "1".to_owned())].into();
    }),
    ("TaskTemplate.ContainerSpec.Sysctls", |spec| {
        container(spec).ipc_mode = "host".into();
        container(spec).sysctls = [("kernel.shmmax".to_owned(), "1".to_owned())].into();
    }),
    ("TaskTemplate.Networks", |spec| {
        attach(spec, "net");
        attach(spec, "host");
    }),
    ("EndpointSpec.Ports.PublishedPort", |spec| {
        published(spec, PortConfig { target_port: 80, published_port: 65_536, ..PortConfig::default() });
    }),
    ("EndpointSpec.Ports.TargetPort", |spec| {
        published(spec, PortConfig { target_port: 65_536, published_port: 80, ..PortConfig::default() });
    }),
];

#[test]
fn wrong_specs_are_refused_at_creation_and_at_update() {
    let mut w = world();
    w.create("web-id", spec("web", 1)).unwrap();
    let old = w.service("web-id");
    let empty = world();
    for (number, (field, change)) in WRONG.iter().enumerate() {
        // The mode of a service is immutable, so the error is about the change.
        let update = replicated(&changed(change));
        let updated = update.then(|| validate::service(&w.state, changed(change), Some(old.as_ref())));
        for error in std::iter::once(validate::service(&empty.state, changed(change), None)).chain(updated) {
            let error = error.map(|_| ()).expect_err(&format!("number {number} ({field}) was accepted"));
            assert_eq!(error.reason(), RefusalReason::Invalid, "{field}");
            let text = error.to_string();
            assert!(text.starts_with(&format!("{field}: ")), "number {number}: {text:?} does not name {field}");
        }
    }
}

#[test]
fn similar_valid_specs_are_accepted() {
    let fine: &[Change] = &[
        |spec| {
            container(spec).mounts = vec![
                mount(MountType::Bind, "/x", "/data"),
                Mount { tmpfs_mode: 0o1777, tmpfs_size_bytes: 4096, ..mount(MountType::Tmpfs, "", "/dev/shm/x") },
                Mount { propagation: "rslave".into(), ..mount(MountType::Bind, "/", "/host") },
            ];
        },
        |spec| {
            container(spec).secrets = vec![secret(""), secret("a/b"), secret("/etc/key")];
            container(spec).configs = vec![config(""), config("/etc/app/config..yml")];
        },
        |spec| constrain(spec, "node.role != manager"),
        |spec| constrain(spec, "node.role==x"),
        |spec| constrain(spec, "node.rule==manager"),
        |spec| container(spec).secrets.push(secret("../x")),
        |spec| attach(spec, "host"),
        |spec| published(spec, PortConfig { target_port: 80, mode: PublishMode::Host.into(), ..PortConfig::default() }),
        |spec| logging(spec, "none", ("max-size", "4k")),
        |spec| logging(spec, "", ("max-size", "4k")),
        |spec| logging(spec, "json-file", ("tag", "x")),
        |spec| {
            let port = PortConfig { target_port: 65_535, published_port: 65_535, ..PortConfig::default() };
            published(spec, PortConfig { mode: PublishMode::Host.into(), protocol: Protocol::Udp.into(), ..port });
        },
        |spec| spec.update = Some(UpdateConfig { parallelism: 0, max_failure_ratio: 1.0, ..UpdateConfig::default() }),
        |spec| container(spec).hostname = "{{.Node.Hostname}}-{{.Task.Slot}}".into(),
    ];
    let w = world();
    for (number, change) in fine.iter().enumerate() {
        let accepted = validate::service(&w.state, changed(change), None);
        assert!(accepted.is_ok(), "number {number}: {accepted:?}");
    }
    let spec = validate::service(&w.state, changed(&fine[1]), None).unwrap();
    let container = spec.task().container();
    assert_eq!(
        (container.secrets[0].secret_id.as_str(), container.configs[0].config_id.as_str()),
        ("key-id", "key-cfg")
    );
    assert_eq!(container.secrets[0].file.as_ref().unwrap().name, "key", "an empty target is the name");
}

#[test]
fn unsupported_network_specs_are_refused() {
    let w = world();
    type Change = fn(&mut NetworkSpec);
    let network = |change: Change| {
        let mut spec = NetworkSpec { annotations: annotations("n"), ..NetworkSpec::default() };
        change(&mut spec);
        validate::network(&w.state, spec, NetworkId::new("n-id")).map(|_| ()).map_err(|error| error.to_string())
    };
    assert_eq!(network(|spec| (spec.attachable, spec.internal) = (true, true)), Ok(()));
    let table: &[(&str, Change)] = &[
        ("Internal: ", |spec| (spec.internal, spec.ingress) = (true, true)),
        ("Labels: ", |spec| spec.annotations.as_mut().unwrap().labels = map(&[("", "")])),
    ];
    for (words, change) in table {
        let error = network(*change).expect_err(words);
        assert!(error.starts_with(words), "{error:?} does not begin with {words:?}");
    }
}

#[test]
fn a_subnet_that_a_node_has_addresses_in_is_refused_and_never_chosen() {
    let mut w = Stepper::new(1);
    let mut node = w.state.nodes().next().unwrap().as_ref().clone();
    let description = node.description.as_mut().unwrap();
    description.data_path_address = "10.0.1.7".into();
    description.gateway_subnet = "10.0.2.0/23".into();
    node.status.as_mut().unwrap().address = "172.20.0.7".into();
    node.manager = Some(ManagerInfo { raft_id: 1, address: "172.21.0.7:2377".into(), ..ManagerInfo::default() });
    let hostname = node.description.as_ref().unwrap().hostname.clone();
    w.must(vec![Action::put(node)]);
    let network = |subnet: &str| {
        let configs = vec![IpamConfig { subnet: subnet.into(), ..IpamConfig::default() }];
        let ipam = (!subnet.is_empty()).then(|| Ipam { configs, ..Ipam::default() });
        let spec = NetworkSpec { annotations: annotations("lan"), ipam, ..NetworkSpec::default() };
        validate::network(&w.state, spec, NetworkId::new("n-id"))
            .map(|network| network.subnet)
            .map_err(|error| error.to_string())
    };
    for (subnet, address) in [
        ("10.0.1.0/24", "10.0.1.7"),
        ("172.20.0.0/16", "172.20.0.7"),
        ("172.21.0.0/28", "172.21.0.7"),
        // The subnet of the node's gateway bridge.
        ("10.0.3.0/24", "10.0.2.0/23"),
    ] {
        let error = network(subnet).expect_err(subnet);
        assert!(error.contains(address) && error.contains(&hostname), "{error}");
    }
    for subnet in ["0.1.0.0/24", "127.5.0.0/24", "169.254.172.0/24", "169.0.0.0/8", "224.0.0.0/24", "255.255.255.0/24"]
    {
        let error = network(subnet).expect_err(subnet);
        assert!(error.starts_with("IPAM.Config.Subnet: ") && error.contains("addresses: give another one"), "{error}");
    }
    assert_eq!(network("172.22.0.0/16"), Ok("172.22.0.0/16".to_owned()));
    let several = |subnets: &[&str], ipv6| {
        let configs = subnets.iter().map(|subnet| IpamConfig { subnet: (*subnet).into(), ..IpamConfig::default() });
        let ipam = Some(Ipam { configs: configs.collect(), ..Ipam::default() });
        let spec = NetworkSpec { annotations: annotations("lan"), ipam, ipv6, ..NetworkSpec::default() };
        validate::network(&w.state, spec, NetworkId::new("n-id"))
            .map(|network| network.more_subnets)
            .map_err(|error| error.to_string())
    };
    assert_eq!(several(&["172.22.0.0/24", "172.23.0.0/24"], false), Ok(vec!["172.23.0.1/24".to_owned()]));
    for (subnets, ipv6, word) in [
        (["172.22.0.0/16", "172.22.3.0/24"], false, "overlap"),
        (["172.22.0.0/16", "172.20.0.0/24"], false, "172.20.0.7"),
        (["172.22.0.0/16", "172.23.0.0/24"], true, "IPv6"),
        (["172.22.0.0/16", ""], false, "must specify a subnet"),
    ] {
        let error = several(&subnets, ipv6).expect_err(word);
        assert!(error.contains(word), "{error}");
    }
    // 10.0.0.0/24 belongs to the ingress network, the next subnet contains a node, and two more belong to its
    // containers.
    assert_eq!(network(""), Ok("10.0.4.0/24".to_owned()));
}

#[test]
fn names_of_nodes_secrets_and_configs() {
    let w = world();
    for name in ["", "-a", "a b", "a/b", &"x".repeat(65)] {
        let secret = SecretSpec { annotations: annotations(name), data: vec![1].into(), ..SecretSpec::default() };
        assert!(validate::secret(&w.state, secret).is_err(), "{name}");
        let config = ConfigSpec { annotations: annotations(name), data: vec![1].into(), ..ConfigSpec::default() };
        assert!(validate::config(&w.state, config).is_err(), "{name}");
    }
    let node = w.state.node(NodeId::new("node0")).unwrap();
    let spec = |name: &str| NodeSpec { annotations: annotations(name), ..NodeSpec::default() };
    assert!(validate::node(&w.state, &node, spec("a b")).is_err());
    assert!(validate::node(&w.state, &node, spec("a.b")).is_ok());
}

#[test]
fn a_machine_on_a_network_with_the_addresses_of_another_one_does_not_join() {
    let mut w = Stepper::new(1);
    w.create_network("a", "a", "10.0.7.0/24");
    let joining = |world: &Stepper, subnet: &str| validate::joining(&world.state, &[subnet.to_owned()]);
    assert_eq!(joining(&w, "192.168.1.0/24"), Ok(()));
    let refused = joining(&w, "10.0.0.0/16").unwrap_err().to_string();
    assert!(refused.contains("subnet 10.0.0.0/16 overlaps with 10.0."), "{refused}");
    // A node of this subnet is already a member, so others from the same subnet may join.
    let mut node = w.state.nodes().next().unwrap().as_ref().clone();
    node.description.get_or_insert_default().networks = vec!["10.0.0.0/16".into()];
    w.must(vec![Action::put(node)]);
    assert_eq!(joining(&w, "10.0.0.0/16"), Ok(()));
}

#[test]
fn an_unknown_label_is_refused_unless_the_service_has_or_had_it() {
    let mut w = world();
    w.create("web-id", spec("web", 1)).unwrap();
    let service = w.service("web-id").as_ref().clone();
    let of_service: Change = |spec| spec.annotations.as_mut().unwrap().labels = map(&[("skep.rebalanc", "auto")]);
    let of_container: Change = |spec| container(spec).labels = map(&[("skep.privilege", "true")]);
    for (change, nearest) in [(&of_service, "skep.rebalance;"), (&of_container, "skep.privileged;")] {
        let update = |old: &Service| validate::service(&w.state, changed(change), Some(old)).map(drop);
        let refused = update(&service).unwrap_err().to_string();
        assert!(refused.contains(nearest), "{refused}");
        update(&Service { spec: Some(changed(change)), ..service.clone() }).unwrap();
        update(&Service { previous_spec: Some(changed(change)), ..service.clone() }).unwrap();
    }
}

#[test]
fn conditions_in_templates_and_foreign_braces_in_variables_are_accepted() {
    const CONDITION: &str = "{{if .Task.Slot}}a{{end}}";
    let table: &[Change] = &[
        |spec| container(spec).env = vec!["T=Hello {{name}}".into()],
        |spec| container(spec).env = vec![format!("A={CONDITION}")],
        |spec| container(spec).hostname = CONDITION.into(),
        |spec| container(spec).mounts = vec![mount(MountType::Volume, CONDITION, "/x")],
    ];
    let w = world();
    for change in table {
        validate::service(&w.state, changed(change), None).unwrap();
    }
    for templating in [Some(Driver::default()), None] {
        let config = ConfigSpec { annotations: annotations("c"), data: CONDITION.into(), templating };
        validate::config(&w.state, config).unwrap();
    }
}
