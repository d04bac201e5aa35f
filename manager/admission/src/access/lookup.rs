//! Finds the object that a request names among those that its caller sees. The request then goes on with the object's
//! id.
//!
//! Cost: an unknown container id reads the tasks of the caller's services that are not fully ready. A list of
//! containers reads all tasks that the caller sees.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::id::{ServiceId, TaskId, VolumeId, task_container_id};
use skep_proto::v1::{Annotations, GrantKind, Network, NodeState, ObjectKind, Service, Task, TaskState};
use skep_state::State;

use super::denial::{Denial, Right};
use super::owners::{has_prefix, is_granted};
use super::permit::Permit;

/// The shortest part of an id that identifies a container: lists show that many characters.
const SHORT_ID: usize = 12;

/// The object of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolved {
    /// Its id; `NODE/ID` for a container.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its stack.
    pub stack: Option<String>,
}

impl Resolved {
    fn new(id: &str, annotations: &Annotations) -> Self {
        Self { id: id.to_owned(), name: annotations.name.clone(), stack: annotations.stack().map(str::to_owned) }
    }
}

impl Permit {
    /// Finds a service, task, network, secret or config for a request that needs `right`.
    pub fn resolve(&self, kind: ObjectKind, reference: &str, right: Right) -> Result<Resolved, Denial> {
        let state = &self.state;
        let found = match kind {
            ObjectKind::Service => state
                .find_service(reference)
                .ok()
                .map(|service| Resolved::new(&service.id, service.spec().annotations())),
            ObjectKind::Secret => state
                .find_secret(reference)
                .ok()
                .map(|service| Resolved::new(&service.id, service.spec().annotations())),
            ObjectKind::Config => state
                .find_config(reference)
                .ok()
                .map(|service| Resolved::new(&service.id, service.spec().annotations())),
            ObjectKind::Task => {
                state.find_task(reference).ok().map(|task| Resolved { id: task.id.clone(), ..self.container_of(&task) })
            }
            ObjectKind::Network => match state.find_network(reference) {
                Ok(network) if right == Right::View && self.sees_network(&network) => {
                    return Ok(Resolved::new(&network.id, network.spec().annotations()));
                }
                found => found.ok().map(|service| Resolved::new(&service.id, service.spec().annotations())),
            },
            _ => None,
        };
        let found = found.filter(|found| self.sees(found.stack.as_deref()));
        found.ok_or_else(|| self.absent(reference, right, Denial::not_found(kind.word(), reference)))
    }

    /// Finds the container of a task by its id, or by the task's id or name. For `exec`, a service stands for the first
    /// of its running tasks.
    pub fn resolve_container(&self, reference: &str, right: Right) -> Result<Resolved, Denial> {
        let is_running_as = |task: &&Arc<Task>| {
            let rest = task.name.strip_prefix(reference).and_then(|rest| rest.strip_prefix('.'));
            task.observed() == TaskState::Running
                && task.in_service()
                && rest.is_some_and(|rest| rest == task.id || right == Right::Exec)
        };
        // The name of a task begins with that of its service and a dot.
        let names = reference.match_indices('.').map(|(at, _)| &reference[..at]).chain([reference]);
        let running = self.tasks_of(names.filter_map(|name| self.state.service_named(name))).filter(is_running_as);
        let task = self.identified_task(reference).or_else(|| task_for_exec(&self.state, running));
        let task = task
            .ok_or_else(|| self.absent(reference, right, Denial::Hidden(format!("No such container: {reference}"))))?;
        let found = self.container_of(task);
        if right == Right::Exec {
            let (Some(stack), Some(spec)) = (&found.stack, self.state.spec_of(task)) else {
                return Err(Denial::administration());
            };
            self.check_entry(&spec, stack)?;
        }
        Ok(found)
    }

    /// The ids of the containers of the tasks that the caller sees.
    pub fn container_ids(&self) -> BTreeSet<String> {
        self.tasks_of(self.state.services()).map(|task| task_container_id(task.id())).collect()
    }

    /// Whether the caller sees the service with this id.
    pub fn sees_service(&self, id: &str) -> bool {
        self.sees(self.stack_of(ServiceId::new(id)).as_deref())
    }

    /// Whether the caller sees the containers of the service with this id. They outlive their service for a moment;
    /// then `last_stack` decides, which their node has noted.
    pub fn sees_containers_of(&self, service_id: &str, last_stack: Option<&str>) -> bool {
        let is_removed = !service_id.is_empty() && self.state.service(ServiceId::new(service_id)).is_none();
        if is_removed { self.sees(last_stack) } else { self.sees_service(service_id) }
    }

    /// Whether the caller sees the service that has exactly this name now.
    pub fn sees_service_named(&self, name: &str) -> bool {
        let service = self.state.find_service(name).ok().filter(|service| service.name() == name);
        self.sees(None) || service.is_some_and(|service| self.sees_service(&service.id))
    }

