//! Stops tasks without losing requests: the task is told to stop after the balancers of all nodes have removed it, or after a
//! timeout. All other modules stop tasks with [`stop`].

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::id::NetworkId;
use skep_proto::v1::{NodeState, Task, TaskChange, TaskState};

use crate::nodes::{is_lost, node_state};
use crate::round::draft::{Draft, Reason};
use crate::round::inputs::Inputs;

/// How long to wait for acknowledgements of the balancers.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes a task out of service. A task that may receive requests is told to stop later, by [`advance`]; any other one now.
pub(crate) fn stop(draft: &mut Draft<'_>, task: &Task, reason: &'static str) {
    if task.drain_version != 0 {
        return;
    }
    draft.explain(task.id(), Reason { text: reason, predecessor: None });
    let has_traffic = task.observed() == TaskState::Running && !task.networks.is_empty();
    let mut change = TaskChange { id: task.id.clone(), drain: true, ..TaskChange::default() };
    if !has_traffic || is_lost(&draft.state, task) {
        change.desired_state = Some(TaskState::Shutdown.into());
    }
    if task.observed() < TaskState::Assigned {
        // The task has no node that could report its end.
        change.desired_state = Some(TaskState::Shutdown.into());
        change.status = Some(draft.status(TaskState::Shutdown, "stopped before it was assigned to a node"));
    }
    draft.change_task(change);
}

/// Tells draining tasks to stop once no balancer sends them new connections.
pub(crate) fn advance(draft: &mut Draft<'_>, inputs: &Inputs) {
    let view = draft.state.clone();
    let mut acknowledged: BTreeMap<&NetworkId, u64> = BTreeMap::new();
    for task in view.waiting_tasks() {
        if task.drain_version == 0 || task.desired_state() > TaskState::Running {
            continue;
        }
        let deadline = task.drained_at() + ACKNOWLEDGE_TIMEOUT;
        let idle = task.observed() != TaskState::Running || is_lost(&view, task);
        let drained = idle || draft.now >= deadline || {
            let generations = task.networks.iter().map(|network| {
                let id = network.network_id();
                *acknowledged.entry(id).or_insert_with(|| acknowledged_by_all(&view, id, inputs))
            });
            generations.min().unwrap_or(u64::MAX) >= task.drain_version
        };
        if drained {
            let change = TaskChange {
                id: task.id.clone(),
                desired_state: Some(TaskState::Shutdown.into()),
                ..TaskChange::default()
            };
            draft.change_task(change);
        } else {
            draft.wake_at(deadline);
        }
    }
}

/// The generation that the balancers of all ready nodes on a network have acknowledged.
fn acknowledged_by_all(state: &skep_state::State, network_id: &NetworkId, inputs: &Inputs) -> u64 {
    state
        .nodes()
        .filter(|n| node_state(n) == NodeState::Ready && n.attachments.iter().any(|a| a.network_id() == network_id))
        .map(|n| inputs.heartbeats.get(n.id()).map_or(0, |heartbeat| heartbeat.acknowledged))
        .min()
        .unwrap_or(u64::MAX)
}
