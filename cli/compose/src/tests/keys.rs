//! What the keys of a service become in its specification, and which ones are refused.

use serde_json::{Value, json};
use skep_model::stack::{DependencyCondition, OnFailure, ServiceDependency};

use super::{Example, spec};

#[test]
fn a_project_becomes_a_document() {
    let example = Example::new(
        r#"
x-skep: { on_failure: keep }
services:
  web:
    image: nginx:1
    pull_policy: never
    container_name: mine
    command: nginx -g 'daemon off;'
    env_file: web.env
    environment: [A=own, TOWN, UNSET]
    ports: ["8080:80"]
    networks: { front: { aliases: [www] } }
    volumes: [data:/data, old:/old, /srv/c:/c:ro]
    secrets: [key]
    depends_on: { db: { condition: service_healthy, restart: true } }
    deploy: { replicas: 2, resources: { limits: { cpus: "0.5" } }, update_config: { order: start-first } }
  db:
    build: { context: db, args: [V=1, PW], secrets: [token] }
networks: { front: { driver: bridge }, unused: }
volumes: { data: { labels: { skep.backup.target: /backups } }, old: { external: true } }
secrets: { key: { environment: PW }, token: { file: web.env }, missing: { file: nowhere } }
#--- web.env
A=file
B=${PW}
#--- .env
PW=s3cret"#,
    );
    let converted = example.convert().unwrap();
    let document = &converted.document;
    let namespace = json!({ "com.docker.stack.namespace": "shop" });
    let expected = json!({
        "Name": "shop_web",
        "Labels": { "com.docker.stack.namespace": "shop", "com.docker.stack.image": "nginx:1" },
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "nginx:1", "Args": ["nginx", "-g", "daemon off;"], "Labels": namespace,
                "Env": ["A=own", "B=s3cret", "TOWN=Rome", "UNSET"],
                "Mounts": [
                    { "Type": "volume", "Source": "shop_data", "Target": "/data", "VolumeOptions": {
                        "Labels": { "com.docker.stack.namespace": "shop", "skep.backup.target": "/backups" },
                    } },
                    { "Type": "volume", "Source": "old", "Target": "/old" },
                    { "Type": "bind", "Source": "/srv/c", "Target": "/c", "ReadOnly": true },
                ],
                "Secrets": [{ "SecretName": "shop_key", "File": { "Name": "key", "UID": "0", "GID": "0", "Mode": 0o444 } }],
            },
            "Networks": [{ "Target": "shop_front", "Aliases": ["www", "web", "mine"] }],
            "Resources": { "Limits": { "NanoCPUs": 500_000_000 } },
        },
        "Mode": { "Replicated": { "Replicas": 2 } },
        "UpdateConfig": { "Parallelism": 1, "Order": "start-first" },
        "EndpointSpec": { "Ports": [{ "TargetPort": 80, "PublishedPort": 8080, "Protocol": "tcp", "PublishMode": "ingress" }] },
    });
    assert_eq!(spec(&converted, "web"), expected);
    let healthy = ServiceDependency { service: "shop_db".to_owned(), condition: DependencyCondition::Healthy };
    assert_eq!((&document.services[1].depends_on, document.on_failure), (&vec![healthy], OnFailure::Keep));
    assert_eq!([document.services[0].never_pull, document.services[1].never_pull], [false, true]);
    let networks: Vec<_> =
        document.networks.iter().map(|network| (network.name.as_str(), network.driver.as_deref())).collect();
    assert_eq!(networks, [("shop_default", Some("overlay")), ("shop_front", Some("overlay"))]);
    assert_eq!(json!(document.secrets), json!([{ "Name": "shop_key", "Labels": namespace, "Data": "czNjcmV0" }]));
    assert_eq!(document.external_volumes, ["old"]);
    let notes = [
        "networks.front.driver: the bridge becomes an overlay network, which connects the nodes",
        "networks.unused: it has no effect: no service uses the network",
        "services.web.depends_on.db.restart: it has no effect: a service keeps its address when its tasks are replaced",
    ];
    let on_all_systems: Vec<&str> =
        document.notes.iter().map(String::as_str).filter(|note| !note.starts_with("Windows: ")).collect();
    assert_eq!(on_all_systems, notes);
    assert_eq!(converted.ignored, ["services.web.depends_on.db.restart"]);
    let [build] = &converted.builds[..] else { panic!("{:?}", converted.builds) };
    assert_eq!((build.image.as_str(), build.context.as_ref()), ("shop-db:latest", example.path().join("db").as_path()));
    assert_eq!(build.args, ["PW=s3cret", "V=1"]);
    assert_eq!(build.secrets["token"], b"A=file\nB=${PW}");
}

