//! Shows what a deployment changes, or has changed.

use maud::{Markup, html};
use skep_client::difference::Difference;
use skep_client::revisions::ChangedValues;
use skep_model::revision::{RevisionDetails, StackAction, StackChange};

use super::parts::{ago, count};

/// Differences of one service. People change fewer at once, but a spec can have thousands of labels.
const MAX_SHOWN: usize = 100;

/// The fields that differ between two specs.
pub(crate) fn list(found: &[Difference]) -> Markup {
    let value = |text: &str| (!matches!(text, "" | "null")).then(|| skep_common::text::line(text, usize::MAX));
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

/// The objects of a stack that change. `values` returns those of a changed object.
pub(crate) fn objects(changes: &[StackChange], values: impl Fn(&StackChange) -> ChangedValues) -> Markup {
    let with = |action| changes.iter().filter(move |change| change.action == action);
    let name = |change: &StackChange| html! { " " span.object { span.faint { (change.kind) } " " (change.name) } };
    html! {
        @for change in with(StackAction::Update) { div.change {
            p { span.tag { "changed" } (name(change)) @for detail in &change.details { span.faint { (detail) } " " } }
            @let values = values(change);
            (list(&values.differences))
            @if values.is_incomplete { p.faint { "The history of the service does not show this change." } }
        } }
        @for (action, word) in [(StackAction::Create, "new"), (StackAction::Remove, "removed")] {
            @if with(action).next().is_some() { p { span.tag { (word) } @for change in with(action) { (name(change)) } } }
        }
    }
}

/// The commit and the note of a revision, which say what it is.
pub(crate) fn release(revision: &RevisionDetails) -> Markup {
    html! { @if !revision.commit.is_empty() || !revision.note.is_empty() { p {
        @if !revision.commit.is_empty() { span.faint { "commit " } code title=(revision.commit) { (revision.short_commit()) } " " }
        (revision.note)
    } } }
}

/// When a revision was stored, and by whom.
pub(crate) fn origin(revision: &RevisionDetails) -> Markup {
    html! { " " (ago(&revision.started_at)) @if !revision.author.is_empty() { " by " (revision.author) } }
}
