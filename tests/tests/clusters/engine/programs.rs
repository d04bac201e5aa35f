//! Replays the requests of Portainer and its agent, CapRover, Dokploy and Komodo, in their order and with their
//! spelling, and checks the values that they read from the responses. No package registry has these web interfaces.
//!
//! `SKEP_PEER=1` sends them to Docker's own engine first, which has to answer the same.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_lab::{Lab, Stage};
use skep_tests::peer::Peer;
use skep_tests::{Cluster, artifact, eventually};

/// A request, and what its answer must contain.
struct Call {
    method: &'static str,
    /// `$NAME` stands for a value of an earlier answer.
    path: &'static str,
    body: Value,
    status: u16,
    /// See [`contains`].
    answer: Value,
    /// Values of the answer for later requests: their names, and JSON pointers.
    keep: &'static [(&'static str, &'static str)],
}

fn get(path: &'static str, answer: Value) -> Call {
    Call { method: "GET", path, body: Value::Null, status: 200, answer, keep: &[] }
}

fn post(path: &'static str, body: Value, status: u16) -> Call {
    Call { method: "POST", path, body, status, answer: Value::Null, keep: &[] }
}

impl Call {
    fn answer(self, answer: Value) -> Self {
        Self { answer, ..self }
    }

    fn status(self, status: u16) -> Self {
        Self { status, ..self }
    }

    fn keep(self, keep: &'static [(&'static str, &'static str)]) -> Self {
        Self { keep, ..self }
    }
}