#[test]
fn keys_take_effect() {
    const CONTAINER: &str = "/TaskTemplate/ContainerSpec";
    let container = |path: &str| format!("{CONTAINER}/{path}");
    let task = |path: &str| format!("/TaskTemplate/{path}");
    let table: Vec<(&str, String, Value)> = vec![
        (
            "environment: { EULA: Y, COUNTRY: NO, GZIP: on }",
            container("Env"),
            json!(["COUNTRY=NO", "EULA=Y", "GZIP=on"]),
        ),
        ("environment: { T: 'Hello {{name}}' }", container("Env"), json!(["T=Hello {{name}}"])),
        ("entrypoint: []", container("Command"), json!([""])),
        ("entrypoint: '', command: sh", container("Command"), json!([""])),
        (
            "healthcheck: { test: x, interval: 1d }",
            container("HealthCheck"),
            json!({ "Test": ["CMD-SHELL", "x"], "Interval": 86_400_000_000_000_i64 }),
        ),
        ("healthcheck: { test: x, disable: true }", container("HealthCheck/Test"), json!(["NONE"])),
        ("extra_hosts: ['a:::1', 'b=[::2]']", container("Hosts"), json!(["::1 a", "::2 b"])),
        ("ulimits: { nofile: 5 }", container("Ulimits"), json!([{ "Name": "nofile", "Soft": 5, "Hard": 5 }])),
        ("read_only: '${NO:-yes}'", container("ReadOnly"), json!(true)),
        ("cpuset: 0-1", container("Labels/skep.cpuset-cpus"), json!("0-1")),
        ("cpu_shares: 512", container("Labels/skep.cpu-shares"), json!("512")),
        ("devices: [/dev/a, '/dev/b:/dev/b:r']", container("Labels/skep.devices"), json!("/dev/a,/dev/b:/dev/b:r")),
        ("gpus: all", container("Labels/skep.devices"), json!("gpu=all")),
        ("gpus: [{ driver: amd, count: 2 }]", container("Labels/skep.devices"), json!("amd.com/gpu=0,amd.com/gpu=1")),
        (
            "deploy: { resources: { reservations: { devices: [{ driver: nvidia, capabilities: [video] }, \
             { device_ids: ['3'], capabilities: [gpu] }, { driver: cdi, device_ids: [a.com/b=c] }] } } }",
            container("Labels/skep.devices"),
            json!("nvidia.com/gpu=all,gpu=3,a.com/b=c"),
        ),
        ("configs: [{ source: c, mode: '0440' }]", container("Configs/0/File/Mode"), json!(0o440)),
        (
            "tmpfs: '/run:size=1k,mode=700,uid=5,exec'",
            container("Mounts/0/TmpfsOptions"),
            json!({ "SizeBytes": 1024, "Mode": 0o700, "Options": [["exec"], ["uid", "5"]] }),
        ),
        (
            "security_opt: [no-new-privileges=true, 'seccomp:./profile', 'label:level:s0:c1']",
            container("Privileges"),
            json!({ "NoNewPrivileges": true, "Seccomp": { "Mode": "custom", "Profile": "e30=" }, "SELinuxContext": { "Level": "s0:c1" } }),
        ),
        ("cpu_quota: 25000, cpu_period: 50000", task("Resources/Limits/NanoCPUs"), json!(500_000_000)),
        (
            "mem_limit: 1g, memswap_limit: 2 GB",
            task("Resources"),
            json!({ "Limits": { "MemoryBytes": 1 << 30 }, "SwapBytes": 2_i64 << 30 }),
        ),
        ("restart: on-failure:3", task("RestartPolicy"), json!({ "Condition": "on-failure", "MaxAttempts": 3 })),
        ("restart: no", task("RestartPolicy/Condition"), json!("none")),
        ("platform: linux/arm64/v8", task("Placement/Platforms"), json!([{ "Architecture": "arm64", "OS": "linux" }])),
        ("network_mode: host, ports: ['80:80']", task("Networks"), json!([{ "Target": "host" }])),
        (
            "ports: ['127.0.0.1:5432:5432', '[::1]:5432:5432']",
            "/Labels/skep.allow-on.5432~1tcp".to_owned(),
            json!("127.0.0.1,::1"),
        ),
        ("ports: ['81-89:80']", "/EndpointSpec/Ports/0/PublishedPort".to_owned(), json!(81)),
        ("deploy: { mode: global }", "/Mode".to_owned(), json!({ "Global": {} })),
    ];
    for (keys, path, expected) in table {
        let text = format!(
            "services: {{ a: {{ image: i, {keys} }} }}\nconfigs: {{ c: {{ content: c }} }}\n#--- profile\n{{}}"
        );
        let converted = Example::new(&text).convert().unwrap_or_else(|error| panic!("{keys}: {error}"));
        assert_eq!(spec(&converted, "a").pointer(&path), Some(&expected), "{keys}");
    }
}

