//! `/activity`: the events of the swarm and the entries of the audit log in one list, the newest first.

use std::collections::VecDeque;

use axum::Extension;
use futures::TryStreamExt as _;
use jiff::Timestamp;
use maud::{Markup, html};
use serde::Deserialize;
use skep_client::system::{EventOptions, ObjectEvent};
use skep_client::{Client, Filters};
use skep_model::access::{AuditQuery, AuditRecord};

use crate::error::{Result, optional};
use crate::extract::{Query, Viewer};
use crate::need::Need;
use crate::view::layout::{Screen, Section};
use crate::view::link::with_query;
use crate::view::parts::{Tone, clock, empty, table};

const MAX_ROWS: usize = 150;
const SETUP_NS: i64 = 1_000_000_000;
const AUDIT_RANGE: &str = "168h";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Subject {
    /// The name of an object. That of a stack includes its services, and that of a service its tasks.
    object: String,
}

impl Subject {
    fn includes(&self, name: &str) -> bool {
        let is_part = |rest: &str| rest.is_empty() || rest.starts_with(['.', '_']);
        self.object.is_empty() || name.strip_prefix(&self.object).is_some_and(is_part)
    }
}

struct ActivityRow {
    at: Timestamp,
    object: String,
    what: Markup,
    actor: String,
}

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(viewer): Extension<Viewer>,
    Query(subject): Query<Subject>,
) -> Result<Screen> {
    let query = AuditQuery { since: AUDIT_RANGE.to_owned(), ..AuditQuery::default() };
    let mut events = VecDeque::new();
    let (read, audit) = tokio::join!(
        optional(read_events(&client, &subject, &mut events)),
        viewer.ask(Need::Admin, optional(client.access().audit(&query)))
    );
    let records =
        audit.iter().flatten().filter(|entry| subject.includes(&entry.object) || subject.includes(&entry.stack));
    let notable = events.iter().filter(|event| !is_bookkeeping(event, &events)).map(|event| of_event(event, &events));
    let mut entries: Vec<_> = notable.chain(records.rev().take(MAX_ROWS).map(of_record)).collect();
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.at));
    let rows = html! { @for entry in entries.iter().take(MAX_ROWS) { tr {
        td.faint.when { (clock(entry.at)) }
        td { @if !entry.object.is_empty() { a href=(with_query("/activity", &[("object", &entry.object)])) { (entry.object) } } }
        td { (entry.what) }
        td.wide.faint { (entry.actor) }
    } } };
    let content = html! {
        form.toolbar role="search" {
            input type="search" name="object" value=(subject.object) placeholder="Name of a stack, service or node" aria-label="Object";
            button { "Filter" }
        }
        @if let Err(error) = &read { p.faint.more { "Events may be missing: " (error.text()) } }
        @if let Err(error) = &audit { p.faint.more { "The audit log is not shown: " (error.text()) } }
        @if entries.is_empty() { (empty("Nothing has happened here recently.", "")) } @else { (table(&["Time", "Object", "What", "~By"], rows)) }
    };
    let summary =
        html! { span { "Events of the reachable nodes, since their start" } span { "Requests of the last 7 days" } };
    Ok(Screen::new(Section::Activity, "Activity", content).summary(summary))
}

/// Collects the newest of the events that the nodes have kept. Those that have arrived stay if a node does not answer.
async fn read_events(client: &Client, subject: &Subject, newest: &mut VecDeque<ObjectEvent>) -> Result<()> {
    // Tasks have no events of their own, so those of containers stand for them.
    let kinds = ["node", "service", "network", "secret", "config", "container"].map(|kind| ("type", kind));
    let actions =
        ["create", "update", "remove", "start", "die", "oom", "health_status"].map(|action| ("event", action));
    let add = |all: Filters, (name, value)| all.with(name, value);
    let filters = kinds.into_iter().chain(actions).fold(Filters::by("scope", "cluster"), add);
    let options = EventOptions { filters, since: "1".to_owned(), until: "0s".to_owned() };
    let mut stream = client.system().events(&options).await?;
    while let Some(event) = stream.try_next().await? {
        // The start of a container says enough about its creation.
        if subject.includes(name(&event)) && !(event.kind == "container" && event.action == "create") {
            newest.insert(newest.partition_point(|other| other.time_ns > event.time_ns), event);
            newest.truncate(MAX_ROWS);
        }
    }
    Ok(())
}

