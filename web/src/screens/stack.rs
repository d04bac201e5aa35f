//! `/stacks/{name}`: the services of a stack with their dependencies, and its revisions.

use axum::extract::{Extension, Path};
use maud::{Markup, html};
use skep_client::Client;
use skep_client::revisions::ServiceHistories;
use skep_client::services::ServiceSpecExt as _;
use skep_model::revision::{DeploymentResult, RevisionDetails};
use skep_model::routes::HttpRoute;
use skep_model::service::Service;
use skep_model::stack::StackDetails;

use super::services;
use crate::actions::Action;
use crate::error::{Result, optional};
use crate::metrics::MetricsSource;
use crate::queries;
use crate::view::changes::{self, origin};
use crate::view::diagram::{self, Vertex};
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place};
use crate::view::parts::{Badge, Tone, ago, bar, count, empty, output, section, sentence};
use crate::view::range;

/// A larger diagram can't be read, and each service's history is a request.
const MAX_SERVICES: usize = 40;

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(source): Extension<MetricsSource>,
    Path(name): Path<String>,
) -> Result<Screen> {
    let (stack, report, services, routes, metrics) = tokio::join!(
        client.stacks().get(&name),
        client.swarm().health(),
        queries::services_of_stack(&client, &name),
        optional(client.routes().list()),
        source.get(range::recent()),
    );
    let (stack, report, services, routes) = (stack?, report?, services?, routes.unwrap_or_default());
    let histories = ServiceHistories::read(&client, &stack, &services[..services.len().min(MAX_SERVICES)]);
    let (health, histories) = (Health::new(&report), optional(histories).await.unwrap_or_default());
    let content = html! {
        (health.list(|condition| condition.object.stack == name))
        @if stack.revisions.first().is_some_and(|newest| newest.result == DeploymentResult::Deploying) {
            (section("In progress", progress(&stack)))
        }
        @if (1..=MAX_SERVICES).contains(&services.len()) { (section("Dependencies", dependencies(&stack, &services, &routes, &health))) }
        (section("Services", services::table(services.iter().collect(), services::MAX_ROWS, &health, &routes, metrics.history())))
        (metrics.remarks())
        (section("Revisions", html! {
            @if stack.revisions.is_empty() {
                (empty("A stack of `docker stack deploy` has no revisions. It gets them from:", &format!("skep stack deploy -c compose.yaml {name}")))
            } @else {
                ol.panel.timeline { @for one in &stack.revisions { (revision(&stack, one, &histories)) } }
            }
        }))
    };
    let summary = html! {
        span { (count(services.len(), "service")) }
        @if let Some(newest) = stack.revisions.first() {
            span { "Revision " (newest.revision) ", " (ago(&newest.started_at)) }
            @if !newest.commit.is_empty() { span { "commit " (newest.short_commit()) } }
            @if !newest.note.is_empty() { span { (newest.note) } }
        }
        @if let Some(source) = &stack.source {
            span { "Syncs with " (source.location()) }
            span { "last poll " (ago(&source.polled_at)) ": " (source.summary(&stack.revisions)) }
        }
        @for url in stack.urls.iter().take(3) { span { (link::site(url)) } }
    };
    let buttons = html! {
        (link::logs_and_activity("stack", &name))
        @if stack.revisions.len() > 1 { (Action::RollBackStack { stack: name.clone(), to: None, seen: None }.button("Roll back")) }
    };
    let screen = Screen::new(Section::Services, &name, content).above(html! { "Stack" });
    Ok(screen.state(health.of_stack(&name)).summary(summary).buttons(buttons))
}

/// How far the deployment of a stack has come.
pub(super) fn progress(stack: &StackDetails) -> Markup {
    html! { div.panel.deployment {
        @if let Some(newest) = stack.revisions.first() {
            p { (Tone::Busy.mark()) strong { (link::stack(&stack.name)) } " revision " (newest.revision) (origin(newest)) }
        }
        @for one in &stack.progress {
            @let waits = (!one.waits_for.is_empty()).then(|| format!("waiting for {}", one.waits_for.join(", ")));
            (step(&one.service, one.running, one.wanted, waits.as_ref().unwrap_or(&one.error)))
        }
    } }
}

pub(super) fn step(service: &str, running: u64, wanted: u64, remark: &str) -> Markup {
    html! { div.step {
        (link::service(service))
        span.meter { (bar(running as f32, wanted as f32)) span { @if wanted > 0 { (running) "/" (wanted) } } }
        span.faint { (remark) }
    } }
}

fn dependencies(stack: &StackDetails, services: &[Service], routes: &[HttpRoute], health: &Health<'_>) -> Markup {
    let position = |name: &str| services.iter().position(|service| service.spec.name() == name);
    let vertex = |service: &Service| {
        let name = service.spec.name();
        let short = name.strip_prefix(&stack.name).and_then(|rest| rest.strip_prefix('_')).unwrap_or(name);
        Vertex { name: short.to_owned(), url: Place::Service(name).url(), state: Some(health.of_service(service)) }
    };
    let mut vertices: Vec<_> = services.iter().map(vertex).collect();
    let pairs = stack.dependencies.iter().flat_map(|(from, all)| all.iter().map(move |to| (from, to)));
    let mut arrows: Vec<_> = pairs.filter_map(|(from, to)| position(from).zip(position(to))).collect();
    for (index, service) in services.iter().enumerate() {
        let own = routes.iter().filter(|route| route.service_id == service.id && route.redirects_to.is_none());
        let names = own.map(|route| route.url.split_once("://").unwrap_or_default().1.to_owned());
        for name in names.chain(service.endpoint.ports.iter().map(services::port)).take(3) {
            arrows.push((vertices.len(), index));
            vertices.push(Vertex { name, url: "/traffic".to_owned(), state: None });
        }
    }
    diagram::draw(&vertices, &arrows)
}

fn revision(stack: &StackDetails, revision: &RevisionDetails, histories: &ServiceHistories) -> Markup {
    let is_newest = stack.revisions.first().is_some_and(|newest| newest.revision == revision.revision);
    html! { li id={ "revision-" (revision.revision) } {
        div.line {
            strong { "Revision " (revision.revision) }
            (result(revision.result))
            @if revision.monitored_until.is_some() { span.tag { "monitoring period" } }
            @if revision.failed_late { span.tag { "after it was deployed" } }
            span.faint { (origin(revision)) }
            @if !is_newest && revision.result == DeploymentResult::Deployed {
                (Action::RollBackStack { stack: stack.name.clone(), to: Some(revision.revision), seen: None }.small_button("Roll back to this"))
            }
        }
        (changes::release(revision))
        @if let Some(restored) = revision.restores { p.faint { "Rollback to revision " (restored) ". " (revision.rollback_note) } }
        @for text in [&revision.cause].into_iter().chain(&revision.problems).chain(&revision.notes).filter(|text| !text.is_empty()) {
            p { (sentence(text)) }
        }
        (output(&revision.failed_task_log))
        (changes::objects(&revision.changes, |change| histories.values(revision.revision, change)))
        @if revision.more_changes > 0 { p.faint { (count(revision.more_changes, "further change")) } }
    } }
}

fn result(result: DeploymentResult) -> Badge {
    match result {
        DeploymentResult::Deploying => Tone::Busy.badge("deploying"),
        DeploymentResult::Deployed => Tone::Good.badge("deployed"),
        DeploymentResult::Failed => Tone::Bad.badge("failed"),
        DeploymentResult::RolledBack => Tone::Bad.badge("failed and rolled back"),
        DeploymentResult::Replaced => Tone::Idle.badge("replaced"),
    }
}
