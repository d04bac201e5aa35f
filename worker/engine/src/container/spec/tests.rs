//! Each field has a distinct value in these tests, so that swapped fields are detected.
#![allow(clippy::unwrap_used, clippy::panic)]

use skep_image::Image;

use super::*;

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn pairs<T: FromIterator<(String, String)>>(pairs: &[(&str, &str)]) -> T {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// An image whose settings differ from the specifications.
fn image() -> Image {
    let config = ImageConfig {
        entrypoint: Some(words(&["/image-entrypoint"])),
        cmd: Some(words(&["image-cmd"])),
        env: words(&["FROM=image", "BOTH=image"]),
        working_dir: "/image-dir".into(),
        user: "image-user".into(),
        stop_signal: Some("SIGQUIT".into()),
        labels: pairs(&[("tier", "image"), ("vendor", "image")]),
        ..ImageConfig::default()
    };
    Image {
        id: "sha256:image".into(),
        references: Vec::new(),
        digests: Vec::new(),
        created: None,
        size: 0,
        architecture: String::new(),
        os: String::new(),
        author: String::new(),
        config,
        layers: Vec::new(),
        history: Vec::new(),
        parent: String::new(),
        container: String::new(),
    }
}

const ID: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

fn mapped(container: v1::LocalContainer) -> Result<skep_runtime::ContainerSpec> {
    let attached = v1::LocalAttachment { address: "10.0.1.5".into(), ..v1::LocalAttachment::default() };
    let container = v1::LocalContainer { id: ID.into(), networks: vec![attached], ..container };
    let dns = NodeDns { search: words(&["node.example"]), ..NodeDns::default() };
    let layers = vec!["/layers/base".into(), "/layers/top".into()];
    let mounts = container.spec.iter().flat_map(|spec| &spec.mounts);
    let mounts = mounts.map(|given| super::mount(given, PathBuf::from(&given.source))).collect::<Result<_>>()?;
    let namespaces = Namespaces { net: Some("/run/netns/task-id".into()), ..Namespaces::default() };
    let gateway = "172.17.0.1".to_owned();
    let named = &container;
    let given = SpecInputs {
        image: &image(),
        layers,
        dns: &dns,
        named,
        gateway,
        host_resolver: None,
        mounts,
        trees: Vec::new(),
        log_server: None,
        namespaces,
    };
    of_container(&container, given)
}

/// A directory that a user names: the users in the container are those of the node there.
fn of_the_node(source: &str, target: &str, read_only: bool) -> Mount {
    let mut mount = Mount::bind(source, target, read_only);
    if let Mount::Bind { of_the_node, .. } = &mut mount {
        *of_the_node = true;
    }
    mount
}

fn of(spec: v1::ContainerSpec) -> skep_runtime::ContainerSpec {
    mapped(v1::LocalContainer { spec: Some(spec), ..v1::LocalContainer::default() }).unwrap()
}

#[test]
fn the_node_has_a_name_among_additional_hosts() {
    let spec =
        v1::ContainerSpec { hosts: words(&["host-gateway node", "1.2.3.4 a b"]), ..v1::ContainerSpec::default() };
    let hosts: Vec<_> = hosts(&spec, "172.17.0.1").collect();
    assert_eq!(hosts[0], ("172.17.0.1".to_owned(), words(&["node"])));
    assert_eq!(hosts[1], ("1.2.3.4".to_owned(), words(&["a", "b"])));
}

#[test]
fn command_and_arguments_replace_those_of_the_image() {
    let args = |command: &[&str], args: &[&str]| {
        of(v1::ContainerSpec { command: words(command), args: words(args), ..v1::ContainerSpec::default() })
            .process
            .args
    };
    assert_eq!(args(&[], &[]), ["/image-entrypoint", "image-cmd"]);
    assert_eq!(args(&[], &["client"]), ["/image-entrypoint", "client"]);
    assert_eq!(args(&["/bin/sh"], &[]), ["/bin/sh"]);
    assert_eq!(args(&[""], &["client"]), ["client"], "an empty entry point replaces that of the image");
    assert_eq!(args(&[""], &[]), ["image-cmd"]);
    assert_eq!(args(&["/bin/sh"], &["-c", "x"]), ["/bin/sh", "-c", "x"]);
    let none = process(&v1::ContainerSpec::default(), &ImageConfig::default());
    assert!(matches!(none, Err(Error::Invalid(_))));
}

#[test]
fn variables_of_the_specification_replace_and_remove_those_of_the_image() {
    let env = environment(&words(&["A=1", "B=2"]), &words(&["B=3", "A", "C=x=y"]));
    assert_eq!(env[1..], ["A", "B=3", "C=x=y"]);
    assert!(env[0].starts_with("PATH="));
}

#[test]
fn every_field_has_its_place() {
    let spec = v1::ContainerSpec {
        image: "web:1".into(),
        labels: pairs(&[("tier", "front")]),
        command: words(&["/command", "first"]),
        args: words(&["--argument"]),
        hostname: "host".into(),
        env: words(&["OWN=spec", "BOTH=spec"]),
        dir: "/dir".into(),
        user: "user:group".into(),
        groups: words(&["audio", "42"]),
        read_only: true,
        mounts: vec![v1::Mount { source: "/source".into(), target: "/target".into(), ..v1::Mount::default() }],
        stop_signal: "SIGUSR1".into(),
        hosts: words(&["192.0.2.9 db db.example"]),
        dns: Some(v1::DnsConfig {
            nameservers: words(&["192.0.2.53"]),
            search: words(&["own.example"]),
            options: words(&["ndots:2"]),
        }),
        capability_add: words(&["CAP_NET_ADMIN"]),
        capability_drop: words(&["CAP_CHOWN"]),
        sysctls: pairs(&[("net.core.somaxconn", "128")]),
        ulimits: vec![v1::Ulimit { name: "nofile".into(), soft: 1024, hard: 4096 }],
        oom_score_adj: -500,
        ..v1::ContainerSpec::default()
    };
    let driver = v1::Driver { name: "json-file".into(), options: pairs(&[("max-size", "1m"), ("max-file", "7")]) };
    let resources = v1::ResourceRequirements {
        limits: Some(v1::Resources { nano_cpus: 1_500_000_000, memory_bytes: 64 << 20 }),
        reservations: Some(v1::Resources { nano_cpus: 250_000_000, memory_bytes: 32 << 20 }),
        pids_limit: 99,
        memory_swap_bytes: 96 << 20,
    };
    let container = v1::LocalContainer {
        spec: Some(spec),
        resources: Some(resources),
        log_driver: Some(driver),
        ..v1::LocalContainer::default()
    };
    let process = ProcessSpec {
        args: words(&["/command", "first", "--argument"]),
        env: words(&[
            "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "FROM=image",
            "BOTH=spec",
            "OWN=spec",
        ]),
        cwd: "/dir".into(),
        user: "user:group".into(),
        groups: words(&["audio", "42"]),
        init: false,
        stop_signal: "SIGUSR1".into(),
        ulimits: vec![Ulimit { name: "nofile".into(), soft: 1024, hard: 4096 }],
        oom_score_adj: -500,
    };
    let names = Names {
        hostname: "host".into(),
        hosts: vec![("192.0.2.9".into(), words(&["db", "db.example"])), ("10.0.1.5".into(), words(&["host"]))],
        resolv_conf: "nameserver 127.0.0.11\nsearch own.example\noptions ndots:2\n".into(),
        ..Names::default()
    };
    let filesystem = FileSystem {
        layers: vec!["/layers/base".into(), "/layers/top".into()],
        mounts: vec![of_the_node("/source", "/target", false)],
        read_only: true,
        ..FileSystem::default()
    };
    let security = Security {
        cap_add: words(&["CAP_NET_ADMIN"]),
        cap_drop: words(&["CAP_CHOWN"]),
        sysctls: pairs(&[("net.core.somaxconn", "128")]),
        ..Security::default()
    };
    let expected = skep_runtime::ContainerSpec {
        id: ID.into(),
        process,
        streams: Streams::default(),
        names,
        namespaces: Namespaces { net: Some("/run/netns/task-id".into()), ..Namespaces::default() },
        filesystem,
        security,
        resources: Resources {
            memory_bytes: Some(64 << 20),
            memory_swap: Some(96 << 20),
            nano_cpus: Some(1_500_000_000),
            pids: Some(99),
            ..Resources::default()
        },
        hooks: Vec::new(),
        labels: pairs(&[(IMAGE_LABEL, "sha256:image"), ("tier", "front"), ("vendor", "image")]),
        log: LogOptions { max_size: 1 << 20, max_files: 7, ..LogOptions::default() },
    };
    assert_eq!(mapped(container).unwrap(), expected);
}

#[test]
fn a_timeout_that_allows_no_second_server_is_not_inherited() {
    let node = NodeDns { options: words(&["timeout:1", "edns0"]), ..NodeDns::default() };
    assert_eq!(resolv_conf(&v1::ContainerSpec::default(), &node), "nameserver 127.0.0.11\noptions edns0 ndots:0\n");
}

#[test]
fn missing_values_come_from_the_image_and_the_defaults() {
    let plain = of(v1::ContainerSpec::default());
    assert_eq!(plain.process.args, ["/image-entrypoint", "image-cmd"]);
    assert_eq!((plain.process.cwd.as_str(), plain.process.user.as_str()), ("/image-dir", "image-user"));
    assert_eq!(plain.process.stop_signal, "SIGQUIT");
    assert_eq!(plain.process.env[1..], ["FROM=image", "BOTH=image"]);
    assert_eq!(plain.names.hostname, ID[..12]);
    assert_eq!(plain.names.hosts, [("10.0.1.5".to_owned(), vec![plain.names.hostname.clone()])]);
    let dotted = of(v1::ContainerSpec { hostname: "db.host.example".into(), ..v1::ContainerSpec::default() });
    assert_eq!(dotted.names.hosts, [("10.0.1.5".to_owned(), words(&["db.host.example", "db"]))]);
    assert_eq!(plain.names.resolv_conf, "nameserver 127.0.0.11\nsearch node.example\noptions ndots:0\n");
    assert_eq!((plain.resources, plain.log), (Resources::default(), LogOptions::default()));
    assert_eq!(
        (plain.filesystem.mounts, plain.process.ulimits, plain.process.oom_score_adj),
        (Vec::new(), Vec::new(), 0)
    );
}

#[test]
fn a_flag_turns_on_itself_and_nothing_else() {
    let seccomp = |seccomp_unconfined, no_new_privileges| {
        Some(v1::Privileges { seccomp_unconfined, no_new_privileges, ..Default::default() })
    };
    let spec = v1::ContainerSpec::default;
    // Read-only, terminal, init, seccomp.
    for (what, spec, expected) in [
        ("none", spec(), (false, false, false, Seccomp::Default)),
        ("read_only", v1::ContainerSpec { read_only: true, ..spec() }, (true, false, false, Seccomp::Default)),
        ("tty", v1::ContainerSpec { tty: true, ..spec() }, (false, true, false, Seccomp::Default)),
        ("open_stdin", v1::ContainerSpec { open_stdin: true, ..spec() }, (false, false, false, Seccomp::Default)),
        ("init", v1::ContainerSpec { init: Some(true), ..spec() }, (false, false, true, Seccomp::Default)),
        ("no init", v1::ContainerSpec { init: Some(false), ..spec() }, (false, false, false, Seccomp::Default)),
        (
            "seccomp",
            v1::ContainerSpec { privileges: seccomp(true, false), ..spec() },
            (false, false, false, Seccomp::Unconfined),
        ),
        (
            "no new privileges",
            v1::ContainerSpec { privileges: seccomp(false, true), ..spec() },
            (false, false, false, Seccomp::Default),
        ),
    ] {
        let made = of(spec);
        assert_eq!(
            (made.filesystem.read_only, made.streams.tty, made.process.init, made.security.seccomp),
            expected,
            "{what}"
        );
    }
}

#[test]
fn mounts_of_each_kind() {
    let mount = |r#type: MountType, source: &str, read_only, tmpfs_size_bytes, tmpfs_mode| v1::Mount {
        r#type: r#type.into(),
        source: source.into(),
        target: "/target".into(),
        read_only,
        propagation: String::new(),
        tmpfs_size_bytes,
        tmpfs_mode,
        ..v1::Mount::default()
    };
    let bind = |read_only| of_the_node("/source", "/target", read_only);
    let tmpfs = |size, mode, read_only| Mount::Tmpfs {
        target: "/target".into(),
        size,
        mode,
        read_only,
        exec: false,
        options: Vec::new(),
    };
    for (given, expected) in [
        (mount(MountType::Bind, "/source", false, 0, 0), bind(false)),
        (mount(MountType::Bind, "/source", true, 0, 0), bind(true)),
        (mount(MountType::Tmpfs, "", false, 0, 0), tmpfs(None, None, false)),
        (mount(MountType::Tmpfs, "", false, 4096, 0), tmpfs(Some(4096), None, false)),
        (mount(MountType::Tmpfs, "", false, 0, 0o700), tmpfs(None, Some(0o700), false)),
        (mount(MountType::Tmpfs, "", true, 8192, 0o755), tmpfs(Some(8192), Some(0o755), true)),
        (mount(MountType::Tmpfs, "", false, -1, 0), tmpfs(None, None, false)),
    ] {
        assert_eq!(super::mount(&given, PathBuf::from(&given.source)).unwrap(), expected, "{given:?}");
    }
    let options = |no_copy, subpath: &str| v1::VolumeOptions { no_copy, subpath: subpath.into(), ..Default::default() };
    for (volume, fills, inside) in
        [(None, true, ""), (Some(options(true, "")), false, ""), (Some(options(false, "a/b")), true, "a/b")]
    {
        let given = v1::Mount { volume, ..mount(MountType::Volume, "data", false, 0, 0) };
        match super::mount(&given, "/volumes/data".into()).unwrap() {
            Mount::Bind { source, subpath, fill, .. } => {
                assert_eq!((source, subpath, fill), ("/volumes/data".into(), PathBuf::from(inside), fills));
            }
            other => panic!("{other:?}"),
        }
    }
    let wrong = v1::Mount { propagation: "rslow".into(), ..mount(MountType::Bind, "/source", false, 0, 0) };
    assert!(super::mount(&wrong, "/source".into()).is_err());
}

