//! `skep migrate --undo`: gives everything back to Docker.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use skep_client::containers::{ListOptions, RemoveOptions};
use skep_client::swarm::MembershipExt as _;
use skep_client::{Client, Filters, OrNone as _};
use skep_common::Hinted;
use skep_migrate::takeover::{Journal, move_back};

use crate::ui::output::line;
use crate::ui::prompt;

/// How long the tasks of the swarm may take to stop: longer than most stop grace periods.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Undoes the last migration of this machine.
pub(super) async fn run(client: &Client, yes: bool) -> Result<()> {
    let info = client.system().info().await?;
    let data_dir = PathBuf::from(info.docker_root_dir.unwrap_or_default());
    let Some(mut journal) = Journal::read(&data_dir)? else {
        bail!("nothing to undo: no migration from Docker was made on this machine")
    };
    if !yes {
        prompt::require_consent(
            "This node will leave its swarm of Skep, its containers will be stopped, and the volumes return to Docker.",
        )?;
    }
    if journal.swarm && info.swarm.is_some_and(|swarm| swarm.is_member()) {
        client.swarm().leave(true).await?;
    }
    for id in std::mem::take(&mut journal.containers) {
        client.containers().remove(&id, RemoveOptions { force: true, volumes: false }).await.or_none()?;
    }
    for network in std::mem::take(&mut journal.networks) {
        client.networks().remove(&network).await.or_none()?;
    }
    let count = journal.volumes.len();
    while let Some(volume) = journal.volumes.last() {
        wait_until_unused(client, &volume.name).await?;
        if let Some(kept) = move_back(&volume.current, &volume.original)? {
            line(format!("Copied the volume {} back. Its old content is in {}.", volume.name, kept.display()))?;
        }
        client.volumes().remove(&volume.name, false).await.or_none()?;
        journal.volumes.pop();
        journal.write(&data_dir)?;
    }
    Journal::remove(&data_dir)?;
    line(format!(
        "Returned {count} volumes to Docker. Start it again: systemctl disable --now skep; systemctl start docker"
    ))
}

/// Waits until no container has the volume.
async fn wait_until_unused(client: &Client, volume: &str) -> Result<()> {
    let until = Instant::now() + STOP_TIMEOUT;
    let options = ListOptions { filters: Filters::by("volume", volume), all: true, limit: None };
    loop {
        let users = client.containers().list(&options).await?.len();
        if users == 0 {
            return Ok(());
        }
        if Instant::now() > until {
            let message = format!("{users} containers still use volume {volume}");
            bail!(Hinted::new(message, "remove them, and repeat the command"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
