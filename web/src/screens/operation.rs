//! `/operations/{id}`: the progress and the output of a backup, a restore or a one-off command.

use axum::extract::{Extension, Path};
use maud::{Markup, html};
use skep_client::Client;

use crate::actions::Action;
use crate::error::Result;
use crate::operations::{MAX_LINES, Operation, OperationState, Operations};
use crate::view::ansi;
use crate::view::layout::{Screen, Section};
use crate::view::link::Place;
use crate::view::parts::{Badge, Tone, ago, note, refresh_soon, section, sentence, table};

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(operations): Extension<Operations>,
    Path(id): Path<String>,
) -> Result<Screen> {
    // A token that was revoked must not read the output.
    client.access().whoami().await?;
    let operation = operations.get(&id)?;
    let (state, is_running) = (badge(&operation), operation.state == OperationState::Running);
    let content = html! {
        (note(state.0, &operation.message))
        @if is_running { (refresh_soon()) p.faint.more { "You can close this tab. It runs as long as the dashboard does." } }
        @if !operation.output.is_empty() { (section("Output", ansi::output("Output", operation.output.iter()))) }
        @if operation.output.len() == MAX_LINES { p.faint.more { "These are the last " (MAX_LINES) " lines." } }
    };
    let buttons = html! {
        a.button href=(operation.home) { "Back" }
        @if is_running { (Action::StopOperation { id }.button("Stop")) }
    };
    let summary = html! { span { "Started " (ago(&operation.started_at.to_string())) } };
    let screen = Screen::new(Section::None, &operation.title, content).above(html! { "Operation" });
    Ok(screen.state(state).summary(summary).buttons(buttons))
}

/// The caller's operations that belong to the screen at `home`.
pub(super) fn list(operations: &Operations, home: &str, title: &str) -> Markup {
    let own: Vec<_> = operations.list().into_iter().filter(|operation| operation.home == home).collect();
    let rows = html! { @for operation in &own { tr {
        th scope="row" { (Place::Operation(&operation.id).link(&operation.title)) }
        td { (badge(operation)) }
        td.wide.faint { (sentence(&operation.message)) }
        td.number.faint { (ago(&operation.started_at.to_string())) }
    } } };
    html! { @if !own.is_empty() { (section(title, table(&["Operation", "State", "~Details", "Started#"], rows))) } }
}

fn badge(operation: &Operation) -> Badge {
    match operation.state {
        OperationState::Running => Tone::Busy.badge("running"),
        OperationState::Succeeded => Tone::Good.badge("succeeded"),
        OperationState::Failed => Tone::Bad.badge("failed"),
        OperationState::Stopped => Tone::Idle.badge("stopped"),
    }
}
