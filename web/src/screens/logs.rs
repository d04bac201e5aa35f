//! `/logs`: the form that selects lines. `logs.js` fills the list from the stream of [`crate::logs`].

use axum::Extension;
use maud::html;
use skep_client::Client;
use skep_client::services::ServiceSpecExt as _;

use crate::error::Result;
use crate::extract::Query;
use crate::logs::Selection;
use crate::view::layout::{Screen, Section};
use crate::view::parts::empty;
use crate::view::range::Range;

const CONTEXTS: [(u32, &str); 4] = [(0, "Matches only"), (3, "± 3 lines"), (10, "± 10 lines"), (50, "± 50 lines")];

pub(crate) async fn show(Extension(client): Extension<Client>, Query(selection): Query<Selection>) -> Result<Screen> {
    let (stacks, mut services) = tokio::try_join!(client.stacks().list(), client.services().list_briefly())?;
    if services.is_empty() {
        let content = empty("No service writes a log yet.", "skep stack deploy -c compose.yaml shop");
        return Ok(Screen::new(Section::Logs, "Logs", content));
    }
    if !selection.of.is_empty() {
        // Another log must not be shown under the address of one that is gone.
        crate::logs::services(&client, &selection.of).await?;
    }
    services.sort_by(|a, b| a.spec.name().cmp(b.spec.name()));
    let option = |kind: &str, name: &str| {
        let value = format!("{kind}/{name}");
        html! { option value=(value) selected[value == selection.of] { (name) } }
    };
    let content = html! {
        form #selection.toolbar role="search" {
            select name="of" aria-label="Stack or service" {
                optgroup label="Stacks" { @for stack in &stacks { (option("stack", &stack.name)) } }
                optgroup label="Services" { @for service in &services { (option("service", service.spec.name())) } }
            }
            input type="search" name="text" value=(selection.text) placeholder="Search the lines" aria-label="Search the lines";
            select name="context" aria-label="Lines around each match" {
                @for (lines, text) in CONTEXTS { option value=(lines) selected[lines == selection.context] { (text) } }
            }
            select name="range" aria-label="Time range" {
                @for &range in Range::ALL { option value=(range) selected[range == selection.range] { (range) } }
            }
            label { "until" input #until type="datetime-local" data-seconds=[selection.until]; }
            a #download.button href="/logs/download" download { "Download" }
        }
        p #absent.note.warning role="status" hidden {}
        div #gaps {}
        div #lines.panel.lines tabindex="0" role="group" aria-label="Lines" {}
        p #count.faint.more {}
        div #notes.faint {}
    };
    Ok(Screen::new(Section::Logs, "Logs", content).assets(&["logs.js"]))
}
