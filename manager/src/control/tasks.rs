//! Calls for tasks. Clients can only read tasks; the leader's plans create and change them.

use skep_proto::id::{NodeId, ServiceId};
use skep_proto::v1::{GetRequest, ListTasksRequest, ListTasksResponse, ObjectKind, Task, TaskView};
use skep_state::State;
use tonic::Status;

use super::{Control, errors};

/// One task by id, prefix or name.
pub(super) async fn get(control: &Control, request: GetRequest) -> Result<TaskView, Status> {
    let view = control.current().await?;
    let task =
        view.state.find_task(&request.reference).map_err(|e| errors::find(ObjectKind::Task, &request.reference, &e))?;
    Ok(show(&view.state, &task))
}

/// All tasks, or those of one service or node.
pub(super) async fn list(control: &Control, request: ListTasksRequest) -> Result<ListTasksResponse, Status> {
    let view = control.current().await?;
    let state = &view.state;
    let is_requested = |task: &Task| {
        let is_attachment =
            || state.service(task.service_id()).is_some_and(|service| service.attached_container().is_some());
        (if request.service_id.is_empty() {
            is_attachment() == request.attachments
        } else {
            task.service_id == request.service_id
        }) && (request.node_id.is_empty() || task.node_id == request.node_id)
    };
    let tasks = if !request.service_id.is_empty() {
        state
            .tasks_of_service(ServiceId::new(&request.service_id))
            .filter(|t| is_requested(t))
            .map(|t| show(state, t))
            .collect()
    } else if !request.node_id.is_empty() {
        state.tasks_of_node(NodeId::new(&request.node_id)).filter(|t| is_requested(t)).map(|t| show(state, t)).collect()
    } else {
        state.tasks().filter(|t| is_requested(t)).map(|t| show(state, t)).collect()
    };
    Ok(ListTasksResponse { tasks })
}

/// The task with its specification and service name. If its node is down or disconnected, the task's error explains that.
fn show(state: &State, task: &Task) -> TaskView {
    let mut shown = task.clone();
    if let (Some(problem), Some(status)) = (skep_plan::nodes::node_problem(state, task), &mut shown.status)
        && status.error.is_empty()
    {
        status.error = problem;
    }
    let service = state.service(task.service_id());
    let annotations = service.as_ref().map(|service| service.spec().annotations());
    TaskView {
        task: Some(shown),
        spec: state.spec_of(task).map(|spec| spec.as_ref().clone()),
        service_name: annotations.map(|a| a.name.clone()).unwrap_or_default(),
        service_labels: annotations.map(|a| a.labels.clone()).unwrap_or_default(),
    }
}
