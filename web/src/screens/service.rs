//! `/services/{name}`: the tasks of a service, what they use, how they have failed, and its revisions.

use axum::extract::{Extension, Path};
use maud::{Markup, html};
use skep_client::revisions::of_revisions;
use skep_client::services::{ContainerSpecExt as _, Mode, ServiceSpecExt as _};
use skep_client::{Client, Filters};
use skep_common::labels::{REPLICAS, SCALE_ON};
use skep_model::conditions::TaskFailure;
use skep_model::docker::ServiceUpdateStatusStateEnum as UpdateState;
use skep_model::history::{History, HistoryQuery, Series};
use skep_model::service::{Revision, Service};
use skep_model::task::Task;

use super::services::{addresses, stack_of, task_count};
use super::tasks;
use crate::actions::Action;
use crate::error::{Result, optional};
use crate::extract::{Query, Viewer};
use crate::metrics::MetricsSource;
use crate::need::Need;
use crate::queries::ALL;
use crate::view::chart::{self, Timeline, Unit, sparkline};
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::parts::{Tone, ago, empty, output, part, section, section_with, sentence, table};
use crate::view::range::Window;
use crate::view::{changes, link};

const MAX_FAILURES: usize = 3;

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(source): Extension<MetricsSource>,
    Extension(viewer): Extension<Viewer>,
    Path(reference): Path<String>,
    Query(Window { range }): Query<Window>,
) -> Result<Screen> {
    let service = client.services().get(&reference).await?;
    let (id, name) = (service.id.clone(), service.spec.name().to_owned());
    let (by_id, of_service) = (Filters::by("id", &id), Filters::by("service", &id));
    let query = HistoryQuery { service: name.clone(), ..range.query() };
    let (report, listed, tasks, nodes, routes, metrics, failures, revisions) = tokio::join!(
        client.swarm().health(),
        client.services().list(&by_id),
        client.tasks().list(&of_service),
        client.nodes().list(&ALL),
        optional(client.routes().list()),
        source.get(query),
        viewer.ask(Need::Logs, optional(client.services().failures(&id))),
        optional(client.services().history(&id)),
    );
    // Only a list has the numbers of tasks.
    let (report, service, tasks, nodes) = (report?, listed?.pop().unwrap_or(service), tasks?, nodes?);
    let (health, routes) = (Health::new(&report), routes.unwrap_or_default());
    let is_job = service.spec.mode().is_job();
    let shown: Vec<&Task> = tasks.iter().filter(|task| is_job || tasks::is_current(task)).collect();
    let has_route = routes.iter().any(|route| route.service_id == id);
    let known = revisions.as_deref().unwrap_or_default();
    let content = html! {
        (health.list(|condition| condition.object.id == id))
        (section("Tasks", if shown.is_empty() {
            empty("No task runs.", &format!("skep service ps {name}"))
        } else {
            tasks::table(&shown, std::slice::from_ref(&service), &nodes, &health)
        }))
        (section_with("Usage of all tasks", range.chooser(), metrics.charts(|history| charts(&service, history, known, has_route))))
        @if let Some(history) = metrics.history().filter(|_| has_route) { (route_table(history, &name)) }
        @match &failures {
            Ok(all) if all.is_empty() => {}
            Ok(all) => (section("Last failures", failure_list(all))),
            Err(error) => p.faint.more { "Failures are not shown: " (error.text()) },
        }
        (scaling_steps(known))
        (section("Revisions", part(&revisions, |all| revision_list(&name, all))))
    };
    let above = html! { "Service" @if let Some(stack) = stack_of(&service) { " of " (link::stack(stack)) } };
    let summary = html! {
        span { @if is_job { "Job" } @else { (task_count(&[&service])) " tasks" } }
        @if let Some((range, goal)) = service.spec.label(REPLICAS.name).zip(service.spec.label(SCALE_ON.name)) {
            span { "scales within " (range) " on " (goal) }
        }
        span { (service.spec.image_name()) }
        @if let Some(present) = known.first() { span { "Revision " (present.name) } }
        @if has_route || !service.endpoint.ports.is_empty() { span { (addresses(&[&service], &routes)) } }
    };
    let screen = Screen::new(Section::Services, &name, content).above(above).summary(summary);
    Ok(screen.state(health.of_service(&service)).buttons(buttons(&service)))
}

fn buttons(service: &Service) -> Markup {
    let name = || service.spec.name().to_owned();
    html! {
        (link::logs_and_activity("service", &name()))
        @if matches!(service.spec.mode(), Mode::Replicated { .. }) { (Action::Scale { service: name(), replicas: None }.button("Scale")) }
        (Action::Restart { service: name() }.button("Restart"))
        @if service.previous_spec.is_some() { (Action::RollBackService { service: name(), to: None, seen: None }.button("Roll back")) }
    }
}

