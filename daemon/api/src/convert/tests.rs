//! Round trips between objects of the Engine API and the cluster's messages.

#![allow(clippy::unwrap_used)]
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::network::Networks;
use super::*;
use crate::protocol::json;

/// Parses JSON like a request body, and converts it.
fn parsed<M: DeserializeOwned, T>(convert: fn(M) -> Result<T, Error>, given: &Value) -> Result<T, String> {
    let model = json::read(given.clone(), &json::UnknownFields::default()).map_err(|error| error.to_string())?;
    convert(model).map_err(|error| error.to_string())
}

/// A spec as a client receives it in a service.
fn spec_json(spec: &v1::ServiceSpec) -> Value {
    write(&skep_model::service::Service { spec: service::spec_out(spec), ..Default::default() })["Spec"].take()
}

/// The request of docker 20.10 for `service create --name web --replicas 3 -p 8080:80 busybox`.
fn created_by_docker_20() -> Value {
    json!({
        "Name": "web", "Labels": {},
        "TaskTemplate": {
            "ContainerSpec": { "Image": "busybox", "DNSConfig": {}, "Init": null, "Isolation": "" },
            "Resources": { "Limits": {}, "Reservations": {} },
            "RestartPolicy": null, "Placement": {}, "ForceUpdate": 0,
        },
        "Mode": { "Replicated": { "Replicas": 3 } },
        "EndpointSpec": {
            "Mode": "vip",
            "Ports": [{ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress" }],
        },
    })
}

/// Converts that request with one more member, or with another value of a member.
fn service_with(pointer: &str, value: Value) -> Result<v1::ServiceSpec, String> {
    let mut given = created_by_docker_20();
    let (parent, name) = pointer.rsplit_once('/').unwrap();
    given.pointer_mut(parent).unwrap().as_object_mut().unwrap().insert(name.to_owned(), value);
    parsed(service::spec_in, &given)
}

#[test]
fn a_service_of_docker_20_is_converted_and_back() {
    let spec = parsed(service::spec_in, &created_by_docker_20()).unwrap();
    assert_eq!(spec.annotations.as_ref().unwrap().name, "web");
    assert_eq!(spec.mode, Some(v1::service_spec::Mode::Replicated(v1::Replicated { replicas: 3 })));
    let port = &spec.endpoint.as_ref().unwrap().ports[0];
    assert_eq!((port.target_port, port.published_port, port.protocol()), (80, 8080, v1::Protocol::Tcp));
    assert_eq!(spec.update, None);
    assert_eq!(spec.task.as_ref().unwrap().restart, None);
    // The response must contain the same spec, because an update starts from it.
    assert_eq!(parsed(service::spec_in, &spec_json(&spec)).unwrap(), spec);
}

/// A service with all supported fields.
fn full_service() -> Value {
    json!({
        "Name": "web", "Labels": { "a": "", "b": "c" },
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "busybox:1", "Labels": { "l": "1" }, "Command": ["sh"], "Args": ["-c", ""], "Hostname": "h",
                "Env": ["A=1", "B="], "Dir": "/w", "User": "1:2", "Groups": ["3"], "TTY": true, "OpenStdin": true,
                "ReadOnly": true,
                "Mounts": [
                    { "Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true,
                      "BindOptions": { "Propagation": "rshared" } },
                    { "Type": "tmpfs", "Target": "/t", "TmpfsOptions": { "SizeBytes": 5, "Mode": 511 } },
                    { "Type": "volume", "Source": "v", "Target": "/v" },
                ],
                "StopSignal": "SIGINT", "StopGracePeriod": 5,
                "Healthcheck": { "Test": ["CMD", "x"], "Interval": 1, "Timeout": 2, "Retries": 3, "StartPeriod": 4,
                                 "StartInterval": 5 },
                "Hosts": ["1.2.3.4 x"],
                "DNSConfig": { "Nameservers": ["1.1.1.1"], "Search": ["s"], "Options": ["ndots:1"] },
                "Secrets": [{ "File": { "Name": "s", "UID": "0", "GID": "0", "Mode": 292 }, "SecretID": "i",
                              "SecretName": "s" }],
                "Configs": [{ "File": { "Name": "c", "UID": "0", "GID": "0", "Mode": 292 }, "ConfigID": "i",
                              "ConfigName": "c" }],
                "Isolation": "default", "Init": true, "Sysctls": { "net.x": "1" }, "CapabilityAdd": ["CAP_NET_ADMIN"],
                "CapabilityDrop": ["ALL"], "Ulimits": [{ "Name": "nofile", "Soft": 1, "Hard": 2 }],
                "OomScoreAdj": 7, "Privileges": { "NoNewPrivileges": true, "SELinuxContext": { "Disable": true, "Type": "spc_t" },
                                                "Seccomp": { "Mode": "unconfined" } },
            },
            "Resources": {
                "Limits": { "NanoCPUs": 1, "MemoryBytes": 2, "Pids": 3 },
                "Reservations": {
                    "NanoCPUs": 4, "MemoryBytes": 5,
                    "GenericResources": [
                        { "DiscreteResourceSpec": { "Kind": "SSD", "Value": 3 } },
                        { "NamedResourceSpec": { "Kind": "GPU", "Value": "UUID1" } },
                    ],
                },
                "SwapBytes": 6,
            },
            "RestartPolicy": { "Condition": "on-failure", "Delay": 1, "MaxAttempts": 2, "Window": 3 },
            "Placement": {
                "Constraints": ["node.role==worker"], "MaxReplicas": 2,
                "Preferences": [{ "Spread": { "SpreadDescriptor": "node.labels.z" } }],
                "Platforms": [{ "Architecture": "amd64", "OS": "linux" }],
            },
            "Networks": [{ "Target": "n", "Aliases": ["x"], "DriverOpts": { "k": "" } }],
            "LogDriver": { "Name": "json-file", "Options": { "max-size": "1m" } },
            "ForceUpdate": 4, "Runtime": "container",
        },
        "Mode": { "Global": {} },
        "UpdateConfig": { "Parallelism": 2, "Delay": 1, "FailureAction": "rollback", "Monitor": 5,
                          "MaxFailureRatio": 0.25, "Order": "start-first" },
        "RollbackConfig": { "Parallelism": 0, "Delay": 1, "FailureAction": "continue", "Monitor": 5,
                            "MaxFailureRatio": 0, "Order": "stop-first" },
        "EndpointSpec": {
            "Mode": "dnsrr",
            "Ports": [{ "Name": "p", "Protocol": "udp", "TargetPort": 53, "PublishedPort": 5353,
                        "PublishMode": "host" }],
        },
    })
}

