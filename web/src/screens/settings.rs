//! `/stacks/{name}/settings`: the variables, secrets and configs of a stack.

use std::collections::BTreeMap;

use axum::extract::{Extension, Path};
use maud::{Markup, html};
use skep_client::Client;
use skep_model::settings::{StackSetting, StackSettings};

use super::stack::frame;
use crate::actions::Action;
use crate::actions::files::FileKind;
use crate::actions::settings::{Edit, StackFileForm, VariableForm};
use crate::error::Result;
use crate::view::health::Health;
use crate::view::layout::Screen;
use crate::view::link;
use crate::view::parts::{empty, section, section_with, table};

/// A longer value is shown in its dialog.
const MAX_VALUE_CHARS: usize = 120;

pub(crate) async fn show(Extension(client): Extension<Client>, Path(name): Path<String>) -> Result<Screen> {
    let (stack, settings, report) =
        tokio::try_join!(client.stacks().get(&name), client.stacks().settings(&name), client.swarm().health())?;
    let content = html! {
        p.faint {
            "Each change is deployed as a revision, and is rolled back if it fails. "
            @if settings.keeps_overrides { "It overrides the Compose file, also in later deployments, until you reset it." }
            @else { "The next " code { "skep stack deploy" } " replaces it, so change your files too." }
        }
        (section_with("Variables", Action::Variable(VariableForm::add(&name)).small_button("Add a variable"), variables(&name, &settings)))
        div.columns {
            (section("Secrets", files(&name, FileKind::Secret, &settings)))
            (section("Configs", files(&name, FileKind::Config, &settings)))
        }
    };
    Ok(frame(&stack, &Health::new(&report), 1, content))
}

fn override_tag(is_override: bool) -> Markup {
    html! { @if is_override { " " span.tag title="Changed here, and not in the Compose file" { "override" } } }
}

/// Whether a variable looks like a password. Then only its dialog shows it, and a shared screen does not.
fn is_sensitive(name: &str, value: &str) -> bool {
    let has_word = ["PASS", "SECRET", "TOKEN", "KEY"].iter().any(|word| name.to_uppercase().contains(word));
    let is_url_with_user = value.contains("://") && value.contains('@');
    has_word && !name.ends_with("_FILE") || is_url_with_user
}

/// Services share a row if a variable is the same for them.
fn variables(stack: &str, settings: &StackSettings) -> Markup {
    let mut rows: BTreeMap<(&str, Option<&str>, bool), Vec<&str>> = BTreeMap::new();
    for one in &settings.settings {
        if let StackSetting::Variable { name, service } = &one.setting {
            rows.entry((name, one.value.as_deref(), one.is_override)).or_default().push(service);
        }
    }
    if rows.is_empty() {
        return empty("No service has a variable.", "");
    }
    let rows = html! { @for ((name, value, is_override), services) in rows {
        @let button = |edit, text| Action::Variable(VariableForm::of(stack, edit, name, &services)).small_button(text);
        tr {
            th scope="row" { (name) (override_tag(is_override)) small { (link::services(services.iter().copied())) } }
            td { @match value {
                Some(value) if is_sensitive(name, value) => span.faint { "hidden" },
                Some(value) => code { (skep_common::shortened(value, MAX_VALUE_CHARS)) },
                None => span.faint { "removed" },
            } }
            td.number { div.buttons {
                @if is_override { (button(Edit::Reset, "Reset")) }
                (button(Edit::Change, "Change"))
                @if value.is_some() { (button(Edit::Remove, "Remove")) }
            } }
        }
    } };
    table(&["Variable", "Value", "#"], rows)
}

fn files(stack: &str, kind: FileKind, settings: &StackSettings) -> Markup {
    let own = settings.settings.iter().filter_map(|one| match (&one.setting, kind) {
        (StackSetting::Secret { name }, FileKind::Secret) | (StackSetting::Config { name }, FileKind::Config) => {
            Some((name, one.is_override))
        }
        _ => None,
    });
    let own: Vec<_> = own.collect();
    if own.is_empty() {
        return empty(&format!("The stack defines no {kind}. External ones are under Data."), "");
    }
    let rows = html! { @for (name, is_override) in own {
        @let button = |edit, text| Action::StackFile(StackFileForm::of(stack, edit, kind, name)).small_button(text);
        tr {
            th scope="row" { (name) (override_tag(is_override)) }
            td.number { div.buttons { @if is_override { (button(Edit::Reset, "Reset")) } (button(Edit::Change, "Change")) } }
        }
    } };
    table(&["Name", "#"], rows)
}
