//! `/services/{name}`: the tasks of a service, what they use, how they have failed, and its revisions.

use axum::extract::{Extension, Path};
use futures::future::OptionFuture;
use maud::{Markup, html};
use skep_client::revisions::of_revisions;
use skep_client::services::{ContainerSpecExt as _, Mode, ServiceSpecExt as _};
use skep_client::{Client, Filters, history};
use skep_common::labels::{REPLICAS, SCALE_ON};
use skep_model::conditions::TaskFailure;
use skep_model::docker::ServiceUpdateStatusStateEnum as UpdateState;
use skep_model::history::{History, HistoryQuery, Series};
use skep_model::revision::DeploymentResult;
use skep_model::service::{JobRunState, JobRuns, Revision, Service};
use skep_model::stack::StackDetails;
use skep_model::task::Task;

use super::services::{addresses, stack_of, task_count};
use super::{operation, tasks};
use crate::actions::Action;
use crate::error::{Result, optional};
use crate::extract::{Query, Viewer};
use crate::metrics::MetricsSource;
use crate::need::Need;
use crate::operations::Operations;
use crate::queries::ALL;
use crate::view::changes;
use crate::view::chart::{self, Timeline, Unit};
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place};
use crate::view::parts::{Tone, ago, empty, output, part, section, section_with, sentence, table};
use crate::view::range::Window;

const MAX_FAILURES: usize = 3;

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(source): Extension<MetricsSource>,
    Extension(viewer): Extension<Viewer>,
    Extension(operations): Extension<Operations>,
    Path(reference): Path<String>,
    Query(Window { range }): Query<Window>,
) -> Result<Screen> {
    let service = client.services().get(&reference).await?;
    let (id, name) = (service.id.clone(), service.spec.name().to_owned());
    let (by_id, of_service) = (Filters::by("id", &id), Filters::by("service", &id));
    let query = HistoryQuery { service: name.clone(), ..range.query() };
    let (is_job, stack_name) = (service.spec.mode().is_job(), stack_of(&service).map(str::to_owned));
    let (report, listed, tasks, nodes, routes, metrics, failures, revisions, stack, runs) = tokio::join!(
        client.swarm().health(),
        client.services().list(&by_id),
        client.tasks().list(&of_service),
        client.nodes().list(&ALL),
        optional(client.routes().list()),
        source.get(query),
        viewer.ask(Need::Logs, optional(client.services().failures(&id))),
        optional(client.services().history(&id)),
        OptionFuture::from(stack_name.as_deref().map(|name| optional(client.stacks().get(name)))),
        OptionFuture::from(is_job.then(|| optional(client.services().runs(&id)))),
    );
    // Only a list has the numbers of tasks.
    let (report, service, tasks, nodes) = (report?, listed?.pop().unwrap_or(service), tasks?, nodes?);
    let (health, routes) = (Health::new(&report), routes.unwrap_or_default());
    let stack = stack.and_then(Result::ok).unwrap_or_default();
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
        @if let Some(runs) = &runs { (part(runs, run_table)) }
        (operation::list(&operations, &Place::Service(&name).url(), "Your commands"))
        @if let Some(history) = metrics.history().filter(|_| has_route) { (route_table(&timeline(history, known), &name)) }
        (section_with("Usage of all tasks", range.chooser(), metrics.charts(|history| charts(&service, &timeline(history, known), has_route))))
        @match &failures {
            Ok(all) if all.is_empty() => {}
            Ok(all) => (section("Last failures", failure_list(all))),
            Err(error) => p.faint.more { "Failures are not shown: " (error.text()) },
        }
        (scaling_steps(known))
        (section("Revisions", part(&revisions, |all| revision_list(&name, all, &stack))))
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
    Ok(screen.state(health.of_service(&service)).buttons(buttons(&service, known, &stack)))
}

fn buttons(service: &Service, revisions: &[Revision], stack: &StackDetails) -> Markup {
    let name = || service.spec.name().to_owned();
    let present = revisions.first().map(|present| &present.spec);
    let target = revisions.iter().find(|earlier| Some(&earlier.spec) != present && !has_failed(earlier, stack));
    html! {
        (link::logs_and_activity("service", &name()))
        (Action::RunCommand { service: name(), command: None }.button("Run a command"))
        @if matches!(service.spec.mode(), Mode::Replicated { .. }) { (Action::Scale { service: name(), replicas: None }.button("Scale")) }
        @if service.spec.mode().is_job() { (Action::RunJob { service: name() }.button("Run now")) } @else { (Action::Restart { service: name() }.button("Restart")) }
        @if let Some(target) = target { (Action::RollBackService { service: name(), to: Some(target.revision), seen: None }.button("Roll back")) }
    }
}

/// A service's own update may have completed within a deployment that has failed.
fn has_failed(revision: &Revision, stack: &StackDetails) -> bool {
    let of_stack = stack.revisions.iter().find(|one| Some(one.revision) == revision.stack_revision);
    revision.failed
        || of_stack.is_some_and(|one| matches!(one.result, DeploymentResult::Failed | DeploymentResult::RolledBack))
}

