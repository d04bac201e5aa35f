//! Spreads the tasks of a service over the nodes again, after nodes joined or came back: when a user asks for it, or by itself if the
//! service has the setting [`Rebalance::Auto`].
//!
//! Some tasks at a time get a successor on another node, and end when it runs. The next ones follow when all have moved.

use std::sync::Arc;

use skep_common::labels::Rebalance;
use skep_proto::v1::{NodeState, Service, Task, TaskMove, TaskState, UpdateState, service_spec::Mode};
use skep_state::State;

use crate::defaults::{self, SECOND};
use crate::dirty::DirtyObjects;
use crate::draft::{Draft, PROVISIONAL};
use crate::nodes::node_state;
use crate::orchestrate::update;
use crate::schedule;

/// Without a request, tasks move only after this time without new tasks of the service and without changes of nodes. A node that
/// comes and goes then gets no tasks.
const NODE_STABLE_TIME: i64 = 60 * SECOND;

/// The tasks that should move, and where to.
///
/// # Errors
/// Why no task of the service can move now.
pub fn moves(state: &State, service: &Service, now_ns: i64) -> Result<Vec<TaskMove>, &'static str> {
    let replicas = match service.spec().mode {
        Some(Mode::Replicated(replicated)) => replicated.replicas,
        _ => return Err("only replicated services can be spread again"),
    };
    let task = service.spec().task();
    if task.container().stays_on_node() {
        return Err("its tasks have volumes on their nodes");
    }
    if task.container().exclusive_mounts().next().is_some() {
        return Err("its tasks write to directories of their nodes");
    }
    match service.update_status().state() {
        UpdateState::Updating | UpdateState::RollbackStarted => return Err("an update is in progress"),
        UpdateState::Paused | UpdateState::RollbackPaused => return Err("its update is paused"),
        _ => {}
    }
    let in_service = |task: &&Arc<Task>| task.in_service() && !task.observed().is_terminal();
    let tasks: Vec<&Arc<Task>> = state.tasks_of_service(&service.id).filter(in_service).collect();
    if tasks.iter().any(|task| !task.host_ports.is_empty()) {
        return Err("its tasks publish ports of their nodes");
    }
    // A pending update takes precedence.
    let ingress = state.ingress().map(|network| network.id.clone());
    let is_steady = |task: &&Arc<Task>| {
        let spec = state.task_spec(&task.service_id, task.spec_version);
        task.is_ready() && update::is_current(service, task, spec.as_deref(), ingress.as_deref())
    };
    if tasks.len() as u64 != replicas || !tasks.iter().all(is_steady) {
        return Err("not all of its tasks run");
    }
    Ok(schedule::moves(state, service, &tasks, now_ns))
}

/// Continues the moves of all services that may need some.
pub(crate) fn run(draft: &mut Draft<'_>, dirty: &mut DirtyObjects) {
    let view = draft.state.clone();
    let is_automatic = |service: &Service| view.settings(service).rebalance == Rebalance::Auto;
    let concerned = |service: &Service| {
        !service.removing && (service.rebalancing || !service.moving.is_empty() || is_automatic(service))
    };
    let all = || view.services().filter(|service| concerned(service)).map(|service| service.id.clone()).collect();
    let changed = |difference: &skep_state::Difference| {
        if !difference.nodes.is_empty() {
            return all();
        }
        let services = difference.services.iter().filter_map(|(_, new)| Some(new.as_ref()?.id.clone()));
        let tasks = difference.tasks.iter().filter_map(|(_, new)| Some(new.as_ref()?.service_id.clone()));
        services.chain(tasks).collect()
    };
    for id in dirty.take(&view, changed, all) {
        let Some(service) = view.service(&id).filter(|service| concerned(service)) else { continue };
        let before = draft.activity();
        advance(draft, &view, &service);
        if draft.activity() != before {
            dirty.keep(id);
        }
    }
}

fn advance(draft: &mut Draft<'_>, view: &State, service: &Service) {
    if service.spec_version == PROVISIONAL {
        return;
    }
    let remains = |id: &String| view.task(id).is_some_and(|task| task.in_service() && !task.observed().is_terminal());
    let mut next = service.clone();
    next.moving.retain(remains);
    if next.moving.is_empty() {
        match moves(view, service, draft.now_ns) {
            Ok(moves) if moves.is_empty() => next.rebalancing = false,
            Ok(moves) => match wait_until(view, service).filter(|until| *until > draft.now_ns) {
                Some(until) if !service.rebalancing => draft.wake_at(until),
                _ => {
                    let parallelism = match defaults::update(service.spec().update.as_ref()).parallelism {
                        0 => usize::MAX,
                        limit => usize::try_from(limit).unwrap_or(usize::MAX),
                    };
                    next.moving = moves.into_iter().take(parallelism).map(|task| task.task_id).collect();
                }
            },
            // A change of the service or its tasks triggers another check.
            Err(_) => {}
        }
    }
    if next != *service {
        draft.put_service(next);
    }
}

/// When tasks may move without a request.
fn wait_until(view: &State, service: &Service) -> Option<i64> {
    let tasks = view.tasks_of_service(&service.id).filter(|task| task.observed() >= TaskState::Assigned);
    let tasks = tasks.map(|task| task.meta().created_ns);
    let nodes = view.nodes().filter(|node| node_state(node) != NodeState::Unknown);
    let nodes = nodes.map(|node| node.status().since_ns.max(node.meta().created_ns));
    Some(tasks.chain(nodes).max()?.saturating_add(NODE_STABLE_TIME))
}
