//! Lets a stack follow a Git repository. The plan is that of its newest commit, which is read as Git sync would read
//! it. Nothing is stored, and nothing is built, before the user has confirmed that.

use std::path::Path;
use std::time::Duration;

use axum::Extension;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{Markup, html};
use serde::Deserialize;
use skep_client::services::ContainerSpecExt as _;
use skep_client::{ByteStream, Client, OrNone as _};
use skep_common::source::git_sync_name;
use skep_compose::{CommitFiles, Converted, Problem, ProjectFiles as _, merge_variables};
use skep_model::access::{GrantChange, GrantSet};
use skep_model::docker::{Secret, SecretSpec};
use skep_model::source::{FollowRequest, FollowSettings, PreviewHead, PreviewRequest};
use skep_model::stack::{DeployAnswer, DeployRequest, Document};

use super::{archive, check_name, locate, name_in_use, plan_fingerprint, read_project, relative};
use crate::error::{Error, FieldError, REMOTE_TIMEOUT, Result, change, change_within, required, within};
use crate::extract::{Fields, Viewer};
use crate::form::{continue_at, equivalent, fingerprint, unconfirmed, word};
use crate::need::Need;
use crate::queries::ALL;
use crate::view::changes;
use crate::view::link::Place;
use crate::view::parts::{Tone, note};

/// As for `skep stack follow`.
const DEFAULT_INTERVAL: Duration = Duration::from_mins(2);
/// The fields that the refusals of the managers and of Git servers are about.
const FIELDS_BY_WORD: [(&str, &str); 6] = [
    ("URL", "url"),
    ("401", "token"),
    ("403", "token"),
    ("branch", "branch"),
    ("webhook", "webhook"),
    ("a path", "path"),
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GitForm {
    stack: String,
    /// The fingerprint of the settings when the form was opened. Absent: the stack is new.
    opened: Option<String>,
    url: String,
    branch: String,
    /// With commas.
    path: String,
    token: String,
    variables: String,
    webhook: String,
    prune: Option<String>,
    seen: Option<String>,
}

impl GitForm {
    /// The settings with the secrets that exist already. What the form does not show stays as it is.
    fn settings(&self, stored: &FollowSettings) -> FollowSettings {
        let url = self.url.trim().to_owned();
        let server = |url: &str| url.split('/').take(3).collect::<String>();
        // Another server must not get the token.
        let credentials = if server(&url) == server(&stored.url) { stored.credentials.clone() } else { String::new() };
        FollowSettings {
            url,
            credentials,
            branch: self.branch.trim().to_owned(),
            paths: self.path.split(',').map(str::trim).filter(|path| !path.is_empty()).map(str::to_owned).collect(),
            interval: if stored.interval == 0 { DEFAULT_INTERVAL.as_nanos() as i64 } else { stored.interval },
            prune: self.prune.is_some(),
            webhook_host: self.webhook.trim().to_owned(),
            ..stored.clone()
        }
    }
}

/// The newest commit as a stack.
struct ReadCommit {
    /// With the variables of the form.
    head: PreviewHead,
    document: Document,
}

/// The name of a secret for what the user has entered. It is a new one, so that Git sync changes from the old settings
/// and secrets to the new ones in one step: otherwise the old server could get the new token.
fn free_name(stem: &str, existing: &[Secret]) -> String {
    let is_taken =
        |name: &String| existing.iter().filter_map(|secret| secret.spec.as_ref()?.name.as_ref()).any(|own| own == name);
    (1..).map(|number| format!("{stem}-{number}")).find(|name| !is_taken(name)).unwrap_or_default()
}

/// What a confirmed form stores.
struct Changes<'a> {
    /// New secrets: their names and contents.
    secrets: Vec<(String, &'a str)>,
    /// The secrets of an earlier form that they replace.
    replaced: Vec<String>,
    /// Those that the stack may not publish yet.
    ports: GrantSet,
    request: FollowRequest,
}

impl Changes<'_> {
    /// Stores all of it, or nothing. Returns the secret of a new webhook.
    async fn store(&self, client: &Client, stack: &str) -> Result<String> {
        let mut created = Vec::new();
        let stored = self.try_store(client, stack, &mut created).await;
        let unused = match &stored {
            Ok(_) => self.replaced.clone(),
            Err(Error::Uncertain) => Vec::new(),
            Err(_) => created,
        };
        for name in unused {
            // A secret that stays is not used, and does no harm.
            _ = change(client.secrets().remove(&name)).await;
        }
        stored
    }

    async fn try_store(&self, client: &Client, stack: &str, created: &mut Vec<String>) -> Result<String> {
        for (secret, content) in &self.secrets {
            let (name, data) = (Some(secret.clone()), Some(STANDARD.encode(content)));
            change(client.secrets().create(&SecretSpec { name, data, ..SecretSpec::default() })).await?;
            created.push(secret.clone());
        }
        let follow = || change_within(REMOTE_TIMEOUT, client.stacks().follow(stack, &self.request));
        if self.ports == GrantSet::default() {
            return Ok(follow().await?.webhook_secret);
        }
        let grant = GrantChange { add: self.ports.clone(), ..GrantChange::default() };
        change(client.access().change_grants(stack, &grant)).await?;
        let followed = follow().await;
        if followed.as_ref().is_err_and(|error| !matches!(error, Error::Uncertain)) {
            let revocation = GrantChange { remove: self.ports.clone(), ..GrantChange::default() };
            _ = change(client.access().change_grants(stack, &revocation)).await;
        }
        Ok(followed?.webhook_secret)
    }
}

