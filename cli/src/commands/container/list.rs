//! `skep container ls` and `skep ps`.

use anyhow::Result;
use serde::Serialize;
use skep_client::containers::ListOptions;
use skep_client::{Client, Filters};
use skep_image::reference::Parts;
use skep_model::docker::{ContainerSummary, PortSummary};

use crate::ui::human;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;
use crate::ui::table::{Column, Labels, Priority, Table};

/// The characters of a command that a list shows without `--no-trunc`.
const MAX_COMMAND: usize = 20;

const COLUMNS: [Column; 11] = [
    Column::new("ID", "CONTAINER ID"),
    Column::new("Image", "IMAGE").shortens_to(14),
    Column::new("Command", "COMMAND").priority(Priority::Low),
    Column::new("CreatedAt", "CREATED AT").hidden(),
    Column::new("RunningFor", "CREATED").priority(Priority::Low),
    Column::new("Status", "STATUS").priority(Priority::Essential).tone(Tone::of_state),
    Column::new("State", "STATE").hidden(),
    Column::new("Ports", "PORTS").shortens_to(21),
    Column::new("Names", "NAMES").priority(Priority::Essential).shortens_to(18),
    Column::new("Labels", "LABELS").hidden(),
    Column::new("Networks", "NETWORKS").hidden(),
];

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

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerRow {
    #[serde(rename = "ID")]
    id: String,
    image: String,
    command: String,
    created_at: String,
    running_for: String,
    status: String,
    state: String,
    ports: String,
    names: String,
    labels: Labels,
    networks: String,
}

/// Lists containers.
pub(crate) async fn ls(client: &Client, args: LsArgs) -> Result<()> {
    let options = ListOptions { filters: Filters::parse(&args.list.filters)?, all: args.all, limit: args.last };
    let containers = client.containers().list(&options).await?;
    let rows: Vec<ContainerRow> = containers.into_iter().map(|container| row(container, args.list.no_trunc)).collect();
    Table::new(&COLUMNS, &rows).labels(|row| &row.labels).print(&args.list)
}

fn row(container: ContainerSummary, full: bool) -> ContainerRow {
    let [id, image, command] = [container.id, container.image, container.command].map(Option::unwrap_or_default);
    let image = match Parts::of(&image) {
        _ if full => &image,
        // An image without a name.
        Parts { repository: "sha256", .. } => human::short_id(&image),
        parts => parts.name,
    };
    let created = container.created.unwrap_or_default();
    let ports: Vec<String> = container.ports.iter().flatten().map(port).collect();
    let names: Vec<&str> = container.names.iter().flatten().map(|name| name.trim_start_matches('/')).collect();
    let networks = container.network_settings.and_then(|settings| settings.networks).unwrap_or_default();
    let mut networks: Vec<String> = networks.into_keys().collect();
    networks.sort();
    ContainerRow {
        id: if full { &id } else { human::short_id(&id) }.to_owned(),
        image: image.to_owned(),
        command: format!("\"{}\"", if full { command } else { human::ellipsis(&command, MAX_COMMAND) }),
        created_at: created.to_string(),
        running_for: human::ago_unix(created),
        status: container.status.unwrap_or_default(),
        state: container.state.map(|state| state.to_string()).unwrap_or_default(),
        ports: ports.join(", "),
        names: names.join(","),
        labels: container.labels.into_iter().flatten().collect(),
        networks: networks.join(","),
    }
}

fn port(port: &PortSummary) -> String {
    let inner = format!("{}/{}", port.private_port, port.typ.as_ref().map_or("", AsRef::as_ref));
    match (port.public_port, port.ip.as_deref().unwrap_or_default()) {
        (None | Some(0), _) => inner,
        (Some(public), ipv6) if ipv6.contains(':') => format!("[{ipv6}]:{public}->{inner}"),
        (Some(public), address) => format!("{address}:{public}->{inner}"),
    }
}