fn timeline<'a>(history: &'a History, revisions: &'a [Revision]) -> Timeline<'a> {
    Timeline {
        history,
        marks: revisions.iter().map(|revision| (revision.at.as_str(), format!("r{}", revision.name))).collect(),
    }
}

fn charts(service: &Service, timeline: &Timeline<'_>, has_route: bool) -> Markup {
    let used = chart::sum(Some(timeline.history), [service.spec.name()]);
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
fn route_table(timeline: &Timeline<'_>, service: &str) -> Markup {
    let own = timeline.history.services.iter().find(|one| one.name == service);
    let routes = own.map(|own| own.routes.as_slice()).unwrap_or_default();
    let Some(first) = routes.first() else { return html! {} };
    let rows = html! { @for route in routes { tr {
        @let per_request = |series: &Series| series.sum() / route.requests.sum().max(f32::MIN_POSITIVE);
        @let share = |series: &Series| Unit::Percent.format(per_request(series) * 100.0);
        @let rate = Unit::PerSecond.format(route.requests.current().unwrap_or_default());
        th scope="row" {
            (route.name)
            @if let Some(revision) = timeline.mark_before_first(&route.errors) { small { "first 5xx after " (revision) } }
        }
        td.number { (timeline.sparkline(Unit::PerSecond, &route.requests, &rate)) }
        td.number { (share(&route.client_errors)) }
        td.number.errors[route.errors.sum() > 0.0] { (timeline.sparkline(Unit::PerSecond, &route.errors, &share(&route.errors))) }
        td.number { (Unit::Seconds.format(per_request(&route.waiting))) }
    } } };
    let marked: Vec<_> = timeline.marks_along(&first.requests).into_iter().rev().map(|(_, name)| name).collect();
    let legend =
        html! { @if !marked.is_empty() { span.faint.more.wide { "Dotted lines: revisions " (marked.join(", ")) } } };
    section_with("Routes", legend, table(&["Route", "Requests#", "4xx#", "5xx#", "Latency#"], rows))
}

fn run_table(job: &JobRuns) -> Markup {
    let rows = html! { @for run in &job.runs { tr {
        @let tone = match run.state {
            JobRunState::Running => Tone::Busy,
            JobRunState::Succeeded => Tone::Good,
            JobRunState::Failed => Tone::Bad,
            JobRunState::Replaced | JobRunState::Skipped | JobRunState::Missed => Tone::Idle,
        };
        td { (tone.badge(run.state)) @if !run.message.is_empty() { small { (sentence(&run.message)) } } }
        td.faint { @if run.due_at.is_some() { "schedule" } @else { "request" } }
        td.number.faint { (ago(run.started_at.as_deref().unwrap_or_default())) }
    } } };
    let next = html! { @if let Some(next) = &job.next_run { span.faint { "Next run " (ago(next)) } } };
    html! { @if !job.runs.is_empty() { (section_with("Runs", next, table(&["Result", "Started by", "Started#"], rows))) } }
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

fn revision_list(service: &str, revisions: &[Revision], stack: &StackDetails) -> Markup {
    html! { ol.panel.timeline { @for (index, revision) in revisions.iter().enumerate() {
        @let (result, has_failed) = (revision.result.clone().unwrap_or_default(), has_failed(revision, stack));
        @let of_stack = stack.revisions.iter().find(|one| Some(one.revision) == revision.stack_revision);
        li id={ "revision-" (revision.name) } { details {
            summary {
                strong { "Revision " (revision.name) }
                @match result.state {
                    _ if has_failed => (Tone::Bad.badge("failed")),
                    None | Some(UpdateState::EMPTY) => {}
                    Some(UpdateState::COMPLETED) => (Tone::Good.badge("completed")),
                    Some(UpdateState::UPDATING) if index == 0 => (Tone::Busy.badge("updating")),
                    Some(UpdateState::UPDATING) => (Tone::Idle.badge("superseded")),
                    Some(state) => (Tone::Warning.badge(state.to_string().replace('_', " "))),
                }
                @match of_stack {
                    Some(of_stack) => { span { (history::description(of_stack)) } span.faint { (changes::origin(of_stack)) } }
                    None => span.faint { (ago(&revision.at)) @if !revision.changed_by.is_empty() { " by " (revision.changed_by) } },
                }
            }
            @if let Some(message) = result.message.filter(|_| result.state != Some(UpdateState::COMPLETED)) { p { (sentence(&message)) } }
            @if let Some(before) = revisions.get(index + 1) { (changes::list(&of_revisions(before, revision))) }
            @if index > 0 && !has_failed {
                p { (Action::RollBackService { service: service.to_owned(), to: Some(revision.revision), seen: None }.small_button("Roll back to this")) }
            }
        } }
    } } }
}
