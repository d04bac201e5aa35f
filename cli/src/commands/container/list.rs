//! `skep container ls` and `skep ps`.

use anyhow::Result;
use itertools::Itertools as _;
use skep_client::containers::ListOptions;
use skep_client::{Client, Filters};
use skep_common::image_name::Parts;
use skep_model::docker::{ContainerSummary, PortSummary};

use crate::ui::human;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;
use crate::ui::table::Table;

/// The characters of a command that Docker shows without `--no-trunc`.
const MAX_COMMAND: usize = 20;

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

/// Lists containers.
pub(crate) async fn ls(client: &Client, args: LsArgs) -> Result<()> {
    let options = ListOptions { filters: Filters::parse(&args.list.filters)?, all: args.all, limit: args.last };
    let containers = client.containers().list(&options).await?;
    let (args, length) = (&args.list, args.list.max_chars(MAX_COMMAND));
    let mut table = Table::new(&containers);
    table.column("ID", "CONTAINER ID", |container| container.id.as_deref().map(|id| args.id(id))).low_priority();
    table
        .column("Image", "IMAGE", |container| container.image.as_deref().map(|name| image(name, args)))
        .shortens_to(14)
        .keeps_end();
    table.column("Command", "COMMAND", |container| command(container, length)).low_priority().grows_from(MAX_COMMAND);
    table.column("CreatedAt", "CREATED AT", |container| human::date_unix(container.created.unwrap_or(0))).hidden();
    table.column("RunningFor", "CREATED", |container| human::ago_unix(container.created.unwrap_or(0))).low_priority();
    table.column("Status", "STATUS", |container| &container.status).essential().shortens_to(16).tone(Tone::of_state);
    table.column("State", "STATE", |container| container.state).hidden();
    table.column("Ports", "PORTS", |container| container.ports.iter().flatten().map(port).join(", ")).shortens_to(21);
    table.column("Names", "NAMES", names).essential().shortens_to(18);
    table.labels(|container| container.labels.as_ref());
    table.column("Networks", "NETWORKS", networks).hidden();
    table.column("Mounts", "MOUNTS", mounts).hidden();
    table.print(args)
}

fn image<'a>(image: &'a str, args: &ListArgs) -> &'a str {
    match Parts::of(image) {
        _ if args.no_trunc => image,
        // An image without a name.
        Parts { repository: "sha256", .. } => human::short_id(image),
        parts => parts.name,
    }
}

fn command(container: &ContainerSummary, length: usize) -> String {
    format!("\"{}\"", human::ellipsis(container.command.as_deref().unwrap_or_default(), length))
}

fn names(container: &ContainerSummary) -> String {
    container.names.iter().flatten().map(|name| name.trim_start_matches('/')).join(",")
}

fn networks(container: &ContainerSummary) -> String {
    let networks = container.network_settings.iter().flat_map(|settings| &settings.networks).flatten();
    networks.map(|(name, _)| name).sorted().join(",")
}

/// The names of the volumes, and the sources of other mounts.
fn mounts(container: &ContainerSummary) -> String {
    let mounts = container.mounts.iter().flatten();
    mounts
        .filter_map(|mount| mount.name.as_deref().filter(|name| !name.is_empty()).or(mount.source.as_deref()))
        .join(",")
}

fn port(port: &PortSummary) -> String {
    let inner = format!("{}/{}", port.private_port, port.typ.as_ref().map_or("", AsRef::as_ref));
    match (port.public_port, port.ip.as_deref().unwrap_or_default()) {
        (None | Some(0), _) => inner,
        (Some(public), ipv6) if ipv6.contains(':') => format!("[{ipv6}]:{public}->{inner}"),
        (Some(public), address) => format!("{address}:{public}->{inner}"),
    }
}