fn name(event: &ObjectEvent) -> &str {
    let attribute = |key: &str| event.actor.attributes.get(key);
    // The name of a task's container ends with the task's id.
    let slot = attribute("com.docker.swarm.task.name").and_then(|name| name.rsplit_once('.'));
    slot.map_or_else(|| attribute("name").unwrap_or(&event.actor.id).as_str(), |(slot, _)| slot)
}

/// The managers change an object right after its creation, and a node whenever it joins a network.
fn is_bookkeeping(event: &ObjectEvent, all: &VecDeque<ObjectEvent>) -> bool {
    let is_creation = |other: &ObjectEvent| {
        other.action == "create" && other.actor.id == event.actor.id && event.time_ns - other.time_ns < SETUP_NS
    };
    event.action == "update"
        && !event.actor.attributes.keys().any(|key| key.ends_with(".new"))
        && (event.kind == "node" || all.iter().any(is_creation))
}

fn of_event(event: &ObjectEvent, all: &VecDeque<ObjectEvent>) -> ActivityRow {
    let attributes = &event.actor.attributes;
    let changes = attributes.iter().filter_map(|(key, new)| Some((key.strip_suffix(".new")?, new)));
    let verb = match event.action.as_str() {
        "create" => "created",
        "update" => "changed",
        "remove" => "removed",
        "start" => "started",
        "die" => "ended",
        "oom" => "ran out of memory",
        other => other.trim_start_matches("health_status: "),
    };
    let what = html! {
        span.faint { (event.kind) } " " (verb)
        @if let Some(code) = attributes.get("exitCode") { " " span.tag { "exit code " (code) } }
        @for (field, new) in changes {
            " " span.tag { (field.replace("updatestate", "update")) ": " @if let Some(old) = attributes.get(&format!("{field}.old")) { (short(old)) " → " } (short(new)) }
        }
    };
    let at = Timestamp::from_nanosecond(event.time_ns.into()).unwrap_or_default();
    // A secret or config of a stack gets its name after its creation.
    let named = all.iter().find(|other| other.actor.id == event.actor.id).filter(|_| name(event) == event.actor.id);
    ActivityRow { at, object: name(named.unwrap_or(event)).to_owned(), what, actor: String::new() }
}

/// Leaves out the digest of an image.
fn short(value: &str) -> String {
    skep_common::text::line(value.split("@sha256:").next().unwrap_or_default(), 100)
}

/// `update service` for `POST /services/{id}/update`.
fn in_words(request: &str) -> String {
    let (method, path) = request.split_once(" /").unwrap_or_default();
    let mut words = path.split(['/', '?']).filter(|word| !word.is_empty() && !word.starts_with('{'));
    let Some(kind) = words.next().map(|kind| kind.trim_end_matches('s')) else { return request.to_owned() };
    match (method, words.next_back()) {
        ("POST", Some(verb)) => format!("{verb} {kind}"),
        ("POST", None) if matches!(kind, "token" | "notification") => format!("create {kind}"),
        ("POST", None) if kind == "page" => "publish the dashboard".to_owned(),
        ("DELETE", None) => format!("remove {kind}"),
        _ => request.to_owned(),
    }
}

fn of_record(record: &AuditRecord) -> ActivityRow {
    let what = html! {
        span title=(record.request) { span.faint { "request " } (in_words(&record.request)) } " "
        @match record.status {
            0 => (Tone::Warning.badge("no response")),
            1..=399 => {}
            401 | 403 => (Tone::Bad.badge("refused")),
            status => (Tone::Warning.badge(format!("failed ({status})"))),
        }
        @if !record.refusal.is_empty() { small { (record.refusal) } }
    };
    let actor = if record.actor.is_empty() { &record.source } else { &record.actor };
    ActivityRow { at: record.at.parse().unwrap_or_default(), object: record.object.clone(), what, actor: actor.clone() }
}
