//! `/stacks/{name}`: the services of a stack with their dependencies, and its revisions.

use axum::extract::{Extension, Path};
use maud::{Markup, html};
use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, build_log, history};
use skep_model::revision::{DeploymentResult, RevisionDetails};
use skep_model::routes::HttpRoute;
use skep_model::service::Service;
use skep_model::source::SourceDetails;
use skep_model::stack::StackDetails;

use super::services;
use crate::actions::Action;
use crate::error::{Result, optional};
use crate::extract::Viewer;
use crate::metrics::MetricsSource;
use crate::need::Need;
use crate::queries;
use crate::view::changes::{self, origin};
use crate::view::diagram::{self, Vertex};
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place, with_query};
use crate::view::parts::{
    Badge, Tone, ago, bar, count, empty, nothing, refresh_soon, section, section_with, sentence, table,
};
use crate::view::{ansi, range};

/// A larger diagram can't be read, and each service's history is a request.
pub(super) const MAX_SERVICES: usize = 40;

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(source): Extension<MetricsSource>,
    Extension(viewer): Extension<Viewer>,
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
    let log = match stack.source.as_ref().and_then(|source| source.build_started_at.as_ref()) {
        Some(started_at) => {
            let lines = optional(build_log::of_newest_commit(&client, &name, started_at));
            Some(ansi::build_log(&viewer.ask(Need::AllLogs, lines).await))
        }
        None => None,
    };
    let health = Health::new(&report);
    let has_arrows = !stack.dependencies.is_empty() && services.len() <= MAX_SERVICES;
    let content = html! {
        (health.list(|condition| condition.object.stack == name))
        @if let Some(source) = &stack.source { (git_sync(&stack, source, log)) }
        @if stack.revisions.first().is_some_and(|newest| newest.result == DeploymentResult::Deploying) {
            (section("In progress", progress(&stack)))
        }
        @if !services.is_empty() {
            (section("Services", services::table(services.iter().collect(), services::MAX_ROWS, &health, &routes, metrics.history())))
            (metrics.remarks())
        }
        @if !stack.revisions.is_empty() { (section("Revisions", revisions(&stack))) } @else if stack.source.is_none() {
            (section("Revisions", empty("A stack of `docker stack deploy` has no revisions. It gets them from:", &format!("skep stack deploy -c compose.yaml {name}"))))
        }
        @if has_arrows { (section("Dependencies", dependencies(&stack, &services, &routes, &health))) }
    };
    Ok(frame(&stack, &health, 0, content))
}

/// The heading and the tabs that the screens of a stack share.
pub(super) fn frame(stack: &StackDetails, health: &Health<'_>, tab: usize, content: Markup) -> Screen {
    let name = &stack.name;
    let summary = html! {
        span { (count(stack.services, "service")) }
        @if let Some(newest) = stack.revisions.first() {
            span { (Place::Revision { stack: name, number: newest.revision }.link(&format!("Revision {}", newest.revision))) ", " (ago(&newest.started_at)) }
            @if !newest.commit.is_empty() { span { code { (format!("{:.7}", newest.commit)) } " " (newest.commit_details.subject) } }
        }
        @for url in stack.urls.iter().take(3) { span { (link::site(url)) } }
    };
    let buttons = html! {
        (link::logs_and_activity("stack", name))
        @if stack.rollback_target.is_some() { (Action::RollBackStack { stack: name.clone(), to: None, seen: None }.button("Roll back")) }
        (Action::RemoveStack { stack: name.clone(), confirmation: None }.button("Remove"))
        (edit_button(stack))
    };
    let tabs =
        [("Overview", &*Place::Stack(name).url()), ("Variables and secrets", &*Place::StackSettings(name).url())];
    let screen = Screen::new(Section::Services, name, content).above(html! { "Stack" }).tabs(&tabs, tab);
    screen.state(health.of_stack(stack)).summary(summary).buttons(buttons)
}

/// Leads to the files of a stack, if the managers have them.
pub(super) fn edit_button(stack: &StackDetails) -> Markup {
    html! { @if stack.has_project && stack.source.is_none() {
        a.button.primary href=(with_query("/deploy", &[("stack", &stack.name)])) data-needs=(Need::Deploy.word()) { "Edit" }
    } }
}

