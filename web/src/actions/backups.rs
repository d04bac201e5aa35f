//! Backs up a volume, restores one of its backups, and recovers it after a loss.

use std::time::Duration;

use futures::TryStreamExt as _;
use jiff::Timestamp;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use skep_client::{Client, Messages};
use skep_common::labels::BackupPlan;
use skep_model::recovery::{RecoveryPlan, RecoveryRequest};
use skep_model::volume::{BackupMessage, BackupProgress, BackupRequest, SwarmVolume, VolumeState};

use crate::error::{Error, REMOTE_TIMEOUT, Result, change, required, within};
use crate::form::{
    FormField, Question, begun, choice, choices, continue_at, equivalent, fingerprint, hidden, unconfirmed, word,
};
use crate::operations::Operations;
use crate::view::chart::Unit;
use crate::view::link::Place;
use crate::view::parts::{Tone, ago, clock, note};

/// The screen that lists these operations.
pub(crate) const HOME: &str = "/data";
/// A backup reports its progress each second.
const MAX_SILENCE: Duration = Duration::from_mins(2);
/// A year of daily backups, and some more.
const MAX_SNAPSHOTS: usize = 500;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct RestoreForm {
    volume: String,
    node: String,
    snapshot: Option<String>,
    /// Absent: a new volume with `name`.
    into: Option<RestoreTarget>,
    name: Option<String>,
    seen: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum RestoreTarget {
    Same,
    New,
}

impl RestoreForm {
    pub(crate) fn of(volume: &SwarmVolume) -> Self {
        Self { volume: volume.name.clone(), node: volume.node_id.clone(), ..Self::default() }
    }

    fn find<'a>(&self, all: &'a [SwarmVolume]) -> Result<&'a SwarmVolume> {
        let is_it = |one: &&SwarmVolume| one.name == self.volume && one.node_id == self.node && one.copy_of.is_none();
        all.iter().find(is_it).ok_or_else(|| Error::outdated(&format!("the node of volume {}", self.volume)))
    }
}

pub(super) fn ask_back_up(volume: &str, node: &str) -> Question {
    let body = html! { p { "The backup goes to the repository of the volume's schedule, or of the swarm." } };
    let command = html! { "skep backup create --node " (word(node)) " " (word(volume)) };
    Question { title: format!("Back up {volume}"), body, command, verb: "Back up" }
}

pub(super) async fn back_up(client: &Client, operations: &Operations, volume: &str, node: &str) -> Result<Markup> {
    let messages = change(client.backups(volume, Some(node)).create(&BackupRequest::default())).await?;
    let id = operations.start(format!("Back up {volume}"), HOME.to_owned(), async |report| {
        let run = result(messages, |progress| report.progress(describe(progress))).await?;
        if !run.error.is_empty() {
            return Err(Error::Refused(run.error));
        }
        Ok(format!("Snapshot {:.8} has {}, in {}.", run.snapshot, size(run.size), run.target))
    })?;
    Ok(continue_at(&Place::Operation(&id).url()))
}

pub(super) async fn ask_restore(client: &Client, form: &RestoreForm) -> Result<Question> {
    let all = client.volumes().of_swarm().await?;
    let volume = form.find(&all)?;
    // The managers choose a node that can read the repository.
    let node = (!volume.needs_recovery).then_some(volume.node_id.as_str());
    let snapshots = client.backups(&volume.name, node).list(&BackupRequest::default()).await?;
    if snapshots.is_empty() {
        return Err(Error::Refused(format!("volume {} has no backups yet", volume.name)));
    }
    let listed = html! { @for (index, snapshot) in snapshots.iter().rev().take(MAX_SNAPSHOTS).enumerate() {
        @let at = snapshot.time.parse::<Timestamp>().unwrap_or_default();
        (choice("radio", "snapshot", &snapshot.id, index == 0, html! {
            (clock(at)) span.faint { " · " (ago(&snapshot.time)) " · " (snapshot.host) " · " code { (format!("{:.8}", snapshot.id)) } }
        }))
    } };
    let body = html! {
        (choices("Backups", listed))
        (choices("Restore into", html! {
            (choice("radio", "into", "same", true, html! { (volume.name) span.faint { ", in place of its content" } }))
            (choice("radio", "into", "new", false, html! { "a new volume" }))
        }))
        div data-if="into=new" {
            (FormField::new("name", "Name of the new volume").value(&format!("{}-restored", plain_name(volume))).input("text"))
        }
    };
    Ok(Question { title: format!("Restore {}", volume.name), body, command: html! {}, verb: Question::REVIEW })
}

