//! `skep volume`: manages volumes.

mod backup;
mod inspect;
mod list;
mod moves;
mod recover;

use anyhow::Result;
use clap::Subcommand;
use skep_client::{Client, Filters};
use skep_model::docker::VolumeCreateRequest;

use crate::flags::parse;
use crate::ui::output::{ListArgs, line};
use crate::ui::{batch, human, prompt};

/// Manage volumes
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a volume
    Create {
        /// Specify volume driver name
        #[arg(short, long, default_value = "local")]
        driver: String,
        /// Set metadata for a volume
        #[arg(long = "label", value_parser = parse::label)]
        labels: Vec<String>,
        /// Set driver specific options: type, o, device
        #[arg(short, long = "opt")]
        options: Vec<String>,
        /// Name (default: a random one)
        #[arg(default_value = "")]
        name: String,
    },
    /// Recover a lost volume from its newest copy or backup
    Recover(recover::Args),
    /// Move a volume to another node. Its services stop only while the last changes are copied
    Move(moves::Args),
    /// List volumes
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        list: ListArgs,
        /// List the volumes of all nodes as NODE/NAME, including old copies. Works only on a manager
        #[arg(short, long)]
        all: bool,
    },
    /// Display detailed information on one or more volumes. A manager also lists their copies
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Names of the volumes. Use NODE/NAME for a volume on another node
        #[arg(required = true)]
        volumes: Vec<String>,
    },
    /// Remove one or more volumes
    #[command(visible_alias = "remove")]
    Rm {
        /// Do not error if the volume does not exist, and remove a retained copy even if it may be the last one
        #[arg(short, long)]
        force: bool,
        /// Names of the volumes. Use NODE/NAME for a volume on another node. If you remove a missing volume, its tasks
        /// start with an empty one
        #[arg(required = true)]
        volumes: Vec<String>,
    },
    /// Remove unused volumes
    Prune {
        /// Also remove named volumes, unless they belong to an existing service or stack
        #[arg(short, long)]
        all: bool,
        /// Do not prompt for confirmation
        #[arg(short, long)]
        force: bool,
        /// Provide filter values, e.g. label=tier
        #[arg(long = "filter")]
        filters: Vec<String>,
    },
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    let api = client.volumes();
    match command {
        Command::Create { driver, labels, options, name } => {
            let request = VolumeCreateRequest {
                name: Some(name),
                driver: Some(driver),
                driver_opts: Some(parse::pairs(&options)),
                labels: Some(parse::pairs(&labels)),
                cluster_volume_spec: None,
            };
            line(api.create(&request).await?.name)
        }
        Command::Recover(args) => recover::run(client, args).await,
        Command::Move(args) => moves::run(client, args).await,
        Command::Ls { list, all } => list::run(client, &list, all).await,
        Command::Inspect { format, volumes } => inspect::run(client, &volumes, format.as_deref()).await,
        Command::Rm { force, volumes } => batch::change(&volumes, |volume| api.remove(volume, force)).await,
        Command::Prune { all, filters, force } => {
            let which = match all {
                true => "all volumes that no container or service uses, also the data of removed stacks",
                false => "anonymous volumes that no container uses",
            };
            if !force && !prompt::confirmed(&format!("WARNING! This will remove {which}."))? {
                return Ok(());
            }
            let filters = Filters::parse(&filters)?;
            let pruned = api.prune(&if all { filters.with("all", "true") } else { filters }).await?;
            pruned.volumes_deleted.iter().flatten().try_for_each(line)?;
            line(format!("Total reclaimed space: {}", human::decimal_size(pruned.space_reclaimed.unwrap_or(0) as f64)))
        }
    }
}
