//! Finds the containers of tasks, and connects to the Engine API of their nodes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use skep_api::ApiError;
use skep_api::backends::{EngineNode, NodeConnection, TaskContainer};
use skep_common::{Hinted, text};
use skep_proto::id::{NodeId, TaskId, task_container_id};
use skep_proto::v1::{self, Task, TaskState};
use skep_state::{FindError, State};
use skep_worker::images::PORT;
use tokio_util::sync::CancellationToken;

use crate::identity::{self, Dialer};
use crate::node::Node;
use crate::servers::engine as engine_server;

/// How long the kernel of another node may take to accept a connection: enough for a satellite link or a full buffer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for a node that is down. It may stay so for days, and each list of all containers waits for it.
const DOWN_CONNECT_TIMEOUT: Duration = Duration::from_millis(800);
/// The most characters of the error with which a node refuses a connection.
const MAX_ERROR_CHARS: usize = 512;
/// The shortest part of an id that identifies a task or container: lists show that many characters.
const SHORT_ID: usize = 12;

/// All nodes of the swarm; empty on workers.
pub(crate) fn nodes(node: &Node) -> Vec<EngineNode> {
    let (Some(member), Some(manager)) = (node.member(), node.manager()) else { return Vec::new() };
    let (own, state) = (member.node_id(), manager.store().view().state);
    state.nodes().map(|node| engine_node(node, &own)).collect()
}

fn engine_node(node: &v1::Node, own_id: &NodeId) -> EngineNode {
    let v1::NodeDescription { hostname, data_path_address, .. } = node.description();
    EngineNode {
        id: node.id().to_owned(),
        name: hostname.clone(),
        address: data_path_address.clone(),
        is_self: node.id() == own_id,
        is_down: node.id() != own_id && node.status().state() == v1::NodeState::Down,
        joined_ns: node.meta().created_ns,
    }
}

/// The node with this id or host name. The start of an id is not enough: clients try `nginx` and `a/b` as containers,
/// too.
pub(crate) fn named_node(node: &Node, name: &str) -> Result<EngineNode, ApiError> {
    let unknown = || ApiError::not_found(format!("No such node: {name}"));
    let (Some(member), Some(manager)) = (node.member(), node.manager()) else { return Err(unknown()) };
    let state = manager.store().view().state;
    let is_named = |node: &v1::Node| node.id == name || node.description().hostname == name;
    match state.find_node(name) {
        Ok(found) if is_named(&found) => Ok(engine_node(&found, &member.node_id())),
        Err(error @ FindError::Ambiguous { .. }) if state.nodes_named(name).any(|node| is_named(node)) => {
            let hint = "use the node's id; `skep node rm ID` removes a node that is gone";
            Err(ApiError::bad_request(Hinted::new(format!("node {name} is {error}"), hint)))
        }
        Ok(_) | Err(_) => Err(unknown()),
    }
}

/// The containers of tasks whose ids start with `prefix`.
pub(crate) fn task_containers(node: &Node, prefix: &str) -> Vec<TaskContainer> {
    let Some(manager) = node.manager() else { return Vec::new() };
    let state = manager.store().view().state;
    let containers = state.tasks_with_container(prefix);
    containers
        .map(|(task, id)| TaskContainer { node_id: task.node_id.as_str().into(), container_id: id.into() })
        .collect()
}

/// The container of the task with this name or id.
pub(crate) fn task_container(node: &Node, reference: &str) -> Option<TaskContainer> {
    let state = node.manager()?.store().view().state;
    find(candidates(&state, reference).into_iter().map(AsRef::as_ref), reference)
}

/// The tasks that a name or an id may mean.
fn candidates<'a>(state: &'a State, reference: &'a str) -> Vec<&'a Arc<Task>> {
    let with_prefix = |id: &'a str| state.tasks_from(TaskId::new(id)).take_while(move |task| task.id.starts_with(id));
    match reference.rsplit_once('.') {
        // The last part is a slot, a node or the task's id.
        Some((name, last)) => {
            let services = state.services().filter(|service| service.name() == name);
            services.flat_map(|service| state.tasks_of_service(service.id())).chain(with_prefix(last).take(1)).collect()
        }
        None if reference.len() < SHORT_ID => Vec::new(),
        None => with_prefix(reference).chain(state.tasks_with_container(reference).map(|(task, _)| task)).collect(),
    }
}

/// See [`skep_api::backends::OtherNodes::task_for_exec`].
pub(crate) fn task_for_exec(node: &Node, service_name: &str) -> Option<Result<String, ApiError>> {
    let state = node.manager()?.store().view().state;
    let tasks = state.tasks_of_service(state.service_named(service_name)?.id());
    let running = tasks.filter(|task| task.in_service() && task.observed() == TaskState::Running);
    Some(skep_admission::access::task_for_exec(&state, running).map(|task| task.name.clone()).ok_or_else(|| {
        let name = service_name;
        let hint = format!("see why: skep service ps {name}; or use a new task: skep service run {name} -- COMMAND");
        ApiError::conflict(Hinted::new(format!("service {name} has no running task"), hint))
    }))
}

