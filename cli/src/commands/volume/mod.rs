//! `skep volume`: manages volumes.

mod backup;

use anyhow::Result;
use clap::Subcommand;
use skep_client::system::ObjectKind;
use skep_client::{Client, Filters};
use skep_model::docker::VolumeCreateRequest;
use skep_model::volume::Volume;

use crate::flags::parse;
use crate::ui::output::{ListArgs, line};
use crate::ui::table::Table;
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
        #[arg(long = "label")]
        labels: Vec<String>,
        /// Set driver specific options: type, o, device
        #[arg(short, long = "opt")]
        options: Vec<String>,
        /// Name (default: a random one)
        #[arg(default_value = "")]
        name: String,
    },
    /// Back up a volume: encrypted, and only what has changed. restic can read the repository, too
    Backup(backup::BackupArgs),
    /// List the backups of a volume
    Backups(backup::ListArgs),
    /// Restore a backup into a new or empty volume
    Restore(backup::RestoreArgs),
    /// List volumes
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        list: ListArgs,
        /// On a manager: list the volumes of all nodes, such as n2/data (default: those of this node)
        #[arg(short, long)]
        all: bool,
    },
    /// Display detailed information on one or more volumes
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Volumes; one of another node is called n2/data
        #[arg(required = true)]
        volumes: Vec<String>,
    },
    /// Remove one or more volumes
    #[command(visible_alias = "remove")]
    Rm {
        /// Do not error if the volume does not exist
        #[arg(short, long)]
        force: bool,
        /// Volumes
        #[arg(required = true)]
        volumes: Vec<String>,
    },
    /// Remove unused volumes
    Prune {
        /// Also remove volumes that have a name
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
        Command::Backup(args) => backup::back_up(client, args).await,
        Command::Backups(args) => backup::list(client, &args).await,
        Command::Restore(args) => backup::restore(client, args).await,
        Command::Ls { list, all } => ls(client, &list, all).await,
        Command::Inspect { format, volumes } => {
            batch::inspect(client, ObjectKind::Volume, &volumes, format.as_deref()).await
        }
        Command::Rm { force, volumes } => batch::change(&volumes, |volume| api.remove(volume, force)).await,
        Command::Prune { all, filters, force } => {
            let which = if all { "all volumes" } else { "anonymous volumes" };
            if !force && !prompt::confirmed(&format!("WARNING! This will remove {which} that no container uses."))? {
                return Ok(());
            }
            let filters = Filters::parse(&filters)?;
            let pruned = api.prune(&if all { filters.with("all", "true") } else { filters }).await?;
            pruned.volumes_deleted.iter().flatten().try_for_each(line)?;
            line(format!("Total reclaimed space: {}", human::decimal_size(pruned.space_reclaimed.unwrap_or(0) as f64)))
        }
    }
}

async fn ls(client: &Client, args: &ListArgs, all: bool) -> Result<()> {
    let filters = Filters::parse(&args.filters)?;
    let list = client.volumes().list(&if all { filters.with("scope", "swarm") } else { filters }).await?;
    // Docker has no such column, so it is shown only if it has a value.
    let has_backups = list.volumes.iter().any(|volume| volume.status.is_some());
    let last_backup = |volume: &Volume| volume.status.as_ref().map(|status| backup::summary(&status.backup));
    let mut table = Table::new(&list.volumes);
    table.column("Driver", "DRIVER", |volume| &volume.driver).low_priority();
    table.column("Name", "VOLUME NAME", |volume| &volume.name).key().essential().shortens_to(32);
    table.column("Mountpoint", "MOUNTPOINT", |volume| &volume.mountpoint).hidden();
    table.column("Scope", "SCOPE", |volume| &volume.scope).hidden();
    table.labels(|volume| volume.labels.as_ref());
    table.column("Backup", "LAST BACKUP", last_backup).shown_if(has_backups).tone(backup::summary_tone);
    table.print(args)
}
