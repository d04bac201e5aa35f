//! `skep migrate --undo`: gives everything back to Docker.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use skep_migrate::takeover::{Journal, move_back};

use crate::client::{Client, Untyped, escape, is_not_found};
use crate::commands::network::confirmed;
use crate::ui::output::line;
use crate::value::At;

/// How long the tasks of the swarm may take to stop: longer than most stop grace periods.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Undoes the last migration of this machine.
pub(super) async fn run(client: &Client, yes: bool) -> Result<()> {
    let info = client.get("/info", &[]).await?;
    let data_dir = PathBuf::from(info.text("DockerRootDir"));
    let Some(mut journal) = Journal::read(&data_dir)? else {
        bail!("nothing of Docker was taken over on this machine")
    };
    let warning =
        "This node will leave its swarm of Skep, its containers will be stopped, and the volumes return to Docker.";
    if !yes && !confirmed(warning)? {
        bail!(super::DECLINED);
    }
    if journal.swarm && info.text("Swarm.LocalNodeState") != "inactive" {
        client.post("/swarm/leave", &[("force", "1")], None).await?;
    }
    for id in std::mem::take(&mut journal.containers) {
        match client.delete(&format!("/containers/{id}"), &[("force", "1")]).await {
            Err(error) if !is_not_found(&error) => return Err(error),
            _ => {}
        }
    }
    for network in std::mem::take(&mut journal.networks) {
        match client.delete(&format!("/networks/{}", escape(&network)), &[]).await {
            Err(error) if !is_not_found(&error) => return Err(error),
            _ => {}
        }
    }
    let count = journal.volumes.len();
    while let Some(volume) = journal.volumes.last() {
        wait_until_unused(client, &volume.name).await?;
        if let Some(kept) = move_back(&volume.current, &volume.original)? {
            line(format!("Copied the volume {} back. Its old content is in {}.", volume.name, kept.display()))?;
        }
        match client.delete(&format!("/volumes/{}", escape(&volume.name)), &[]).await {
            Err(error) if !is_not_found(&error) => return Err(error),
            _ => {}
        }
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
    let filters = serde_json::json!({ "volume": [volume] }).to_string();
    loop {
        let users = client.get("/containers/json", &[("all", "1"), ("filters", &filters)]).await?;
        let users = users.as_array().map_or(0, Vec::len);
        if users == 0 {
            return Ok(());
        }
        if Instant::now() > until {
            bail!("{users} containers still have the volume {volume}\nHint: remove them, and repeat the command");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
