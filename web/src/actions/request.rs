//! Sends the request of an action. Most changes only begin with it, and the answer says no more than that.

use std::time::Duration;

use futures::{TryFutureExt as _, TryStreamExt as _};
use maud::{Markup, html};
use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, Messages};
use skep_model::docker::{NodeSpec, NodeSpecAvailabilityEnum as Availability, ServiceSpec};
use skep_model::moves::MoveRequest;
use skep_model::recovery::{RecoveryPlan, RecoveryRequest};
use skep_model::service::Updated;
use skep_model::stack::{DeployDecision, DeployOptions, RollbackRequest};
use skep_model::swarm::DrainQuery;
use skep_model::volume::{BackupMessage, BackupRequest};

use super::{Action, plan_fingerprint, plan_rollback, revision_fingerprint};
use crate::error::{Error, Result, required};
use crate::view::chart::Unit;
use crate::view::parts::{Tone, note};

/// A backup reports its progress each second.
const BACKUP_SILENCE: Duration = Duration::from_mins(2);
/// An update of a service changes its version with each step.
const ATTEMPTS: usize = 5;

pub(super) async fn send(client: &Client, action: Action) -> Result<Markup> {
    let incomplete = || Error::Refused("a field of the form is missing".to_owned());
    match action {
        Action::Scale { service, replicas } => {
            let replicas = replicas.ok_or_else(incomplete)?;
            change(update_service(client, &service, |spec| {
                spec.end_autoscaling();
                spec.mode.get_or_insert_default().replicated.get_or_insert_default().replicas = Some(replicas.into());
            }))
            .await
        }
        Action::Restart { service } => {
            let force =
                |spec: &mut ServiceSpec| *spec.task_template.get_or_insert_default().force_update.get_or_insert(0) += 1;
            change(update_service(client, &service, force)).await
        }
        Action::RollBackService { service, to, seen } => {
            change(roll_back_service(client, &service, to, seen.ok_or_else(incomplete)?)).await
        }
        Action::RollBackStack { stack, to, seen } => {
            change(roll_back_stack(client, &stack, to, seen.ok_or_else(incomplete)?)).await
        }
        Action::Drain { node, move_volumes } => {
            change(drain(client, &node, move_volumes.ok_or_else(incomplete)?)).await
        }
        Action::Activate { node } => {
            change(update_node(client, &node, |spec| spec.availability = Some(Availability::ACTIVE))).await
        }
        Action::AddLabel { node, label } => {
            let (key, value) = label.split_once('=').unwrap_or((&label, ""));
            change(update_node(client, &node, |spec| {
                drop(spec.labels.get_or_insert_default().insert(key.trim().into(), value.trim().into()))
            }))
            .await
        }
        Action::RemoveLabel { node, key } => {
            change(update_node(client, &node, |spec| drop(spec.labels.get_or_insert_default().remove(&key)))).await
        }
        Action::BackUp { volume, node, target, env_file } => {
            let (target, env_file) = (target.unwrap_or_default(), env_file.unwrap_or_default());
            back_up(client, &volume, &node, &BackupRequest { target, env_file, ..BackupRequest::default() }).await
        }
        Action::Recover { volume, node, seen } => {
            let (node, seen) = node.zip(seen).ok_or_else(incomplete)?;
            let done = recover(client, &volume, &RecoveryRequest { node, confirmed: Some(seen), ..Default::default() })
                .await?;
            Ok(begun(&format!("The recovery on {} has begun, and the services start there afterwards.", done.node)))
        }
        Action::Move { volume, node } => {
            let request = MoveRequest { node, ..MoveRequest::default() };
            let started = change(async { Ok(client.volumes().start_move(&volume, &request).await?) }).await?;
            Ok(begun(&format!("The move to {} has begun.", started.target)))
        }
    }
}

/// Without an answer, nobody knows whether the managers have stored the change.
fn change<T>(request: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
    required(request).map_err(|error| if matches!(error, Error::Timeout) { Error::Uncertain } else { error })
}

fn begun(what: &str) -> Markup {
    note(Tone::Busy, &format!("{what} The screen shows how it goes on."))
}