#[test]
fn limits_that_are_not_given_are_none() {
    let limits = |memory_bytes, nano_cpus| Some(v1::Resources { memory_bytes, nano_cpus });
    let none = v1::ResourceRequirements::default;
    let nothing = Resources::default;
    for (given, expected) in [
        (none(), nothing()),
        (v1::ResourceRequirements { reservations: limits(1, 2), ..none() }, nothing()),
        (v1::ResourceRequirements { limits: limits(7, 0), ..none() }, Resources { memory_bytes: Some(7), ..nothing() }),
        (v1::ResourceRequirements { limits: limits(0, 8), ..none() }, Resources { nano_cpus: Some(8), ..nothing() }),
        (v1::ResourceRequirements { limits: limits(-7, -8), ..none() }, nothing()),
        (v1::ResourceRequirements { pids_limit: 9, ..none() }, Resources { pids: Some(9), ..nothing() }),
        // An update to -1 removes the limit.
        (v1::ResourceRequirements { pids_limit: -1, ..none() }, Resources { pids: Some(-1), ..nothing() }),
        (
            v1::ResourceRequirements { memory_swap_bytes: 10, ..none() },
            Resources { memory_swap: Some(10), ..nothing() },
        ),
        // Without limit.
        (
            v1::ResourceRequirements { memory_swap_bytes: -1, ..none() },
            Resources { memory_swap: Some(-1), ..nothing() },
        ),
    ] {
        assert_eq!(resources(&given, &v1::FineLimits::default()).unwrap(), expected, "{given:?}");
    }
}