/// The repository, and what has become of its newest commit. `log`: that of its build, while it has no revision.
fn git_sync(stack: &StackDetails, source: &SourceDetails, log: Option<Markup>) -> Markup {
    let (name, state) = (stack.name.clone(), commit_state(stack, source));
    let resume = Action::Resume { stack: name.clone(), seen: None };
    let buttons = html! { div.buttons {
        a.button.small href=(with_query("/deploy/git", &[("stack", &name)])) data-needs=(Need::SwarmAdmin.word()) { "Settings" }
        @if source.paused { (resume.small_button("Resume")) } @else {
            (Action::Pause { stack: name.clone() }.small_button("Pause"))
            @if state.0 != Tone::Busy { (resume.small_button(if state.0 == Tone::Bad { "Retry" } else { "Deploy now" })) }
        }
    } };
    let content = html! {
        dl.panel.facts {
            dt { "Repository" }
            dd { (source.location()) @if source.paused { " " (Tone::Warning.badge("paused")) } }
            dt { "Newest commit" }
            dd { div.line {
                code title=(source.commit) { (format!("{:.7}", source.commit)) }
                @if !source.commit_details.subject.is_empty() { span { (source.commit_details.subject) span.faint { " by " (source.commit_details.author) } } }
                (state)
            } @if !source.refusal.is_empty() { small { (sentence(&source.refusal)) } } }
            dt { "Last poll" }
            dd { (ago(&source.polled_at)) @if !source.poll_error.is_empty() { " " (Tone::Bad.badge("failed")) small { (sentence(&source.poll_error)) } } }
        }
        @if let Some(log) = log { (log) }
        @if state.0 == Tone::Busy { (refresh_soon()) }
    };
    section_with("Git sync", buttons, content)
}

fn commit_state(stack: &StackDetails, source: &SourceDetails) -> Badge {
    let Some(number) = source.revision else {
        return match (source.refusal.is_empty(), source.paused) {
            (false, _) => Tone::Bad.badge("not deployed"),
            (true, true) => Tone::Idle.badge("waiting"),
            (true, false) if source.build_started_at.is_some() => Tone::Busy.badge("building"),
            (true, false) => Tone::Busy.badge("starting"),
        };
    };
    let last_rollback = stack.revisions.iter().find(|later| later.revision > number && later.restores.is_some());
    let is_undone = |commit: &str| last_rollback.is_some_and(|rollback| rollback.commit != commit);
    match stack.revisions.iter().find(|one| one.revision == number) {
        Some(revision) if revision.is_good() && is_undone(&revision.commit) => Tone::Idle.badge("rolled back"),
        Some(revision) => changes::outcome(revision),
        None => Tone::Idle.badge(format!("revision {number}")),
    }
}

/// How far the deployment of a stack has come.
pub(super) fn progress(stack: &StackDetails) -> Markup {
    html! { div.panel.deployment {
        @if let Some(newest) = stack.revisions.first() {
            p { (Tone::Busy.mark()) strong { (link::stack(&stack.name)) } " "
                (Place::Revision { stack: &stack.name, number: newest.revision }.link(&format!("revision {}", newest.revision))) span.faint { (origin(newest)) } }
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

fn revisions(stack: &StackDetails) -> Markup {
    let rows = html! { @for revision in &stack.revisions {
        @let place = Place::Revision { stack: &stack.name, number: revision.revision };
        tr id=(place.anchor()) {
            td.when.faint { (revision.revision) }
            th.description scope="row" { (place.link(&history::description(revision))) }
            td.result { (changes::outcome(revision)) }
            td.wide.when.faint { code { (revision.short_commit()) } }
            td.wide.when { (history::author(revision)) }
            td.number.wide.faint { (ago(&revision.started_at)) }
            td.number.wide.faint { (history::duration(revision).map_or_else(nothing, |text| html! { (text) })) }
            td.number.wide { @if let Some(action) = roll_back_to(stack, revision) { (action.small_button("Roll back to this")) } }
        }
    } };
    table(&["No.", "Description", "Result", "~Commit", "~Author", "~Started#", "~Duration#", "~#"], rows)
}

/// `None`: the revision has not succeeded, only repeats another one, or is what the stack has now.
pub(super) fn roll_back_to(stack: &StackDetails, revision: &RevisionDetails) -> Option<Action> {
    let newest = stack.revisions.first()?;
    let is_current =
        newest.revision == revision.revision || newest.is_good() && newest.restores == Some(revision.revision);
    (revision.is_good() && revision.undoes.is_none() && !is_current).then(|| Action::RollBackStack {
        stack: stack.name.clone(),
        to: Some(revision.revision),
        seen: None,
    })
}
