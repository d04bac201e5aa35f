//! `skep container`: inspects and prunes containers, and shows their logs. The other commands have modules of their
//! own.

mod attach;
mod copy;
mod create;
pub(crate) mod lifecycle;
mod list;
mod stats;
mod top;
mod usage;

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use skep_client::containers::ContainerExt as _;
use skep_client::services::ServiceSpecExt as _;
use skep_client::system::ObjectKind;
use skep_client::{Client, Filters};
use skep_model::docker::ContainerInspectResponse;

use crate::ui::logs::{self, LogFlags, LogSource};
use crate::ui::{batch, output, prompt, terminal};
pub(crate) use list::{LsArgs, ls};

/// The digits of an id that lists show.
const SHORT_ID: usize = 12;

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
    Lifecycle(lifecycle::Command),
}

/// Flags of `logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogsArgs {
    #[command(flatten)]
    flags: LogFlags,
    /// Container, task (web.1), or service
    container: String,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command, node_flags: &[OsString]) -> Result<ExitCode> {
    match command {
        Command::Lifecycle(command) => return lifecycle::run(client, command, node_flags).await,
        Command::Prune { filters, force } => {
            if force || prompt::confirmed("WARNING! This will remove all stopped containers.")? {
                let pruned = client.containers().prune(&Filters::parse(&filters)?).await?;
                pruned.containers_deleted.iter().flatten().try_for_each(output::line)?;
            }
        }
        Command::Ls(args) => ls(client, args).await?,
        Command::Inspect { format, containers } => {
            batch::inspect(client, ObjectKind::Container, &containers, format.as_deref()).await?;
        }
        Command::Logs(args) => logs(client, args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the logs of one container, or those of a service.
pub(crate) async fn logs(client: &Client, args: LogsArgs) -> Result<()> {
    let name = args.container;
    let found = client.containers().get(&name).await;
    // A name such as `db` is also the beginning of some ids.
    let is_named = |container: &ContainerInspectResponse| {
        container.name.as_deref().and_then(|own| own.strip_prefix('/')) == Some(name.as_str()) || name.len() >= SHORT_ID
    };
    if !found.as_ref().is_ok_and(|container| is_named(container) || !container.id().starts_with(&name))
        && let Ok(service) = client.services().get(&name).await
        && service.spec.name() == name
    {
        return Box::pin(logs::print(client, &[LogSource::Service(&service)], &args.flags.into())).await;
    }
    let container = found?;
    terminal::print(client.containers().logs(&container, &args.flags.options()?).await?).await
}
