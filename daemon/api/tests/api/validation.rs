//! Tests which specs the API refuses, with the leader's real validation.

use crate::server::{Server, service};
use serde_json::{Value, json};
use skep_admission::validate;
use skep_proto::v1;
use skep_state::State;
use tonic::{Code, Status};

/// The leader's validation, applied to the objects of the in-memory node.
struct Leader;

impl crate::api_fake::Validator for Leader {
    fn service(
        &self,
        objects: Vec<v1::Object>,
        spec: v1::ServiceSpec,
        old: Option<&v1::Service>,
    ) -> Result<(v1::ServiceSpec, Vec<String>), Status> {
        let mut state = State::default();
        let actions = objects.into_iter().map(|object| v1::Action { kind: Some(v1::action::Kind::Put(object)) });
        let command = v1::Command { at_ns: 1, actions: actions.collect(), ..v1::Command::default() };
        let refusal = state.apply(1, &command).0.refusal;
        assert_eq!(refusal, None);
        let spec = validate::service(&state, spec, old).map_err(|error| {
            let code = match error.reason() {
                v1::RefusalReason::NotFound => Code::NotFound,
                v1::RefusalReason::InUse => Code::FailedPrecondition,
                _ => Code::InvalidArgument,
            };
            Status::new(code, error.to_string())
        })?;
        let warnings = validate::warnings(&spec);
        Ok((spec.into_inner(), warnings))
    }
}

async fn server() -> Server {
    let server = Server::start(&[crate::api_fake::Mount::Swarm]);
    server.init().await;
    server.fake.validate_with(Leader);
    for kind in ["secrets", "configs"] {
        let body = json!({ "Name": "key", "Data": "aGk=" });
        assert_eq!(server.call("POST", &format!("/{kind}/create"), Some(body)).await.status, 201);
    }
    server
}

/// A service with a value at `path` of its spec; missing parents are created.
fn with(path: &str, value: &Value) -> Value {
    let mut spec = service("web", 1);
    let pointer = path.split('.').fold(&mut spec, |at, name| &mut at[name]);
    *pointer = value.clone();
    spec
}

const CONTAINER: &str = "TaskTemplate.ContainerSpec";

fn container(name: &str) -> String {
    format!("{CONTAINER}.{name}")
}