/// The id of a replica's volume ends with its name.
fn plain_name(volume: &SwarmVolume) -> &str {
    volume.name.rsplit(':').next().unwrap_or_default()
}

pub(super) async fn restore(client: &Client, operations: &Operations, form: RestoreForm) -> Result<Markup> {
    let all = required(client.volumes().of_swarm()).await?;
    let (volume, seen) = (form.find(&all)?, form.seen.as_deref());
    let snapshot = form.snapshot.clone().ok_or_else(|| Error::field("snapshot", "Select a backup."))?;
    let is_followed = volume.state != VolumeState::Local;
    let name = match form.into {
        Some(RestoreTarget::Same) if is_followed => return restore_in_use(client, volume, snapshot, seen).await,
        Some(RestoreTarget::Same) => volume.name.as_str(),
        Some(RestoreTarget::New) | None => new_name(form.name.as_deref().unwrap_or_default(), &all)?,
    };
    let (is_new, node) = (name != volume.name, Some(volume).filter(|volume| !volume.needs_recovery));
    let plan = html! {
        @if is_new {
            p { "The backup becomes the volume " strong { (name) } " on " (node.map_or("this manager", |volume| &volume.node)) ". No service changes." }
        } @else { (note(Tone::Bad, &format!("the present content of {name} is lost"))) }
        (equivalent(&html! {
            "skep backup restore --snapshot " (format!("{snapshot:.8}"))
            @if let Some(volume) = node { " --node " (word(&volume.node)) }
            @if is_new { " --from " (word(&volume.name)) } @else { " --force" } " " (word(name))
        }))
    };
    if let Some(question) = unconfirmed(seen, &fingerprint(&(name, &snapshot)), "Restore", plan) {
        return Ok(question);
    }
    let repository = if is_followed { BackupRequest::default() } else { own_repository(client, volume).await? };
    let request = BackupRequest { snapshot, from: volume.name.clone(), force: !is_new, ..repository };
    let calls = client.backups(name, node.map(|volume| volume.node_id.as_str()));
    let messages = change(calls.restore(&request)).await.map_err(|error| error.beside("name"))?;
    let name = name.to_owned();
    let id = operations.start(format!("Restore {name}"), HOME.to_owned(), async move |report| {
        let restored = result(messages, |progress| report.progress(describe(progress))).await?;
        Ok(format!("Volume {name} has the {} of snapshot {:.8}.", size(restored.size), restored.snapshot.id))
    })?;
    Ok(continue_at(&Place::Operation(&id).url()))
}

fn new_name<'a>(name: &'a str, all: &[SwarmVolume]) -> Result<&'a str> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if !is_plain || name.len() < 2 || !name.starts_with(char::is_alphanumeric) {
        return Err(Error::field("name", "Use two or more letters, digits, \"_\", \".\" and \"-\"."));
    }
    match all.iter().find(|other| plain_name(other) == name) {
        Some(other) => Err(Error::field("name", format!("Node {} already has a volume {name}.", other.node))),
        None => Ok(name),
    }
}