fn charts(service: &Service, history: &History, revisions: &[Revision], has_route: bool) -> Markup {
    let used = chart::sum(Some(history), [service.spec.name()]);
    let marks = revisions.iter().map(|revision| (revision.at.as_str(), format!("r{}", revision.name))).collect();
    let timeline = Timeline { history, marks };
    let limits = service
        .spec
        .task_template
        .as_ref()
        .and_then(|task| task.resources.as_ref()?.limits.clone())
        .unwrap_or_default();
    let of_all_tasks = |limit: Option<i64>, factor: f32| {
        let each = limit.filter(|limit| *limit > 0)? as f32 * factor;
        Some(Series(used.tasks.0.iter().map(|tasks| Some((*tasks)? * each)).collect()))
    };
    html! { div.charts {
        (timeline.chart("CPU", Unit::Percent, &used.cpu, of_all_tasks(limits.nano_cpus, 1e-7).as_ref()))
        (timeline.chart("Memory", Unit::Memory, &used.memory, of_all_tasks(limits.memory_bytes, 1.0).as_ref()))
        (timeline.chart("Tasks", Unit::Number, &used.tasks, None))
        @if has_route {
            (timeline.chart("Requests", Unit::PerSecond, &used.requests, None))
            (timeline.chart("Errors (5xx)", Unit::PerSecond, &used.errors, None))
            (timeline.chart("Mean latency", Unit::Seconds, &used.latency(), None))
        }
        (timeline.chart("Received", Unit::BytesPerSecond, &used.received, None))
        (timeline.chart("Sent", Unit::BytesPerSecond, &used.sent, None))
    } }
}

/// The routes in the range of the charts. The API puts the failing ones first.
fn route_table(history: &History, service: &str) -> Markup {
    let own = history.services.iter().find(|one| one.name == service);
    let routes = own.map(|own| own.routes.as_slice()).unwrap_or_default();
    let rows = html! { @for route in routes { tr {
        @let per_request = |series: &Series| series.sum() / route.requests.sum().max(f32::MIN_POSITIVE);
        th scope="row" { (route.name) }
        td.number.wide { (sparkline(Unit::PerSecond, &route.requests)) }
        td.number { (Unit::Percent.format(per_request(&route.client_errors) * 100.0)) }
        td.number.errors[route.errors.sum() > 0.0] { (Unit::Percent.format(per_request(&route.errors) * 100.0)) }
        td.number.wide { (Unit::Seconds.format(per_request(&route.waiting))) }
    } } };
    let headings = ["Route", "~Requests#", "4xx#", "5xx#", "~Mean latency#"];
    html! { @if !routes.is_empty() { (section("Routes", table(&headings, rows))) } }
}

fn failure_list(failures: &[TaskFailure]) -> Markup {
    html! { ol.panel.timeline { @for (index, failure) in failures.iter().take(MAX_FAILURES).enumerate() {
        li id={ "failure-" (failure.task_id) } {
            div.line {
                strong { (failure.task) }
                (Tone::Bad.badge(match failure.exit_code {
                    _ if failure.out_of_memory => "out of memory".to_owned(),
                    0 => "failed".to_owned(),
                    code => format!("exit code {code}"),
                }))
                span.faint { (ago(&failure.at)) " on " (failure.node) }
            }
            @if failure.exit_code == 0 { p { (sentence(&failure.error)) } }
            @if index > 0 && !failure.output.is_empty() && failures[index - 1].output == failure.output {
                p.faint { "The same output." }
            } @else { (output(&failure.output)) }
        }
    } } }
}

fn scaling_steps(revisions: &[Revision]) -> Markup {
    let steps: Vec<_> = revisions.iter().flat_map(|revision| &revision.scaling_steps).collect();
    let rows = html! { @for step in &steps { tr {
        td.faint.when { (ago(&step.at)) }
        td.when { (step.from) " → " (step.to) }
        td { (sentence(&step.reason)) }
    } } };
    html! { @if !steps.is_empty() { (section("Autoscaling", table(&["Time", "Replicas", "Reason"], rows))) } }
}

fn revision_list(service: &str, revisions: &[Revision]) -> Markup {
    html! { ol.panel.timeline { @for (index, revision) in revisions.iter().enumerate() {
        @let result = revision.result.clone().unwrap_or_default();
        li id={ "revision-" (revision.name) } {
            div.line {
                strong { "Revision " (revision.name) }
                @match result.state {
                    None | Some(UpdateState::EMPTY) => {}
                    Some(UpdateState::COMPLETED) => (Tone::Good.badge("completed")),
                    Some(UpdateState::UPDATING) if index == 0 => (Tone::Busy.badge("updating")),
                    Some(UpdateState::UPDATING) => (Tone::Idle.badge("replaced")),
                    Some(state) => (Tone::Warning.badge(result.message.unwrap_or_else(|| state.to_string()))),
                }
                span.faint { (ago(&revision.at)) @if !revision.changed_by.is_empty() { " by " (revision.changed_by) } }
                @if index > 0 {
                    (Action::RollBackService { service: service.to_owned(), to: Some(revision.revision), seen: None }.small_button("Roll back to this"))
                }
            }
            @if let Some(before) = revisions.get(index + 1) { (changes::list(&of_revisions(before, revision))) }
        }
    } } }
}