/// CapRover uses API 1.30, and writes some names of members in lower case.
fn caprover() -> Vec<Call> {
    let ports = json!([
        { "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8090 },
        { "Protocol": "udp", "TargetPort": 80, "PublishedPort": 8090 },
    ]);
    let service = json!({
        "name": "srv-captain--app",
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "whoami",
                "Mounts": [{ "Source": "/tmp", "Target": "/data", "Type": "bind", "ReadOnly": false, "Consistency": "default" }],
                "Env": ["A=b"],
            },
            "Placement": { "Constraints": ["node.id == $NODE"] },
            "LogDriver": { "Name": "json-file", "Options": { "max-size": "512m" } },
        },
        "EndpointSpec": { "Ports": ports },
    });
    let update = json!({
        "Name": "srv-captain--app", "version": "$VERSION",
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "whoami",
                "Labels": { "randomLabelForceUpdate": "1" },
                "Mounts": [{ "Source": "captain--data", "Target": "/data", "Type": "volume", "ReadOnly": false }],
                "Secrets": [{
                    "File": { "Name": "captain-salt", "UID": "0", "GID": "0", "Mode": 292 },
                    "SecretID": "$SECRET", "SecretName": "captain-salt",
                }],
            },
            "Networks": [{ "Target": "$NETWORK" }],
        },
        "Mode": { "Replicated": { "Replicas": 1 } },
        "UpdateConfig": { "Order": "stop-first" },
        "EndpointSpec": { "Ports": ports },
    });
    let overlay =
        json!({ "Name": "captain-overlay-network", "CheckDuplicate": true, "Driver": "overlay", "Attachable": true });
    vec![
        get("/v1.30/info", json!({ "Swarm": { "LocalNodeState": "active" } })),
        get("/v1.30/nodes", json!([{
            "ID": "*", "Spec": { "Role": "manager", "Availability": "active" }, "ManagerStatus": { "Leader": true },
            "Description": {
                "Hostname": "*", "Platform": { "Architecture": "*", "OS": "linux" }, "Engine": { "EngineVersion": "*" },
                "Resources": { "NanoCPUs": "*", "MemoryBytes": "*" },
            },
            "Status": { "Addr": "*", "State": "ready" },
        }]))
        .keep(&[("NODE", "/0/ID"), ("VERSION", "/0/Version/Index")]),
        post("/v1.30/nodes/$NODE/update?version=$VERSION", json!({
            "version": "$VERSION", "Name": "first", "Labels": { "a": "b" }, "Role": "manager", "Availability": "active",
        }), 200),
        get("/v1.30/nodes/$NODE", json!({ "Spec": { "Labels": { "a": "b" }, "Role": "manager" } })),
        get("/v1.30/swarm", json!({ "JoinTokens": { "Manager": "*", "Worker": "*" } })),
        get("/v1.30/networks/captain-overlay-network", json!({ "message": "*" })).status(404),
        post("/v1.30/networks/create", overlay, 201).answer(json!({ "Id": "*" })).keep(&[("NETWORK", "/Id")]),
        get("/v1.30/secrets?name=captain-salt", json!([])),
        post("/v1.30/secrets/create", json!({ "Name": "captain-salt", "Labels": {}, "Data": "c2FsdA==" }), 201)
            .keep(&[("SECRET", "/ID")]),
        post("/v1.30/services/create", service, 201).answer(json!({ "ID": "*" })),
        get("/v1.30/services/srv-captain--app", json!({
            "Spec": {
                "Name": "srv-captain--app", "Mode": { "Replicated": { "Replicas": 1 } },
                "TaskTemplate": { "ContainerSpec": { "Mounts": [{ "Type": "bind", "Source": "/tmp" }] } },
            },
        }))
        .keep(&[("VERSION", "/Version/Index")]),
        post("/v1.30/services/srv-captain--app/update?version=$VERSION", update, 200),
        get(r#"/v1.30/tasks?filters={"service":["srv-captain--app"],"desired-state":["running"]}"#, json!([{
            "NodeID": "$NODE", "Status": { "State": "running", "ContainerStatus": { "ContainerID": "*" } },
            "Spec": { "ContainerSpec": { "Secrets": [{ "SecretName": "captain-salt" }] } },
        }]))
        .keep(&[("CONTAINER", "/0/Status/ContainerStatus/ContainerID")]),
        // The port is that of the image.
        get(r#"/v1.30/containers/json?filters={"name":["srv-captain--app"]}"#, json!([{ "Ports": [{ "PrivatePort": 80 }] }])),
        post("/v1.30/containers/$CONTAINER/exec", json!({
            "AttachStdin": false, "AttachStdout": true, "AttachStderr": true, "Tty": true, "Cmd": ["/whoami", "--help"],
        }), 201)
        .keep(&[("EXEC", "/Id")]),
        post("/v1.30/exec/$EXEC/start", json!({ "Detach": false, "Tty": true }), 200).answer(json!("~whoami")),
        get(
            "/v1.30/services/srv-captain--app/logs?tail=100&follow=false&timestamps=true&stdout=true&stderr=true",
            json!("~listening"),
        ),
        post("/v1.30/containers/prune", Value::Null, 200).answer(json!({ "SpaceReclaimed": 0 })),
        post("/v1.30/images/whoami/tag?tag=7&repo=img-captain-app", Value::Null, 201),
        get("/v1.30/images/json", json!([{ "RepoTags": ["img-captain-app:7"] }])),
    ]
}