    /// Whether the caller sees a volume. `label`: the stack in its labels.
    pub fn sees_volume(&self, name: &str, label: Option<&str>) -> bool {
        let record = self.state.volume(VolumeId::new(name));
        self.sees(record.as_ref().map(|volume| volume.stack.as_str()).or(label))
    }

    /// Services with ports have addresses on the ingress network, so all callers see it. They also see one that their
    /// services use, so that they can leave it after the end of its grant.
    pub(super) fn sees_network(&self, network: &Network) -> bool {
        let mut own =
            self.state.services().map(|service| service.spec()).filter(|spec| self.sees(spec.annotations().stack()));
        network.spec().ingress
            || self.sees(network.spec().annotations().stack())
            || self
                .rights
                .stacks
                .iter()
                .any(|stack| is_granted(&self.state, stack, GrantKind::Network, |name| name == network.name()))
            || own.any(|spec| spec.task().networks.iter().any(|used| used.target == network.id))
    }

    /// The refusal for an object that is missing or hidden. It depends on the request alone. Clients that read expect
    /// "not found".
    fn absent(&self, reference: &str, right: Right, not_found: Denial) -> Denial {
        let may_be_own =
            self.rights.all_stacks || self.rights.stacks.iter().any(|stack| has_prefix(reference, stack, "_"));
        if right == Right::View || may_be_own {
            not_found
        } else {
            Denial::lacks(right, &format!(" for the stack of {reference:.100}"))
        }
    }

    /// The number of running tasks that the caller sees.
    pub(super) fn running_tasks(&self) -> u64 {
        let services = self.state.services().filter(|service| self.sees_tasks_of(service));
        services.map(|service| self.state.task_totals(service.id()).running).sum()
    }

    /// The visible task with this name, or whose id or container's id begins with `reference`.
    fn identified_task<'a>(&'a self, reference: &'a str) -> Option<&'a Arc<Task>> {
        let state = &self.state;
        let is_short = |id: &str| reference.len() >= SHORT_ID && id.starts_with(reference);
        let with_name = reference.rsplit_once('.').and_then(|(_, id)| state.tasks_from(TaskId::new(id)).next());
        let with_id = state.tasks_from(TaskId::new(reference)).take_while(|task| is_short(&task.id));
        let may_be_container = reference.len() >= SHORT_ID && reference.bytes().all(|byte| byte.is_ascii_hexdigit());
        let with_container = may_be_container.then(|| {
            // A client can learn of a container from an event, before the node has reported it.
            let is_starting = |service: &&Arc<Service>| {
                let totals = state.task_totals(service.id());
                totals.ready < totals.in_service
            };
            let reported = state.tasks_with_container(reference).map(|(task, _)| task);
            let candidates = reported.chain(self.tasks_of(state.services().filter(is_starting)));
            // A node can report any id.
            candidates.filter(|task| is_short(&task_container_id(task.id())))
        });
        let with_name = with_name.filter(|task| task.name == reference);
        with_name.into_iter().chain(with_id).chain(with_container.into_iter().flatten()).find(|task| {
            !task.node_id.is_empty()
                && state.service(task.service_id()).is_some_and(|service| self.sees_tasks_of(&service))
        })
    }

    /// The tasks of these services that have a node, and that the caller sees.
    fn tasks_of<'a>(&'a self, services: impl Iterator<Item = &'a Arc<Service>>) -> impl Iterator<Item = &'a Arc<Task>> {
        let services = services.filter(|service| self.sees_tasks_of(service));
        services.flat_map(|service| self.state.tasks_of_service(service.id())).filter(|task| !task.node_id.is_empty())
    }

    fn sees_tasks_of(&self, service: &Service) -> bool {
        service.attached_container().is_none() && self.sees(service.spec().annotations().stack())
    }

    fn container_of(&self, task: &Task) -> Resolved {
        Resolved {
            id: format!("{}/{}", task.node_id, task_container_id(task.id())),
            name: task.name.clone(),
            stack: self.stack_of(task.service_id()),
        }
    }

    fn stack_of(&self, id: &ServiceId) -> Option<String> {
        self.state.service(id)?.spec().annotations().stack().map(str::to_owned)
    }
}

/// The task that `exec` enters if a name means several: one on a node that is not down, a ready one, of the first slot
/// or node, the newest.
pub fn task_for_exec<'a>(state: &State, running: impl Iterator<Item = &'a Arc<Task>>) -> Option<&'a Arc<Task>> {
    running.min_by_key(|&task| {
        // A task with data stays on its node when that is lost.
        let is_lost = state.node_of(task).is_none_or(|node| node.status().state() == NodeState::Down);
        (is_lost, !task.is_ready(), task.slot, (task.slot == 0).then_some(&task.node_id), -task.meta().created_ns)
    })
}
