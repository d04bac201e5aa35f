//! `skep volume`: manages volumes.

pub(crate) mod backup;

use anyhow::Result;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::{Client, Untyped, escape, filters};
use crate::commands::network::confirmed;
use crate::commands::volume::backup as volume_backup;
use crate::flags::parse;
use crate::ui::human;
use crate::ui::output::{self, List, ListArgs, error_text, line};
use crate::value::At;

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
    Backup(volume_backup::BackupArgs),
    /// List the backups of a volume
    Backups(volume_backup::Repository),
    /// Restore a backup into a new or empty volume
    Restore(volume_backup::RestoreArgs),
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
    match command {
        Command::Create { driver, labels, options, name } => {
            let body = json!({
                "Name": name, "Driver": driver, "Labels": parse::pairs(&labels), "DriverOpts": parse::pairs(&options),
            });
            line(client.post("/volumes/create", &[], Some(&body)).await?.text("Name"))
        }
        Command::Backup(args) => volume_backup::back_up(client, args).await,
        Command::Backups(repository) => volume_backup::list(client, repository).await,
        Command::Restore(args) => volume_backup::restore(client, args).await,
        Command::Ls { list: mut args, all } => {
            if all {
                args.filters.push("scope=swarm".to_owned());
            }
            let volumes = client.get("/volumes", &[("filters", &filters(&args.filters)?)]).await?;
            // Docker has no such column, so it is shown only if it has a value.
            let has_backups = volumes.list("Volumes").iter().any(|volume| !volume.at("Status.Backup").is_null());
            let list = List {
                headers: &[
                    ("Driver", "DRIVER"),
                    ("Name", "VOLUME NAME"),
                    ("Mountpoint", "MOUNTPOINT"),
                    ("Scope", "SCOPE"),
                    ("Labels", "LABELS"),
                    ("Backup", "LAST BACKUP"),
                ],
                table: if has_backups { &["Driver", "Name", "Backup"] } else { &["Driver", "Name"] },
                rows: volumes.list("Volumes").iter().map(row).collect(),
            };
            list.print(&args, "Name")
        }
        Command::Inspect { format, volumes } => inspect(client, format.as_deref(), &volumes).await,
        Command::Rm { force, volumes } => {
            let mut failed = Vec::new();
            for volume in volumes {
                let query = [("force", if force { "1" } else { "" })];
                match client.delete(&format!("/volumes/{}", escape(&volume)), &query).await {
                    Ok(_) => line(&volume)?,
                    Err(error) => failed.push(error_text(&error)),
                }
            }
            output::join_errors(failed)
        }
        Command::Prune { all, filters: mut wanted, force } => {
            let which = if all { "all volumes" } else { "anonymous volumes" };
            if !force && !confirmed(&format!("WARNING! This will remove {which} that no container uses."))? {
                return Ok(());
            }
            if all {
                wanted.push("all=true".to_owned());
            }
            let pruned = client.post("/volumes/prune", &[("filters", &filters(&wanted)?)], None).await?;
            for volume in pruned.list("VolumesDeleted").iter().filter_map(Value::as_str) {
                line(volume)?;
            }
            #[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
            let freed = pruned.number("SpaceReclaimed") as f64;
            line(format!("Total reclaimed space: {}", human::decimal_size(freed)))
        }
    }
}

async fn inspect(client: &Client, format: Option<&str>, volumes: &[String]) -> Result<()> {
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    for volume in volumes {
        match client.get(&format!("/volumes/{}", escape(volume)), &[]).await {
            Ok(value) => found.push(value),
            Err(error) => failed.push(error_text(&error)),
        }
    }
    output::inspect(&found, format)?;
    output::join_errors(failed)
}

fn row(volume: &Value) -> Value {
    let labels = volume.at("Labels").as_object().into_iter().flatten();
    let labels: Vec<String> =
        labels.map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default())).collect();
    json!({
        "Driver": volume.text("Driver"), "Name": volume.text("Name"), "Mountpoint": volume.text("Mountpoint"),
        "Scope": volume.text("Scope"), "Labels": labels.join(","),
        "Backup": volume_backup::age(volume),
    })
}