/// Dokploy sends no version, and writes `HealthCheck` where the API has `Healthcheck`.
fn dokploy() -> Vec<Call> {
    let service = |force: Value| {
        json!({
            "Name": "dokploy-app", "version": "$VERSION",
            "TaskTemplate": {
                "ContainerSpec": {
                    "HealthCheck": { "Test": ["CMD", "/whoami", "get", "http://127.0.0.1/"], "Interval": 1_000_000_000_u64 },
                    "Image": "whoami:latest", "Env": ["A=b"], "Labels": { "c": "d" },
                    "Mounts": [{ "Type": "volume", "Source": "dokploy-data", "Target": "/data" }],
                },
                "Networks": [{ "Target": "dokploy-network" }],
                "RestartPolicy": { "Condition": "on-failure" }, "Placement": { "Constraints": ["node.role==manager"] },
                "Resources": { "Limits": { "MemoryBytes": 67_108_864 }, "Reservations": {} }, "ForceUpdate": force,
            },
            "Mode": { "Replicated": { "Replicas": 1 } },
            "EndpointSpec": { "Ports": [{ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8091, "PublishMode": "host" }] },
            "UpdateConfig": { "Parallelism": 1, "Order": "stop-first" },
        })
    };
    let traefik = json!({
        "Image": "whoami", "NetworkingConfig": { "EndpointsConfig": { "dokploy-network": {} } },
        "ExposedPorts": { "80/tcp": {} },
        "HostConfig": {
            "RestartPolicy": { "Name": "always" }, "Binds": ["/tmp:/etc/traefik"],
            "PortBindings": { "80/tcp": [{ "HostPort": "8092" }] },
        },
    });
    vec![
        post("/networks/create", json!({ "Name": "dokploy-network", "Driver": "overlay", "Attachable": true }), 201),
        get("/services/dokploy-app", json!({ "message": "*" })).status(404),
        post("/services/create", service(json!(0)), 201),
        get("/services/dokploy-app", json!({
            "Spec": { "TaskTemplate": { "ForceUpdate": 0, "ContainerSpec": { "Healthcheck": { "Interval": 1_000_000_000 } } } },
        }))
        .keep(&[("VERSION", "/Version/Index")]),
        post("/services/dokploy-app/update?version=$VERSION", service(json!(1)), 200),
        get(r#"/tasks?filters={"service":["dokploy-app"],"desired-state":["running"]}"#, json!([{
            "Status": { "State": "running", "PortStatus": { "Ports": [{ "PublishedPort": 8091 }] } },
            "Spec": { "ForceUpdate": 1 },
        }])),
        post("/containers/create?name=dokploy-traefik", traefik, 201).keep(&[("CONTAINER", "/Id")]),
        post("/containers/dokploy-traefik/start", Value::Null, 204),
        get("/containers/dokploy-traefik/json", json!({
            "State": { "Running": true },
            "NetworkSettings": {
                "Networks": { "dokploy-network": { "IPAddress": "*" } }, "Ports": { "80/tcp": [{ "HostPort": "8092" }] },
            },
        })),
        get(r#"/containers/json?filters={"label":["com.docker.swarm.service.name=dokploy-app"]}"#, json!([{
            "State": "running", "Names": ["~/dokploy-app.1."], "Ports": [{ "PrivatePort": 80 }],
        }])),
        Call { method: "DELETE", ..post("/containers/dokploy-traefik?force=true", Value::Null, 204) },
    ]
}

