//! Changes a variable, secret or config of a stack, as a revision.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use skep_client::Client;
use skep_model::settings::{SettingAction, SettingChange, SettingValue, SettingsRequest, StackSetting, StackSettings};
use skep_model::stack::DeployOptions;

use super::files::{FileKind, content_field, text_of_config};
use crate::deploy::{plan_fingerprint, started};
use crate::error::{Error, Result};
use crate::form::{FormField, Question, choice, choices, fingerprint, hidden, unconfirmed, word};
use crate::view::changes;

/// What a dialog does with its setting.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Edit {
    #[default]
    Add,
    Change,
    Remove,
    Reset,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct VariableForm {
    stack: String,
    edit: Edit,
    name: Option<String>,
    /// With commas: the services of the variable's row, and those of them that the user has selected.
    offered: Option<String>,
    services: Option<String>,
    value: Option<String>,
    /// The [`fingerprint`] of the variable when the dialog was opened.
    opened: Option<String>,
    seen: Option<String>,
}

impl VariableForm {
    pub(crate) fn add(stack: &str) -> Self {
        Self { stack: stack.to_owned(), ..Self::default() }
    }

    pub(crate) fn of(stack: &str, edit: Edit, name: &str, services: &[&str]) -> Self {
        Self { edit, name: Some(name.to_owned()), offered: Some(services.join(",")), ..Self::add(stack) }
    }

    /// The values of the variable in all services.
    fn present<'a>(&self, settings: &'a StackSettings) -> Vec<(&'a str, &'a SettingValue)> {
        let of_variable = |one: &'a SettingValue| match &one.setting {
            StackSetting::Variable { name, service } if Some(name) == self.name.as_ref() => {
                Some((service.as_str(), one))
            }
            _ => None,
        };
        settings.settings.iter().filter_map(of_variable).collect()
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct StackFileForm {
    stack: String,
    kind: FileKind,
    name: String,
    edit: Edit,
    content: Option<String>,
    /// The id of its version when the dialog was opened.
    opened: Option<String>,
    seen: Option<String>,
}

impl StackFileForm {
    pub(crate) fn of(stack: &str, edit: Edit, kind: FileKind, name: &str) -> Self {
        Self { stack: stack.to_owned(), kind, name: name.to_owned(), edit, content: None, opened: None, seen: None }
    }

    fn setting(&self) -> StackSetting {
        match self.kind {
            FileKind::Secret => StackSetting::Secret { name: self.name.clone() },
            FileKind::Config => StackSetting::Config { name: self.name.clone() },
        }
    }

    fn version<'a>(&self, settings: &'a StackSettings) -> Result<&'a str> {
        let found = settings.settings.iter().find(|one| one.setting == self.setting());
        let missing = || Error::Refused(format!("stack {} has no {} {}", self.stack, self.kind, self.name));
        found.map(|one| one.version_id.as_str()).ok_or_else(missing)
    }
}

fn list(names: Option<&str>) -> Vec<&str> {
    names.unwrap_or_default().split(',').filter(|name| !name.is_empty()).collect()
}

pub(super) async fn ask_variable(client: &Client, form: &VariableForm) -> Result<Question> {
    let settings = client.stacks().settings(&form.stack).await?;
    let (name, present) = (form.name.as_deref().unwrap_or_default(), form.present(&settings));
    let offered = match form.edit {
        Edit::Add => settings.services.iter().map(String::as_str).collect(),
        Edit::Change | Edit::Remove | Edit::Reset => list(form.offered.as_deref()),
    };
    let value = present.iter().find(|(service, _)| offered.contains(service)).and_then(|(_, one)| one.value.as_deref());
    let is_selected = form.edit != Edit::Add || offered.len() == 1;
    let body = html! {
        (hidden("opened", fingerprint(&present)))
        @if form.edit == Edit::Add { (FormField::new("name", "Name").example("LOG_LEVEL").required().input("text")) }
        @if matches!(form.edit, Edit::Add | Edit::Change) {
            (FormField::new("value", "Value").value(value.unwrap_or_default()).help("Everyone who may deploy the stack can read it. Use a secret for a password.").text(2))
        }
        (choices("Services", html! { @for service in &offered { (choice("checkbox", "services", service, is_selected, html! { (service) })) } }))
    };
    let (title, flag) = match form.edit {
        Edit::Add => {
            ("Add a variable".to_owned(), html! { "--env " var data-field="name" {} "=" var data-field="value" {} })
        }
        Edit::Change => (format!("Change {name}"), html! { "--env " (word(name)) "=" var data-field="value" {} }),
        Edit::Remove => (format!("Remove {name}"), html! { "--env-rm " (word(name)) }),
        Edit::Reset => (format!("Take {name} from the files again"), html! { "--env-reset " (word(name)) }),
    };
    let command = html! { "skep stack set " (flag) " --service " var data-field="services" {} " " (word(&form.stack)) };
    Ok(Question { title, body, command, verb: Question::REVIEW })
}

