//! Shows what a deployment changes, or has changed.

use maud::{Markup, html};
use skep_client::difference::Difference;
use skep_client::history::{self, RevisionOutcome};
use skep_client::revisions::{ChangedValues, of_planned_change};
use skep_model::revision::{RevisionDetails, StackAction, StackChange};
use skep_model::stack::DeployAnswer;

use super::parts::{Badge, Tone, ago, count, note};

/// Differences of one service. People change fewer at once, but a spec can have thousands of labels.
const MAX_SHOWN: usize = 100;

/// The fields that differ between two specs.
pub(crate) fn list(found: &[Difference]) -> Markup {
    let value = |text: &str| (!matches!(text, "" | "null")).then(|| skep_common::text::line(text, usize::MAX));
    html! { @if !found.is_empty() { dl.differences {
        @for (index, difference) in found.iter().enumerate().take(MAX_SHOWN) {
            @if index == 0 || found[index - 1].path != difference.path {
                dt { (difference.path.trim_start_matches("TaskTemplate.").trim_start_matches("ContainerSpec.").trim_start_matches("Mode.Replicated.")) }
            }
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
            p { span.tag { "changed" } (name(change)) span.faint { (change.details.join("; ")) } }
            @let values = values(change);
            (list(&values.differences))
            @if values.is_incomplete { p.faint { "The history of the service does not show this change." } }
        } }
        @for (action, word) in [(StackAction::Create, "new"), (StackAction::Remove, "removed")] {
            @if with(action).next().is_some() { p { span.tag.removed[action == StackAction::Remove] { (word) } @for change in with(action) { (name(change)) } } }
        }
    }
}

/// What a deployment would do, with its warnings.
pub(crate) fn plan(plan: &DeployAnswer) -> Markup {
    let values = |change: &StackChange| ChangedValues { differences: of_planned_change(change), is_incomplete: false };
    html! {
        @if plan.changes.is_empty() { p { "No service, network, secret or config changes." } }
        (objects(&plan.changes, values))
        @for text in &plan.risks { (note(Tone::Bad, text)) }
        @for text in plan.notes.iter().filter(|text| !plan.risks.contains(text)).chain(&plan.problems) { (note(Tone::Warning, text)) }
    }
}

pub(crate) fn outcome(revision: &RevisionDetails) -> Badge {
    let outcome = history::outcome(revision);
    let tone = match outcome {
        RevisionOutcome::Deploying => Tone::Busy,
        RevisionOutcome::Deployed => Tone::Good,
        RevisionOutcome::Incomplete => Tone::Warning,
        RevisionOutcome::Failed | RevisionOutcome::RolledBack => Tone::Bad,
        RevisionOutcome::Restored | RevisionOutcome::Superseded => Tone::Idle,
    };
    tone.badge(outcome)
}

/// When a revision was stored, and by whom.
pub(crate) fn origin(revision: &RevisionDetails) -> Markup {
    let author = history::author(revision);
    html! { " " (ago(&revision.started_at)) @if !author.is_empty() { " by " (author) } }
}