#[tokio::test]
async fn invalid_specs_are_refused_at_creation_and_update() {
    let server = server().await;
    let secret = |file: Value| json!([{ "SecretName": "key", "File": file }]);
    let file = |name: &str, mode: u32| json!({ "Name": name, "UID": "0", "GID": "0", "Mode": mode });
    let table = [
        (container("Image"), json!("x/UPPER:1"), "Image: "),
        (container("Image"), json!("a:b:c"), "Image: "),
        (container("Image"), json!("a b"), "Image: "),
        (container("Image"), json!("busybox@sha256:12"), "Image: "),
        (container("StopSignal"), json!("SIGNOPE"), "StopSignal: "),
        (container("Hostname"), json!("a b"), "Hostname: "),
        (container("Hostname"), json!("{{.Node.Name}}"), "Hostname: placeholder `{{.Node.Name}}` is unknown"),
        (container("Env"), json!(["=x"]), "Env: "),
        (container("Env"), json!(["A={{.Task.X}}"]), "Env: "),
        (container("Env"), json!(["A=\u{0}"]), "Env: "),
        (container("User"), json!("a:"), "User: "),
        (container("Hosts"), json!(["name 1.2.3.4"]), "Hosts: "),
        (container("DNSConfig"), json!({ "Nameservers": ["dns.example"] }), "DNSConfig.Nameservers: "),
        (container("DNSConfig"), json!({ "Search": ["a b"] }), "DNSConfig.Search: "),
        (container("DNSConfig"), json!({ "Options": ["ndots:x"] }), "DNSConfig.Options: "),
        (container("CapabilityAdd"), json!(["CAP_FLY"]), "CapabilityAdd: "),
        (container("Ulimits"), json!([{ "Name": "speed", "Soft": 1, "Hard": 1 }]), "Ulimits: "),
        (container("Sysctls"), json!({ "kernel.core_pattern": "x" }), "Sysctls: "),
        (container("Mounts"), json!([{ "Type": "npipe", "Source": "v", "Target": "/v" }]), "Mounts.Type "),
        (container("Mounts"), json!([{ "Type": "cluster", "Source": "v", "Target": "/v" }]), "Mounts.Type "),
        (container("Mounts"), json!([{ "Type": "floppy", "Target": "/v" }]), "Mounts[0].Type: invalid type"),
        (container("Mounts"), json!([{ "Type": "tmpfs", "Target": "v" }]), "Mounts.Target: "),
        (container("Secrets"), secret(file("x/..", 0o444)), "Secrets.File.Name: "),
        (container("Healthcheck"), json!({ "Test": ["curl"] }), "Healthcheck.Test: "),
        ("TaskTemplate.Resources.Limits".to_owned(), json!({ "MemoryBytes": 1 << 20 }), "Limits.MemoryBytes: "),
        ("TaskTemplate.Resources.Limits".to_owned(), json!({ "NanoCPUs": i64::MAX }), "Limits.NanoCPUs: "),
        ("TaskTemplate.Placement.Constraints".to_owned(), json!(["node.role=x"]), "Constraints: "),
        ("TaskTemplate.RestartPolicy.Condition".to_owned(), json!("often"), "Condition: invalid condition"),
        ("TaskTemplate.LogDriver".to_owned(), json!({ "Name": "awslogs" }), "LogDriver.Name "),
        ("Name".to_owned(), json!("a.b"), "Name: "),
        ("Mode.Replicated.Replicas".to_owned(), json!(-1), "Replicas: "),
        ("Mode.Replicated.Replicas".to_owned(), json!(1_000_001), "Replicas: "),
        ("Mode.Global".to_owned(), json!({}), "Mode: give only one of"),
        ("UpdateConfig.MaxFailureRatio".to_owned(), json!(1.5), "MaxFailureRatio: "),
        ("UpdateConfig.Delay".to_owned(), json!(-1), "UpdateConfig.Delay: "),
        ("RollbackConfig.FailureAction".to_owned(), json!("rollback"), "FailureAction: invalid failureaction"),
        ("EndpointSpec.Ports".to_owned(), json!([{ "TargetPort": 0 }]), "TargetPort: "),
        ("EndpointSpec.Ports".to_owned(), json!([{ "TargetPort": 65_536 }]), "TargetPort: "),
        (
            "EndpointSpec.Ports".to_owned(),
            json!([{ "TargetPort": 1, "PublishedPort": 80 }, { "TargetPort": 2, "PublishedPort": 80 }]),
            "published twice",
        ),
        ("EndpointSpec.Ports".to_owned(), json!([{ "TargetPort": 1, "Protocol": "icmp" }]), "invalid protocol"),
        ("EndpointSpec.Ports".to_owned(), json!([{ "TargetPort": 1, "PublishMode": "x" }]), "invalid publishmode"),
    ];
    for (path, value, part) in &table {
        let answer = server.call("POST", "/services/create", Some(with(path, value))).await;
        assert_eq!(answer.status, 400, "{path} {value}: {}", String::from_utf8_lossy(&answer.body));
        assert!(answer.message().contains(part), "{path} {value}: {:?} lacks {part:?}", answer.message());
    }
    assert_eq!(server.get("/services").await.json(), json!([]));
    server.service("web", 1).await;
    for (path, value, part) in &table {
        let version = server.get("/services/web").await.json()["Version"]["Index"].as_u64().unwrap();
        let update = format!("/services/web/update?version={version}");
        let answer = server.call("POST", &update, Some(with(path, value))).await;
        assert_eq!(answer.status, 400, "{path} {value}: {}", String::from_utf8_lossy(&answer.body));
        // An update only compares the name with the current one.
        let part = if path == "Name" { "Name: " } else { part };
        assert!(answer.message().contains(part), "{path} {value}: {:?} lacks {part:?}", answer.message());
    }
}

#[tokio::test]
async fn settings_without_effect_are_accepted_with_a_warning() {
    let server = server().await;
    let plain = server.call("POST", "/services/create", Some(service("plain", 1))).await.json();
    assert_eq!(plain["Warnings"], json!(null));
    let mut nameless = service("", 1);
    nameless["EndpointSpec"] = json!({});
    let id = server.call("POST", "/services/create", Some(nameless)).await.json()["ID"].as_str().unwrap().to_owned();
    let name = server.get(&format!("/services/{id}")).await.json()["Spec"]["Name"].as_str().unwrap().to_owned();
    assert_eq!(name.split('_').count(), 3, "{name}: a service without a name is given one");
    for (number, (path, value, part)) in [(
        "TaskTemplate.LogDriver".to_owned(),
        json!({ "Name": "json-file", "Options": { "mode": "x", "max-size": "1m" } }),
        "Options: mode without effect",
    )]
    .into_iter()
    .enumerate()
    {
        let mut spec = with(&path, &value);
        spec["Name"] = json!(format!("s{number}"));
        spec["EndpointSpec"] = json!({});
        let answer = server.call("POST", "/services/create", Some(spec.clone())).await;
        assert_eq!(answer.status, 201, "{}", String::from_utf8_lossy(&answer.body));
        let warnings = answer.json()["Warnings"].clone();
        assert!(warnings[0].as_str().is_some_and(|warning| warning.contains(part)), "{path}: {warnings} lacks {part}");
        let version = server.get(&format!("/services/s{number}")).await.json()["Version"]["Index"].clone();
        let update = format!("/services/s{number}/update?version={version}");
        assert_eq!(server.call("POST", &update, Some(spec)).await.json()["Warnings"], warnings);
    }
}
