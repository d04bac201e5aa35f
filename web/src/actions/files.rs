//! Creates, replaces and removes secrets and configs that belong to no stack. Compose files name them as `external`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use skep_client::Client;
use skep_client::secrets::Secrets;
use skep_client::services::{ContainerSpecExt as _, ServiceSpecExt as _};
use skep_model::docker::SecretSpec;
use skep_model::service::Service;

use crate::error::{Error, Result};
use crate::form::{FormField, Question, begun, hidden, word};
use crate::queries::ALL;
use crate::view::parts::{Tone, note};

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum FileKind {
    Secret,
    Config,
}

impl FileKind {
    pub(super) fn calls(self, client: &Client) -> Secrets<'_> {
        match self {
            Self::Secret => client.secrets(),
            Self::Config => client.configs(),
        }
    }

    /// The names of the services that mount the object with this name.
    pub(crate) fn users<'a>(self, name: &str, services: &'a [Service]) -> Vec<&'a str> {
        let mounts = |service: &&Service| {
            let container = service.spec.container().into_iter();
            let mut secrets = container.clone().flat_map(|own| own.secrets.iter().flatten());
            let mut configs = container.flat_map(|own| own.configs.iter().flatten());
            match self {
                Self::Secret => secrets.any(|secret| secret.secret_name.as_deref() == Some(name)),
                Self::Config => configs.any(|config| config.config_name.as_deref() == Some(name)),
            }
        };
        services.iter().filter(mounts).map(|service| service.spec.name()).collect()
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct FileForm {
    kind: FileKind,
    /// The name of the object that is replaced. Absent: a new one gets `name`.
    existing: Option<String>,
    name: Option<String>,
    content: Option<String>,
    /// The id of its version when the dialog was opened.
    opened: Option<String>,
}

impl FileForm {
    pub(crate) fn of(kind: FileKind, existing: Option<&str>) -> Self {
        Self { kind, existing: existing.map(str::to_owned), name: None, content: None, opened: None }
    }
}

pub(super) fn content_field(kind: FileKind, text: &str) -> Markup {
    match kind {
        FileKind::Secret => FormField::new("content", "New content").help("It can't be read again.").required().file(4),
        FileKind::Config => FormField::new("content", "Content").value(text).required().file(14),
    }
}

pub(super) async fn text_of_config(client: &Client, id: &str) -> Result<String> {
    let encoded = client.configs().get(id).await?.spec.and_then(|spec| spec.data).unwrap_or_default();
    let text = STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    text.ok_or_else(|| Error::Refused("this config is not text; change it in a terminal".to_owned()))
}

pub(super) async fn ask(client: &Client, FileForm { kind, existing, .. }: &FileForm) -> Result<Question> {
    let Some(name) = existing else {
        let body = html! { (FormField::new("name", "Name").required().input("text")) (content_field(*kind, "")) };
        let command = html! { "skep " (kind) " create " var data-field="name" {} " FILE" };
        return Ok(Question { title: format!("Create a {kind}"), body, command, verb: "Create" });
    };
    let (id, services) =
        (kind.calls(client).get(name).await?.id.unwrap_or_default(), client.services().list(&ALL).await?);
    let text = if *kind == FileKind::Config { text_of_config(client, &id).await? } else { String::new() };
    let users = kind.users(name, &services);
    let body = html! {
        (hidden("opened", &id))
        (content_field(*kind, &text))
        @if !users.is_empty() { p { "A rolling update replaces the tasks of " (users.join(", ")) "." } }
    };
    let command = html! { "skep " (kind) " update " (word(name)) " FILE" };
    Ok(Question { title: format!("Change {kind} {name}"), body, command, verb: "Save" })
}

pub(super) async fn store(client: &Client, form: &FileForm) -> Result<Markup> {
    let (kind, content) = (form.kind, form.content.as_deref().unwrap_or_default());
    if content.is_empty() {
        return Err(Error::field("content", "Enter the content."));
    }
    let (calls, data) = (kind.calls(client), Some(STANDARD.encode(content)));
    let Some(name) = &form.existing else {
        let created = calls.create(&SecretSpec { name: form.name.clone(), data, ..SecretSpec::default() }).await;
        created.map_err(|error| Error::from(error).beside("name"))?;
        return Ok(note(Tone::Good, &format!("The {kind} is created.")));
    };
    let current = calls.get(name).await?;
    if current.id != form.opened {
        return Err(Error::outdated(&format!("{kind} {name}")));
    }
    let spec = SecretSpec { data, ..current.spec.clone().unwrap_or_default() };
    calls.update(&current, &spec).await.map_err(|error| Error::from(error).beside("content"))?;
    Ok(begun(&format!("The {kind} is stored, and its services are being updated.")))
}

pub(super) fn ask_remove(kind: FileKind, name: &str) -> Question {
    let body = html! {
        p { "No service mounts it. A stack that uses it for Git sync gets no further commits." }
        (FormField::new("confirmation", &format!("Name of the {kind}")).required().input("text"))
    };
    let command = html! { "skep " (kind) " rm " (word(name)) };
    Question { title: format!("Remove {kind} {name}"), body, command, verb: "Remove" }
}
