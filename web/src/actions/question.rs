//! The dialog of each action: what will happen, its fields, and the command that does the same.

use maud::{Markup, html};
use skep_client::Client;
use skep_client::nodes::NodeExt as _;
use skep_client::revisions::{self, ChangedValues};
use skep_client::services::{Mode, ServiceSpecExt as _};
use skep_model::docker::{
    NodeSpecAvailabilityEnum as Availability, NodeState, ServiceUpdateStatusStateEnum as UpdateState,
};
use skep_model::recovery::RecoveryRequest;
use skep_model::volume::VolumeState;

use super::{Action, plan_fingerprint, plan_rollback, revision_fingerprint};
use crate::error::{Error, Result};
use crate::queries::ALL;
use crate::view::changes;
use crate::view::link::node_name;
use crate::view::parts::{Tone, ago, note};

const ENV_FILE: &str = "/etc/skep/backup.env";

pub(super) struct Question {
    pub(super) title: String,
    pub(super) body: Markup,
    /// A `var` element shows the value of the field that it names.
    pub(super) command: Markup,
    pub(super) verb: &'static str,
}

pub(super) async fn of(client: &Client, action: &Action) -> Result<Question> {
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
        Action::RollBackStack { stack, to, .. } => roll_back_stack(client, stack, *to).await?,
        Action::Drain { node, .. } => drain(client, node).await?,
        Action::Activate { node } => {
            let node = host(node).await?;
            let body = html! { p { "The node accepts tasks again. Tasks that run elsewhere stay there." } };
            let command = html! { "skep node update --availability active " (word(&node)) };
            Question { title: format!("Activate {node}"), body, command, verb: "Activate" }
        }
        Action::AddLabel { node, .. } => {
            let node = host(node).await?;
            let body = html! { label { "Label" input name="label" required placeholder="zone=east" autofocus; } };
            let command = html! { "skep node update --label-add " var data-field="label" {} " " (word(&node)) };
            Question { title: format!("Add a label to {node}"), body, command, verb: "Add" }
        }
        Action::RemoveLabel { node, key } => {
            let node = host(node).await?;
            let body = html! { p { "Tasks whose constraints need " code { (key) } " leave the node." } };
            let command = html! { "skep node update --label-rm " (word(key)) " " (word(&node)) };
            Question { title: format!("Remove a label from {node}"), body, command, verb: "Remove" }
        }
        Action::BackUp { volume, node, target, .. } => back_up(volume, &host(node).await?, target.is_none()),
        Action::Recover { volume, .. } => recover(client, volume).await?,
        Action::Move { volume, .. } => move_volume(client, volume).await?,
    })
}

/// Quotes a text for a shell.
fn word(text: &str) -> String {
    shlex::try_quote(text).unwrap_or_default().into_owned()
}

async fn scale(client: &Client, service: &str) -> Result<Question> {
    let mut spec = client.services().get(service).await?.spec;
    let Mode::Replicated { replicas } = spec.mode() else {
        return Err(Error::Refused(format!("service {service} has no number of replicas")));
    };
    Ok(Question {
        title: format!("Scale {service}"),
        body: html! {
            label { "Replicas" input type="number" name="replicas" min="0" required value=(replicas) autofocus; }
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
        wanted.ok_or_else(|| Error::Refused(format!("service {name} does not have this revision any more")))?;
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
            input type="hidden" name="seen" value=(revision_fingerprint(&history));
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

async fn roll_back_stack(client: &Client, stack: &str, to: Option<u64>) -> Result<Question> {
    let plan = plan_rollback(client, stack, to).await?;
    let body = html! {
        input type="hidden" name="seen" value=(plan_fingerprint(&plan));
        @if let Some(target) = &plan.restores {
            p { "The stack rolls back to " strong { "revision " (target.revision) } ", from" (changes::origin(target)) "." }
            (changes::release(target))
        }
        @if plan.changes.is_empty() { p { "The stack already has this content." } }
        (changes::objects(&plan.changes, |change| ChangedValues { differences: revisions::of_change(change), is_incomplete: false }))
        @for text in plan.notes.iter().chain(&plan.problems) { (note(Tone::Warning, text)) }
    };
    let command = html! { "skep stack rollback " @if let Some(to) = to { "--to " (to) " " } (word(stack)) };
    Ok(Question { title: format!("Roll back {stack}"), body, command, verb: "Roll back" })
}

async fn drain(client: &Client, node: &str) -> Result<Question> {
    let node = client.nodes().get(node).await?;
    let outlook = client.nodes().forecast_drain(&node, &[]).await?;
    let (has_moves, does_harm) =
        (!outlook.moves.is_empty(), !outlook.stranded.is_empty() || !outlook.arriving.is_empty());
    let body = html! {
        input type="hidden" name="move_volumes" value=(has_moves);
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

fn back_up(volume: &str, node: &str, has_plan: bool) -> Question {
    let body = html! {
        @if has_plan { p { "The backup goes to the repository of the volume's schedule, or of the swarm." } } @else {
            label { "Repository: a directory of " (node) ", or s3://BUCKET/PATH" input name="target" required autofocus; }
            label { "File of " (node) " with RESTIC_PASSWORD" input name="env_file" required value=(ENV_FILE); }
        }
        p.faint { "Keep this tab open until the backup has ended." }
    };
    let command = html! {
        "skep backup create --node " (word(node)) " "
        @if has_plan { (word(volume)) } @else { "--env-file " var data-field="env_file" {} " " (word(volume)) " --repository " var data-field="target" {} }
    };
    Question { title: format!("Back up {volume}"), body, command, verb: "Back up" }
}

async fn recover(client: &Client, volume: &str) -> Result<Question> {
    let plan = super::request::recover(client, volume, &RecoveryRequest::default()).await?;
    let body = html! {
        input type="hidden" name="node" value=(plan.node_id);
        input type="hidden" name="seen" value=(plan.fingerprint);
        @for copy in &plan.copies {
            p {
                "Volume " strong { (copy.volume) } " continues on node " (plan.node) " with " (copy.source) "."
                @if let Some(time) = &copy.time { " Its content is from " strong { (ago(time)) } "." }
            }
        }
        (note(Tone::Bad, "all later writes are lost"))
        @for warning in &plan.warnings { (note(Tone::Warning, warning)) }
    };
    let command = html! { "skep volume recover " (word(volume)) };
    Ok(Question { title: format!("Recover {volume}"), body, command, verb: "Recover" })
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
        label { "To the node" select name="node" autofocus { @for name in names { option { (name) } } } }
    };
    let command = html! { "skep volume move " (word(volume)) " " var data-field="node" {} };
    Ok(Question { title: format!("Move {volume}"), body, command, verb: "Move" })
}
