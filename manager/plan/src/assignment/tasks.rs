//! Selects the tasks that a node receives.

use std::sync::Arc;

use skep_proto::id::NodeId;
use skep_proto::v1::{Task, TaskState};
use skep_state::State;

/// Whether the node receives the task. It also receives ended tasks until they are reaped, because it keeps their logs.
pub(super) fn is_assigned(task: &Task) -> bool {
    task.observed() >= TaskState::Assigned
}

pub(super) fn assigned_tasks<'a>(state: &'a State, node_id: &NodeId) -> impl Iterator<Item = &'a Arc<Task>> {
    state.tasks_of_node(node_id).filter(|task| is_assigned(task))
}
