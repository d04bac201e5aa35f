//! `/deploy` and `/deploy/git`: the forms for a new stack, and with `?stack=` for the files or the repository of one.

use axum::Extension;
use maud::{Markup, html};
use serde::Deserialize;
use skep_client::Client;
use skep_model::settings::StackSettings;

use crate::deploy::compose::{COMPOSE_FILE, ENV_FILE, file_field, secret_field, secrets_of, version};
use crate::error::{Error, Result};
use crate::extract::{Query, Viewer};
use crate::form::{FormField, Question, choice, fingerprint, hidden, word};
use crate::need::Need;
use crate::view::layout::{Refresh, Screen, Section};
use crate::view::link::{self, Place};
use crate::view::parts::{Tone, note};

const TABS: [(&str, &str); 2] = [("Compose file", "/deploy"), ("Git repository", "/deploy/git")];

#[derive(Debug, Deserialize)]
pub(crate) struct Existing {
    stack: Option<String>,
}

pub(crate) async fn compose(
    Extension(client): Extension<Client>,
    Extension(viewer): Extension<Viewer>,
    Query(Existing { stack }): Query<Existing>,
) -> Result<Screen> {
    viewer.require(Need::Deploy)?;
    let (settings, head) = match &stack {
        Some(name) => stored_project(&client, name).await?,
        None => (StackSettings::default(), name_field()),
    };
    let text = |path: &str| settings.project.get(path).map_or("", String::as_str);
    let others = settings.project.iter().filter(|(path, _)| ![COMPOSE_FILE, ENV_FILE].contains(&path.as_str()));
    let body = html! {
        (head)
        (file_field(COMPOSE_FILE, text(COMPOSE_FILE)))
        (file_field(ENV_FILE, text(ENV_FILE)))
        div.fields.added {
            @for (path, text) in others { (file_field(path, text)) }
            @for secret in secrets_of(&settings) { (secret_field(secret, true)) }
        }
        (FormField::new("note", "Note").help("Optional. One line for the history.").input("text"))
    };
    let command = html! {
        "skep stack deploy -c compose.yaml --prune" var data-field="note" data-prefix=" --note " {} " "
        @match &stack { Some(name) => (word(name)), None => var data-field="stack" {} }
    };
    let form = Question { title: "Compose file".to_owned(), body, command, verb: Question::REVIEW };
    Ok(screen(stack.as_deref(), "Edit", 0, form.on_screen("/action/compose")))
}

/// The project of a stack, and what its form begins with.
async fn stored_project(client: &Client, name: &str) -> Result<(StackSettings, Markup)> {
    let (settings, stack) = tokio::try_join!(client.stacks().settings(name), client.stacks().get(name))?;
    if settings.project.is_empty() {
        return Err(Error::Refused(format!(
            "can't edit the files of stack {name} in the dashboard: the stack was deployed from Git or a terminal"
        )));
    }
    let number = settings.project_revision;
    let has_failed = stack.revisions.iter().any(|one| one.revision == number && !one.cause.is_empty());
    let head = html! {
        (hidden("stack", name))
        (hidden("opened", version(&settings)))
        @if has_failed {
            div.note.warning { (Tone::Warning.mark()) p {
                "These are the files of " (Place::Revision { stack: name, number }.link(&format!("revision {number}"))) ", which has failed."
            } }
        }
    };
    Ok((settings, head))
}

pub(crate) async fn git(
    Extension(client): Extension<Client>,
    Extension(viewer): Extension<Viewer>,
    Query(Existing { stack }): Query<Existing>,
) -> Result<Screen> {
    if let Err(lacking) = viewer.require(Need::SwarmAdmin) {
        return Ok(screen(stack.as_deref(), "Git settings of", 1, note(Tone::Idle, &lacking.text())));
    }
    let source = match &stack {
        Some(name) => client.stacks().get(name).await?.source,
        None => None,
    };
    let (is_new, settings) = (source.is_none(), source.unwrap_or_default().settings);
    let token_help = match settings.credentials.is_empty() {
        true => "Only for a private repository: TOKEN or USER:TOKEN. It is stored as a secret.",
        false => "A token is stored. Leave this empty to keep it.",
    };
    let variables_help = match settings.variables.is_empty() {
        true => {
            "Optional. Lines for the .env of each commit. They are stored as a secret, but a value that reaches a service's environment shows among its variables."
        }
        false => "The stored lines are not shown. Enter only those that you add or change.",
    };
    let body = html! {
        @match &stack {
            Some(name) => { (hidden("stack", name)) (hidden("opened", fingerprint(&settings))) }
            None => (name_field()),
        }
        (FormField::new("url", "Repository").value(&settings.url).example("https://git.example.com/shop.git").required().input("text"))
        div.columns {
            (FormField::new("branch", "Branch").value(&settings.branch).help("Leave it empty for the default branch.").input("text"))
            (FormField::new("path", "Compose file or its directory").value(&settings.paths.join(", ")).help("Leave it empty for compose.yaml at the top.").input("text"))
        }
        (FormField::new("token", "Access token").help(token_help).input("password"))
        (FormField::new("variables", ".env").example("NAME=value").help(variables_help).file(3))
        (FormField::new("webhook", "Host name for a webhook").value(&settings.webhook_host).help("Optional. Without it, a new commit is found by polling.").input("text"))
        (choice("checkbox", "prune", "true", settings.prune || is_new, html! { "Remove services that a commit no longer has" }))
    };
    let form = Question { title: "Git repository".to_owned(), body, command: html! {}, verb: Question::REVIEW };
    Ok(screen(stack.as_deref(), "Git settings of", 1, form.on_screen("/action/git")))
}

fn name_field() -> Markup {
    FormField::new("stack", "Name of the stack").example("shop").required().input("text")
}

fn screen(stack: Option<&str>, verb: &str, tab: usize, form: Markup) -> Screen {
    let screen = match stack {
        Some(name) => {
            Screen::new(Section::Services, format!("{verb} {name}"), form).above(html! { "Stack " (link::stack(name)) })
        }
        None => Screen::new(Section::Services, "Deploy a stack", form).tabs(&TABS, tab),
    };
    screen.refresh(Refresh::Never)
}
