//! `/`: whether the swarm is healthy, and if not, why.

use std::collections::BTreeMap;

use axum::Extension;
use futures::future::join_all;
use maud::{Markup, html};
use skep_client::Client;
use skep_client::services::ServiceSpecExt as _;
use skep_model::conditions::{HealthReport, Severity};
use skep_model::docker::ServiceUpdateStatusStateEnum as UpdateState;
use skep_model::history::History;
use skep_model::revision::DeploymentResult;
use skep_model::routes::HttpRoute;
use skep_model::service::Service;
use skep_model::stack::StackDetails;

use super::services::{addresses, stack_of, task_count};
use super::{nodes, services, stack};
use crate::error::{Result, optional};
use crate::metrics::MetricsSource;
use crate::queries::ALL;
use crate::view::chart::{self, Unit, sparkline};
use crate::view::health::{self, Health};
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place};
use crate::view::parts::{self, Tone, ago, count, more, nothing, part, section, section_with};
use crate::view::range;

/// Rows of a table. Those with a problem come first.
const MAX_ROWS: usize = 30;
const MAX_DEPLOYMENTS: usize = 5;

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(source): Extension<MetricsSource>,
) -> Result<Screen> {
    let (report, nodes, stacks, services, routes, metrics) = tokio::join!(
        client.swarm().health(),
        optional(client.nodes().list(&ALL)),
        optional(client.stacks().list()),
        optional(client.services().list_briefly()),
        optional(client.routes().list()),
        source.get(range::recent()),
    );
    let report = report?;
    let (health, routes, history) = (Health::new(&report), routes.unwrap_or_default(), metrics.history());
    let deployments =
        deployments(&client, stacks.as_deref().unwrap_or_default(), services.as_deref().unwrap_or_default()).await;
    let has_stacks = stacks.as_ref().is_ok_and(|stacks| !stacks.is_empty());
    let applications = part(&services, |services| {
        let single: Vec<_> = services.iter().filter(|service| stack_of(service).is_none()).collect();
        html! {
            @if services.is_empty() && !has_stacks {
                (section("Stacks", html! { div.panel.empty {
                    p { "Nothing runs yet. Deploy an application from its Compose file, or from a Git repository." }
                    (link::deploy())
                } }))
            } @else if has_stacks || single.len() < services.len() {
                (section("Stacks", part(&stacks, |stacks| stack_table(stacks, services, &health, &routes, history))))
            }
            @if !single.is_empty() {
                (section("Services without a stack", services::table(single, MAX_ROWS, &health, &routes, history)))
            }
        }
    });
    let content = html! {
        (health.list(|_| true))
        (deployments)
        (applications)
        (section_with("Nodes", html! { a href="/nodes" { "Tasks by node" } }, part(&nodes, |nodes| nodes::table(nodes, MAX_ROWS, &health, history))))
        (metrics.remarks())
    };
    let (tone, verdict) = verdict(&report);
    Ok(Screen::new(Section::Overview, verdict, content)
        .above(html! { "Overview" })
        .state(tone.mark())
        .summary(totals(&report))
        .buttons(link::deploy()))
}

fn verdict(report: &HealthReport) -> (Tone, String) {
    if report.healthy {
        return (Tone::Good, "Everything is healthy".to_owned());
    }
    let wrong = || report.conditions.iter().filter(|condition| condition.severity > Severity::Notice);
    let tone = wrong().map(health::tone).min().unwrap_or(Tone::Warning);
    match wrong().filter(|condition| condition.cause.is_none()).count() {
        0 | 1 => (tone, "1 problem needs attention".to_owned()),
        causes => (tone, format!("{causes} problems need attention")),
    }
}

fn totals(report: &HealthReport) -> Markup {
    let totals = report.totals;
    html! {
        span { (count(totals.nodes, "node")) }
        span { (count(totals.services, "service")) }
        span { (count(totals.running_tasks, "running task")) }
        @match report.spare_managers {
            Some(0) if totals.managers == 1 => span { "Single manager: no fault tolerance" },
            Some(0) => span { "Quorum at risk: " (totals.managers / 2 + 1) " of " (totals.managers) " managers reachable" },
            Some(spare) => span { "Quorum tolerates " (count(spare, "manager failure")) },
            None => {}
        }
        @if !report.current { span { "Last known state" } }
    }
}

/// The deployments of stacks, and the updates of single services, that are in progress.
async fn deployments(client: &Client, stacks: &[StackDetails], services: &[Service]) -> Markup {
    let stacks: Vec<_> = stacks
        .iter()
        .filter(|stack| stack.revisions.first().is_some_and(|newest| newest.result == DeploymentResult::Deploying))
        .collect();
    let updating = services.iter().filter(|service| {
        let state = service.update_status.as_ref().and_then(|status| status.state);
        matches!(state, Some(UpdateState::UPDATING | UpdateState::ROLLBACK_STARTED))
            && !stacks.iter().any(|stack| Some(stack.name.as_str()) == stack_of(service))
    });
    let of_stacks = stacks
        .iter()
        .take(MAX_DEPLOYMENTS)
        .map(async |stack| part(&optional(client.stacks().get(&stack.name)).await, stack::progress));
    let of_services = updating.take(MAX_DEPLOYMENTS).map(async |service| {
        part(&optional(client.services().progress(&service.id)).await, |progress| {
            html! { div.panel.deployment { (stack::step(service.spec.name(), progress.running, progress.wanted, &progress.stopped)) } }
        })
    });
    let (of_stacks, of_services) = (join_all(of_stacks.collect::<Vec<_>>()), join_all(of_services.collect::<Vec<_>>()));
    let all = <[_; 2]>::from(tokio::join!(of_stacks, of_services)).concat();
    html! { @if !all.is_empty() { (section("In progress", html! { @for one in all { (one) } })) } }
}

fn stack_table(
    stacks: &[StackDetails],
    services: &[Service],
    health: &Health<'_>,
    routes: &[HttpRoute],
    history: Option<&History>,
) -> Markup {
    let mut members: BTreeMap<&str, Vec<&Service>> = BTreeMap::new();
    for service in services {
        members.entry(stack_of(service).unwrap_or_default()).or_default().push(service);
    }
    let mut sorted: Vec<_> = stacks.iter().map(|stack| (health.of_stack(stack), stack)).collect();
    sorted.sort_by_key(|(state, _)| state.0);
    let rows = html! { @for (state, stack) in sorted.iter().take(MAX_ROWS) {
        @let own = members.get(stack.name.as_str()).map(Vec::as_slice).unwrap_or_default();
        @let used = chart::sum(history, own.iter().map(|service| service.spec.name()));
        tr id=(Place::Stack(&stack.name).anchor()) {
            th scope="row" { (link::stack(&stack.name)) }
            td { (state) }
            td.wide { (addresses(own, routes)) }
            td.number { (task_count(own)) }
            (services::traffic(own, routes, &used))
            td.number.wide { (sparkline(Unit::Percent, &used.cpu)) }
            td.number.wide { (Unit::Memory.current(&used.memory)) }
            td.number.wide.faint { (stack.revisions.first().map_or_else(nothing, |newest| ago(&newest.started_at))) }
        }
    } };
    html! {
        (parts::table(&["Stack", "State", "~Address", "Tasks#", "~Requests#", "Errors#", "~CPU#", "~Memory#", "~Deployed#"], rows))
        (more(stacks.len(), MAX_ROWS, "stack"))
    }
}
