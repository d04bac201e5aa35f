//! `skep service failures`: the last failures of a service, with the end of their logs.

use anyhow::Result;
use skep_client::Client;

use crate::ui::{changes, failure, human, output, table};

/// Flags of `failures`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print a line for each failure: json, or a template: '{{.ExitCode}}'
    #[arg(long)]
    format: Option<String>,
    /// Name or ID of the service. For a removed service, use its name
    service: String,
}

pub(super) async fn print(client: &Client, args: &Args) -> Result<()> {
    let failures = client.services().failures(&args.service).await?;
    if let Some(format) = args.format.as_deref().filter(|format| *format != "table") {
        return table::items(&failures, format);
    }
    if failures.is_empty() {
        return output::line(format!("no failure of service {} is recorded", args.service));
    }
    let texts = failures.iter().map(|found| {
        let when = format!("{} UTC, {}", human::time_in_zone(&found.at, "UTC"), human::ago(&found.at).to_lowercase());
        failure::recorded(&when, found, changes::width())
    });
    output::text(&texts.collect::<Vec<_>>().join("\n"))
}