pub(crate) async fn submit(Extension(client): Extension<Client>, Fields(form): Fields<GitForm>) -> Result<Markup> {
    Viewer(Some(required(client.access().whoami()).await?)).require(Need::SwarmAdmin)?;
    let stack = form.stack.trim();
    check_name(stack)?;
    let existing = required(async { client.stacks().get(stack).await.or_none() }).await?;
    if existing.is_some() && form.opened.is_none() {
        return Err(name_in_use(stack));
    }
    let source = existing.and_then(|existing| existing.source).unwrap_or_default();
    if form.opened.as_ref().is_some_and(|opened| *opened != fingerprint(&source.settings)) {
        let text = format!("another user has changed the Git settings of stack {stack}; reload this page to see them");
        return Err(Error::Refused(text));
    }
    let (mut settings, own) = (form.settings(&source.settings), git_sync_name(stack));
    let ReadCommit { head, document } = within(REMOTE_TIMEOUT, fetch(&client, stack, &form, &settings)).await?;
    let request = DeployRequest { document, prune: settings.prune, plan_git_sync: true, ..DeployRequest::default() };
    let plan = within(REMOTE_TIMEOUT, client.stacks().deploy(stack, &request)).await.map_err(in_repository)?;
    let existing = required(client.secrets().list(&ALL)).await?;
    let (mut secrets, mut replaced) = (Vec::new(), Vec::new());
    for (entered, content, suffix, name) in [
        (&form.token, form.token.trim(), "token", &mut settings.credentials),
        (&form.variables, head.variables.as_str(), "env", &mut settings.variables),
    ] {
        if !entered.trim().is_empty() {
            replaced.push(std::mem::replace(name, free_name(&format!("{own}-{suffix}"), &existing)));
            secrets.push((name.clone(), content));
        }
    }
    replaced.retain(|name| name.starts_with(&format!("{own}-")));

    let shown = html! {
        (describe(&head, &plan))
        @if let Some(warning) = settings.credentials_warning() { (note(Tone::Warning, &format!("Not secure: {warning}"))) }
        @if source.paused { (note(Tone::Warning, "Git sync is paused, and this resumes it.")) }
        (equivalent(&html! {
            @for (secret, _) in &secrets { "skep secret create " (word(secret)) " FILE &&\n" }
            (commands(stack, &settings, &plan.missing_ports))
        }))
    };
    let reviewed = fingerprint(&(&head.commit, plan_fingerprint(&plan), &plan.missing_ports, source.paused));
    if let Some(question) = unconfirmed(form.seen.as_deref(), &reviewed, "Deploy", shown) {
        return Ok(question);
    }
    let changes = Changes {
        secrets,
        replaced,
        ports: GrantSet { ports: plan.missing_ports, ..GrantSet::default() },
        request: FollowRequest { settings: Some(settings), expected: Some(source.settings) },
    };
    let webhook_secret = changes.store(&client, stack).await?;
    report(&client, stack, &webhook_secret).await
}

/// Leads to the stack, unless there is a new webhook, whose secret is shown once.
async fn report(client: &Client, stack: &str, secret: &str) -> Result<Markup> {
    let url = Place::Stack(stack).url();
    if secret.is_empty() {
        return Ok(continue_at(&url));
    }
    let webhook = required(client.stacks().get(stack)).await?.source.unwrap_or_default().webhook_url;
    Ok(html! {
        (note(Tone::Good, "The stack follows the repository. Add this webhook for pushes at your Git server."))
        dl.facts { dt { "Address" } dd { code.secret { (webhook) } } dt { "Secret" } dd { code.secret { (secret) } } }
        p { a.button href=(url) { "Go to the stack" } }
    })
}

async fn fetch(client: &Client, stack: &str, form: &GitForm, settings: &FollowSettings) -> Result<ReadCommit> {
    let request = PreviewRequest { settings: settings.clone(), credentials: form.token.trim().to_owned() };
    let pieces = client.stacks().preview(stack, &request).await;
    let pieces = pieces.map_err(|error| Error::from(error).beside_by_word(&FIELDS_BY_WORD, "url"))?;
    let (stack, variables) = (stack.to_owned(), form.variables.clone());
    read_project(move || read(&stack, &request.settings, &variables, pieces)).await?
}