#[test]
fn a_full_service_survives_a_round_trip() {
    let spec = parsed(service::spec_in, &full_service()).unwrap();
    lossless::check(&full_service(), &spec_json(&spec)).unwrap();
    assert_eq!(parsed(service::spec_in, &spec_json(&spec)).unwrap(), spec);
}

#[test]
fn all_service_modes_survive_a_round_trip() {
    for (mode, shown) in [
        (json!({ "Replicated": { "Replicas": 2 } }), None),
        (json!({ "Global": {} }), None),
        (json!({ "GlobalJob": {} }), None),
        (json!({ "ReplicatedJob": { "MaxConcurrent": 2, "TotalCompletions": 5 } }), None),
        (
            json!({ "ReplicatedJob": { "MaxConcurrent": 2 } }),
            Some(json!({ "ReplicatedJob": { "MaxConcurrent": 2, "TotalCompletions": 2 } })),
        ),
    ] {
        let spec = service_with("/Mode", mode.clone()).unwrap();
        assert_eq!(spec_json(&spec)["Mode"], shown.unwrap_or(mode));
    }
}

#[test]
fn a_service_with_two_modes_is_refused() {
    let error = service_with("/Mode", json!({ "Global": {}, "GlobalJob": {} })).unwrap_err();
    assert!(error.contains("give only one of"), "{error}");
}

