//! `skep container`: lists, inspects and prunes containers, and shows their logs.

pub(crate) mod copy;
pub(crate) mod create;
pub(crate) mod lifecycle;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::{Client, Untyped, escape, filters, is_not_found};
use crate::commands::container::lifecycle::Command as Lifecycle;
use crate::commands::network::confirmed;
use crate::streams::{Sink, read};
use crate::ui::human;
use crate::ui::logs::LogFlags;
use crate::ui::output::{self, List, ListArgs, error_text};
use crate::value::At;

/// Manage the containers of this node
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List containers
    #[command(visible_aliases = ["list", "ps"])]
    Ls(LsArgs),
    /// Display detailed information on one or more containers
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Containers
        #[arg(required = true)]
        containers: Vec<String>,
    },
    /// Fetch the logs of a container
    Logs(LogsArgs),
    /// Remove all stopped containers
    Prune {
        /// Do not prompt for confirmation
        #[arg(short, long)]
        force: bool,
        /// Provide filter values, e.g. until=10m
        #[arg(long = "filter")]
        filters: Vec<String>,
    },
    /// Commands that also exist without `container`.
    #[command(flatten)]
    Lifecycle(Lifecycle),
}

/// Flags of `ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    /// Show n last created containers (includes all states)
    #[arg(short = 'n', long)]
    last: Option<u64>,
}

/// Flags of `logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogsArgs {
    #[command(flatten)]
    flags: LogFlags,
    /// Container
    container: String,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<ExitCode> {
    match command {
        Command::Lifecycle(command) => return lifecycle::run(client, command).await,
        Command::Prune { filters: filter_args, force } => {
            if force || confirmed("WARNING! This will remove all stopped containers.")? {
                prune(client, &filter_args).await?;
            }
        }
        Command::Ls(args) => ls(client, args).await?,
        Command::Inspect { format, containers } => {
            let (mut found, mut failed) = (Vec::new(), Vec::new());
            for container in containers {
                match client.get(&format!("/containers/{}/json", escape(&container)), &[]).await {
                    Ok(value) => found.push(value),
                    Err(error) if is_not_found(&error) => failed.push(format!("No such container: {container}")),
                    Err(error) => failed.push(error_text(&error)),
                }
            }
            output::inspect(&found, format.as_deref())?;
            output::join_errors(failed)?;
        }
        Command::Logs(args) => logs(client, args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn prune(client: &Client, filter_args: &[String]) -> Result<()> {
    let pruned = client.post("/containers/prune", &[("filters", &filters(filter_args)?)], None).await?;
    pruned.list("ContainersDeleted").iter().filter_map(Value::as_str).try_for_each(output::line)
}

/// Lists containers.
pub(crate) async fn ls(client: &Client, args: LsArgs) -> Result<()> {
    let filter_args = filters(&args.list.filters)?;
    let limit = args.last.map(|n| n.to_string()).unwrap_or_default();
    let all = if args.all { "1" } else { "" };
    let containers =
        client.get("/containers/json", &[("filters", &filter_args), ("all", all), ("limit", &limit)]).await?;
    let full = args.list.no_trunc;
    let list = List {
        headers: &[
            ("ID", "CONTAINER ID"),
            ("Image", "IMAGE"),
            ("Command", "COMMAND"),
            ("CreatedAt", "CREATED AT"),
            ("RunningFor", "CREATED"),
            ("Status", "STATUS"),
            ("State", "STATE"),
            ("Ports", "PORTS"),
            ("Names", "NAMES"),
            ("Labels", "LABELS"),
            ("Networks", "NETWORKS"),
        ],
        table: &["ID", "Image", "Command", "RunningFor", "Status", "Ports", "Names"],
        rows: containers.as_array().into_iter().flatten().map(|c| row(c, full)).collect(),
    };
    list.print(&args.list, "ID")
}

fn row(container: &Value, full: bool) -> Value {
    let (id, command) = (container.text("Id"), container.text("Command"));
    let names: Vec<&str> =
        container.list("Names").iter().filter_map(Value::as_str).map(|n| n.trim_start_matches('/')).collect();
    let keys = |path: &str| {
        container.at(path).as_object().map(|m| m.keys().cloned().collect::<Vec<_>>().join(",")).unwrap_or_default()
    };
    let labels: Vec<String> = container
        .at("Labels")
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default()))
        .collect();
    let ports: Vec<String> = container.list("Ports").iter().map(port).collect();
    let image = container.text("Image");
    let image = match image.split_once('@') {
        _ if full => image,
        Some((name, _)) => name,
        // An image without a name.
        None if image.starts_with("sha256:") => human::short_id(image),
        None => image,
    };
    json!({
        "ID": if full { id } else { human::short_id(id) }, "Image": image,
        "Command": format!("\"{}\"", if full { command.to_owned() } else { human::ellipsis(command, 20) }),
        "CreatedAt": container.number("Created").to_string(), "RunningFor": human::ago(container.at("Created")),
        "Status": container.text("Status"), "State": container.text("State"), "Ports": ports.join(", "),
        "Names": names.join(","), "Labels": labels.join(","), "Networks": keys("NetworkSettings.Networks"),
    })
}

fn port(port: &Value) -> String {
    let inner = format!("{}/{}", port.number("PrivatePort"), port.text("Type"));
    match port.number("PublicPort") {
        0 => inner,
        public => match port.text("IP") {
            ipv6 if ipv6.contains(':') => format!("[{ipv6}]:{public}->{inner}"),
            address => format!("{address}:{public}->{inner}"),
        },
    }
}

/// Prints the logs of one container.
pub(crate) async fn logs(client: &Client, args: LogsArgs) -> Result<()> {
    let container = client.get(&format!("/containers/{}/json", escape(&args.container)), &[]).await?;
    let tty = container.at("Config.Tty").as_bool().unwrap_or(false);
    let query = args.flags.query()?;
    let query: Vec<(&str, &str)> = query.iter().map(|(n, v)| (*n, v.as_str())).collect();
    let path = format!("/containers/{}/logs", escape(container.text("Id")));
    let stream = client.stream(&path, &query).await?;
    read(stream, tty, async |sink: Sink, line: &[u8]| sink.write(line)).await
}
