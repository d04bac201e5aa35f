//! The table of tasks that the screens of a service and of a node share.

use maud::{Markup, html};
use skep_client::nodes::NodeExt as _;
use skep_client::services::{ContainerSpecExt as _, ServiceSpecExt as _};
use skep_client::tasks::TaskExt as _;
use skep_model::docker::{Node, TaskState};
use skep_model::service::Service;
use skep_model::task::Task;

use crate::need::Need;
use crate::view::health::Health;
use crate::view::link::{self, Place, node_name, task_name};
use crate::view::parts::{self, Tone, ago, more, nothing};

const MAX_ROWS: usize = 100;

/// Whether a task runs, or is about to.
pub(super) fn is_current(task: &Task) -> bool {
    use TaskState::{COMPLETE, FAILED, ORPHANED, REJECTED, REMOVE, SHUTDOWN};
    !matches!(task.status.state, COMPLETE | SHUTDOWN | FAILED | REJECTED | REMOVE | ORPHANED)
}

/// The tasks by node.
pub(super) fn table(tasks: &[&Task], services: &[Service], nodes: &[Node], health: &Health<'_>) -> Markup {
    let node = |task: &Task| nodes.iter().find(|node| node.id() == task.node_id);
    let service = |task: &Task| {
        services.iter().find(|service| service.id == task.service_id).map_or("", |service| service.spec.name())
    };
    let mut sorted = tasks.to_vec();
    sorted.sort_by_cached_key(|task| (node(task).map(node_name), service(task), task.slot(), &task.created_at));
    let rows = html! { @for task in sorted.iter().take(MAX_ROWS) {
        @let place = Place::Task { service: service(task), id: &task.id };
        tr id=(place.anchor()) {
            th scope="row" { (place.link(&task_name(task, service(task)))) }
            td { (node(task).map_or_else(nothing, link::node)) }
            td { (health.of_task(task)) @if !task.status.err.is_empty() { small { (task.status.err) } } }
            td.wide.faint { (task.spec.image_name()) }
            td.number.wide.faint { (ago(&task.status.timestamp)) }
            td.number { @if health.of_task(task).0 == Tone::Good { a.button.small href=(Place::Shell(&task.id).url()) data-needs=(Need::Exec.word()) { "Shell" } } }
        }
    } };
    html! { (parts::table(&["Task", "Node", "State", "~Image", "~Since#", "#"], rows)) (more(sorted.len(), MAX_ROWS, "task")) }
}
