//! The dialog of each action: what will happen, its fields, and the command that does the same.

use maud::html;
use skep_client::Client;
use skep_client::nodes::NodeExt as _;
use skep_client::revisions;
use skep_client::services::{Mode, ServiceSpecExt as _};
use skep_model::docker::{
    NodeSpecAvailabilityEnum as Availability, NodeState, ServiceUpdateStatusStateEnum as UpdateState,
};
use skep_model::volume::VolumeState;

use super::{Action, backups, command, files, revision_fingerprint, schedule, settings, stacks, tokens};
use crate::error::{Error, Result};
use crate::form::{FormField, Question, hidden, word};
use crate::operations::Operations;
use crate::queries::ALL;
use crate::view::changes;
use crate::view::link::node_name;
use crate::view::parts::{Tone, note};

pub(super) async fn of(client: &Client, operations: &Operations, action: &Action) -> Result<Question> {
    let host = async |node: &str| Ok::<_, Error>(node_name(&client.nodes().get(node).await?).to_owned());
    Ok(match action {
        Action::Scale { service, .. } => scale(client, service).await?,
        Action::Restart { service } => Question {
            title: format!("Restart {service}"),
            body: html! { p { "A rolling update replaces all tasks, with the service's settings for updates." } },
            command: html! { "skep service update --force " (word(service)) },
            verb: "Restart",
        },
        Action::RollBackService { service, to, .. } => roll_back_service(client, service, *to).await?,
        Action::RollBackStack { stack, to, .. } => stacks::ask_roll_back(client, stack, *to).await?,
        Action::Pause { stack } => stacks::ask_pause(stack),
        Action::Resume { stack, .. } => stacks::ask_resume(client, stack).await?,
        Action::RemoveStack { stack, .. } => stacks::ask_remove(client, stack).await?,
        Action::Variable(form) => settings::ask_variable(client, form).await?,
        Action::StackFile(form) => settings::ask_file(client, form).await?,
        Action::File(form) => files::ask(client, form).await?,
        Action::RemoveFile { kind, name, .. } => files::ask_remove(*kind, name),
        Action::CreateToken(_) => tokens::ask_create(),
        Action::RevokeToken { name } => tokens::ask_revoke(name),
        Action::RunCommand { service, .. } => command::ask(service),
        Action::RunJob { service } => Question {
            title: format!("Run {service} now"),
            body: html! { p { "The job starts a new run." } },
            command: html! { "skep service update --force " (word(service)) },
            verb: "Run",
        },
        Action::StopOperation { id } => Question {
            title: format!("Stop: {}", operations.get(id)?.title),
            body: html! { p { "This is the same as Ctrl-C in a terminal." } },
            command: html! {},
            verb: "Stop",
        },
        Action::Drain { node, .. } => drain(client, node).await?,
        Action::Activate { node } => {
            let node = host(node).await?;
            let body = html! { p { "The node accepts tasks again. Tasks that run elsewhere stay there." } };
            let command = html! { "skep node update --availability active " (word(&node)) };
            Question { title: format!("Activate {node}"), body, command, verb: "Activate" }
        }
        Action::AddLabel { node, .. } => {
            let node = host(node).await?;
            let body = FormField::new("label", "Label").example("zone=east").required().input("text");
            let command = html! { "skep node update --label-add " var data-field="label" {} " " (word(&node)) };
            Question { title: format!("Add a label to {node}"), body, command, verb: "Add" }
        }
        Action::RemoveLabel { node, key } => {
            let node = host(node).await?;
            let body = html! { p { "Tasks whose constraints need " code { (key) } " leave the node." } };
            let command = html! { "skep node update --label-rm " (word(key)) " " (word(&node)) };
            Question { title: format!("Remove a label from {node}"), body, command, verb: "Remove" }
        }
        Action::ScheduleBackups(_) => schedule::ask(client).await?,
        Action::BackUp { volume, node } => backups::ask_back_up(volume, &host(node).await?),
        Action::Restore(form) => backups::ask_restore(client, form).await?,
        Action::Recover { volume, .. } => backups::ask_recover(client, volume).await?,
        Action::RemoveVolume { volume, node, .. } => Question {
            title: format!("Remove {volume}"),
            body: html! {
                (note(Tone::Bad, &format!("its data on node {node} is deleted")))
                (FormField::new("confirmation", "Name of the volume").required().input("text"))
            },
            command: html! { "skep volume rm " (word(&format!("{node}/{volume}"))) },
            verb: "Remove",
        },
        Action::Move { volume, .. } => move_volume(client, volume).await?,
    })
}

