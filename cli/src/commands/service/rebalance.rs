//! `skep service rebalance`: spreads the tasks of services over the nodes again.

use anyhow::Result;
use skep_client::Client;
use skep_client::services::ServiceSpecExt;
use skep_model::service::{Rebalance, RebalanceQuery, ServiceMoves};

use super::{WaitFlags, wait};
use crate::ui::names::NameCache;
use crate::ui::output::{error_text, join_errors, line};
use crate::ui::progress::{Changed, Interrupted, Operation};

/// Flags of `rebalance`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    waiting: WaitFlags,
    /// Rebalance all services, and also even out the total number of tasks per node
    #[arg(long, conflicts_with = "services")]
    all: bool,
    /// Only show which tasks would move
    #[arg(long)]
    dry_run: bool,
    /// Names or IDs of the services
    #[arg(required_unless_present = "all")]
    services: Vec<String>,
}

pub(super) async fn run(client: &Client, args: &Args) -> Result<()> {
    let query = RebalanceQuery { dry_run: args.dry_run };
    let mut named = Vec::new();
    for service in &args.services {
        named.push(client.services().get(service).await?);
    }
    let mut services = if args.all { client.services().rebalance_all(query).await? } else { Vec::new() };
    for service in named {
        let Rebalance { moves, reason } = client.services().rebalance(&service.id, query).await?;
        services.push(ServiceMoves { name: service.spec.name().to_owned(), id: service.id, moves, reason });
    }
    let mut names = NameCache::new(client, true);
    let (mut moving, mut failed) = (Vec::new(), Vec::new());
    for ServiceMoves { id, name, moves, reason } in services {
        match moves.as_slice() {
            [] if reason.is_empty() => line(format!("{name}: its tasks are spread evenly"))?,
            [] if args.all => line(format!("{name}: no task moves: {reason}"))?,
            [] => failed.push(format!("no task of service {name} moves: {reason}")),
            moves => {
                for task in moves {
                    let (from, to) = (names.node(&task.from).await, names.node(&task.to).await);
                    line(format!("{name}.{}: {from} -> {to}", task.slot))?;
                }
                moving.push((id, name));
            }
        }
    }
    for (id, name) in moving.into_iter().filter(|_| !args.dry_run) {
        match wait(client, args.waiting, &Changed { id, revision: None }, Operation::Rebalance).await {
            Err(error) if error.is::<Interrupted>() => return Err(error),
            result => failed.extend(result.err().map(|error| format!("{name}: {}", error_text(&error)))),
        }
    }
    join_errors(failed)
}
