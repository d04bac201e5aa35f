//! `skep backup` for the whole swarm. The leader makes the backups, and these commands watch.

use std::time::Duration;

use anyhow::{Result, ensure};
use skep_client::Client;
use skep_model::recovery::{BackedUpPart, SavedSwarm, SwarmBackupSettings, SwarmBackupStatus, SwarmSaveRequest};

use super::flags::{CreateArgs, EnableArgs, ListArgs};
use super::snapshots::{print_snapshots, short};
use crate::ui::bars::Bars;
use crate::ui::human;
use crate::ui::moves::persistently;
use crate::ui::output::{line, note, warning};
use crate::ui::table::Table;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// To a named repository, only the state and the images are backed up.
pub(super) async fn create(client: &Client, args: &CreateArgs) -> Result<()> {
    let Some(repository) = args.repository.access(true)? else {
        return watch(client, client.swarm().begin_backups().await?).await;
    };
    let request = SwarmSaveRequest { repository, keep: args.keep.unwrap_or(0) };
    let bars = Bars::stderr();
    let spinner = bars.spinner("Backing up the state and the images");
    let SavedSwarm { snapshot, errors } = client.swarm().save(&request).await?;
    drop(spinner);
    line(format!("Snapshot {} of the swarm's state and images, without volumes", short(&snapshot)))?;
    ensure!(errors.is_empty(), "the backup is not complete: {}", errors.join("; "));
    note("Keep the repository and its password outside of the swarm's nodes.");
    Ok(())
}

pub(super) async fn enable(client: &Client, args: EnableArgs) -> Result<()> {
    let EnableArgs { repository: target, secret, schedule, time_zone, keep, .. } = args;
    let settings = SwarmBackupSettings { target, secret, schedule, time_zone, keep };
    let status = client.swarm().enable_backups(&settings).await?;
    note(format!("{}\nKeep the content of the secret outside of the swarm, too.", summary(&status)));
    watch(client, status).await
}

pub(super) async fn disable(client: &Client) -> Result<()> {
    line(summary(&client.swarm().disable_backups().await?))
}

pub(super) async fn list(client: &Client, args: &ListArgs) -> Result<()> {
    if let Some(repository) = args.repository.access(false)? {
        return print_snapshots(&client.swarm().snapshots(&repository).await?, args.format.as_deref());
    }
    let status = client.swarm().backups().await?;
    note(summary(&status));
    let mut table = Table::new(&status.parts);
    table.column("Name", "NAME", name).essential();
    let age = |part: &BackedUpPart| part.last_good.as_deref().map_or_else(|| "never".to_owned(), human::ago);
    table.column("Backup", "LAST BACKUP", age).essential();
    table.column("Error", "ERROR", |part| &part.error).essential();
    table.print_as(args.format.as_deref())
}

fn name(part: &BackedUpPart) -> String {
    part.volume.as_ref().map_or_else(|| "state and images".to_owned(), |volume| format!("volume {volume}"))
}

fn summary(status: &SwarmBackupStatus) -> String {
    let SwarmBackupSettings { target, secret, keep, .. } = status.settings.clone().unwrap_or_default();
    let keep = keep.filter(|keep| *keep > 0).map_or_else(|| "All".to_owned(), |keep| format!("The last {keep}"));
    match (target.zip(secret), &status.next) {
        (Some((target, secret)), Some(next)) => {
            format!("Backups go to {target} with secret {secret}. {keep} snapshots are kept. Next backup: {next}.")
        }
        (Some((target, _)), None) => format!("The swarm makes no backups. Its earlier ones are in {target}."),
        (None, _) => "The swarm makes no backups: skep backup enable --help".to_owned(),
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
    ensure!(status.next.is_some(), "swarm backups were disabled while waiting for this backup");
    status.parts.retain(|part| part.round >= round);
    let (good, failed): (Vec<_>, Vec<_>) = status.parts.iter().partition(|part| part.error.is_empty());
    good.iter().try_for_each(|part| line(format!("{}: backed up", name(part))))?;
    failed.iter().for_each(|part| warning(&format!("{}: {}", name(part), part.error)));
    ensure!(failed.is_empty(), "the backup is not complete; the managers retry the failed parts");
    Ok(())
}
