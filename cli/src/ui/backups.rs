//! What the commands for backups and recoveries share: the password of a repository, progress, and plans.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use skep_client::{Client, Messages};
use skep_model::moves::MoveStatus;
use skep_model::recovery::{RecoveredCopy, RecoveryPlan, RecoveryRequest};
use skep_model::volume::{BackupMessage, CopyRole, SwarmVolume, VolumeCopy};

use crate::flags::input;
use crate::ui::bars::{Bars, Layout};
use crate::ui::moves::{await_services, await_volumes, persistently};
use crate::ui::output::{line, note, warning};
use crate::ui::{human, prompt};

/// Variable with the password of the repository, as restic has it.
const PASSWORD: &str = "RESTIC_PASSWORD";
/// Variables with the credentials for a bucket, and its server.
const BUCKET_SETTINGS: [&str; 7] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
];
/// How long to wait for a manager that may have no quorum.
const SWARM_TIMEOUT: Duration = Duration::from_secs(3);
/// The warning before a recovery.
pub(crate) const LOSS: &str = "WARNING! All later writes are lost.";

/// What the managers know about volumes. `None` if the node is no manager, or gets no answer from the others: the
/// commands work without a swarm.
pub(crate) async fn volumes_of_swarm(client: &Client) -> Option<Vec<SwarmVolume>> {
    let answer = tokio::time::timeout(SWARM_TIMEOUT, client.volumes().of_swarm()).await;
    answer.ok().and_then(Result::ok)
}

/// The password of a repository, and the credentials for its bucket. `is_new`: a prompt asks twice.
pub(crate) fn secrets(target: &str, password_file: Option<&Path>, is_new: bool) -> Result<BTreeMap<String, String>> {
    let mut secrets = BTreeMap::from([(PASSWORD.to_owned(), password(password_file, is_new)?)]);
    if target.starts_with("s3://") {
        secrets
            .extend(BUCKET_SETTINGS.into_iter().filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?))));
    }
    Ok(secrets)
}

fn password(file: Option<&Path>, is_new: bool) -> Result<String> {
    if let Some(file) = file {
        let text = input::read_text(file).with_context(|| format!("{} can't be read", file.display()))?;
        return Ok(text.trim_end_matches(['\r', '\n']).to_owned());
    }
    if let Ok(password) = std::env::var(PASSWORD) {
        return Ok(password);
    }
    ensure!(prompt::is_interactive(), "the repository's password is missing: set {PASSWORD} or --password-file");
    let ask = if is_new { prompt::new_password } else { prompt::password };
    ask("Password of the repository: ")
}

/// Shows the progress on a terminal, and returns the result.
pub(crate) async fn follow<T>(action: &str, volume: &str, mut messages: Messages<BackupMessage<T>>) -> Result<T> {
    let bars = Bars::stderr();
    let bar = bars.bytes(action, None);
    let mut waits_for = None;
    while let Some(message) = messages.try_next().await? {
        let progress = match message {
            BackupMessage::Progress { progress } => progress,
            BackupMessage::Failed { error } => bail!(error),
            BackupMessage::Done(result) => return Ok(result),
        };
        if let Some(reason) = progress.waiting.filter(|reason| waits_for.as_ref() != Some(reason)) {
            bars.note(format!("Waiting: {reason}"));
            waits_for = Some(reason);
        }
        if let Some(total) = progress.total {
            // A volume may grow during its backup.
            bar.set_length(total.max(progress.size));
            bar.set_style(Layout::Bytes.style());
        }
        bar.set_position(progress.size);
        bar.set_message(human::count(progress.files, "file"));
    }
    bail!("the node closed the connection; `skep volume inspect {volume}` shows the result")
}

/// Asks the managers how they would recover a volume, and prints that.
pub(crate) async fn plan_recovery(client: &Client, volume: &str, request: &RecoveryRequest) -> Result<RecoveryPlan> {
    let plan = read_plan(client, volume, request).await?;
    print_plan(&plan)?;
    Ok(plan)
}