async fn scale(client: &Client, service: &str) -> Result<Question> {
    let mut spec = client.services().get(service).await?.spec;
    let Mode::Replicated { replicas } = spec.mode() else {
        return Err(Error::Refused(format!("can't scale service {service}: it is not a replicated service")));
    };
    Ok(Question {
        title: format!("Scale {service}"),
        body: html! {
            (FormField::new("replicas", "Replicas").value(&replicas.to_string()).required().input("number"))
            @if let Some(range) = spec.end_autoscaling() { (note(Tone::Warning, &format!("a fixed number ends the autoscaling within {range}"))) }
        },
        command: html! { "skep service scale " (word(service)) "=" var data-field="replicas" {} },
        verb: "Scale",
    })
}

async fn roll_back_service(client: &Client, name: &str, to: Option<u64>) -> Result<Question> {
    // In this order, a change between the two requests makes the rollback fail.
    let (history, service) = (client.services().history(name).await?, client.services().get(name).await?);
    let wanted = match to {
        Some(to) => history.iter().find(|revision| revision.revision == to).and_then(|revision| revision.spec.clone()),
        None => service.previous_spec,
    };
    let wanted =
        wanted.ok_or_else(|| Error::Refused(format!("the selected revision of service {name} no longer exists")))?;
    let revision = history
        .iter()
        .find(|revision| to.map_or(revision.spec.as_ref() == Some(&wanted), |to| revision.revision == to));
    let failure = revision.and_then(|revision| revision.result.as_ref()).filter(|result| {
        !matches!(result.state, None | Some(UpdateState::EMPTY | UpdateState::UPDATING | UpdateState::COMPLETED))
    });
    let differences = match history.first().zip(revision) {
        Some((present, wanted)) => revisions::of_revisions(present, wanted),
        None => revisions::of_specs(&service.spec, &wanted),
    };
    Ok(Question {
        title: format!("Roll back {name}"),
        body: html! {
            (hidden("seen", revision_fingerprint(&history)))
            p { "The service rolls back to " @match revision { Some(revision) => { "revision " (revision.name) } None => "an earlier specification" } "." }
            @if let Some(result) = failure {
                (note(Tone::Bad, &format!("the update to this revision failed: {}", result.message.as_deref().unwrap_or("no reason is known"))))
            }
            (changes::list(&differences))
        },
        command: html! { "skep service rollback " @if let Some(target) = to.and(revision) { "--to " (target.name) " " } (word(name)) },
        verb: "Roll back",
    })
}

async fn drain(client: &Client, node: &str) -> Result<Question> {
    let node = client.nodes().get(node).await?;
    let outlook = client.nodes().forecast_drain(&node, &[]).await?;
    let (has_moves, does_harm) =
        (!outlook.moves.is_empty(), !outlook.stranded.is_empty() || !outlook.arriving.is_empty());
    let body = html! {
        (hidden("move_volumes", has_moves))
        p { @if outlook.services.is_empty() { "No task has to leave." } @else { "Tasks of these services leave: " (outlook.services.join(", ")) "." } }
        @for needed in &outlook.moves {
            (note(Tone::Busy, &format!("first, {} moves to {}; {} stops for the last changes", needed.volumes.join(" and "), needed.target, needed.tasks.join(" and "))))
        }
        @for stranded in &outlook.stranded { (note(Tone::Bad, &format!("{} stays down until the node is active again: {}", stranded.task, stranded.reason))) }
        @for task in &outlook.jobs { (note(Tone::Busy, &format!("the drain waits for the end of task {task} of a job"))) }
        @for volume in &outlook.arriving { (note(Tone::Bad, &format!("the move of volume {volume} to this node fails"))) }
    };
    let command = html! {
        "skep node drain " @if has_moves { "--move-volumes " } @if does_harm { "--force " } (word(node_name(&node)))
    };
    let verb = if does_harm { "Drain anyway" } else { "Drain" };
    Ok(Question { title: format!("Drain {}", node_name(&node)), body, command, verb })
}

async fn move_volume(client: &Client, volume: &str) -> Result<Question> {
    let (nodes, volumes) = tokio::try_join!(client.nodes().list(&ALL), client.volumes().of_swarm())?;
    let source = volumes
        .iter()
        .find(|listed| listed.name == volume && listed.state == VolumeState::Ready)
        .map(|listed| listed.node_id.as_str());
    let usable =
        nodes.iter().filter(|node| node.state() == NodeState::READY && node.availability() == Availability::ACTIVE);
    let mut names: Vec<_> = usable.filter(|node| Some(node.id()) != source).map(node_name).collect();
    names.sort_unstable();
    if names.is_empty() {
        return Err(Error::Refused(format!("no other active node can take volume {volume}")));
    }
    let body = html! {
        p { "The files are copied while the services run. The services stop for the last changes." }
        label.field { "To the node" select name="node" autofocus { @for name in names { option { (name) } } } }
    };
    let command = html! { "skep volume move " (word(volume)) " " var data-field="node" {} };
    Ok(Question { title: format!("Move {volume}"), body, command, verb: "Move" })
}