#[test]
fn networks_beside_the_task_template_are_accepted() {
    let spec = service_with("/Networks", json!([{ "Target": "n" }])).unwrap();
    assert_eq!(spec.task.unwrap().networks[0].target, "n");
}

#[test]
fn a_volume_with_a_relative_path_is_below_the_root() {
    let spec =
        service_with("/TaskTemplate/ContainerSpec/Mounts", json!([{ "Type": "volume", "Target": "data" }])).unwrap();
    assert_eq!(spec.task().container().mounts[0].target, "/data");
}

#[test]
fn a_service_can_name_the_bridge_network_of_its_nodes() {
    let spec = service_with("/TaskTemplate/Networks", json!([{ "Target": "bridge" }, { "Target": "n" }])).unwrap();
    assert_eq!(spec.task().networks.len(), 1);
    let shown = spec_json(&spec);
    assert_eq!(shown["TaskTemplate"]["Networks"], json!([{ "Target": "n" }, { "Target": "bridge" }]));
    assert_eq!(parsed(service::spec_in, &shown).unwrap(), spec);
}

#[test]
fn a_network_of_the_swarm_can_be_a_bridge_of_each_node() {
    for driver in ["bridge", "default", ""] {
        let given = json!({ "Name": "x", "Driver": driver, "Scope": "swarm", "ConfigFrom": { "Network": "c" } });
        let spec = parsed(network::request_in, &given).unwrap();
        assert_eq!((spec.driver().name.as_str(), spec.config_from.as_str()), ("bridge", "c"));
    }
}

#[test]
fn unsupported_service_fields_are_named() {
    for (pointer, value, field) in [
        ("/TaskTemplate/Runtime", json!("plugin"), "TaskTemplate.Runtime"),
        ("/TaskTemplate/LogDriver", json!({ "Name": "awslogs" }), "TaskTemplate.LogDriver.Name"),
        ("/TaskTemplate/Resources/MemorySwappiness", json!(5), "TaskTemplate.Resources.MemorySwappiness"),
        (
            "/TaskTemplate/ContainerSpec/Privileges",
            json!({ "CredentialSpec": { "Config": "x" } }),
            "TaskTemplate.ContainerSpec.Privileges.CredentialSpec.Config",
        ),
        (
            "/TaskTemplate/ContainerSpec/Mounts",
            json!([{ "Type": "bind", "Source": "/a", "Target": "/v", "BindOptions": { "NonRecursive": true } }]),
            "TaskTemplate.ContainerSpec.Mounts.0.BindOptions.NonRecursive",
        ),
        ("/TaskTemplate/ContainerSpec/Isolation", json!("hyperv"), "TaskTemplate.ContainerSpec.Isolation"),
    ] {
        let error = service_with(pointer, value).unwrap_err();
        assert!(error.contains(&format!("{field} ")), "{pointer}: {error}");
    }
}

#[test]
fn invalid_service_values_are_refused_with_the_field() {
    for (pointer, value, part) in [
        ("/TaskTemplate/ContainerSpec/Image", json!(""), "ContainerSpec.Image"),
        ("/TaskTemplate/ContainerSpec", json!(null), "TaskTemplate.ContainerSpec"),
        ("/TaskTemplate/ContainerSpec/Mounts", json!([{ "Type": "bind", "Target": "b" }]), "Mounts.Target"),
        (
            "/TaskTemplate/ContainerSpec/Mounts",
            json!([{ "Type": "cluster", "Source": "s_v", "Target": "/v" }]),
            "Mounts.Type",
        ),
        ("/Mode/Replicated/Replicas", json!(-1), "Mode.Replicated.Replicas"),
        ("/Mode/Replicated/Replicas", json!("many"), "Mode.Replicated.Replicas"),
        ("/EndpointSpec/Ports/0/TargetPort", json!(70000), "EndpointSpec.Ports.TargetPort"),
        ("/EndpointSpec/Ports/0/TargetPort", json!(0), "EndpointSpec.Ports.TargetPort"),
        ("/EndpointSpec/Mode", json!("magic"), "EndpointSpec.Mode"),
        ("/TaskTemplate/Resources/Limits", json!({ "MemoryBytes": -1 }), "Resources.Limits"),
        ("/UpdateConfig", json!({ "MaxFailureRatio": 1.5 }), "MaxFailureRatio"),
        ("/TaskTemplate/Networks", json!([{ "Target": "" }]), "give a network's name or id"),
    ] {
        let error = service_with(pointer, value).unwrap_err();
        assert!(error.contains(part), "{pointer}: {error}");
    }
    for given in [json!(null), json!([]), json!("x"), json!({})] {
        parsed(service::spec_in, &given).unwrap_err();
    }
}

