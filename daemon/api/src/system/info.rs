//! `/info`: describes the node and its swarm.

use axum::Json;
use serde_json::{Value, json};
use skep_proto::ONE_CPU;
use skep_proto::v1;

use crate::backends::{Counts, NodeFacts, SwarmFacts, SwarmState};
use crate::protocol::clock;
use crate::{ApiError, Swarm, convert};

pub(crate) async fn info(swarm: Swarm) -> Result<Json<Value>, ApiError> {
    let facts = swarm.node.facts().await;
    let Counts { containers, running, images } =
        if swarm.caller.sees_all() { swarm.node.counts().await? } else { Counts::default() };
    let membership = membership(&swarm, &facts.swarm).await;
    // They may name any object of the node.
    let warnings = if swarm.caller.sees_all() { swarm.node.warnings().await } else { Vec::new() };
    let mut info = json!({
        "Containers": containers, "ContainersRunning": running, "ContainersPaused": 0,
        "ContainersStopped": containers - running, "Images": images, "Swarm": membership, "Warnings": warnings,
    });
    for part in [machine(&facts), engine(&facts)] {
        if let (Some(members), Value::Object(part)) = (info.as_object_mut(), part) {
            members.extend(part);
        }
    }
    Ok(Json(info))
}

fn machine(facts: &NodeFacts) -> Value {
    json!({
        "ID": facts.engine_id, "Name": facts.hostname, "SystemTime": clock::rfc3339(clock::now_ns()),
        "KernelVersion": facts.software.kernel, "OperatingSystem": facts.software.operating_system, "OSVersion": "", "OSType": "linux",
        "Architecture": facts.architecture, "NCPU": facts.resources.nano_cpus / ONE_CPU,
        "MemTotal": facts.resources.memory_bytes, "CgroupDriver": "cgroupfs",
        "CgroupVersion": facts.cgroup_version.to_string(), "MemoryLimit": true, "SwapLimit": true,
        "CpuCfsPeriod": true, "CpuCfsQuota": true, "CPUShares": true, "CPUSet": true, "PidsLimit": true,
        "OomKillDisable": false, "IPv4Forwarding": true, "BridgeNfIptables": true, "BridgeNfIp6tables": true,
        "Labels": facts.labels, "GenericResources": null,
    })
}

fn engine(facts: &NodeFacts) -> Value {
    let unknown = json!({ "ID": "", "Expected": "" });
    let mut security = facts.confinement.clone();
    security.push("name=seccomp,profile=builtin");
    let paths = (!facts.docker_paths.is_empty()).then(|| ["Docker's paths".to_owned(), facts.docker_paths.join(", ")]);
    let status: Vec<_> = [["Backing Filesystem".to_owned(), "overlayfs".to_owned()]].into_iter().chain(paths).collect();
    json!({
        "ServerVersion": facts.software.version, "DockerRootDir": facts.data_dir,
        "Driver": "overlay2", "DriverStatus": status,
        "Plugins": {
            "Volume": ["local"], "Network": ["bridge", "host", "ipvlan", "macvlan", "null", "overlay"], "Authorization": null,
            "Log": skep_common::log_driver::NAMES,
        },
        "Debug": false, "NFd": 0, "NGoroutines": 0, "NEventsListener": 0, "LoggingDriver": "json-file",
        "IndexServerAddress": "", "RegistryConfig": {
            "InsecureRegistryCIDRs": [], "IndexConfigs": {}, "Mirrors": [],
            "AllowNondistributableArtifactsCIDRs": [], "AllowNondistributableArtifactsHostnames": [],
        },
        "HttpProxy": "", "HttpsProxy": "", "NoProxy": "", "ExperimentalBuild": false,
        "Runtimes": { "skep": { "path": "skep" } }, "DefaultRuntime": "skep", "InitBinary": "skep",
        "LiveRestoreEnabled": true, "Isolation": "", "SecurityOptions": security,
        "ContainerdCommit": unknown, "RuncCommit": unknown, "InitCommit": unknown, "DefaultAddressPools": [],
    })
}

/// The part about the swarm. If the managers do not respond, their information is missing and `Error` has the reason.
async fn membership(swarm: &Swarm, facts: &SwarmFacts) -> Value {
    let mut info = json!({
        "NodeID": facts.node_id.as_str(), "NodeAddr": facts.node_address, "LocalNodeState": state_name(facts.state),
        "ControlAvailable": false, "Error": facts.error,
        "RemoteManagers": managers(facts),
    });
    let Some(control) = swarm.cluster.control() else { return info };
    let cluster = control.get_cluster(swarm.call(v1::GetClusterRequest {})).await;
    let nodes = control.list_nodes(swarm.call(v1::ListNodesRequest {})).await;
    info["ControlAvailable"] = json!(true);
    match (cluster, nodes) {
        (Ok(cluster), Ok(nodes)) => {
            let nodes = nodes.into_inner().nodes;
            let managers = nodes.iter().filter(|node| node.manager.is_some()).count();
            info["Nodes"] = json!(nodes.len());
            info["Managers"] = json!(managers);
            info["Cluster"] = convert::cluster::cluster_out(&cluster.into_inner(), false);
        }
        // An error of the node itself explains the manager's error, so it is kept.
        (Err(status), _) | (_, Err(status)) if facts.error.is_empty() => {
            info["Error"] = json!(status.message());
        }
        _ => {}
    }
    info
}

fn managers(facts: &SwarmFacts) -> Value {
    if facts.managers.is_empty() {
        return Value::Null;
    }
    facts.managers.iter().map(|(id, address)| json!({ "NodeID": id.as_str(), "Addr": address })).collect()
}

fn state_name(state: SwarmState) -> &'static str {
    match state {
        SwarmState::Inactive => "inactive",
        SwarmState::Pending => "pending",
        SwarmState::Active => "active",
        SwarmState::Error => "error",
        SwarmState::Locked => "locked",
    }
}