/// What Portainer shows of a node, and how its agents find each other.
fn portainer() -> Vec<Call> {
    vec![
        get("/_ping", json!("OK")),
        get("/info", json!({
            "Swarm": { "ControlAvailable": true, "NodeID": "*", "Nodes": 1, "Managers": 1 }, "NCPU": "*", "MemTotal": "*",
            "ServerVersion": "*", "Name": "*", "Plugins": { "Volume": ["local"], "Network": ["overlay"], "Log": ["json-file"] },
        })),
        get("/version", json!({ "ApiVersion": "*", "Version": "*", "Os": "linux", "Arch": "*" })),
        get("/services?status=true", json!([{
            "Spec": { "Name": "dokploy-app" }, "ServiceStatus": { "RunningTasks": 1, "DesiredTasks": 1 },
            "Endpoint": { "Ports": [{ "PublishedPort": 8091, "PublishMode": "host" }], "VirtualIPs": [{ "Addr": "*" }] },
        }]))
        .keep(&[("SERVICE", "/0/ID")]),
        get("/containers/json?all=1&size=0", json!([{
            "Id": "*", "Names": ["~/dokploy-app.1."], "State": "running", "Status": "~Up ", "ImageID": "~sha256:",
            "Labels": { "com.docker.swarm.service.name": "dokploy-app", "com.docker.swarm.node.id": "*" },
        }])),
        get(r#"/containers/json?filters={"label":["com.docker.swarm.service.name=dokploy-app"]}"#, json!([{}]))
            .keep(&[("CONTAINER", "/0/Id")]),
        // The agent looks for its own address on networks of the swarm.
        get("/containers/$CONTAINER/json", json!({
            "Config": { "Labels": { "com.docker.swarm.service.name": "dokploy-app" } },
            "NetworkSettings": { "Networks": { "dokploy-network": { "NetworkID": "*", "IPAddress": "*" } } },
        }))
        .keep(&[("NETWORK", "/NetworkSettings/Networks/dokploy-network/NetworkID")]),
        get("/networks/$NETWORK", json!({ "Name": "dokploy-network", "Scope": "swarm", "Ingress": false })),
        get("/containers/$CONTAINER/stats?stream=false", json!({
            "cpu_stats": { "cpu_usage": { "total_usage": "*" }, "system_cpu_usage": "*" },
            "memory_stats": { "usage": "*", "limit": 67_108_864 },
        })),
        get("/containers/$CONTAINER/top", json!({ "Titles": ["PID", "CMD"], "Processes": [["~whoami"]] })),
        get("/containers/$CONTAINER/logs?stdout=1&stderr=1&timestamps=0&tail=10", json!("~listening")),
        get("/images/json?all=0", json!([{ "RepoTags": ["whoami:latest"], "Size": "*" }])),
        get(r#"/volumes?filters={"dangling":["false"]}"#, json!({ "Volumes": [{ "Name": "dokploy-data", "Mountpoint": "*" }] })),
        get("/networks", json!([{ "Name": "ingress", "Ingress": true }, { "Name": "host" }])),
        get("/tasks", json!([{ "ServiceID": "*", "Slot": 1, "DesiredState": "running", "CreatedAt": "*" }])),
        post("/configs/create", json!({ "Name": "c1", "Data": "YQ==", "Labels": { "a": "" } }), 201),
        get("/configs", json!([{ "Spec": { "Name": "c1", "Data": "YQ==" } }])),
        get("/events?since=1&until=1", json!("")),
        get("/system/df", json!({ "Images": [{ "Id": "*" }], "Volumes": [{ "UsageData": { "RefCount": "*" } }] })),
        Call { method: "DELETE", ..post("/services/$SERVICE", Value::Null, 200) },
    ]
}

/// Komodo reads each member into a type, so that an unknown value makes the whole list fail.
fn komodo() -> Vec<Call> {
    vec![
        get(
            "/services/srv-captain--app?insertDefaults=true",
            json!({
                "Spec": {
                    "UpdateConfig": { "FailureAction": "pause", "Order": "stop-first" }, "EndpointSpec": { "Mode": "vip" },
                    "TaskTemplate": { "RestartPolicy": { "Condition": "any" }, "Runtime": "container" },
                },
            }),
        ),
        get(
            "/containers/json?all=true",
            json!([{
                "HostConfig": { "NetworkMode": "*" },
                "NetworkSettings": { "Networks": { "captain-overlay-network": { "IPAddress": "*" } } },
                "Mounts": [{ "Type": "volume", "Name": "captain--data", "Destination": "/data" }],
            }]),
        )
        .keep(&[("CONTAINER", "/0/Id")]),
        get(
            "/containers/$CONTAINER/json?size=true",
            json!({
                "SizeRootFs": "*", "State": { "Status": "running" }, "Platform": "linux",
            }),
        ),
        get("/nodes", json!([{ "Spec": { "Role": "manager" }, "ManagerStatus": { "Reachability": "reachable" } }])),
        get("/swarm", json!({ "ID": "*", "Spec": { "Orchestration": { "TaskHistoryRetentionLimit": 5 } } })),
        get("/secrets", json!([{ "Spec": { "Name": "captain-salt" }, "CreatedAt": "*" }])),
    ]
}

/// Whether a response matches a pattern. An object must have the pattern's members, and an array a match for each of
/// the pattern's elements. `~text` matches a string that contains the text, and `*` any non-empty value.
fn contains(answer: &Value, pattern: &Value) -> bool {
    match (answer, pattern) {
        (_, Value::Null) => true,
        (found, Value::String(any)) if any == "*" => !matches!(found, Value::Null) && found != "" && found != 0,
        (Value::String(found), Value::String(part)) if part.starts_with('~') => found.contains(&part[1..]),
        (Value::Object(_), Value::Object(members)) => {
            members.iter().all(|(name, member)| answer.get(name).is_some_and(|found| contains(found, member)))
        }
        (Value::Array(found), Value::Array(wanted)) => {
            wanted.iter().all(|wanted| found.iter().any(|found| contains(found, wanted)))
        }
        _ => answer == pattern,
    }
}

/// Replaces the names of earlier values, also of numbers.
fn filled(text: &str, kept: &BTreeMap<&str, Value>) -> String {
    kept.iter().fold(text.to_owned(), |text, (name, value)| match value {
        Value::String(value) => text.replace(&format!("${name}"), value),
        number => {
            text.replace(&format!("\"${name}\""), &number.to_string()).replace(&format!("${name}"), &number.to_string())
        }
    })
}

/// Sends a request. An answer that is no JSON is given as text.
fn send(socket: &Path, method: &str, path: &str, body: &str) -> Result<(u16, Value)> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--globoff", "--max-time", "20", "--request", method, "--unix-socket"]).arg(socket);
    curl.args(["--write-out", "\n%{http_code}", "--header", "Content-Type: application/json", "--data", body]);
    let encoded = path.replace('"', "%22").replace('{', "%7B").replace('}', "%7D");
    let output = curl.arg(format!("http://localhost{encoded}")).output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let (text, status) = text.rsplit_once('\n').context("no answer")?;
    Ok((status.parse()?, serde_json::from_str(text).unwrap_or_else(|_| text.into())))
}

/// Sends the requests of all programs. Fails at the first unexpected response.
fn send_all(socket: &Path) -> Result<()> {
    let mut kept = BTreeMap::new();
    for (program, calls) in
        [("CapRover", caprover()), ("Dokploy", dokploy()), ("Komodo", komodo()), ("Portainer", portainer())]
    {
        for call in calls {
            let (path, body) = (filled(call.path, &kept), filled(&call.body.to_string(), &kept));
            let pattern: Value = serde_json::from_str(&filled(&call.answer.to_string(), &kept))?;
            let body = if call.body.is_null() { "" } else { &body };
            let attempt = || {
                let (status, answer) = send(socket, call.method, &path, body)?;
                let is_expected = status == call.status && contains(&answer, &pattern);
                ensure!(
                    is_expected,
                    "{program}: {} {path}: {status}\n  answer: {answer}\n  wanted: {pattern}",
                    call.method
                );
                Ok(answer)
            };
            // Tasks take a moment to run. A change is requested once.
            let result = if call.method == "GET" { eventually(&path, attempt) } else { attempt() };
            let answer = result?;
            let value = |pointer: &str| answer.pointer(pointer).cloned().unwrap_or_default();
            kept.extend(call.keep.iter().map(|(name, pointer)| (*name, value(pointer))));
        }
    }
    Ok(())
}

/// The same requests to Docker's engine.
fn ask_docker(lab: &Lab, image: &Path) -> Result<()> {
    let peer = Peer::start(lab, "programs")?;
    let docker = |args: &[&str]| -> Result<()> {
        let mut docker = Command::new("docker");
        let output = docker.arg("-H").arg(format!("unix://{}", peer.socket().display())).args(args).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    docker(&["load", "-i", &image.to_string_lossy()])?;
    docker(&["swarm", "init", "--advertise-addr", "eth0"])?;
    let result = send_all(&peer.socket()).context("Docker");
    docker(&["swarm", "leave", "--force"])?;
    result
}

#[test]
fn requests_of_web_interfaces_are_answered_as_by_docker() -> Result<()> {
    let cluster = Cluster::staged("programs", 1, 1, Stage::Daemons)?;
    let (lab, image) = (&cluster.lab, artifact("whoami.tar")?);
    if std::env::var_os("SKEP_PEER").is_some() {
        ask_docker(lab, &image)?;
    }
    lab.skep_ok("n1", &["image", "load", "--input", &image.to_string_lossy()])?;
    lab.skep_ok("n1", &["swarm", "init"])?;
    send_all(&lab.socket("n1"))?;
    cluster.down()
}
