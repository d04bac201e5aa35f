//! Stops tasks without losing requests: the task is told to stop after the balancers of all nodes have removed it, or after a
//! timeout, and after routers have completed its open requests. All other modules stop tasks with [`stop`].

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::id::{NetworkId, NodeFactsId};
use skep_proto::v1::{Node, NodeState, Service, Task, TaskChange, TaskState};
use skep_state::State;

use crate::nodes::{is_lost, node_state};
use crate::round::draft::{Draft, Reason};
use crate::round::inputs::Inputs;
use crate::routing::routers;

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
    let mut acknowledged: BTreeMap<(&NetworkId, u64), bool> = BTreeMap::new();
    let busy = OnceCell::new();
    for task in view.draining_tasks() {
        let deadline = task.drained_at() + ACKNOWLEDGE_TIMEOUT;
        let idle = task.observed() != TaskState::Running || is_lost(&view, task);
        let drained = idle || draft.now >= deadline || {
            task.networks.iter().all(|network| {
                let (id, generation) = (network.network_id(), task.drain_version);
                *acknowledged.entry((id, generation)).or_insert_with(|| is_acknowledged(&view, id, generation, inputs))
            })
        };
        let busy_until = || {
            let busy = busy.get_or_init(|| busy_tasks(&view));
            let service = view.service(task.service_id()).filter(|_| busy.contains(&task.id))?;
            Some(task.drained_at() + requests_timeout(&view, &service))
        };
        let is_routed = !idle && task.http_port.is_some();
        if let Some(until) = is_routed.then(busy_until).flatten().filter(|until| draft.now < *until) {
            draft.wake_at(until);
        } else if drained {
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

/// Whether the balancers of all ready nodes on a network have acknowledged a generation. Each acknowledgement starts a round, so the
/// search ends at the first node that is behind.
fn is_acknowledged(state: &State, network_id: &NetworkId, generation: u64, inputs: &Inputs) -> bool {
    let is_behind = |node: &Node| {
        node.attachments.iter().any(|a| a.network_id() == network_id)
            && node_state(node) == NodeState::Ready
            && inputs.heartbeats.get(node.id()).map_or(0, |heartbeat| heartbeat.acknowledged) < generation
    };
    match state.ingress().is_some_and(|ingress| ingress.id() == network_id) {
        true => !state.nodes().any(|node| is_behind(node)),
        false => !state.hosts(network_id).filter_map(|id| state.node(id)).any(|node| is_behind(&node)),
    }
}

/// How long the open requests of routers may delay the stop of a service's task.
pub(crate) fn requests_timeout(state: &State, service: &Service) -> Duration {
    state.settings(service).http.as_ref().map(|http| http.drain_timeout).unwrap_or_default()
}

/// The ids of the draining tasks that still answer a request. A node has these stored before it acknowledges the drain.
fn busy_tasks(state: &State) -> BTreeSet<String> {
    let facts = routers(state).filter_map(|node| state.node_facts(NodeFactsId::new(&node.id)));
    facts.flat_map(|facts| facts.busy_task_ids.clone()).collect()
}
