//! Replaces the binary of one node, and waits until the node takes part in the swarm again.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::stream;
use skep_client::nodes::NodeExt as _;
use skep_client::{Client, Error, Filters};
use skep_common::Hinted;
use skep_model::binary::BinaryFacts;
use skep_model::docker::{NodeState, TaskState};
use skep_model::task::Task;
use tokio::time::Instant;

use super::file::NewBinary;
use super::next::{Role, UpgradeNode};
use crate::ui::bars::Bars;
use crate::ui::output::{error_text, line};
use crate::ui::style::printable;

/// Interval between two requests during a wait.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The hint for an upgrade that has stopped.
pub(super) const REPEAT: &str = "run `skep upgrade` again afterwards: it continues with the nodes that are left";
/// The size of the parts in which the binary is sent, in bytes.
const PART: usize = 256 << 10;
/// Time limit for uploading the binary to one node, long enough for a slow connection.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// A daemon that got a new binary stops within this time. If it answers later, a broken upload has not reached it.
const RESTART_TIME: Duration = Duration::from_secs(30);

/// Replaces the binary of a node. `timeout`: how long the node may take to come back.
pub(super) async fn run(
    client: &Client,
    member: &UpgradeNode,
    binaries: &[NewBinary],
    timeout: Duration,
) -> Result<()> {
    let Some(before) = member.facts() else { return Ok(()) };
    let (name, bars) = (&member.name, Bars::stderr());
    let binary = binaries.iter().find(|binary| binary.architecture == before.architecture);
    let binary = binary.context("no Skep binary was given for the node's CPU architecture")?;
    let running = tasks(client, member).await?.into_iter().filter(|task| task.status.state == TaskState::RUNNING);
    let running: BTreeSet<String> = running.map(|task| task.id).collect();
    line(format!("{name}: replacing Skep {}", before.version))?;
    let begun = Instant::now();
    let broken = match upload(client, member, binary, &bars).await {
        Err(error) if matches!(error.downcast_ref(), Some(Error::Response { .. })) => {
            bail!(Hinted::new(format!("the upgrade stopped at {name}: {}", error_text(&error)), REPEAT))
        }
        // The node may have restarted before the response arrived.
        uploaded => uploaded.err(),
    };
    let (sent, spinner) = (Instant::now(), bars.spinner(format!("{name}: restarting")));
    let missing = loop {
        let missing = match returned(client, member, &binary.digest, &running).await {
            Ok(now) => {
                drop(spinner);
                return line(format!(
                    "{name}: back after {:.1} s with Skep {}",
                    begun.elapsed().as_secs_f64(),
                    now.version
                ));
            }
            Err(error) => error_text(&error),
        };
        spinner.set_message(printable(missing.lines().next().unwrap_or_default()));
        // The advice below would be wrong: `.previous` is still the binary from before the last upgrade.
        if let Some(error) = &broken
            && sent.elapsed() > RESTART_TIME.min(timeout)
            && client.binary(member.id.as_deref()).get().await.is_ok_and(|now| now.digest == before.digest)
        {
            let message = format!("the upgrade stopped: {name} did not get the binary: {}", error_text(error));
            bail!(Hinted::new(message, REPEAT));
        }
        if sent.elapsed() > timeout {
            break missing;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let (seconds, path, disk) = (timeout.as_secs_f64(), &before.path, before.version.disk_version);
    let message = format!("the upgrade stopped: {name} did not come back within {seconds} s: {missing}");
    let hint = format!(
        "the log of its daemon shows why. If `skep --version` of the new binary shows disk {disk} too, you can go \
         back to the old one. Run on {name}: mv {path}.previous {path} && systemctl reset-failed skep && \
         systemctl restart skep"
    );
    bail!(Hinted::new(message, hint))
}

/// Sends the binary, and shows the progress on a terminal.
async fn upload(client: &Client, member: &UpgradeNode, binary: &NewBinary, bars: &Bars) -> Result<()> {
    let bar = bars.bytes(format!("{}: sending", member.name), Some(binary.bytes.len() as u64));
    // The connection may outlive this call, and must not keep the bar on the screen.
    let (bytes, weak) = (binary.bytes.clone(), bar.downgrade());
    let parts = (0..bytes.len()).step_by(PART).map(move |start| {
        if let Some(bar) = weak.upgrade() {
            bar.set_position(start as u64);
        }
        Ok(bytes.slice(start..bytes.len().min(start + PART)))
    });
    let upload = client.binary(member.id.as_deref()).replace(&binary.digest, stream::iter(parts));
    Ok(tokio::time::timeout(UPLOAD_TIMEOUT, upload).await.context("the upload took too long")??)
}

/// Checks whether a node runs the new binary and takes part in the swarm again. `running`: the tasks that ran before.
async fn returned(
    client: &Client,
    member: &UpgradeNode,
    digest: &str,
    running: &BTreeSet<String>,
) -> Result<BinaryFacts> {
    let now = client.binary(member.id.as_deref()).get().await?;
    ensure!(now.digest == digest, "the node still runs the old binary");
    let Some(id) = &member.id else { return Ok(now) };
    ensure!(now.connected, "the node is not connected to a manager");
    ensure!(
        now.manager.as_ref().is_none_or(|manager| manager.in_step),
        "the node is not in sync with the other managers"
    );
    ensure!(now.manager.is_some() || member.role == Role::Worker, "the node has not started as a manager");
    let state = client.nodes().get(id).await?.state();
    ensure!(state == NodeState::READY, "the node's status is {state}");
    for Task { id, status, .. } in tasks(client, member).await? {
        // The states after `RUNNING` are those of a task that has ended.
        ensure!(!running.contains(&id) || status.state >= TaskState::RUNNING, "task {id} is still {}", status.state);
    }
    Ok(now)
}

/// The tasks that should run on the node.
async fn tasks(client: &Client, member: &UpgradeNode) -> Result<Vec<Task>> {
    let Some(id) = &member.id else { return Ok(Vec::new()) };
    Ok(client.tasks().list(&Filters::by("node", id).with("desired-state", "running")).await?)
}
