//! `/nodes`: all nodes, and the grid that shows which of them run the tasks of each service.

use std::collections::HashMap;

use axum::Extension;
use maud::{Markup, html};
use skep_client::Client;
use skep_client::nodes::NodeExt as _;
use skep_client::services::ServiceSpecExt as _;
use skep_model::conditions::SubjectKind;
use skep_model::docker::{Node, NodeSpecRoleEnum as Role};
use skep_model::history::History;
use skep_model::service::Service;
use skep_model::task::Task;

use crate::error::{Result, optional};
use crate::metrics::MetricsSource;
use crate::queries::{ALL, WANTED};
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place, node_name, task_name};
use crate::view::parts::{self, Tone, count, empty, meter, more, part, section};
use crate::view::range;

pub(super) const TABS: [(&str, &str); 2] = [("Machines", "/nodes"), ("Network", "/network")];
const MAX_ROWS: usize = 200;
const MAX_GRID_NODES: usize = 30;
const MAX_GRID_SERVICES: usize = 100;
/// A cell with more tasks shows their number.
const MAX_MARKS: usize = 6;

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(source): Extension<MetricsSource>,
) -> Result<Screen> {
    let (report, nodes, placed, metrics) = tokio::join!(
        client.swarm().health(),
        client.nodes().list(&ALL),
        optional(async { tokio::try_join!(client.services().list_briefly(), client.tasks().list(&WANTED)) }),
        source.get(range::recent()),
    );
    let (report, mut nodes) = (report?, nodes?);
    nodes.sort_by(|a, b| node_name(a).cmp(node_name(b)));
    let health = Health::new(&report);
    let content = html! {
        (health.list(|condition| matches!(condition.object.kind, SubjectKind::Node | SubjectKind::Swarm)))
        (table(&nodes, MAX_ROWS, &health, metrics.history()))
        (metrics.remarks())
        @if nodes.len() == 1 { (empty("This node is alone. Add another one:", "skep node add user@host")) }
        (section("Tasks by node", part(&placed, |(services, tasks)| grid(&nodes, services, tasks, &health))))
    };
    let summary = html! { span { (count(nodes.len(), "node")) } span { (count(report.totals.managers, "manager")) } };
    Ok(Screen::new(Section::Nodes, "Nodes", content).summary(summary).tabs(&TABS, 0))
}

/// Nodes with a problem come first.
pub(super) fn table(nodes: &[Node], max_rows: usize, health: &Health<'_>, history: Option<&History>) -> Markup {
    let mut sorted: Vec<_> = nodes.iter().map(|node| (health.of_node(node), node)).collect();
    sorted.sort_by_key(|(state, node)| (state.0.min(Tone::Busy), node_name(node)));
    let rows = html! { @for (state, node) in sorted.iter().take(max_rows) {
        @let used = history.and_then(|history| history.nodes.iter().find(|recorded| recorded.id == node.id())).cloned().unwrap_or_default();
        tr id=(Place::Node(node.id()).anchor()) {
            th scope="row" { (link::node(node)) }
            td { (state) }
            td.wide.faint { (role(node)) }
            td.wide.faint { (node.engine_version()) }
            td.number { (meter(used.cpu.current(), used.cpus * 100.0)) }
            td.number { (meter(used.memory.current(), used.memory_total)) }
            td.number { (meter(used.disk.current(), used.disk_total)) }
        }
    } };
    html! {
        (parts::table(&["Node", "State", "~Role", "~Version", "CPU#", "Memory#", "Disk#"], rows))
        (more(nodes.len(), max_rows, "node"))
    }
}

pub(super) fn role(node: &Node) -> &'static str {
    match node.role() {
        Role::MANAGER if node.is_leader() => "leader",
        Role::MANAGER => "manager",
        Role::WORKER | Role::EMPTY => "worker",
    }
}

fn grid(nodes: &[Node], services: &[Service], tasks: &[Task], health: &Health<'_>) -> Markup {
    let mut cells: HashMap<(&str, &str), Vec<&Task>> = HashMap::new();
    for task in tasks {
        cells.entry((&task.service_id, &task.node_id)).or_default().push(task);
    }
    let mut services: Vec<_> = services.iter().filter(|service| !service.spec.mode().is_job()).collect();
    services.sort_by_key(|service| service.spec.name());
    if services.is_empty() {
        return empty("No service runs yet.", "skep stack deploy -c compose.yaml shop");
    }
    let columns = &nodes[..nodes.len().min(MAX_GRID_NODES)];
    let has_unplaced = tasks.iter().any(|task| task.node_id.is_empty());
    let ids: Vec<_> = columns.iter().map(Node::id).chain(has_unplaced.then_some("")).collect();
    html! {
        div.panel.grid tabindex="0" role="group" aria-label="Tasks by service and node" { table {
            thead { tr {
                th scope="col" { "Service" }
                @for node in columns { th scope="col" { (link::node(node)) } }
                @if has_unplaced { th scope="col" { "No node" } }
            } }
            tbody { @for service in services.iter().take(MAX_GRID_SERVICES) { tr {
                th scope="row" { (link::service(service.spec.name())) }
                @for &node in &ids {
                    td { @if let Some(tasks) = cells.get(&(service.id.as_str(), node)) { (cell(service.spec.name(), tasks, health)) } }
                }
            } } }
        } }
        (more(nodes.len(), MAX_GRID_NODES, "node"))
        (more(services.len(), MAX_GRID_SERVICES, "service"))
    }
}

fn cell(service: &str, tasks: &[&Task], health: &Health<'_>) -> Markup {
    let mut states: Vec<_> = tasks.iter().map(|task| (health.of_task(task), task)).collect();
    states.sort_by_key(|(state, task)| (state.0, task.slot));
    html! {
        @for (state, task) in states.iter().take(MAX_MARKS) {
            @let label = format!("{}: {}", task_name(task, service), state.1);
            a.task href=(Place::Task { service, id: &task.id }.url()) title=(label) aria-label=(label) { (state.0.mark()) }
        }
        @if tasks.len() > MAX_MARKS { span.faint { "+" (tasks.len() - MAX_MARKS) } }
    }
}
