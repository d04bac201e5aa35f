//! Stops tasks without losing requests: the task is told to stop after the balancers of all nodes have removed it, or
//! after a timeout, and after routers have completed its open requests. Only the orchestrator calls [`stop`].

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_domain::nodes::{is_lost, node_state};
use skep_domain::round::dirty::Straggler;
use skep_domain::round::draft::{Draft, PROVISIONAL, Reason};
use skep_domain::round::inputs::Inputs;
use skep_domain::routing::runs_router;
use skep_domain::volumes::follows_data;
use skep_proto::id::{NetworkId, NodeFactsId, OwnedNetworkId, OwnedNodeId};
use skep_proto::v1::{Node, NodeState, Service, Task, TaskChange, TaskState};
use skep_state::{NodeBaseline, State};

/// How long to wait for acknowledgements of the balancers.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long open requests delay the stop of a task whose service has lost its host name, and with it its drain timeout.
/// This is the default of that timeout.
const FORMER_HOST_TIMEOUT: Duration = Duration::from_secs(30);

/// What deregistered tasks have waited for in the last round, so that an acknowledgement does not make the next one
/// read all nodes.
#[derive(Debug, Default)]
pub(crate) struct Balancers {
    /// By network and generation.
    stragglers: BTreeMap<(OwnedNetworkId, u64), Straggler>,
    /// The nodes of `known` whose routers report open requests to deregistered tasks.
    busy_routers: BTreeSet<OwnedNodeId>,
    known: NodeBaseline,
}

/// Takes a task out of service. A task that may receive requests is told to stop later, by [`advance`]; any other one
/// now.
pub(crate) fn stop(draft: &mut Draft<'_>, task: &Task, reason: &'static str) {
    if task.deregistered_version != 0 {
        return;
    }
    draft.explain(task.id(), Reason { text: reason, predecessor: None });
    // A task that starts may become ready before this change is committed.
    let may_have_traffic = task.occupies_node() && !task.is_prepared() && !task.networks.is_empty();
    let mut change = TaskChange { id: task.id.clone(), deregister: true, ..TaskChange::default() };
    if !may_have_traffic || is_lost(&draft.state, task) {
        change.desired_state = Some(TaskState::Shutdown.into());
    }
    if task.observed() < TaskState::Assigned {
        // The task has no node that could report its end.
        change.desired_state = Some(TaskState::Shutdown.into());
        change.status = Some(draft.status(TaskState::Shutdown, "stopped before it was assigned to a node"));
        let service = draft.state.service(task.service_id());
        draft.postpones_placement |= service.is_some_and(|service| !service.removing && follows_data(service.spec()));
    }
    draft.change_task(change);
}

/// Tells deregistered tasks to stop once no balancer sends them new connections.
pub(crate) fn advance(draft: &mut Draft<'_>, balancers: &mut Balancers, inputs: &Inputs) {
    let view = draft.state.clone();
    let mut acknowledged: BTreeMap<(&NetworkId, u64), bool> = BTreeMap::new();
    let (busy, mut earlier) = (OnceCell::new(), std::mem::take(&mut balancers.stragglers));
    for task in view.deregistered_tasks() {
        let deadline = task.deregistered_at() + ACKNOWLEDGE_TIMEOUT;
        let may_still_start = task.occupies_node() && task.deregistered_version == PROVISIONAL;
        let idle = (task.observed() != TaskState::Running && !may_still_start) || is_lost(&view, task);
        let is_removed = idle || draft.now >= deadline || {
            task.networks.iter().all(|network| {
                let (id, generation) = (network.network_id(), task.deregistered_version);
                *acknowledged.entry((id, generation)).or_insert_with(|| {
                    let key = (id.to_owned(), generation);
                    let last = earlier.remove(&key).unwrap_or_default();
                    is_acknowledged(&view, id, generation, inputs, balancers.stragglers.entry(key).or_insert(last))
                })
            })
        };
        let busy_until = || {
            let busy = busy.get_or_init(|| busy_tasks(&view, balancers));
            let service = view.service(task.service_id()).filter(|_| busy.contains(&task.id))?;
            let timeout = drain_timeout(&view, &service).unwrap_or(FORMER_HOST_TIMEOUT);
            Some(task.deregistered_at() + timeout)
        };
        let is_routed = !idle && task.http_port.is_some();
        if let Some(until) = is_routed.then(busy_until).flatten().filter(|until| draft.now < *until) {
            draft.wake_at(until);
        } else if is_removed {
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

/// Whether the balancers of all ready nodes on a network have acknowledged a generation.
fn is_acknowledged(
    state: &State,
    network_id: &NetworkId,
    generation: u64,
    inputs: &Inputs,
    straggler: &mut Straggler,
) -> bool {
    let is_ingress = state.ingress().is_some_and(|ingress| ingress.id() == network_id);
    let is_behind = |node: &Node| {
        inputs.heartbeats.get(node.id()).map_or(0, |heartbeat| heartbeat.acknowledged) < generation
            && node_state(node) == NodeState::Ready
            && node.attachments.iter().any(|attachment| attachment.network_id() == network_id)
            && (is_ingress || state.is_host(network_id, node.id()))
    };
    match is_ingress {
        true => !straggler.exists(state, state.node_ids(), is_behind),
        false => !straggler.exists(state, state.hosts(network_id), is_behind),
    }
}

/// How long the open requests of routers may delay the stop of a service's task.
pub(crate) fn requests_timeout(state: &State, service: &Service) -> Duration {
    drain_timeout(state, service).unwrap_or_default()
}

/// `None`: the service has no host name.
fn drain_timeout(state: &State, service: &Service) -> Option<Duration> {
    state.settings(service).http.as_ref().map(|http| http.drain_timeout)
}

/// The ids of the deregistered tasks that still answer a request. A node has these stored before it acknowledges
/// the deregistration.
fn busy_tasks(state: &State, balancers: &mut Balancers) -> BTreeSet<String> {
    let facts = |id: &OwnedNodeId| state.node_facts(NodeFactsId::new(id.as_str()));
    balancers.busy_routers.extend(balancers.known.advance(state));
    balancers.busy_routers.retain(|id| facts(id).is_some_and(|facts| !facts.busy_task_ids.is_empty()));
    let is_router = |id: &&OwnedNodeId| {
        state.node(id).is_some_and(|node| node_state(&node) == NodeState::Ready && runs_router(state, &node))
    };
    balancers
        .busy_routers
        .iter()
        .filter(is_router)
        .filter_map(facts)
        .flat_map(|facts| facts.busy_task_ids.clone())
        .collect()
}
