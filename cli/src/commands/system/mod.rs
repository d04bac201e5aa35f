//! `skep system` with `info`, `events`, `df` and `prune`; `skep inspect` and `skep version`.

mod disk;
mod events;
mod info;

use anyhow::{Context, Result};
use clap::Subcommand;
use http::StatusCode;
use skep_client::Client;
use skep_client::system::ObjectKind;
use tokio::fs::File;
use tokio::io::AsyncWriteExt;

use crate::platform;
use crate::ui::output;
pub(crate) use events::{EventsArgs, events};
pub(crate) use info::{FormatArgs, info, version};

/// Show disk usage, events and information, and remove unused data
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show disk usage
    Df {
        /// Show the disk usage of another node: node=NAME. Works only on a manager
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
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Df { filters, verbose, format } => disk::usage(client, &filters, verbose, format.as_deref()).await,
        Command::Prune { all, volumes, force, filters } => disk::prune(client, all, volumes, force, &filters).await,
        Command::Info(args) => info(client, args).await,
        Command::Events(args) => events(client, args).await,
        Command::DialStdio => {
            forward_stdio(client).await?;
            // Exit directly, because a thread may still be blocked reading standard input.
            std::process::exit(0);
        }
    }
}

/// Forwards standard input and output to the node until it closes the connection.
async fn forward_stdio(client: &Client) -> Result<()> {
    let mut input = File::from_std(platform::duplicate(std::io::stdin())?);
    let mut output = File::from_std(platform::duplicate(std::io::stdout())?);
    let (mut answers, mut requests) = tokio::io::split(client.connect().await?);
    tokio::spawn(async move {
        let copied = tokio::io::copy(&mut input, &mut requests).await;
        copied.and(requests.shutdown().await)
    });
    tokio::io::copy(&mut answers, &mut output).await.context("the connection to the node failed")?;
    Ok(output.flush().await?)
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
    #[arg(long = "type", value_parser = ObjectKind::ALL.map(<&'static str>::from))]
    kind: Option<String>,
    /// Names or IDs
    #[arg(required = true)]
    names: Vec<String>,
}

/// Inspects objects of any type.
pub(crate) async fn inspect(client: &Client, args: InspectArgs) -> Result<()> {
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    'names: for name in &args.names {
        for kind in ObjectKind::ALL
            .into_iter()
            .filter(|kind| args.kind.as_deref().is_none_or(|wanted| wanted == kind.to_string()))
        {
            match client.system().inspect(kind, name, args.size).await {
                Ok(object) => {
                    found.push(object);
                    continue 'names;
                }
                // Outside a swarm, requests for swarm objects fail.
                Err(error) if error.is_not_found() || error.status() == Some(StatusCode::SERVICE_UNAVAILABLE) => {}
                Err(error) => return Err(error.into()),
            }
        }
        failed.push(format!("No such {}: {name}", args.kind.as_deref().unwrap_or("object")));
    }
    output::inspect(&found, args.format.as_deref())?;
    output::join_errors(failed)
}
