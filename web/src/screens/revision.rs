//! `/stacks/{name}/revisions/{number}`: the progress or the result of a revision, its changes, and its build log.

use axum::extract::{Extension, Path};
use maud::{Markup, html};
use skep_client::revisions::ServiceHistories;
use skep_client::{Client, build_log, history};
use skep_model::revision::{DeploymentResult, RevisionDetails};
use skep_model::stack::StackDetails;

use super::stack::{MAX_SERVICES, edit_button, progress, roll_back_to};
use crate::error::{Error, Result, optional};
use crate::extract::Viewer;
use crate::need::Need;
use crate::queries::services_of_stack;
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place};
use crate::view::parts::{Tone, ago, count, failure, note, output, refresh_soon, section};
use crate::view::{ansi, changes};

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(viewer): Extension<Viewer>,
    Path((name, number)): Path<(String, u64)>,
) -> Result<Screen> {
    let (stack, report, services) =
        tokio::join!(client.stacks().get(&name), client.swarm().health(), services_of_stack(&client, &name));
    let (stack, report, services) = (stack?, report?, services?);
    let gone = || Error::Refused(format!("stack {name} does not have revision {number}; it keeps the last ten"));
    let revision = stack.revisions.iter().find(|one| one.revision == number).ok_or_else(gone)?;
    let (histories, log) = tokio::join!(
        optional(ServiceHistories::read(&client, &stack, &services[..services.len().min(MAX_SERVICES)])),
        viewer.ask(Need::AllLogs, optional(build_log::of_revision(&client, &name, revision))),
    );
    let histories = histories.unwrap_or_default();
    let is_newest = stack.revisions.first().is_some_and(|newest| newest.revision == number);
    let content = html! {
        (result(&stack, revision))
        @if is_newest && revision.is_good() { (Health::new(&report).list(|condition| condition.object.stack == name)) }
        @if revision.result == DeploymentResult::Deploying { (section("In progress", progress(&stack))) (refresh_soon()) }
        (section("Changes", html! { div.panel.changes {
            @if revision.changes.is_empty() { p.faint { "No service, network, secret or config has changed." } }
            (changes::objects(&revision.changes, |change| histories.values(number, change)))
            @if revision.more_changes > 0 { p.faint { (count(revision.more_changes, "further change")) } }
        } }))
        @if revision.build_started_at.is_some() { (section("Build log", ansi::build_log(&log))) }
    };
    let summary = html! {
        span { (changes::origin(revision)) }
        @if !revision.commit.is_empty() { span title=(revision.commit) { "commit " (revision.short_commit()) } }
        @if let Some(duration) = history::duration(revision) { span { "took " (duration) } }
        @if let Some(end) = &revision.monitored_until { span { "monitoring period ends " (ago(end)) } }
        @if is_newest && revision.is_good() { @for url in stack.urls.iter().take(3) { span { (link::site(url)) } } }
    };
    let buttons = html! {
        a.button href=(Place::Stack(&name).url()) { "Go to the stack" }
        @if let Some(action) = roll_back_to(&stack, revision) { (action.button("Roll back to this")) }
        @if !revision.cause.is_empty() { (edit_button(&stack)) }
    };
    let screen = Screen::new(Section::Services, history::description(revision), content);
    let screen = screen.above(html! { "Revision " (number) " of " (link::stack(&name)) });
    Ok(screen.state(changes::outcome(revision)).summary(summary).buttons(buttons))
}

/// Why a revision has failed, and what has followed.
fn result(stack: &StackDetails, revision: &RevisionDetails) -> Markup {
    let rollback = stack.revisions.iter().find(|other| other.undoes == Some(revision.revision));
    html! {
        @if revision.failed_late { p { "It was deployed, and failed in its monitoring period." } }
        @match revision.result {
            _ if revision.cause.is_empty() => {}
            DeploymentResult::Replaced => (note(Tone::Idle, &revision.cause)),
            _ => (failure(&revision.cause)),
        }
        (output(&revision.failed_task_log))
        @if let Some(rollback) = rollback {
            @let place = Place::Revision { stack: &stack.name, number: rollback.revision };
            div.line { a.button.small href=(place.url()) { "Rollback to revision " (rollback.restores.unwrap_or_default()) } (changes::outcome(rollback)) }
        }
        @for text in revision.problems.iter().chain(&revision.notes) { (note(Tone::Warning, text)) }
    }
}
