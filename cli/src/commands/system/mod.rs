//! `skep system` with `info`, `events`, `df` and `prune`; `skep inspect` and `skep version`.

pub(crate) mod usage;

use std::os::fd::{AsFd as _, BorrowedFd};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Subcommand;
use futures::StreamExt;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::fs::File;
use tokio::io::AsyncWriteExt;

use crate::client::{Client, Untyped, escape, filters, rename_commands};
use crate::commands::network::confirmed;
use crate::flags::parse;
use crate::ui::human;
use crate::ui::output::{self, List, ListArgs, line};
use crate::ui::template::Template;
use crate::value::At;

/// Manage the node: its disk space and its connections
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show disk usage
    Df {
        /// On a manager, show another node: node=NAME
        #[arg(long = "filter", value_name = "FILTER")]
        filters: Vec<String>,
        /// Show each image, container and volume
        #[arg(short, long)]
        verbose: bool,
        /// Format output: 'json' or a template
        #[arg(long)]
        format: Option<String>,
    },
    /// Remove stopped containers, unused networks, dangling images and unused build cache
    Prune {
        /// Remove all unused images, not just dangling ones
        #[arg(short, long)]
        all: bool,
        /// Also remove anonymous volumes that no container uses
        #[arg(long)]
        volumes: bool,
        /// Do not prompt for confirmation
        #[arg(short, long)]
        force: bool,
        /// Provide filter values, e.g. label=<key>=<value>
        #[arg(long = "filter")]
        filters: Vec<String>,
    },
    /// Display system-wide information
    Info(FormatArgs),
    /// Get real time events from the node
    Events(EventsArgs),
    /// Forward standard input and output to the node, for clients that connect over ssh
    #[command(hide = true)]
    DialStdio,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<ExitCode> {
    match command {
        Command::Df { filters, verbose, format } => usage(client, &filters, verbose, format.as_deref()).await?,
        Command::Prune { all, volumes, force, filters } => prune(client, all, volumes, force, filters).await?,
        Command::Info(args) => info(client, args).await?,
        Command::Events(args) => events(client, args).await?,
        Command::DialStdio => {
            forward_stdio(client).await?;
            // Exit directly, because a thread may still be blocked reading standard input.
            std::process::exit(0);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Forwards standard input and output to the node until it closes the connection.
async fn forward_stdio(client: &Client) -> Result<()> {
    let own = |fd: BorrowedFd<'_>| std::io::Result::Ok(File::from_std(fd.try_clone_to_owned()?.into()));
    let (mut input, mut output) = (own(std::io::stdin().as_fd())?, own(std::io::stdout().as_fd())?);
    let (mut answers, mut requests) = tokio::io::split(client.connect().await?);
    tokio::spawn(async move {
        let copied = tokio::io::copy(&mut input, &mut requests).await;
        copied.and(requests.shutdown().await)
    });
    tokio::io::copy(&mut answers, &mut output).await.context("the connection to the node failed")?;
    Ok(output.flush().await?)
}

/// Members of the response to `/system/df`, and their names in the table.
const USAGE_KINDS: [(&str, &str); 4] = [
    ("ImageUsage", "Images"),
    ("ContainerUsage", "Containers"),
    ("VolumeUsage", "Local Volumes"),
    ("BuildCacheUsage", "Build Cache"),
];

async fn usage(client: &Client, chosen: &[String], verbose: bool, format: Option<&str>) -> Result<()> {
    if let Some(other) = chosen.iter().find(|filter| !filter.starts_with("node=")) {
        anyhow::bail!("invalid filter {other:?}: write it like node=n2");
    }
    let usage = client.get("/system/df", &[("filters", &filters(chosen)?)]).await?;
    let size = |bytes: i64| human::decimal_size(bytes as f64);
    let row = |(field, name): &(&str, &str)| {
        let kind = usage.at(field);
        let (total, reclaimable) = (kind.number("TotalSize"), kind.number("Reclaimable"));
        let share = if total > 0 { format!(" ({}%)", reclaimable * 100 / total) } else { String::new() };
        json!({
            "Type": name, "TotalCount": kind.number("TotalCount").to_string(),
            "Active": kind.number("ActiveCount").to_string(), "Size": size(total),
            "Reclaimable": format!("{}{share}", size(reclaimable)),
        })
    };
    let list = List {
        headers: &[
            ("Type", "TYPE"),
            ("TotalCount", "TOTAL"),
            ("Active", "ACTIVE"),
            ("Size", "SIZE"),
            ("Reclaimable", "RECLAIMABLE"),
        ],
        table: &["Type", "TotalCount", "Active", "Size", "Reclaimable"],
        rows: USAGE_KINDS.iter().map(row).collect(),
    };
    list.print(&ListArgs { format: format.map(str::to_owned), ..ListArgs::default() }, "Type")?;
    if !verbose {
        return Ok(());
    }
    let mut rows = Vec::new();
    for image in usage.list("Images") {
        let names: Vec<&str> = image.list("RepoTags").iter().filter_map(Value::as_str).collect();
        rows.push(["image", &names.join(" "), &size(image.number("Size"))].map(str::to_owned).to_vec());
    }
    for container in usage.list("Containers") {
        let name = container.list("Names").first().and_then(Value::as_str).unwrap_or_default();
        rows.push(["container", &name[1..], &size(container.number("SizeRw"))].map(str::to_owned).to_vec());
    }
    for volume in usage.list("Volumes") {
        rows.push(["volume", volume.text("Name"), &size(volume.number("UsageData.Size"))].map(str::to_owned).to_vec());
    }
    line("")?;
    output::raw(output::table(["KIND", "NAME", "SIZE"].map(str::to_owned).to_vec(), rows).as_bytes())
}

async fn prune(client: &Client, all: bool, volumes: bool, force: bool, filter_args: Vec<String>) -> Result<()> {
    let images = if all { "all images without a container" } else { "all dangling images" };
    let with = if volumes { ", all anonymous volumes that no container uses" } else { "" };
    let warning = format!(
        "WARNING! This will remove all stopped containers, all networks that nothing uses{with}, {images} and the \
         unused build cache."
    );
    if !force && !confirmed(&warning)? {
        return Ok(());
    }
    let plain = filters(&filter_args)?;
    let of_images = filters(&[filter_args, vec![format!("dangling={}", !all)]].concat())?;
    let mut reclaimed = 0;
    for (path, filters, field) in [
        ("/containers/prune", &plain, "ContainersDeleted"),
        ("/networks/prune", &plain, "NetworksDeleted"),
        ("/volumes/prune", &plain, "VolumesDeleted"),
        ("/images/prune", &of_images, "ImagesDeleted"),
        ("/build/prune", &plain, "CachesDeleted"),
    ] {
        if path == "/volumes/prune" && !volumes {
            continue;
        }
        let answer = client.post(path, &[("filters", filters)], None).await?;
        reclaimed += answer.number("SpaceReclaimed");
        for deleted in answer.list(field) {
            match deleted.as_str() {
                Some(name) => line(format!("deleted: {name}"))?,
                None if deleted.text("Untagged").is_empty() => line(format!("deleted: {}", deleted.text("Deleted")))?,
                None => line(format!("untagged: {}", deleted.text("Untagged")))?,
            }
        }
    }
    line(format!("Total reclaimed space: {}", human::decimal_size(reclaimed as f64)))
}

/// The `--format` flag.
#[derive(Debug, clap::Args)]
pub(crate) struct FormatArgs {
    /// Format output: 'json' or a template
    #[arg(short, long)]
    format: Option<String>,
}

/// Flags of `skep events`.
#[derive(Debug, clap::Args)]
pub(crate) struct EventsArgs {
    /// Provide filter values, name=value, repeatable: type=service, event=create or service=web
    #[arg(short, long = "filter", value_name = "FILTER")]
    filters: Vec<String>,
    /// Show all events created since a time or an age, e.g. 10m
    #[arg(long, default_value = "")]
    since: String,
    /// Stream events until a time or an age
    #[arg(long, default_value = "")]
    until: String,
    /// Format output: 'json' or a template
    #[arg(long)]
    format: Option<String>,
}

/// Flags of `skep inspect`.
#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Format output: 'json' or a template
    #[arg(short, long)]
    format: Option<String>,
    /// Display total file sizes if the type is container
    #[arg(short, long)]
    size: bool,
    /// Only objects of this type
    #[arg(long = "type", value_parser = TYPES.map(|(name, ..)| name))]
    kind: Option<String>,
    /// Names or IDs
    #[arg(required = true)]
    names: Vec<String>,
}

/// Types of objects with their API paths, in the order in which a name is searched.
const TYPES: [(&str, &str, &str); 9] = [
    ("container", "/containers/", "/json"),
    ("image", "/images/", "/json"),
    ("network", "/networks/", ""),
    ("volume", "/volumes/", ""),
    ("service", "/services/", ""),
    ("task", "/tasks/", ""),
    ("node", "/nodes/", ""),
    ("secret", "/secrets/", ""),
    ("config", "/configs/", ""),
];

/// Inspects objects of any type.
pub(crate) async fn inspect(client: &Client, args: InspectArgs) -> Result<()> {
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    'names: for name in &args.names {
        for (_, before, after) in TYPES.iter().filter(|(kind, ..)| args.kind.as_deref().is_none_or(|k| k == *kind)) {
            let query = [("size", if args.size { "1" } else { "" })];
            match client.get(&format!("{before}{}{after}", escape(name)), &query).await {
                Ok(object) => {
                    found.push(object);
                    continue 'names;
                }
                // Outside a swarm, requests for swarm objects fail.
                Err(error) if is_absent(&error) => {}
                Err(error) => return Err(error),
            }
        }
        failed.push(format!("No such {}: {name}", args.kind.as_deref().unwrap_or("object")));
    }
    output::inspect(&found, args.format.as_deref())?;
    output::join_errors(failed)
}

fn is_absent(error: &anyhow::Error) -> bool {
    let refused = error.downcast_ref().and_then(skep_client::Error::status);
    refused.is_some_and(|refused| [StatusCode::NOT_FOUND, StatusCode::SERVICE_UNAVAILABLE].contains(&refused))
}

/// Prints information about the node and its swarm.
pub(crate) async fn info(client: &Client, args: FormatArgs) -> Result<()> {
    let info = client.get("/info", &[]).await?;
    if args.format.is_some() {
        return output::inspect(&[info], args.format.as_deref());
    }
    let swarm = &info["Swarm"];
    line("Client:")?;
    line(format!(" Version:    {}", env!("CARGO_PKG_VERSION")))?;
    line("\nServer:")?;
    line(format!(" Containers: {}", info.number("Containers")))?;
    line(format!("  Running: {}", info.number("ContainersRunning")))?;
    line(format!("  Stopped: {}", info.number("ContainersStopped")))?;
    line(format!(" Images: {}", info.number("Images")))?;
    line(format!(" Server Version: {}", info.text("ServerVersion")))?;
    line(format!(" Cgroup Version: {}", info.text("CgroupVersion")))?;
    line(format!(" Swarm: {}", swarm.text("LocalNodeState")))?;
    show_swarm(swarm)?;
    line(format!(" Kernel Version: {}", info.text("KernelVersion")))?;
    line(format!(" Operating System: {}", info.text("OperatingSystem")))?;
    line(format!(" OSType: {}", info.text("OSType")))?;
    line(format!(" Architecture: {}", info.text("Architecture")))?;
    line(format!(" CPUs: {}", info.number("NCPU")))?;
    line(format!(" Total Memory: {}", human::binary_size(info.number("MemTotal") as f64)))?;
    line(format!(" Name: {}", info.text("Name")))?;
    line(format!(" ID: {}", info.text("ID")))?;
    line(format!(" Skep Root Dir: {}", info.text("DockerRootDir")))?;
    for entry in info.list("DriverStatus") {
        if entry[0] == "Docker's paths" {
            line(format!(" Docker's paths: {}", entry[1].as_str().unwrap_or_default()))?;
        }
    }
    for warning in info.list("Warnings") {
        output::note(warning.as_str().unwrap_or_default());
    }
    Ok(())
}

fn show_swarm(swarm: &Value) -> Result<()> {
    if !swarm.text("Error").is_empty() {
        line(format!("  Error: {}", rename_commands(swarm.text("Error"))))?;
    }
    if swarm.text("LocalNodeState") != "active" {
        return Ok(());
    }
    line(format!("  NodeID: {}", swarm.text("NodeID")))?;
    line(format!("  Is Manager: {}", swarm["ControlAvailable"]))?;
    if swarm["Cluster"].is_object() {
        let cluster = &swarm["Cluster"];
        line(format!("  ClusterID: {}", cluster.text("ID")))?;
        line(format!("  Managers: {}", swarm.number("Managers")))?;
        line(format!("  Nodes: {}", swarm.number("Nodes")))?;
        line(format!("  Data Path Port: {}", cluster.number("DataPathPort")))?;
        let limit = cluster.number("Spec.Orchestration.TaskHistoryRetentionLimit");
        line(format!("  Orchestration:\n   Task History Retention Limit: {limit}"))?;
        let heartbeat = human::duration(cluster.number("Spec.Dispatcher.HeartbeatPeriod"));
        line(format!("  Dispatcher:\n   Heartbeat Period: {heartbeat}"))?;
        let expiry = human::duration(cluster.number("Spec.CAConfig.NodeCertExpiry"));
        line(format!("  CA Configuration:\n   Expiry Duration: {expiry}"))?;
    }
    line(format!("  Node Address: {}", swarm.text("NodeAddr")))?;
    let mut managers: Vec<&str> = swarm.list("RemoteManagers").iter().map(|m| m.text("Addr")).collect();
    managers.sort_unstable();
    line("  Manager Addresses:")?;
    managers.iter().try_for_each(|address| line(format!("   {address}")))
}

/// Prints the versions of the client and the daemon. The client's version is printed even if the daemon does not respond.
pub(crate) async fn version(client: &Client, args: FormatArgs) -> Result<()> {
    let version = skep_daemon::version();
    let own = json!({
        "Version": version.version, "GitCommit": version.commit, "Os": "linux", "Arch": architecture(),
        "WireVersion": version.wire_version.to_string(), "DiskVersion": version.disk_version.to_string(),
    });
    let server = client.get("/version", &[]).await;
    if args.format.is_some() {
        let both = json!({ "Client": own, "Server": server.as_ref().ok() });
        output::inspect(&[both], args.format.as_deref())?;
        return server.map(drop);
    }
    line(format!("Client:\n Version:           {}", own.text("Version")))?;
    if !version.commit.is_empty() {
        line(format!(" Git commit:        {}", version.commit))?;
    }
    line(format!(" OS/Arch:           linux/{}", own.text("Arch")))?;
    let server = server?;
    line(format!("\nServer: {}", server.text("Platform.Name")))?;
    line(format!(" Version:           {}", server.text("Version")))?;
    line(format!(
        " API version:       {} (minimum version {})",
        server.text("ApiVersion"),
        server.text("MinAPIVersion")
    ))?;
    if !server.text("GitCommit").is_empty() {
        line(format!(" Git commit:        {}", server.text("GitCommit")))?;
    }
    let engine = server.list("Components").first().cloned().unwrap_or_default();
    if !engine.text("Details.WireVersion").is_empty() {
        let (wire, disk) = (engine.text("Details.WireVersion"), engine.text("Details.DiskVersion"));
        line(format!(" Formats:           wire {wire}, disk {disk}"))?;
    }
    line(format!(" OS/Arch:           {}/{}", server.text("Os"), server.text("Arch")))
}

/// This program's architecture, with the API's name for it.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Prints events until the stream ends.
pub(crate) async fn events(client: &Client, args: EventsArgs) -> Result<()> {
    let filter_args = filters(&args.filters)?;
    let (since, until) = (parse::timestamp(&args.since)?, parse::timestamp(&args.until)?);
    let query = [("filters", filter_args.as_str()), ("since", since.as_str()), ("until", until.as_str())];
    let template = match args.format.as_deref() {
        None | Some("" | "json") => None,
        Some(format) => Some(Template::parse(format)?),
    };
    let mut stream = client.stream("/events", &query).await?;
    let mut buffer = Vec::new();
    while let Some(piece) = stream.next().await {
        buffer.extend_from_slice(&piece?);
        while let Some(end) = buffer.iter().position(|b| *b == b'\n') {
            let event: Value = serde_json::from_slice(&buffer[..end])?;
            buffer.drain(..=end);
            match &template {
                Some(template) => {
                    output::check_fields(template, &event)?;
                    line(template.render(&event)?)?;
                }
                None if args.format.as_deref() == Some("json") => line(event.to_string())?,
                None => line(event_line(&event))?,
            }
        }
    }
    Ok(())
}

fn event_line(event: &Value) -> String {
    let time = jiff::Timestamp::from_nanosecond(i128::from(event.number("timeNano"))).unwrap_or_default();
    let time = jiff::fmt::temporal::DateTimePrinter::new().precision(Some(9)).timestamp_to_string(&time);
    let attributes = event.at("Actor.Attributes").as_object().cloned().unwrap_or_default();
    let attributes: Vec<String> =
        attributes.iter().map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default())).collect();
    let mut text = format!("{time} {} {} {}", event.text("Type"), event.text("Action"), event.text("Actor.ID"));
    if !attributes.is_empty() {
        text.push_str(&format!(" ({})", attributes.join(", ")));
    }
    text
}
