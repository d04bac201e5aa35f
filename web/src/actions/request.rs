//! Sends the request of an action. Most changes only begin with it, and the answer says no more than that.

use maud::{Markup, html};
use skep_client::Client;
use skep_client::services::ServiceSpecExt as _;
use skep_model::docker::{NodeSpec, NodeSpecAvailabilityEnum as Availability, ServiceSpec};
use skep_model::moves::MoveRequest;
use skep_model::service::Updated;
use skep_model::swarm::DrainQuery;

use super::{Action, backups, command, files, revision_fingerprint, schedule, settings, stacks, tokens};
use crate::error::{Error, Result, change};
use crate::form::{begun, require_name};
use crate::operations::Operations;
use crate::view::parts::{Tone, note};

/// An update of a service changes its version with each step.
const ATTEMPTS: usize = 5;

pub(super) async fn send(client: &Client, operations: &Operations, action: Action) -> Result<Markup> {
    let incomplete = || Error::Refused("a field of the form is missing".to_owned());
    match action {
        Action::Scale { service, replicas } => {
            let replicas = replicas.unwrap_or_default().parse::<u32>();
            let replicas = replicas.map_err(|_| Error::field("replicas", "Enter a whole number, 0 or more."))?;
            change(update_service(client, &service, |spec| {
                spec.end_autoscaling();
                spec.mode.get_or_insert_default().replicated.get_or_insert_default().replicas = Some(replicas.into());
            }))
            .await
            .map_err(|error| error.beside("replicas"))
        }
        Action::Restart { service } | Action::RunJob { service } => {
            let force =
                |spec: &mut ServiceSpec| *spec.task_template.get_or_insert_default().force_update.get_or_insert(0) += 1;
            change(update_service(client, &service, force)).await
        }
        Action::RollBackService { service, to, seen } => {
            change(roll_back_service(client, &service, to, &seen.ok_or_else(incomplete)?)).await
        }
        Action::RollBackStack { stack, to, seen } => {
            change(stacks::roll_back(client, &stack, to, &seen.ok_or_else(incomplete)?)).await
        }
        Action::Pause { stack } => stacks::pause(client, &stack).await,
        Action::Resume { stack, seen } => stacks::resume(client, &stack, &seen.unwrap_or_default()).await,
        Action::RemoveStack { stack, confirmation } => stacks::remove(client, &stack, confirmation.as_deref()).await,
        Action::Variable(form) => change(settings::set_variable(client, &form)).await,
        Action::StackFile(form) => change(settings::set_file(client, &form)).await,
        Action::File(form) => change(files::store(client, &form)).await,
        Action::RemoveFile { kind, name, confirmation } => {
            require_name(confirmation.as_deref(), &name)?;
            change(kind.calls(client).remove(&name)).await?;
            Ok(note(Tone::Good, &format!("The {kind} is removed.")))
        }
        Action::CreateToken(form) => tokens::create(client, form).await,
        Action::RevokeToken { name } => tokens::revoke(client, &name).await,
        Action::RunCommand { service, command } => {
            command::run(client, operations, &service, &command.unwrap_or_default()).await
        }
        Action::StopOperation { id } => {
            operations.get(&id)?;
            operations.stop(&id);
            Ok(note(Tone::Idle, "It is stopped."))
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
            .map_err(|error| error.beside("label"))
        }
        Action::RemoveLabel { node, key } => {
            change(update_node(client, &node, |spec| drop(spec.labels.get_or_insert_default().remove(&key)))).await
        }
        Action::ScheduleBackups(form) => schedule::store(client, form).await,
        Action::BackUp { volume, node } => backups::back_up(client, operations, &volume, &node).await,
        Action::Restore(form) => backups::restore(client, operations, form).await,
        Action::Recover { volume, node, seen } => {
            let (node, seen) = node.zip(seen).ok_or_else(incomplete)?;
            backups::recover(client, &volume, node, seen).await
        }
        Action::RemoveVolume { volume, node, confirmation } => {
            require_name(confirmation.as_deref(), &volume)?;
            change(client.volumes().remove(&format!("{node}/{volume}"), false)).await?;
            Ok(note(Tone::Good, "The volume is removed."))
        }
        Action::Move { volume, node } => {
            let request = MoveRequest { node, ..MoveRequest::default() };
            let started = change(client.volumes().start_move(&volume, &request)).await?;
            Ok(begun(&format!("The move to {} has begun.", started.target)))
        }
    }
}

fn stored(updated: &Updated) -> Markup {
    html! {
        (begun("Done. The tasks start or stop in a moment."))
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

async fn roll_back_service(client: &Client, name: &str, to: Option<u64>, seen: &str) -> Result<Markup> {
    // The managers refuse the rollback if the service changes after this request.
    let service = client.services().get(name).await?;
    if revision_fingerprint(&client.services().history(&service.id).await?) != seen {
        return Err(Error::outdated(&format!("service {name}")));
    }
    Ok(stored(&client.services().rollback(&service, to).await?))
}

async fn drain(client: &Client, id: &str, move_volumes: bool) -> Result<Markup> {
    let node = client.nodes().get(id).await?;
    client.nodes().drain(&node, &DrainQuery { move_volumes, ..DrainQuery::default() }).await?;
    Ok(begun("The drain has begun."))
}