fn stored(updated: &Updated) -> Markup {
    html! {
        (begun("The managers have stored the change."))
        @for warning in updated.warnings.iter().flatten() { (note(Tone::Warning, warning)) }
    }
}

async fn update_service(client: &Client, name: &str, edit: impl Fn(&mut ServiceSpec)) -> Result<Markup> {
    let mut attempt = 1;
    loop {
        let service = client.services().get(name).await?;
        let mut spec = service.spec.clone();
        edit(&mut spec);
        match client.services().update(&service, &spec, false).await {
            Err(error) if error.is_version_conflict() && attempt < ATTEMPTS => attempt += 1,
            result => return Ok(stored(&result?)),
        }
    }
}

async fn update_node(client: &Client, id: &str, edit: impl FnOnce(&mut NodeSpec)) -> Result<Markup> {
    let node = client.nodes().get(id).await?;
    let mut spec = node.spec.clone().unwrap_or_default();
    edit(&mut spec);
    client.nodes().update(&node, &spec).await?;
    Ok(note(Tone::Good, "The node is changed."))
}

fn outdated(kind: &str, name: &str) -> Error {
    Error::Refused(format!("{kind} {name} has changed since this dialog was opened; open it again"))
}

async fn roll_back_service(client: &Client, name: &str, to: Option<u64>, seen: u64) -> Result<Markup> {
    // The managers refuse the rollback if the service changes after this request.
    let service = client.services().get(name).await?;
    if revision_fingerprint(&client.services().history(&service.id).await?) != seen {
        return Err(outdated("service", name));
    }
    Ok(stored(&client.services().rollback(&service, to).await?))
}

async fn roll_back_stack(client: &Client, stack: &str, to: Option<u64>, seen: u64) -> Result<Markup> {
    let plan = plan_rollback(client, stack, to).await?;
    if plan_fingerprint(&plan) != seen {
        return Err(outdated("stack", stack));
    }
    let options = DeployOptions { expected_revision: Some(plan.revision), ..DeployOptions::default() };
    let answer = client.stacks().rollback(stack, &RollbackRequest { to, confirmed: true, options }).await?;
    Ok(html! {
        @match answer.decision {
            DeployDecision::Started | DeployDecision::InProgress => (begun(&format!("The managers deploy revision {}.", answer.revision))),
            DeployDecision::Planned | DeployDecision::Unconfirmed | DeployDecision::Unchanged => (note(Tone::Idle, "Nothing was changed.")),
        }
        @for problem in &answer.problems { (note(Tone::Warning, problem)) }
    })
}

async fn drain(client: &Client, id: &str, move_volumes: bool) -> Result<Markup> {
    let node = client.nodes().get(id).await?;
    client.nodes().drain(&node, &DrainQuery { move_volumes, ..DrainQuery::default() }).await?;
    Ok(begun("The drain has begun."))
}

async fn back_up(client: &Client, volume: &str, node: &str, request: &BackupRequest) -> Result<Markup> {
    let run = result(change(async { Ok(client.backups(volume, Some(node)).create(request).await?) }).await?).await?;
    if !run.error.is_empty() {
        return Err(Error::Refused(run.error));
    }
    let size = Unit::Disk.format(run.size as f32);
    Ok(note(Tone::Good, &format!("Snapshot {:.8} has {size}, in {}.", run.snapshot, run.target)))
}

pub(super) async fn recover(client: &Client, volume: &str, request: &RecoveryRequest) -> Result<RecoveryPlan> {
    result(change(async { Ok(client.volumes().recover(volume, request).await?) }).await?).await
}

/// Waits for the end of a backup or recovery.
async fn result<T>(mut messages: Messages<BackupMessage<T>>) -> Result<T> {
    while let Some(message) =
        tokio::time::timeout(BACKUP_SILENCE, messages.try_next()).await.map_err(|_| Error::Uncertain)??
    {
        match message {
            BackupMessage::Progress { .. } => {}
            BackupMessage::Failed { error } => return Err(Error::Refused(error)),
            BackupMessage::Done(result) => return Ok(result),
        }
    }
    Err(Error::Uncertain)
}
