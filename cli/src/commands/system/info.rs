//! `skep info` and `skep version`.

use anyhow::Result;
use serde::{Deserialize as _, Serialize};
use skep_client::{Client, rename_commands};
use skep_model::binary::BinaryVersion;
use skep_model::docker::{LocalNodeState, SwarmInfo, SystemInfo};

use crate::ui::human;
use crate::ui::output::{self, line};
use crate::ui::style::Tone;

/// The `--format` flag.
#[derive(Debug, clap::Args)]
pub(crate) struct FormatArgs {
    /// Format output: 'json' or a template
    #[arg(short, long)]
    format: Option<String>,
}

/// What `skep version --format` offers.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Versions<'a> {
    client: OwnVersion,
    server: Option<&'a serde_json::Value>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct OwnVersion {
    version: String,
    git_commit: String,
    os: &'static str,
    arch: &'static str,
    wire_version: String,
    disk_version: String,
}

/// Prints information about the node and its swarm.
pub(crate) async fn info(client: &Client, args: FormatArgs) -> Result<()> {
    if args.format.is_some() {
        return output::inspect(&[client.system().inspect_info().await?], args.format.as_deref());
    }
    let answer = client.system().inspect_info().await?;
    // Docker's type lacks it.
    let data_path = answer.pointer("/Swarm/Cluster/DataPath").and_then(serde_json::Value::as_str);
    let info = SystemInfo::deserialize(&answer)?;
    line("Client:")?;
    line(format!(" Version:    {}", env!("CARGO_PKG_VERSION")))?;
    line("\nServer:")?;
    field(" Containers", info.containers)?;
    field("  Running", info.containers_running)?;
    field("  Stopped", info.containers_stopped)?;
    field(" Images", info.images)?;
    field(" Server Version", info.server_version)?;
    field(" Cgroup Version", info.cgroup_version)?;
    show_swarm(info.swarm.unwrap_or_default(), data_path)?;
    field(" Kernel Version", info.kernel_version)?;
    field(" Operating System", info.operating_system)?;
    field(" OSType", info.os_type)?;
    field(" Architecture", info.architecture)?;
    field(" CPUs", info.ncpu)?;
    field(" Total Memory", info.mem_total.map(|bytes| human::binary_size(bytes as f64)))?;
    field(" Name", info.name)?;
    field(" ID", info.id)?;
    field(" Skep Root Dir", info.docker_root_dir)?;
    for entry in info.driver_status.iter().flatten() {
        if let [name, paths] = entry.as_slice()
            && name == "Docker's paths"
        {
            line(format!(" {name}: {paths}"))?;
        }
    }
    info.warnings.iter().flatten().for_each(output::note);
    Ok(())
}

fn show_swarm(swarm: SwarmInfo, data_path: Option<&str>) -> Result<()> {
    field(" Swarm", swarm.local_node_state.map(|state| Tone::of_state(&state.to_string()).paint(state)))?;
    if let Some(error) = swarm.error.filter(|error| !error.is_empty()) {
        line(format!("  Error: {}", rename_commands(&error)))?;
    }
    if swarm.local_node_state != Some(LocalNodeState::ACTIVE) {
        return Ok(());
    }
    field("  NodeID", swarm.node_id)?;
    field("  Is Manager", swarm.control_available)?;
    if let Some(cluster) = swarm.cluster {
        let spec = cluster.spec.unwrap_or_default();
        field("  ClusterID", cluster.id)?;
        field("  Managers", swarm.managers)?;
        field("  Nodes", swarm.nodes)?;
        field("  Data Path", data_path.or(Some("plain")))?;
        // The port between the nodes: the tunnel uses the one after that of VXLAN.
        let offset = u32::from(data_path == Some("encrypted"));
        field("  Data Path Port", cluster.data_path_port.map(|port| port.saturating_add(offset)))?;
        let limit = spec.orchestration.and_then(|orchestration| orchestration.task_history_retention_limit);
        line(format!("  Orchestration:\n   Task History Retention Limit: {}", limit.unwrap_or(0)))?;
        let heartbeat = spec.dispatcher.and_then(|dispatcher| dispatcher.heartbeat_period);
        line(format!("  Dispatcher:\n   Heartbeat Period: {}", human::duration(heartbeat.unwrap_or(0))))?;
        let expiry = spec.ca_config.and_then(|ca| ca.node_cert_expiry);
        line(format!("  CA Configuration:\n   Expiry Duration: {}", human::duration(expiry.unwrap_or(0))))?;
    }
    field("  Node Address", swarm.node_addr)?;
    let mut managers: Vec<String> = swarm.remote_managers.into_iter().flatten().filter_map(|peer| peer.addr).collect();
    managers.sort_unstable();
    line("  Manager Addresses:")?;
    managers.iter().try_for_each(|address| line(format!("   {address}")))
}

/// Prints `name: value`. A missing value is empty.
fn field(name: &str, value: Option<impl ToString>) -> Result<()> {
    line(format!("{name}: {}", value.map(|value| value.to_string()).unwrap_or_default()))
}

/// Prints the versions of the client and the daemon. The client's version is printed even if the daemon does not
/// respond.
pub(crate) async fn version(client: &Client, version: &BinaryVersion, args: FormatArgs) -> Result<()> {
    let own = OwnVersion {
        version: version.version.to_string(),
        git_commit: version.commit.to_string(),
        os: if cfg!(target_os = "macos") { "darwin" } else { std::env::consts::OS },
        arch: architecture(),
        wire_version: version.wire_version.to_string(),
        disk_version: version.disk_version.to_string(),
    };
    if args.format.is_some() {
        let server = client.system().inspect_version().await;
        let both = serde_json::to_value(Versions { client: own, server: server.as_ref().ok() })?;
        output::inspect(&[both], args.format.as_deref())?;
        return Ok(server.map(drop)?);
    }
    line(format!("Client:\n Version:           {}", own.version))?;
    if !own.git_commit.is_empty() {
        line(format!(" Git commit:        {}", own.git_commit))?;
    }
    line(format!(" OS/Arch:           {}/{}", own.os, own.arch))?;

    let server = client.system().version().await?;
    let [version, api, min_api, commit, os, arch] =
        [server.version, server.api_version, server.min_api_version, server.git_commit, server.os, server.arch]
            .map(Option::unwrap_or_default);
    line(format!("\nServer: {}", server.platform.unwrap_or_default().name))?;
    line(format!(" Version:           {version}"))?;
    line(format!(" API version:       {api} (minimum version {min_api})"))?;
    if !commit.is_empty() {
        line(format!(" Git commit:        {commit}"))?;
    }
    let engine = server.components.into_iter().flatten().next().and_then(|engine| engine.details).unwrap_or_default();
    if let (Some(wire), Some(disk)) = (engine.get("WireVersion"), engine.get("DiskVersion")) {
        line(format!(" Formats:           wire {wire}, disk {disk}"))?;
    }
    line(format!(" OS/Arch:           {os}/{arch}"))
}

/// This binary's architecture, with the API's name for it.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
