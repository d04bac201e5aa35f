//! `skep swarm backups`: the scheduled backups of the whole swarm. The leader makes them, and this command watches.

use std::time::Duration;

use anyhow::{Result, ensure};
use skep_client::Client;
use skep_model::recovery::{BackedUpPart, SwarmBackupSettings, SwarmBackupStatus};

use crate::ui::bars::Bars;
use crate::ui::human;
use crate::ui::moves::persistently;
use crate::ui::output::{line, note, warning};
use crate::ui::table::Table;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The commands of `swarm backups`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Set where and when the swarm is backed up, and make a backup now. Omitted settings keep their values
    Enable {
        /// Directory that all nodes have, or s3://BUCKET/PATH
        #[arg(value_hint = clap::ValueHint::DirPath)]
        target: Option<String>,
        /// Secret with the lines RESTIC_PASSWORD=… and AWS_…=…
        #[arg(long)]
        secret: Option<String>,
        /// Cron expression (at first: '0 3 * * *')
        #[arg(long, value_name = "CRON")]
        schedule: Option<String>,
        /// Time zone of the schedule, e.g. Europe/Berlin (at first: UTC)
        #[arg(long, value_name = "ZONE")]
        time_zone: Option<String>,
        /// Keep only this many snapshots of each volume and of the state (at first: 0, which keeps all)
        #[arg(long, value_name = "NUMBER")]
        keep: Option<u32>,
    },
    /// Make no further backups; recoveries still use the existing ones
    Disable,
    /// Back up everything now
    Now,
    /// List the last backup of the state and of each volume
    #[command(visible_alias = "list")]
    Ls {
        /// Format output: table, json, or a template: '{{.Name}}'
        #[arg(long)]
        format: Option<String>,
    },
}

pub(super) async fn run(client: &Client, command: Command) -> Result<()> {
    let api = client.swarm();
    match command {
        Command::Enable { target, secret, schedule, time_zone, keep } => {
            let status = api.enable_backups(&SwarmBackupSettings { target, secret, schedule, time_zone, keep }).await?;
            note(format!("{}\nKeep the content of the secret outside of the swarm, too.", summary(&status)));
            watch(client, status).await
        }
        Command::Disable => line(summary(&api.disable_backups().await?)),
        Command::Now => watch(client, api.begin_backups().await?).await,
        Command::Ls { format } => {
            let status = api.backups().await?;
            note(summary(&status));
            let mut table = Table::new(&status.parts);
            table.column("Name", "NAME", name).essential();
            let age = |part: &BackedUpPart| part.last_good.as_deref().map_or_else(|| "never".to_owned(), human::ago);
            table.column("Backup", "LAST BACKUP", age).essential();
            table.column("Error", "ERROR", |part| &part.error).essential();
            table.print_as(format.as_deref())
        }
    }
}

fn name(part: &BackedUpPart) -> String {
    part.volume.as_ref().map_or_else(|| "state and images".to_owned(), |volume| format!("volume {volume}"))
}

fn summary(status: &SwarmBackupStatus) -> String {
    let SwarmBackupSettings { target, secret, keep, .. } = status.settings.clone().unwrap_or_default();
    let keep = keep.filter(|keep| *keep > 0).map_or_else(|| "all".to_owned(), |keep| keep.to_string());
    match (target.zip(secret), &status.next) {
        (Some((target, secret)), Some(next)) => {
            format!("Backups go to {target} with secret {secret}. Kept: {keep}. Next: {next}.")
        }
        (Some((target, _)), None) => format!("The swarm makes no backups. Its earlier ones are in {target}."),
        (None, _) => "The swarm makes no backups: skep swarm backups enable --help".to_owned(),
    }
}

/// Waits for the results of the newest round.
async fn watch(client: &Client, mut status: SwarmBackupStatus) -> Result<()> {
    let (round, bars) = (status.round, Bars::stderr());
    let spinner = bars.spinner("Backing up");
    while let Some(part) = status.parts.iter().find(|part| part.is_pending && part.round < round) {
        spinner.set_message(name(part));
        tokio::time::sleep(POLL_INTERVAL).await;
        status = persistently(|| client.swarm().backups()).await?;
    }
    drop(spinner);
    ensure!(status.next.is_some(), "the backups were disabled meanwhile");
    status.parts.retain(|part| part.round >= round);
    let (good, failed): (Vec<_>, Vec<_>) = status.parts.iter().partition(|part| part.error.is_empty());
    good.iter().try_for_each(|part| line(format!("{}: backed up", name(part))))?;
    failed.iter().for_each(|part| warning(&format!("{}: {}", name(part), part.error)));
    ensure!(failed.is_empty(), "the backup is not complete; the managers retry the failed parts");
    Ok(())
}
