//! Watches moves of volumes, and the services that a move or a drain has interrupted. The managers do the work, so it
//! goes on when the client ends.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use indicatif::ProgressBar;
use skep_client::Client;
use skep_common::Hinted;
use skep_model::moves::{MoveStage, MoveStatus, ServiceShortfall};

use crate::ui::bars::{Bars, Layout};
use crate::ui::output::{line, note, warning};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the node may give no answer: it restarts, or the managers elect a leader.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Repeats a request that only reads, while its errors are temporary.
pub(crate) async fn persistently<T, F>(request: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = skep_client::Result<T>>,
{
    let begun = Instant::now();
    loop {
        match request().await {
            Err(error) if error.is_temporary() && begun.elapsed() < OUTAGE_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            result => return Ok(result?),
        }
    }
}

/// "volume a", or "volumes a, b".
pub(crate) fn named(volumes: &[String]) -> String {
    format!("volume{} {}", if volumes.len() == 1 { "" } else { "s" }, volumes.join(", "))
}

/// Shows the move with this id until it has ended and its services run.
///
/// # Errors
/// The move was not done, or a service does not run.
pub(crate) async fn watch(client: &Client, volume: &str, id: &str) -> Result<()> {
    let started = read(client, volume, id).await?;
    await_volumes(client, &started).await?;
    await_services(client, &started).await
}

/// The status of the move with this id, or of the conversion that has followed its success.
async fn read(client: &Client, volume: &str, id: &str) -> Result<MoveStatus> {
    let status = persistently(|| client.volumes().get_move(volume)).await?;
    let is_conversion = !status.adopt && status.source == status.target;
    if status.id != id && !is_conversion {
        bail!("this move of volume {volume} was superseded by a move to node {}", status.target);
    }
    Ok(status)
}

async fn read_again(client: &Client, started: &MoveStatus) -> Result<MoveStatus> {
    read(client, started.volumes.first().map_or("", String::as_str), &started.id).await
}

/// Shows a move until its volumes are on its target.
///
/// # Errors
/// It has ended without that.
pub(crate) async fn await_volumes(client: &Client, started: &MoveStatus) -> Result<()> {
    let ended = show_stages(&async || read_again(client, started).await).await?;
    let (volumes, source, target) = (named(&ended.volumes), &ended.source, &ended.target);
    if ended.stage == MoveStage::Done {
        line(format!("{volumes}: on node {target}"))?;
        if !ended.adopt {
            note(format!("Node {source} keeps the content from before the move for a day: skep volume ls --all"));
        }
        return Ok(());
    }
    // So that the next command of a script finds them running.
    if !ended.adopt
        && let Err(error) = wait_for_services(async || Ok(read_again(client, started).await?.shortfalls)).await
    {
        warning(&error.to_string());
    }
    match ended.stage {
        MoveStage::Cancelled => bail!("the move of {volumes} was cancelled; the data stays on node {source}"),
        _ if ended.restore => bail!("the restore of {volumes} failed, and no data was changed: {}", ended.error),
        _ if ended.recovery => bail!("the recovery of {volumes} failed: {}", ended.error),
        _ if ended.adopt => bail!("node {target} can't adopt {volumes}: {}", ended.error),
        _ => bail!("the move of {volumes} failed, and the services stay on node {source}: {}", ended.error),
    }
}

/// Waits until the services of a move that is done run again.
pub(crate) async fn await_services(client: &Client, started: &MoveStatus) -> Result<()> {
    wait_for_services(async || Ok(read_again(client, started).await?.shortfalls)).await?;
    started.services.iter().try_for_each(|service| line(format!("service {service} uses it there")))
}

/// Returns the last status of a move.
async fn show_stages(read: &impl AsyncFn() -> Result<MoveStatus>) -> Result<MoveStatus> {
    let bars = Bars::stdout();
    let (mut shown, mut bar) = (None, None::<ProgressBar>);
    loop {
        let status = read().await?;
        let Some(step) = step(&status) else { return Ok(status) };
        if shown.as_ref() != Some(&step) {
            bar = None;
            bars.line(format!("{}: {step}", named(&status.volumes)))?;
            shown = Some(step);
        }
        let bar = bar.get_or_insert_with(|| bars.spinner(""));
        if status.stage == MoveStage::Copying && status.total_bytes > 0 {
            bar.set_style(Layout::Bytes.style());
            bar.set_length(status.total_bytes);
            bar.set_position(status.examined_bytes);
        }
        if status.overdue {
            let (volumes, first) = (named(&status.volumes), status.volumes.first().cloned().unwrap_or_default());
            let why = status.error.lines().next().unwrap_or("the node did not confirm that it received the data");
            let way_out = match status.recovery {
                true => format!("if that node is lost, too: skep volume recover {first}"),
                false => {
                    format!("to return to the former node instead: skep volume move --adopt {first} {}", status.source)
                }
            };
            bail!(Hinted::new(
                format!("{volumes} can't be used on node {} yet: {why}", status.target),
                format!("the move completes once that error is fixed; {way_out}"),
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What a move does now. `None`: it has ended.
fn step(status: &MoveStatus) -> Option<String> {
    let MoveStatus { source, target, pass, .. } = status;
    Some(match status.stage {
        MoveStage::Copying | MoveStage::LastCopy if status.recovery => format!("restoring on node {target}"),
        MoveStage::Stopping if status.recovery => "stopping the tasks that use it".to_owned(),
        MoveStage::Copying if status.adopt => format!("looking for the data on node {target}"),
        MoveStage::Copying if *pass <= 1 => format!("copying from node {source} to node {target}"),
        MoveStage::Copying => format!("copying what has changed meanwhile (pass {pass})"),
        MoveStage::Stopping if status.services.is_empty() => "copying the last changes".to_owned(),
        MoveStage::Stopping => format!("stopping {}", status.services.join(", ")),
        MoveStage::LastCopy => "copying the last changes".to_owned(),
        MoveStage::Switched => format!("switching to node {target}"),
        MoveStage::Done | MoveStage::Failed | MoveStage::Cancelled => return None,
    })
}

/// Waits until `read` finds no service that lacks tasks.
///
/// # Errors
/// Some still do, and nothing shows that this will change.
pub(crate) async fn wait_for_services(read: impl AsyncFn() -> Result<Vec<ServiceShortfall>>) -> Result<()> {
    loop {
        let lacking = read().await?;
        if lacking.is_empty() {
            return Ok(());
        }
        if lacking.iter().all(|one| one.stuck) {
            let lines: Vec<String> = lacking.iter().map(describe).collect();
            bail!("{}", lines.join("\n"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn describe(ServiceShortfall { service, running, wanted, reason, .. }: &ServiceShortfall) -> String {
    let reason = if reason.is_empty() { "the tasks are not becoming ready" } else { reason };
    format!("service {service} runs {running} of {wanted} tasks: {reason}")
}
