//! What the commands for backups and recoveries share: the password of a repository, progress, and plans.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use skep_client::{Client, Messages};
use skep_model::recovery::{RecoveredCopy, RecoveryPlan, RecoveryRequest};
use skep_model::volume::BackupMessage;

use crate::flags::input;
use crate::ui::bars::{Bars, Layout};
use crate::ui::output::{line, warning};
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
/// The warning before a recovery.
pub(crate) const LOSS: &str = "WARNING! All later writes are lost.";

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
    bail!("the node has ended the connection; `skep volume inspect {volume}` shows the result")
}

/// Asks the managers how they would recover a volume, and prints that.
pub(crate) async fn plan_recovery(client: &Client, volume: &str, request: &RecoveryRequest) -> Result<RecoveryPlan> {
    let plan = follow("Looking for copies", volume, client.volumes().recover(volume, request).await?).await?;
    for RecoveredCopy { volume, source, time } in &plan.copies {
        line(format!("Volume {volume} continues on node {} with {source}.", plan.node))?;
        if let Some(time) = time {
            line(format!("  Its content is from {time}, {}.", human::ago(time).to_lowercase()))?;
        }
    }
    plan.warnings.iter().for_each(|text| warning(text));
    Ok(plan)
}

/// Lets the managers carry out a plan that the user has accepted.
pub(crate) async fn recover(
    client: &Client,
    volume: &str,
    request: &RecoveryRequest,
    plan: &RecoveryPlan,
) -> Result<()> {
    let (node, confirmed) = (plan.node_id.clone(), Some(plan.fingerprint.clone()));
    let request = RecoveryRequest { node, confirmed, ..request.clone() };
    let done = follow("Recovering", volume, client.volumes().recover(volume, &request).await?).await?;
    done.copies.iter().try_for_each(|copy| line(format!("volume {}: on node {}", copy.volume, done.node)))
}
