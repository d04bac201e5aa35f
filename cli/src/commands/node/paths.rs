//! `skep node paths`.

use anyhow::Result;
use skep_client::Client;
use skep_model::paths::{NodePath, PathKind};

use crate::ui::style::Tone;
use crate::ui::table::{self, Table};

/// Flags of `paths`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Format output: json, or a template: '{{.From}} {{.To}} {{.Path}}'
    #[arg(long)]
    format: Option<String>,
    /// Only test the connections from this node
    node: Option<String>,
}

/// Prints one row for each ordered pair of nodes.
pub(super) async fn run(client: &Client, args: &Args) -> Result<()> {
    let from = match &args.node {
        Some(node) => Some(client.nodes().get(node).await?),
        None => None,
    };
    let paths = client.nodes().paths(from.as_ref()).await?;
    if let Some(format) = args.format.as_deref().filter(|format| *format != "table") {
        return table::items(&paths, format);
    }
    let mut table = Table::new(&paths);
    table.column("From", "FROM", |path| &path.from).essential();
    table.column("To", "TO", |path| &path.to).essential();
    table.column("Path", "PATH", kind).essential().tone(tone);
    table.column("RTT", "RTT", round_trip);
    table.column("Mtu", "MTU", |path| (path.mtu != 0).then_some(path.mtu));
    table.column("Problem", "PROBLEM", |path| &path.problem).essential();
    table.print_as(None)
}

fn kind(path: &NodePath) -> String {
    match path.path {
        PathKind::Direct => "direct".to_owned(),
        PathKind::Relayed => format!("relayed via {}", path.relay),
        PathKind::Broken => "broken".to_owned(),
    }
}

fn tone(kind: &str) -> Tone {
    match kind.trim() {
        "direct" => Tone::Good,
        "broken" => Tone::Bad,
        _ => Tone::Plain,
    }
}

fn round_trip(path: &NodePath) -> Option<String> {
    (path.path != PathKind::Broken).then(|| format!("{:.2}ms", path.round_trip_ns as f64 / 1e6))
}