#[test]
fn a_network_without_ipv6_leaves_its_ipv6_subnet_unused() {
    for (key, expected) in [("enable_ipv6: false,", 1), ("", 1), ("enable_ipv6: true,", 2)] {
        let network = format!("{{ {key} ipam: {{ config: [{{ subnet: 10.1.0.0/24 }}, {{ subnet: 'fd00::/64' }}] }} }}");
        let text = format!("services: {{ a: {{ image: i }} }}\nnetworks: {{ default: {network} }}");
        let converted = Example::new(&text).convert().unwrap();
        let subnets = converted.document.networks[0].ipam.clone().unwrap().config.unwrap();
        assert_eq!((subnets.len(), converted.ignored.len()), (expected, 2 - expected), "{key}");
    }
}

#[test]
fn links_are_names_and_dependencies_and_an_awaited_service_is_a_job() {
    let converted = Example::new(
        "services:
  app: { image: i, links: ['db:database'], depends_on: { once: { condition: service_completed_successfully } } }
  db: { image: i, networks: [default, other] }
  once: { image: i }
networks: { other: }",
    )
    .convert()
    .unwrap();
    let expected = json!([{ "Target": "shop_default", "Aliases": ["db", "database"] }, { "Target": "shop_other", "Aliases": ["db"] }]);
    assert_eq!(spec(&converted, "db")["TaskTemplate"]["Networks"], expected);
    let awaited: Vec<_> =
        converted.document.services[0].depends_on.iter().map(|other| other.service.as_str()).collect();
    assert_eq!(awaited, ["shop_db", "shop_once"]);
    assert_eq!(
        spec(&converted, "once")["Mode"],
        json!({ "ReplicatedJob": { "MaxConcurrent": 1, "TotalCompletions": 1 } })
    );
}

#[test]
fn without_a_restart_condition_only_servers_restart_after_success() {
    for (keys, awaited, expected) in [
        ("", "started", Some("on-failure")),
        ("healthcheck: { disable: true }", "started", Some("on-failure")),
        ("restart: always", "started", Some("any")),
        ("ports: ['80:80']", "started", None),
        ("expose: [80]", "started", None),
        ("healthcheck: { test: [CMD, check] }", "started", None),
        ("deploy: { labels: { skep.http: example.com } }", "started", None),
        ("", "healthy", None),
        ("", "completed_successfully", Some("none")),
        ("restart: on-failure", "completed_successfully", Some("on-failure")),
        ("deploy: { restart_policy: { max_attempts: 2 } }", "completed_successfully", None),
        ("deploy: { mode: replicated-job }", "completed_successfully", None),
    ] {
        let other = format!("b: {{ image: i, depends_on: {{ a: {{ condition: service_{awaited} }} }} }}");
        let converted =
            Example::new(&format!("services:\n  {other}\n  a:\n    image: i\n    {keys}")).convert().unwrap();
        let condition = &spec(&converted, "a")["TaskTemplate"]["RestartPolicy"]["Condition"];
        assert_eq!(condition.as_str(), expected, "{keys}, {awaited}");
    }
}

#[test]
fn images_are_built_in_the_order_of_the_dependencies() {
    let converted = Example::new(
        "services:
  app: { build: { context: 'https://git.example/app.git#main', dockerfile: ci/Dockerfile }, depends_on: [base] }
  base: { build: { platforms: [linux/amd64, linux/arm64] } }",
    )
    .convert()
    .unwrap();
    let [base, app] = &converted.builds[..] else { panic!("{:?}", converted.builds) };
    assert_eq!((base.image.as_str(), base.platform.as_str()), ("shop-base:latest", ""));
    assert_eq!(converted.ignored, ["services.base.build.platforms"]);
    assert_eq!(app.context, "https://git.example/app.git#main");
    assert_eq!(app.dockerfile, Some("ci/Dockerfile".into()));
}

