//! `skep audit`: shows who has changed what, and what was refused.

use anyhow::Result;
use skep_client::Client;
use skep_model::access::{AuditQuery, AuditRecord};

use crate::ui::human;
use crate::ui::style::Tone;
use crate::ui::table::Table;

/// Flags of `audit`.
#[derive(Debug, clap::Args)]
pub(crate) struct AuditFlags {
    /// Only show entries since a timestamp or relative time (e.g. 2h or 2026-05-01T12:00:00Z)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only show requests from this token, service or user
    #[arg(long, value_name = "NAME")]
    actor: Option<String>,
    /// Only show requests for this stack
    #[arg(long)]
    stack: Option<String>,
    /// Only show requests that were denied because of an invalid token or missing permissions
    #[arg(long)]
    refused: bool,
    /// Number of entries to show from the end of the log
    #[arg(short = 'n', long, value_name = "NUMBER")]
    tail: Option<usize>,
    /// Format the output: "json", or a Go template
    #[arg(long)]
    format: Option<String>,
}

pub(crate) async fn run(client: &Client, flags: AuditFlags) -> Result<()> {
    let [since, actor, stack] = [flags.since, flags.actor, flags.stack].map(Option::unwrap_or_default);
    let mut entries = client.access().audit(&AuditQuery { since, actor, stack, refused: flags.refused }).await?;
    entries.drain(..flags.tail.map_or(0, |tail| entries.len().saturating_sub(tail)));
    let mut table = Table::new(&entries);
    table.column("Time", "TIME", |entry| human::date(&entry.at));
    table
        .column("Actor", "WHO", |entry| if entry.actor.is_empty() { "(unknown)" } else { entry.actor.as_str() })
        .essential();
    table.column("Source", "FROM", |entry| &entry.source).low_priority();
    table.column("Node", "NODE", |entry| &entry.node).low_priority();
    table.column("Request", "REQUEST", |entry| &entry.request).essential();
    table.column("Object", "OBJECT", |entry| &entry.object);
    table.column("Stack", "STACK", |entry| &entry.stack).low_priority();
    table.column("Status", "STATUS", |entry| u64::from(entry.status)).hidden();
    table.column("Result", "RESULT", result).tone(|result| if result.trim() == "ok" { Tone::Good } else { Tone::Bad });
    table.print_as(flags.format.as_deref())
}

fn result(entry: &AuditRecord) -> String {
    match entry.status {
        _ if !entry.refusal.is_empty() => format!("refused: {}", entry.refusal.replace("access denied: ", "")),
        0 => "unknown: the client left".to_owned(),
        1..400 => "ok".to_owned(),
        status => format!("failed ({status})"),
    }
}