#[test]
fn defaults_are_filled_in_on_request_only() {
    let spec = parsed(service::spec_in, &created_by_docker_20()).unwrap();
    let service = v1::Service { id: "s".to_owned(), spec: Some(spec), ..Default::default() };
    let plain = write(&service::service_out(&service, &Networks::new(), false, None));
    assert_eq!(plain["Spec"]["UpdateConfig"], Value::Null);
    let filled = write(&service::service_out(&service, &Networks::new(), true, None));
    assert_eq!(filled["Spec"]["UpdateConfig"]["Parallelism"], json!(1));
    assert_eq!(filled["Spec"]["UpdateConfig"]["Monitor"], json!(5_000_000_000_u64));
    assert_eq!(filled["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"], json!("any"));
    assert_eq!(filled["Spec"]["TaskTemplate"]["RestartPolicy"]["Delay"], json!(5_000_000_000_u64));
    assert_eq!(filled["Spec"]["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"], json!(10_000_000_000_u64));
}

#[test]
fn a_service_shows_its_counts_its_previous_spec_and_its_update() {
    let spec = parsed(service::spec_in, &created_by_docker_20()).unwrap();
    let service = v1::Service {
        id: "s".to_owned(),
        meta: Some(v1::Meta { version: 7, created_ns: 1, updated_ns: 2, spec_index: 0 }),
        spec: Some(spec.clone()),
        previous_spec: Some(spec),
        update_status: Some(v1::UpdateStatus {
            state: v1::UpdateState::Completed.into(),
            started_ns: 5,
            completed_ns: 6,
            message: "update completed".to_owned(),
        }),
        ..Default::default()
    };
    let view = v1::ServiceView { service: Some(service.clone()), running: 2, desired: 3, completed: 0 };
    let out = write(&service::service_out(&service, &Networks::new(), false, Some(&view)));
    assert_eq!(out["ServiceStatus"], json!({ "RunningTasks": 2, "DesiredTasks": 3, "CompletedTasks": 0 }));
    assert_eq!(out["Version"], json!({ "Index": 7 }));
    assert_eq!(out["PreviousSpec"]["Name"], json!("web"));
    assert_eq!(out["UpdateStatus"]["State"], json!("completed"));
    assert_eq!(out["CreatedAt"], json!("1970-01-01T00:00:00.000000001Z"));
}

#[test]
fn nodes_survive_a_round_trip() {
    let given = json!({ "Labels": { "z": "a" }, "Role": "manager", "Availability": "drain" });
    let spec = parsed(node::spec_in, &given).unwrap();
    assert_eq!((spec.role(), spec.availability()), (v1::Role::Manager, v1::Availability::Drain));
    let out = node::node_out(&v1::Node { id: "n".to_owned(), spec: Some(spec.clone()), ..Default::default() });
    assert_eq!(parsed(node::spec_in, &out["Spec"]).unwrap(), spec);
    assert_eq!(out["Status"]["State"], json!("unknown"));
    assert!(out.get("ManagerStatus").is_none());
    for given in [json!({ "Role": "boss", "Availability": "active" }), json!({ "Role": "worker" }), json!({})] {
        parsed(node::spec_in, &given).unwrap_err();
    }
}

