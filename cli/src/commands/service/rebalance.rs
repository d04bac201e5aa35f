//! `skep service rebalance`: spreads the tasks of services over the nodes again.

use anyhow::{Result, bail};
use serde_json::Value;

use super::{Changed, WaitFlags, find, wait};
use crate::client::{Client, Untyped, escape};
use crate::ui::names::Names;
use crate::ui::output::{error_text, join_errors, line};
use crate::ui::progress::Operation;
use crate::value::At;

/// Flags of `rebalance`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    waiting: WaitFlags,
    /// All services
    #[arg(long, conflicts_with = "services")]
    all: bool,
    /// Only show which tasks would move
    #[arg(long)]
    dry_run: bool,
    /// Services
    #[arg(required_unless_present = "all")]
    services: Vec<String>,
}

pub(super) async fn run(client: &Client, args: &Args) -> Result<()> {
    let services = if args.all {
        client.get("/services", &[]).await?.as_array().cloned().unwrap_or_default()
    } else {
        let mut services = Vec::new();
        for service in &args.services {
            services.push(find(client, service).await?);
        }
        services
    };
    let mut names = Names::new(client, true);
    let mut moving = Vec::new();
    for service in &services {
        let (id, name) = (service.text("ID"), service.text("Spec.Name"));
        let query: &[(&str, &str)] = if args.dry_run { &[("dryRun", "true")] } else { &[] };
        let found = client.post(&format!("/services/{}/rebalance", escape(id)), query, None).await?;
        let (moves, reason) = (found.list("Moves"), found.text("Reason"));
        match moves {
            [] if reason.is_empty() => line(format!("{name}: its tasks are spread evenly"))?,
            [] if args.all => line(format!("{name}: no task moves: {reason}"))?,
            [] => bail!("no task of service {name} moves: {reason}"),
            moves => {
                for task in moves {
                    line(shown(name, task, &names.node(task.text("From")).await, &names.node(task.text("To")).await))?;
                }
                moving.push((id.to_owned(), name));
            }
        }
    }
    let mut failed = Vec::new();
    for (id, name) in moving.into_iter().filter(|_| !args.dry_run) {
        if let Err(error) = wait(client, args.waiting, &Changed { id, revision: 0 }, Operation::Rebalance).await {
            failed.push(format!("{name}: {}", error_text(&error)));
        }
    }
    join_errors(failed)
}

fn shown(service: &str, task: &Value, from: &str, to: &str) -> String {
    format!("{service}.{}: {from} -> {to}", task.number("Slot"))
}