/// Asks the managers how they would recover a volume.
pub(crate) async fn read_plan(client: &Client, volume: &str, request: &RecoveryRequest) -> Result<RecoveryPlan> {
    follow("Looking for copies", volume, client.volumes().recover(volume, request).await?).await
}

/// Prints the chosen copies, the other ones, and the warnings.
pub(crate) fn print_plan(plan: &RecoveryPlan) -> Result<()> {
    for RecoveredCopy { volume, source, time, others, .. } in &plan.copies {
        line(format!("Volume {volume} continues on node {} with {source}.", plan.node))?;
        if let Some(time) = time {
            line(format!("  Its content is from {time}, {}.", human::ago(time).to_lowercase()))?;
        }
        others.iter().try_for_each(|copy| line(format!("  Not chosen: {}.", describe_copy(copy))))?;
    }
    plan.warnings.iter().for_each(|text| warning(text));
    Ok(())
}

fn describe_copy(copy: &VolumeCopy) -> String {
    let VolumeCopy { location, name, .. } = copy;
    let what = match copy.role {
        CopyRole::Primary => format!("the primary on node {location}"),
        CopyRole::Standby => format!("the standby copy on node {location}"),
        CopyRole::Retained => format!("the earlier copy on node {location}"),
        CopyRole::Backup => format!("snapshot {name:.8} in {location}"),
        CopyRole::Unverified => format!("an unverified copy at {location}"),
        CopyRole::Incomplete => format!("an incomplete copy on node {location}"),
    };
    format!("{what} ({}{})", copy_age(copy), if copy.available { "" } else { ", unavailable" })
}

/// How old the content of a copy is, such as "5 minutes ago".
pub(crate) fn copy_age(copy: &VolumeCopy) -> String {
    match (&copy.content_at, copy.role) {
        (Some(time), _) => human::ago(time).to_lowercase(),
        (None, CopyRole::Primary) if copy.available => "current".to_owned(),
        (None, CopyRole::Standby) if copy.available => "under 5 s old".to_owned(),
        (None, _) => "age unknown".to_owned(),
    }
}

/// Has the managers start a plan that the user has accepted. Returns its moves.
pub(crate) async fn start_recovery(
    client: &Client,
    volume: &str,
    request: &RecoveryRequest,
    plan: &RecoveryPlan,
) -> Result<Vec<MoveStatus>> {
    let (node, confirmed) = (plan.node_id.clone(), Some(plan.fingerprint.clone()));
    let request = RecoveryRequest { node, confirmed, ..request.clone() };
    let started = follow("Starting the recovery", volume, client.volumes().recover(volume, &request).await?).await?;
    let mut moves: Vec<MoveStatus> = Vec::new();
    for RecoveredCopy { continues_as, .. } in &started.copies {
        if moves.iter().all(|known| !known.volumes.contains(continues_as)) {
            moves.push(persistently(|| client.volumes().get_move(continues_as)).await?);
        }
    }
    Ok(moves)
}

/// Carries out a plan that the user has accepted, and waits until the services of its volumes run.
pub(crate) async fn recover(
    client: &Client,
    volume: &str,
    request: &RecoveryRequest,
    plan: &RecoveryPlan,
) -> Result<()> {
    let moves = start_recovery(client, volume, request, plan).await?;
    let watch_all = async {
        // A task needs all its volumes.
        for started in &moves {
            await_volumes(client, started).await?;
        }
        for started in &moves {
            await_services(client, started).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = watch_all => ended,
        Ok(()) = tokio::signal::ctrl_c() => {
            let first = moves.iter().flat_map(|started| &started.volumes).next().map_or(volume, String::as_str);
            note(format!("The recovery continues. To end it: skep volume move --cancel {first}"));
            bail!("interrupted")
        }
    }
}