#[test]
fn the_root_certificate_is_shown_with_its_subject_and_key() {
    use base64::Engine as _;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "swarm-ca");
    let root = params.self_signed(&key).unwrap().pem();
    let description = v1::NodeDescription { root_ca_pem: root.clone(), ..Default::default() };
    let node = v1::Node { description: Some(description), ..Default::default() };
    let shown = node::node_out(&node)["Description"]["TLSInfo"].clone();
    assert_eq!(shown["TrustRoot"], json!(root));
    let decoded = |field: &str| {
        let text = shown[field].as_str().unwrap();
        base64::engine::general_purpose::STANDARD.decode(text).unwrap()
    };
    let (subject, key) = (decoded("CertIssuerSubject"), decoded("CertIssuerPublicKey"));
    // DER sequences: the root's subject, and an uncompressed P-256 point.
    assert!(subject[0] == 0x30 && String::from_utf8_lossy(&subject).contains("swarm-ca"), "{subject:x?}");
    assert_eq!((key[0], key.len()), (0x30, 91));
    let unreadable = v1::NodeDescription { root_ca_pem: "no PEM".to_owned(), ..Default::default() };
    let node = v1::Node { description: Some(unreadable), ..Default::default() };
    assert_eq!(node::node_out(&node)["Description"]["TLSInfo"], json!({ "TrustRoot": "no PEM" }));
}

#[test]
fn image_references_are_validated() {
    let id = "0123456789abcdef".repeat(4);
    let (with_digest, full) = (format!("busybox@sha256:{id}"), format!("sha256:{id}"));
    for image in ["busybox", "busybox:1.36", "r.example:5000/a/b:x", &with_digest, &full, &id] {
        assert!(service_with("/TaskTemplate/ContainerSpec/Image", json!(image)).is_ok(), "{image}");
    }
    for image in
        ["", " ", "a b", "A", "a/B", "a:b:c", "a@sha256:12", "-a", "a//b", "a:", "sha256:12:3", "r_x:5000/a/b/"]
    {
        let error = service_with("/TaskTemplate/ContainerSpec/Image", json!(image)).unwrap_err();
        assert!(error.contains("TaskTemplate.ContainerSpec.Image"), "{image}: {error}");
    }
}

#[test]
fn swarm_settings_survive_a_round_trip() {
    let spec = v1::ClusterSpec {
        task_history_limit: Some(0),
        heartbeat_ns: 1_000_000_000,
        certificate_expiry_ns: 7_776_000_000_000_000,
        snapshot_interval: 10_000,
        ..Default::default()
    };
    let cluster = v1::Cluster {
        spec: Some(spec.clone()),
        join_tokens: Some(v1::JoinTokens { worker: "w".to_owned(), manager: "m".to_owned() }),
        ..Default::default()
    };
    let out = cluster::cluster_out(&cluster, true);
    assert_eq!(out["JoinTokens"], json!({ "Worker": "w", "Manager": "m" }));
    assert_eq!(cluster::cluster_out(&cluster, false).get("JoinTokens"), None);
    let back = parsed(cluster::spec_in, &out["Spec"]).unwrap();
    assert_eq!((back.task_history_limit, back.heartbeat_ns), (Some(0), 1_000_000_000), "0 is no default");
    let external = json!({ "CAConfig": { "ExternalCAs": [{ "Protocol": "cfssl", "URL": "https://ca.example" }] } });
    let kept = v1::Cluster { spec: parsed(cluster::spec_in, &external).ok(), ..Default::default() };
    assert_eq!(cluster::cluster_out(&kept, false)["Spec"]["CAConfig"], external["CAConfig"]);
    // The request of `docker swarm init`.
    let empty = json!({
        "Labels": null, "Orchestration": {}, "Raft": { "ElectionTick": 0, "HeartbeatTick": 0 }, "Dispatcher": {},
        "CAConfig": {}, "TaskDefaults": {}, "EncryptionConfig": { "AutoLockManagers": false },
    });
    assert_eq!(parsed(cluster::spec_in, &empty).unwrap().task_history_limit, None);
    for (given, field) in [
        (json!({ "Raft": { "ElectionTick": 3 } }), "Raft.ElectionTick"),
        (json!({ "CAConfig": { "SigningCAKey": "k" } }), "CAConfig.SigningCAKey"),
    ] {
        let error = parsed(cluster::spec_in, &given).unwrap_err();
        assert!(error.contains(field), "{error}");
    }
}