#[test]
fn options_of_the_log_driver() {
    let standard = LogOptions::default();
    for (options, max_size, max_files) in [
        (vec![], standard.max_size, standard.max_files),
        (vec![("max-size", "1m")], 1 << 20, standard.max_files),
        (vec![("max-file", "9")], standard.max_size, 9),
        (vec![("max-size", "2k"), ("max-file", "1")], 4096, 1),
        (vec![("max-size", "much"), ("max-file", "many")], standard.max_size, standard.max_files),
        (vec![("tag", "5"), ("size", "1m")], standard.max_size, standard.max_files),
    ] {
        let driver = v1::Driver { name: "local".into(), options: pairs(&options) };
        assert_eq!(
            log_options(Some(&driver)),
            LogOptions { max_size, max_files, ..LogOptions::default() },
            "{options:?}"
        );
    }
}

#[test]
fn bounds_of_a_process() {
    for (soft, hard, expected) in
        [(1, 2, (1, 2)), (0, 5, (0, 5)), (1, -1, (1, u64::MAX)), (-1, -1, (u64::MAX, u64::MAX))]
    {
        let mapped = ulimit(&v1::Ulimit { name: "core".into(), soft, hard });
        assert_eq!(mapped, Ulimit { name: "core".into(), soft: expected.0, hard: expected.1 });
    }
}

#[test]
fn how_long_a_process_may_take_to_stop() {
    for (given, seconds) in [(None, 10), (Some(0), 0), (Some(3_000_000_000), 3)] {
        let spec = v1::ContainerSpec { stop_grace_period_ns: given, ..v1::ContainerSpec::default() };
        let container = v1::LocalContainer { spec: Some(spec), ..v1::LocalContainer::default() };
        assert_eq!(grace(&container), Duration::from_secs(seconds), "{given:?}");
    }
}