/// The managers know the repository only of a volume that services follow. Any other one has it in its labels.
async fn own_repository(client: &Client, volume: &SwarmVolume) -> Result<BackupRequest> {
    let labels = required(client.volumes().get(&format!("{}/{}", volume.node_id, volume.name))).await?.labels;
    let BackupPlan { target, env_file, .. } = match BackupPlan::parse(&labels.unwrap_or_default()) {
        Ok(Some(plan)) => plan,
        Ok(None) | Err(_) => return Ok(BackupRequest::default()),
    };
    Ok(BackupRequest { target, env_file, ..BackupRequest::default() })
}

/// The managers stop and start the services, so nothing depends on this process.
async fn restore_in_use(client: &Client, volume: &SwarmVolume, snapshot: String, seen: Option<&str>) -> Result<Markup> {
    let command = html! {
        "skep backup restore " @if !volume.needs_recovery { "--restart " } "--snapshot " (format!("{snapshot:.8}")) " " (word(&volume.name))
    };
    let mut request =
        RecoveryRequest { snapshots: vec![snapshot], restore: !volume.needs_recovery, ..Default::default() };
    let plan = within(REMOTE_TIMEOUT, recovery(client, &volume.name, &request)).await?;
    let shown = html! {
        (describe_plan(&plan))
        @if !volume.services.is_empty() { p { "These services restart when the backup is on disk: " (volume.services.join(", ")) "." } }
        (equivalent(&command))
    };
    if let Some(question) = unconfirmed(seen, &plan.fingerprint, "Restore", shown) {
        return Ok(question);
    }
    (request.node, request.confirmed) = (plan.node_id, Some(plan.fingerprint));
    recovery(client, &volume.name, &request).await?;
    Ok(begun("The restore has begun."))
}

fn describe_plan(plan: &RecoveryPlan) -> Markup {
    html! {
        @for copy in &plan.copies {
            p {
                "Volume " strong { (copy.volume) } " continues on node " (plan.node) " with " (copy.source) "."
                @if let Some(time) = &copy.time { " Its content is from " strong { (ago(time)) } "." }
            }
        }
        (note(Tone::Bad, "the services lose all later writes"))
        @for warning in &plan.warnings { (note(Tone::Warning, warning)) }
    }
}

pub(super) async fn ask_recover(client: &Client, volume: &str) -> Result<Question> {
    let plan = recovery(client, volume, &RecoveryRequest::default()).await?;
    let body = html! { (hidden("node", &plan.node_id)) (hidden("seen", &plan.fingerprint)) (describe_plan(&plan)) };
    let command = html! { "skep volume recover " (word(volume)) };
    Ok(Question { title: format!("Recover {volume}"), body, command, verb: "Recover" })
}

pub(super) async fn recover(client: &Client, volume: &str, node: String, seen: String) -> Result<Markup> {
    let done = recovery(client, volume, &RecoveryRequest { node, confirmed: Some(seen), ..Default::default() }).await?;
    Ok(begun(&format!("The recovery on {} has begun, and the services start there afterwards.", done.node)))
}

async fn recovery(client: &Client, volume: &str, request: &RecoveryRequest) -> Result<RecoveryPlan> {
    result(change(client.volumes().recover(volume, request)).await?, |_| {}).await
}

/// Waits for the last message of a backup, restore or recovery.
async fn result<T>(mut messages: Messages<BackupMessage<T>>, show: impl Fn(&BackupProgress)) -> Result<T> {
    while let Some(message) =
        tokio::time::timeout(MAX_SILENCE, messages.try_next()).await.map_err(|_| Error::Uncertain)??
    {
        match message {
            BackupMessage::Progress { progress } => show(&progress),
            BackupMessage::Failed { error } => return Err(Error::Refused(error)),
            BackupMessage::Done(result) => return Ok(result),
        }
    }
    Err(Error::Uncertain)
}

fn describe(progress: &BackupProgress) -> String {
    match (&progress.waiting, progress.total) {
        (Some(reason), _) => reason.clone(),
        (None, Some(total)) => format!("{} of {}", size(progress.size), size(total)),
        (None, None) => size(progress.size),
    }
}

fn size(bytes: u64) -> String {
    Unit::Disk.format(bytes as f32)
}
