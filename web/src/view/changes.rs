//! Shows what a deployment changes, or has changed.

use maud::{Markup, html};
use skep_client::difference::{Difference, differences};
use skep_model::docker::ServiceSpec;
use skep_model::stack::{StackAction, StackChange, StackObjectKind};

use super::parts::count;

/// Differences of one service.
const MAX_SHOWN: usize = 8;

/// The fields that differ between two specs.
pub(crate) fn between(before: &ServiceSpec, after: &ServiceSpec) -> Markup {
    let [before, after] = [before, after].map(|spec| serde_json::to_value(spec).unwrap_or_default());
    let mut found = differences(&before, &after);
    for difference in &mut found {
        // A secret or config gets a new id with its content.
        if let Some(file) = [".SecretID", ".ConfigID"].iter().find_map(|end| difference.path.strip_suffix(end)) {
            *difference = Difference { path: file.to_owned(), before: String::new(), after: "new content".to_owned() };
        } else if difference.path.ends_with("ForceUpdate") {
            *difference = Difference { path: "Tasks".to_owned(), before: String::new(), after: "restarted".to_owned() };
        }
    }
    let value = |text: &str| (!matches!(text, "" | "null")).then(|| skep_common::text::line(text, 200));
    html! { @if !found.is_empty() { dl.differences {
        @for difference in found.iter().take(MAX_SHOWN) {
            dt { (difference.path.trim_start_matches("TaskTemplate.").trim_start_matches("ContainerSpec.").trim_start_matches("Mode.Replicated.")) }
            dd {
                @if let Some(text) = value(&difference.before) { del { (text) } }
                @if let Some(text) = value(&difference.after) { ins { (text) } }
            }
        }
        @if found.len() > MAX_SHOWN { dt { "…" } dd { (count(found.len() - MAX_SHOWN, "further difference")) } }
    } } }
}

/// The objects of a stack that change. `specs` returns those of a changed service before and after.
pub(crate) fn objects<'a>(
    changes: &'a [StackChange],
    specs: impl Fn(&'a StackChange) -> Option<(&'a ServiceSpec, &'a ServiceSpec)>,
) -> Markup {
    let with = |action| changes.iter().filter(move |change| change.action == action);
    let name = |change: &StackChange| html! { " " span.object { span.faint { (change.kind) } " " (change.name) } };
    html! {
        @for change in with(StackAction::Update) { div.change {
            p { span.tag { "changed" } (name(change)) @for detail in &change.details { span.faint { (detail) } " " } }
            @if let Some((before, after)) = specs(change).filter(|_| change.kind == StackObjectKind::Service) {
                (between(before, after))
            }
        } }
        @for (action, word) in [(StackAction::Create, "new"), (StackAction::Remove, "removed")] {
            @if with(action).next().is_some() { p { span.tag { (word) } @for change in with(action) { (name(change)) } } }
        }
    }
}
