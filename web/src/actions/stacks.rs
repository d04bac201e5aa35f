//! Rolls a stack back, removes it, and pauses or resumes its Git sync.

use maud::{Markup, html};
use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, OrNone as _, history};
use skep_common::source::git_sync_name;
use skep_model::source::{FollowRequest, SourceDetails};
use skep_model::stack::{DeployAnswer, DeployOptions, RollbackRequest, StackDetails};

use crate::deploy::{plan_fingerprint, started};
use crate::error::{Error, REMOTE_TIMEOUT, Result, change, change_within, required};
use crate::form::{FormField, Question, begun, continue_at, hidden, require_name, word};
use crate::queries::services_of_stack;
use crate::view::changes;
use crate::view::parts::{Tone, note};

async fn plan_rollback(client: &Client, stack: &str, to: Option<u64>) -> Result<DeployAnswer> {
    let options = DeployOptions { dry_run: true, ..DeployOptions::default() };
    let plan = client.stacks().rollback(stack, &RollbackRequest { to, confirmed: false, options }).await?;
    match plan.restores.as_ref().filter(|target| !target.is_good()) {
        Some(target) => {
            Err(Error::Refused(format!("revision {} has not succeeded; choose another one", target.revision)))
        }
        None => Ok(plan),
    }
}

pub(super) async fn ask_roll_back(client: &Client, stack: &str, to: Option<u64>) -> Result<Question> {
    let plan = plan_rollback(client, stack, to).await?;
    let body = html! {
        (hidden("seen", plan_fingerprint(&plan)))
        @if let Some(target) = &plan.restores {
            p { "The stack rolls back to " strong { "revision " (target.revision) } ", from" (changes::origin(target)) ": " (history::description(target)) }
        }
        (changes::plan(&plan))
    };
    let command = html! { "skep stack rollback " @if let Some(to) = to { "--to " (to) " " } (word(stack)) };
    Ok(Question { title: format!("Roll back {stack}"), body, command, verb: "Roll back" })
}

pub(super) async fn roll_back(client: &Client, stack: &str, to: Option<u64>, seen: &str) -> Result<Markup> {
    let plan = plan_rollback(client, stack, to).await?;
    if plan_fingerprint(&plan) != seen {
        return Err(Error::outdated(&format!("stack {stack}")));
    }
    let options = DeployOptions { expected_revision: Some(plan.revision), ..DeployOptions::default() };
    Ok(started(stack, &client.stacks().rollback(stack, &RollbackRequest { to, confirmed: true, options }).await?))
}

pub(super) fn ask_pause(stack: &str) -> Question {
    Question {
        title: format!("Pause Git sync of {stack}"),
        body: html! { p { "No commit is deployed until you resume. A deployment that has begun continues." } },
        command: html! { "skep stack pause " (word(stack)) },
        verb: "Pause",
    }
}

pub(super) async fn pause(client: &Client, stack: &str) -> Result<Markup> {
    change(client.stacks().pause(stack)).await?;
    Ok(note(Tone::Good, "Git sync is paused."))
}

fn source_of(stack: &StackDetails) -> Result<&SourceDetails> {
    stack.source.as_ref().ok_or_else(|| Error::Refused(format!("stack {} does not follow a repository", stack.name)))
}

pub(super) async fn ask_resume(client: &Client, name: &str) -> Result<Question> {
    let stack = client.stacks().get(name).await?;
    let source = source_of(&stack)?;
    let is_current = stack.revisions.first().is_some_and(|newest| newest.commit == source.commit && newest.is_good());
    let body = html! {
        (hidden("seen", &source.commit))
        p {
            "The newest commit of " (source.location()) " is built and deployed. At the last poll, that was "
            code { (format!("{:.7}", source.commit)) } " " strong { (source.commit_details.subject) }
        }
        @if let Some(revision) = source.revision.filter(|_| !is_current) {
            (note(Tone::Warning, &format!("this is the commit of revision {revision}, which has failed or was rolled back; if its fault is in the files, push a fix first")))
        }
    };
    let (title, verb) = match source.paused {
        true => (format!("Resume Git sync of {name}"), "Resume"),
        false => (format!("Deploy the newest commit of {name} again"), "Deploy"),
    };
    Ok(Question { title, body, command: html! { "skep stack follow " (word(name)) }, verb })
}

pub(super) async fn resume(client: &Client, name: &str, seen: &str) -> Result<Markup> {
    let stack = required(client.stacks().get(name)).await?;
    let source = source_of(&stack)?;
    if source.commit != seen {
        return Err(Error::outdated("the newest commit"));
    }
    let request = FollowRequest { settings: None, expected: Some(source.settings.clone()) };
    change_within(REMOTE_TIMEOUT, client.stacks().follow(name, &request)).await?;
    Ok(begun("Git sync deploys the newest commit."))
}

pub(super) async fn ask_remove(client: &Client, stack: &str) -> Result<Question> {
    let services = services_of_stack(client, stack).await?;
    let names: Vec<_> = services.iter().map(|service| service.spec.name()).collect();
    let body = html! {
        @if !names.is_empty() { (note(Tone::Bad, &format!("these services stop: {}", names.join(", ")))) }
        p { "The networks, secrets, configs and revisions of the stack are removed, and Git sync ends. Its volumes stay." }
        (FormField::new("confirmation", "Name of the stack").required().input("text"))
    };
    let secrets = secrets_of_git_form(client, stack).await?;
    let command =
        html! { "skep stack rm " (word(stack)) @for secret in &secrets { " &&\nskep secret rm " (word(secret)) } };
    Ok(Question { title: format!("Remove {stack}"), body, command, verb: "Remove" })
}

pub(super) async fn remove(client: &Client, stack: &str, confirmation: Option<&str>) -> Result<Markup> {
    require_name(confirmation, stack)?;
    let secrets = secrets_of_git_form(client, stack).await?;
    let mut problems = change(client.stacks().remove(stack)).await?.problems;
    for secret in secrets {
        if let Err(error) = change(async { client.secrets().remove(&secret).await.or_none() }).await {
            problems.push(format!("secret {secret} stays: {}", error.text()));
        }
    }
    Ok(html! {
        @if problems.is_empty() { (continue_at("/")) }
        @for problem in &problems { (note(Tone::Warning, problem)) }
    })
}

/// The secrets that the dashboard has created for the repository of a stack. They are not part of the stack, because
/// its commits and tokens must not read them.
async fn secrets_of_git_form(client: &Client, stack: &str) -> Result<Vec<String>> {
    let settings = required(client.stacks().get(stack)).await?.source.unwrap_or_default().settings;
    let prefix = format!("{}-", git_sync_name(stack));
    Ok([settings.credentials, settings.variables].into_iter().filter(|name| name.starts_with(&prefix)).collect())
}