#[test]
fn a_key_that_protects_and_can_not_take_effect_is_refused() {
    for (keys, expected) in [
        ("networks: { default: { ipv4_address: 10.0.0.5 } }", "networks.default.ipv4_address: not possible in a swarm"),
        ("blkio_config: { weight: 10 }", "blkio_config: not possible in a swarm"),
        ("mem_swappiness: 0", "mem_swappiness: not possible in a swarm"),
        ("network_mode: none", "network_mode: not possible in a swarm"),
        ("network_mode: service:vpn", "network_mode: not possible in a swarm"),
        ("network_mode: host, ports: ['127.0.0.1:1:1']", "ports: this key conflicts with network_mode"),
        ("ports: ['localhost:1:1']", "ports.host_ip: invalid address"),
        ("security_opt: ['apparmor:mine']", "security_opt: invalid option \"apparmor:mine\""),
        ("gpus: [{ count: 1, device_ids: ['0'] }]", "gpus: give either a number"),
        (
            "deploy: { resources: { reservations: { devices: [{ capabilities: [tpu] }] } } }",
            "deploy.resources.reservations.devices: unsupported device request",
        ),
        ("runtime: runsc", "runtime: not possible in a swarm"),
        ("read_only: $UNSET", "read_only: write true or false"),
        ("mem_limit: $UNSET", "mem_limit: invalid size \"\""),
        (
            "cpus: 1, deploy: { resources: { limits: { cpus: 2 } } }",
            "cpus: this key conflicts with deploy.resources.limits.cpus",
        ),
        (
            "volumes: [{ type: bind, source: /a, target: /a, volume: { subpath: b } }]",
            "volumes.volume.subpath: this key conflicts with",
        ),
        ("tmpfs: /a:sice=1m", "tmpfs: invalid option \"sice=1m\""),
    ] {
        let error = Example::new(&format!("services: {{ a: {{ image: i, {keys} }} }}")).error();
        assert!(error.starts_with(&format!("services.a.{expected}")), "{keys}: {error}");
    }
    let network = "networks: { default: { driver_opts: { com.docker.network.bridge.enable_icc: 'false' } } }";
    let error = Example::new(&format!("services: {{ a: {{ image: i }} }}\n{network}")).error();
    assert!(error.contains("enable_icc: not possible in a swarm"), "{error}");
    let internal = "services: { a: { image: i, ports: [80] } }\nnetworks: { default: { internal: true } }";
    let notes = Example::new(internal).convert().unwrap().document.notes.concat();
    assert!(notes.starts_with("services.a.ports: they are published although"), "{notes}");
    let inactive = "services: { a: { image: i, oom_kill_disable: false }, b: { image: i, profiles: [p], uts: host } }";
    assert_eq!(Example::new(inactive).convert().unwrap().document.notes, [""; 0]);
}

#[test]
fn errors_name_the_place() {
    for (text, expected) in [
        ("services: { a: {} }", "services.a.image: write an image, or a build"),
        ("services: { a: { image: i, volumes: ['x:/x'] } }", "services.a.volumes: there is no volume \"x\""),
        ("services: { a: { image: i, secrets: [x] } }", "services.a.secrets: there is no secret \"x\""),
        (
            "services: { a: { image: i, ports: ['1-3:80-81'] } }",
            "compose.yaml: services.a.ports: invalid port \"1-3:80-81\"",
        ),
        (
            "services: { a: { image: i, deploy: { mode: some } } }",
            "services.a.deploy.mode: use one of: replicated, global",
        ),
        ("services: { a: { image: i, scale: -1 } }", "services.a.scale: the integer `-1` is out of range"),
        (
            "services: { a: { image: i, prots: [80] }, b: { image: i, deploy: { image: i } } }",
            "services.a.prots: the Compose specification has no such key here; did you mean \"ports\"?\nservices.b.deploy.image: ",
        ),
        (
            "services: { a: { depends_on: [b] }, b: { depends_on: [a] } }",
            "depends_on: these services wait for each other: a, b",
        ),
        ("services: { a: { depends_on: [b] } }", "services.a.depends_on: there is no service \"b\""),
        (
            "services: { a: { depends_on: [b] }, b: { profiles: [p] } }",
            "services.a.depends_on: the service \"b\" has a profile",
        ),
        (
            "services: { a: { links: ['b:c'] }, b: {}, c: {} }",
            "services.a.links: the name \"c\" belongs to another service",
        ),
        ("services: { a: { extends: b } }", "compose.yaml: services.a.extends: there is no service \"b\""),
        (
            "services: { a: { extends: b }, b: { extends: a } }",
            "compose.yaml: services.a.extends: the files or services include",
        ),
        ("services: { a: { image: '${X?}' } }", "compose.yaml: services.a.image: the variable X needs a value"),
        ("services: { a: { image: '${X' } }", "compose.yaml: services.a.image: write a variable like ${NAME}"),
        ("services: { a: { env_file: e } }\n#--- e\n\nA='x", "e: line 2: the quotation mark at the end is missing"),
        ("services: {}\nservices: {}", "compose.yaml: line 2: the mapping has the key \"services\" twice"),
        (
            "services: {}\nnetworks: { n: { external: true, internal: true } }",
            "networks.n.internal: this key conflicts with external",
        ),
        ("services: 3", "compose.yaml: services: write a mapping: key: value"),
        ("[1]", "compose.yaml: write a Compose file"),
        ("networks: {}", "the project: write a Compose file"),
    ] {
        let error = Example::new(text).error();
        assert!(error.starts_with(expected), "{text}: {error}");
    }
}