pub(super) async fn set_variable(client: &Client, form: &VariableForm) -> Result<Markup> {
    let settings = client.stacks().settings(&form.stack).await?;
    let (name, present) = (form.name.as_deref().unwrap_or_default(), form.present(&settings));
    let services = list(form.services.as_deref());
    if services.is_empty() {
        return Err(Error::field("services", "Select at least one service."));
    }
    if form.edit == Edit::Add {
        if let Some((service, _)) =
            present.iter().find(|(service, one)| services.contains(service) && one.value.is_some())
        {
            return Err(Error::field("name", format!("Service {service} already has {name}. Change it in the list.")));
        }
    } else if form.opened != Some(fingerprint(&present)) {
        return Err(Error::outdated(&format!("variable {name}")));
    }
    let action = action(form.edit, form.value.clone().unwrap_or_default());
    let changes = services.iter().map(|service| SettingChange {
        setting: StackSetting::Variable { name: name.to_owned(), service: (*service).to_owned() },
        action: action.clone(),
    });
    let field = if form.edit == Edit::Add { "name" } else { "value" };
    let result = review_and_set(client, &form.stack, settings.revision, changes.collect(), form.seen.as_deref()).await;
    result.map_err(|error| error.beside(field))
}

pub(super) async fn ask_file(client: &Client, form: &StackFileForm) -> Result<Question> {
    let StackFileForm { stack, kind, name, .. } = form;
    let settings = client.stacks().settings(stack).await?;
    let version = form.version(&settings)?;
    if form.edit == Edit::Reset {
        let command = html! { "skep stack set --" (kind) "-reset " (word(name)) " " (word(stack)) };
        let title = format!("Take {name} from the files again");
        return Ok(Question { title, body: hidden("opened", version), command, verb: Question::REVIEW });
    }
    let text = if *kind == FileKind::Config { text_of_config(client, version).await? } else { String::new() };
    let body = html! { (hidden("opened", version)) (content_field(*kind, &text)) };
    let command = html! { "skep stack set --" (kind) " " (word(name)) "=FILE " (word(stack)) };
    Ok(Question { title: format!("Change {kind} {name}"), body, command, verb: Question::REVIEW })
}

pub(super) async fn set_file(client: &Client, form: &StackFileForm) -> Result<Markup> {
    let settings = client.stacks().settings(&form.stack).await?;
    if form.opened.as_deref() != Some(form.version(&settings)?) {
        return Err(Error::outdated(&format!("{} {}", form.kind, form.name)));
    }
    let action = action(form.edit, STANDARD.encode(form.content.as_deref().unwrap_or_default()));
    let changes = vec![SettingChange { setting: form.setting(), action }];
    let result = review_and_set(client, &form.stack, settings.revision, changes, form.seen.as_deref()).await;
    result.map_err(|error| error.beside("content"))
}

fn action(edit: Edit, value: String) -> SettingAction {
    match edit {
        Edit::Add | Edit::Change => SettingAction::Set(value),
        Edit::Remove => SettingAction::Unset,
        Edit::Reset => SettingAction::Reset,
    }
}

/// `revision`: that in which the caller has compared the setting, so that the managers refuse any change since then.
async fn review_and_set(
    client: &Client,
    stack: &str,
    revision: u64,
    changes: Vec<SettingChange>,
    seen: Option<&str>,
) -> Result<Markup> {
    let options = DeployOptions { dry_run: true, expected_revision: Some(revision), ..DeployOptions::default() };
    let mut request = SettingsRequest { changes, options };
    let plan = client.stacks().set(stack, &request).await?;
    if let Some(question) = unconfirmed(seen, &plan_fingerprint(&plan), "Deploy", changes::plan(&plan)) {
        return Ok(question);
    }
    request.options.dry_run = false;
    Ok(started(stack, &client.stacks().set(stack, &request).await?))
}
