//! Decides which statuses of tasks and registrations of nodes change the state. The leader calls it for each batch.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::v1::{Action, NodeChange, Task, TaskChange, TaskState, TaskStatusReport};
use skep_state::State;

/// Actions for the reports that change something. `tasks`: the task of each report.
pub fn changes(
    state: &State,
    reports: Vec<TaskStatusReport>,
    tasks: Vec<Option<Arc<Task>>>,
    registrations: Vec<NodeChange>,
) -> Vec<Action> {
    let (mut actions, mut became_ready) = (Vec::with_capacity(reports.len() + registrations.len()), BTreeSet::new());
    let statuses = reports.into_iter().zip(tasks).filter_map(|(mut report, task)| {
        let task = task?;
        let (old, new) = (task.status.as_ref()?, report.status.as_mut()?);
        // `unhealthy` ends the readiness of a task. A task that was never ready is still starting. Its node can't know
        // that after a restart of its daemon.
        new.unhealthy =
            new.unhealthy && (skep_domain::verification::has_been_ready(&task) || became_ready.contains(task.id()));
        new.unready |= skep_domain::verification::stays_unready(state, &task, new);
        if new.state() == TaskState::Running && !new.unready {
            became_ready.insert(task.id().to_owned());
        }
        let same = old.state == new.state
            && old.message == new.message
            && old.error == new.error
            && old.container == new.container
            && old.http_port == new.http_port
            && old.unready == new.unready;
        (!same && !task.observed().is_terminal() && new.state >= old.state).then(|| {
            Action::new(TaskChange {
                id: report.task_id,
                status: report.status,
                reporter_node_id: report.node_id,
                ..TaskChange::default()
            })
        })
    });
    let registrations = registrations.into_iter().filter(|change| {
        state.node(change.id()).is_some_and(|node| {
            node.description != change.description
                || node.status != change.status
                || Some(node.certificate_role) != change.certificate_role
        })
    });
    actions.extend(statuses.chain(registrations.map(Action::new)));
    actions
}
