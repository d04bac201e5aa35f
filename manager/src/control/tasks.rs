//! Calls for tasks. Clients can only read tasks; the leader's plans create and change them.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::id::{NodeId, ServiceId, TaskId};
use skep_proto::v1::{GetRequest, ListTasksRequest, ListTasksResponse, ObjectKind, Service, Task, TaskView};
use skep_state::State;
use tonic::Status;

use super::{Control, errors};

/// One task by id, prefix or name.
pub(super) async fn get(control: &Control, request: GetRequest) -> Result<TaskView, Status> {
    let view = control.current().await?;
    let task = view
        .state
        .find_task(&request.reference)
        .map_err(|error| errors::find(ObjectKind::Task, &request.reference, &error))?;
    Ok(show_whole(&view.state, &task))
}

/// A page of all tasks, or those of one service or node.
pub(super) async fn list(control: &Control, request: ListTasksRequest) -> Result<ListTasksResponse, Status> {
    // This manager has answered the first page, too, and its state has not become older since.
    let view = if request.from_id.is_empty() { control.current().await? } else { control.store.view() };
    let state = &view.state;
    let is_listed = |service: Option<&Service>| match request.attachments {
        true => service.and_then(Service::attached_container).is_some(),
        false => !service.is_some_and(Service::is_hidden),
    };
    let is_on_node = |task: &&Arc<Task>| request.node_id.is_empty() || task.node_id == request.node_id;
    let show_whole = |task: &Arc<Task>| show_whole(state, task);
    let mut next_id = String::new();
    let tasks = match (request.service_id.as_str(), request.node_id.as_str()) {
        ("", "") => {
            let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
            let mut rest = state.tasks_from(TaskId::new(&request.from_id));
            let (mut page, mut specs) = (Vec::with_capacity(limit.min(state.task_count())), BTreeSet::new());
            let mut service = None::<Arc<Service>>;
            for task in rest.by_ref().take(limit) {
                // The tasks of one plan have adjacent ids in a large cluster.
                service = service
                    .filter(|service| service.id() == task.service_id())
                    .or_else(|| state.service(task.service_id()));
                if is_listed(service.as_deref()) {
                    let with_spec = request.limit == 0 || specs.insert((task.service_id(), task.spec_version));
                    page.push(show(state, task, service.as_deref(), with_spec));
                }
            }
            next_id = rest.next().map(|task| task.id.clone()).unwrap_or_default();
            page
        }
        ("", node) => {
            let tasks = state.tasks_of_node(NodeId::new(node));
            tasks.filter(|task| is_listed(state.service(task.service_id()).as_deref())).map(show_whole).collect()
        }
        (service, _) => state.tasks_of_service(ServiceId::new(service)).filter(is_on_node).map(show_whole).collect(),
    };
    Ok(ListTasksResponse { tasks, next_id })
}

fn show_whole(state: &State, task: &Task) -> TaskView {
    show(state, task, state.service(task.service_id()).as_deref(), true)
}

/// The task with its service name. Its error also explains an absent node, or a long restart delay.
fn show(state: &State, task: &Task, service: Option<&Service>, with_spec: bool) -> TaskView {
    let mut shown = task.clone();
    let problem =
        skep_domain::nodes::node_problem(state, task).or_else(|| skep_plan::progress::delayed_restart(state, task));
    if let (Some(problem), Some(status)) = (problem, &mut shown.status)
        && status.error.is_empty()
    {
        status.error = problem;
    }
    let annotations = service.map(|service| service.spec().annotations());
    TaskView {
        task: Some(shown),
        spec: with_spec.then(|| state.spec_of(task)).flatten().map(|spec| Box::new(Arc::unwrap_or_clone(spec))),
        service_name: annotations.map(|annotations| annotations.name.clone()).unwrap_or_default(),
        service_labels: annotations.map(|annotations| annotations.labels.clone()).unwrap_or_default(),
    }
}