/// The name of a task without its id: `web.1`.
fn slot_name(task: &Task) -> Option<&str> {
    task.name.strip_suffix(&task.id)?.strip_suffix('.')
}

/// Of several tasks in a slot, the newest one that runs has precedence. Only what managers have decided counts: a node
/// could report that its former task runs for ever, with any time, and older managers stored any id of a container.
fn find<'a>(tasks: impl Iterator<Item = &'a Task>, reference: &str) -> Option<TaskContainer> {
    let is_short = |id: &str| reference.len() >= SHORT_ID && id.starts_with(reference);
    let in_slot = |task: &Task| slot_name(task) == Some(reference);
    let tasks: Vec<&Task> = tasks.collect();
    // Until a node may start its successor, the name of the slot still means the former task.
    let has_successor =
        tasks.iter().any(|&task| in_slot(task) && task.in_service() && !task.is_prepared() && !task.node_id.is_empty());
    let found = tasks.into_iter().filter_map(|task| {
        let status = task.status.as_ref()?;
        let container = status.container.as_ref().filter(|container| !container.container_id.is_empty())?;
        let is_running = status.state() == TaskState::Running && (task.in_service() || !has_successor);
        let is_named = task.name == reference
            || is_short(&task.id)
            || (is_short(&container.container_id) && is_short(&task_container_id(task.id())));
        (is_named || is_running && in_slot(task)).then_some((is_running, task))
    });
    let (_, task) = found.max_by_key(|(is_running, task)| (*is_running, task.meta().created_ns))?;
    Some(TaskContainer { node_id: task.node_id.as_str().into(), container_id: task_container_id(task.id()) })
}

/// Opens a connection to the Engine API of another node.
pub(crate) async fn connect(node: &Node, other: &EngineNode) -> Result<NodeConnection, ApiError> {
    let EngineNode { id, name, address, .. } = other;
    let unreachable = |why: &str| ApiError::unavailable(format!("node {name} ({address}) can't be reached: {why}"));
    let member = node.member().ok_or_else(|| unreachable("this node is in no swarm"))?;
    let address: IpAddr = address.parse().map_err(|_| unreachable("its address is not known"))?;
    let address = SocketAddr::new(address, PORT).to_string();
    let timeout = if other.is_down { DOWN_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
    let abandoned = CancellationToken::new();
    let channel = Dialer::new(member.identity()).until(abandoned.clone()).node_channel(&address, id, timeout);
    let channel = channel.map_err(|error| unreachable(&error.to_string()))?;
    let proofs = member.manager().map(|manager| manager.proofs()).unwrap_or_default();
    engine_server::connect(channel, proofs, abandoned.drop_guard()).await.map_err(|status| {
        let cause = identity::connection_error(&status).or_else(|| identity::explain(&status));
        unreachable(&text::message(cause.as_deref().unwrap_or(status.message()), MAX_ERROR_CHARS))
    })
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{ContainerStatus, Meta, TaskStatus};

    use super::*;

    #[test]
    fn tasks_are_found_by_names_and_ids() {
        let task = |slot: u64, id: &str, created_ns, state: TaskState| Task {
            id: id.repeat(25),
            name: format!("web.{slot}.{}", id.repeat(25)),
            node_id: format!("node-{id}"),
            meta: Some(Meta { created_ns, ..Meta::default() }),
            status: Some(TaskStatus {
                state: state.into(),
                container: Some(ContainerStatus { container_id: id.repeat(64), ..ContainerStatus::default() }),
                ..TaskStatus::default()
            }),
            ..Task::default()
        };
        let tasks = [
            task(1, "a", 1, TaskState::Running),
            task(2, "b", 5, TaskState::Failed),
            task(2, "c", 3, TaskState::Running),
            task(2, "d", 4, TaskState::Running),
            Task { desired_state: TaskState::Shutdown.into(), ..task(3, "e", 9, TaskState::Running) },
            task(3, "f", 10, TaskState::Starting),
            Task { desired_state: TaskState::Shutdown.into(), ..task(4, "g", 11, TaskState::Running) },
            // A rollback has taken the newer task out of service. It is told to stop when the balancers have removed
            // it.
            task(5, "h", 12, TaskState::Running),
            Task { deregistered_version: 7, ..task(5, "i", 13, TaskState::Running) },
        ];
        for (reference, expected) in [
            ("web.1", Some("node-a")),
            ("web.2", Some("node-d")),
            ("web.3", None),
            ("web.4", Some("node-g")),
            ("web.5", Some("node-h")),
            ("web", None),
            (tasks[1].name.as_str(), Some("node-b")),
            ("bbbbbbbbbbbb", Some("node-b")),
            ("bbbb", None),
        ] {
            let found = find(tasks.iter(), reference);
            assert_eq!(found.as_ref().map(|found| found.node_id.as_str()), expected, "{reference}");
        }
    }
}
