//! The service that reads the Compose files of a repository, so that no manager has to.

use skep_admission::validate;
use skep_common::labels::{BINARY_PATH, HTTP, HTTP_PORT, Labels, PROGRAM, SOCKET, SOCKET_PATH, SOCKET_STACKS};
use skep_common::source::{WEBHOOK_PORT, WEBHOOK_SECRET, git_sync_name, webhook_address};
use skep_proto::id::{ServiceId, StackSourceId};
use skep_proto::v1::{
    Action, Annotations, ContainerSpec, Placement, ResourceRequirements, Resources, Service, ServiceSpec, StackObject,
    StackObjectKind, StackSource, TaskSpec,
};
use skep_state::State;

use crate::stack::error::Error;

/// Several times what the largest Compose project needs.
const MEMORY_BYTES: i64 = 1 << 30;

/// The node of a Git sync service has its rights, also over a stack that its owner keeps away from that node.
const ON_MANAGERS: &str = "node.role == manager";

/// The action that creates the Git sync service, or replaces its task. A new task polls at once.
pub(super) fn store(state: &State, source: &StackSource, id: &ServiceId, author: &str) -> Result<Action, Error> {
    let name = git_sync_name(&source.id);
    // Without a source, a service with this name belongs to somebody else.
    let old = state.service_named(&name).filter(|_| state.stack_source(StackSourceId::new(&source.id)).is_some());
    let valid = validate::service(state, spec(source), old.map(AsRef::as_ref))
        .map_err(|why| Error::Object { object: StackObject::new(StackObjectKind::Service, &name), why })?;
    Ok(Action::put(match old {
        Some(old) => valid.update(old, author),
        None => valid.into_service(id, author),
    }))
}

pub(super) fn remove(state: &State, stack: &str) -> Option<Action> {
    let git_sync = state.service_named(&git_sync_name(stack))?;
    Some(Action::put(Service { removing: true, ..Service::clone(git_sync) }))
}

fn spec(source: &StackSource) -> ServiceSpec {
    let (stack, settings) = (&source.id, source.settings());
    let args = [&format!("--host=unix://{SOCKET_PATH}"), "stack", "follower", stack].map(str::to_owned).to_vec();
    let (mut labels, mut env) = (vec![(SOCKET.name, "deploy".to_owned()), (SOCKET_STACKS.name, stack.clone())], vec![]);
    if !settings.webhook_host.is_empty() {
        labels.push((HTTP.name, webhook_address(&settings.webhook_host, stack)));
        labels.push((HTTP_PORT.name, WEBHOOK_PORT.to_string()));
        env.push(format!("{WEBHOOK_SECRET}={}", source.webhook_secret));
    }
    let container = ContainerSpec {
        image: skep_proto::image::SCRATCH.to_owned(),
        labels: Labels::from([(PROGRAM.name.to_owned(), "true".to_owned())]),
        command: vec![BINARY_PATH.to_owned()],
        args,
        env,
        init: Some(true),
        capability_drop: vec!["ALL".to_owned()],
        ..ContainerSpec::default()
    };
    let constraints =
        if settings.constraints.is_empty() { vec![ON_MANAGERS.to_owned()] } else { settings.constraints.clone() };
    let limits = Some(Resources { memory_bytes: MEMORY_BYTES, ..Resources::default() });
    let task = TaskSpec {
        container: Some(container),
        resources: Some(ResourceRequirements { limits, ..ResourceRequirements::default() }),
        placement: Some(Placement { constraints, ..Placement::default() }),
        force_update: source.attempt().number,
        ..TaskSpec::default()
    };
    let labels = labels.into_iter().map(|(label, value)| (label.to_owned(), value)).collect();
    ServiceSpec {
        annotations: Some(Annotations { name: git_sync_name(stack), labels }),
        task: Some(task),
        ..Default::default()
    }
}