#[test]
fn networks_survive_a_round_trip() {
    let given = json!({
        "CheckDuplicate": true, "Name": "back", "Driver": "overlay", "Scope": "", "EnableIPv6": false,
        "IPAM": { "Driver": "default", "Options": {}, "Config": [{ "Subnet": "10.9.0.0/24", "Gateway": "10.9.0.1",
                  "AuxiliaryAddresses": { "router": "10.9.0.2" } }] },
        "Internal": true, "Attachable": true, "Ingress": false, "ConfigOnly": false, "ConfigFrom": null,
        "Options": { "x": "" }, "Labels": { "l": "" },
    });
    let spec = parsed(network::request_in, &given).unwrap();
    assert!(spec.internal && spec.attachable && !spec.ingress);
    let ipam = &spec.ipam.as_ref().unwrap().configs[0];
    assert_eq!((ipam.subnet.as_str(), ipam.reserved["router"].as_str()), ("10.9.0.0/24", "10.9.0.2"));
    let out = network::network_out(&v1::Network {
        id: "i".to_owned(),
        spec: Some(spec),
        vni: 4097,
        subnet: "10.9.0.0/24".to_owned(),
        gateway: "10.9.0.1".to_owned(),
        ..Default::default()
    });
    assert_eq!(out["Scope"], json!("swarm"));
    assert_eq!(out["Options"]["com.docker.network.driver.overlay.vxlanid_list"], json!("4097"));
    assert_eq!(out["IPAM"]["Config"][0]["Subnet"], json!("10.9.0.0/24"));
}

