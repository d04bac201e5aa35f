//! Creates services from generated specifications, with Skep and with Docker's own engine, and compares what `inspect`
//! returns. Declarative clients compare it with what they have sent, and an empty object differs from none for them.

use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Map, Value, json};
use skep_tests::{DEADLINE, api, request};

use super::read_back::compare;

const SPECIFICATIONS: u64 = 60;
/// Without these members, one of the engines refuses a specification, or starts tasks.
const REQUIRED: [&str; 17] = [
    "TaskTemplate",
    "ContainerSpec",
    "Image",
    "Mode",
    "Replicated",
    "Replicas",
    "Type",
    "Source",
    "Target",
    "TargetPort",
    "PublishMode",
    "Name",
    "Spread",
    "SpreadDescriptor",
    "Propagation",
    "Soft",
    "Hard",
];
/// Maps, whose members are data. Docker omits an empty one, and no client tells that from none.
const MAPS: [&str; 4] = ["Labels", "Options", "Sysctls", "DriverOpts"];

/// A specification with all fields that both engines have.
fn complete_spec() -> Value {
    let volume_options = json!({ "NoCopy": true, "Labels": { "a": "b" }, "DriverConfig": { "Name": "local", "Options": { "type": "tmpfs", "device": "tmpfs" } } });
    let container = json!({
        "Image": "busybox:latest", "Labels": { "a": "b" }, "Command": ["sleep"], "Args": ["1"], "Hostname": "host",
        "Env": ["B=2", "A=1"], "Dir": "/bin", "User": "1000", "Groups": ["8", "7"], "TTY": true, "OpenStdin": true,
        "ReadOnly": true, "StopSignal": "SIGINT", "StopGracePeriod": 3_000_000_000_u64, "Init": true,
        "Hosts": ["192.0.2.9 b", "192.0.2.1 a"], "Sysctls": { "net.core.somaxconn": "99" },
        "CapabilityAdd": ["CAP_NET_ADMIN"], "CapabilityDrop": ["CAP_CHOWN"],
        "Ulimits": [{ "Name": "nofile", "Soft": 100, "Hard": 200 }],
        "Privileges": { "SELinuxContext": { "User": "system_u", "Level": "s0" } },
        "DNSConfig": { "Nameservers": ["192.0.2.1"], "Search": ["example.com"], "Options": ["ndots:2"] },
        "Healthcheck": { "Test": ["CMD", "true"], "Interval": 5_000_000_000_u64, "Retries": 4 },
        "Mounts": [
            { "Type": "volume", "Source": "data", "Target": "/data", "ReadOnly": true, "VolumeOptions": volume_options },
            { "Type": "bind", "Source": "/usr", "Target": "/bound", "BindOptions": { "Propagation": "rprivate" } },
            { "Type": "tmpfs", "Target": "/scratch", "TmpfsOptions": { "SizeBytes": 1 << 20, "Mode": 0o700 } },
        ],
    });
    let policy = json!({
        "Parallelism": 2, "Delay": 1_000_000_000, "FailureAction": "continue", "Monitor": 2_000_000_000,
        "MaxFailureRatio": 0.5, "Order": "start-first",
    });
    let amount = json!({ "NanoCPUs": 100_000_000, "MemoryBytes": 64 << 20 });
    json!({
        "Labels": { "c": "d" },
        "Mode": { "Replicated": { "Replicas": 0 } },
        "TaskTemplate": {
            "ContainerSpec": container,
            "Resources": { "Limits": amount, "Reservations": amount },
            "RestartPolicy": { "Condition": "on-failure", "Delay": 1_000_000_000, "MaxAttempts": 3, "Window": 9_000_000_000_u64 },
            "Placement": {
                "Constraints": ["node.role == manager"], "MaxReplicas": 2,
                "Preferences": [{ "Spread": { "SpreadDescriptor": "node.labels.zone" } }],
                "Platforms": [{ "Architecture": "amd64", "OS": "linux" }],
            },
            "LogDriver": { "Name": "json-file", "Options": { "max-size": "1m" } },
            "ForceUpdate": 1,
        },
        "UpdateConfig": policy,
        "RollbackConfig": policy,
        "EndpointSpec": {
            "Ports": [{ "Name": "http", "Protocol": "udp", "TargetPort": 80, "PublishMode": "host" }],
        },
    })
}

/// Removes members at random, which leaves some objects empty.
fn thin_out(value: &mut Value, random: &mut StdRng) {
    match value {
        Value::Object(members) => {
            members.retain(|name, _| REQUIRED.contains(&name.as_str()) || random.random_bool(0.6));
            let structures = members.iter_mut().filter(|(name, _)| !MAPS.contains(&name.as_str()));
            structures.for_each(|(_, member)| thin_out(member, random));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| thin_out(item, random)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// The value as a client in Go sees it: a member with a zero value is absent, and an empty object is present.
fn as_decoded(value: &Value) -> Value {
    let is_zero = |member: &Value| {
        [json!(null), json!(false), json!(""), json!([])].contains(member) || member.as_f64() == Some(0.0)
    };
    match value {
        Value::Object(members) => {
            let set = members.iter().filter(|(_, member)| !is_zero(member));
            let mut decoded: Map<String, Value> =
                set.map(|(name, member)| (name.clone(), as_decoded(member))).collect();
            // The comparison would take an empty object for none.
            decoded.insert("(present)".to_owned(), true.into());
            decoded.into()
        }
        Value::Array(items) => items.iter().map(as_decoded).collect(),
        other => other.clone(),
    }
}

/// Creates a service, and returns its specification without and with defaults.
fn read_back(socket: &Path, spec: &Value) -> Result<[Value; 2]> {
    let send = |method: &str, path: &str, body| request(UnixStream::connect(socket)?, method, path, body, DEADLINE);
    let (status, created) = send("POST", "/v1.41/services/create", Some(spec))?;
    ensure!(status == 201, "{} refused {spec}: {created}", socket.display());
    let path = format!("/v1.41/services/{}", created["ID"].as_str().unwrap_or_default());
    let (plain, with_defaults) = (api(socket, &path)?, api(socket, &format!("{path}?insertDefaults=true"))?);
    send("DELETE", &path, None)?;
    Ok([plain, with_defaults].map(|service| as_decoded(&service["Spec"])))
}

/// What differs from Docker's engine, each difference once.
pub(crate) fn differences(ours: &Path, theirs: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for seed in 0..SPECIFICATIONS {
        let mut spec = complete_spec();
        thin_out(&mut spec, &mut StdRng::seed_from_u64(seed));
        spec["Name"] = format!("generated{seed}").into();
        let ([ours, ours_filled], [theirs, theirs_filled]) = (read_back(ours, &spec)?, read_back(theirs, &spec)?);
        compare("Spec", &theirs, &ours, &mut found);
        compare("Spec with defaults", &theirs_filled, &ours_filled, &mut found);
    }
    found.sort();
    found.dedup();
    Ok(found)
}