/// The managers refuse what the rights of Git sync do not allow, so here that is a fault of the files too.
fn in_repository(error: Error) -> Error {
    match error.is_final() || error.is_about_input() {
        true => Error::field("path", format!("The commit can't be deployed: {}", error.text())),
        false => error,
    }
}

fn read(stack: &str, settings: &FollowSettings, entered: &str, pieces: ByteStream) -> Result<ReadCommit> {
    let unreadable = |error| Error::Refused(format!("the files of the commit can't be read: {error}"));
    let (mut head, checkout) = archive::read(pieces).map_err(unreadable)?;
    if !entered.trim().is_empty() {
        head.variables = merge_variables(&head.variables, entered).map_err(|problem| {
            let (line, text) = locate(&problem.into(), entered);
            Error::Fields(vec![FieldError { field: "variables".to_owned(), line, text }])
        })?;
    }
    let files = CommitFiles::new(&checkout, checkout.root(), settings, &head.variables);
    let explain = |all: skep_compose::Error| {
        Error::Fields(all.each().map(|error| explain(error, &files, checkout.root())).collect())
    };
    let project = files.load(stack).map_err(explain)?;
    if !project.unset_variables().is_empty() {
        let problems = Vec::from_iter(project.unset_variables().iter().map(ToString::to_string)).join(", and ");
        return Err(Error::field("variables", format!("Enter the missing variables here: {problems}.")));
    }
    let Converted { mut document, builds, .. } = project.convert(stack, &files).map_err(explain)?;
    for service in &mut document.services {
        service.unbuilt = builds.iter().any(|build| build.image == service.spec.image());
        service.keep_image = !service.unbuilt;
    }
    Ok(ReadCommit { head, document })
}

/// Names the file and the line of an error in the repository.
fn explain(error: &skep_compose::Error, files: &CommitFiles<'_>, root: &Path) -> FieldError {
    let named = error.file().map(Path::to_owned).or_else(|| files.main_file()).unwrap_or_default();
    let content = files.read(&named).unwrap_or_default();
    let (line, text) = locate(error, &String::from_utf8_lossy(&content));
    let path = relative(&named, root).unwrap_or_else(|| named.display().to_string());
    match &error.problem {
        Problem::NoFile => FieldError::new("path", "There is no compose.yaml here. Enter its directory or its path."),
        Problem::VariableRequired { .. } => FieldError::new("variables", text),
        Problem::Unreadable(_) if named.ends_with(".env") => {
            FieldError::new("variables", "The Compose file needs .env. Enter its lines here.")
        }
        _ => FieldError::new(
            "path",
            format!("{path}{}: {text}", line.map(|line| format!(", line {line}")).unwrap_or_default()),
        ),
    }
}

fn describe(head: &PreviewHead, plan: &DeployAnswer) -> Markup {
    let ports: Vec<String> = plan.missing_ports.iter().map(u16::to_string).collect();
    html! {
        p { "Commit " code { (format!("{:.7}", head.commit)) } " " strong { (head.details.subject) } " by " (head.details.author) }
        (changes::plan(plan))
        @if !ports.is_empty() { p { "The stack gets the right to publish these ports: " (ports.join(", ")) "." } }
        @if !plan.risks.is_empty() { (note(Tone::Bad, "Git sync does not deploy a commit that puts data at risk.")) }
        p.faint { "From now on each new commit is deployed, so everyone who can push can change this stack." }
    }
}

fn commands(stack: &str, settings: &FollowSettings, ports: &[u16]) -> String {
    let flag = |name: &str, value: &String| (!value.is_empty()).then(|| format!(" --{name} {}", word(value)));
    let mut line = String::new();
    if !ports.is_empty() {
        line.extend(
            [format!("skep grant add {stack}")].into_iter().chain(ports.iter().map(|port| format!(" --port {port}"))),
        );
        line.push_str(" &&\n");
    }
    line.push_str(&format!("skep stack follow {stack} {}", word(&settings.url)));
    line.extend(flag("branch", &settings.branch));
    for (name, values) in
        [("path", &settings.paths), ("profile", &settings.profiles), ("constraint", &settings.constraints)]
    {
        line.extend(values.iter().filter_map(|value| flag(name, value)));
    }
    line.extend(flag("credentials", &settings.credentials));
    line.extend(flag("variables", &settings.variables));
    line.extend(flag("webhook", &settings.webhook_host));
    let interval = Duration::from_nanos(settings.interval.unsigned_abs());
    line.extend((interval != DEFAULT_INTERVAL).then(|| format!(" --every {}s", interval.as_secs())));
    line.extend(settings.prune.then_some(" --prune"));
    line.extend(settings.submodules.then_some(" --submodules"));
    line
}