#[test]
fn invalid_networks_are_refused() {
    for (given, part) in [
        (json!({ "Name": "x", "Driver": "nosuch" }), "Driver"),
        (json!({ "Name": "x" }), "Driver"),
        (json!({ "Driver": "overlay" }), "missing field `Name`"),
        (json!({ "Name": "", "Driver": "overlay" }), "Name: give the network a name"),
        (json!("x"), "a JSON object"),
        (json!({ "Name": "x", "Driver": "overlay", "ConfigOnly": true }), "ConfigOnly"),
        (json!({ "Name": "x", "Driver": "overlay", "Scope": "local" }), "Scope"),
    ] {
        let error = parsed(network::request_in, &given).unwrap_err();
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn unknown_options_of_bridge_networks_have_no_effect() {
    for (driver, ignored) in [("bridge", Some(1)), ("macvlan", None)] {
        let options = json!({ "com.docker.network.driver.mtu": "1400", "other": "x" });
        let request = json!({ "Name": "x", "Driver": driver, "Options": options });
        let network = network::bridge_in(&serde_json::from_value(request).unwrap()).ok().flatten();
        assert_eq!(network.map(|network| network::ignored_options(&network).count()), ignored, "{driver}");
    }
}

#[test]
fn an_ipv6_subnet_without_ipv6_is_left_out_with_a_warning() {
    for (ipv6, subnet, expected) in [
        (false, "fd00::/64", (1, Some(false))),
        (true, "fd00::/64", (0, Some(true))),
        (false, "fd00:z::/64", (0, None)),
    ] {
        let configs = json!([{ "Subnet": "10.9.0.0/24" }, { "Subnet": subnet }]);
        let request = json!({ "Name": "x", "EnableIPv6": ipv6, "IPAM": { "Config": configs } });
        let mut request = serde_json::from_value(request).unwrap();
        let warnings = network::take_unused_ipv6(&mut request);
        let addresses = network::bridge_in(&request).ok().flatten().map(|network| network.addresses);
        assert!(addresses.as_ref().is_none_or(|addresses| addresses.subnet.is_some()));
        assert_eq!((warnings.len(), addresses.map(|addresses| addresses.ipv6.is_some())), expected, "{subnet}");
    }
}

#[test]
fn local_networks_have_stable_unique_ids() {
    let network =
        |name: &str| network::LocalNetwork { name: name.to_owned(), driver: "host", subnet: None, created_ns: 0 };
    assert_eq!(network("host").id().len(), 64);
    assert_eq!(network("host").id(), network("host").id());
    assert_ne!(network("host").id(), network("none").id());
}

#[test]
fn responses_contain_the_data_of_configs_but_not_of_secrets() {
    let given = json!({ "Name": "s", "Labels": { "a": "b" }, "Data": "aGkK" });
    let secret = parsed(secret::secret_in, &given).unwrap();
    assert_eq!(&secret.data[..], b"hi\n");
    let out = secret::secret_out(&v1::Secret { spec: Some(secret), ..Default::default() });
    assert!(!out.to_string().contains("aGkK"), "{out}");
    let config = parsed(secret::config_in, &given).unwrap();
    let out = secret::config_out(&v1::Config { spec: Some(config), ..Default::default() });
    assert_eq!(out["Spec"]["Data"], json!("aGkK"));
    assert!(parsed(secret::secret_in, &json!({ "Name": "s", "Data": "%%" })).unwrap_err().contains("base64"));
    let driver = json!({ "Name": "s", "Data": "", "Driver": { "Name": "vault" } });
    assert!(parsed(secret::secret_in, &driver).unwrap_err().contains("Driver.Name"));
}

#[test]
fn allow_from_labels_limit_the_clients_of_ports() {
    let read = |labels: Value| {
        let ports = json!([{ "TargetPort": 80, "PublishedPort": 8080 }, { "TargetPort": 81, "PublishedPort": 8081 }]);
        let spec = json!({
            "Name": "s", "Labels": labels, "EndpointSpec": { "Ports": ports },
            "TaskTemplate": { "ContainerSpec": { "Image": "i" } },
        });
        parsed(service::spec_in, &spec).map(|spec| {
            spec.endpoint.unwrap_or_default().ports.into_iter().map(|port| port.sources.join(",")).collect::<Vec<_>>()
        })
    };
    for (labels, expected) in [
        (json!({ "other": "x" }), ["", ""]),
        (json!({ "skep.allow-from": "10.1.2.3/8, fd00::1" }), ["10.0.0.0/8,fd00::1/128"; 2]),
        (
            json!({ "skep.allow-from": "10.0.0.0/8", "skep.allow-from.8081": "10.1.0.0/16" }),
            ["10.0.0.0/8", "10.1.0.0/16"],
        ),
    ] {
        assert_eq!(read(labels.clone()).unwrap(), expected, "{labels}");
    }
    for (labels, words) in [
        (json!({ "skep.allow-from": "everywhere" }), "use subnets"),
        (json!({ "skep.allow-from": "" }), "use subnets"),
        (json!({ "skep.allow-from.80": "10.0.0.0/8" }), "this port is not published"),
        (json!({ "skep.allow-from": vec!["10.0.0.0/8"; 33].join(",") }), "more than 32"),
    ] {
        let refused = read(labels).unwrap_err();
        assert!(refused.contains(words) && refused.contains("Labels.skep.allow-from"), "{refused}");
    }
}

#[test]
fn tasks_show_their_state_their_ports_and_their_addresses() {
    let spec = parsed(service::spec_in, &created_by_docker_20()).unwrap();
    let view = v1::TaskView {
        task: Some(v1::Task {
            id: "t".to_owned(),
            service_id: "s".to_owned(),
            slot: 2,
            node_id: "n".to_owned(),
            status: Some(v1::TaskStatus {
                at_ns: 1,
                state: v1::TaskState::Failed.into(),
                error: "no".to_owned(),
                container: Some(v1::ContainerStatus {
                    container_id: "c".to_owned(),
                    exit_code: 3,
                    ..Default::default()
                }),
                ..Default::default()
            }),
            desired_state: v1::TaskState::Shutdown.into(),
            networks: vec![v1::TaskNetwork {
                network_id: "net".to_owned(),
                address: "10.0.1.5".to_owned(),
                aliases: Vec::new(),
                ..Default::default()
            }],
            ..Default::default()
        }),
        spec: spec.task.map(Box::new),
        service_name: "web".to_owned(),
        ..Default::default()
    };
    let network = v1::Network { id: "net".to_owned(), subnet: "10.0.1.0/26".to_owned(), ..Default::default() };
    let out = write(&task::task_out(&view, &Networks::from([("net".into(), network)])));
    assert_eq!((&out["Slot"], &out["DesiredState"]), (&json!(2), &json!("shutdown")));
    assert_eq!(out["Status"]["State"], json!("failed"));
    assert_eq!(out["Status"]["ContainerStatus"]["ExitCode"], json!(3));
    assert_eq!(out["NetworksAttachments"][0]["Addresses"], json!(["10.0.1.5/26"]));
    assert_eq!(out["Spec"]["ContainerSpec"]["Image"], json!("busybox"));
}

proptest! {
    /// A response contains everything that the cluster stores, and the same spec is accepted again. So `service update`
    /// changes only the requested fields.
    #[test]
    fn any_spec_survives_a_round_trip(
        name in "[a-z]{1,8}",
        label in proptest::collection::btree_map("[a-z.]{1,6}", "[a-z]{0,4}", 0..3),
        image in "[a-z]{1,8}(:[a-z0-9]{1,4})?",
        args in proptest::collection::vec("[ -~]{0,6}", 0..3),
        env in proptest::collection::vec("[A-Z]=[a-z]{0,3}", 0..3),
        global in any::<bool>(),
        replicas in 0_u64..1000,
        delay in proptest::option::of(0_i64..1_000_000),
        grace in proptest::option::of(0_i64..1_000_000),
        init in proptest::option::of(any::<bool>()),
        ports in proptest::collection::vec((1_u32..65536, 0_u32..65536, 0_i32..3, 0_i32..2), 0..3),
        parallelism in 0_u64..9,
        force in 0_u64..9,
    ) {
        let spec = v1::ServiceSpec {
            annotations: Some(v1::Annotations { name, labels: label }),
            task: Some(v1::TaskSpec {
                container: Some(v1::ContainerSpec {
                    image, args, env, init, stop_grace_period_ns: grace, ..Default::default()
                }),
                restart: Some(v1::RestartPolicy { delay_ns: delay, ..Default::default() }),
                force_update: force,
                ..Default::default()
            }),
            mode: Some(if global {
                v1::service_spec::Mode::Global(v1::Global {})
            } else {
                v1::service_spec::Mode::Replicated(v1::Replicated { replicas })
            }),
            update: Some(v1::UpdateConfig { parallelism, max_failure_ratio: 0.5, ..Default::default() }),
            rollback: None,
            endpoint: Some(v1::EndpointSpec {
                mode: 0,
                ports: ports.into_iter().map(|(target_port, published_port, protocol, mode)| v1::PortConfig {
                    name: String::new(), protocol, target_port, published_port, mode, ..Default::default()
                }).collect(),
            }),
            ..Default::default()
        };
        prop_assert_eq!(parsed(service::spec_in, &spec_json(&spec)).unwrap(), spec);
    }

    /// Conversions never panic on any JSON.
    #[test]
    fn conversions_never_panic(text in r#"\{("(Name|Mode|TaskTemplate|Labels|IPAM|Data|Role)":(null|1|"x"|\{\}|\[\]),?){0,4}\}"#) {
        if let Ok(value) = serde_json::from_str::<Value>(&text) {
            let _ = parsed(service::spec_in, &value);
            let _ = parsed(node::spec_in, &value);
            let _ = parsed(network::request_in, &value);
            let _ = parsed(secret::secret_in, &value);
            let _ = parsed(cluster::spec_in, &value);
        }
    }
}
