//! Spreads the tasks of a service over the nodes again, after nodes joined or came back: when a user asks for it, or by
//! itself if the service has the setting [`skep_common::labels::Rebalance::Auto`].
//!
//! A request for all services also evens out the numbers of tasks on the nodes.
//!
//! Some tasks at a time get a successor on another node, and end when it runs. The next ones follow when all have
//! relocated.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use skep_domain::rollout::Rollout;
use skep_domain::round::dirty::{DirtyObjects, affects_tasks};
use skep_domain::round::draft::{Draft, PROVISIONAL};
use skep_domain::round::timers::ServiceTimers;
use skep_domain::services::slots::is_live;
use skep_domain::services::target::is_current;
use skep_domain::{allocate, defaults};
use skep_proto::id::TaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Node, Relocation, Service, ServiceRelocations, Task, TaskState, service_spec::Mode};
use skep_state::State;

use crate::{schedule, verdict};

/// Without a request, tasks relocate only after this time without new tasks of the service and without changes of
/// nodes. A node that comes and goes then gets no tasks.
const NODE_STABLE_TIME: Duration = Duration::from_secs(60);

/// Maximum size in bytes of the services that one request changes. They have to fit into one entry of the log.
const MAX_CHANGED_BYTES: usize = 1 << 20;
/// Maximum number of tasks in `Service.relocating`. Further tasks are chosen when these have relocated.
const MAX_RELOCATING: usize = 1000;

/// Why no task of a service can relocate now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The service is global, or a job.
    #[error("only replicated services can be rebalanced")]
    NotReplicated,
    /// A successor on another node would have empty volumes.
    #[error("its tasks have volumes on their nodes")]
    Volumes,
    /// A successor on another node would have other data.
    #[error("its tasks use directories of their nodes")]
    Directories,
    /// An update or a rollback replaces the tasks.
    #[error("an update is in progress")]
    Updating,
    /// An update or a rollback has stopped after failures.
    #[error("its update is paused")]
    UpdatePaused,
    /// Clients reach the tasks at the addresses of their nodes.
    #[error("its tasks publish ports of their nodes")]
    HostPorts,
    /// A successor needs an address while its predecessor still has one.
    #[error("one of its networks has no free address")]
    NoAddress,
    /// A task is missing, not ready or outdated.
    #[error("not all of its tasks are running")]
    NotConverged,
    /// The request has reached its limit.
    #[error("too many services are being rebalanced; try again when they finish")]
    TooManyServices,
}

/// The tasks that should relocate, and where to.
///
/// # Errors
/// No task of the service can relocate now.
pub fn relocations(state: &State, service: &Service, now: UnixTime) -> Result<Vec<Relocation>, Obstacle> {
    Ok(schedule::relocations(state, &relocatable_tasks(state, service)?, now))
}

/// The actions that spread all services again and even out the numbers of tasks on the nodes, and the relocations of
/// each service.
///
/// The tasks are chosen together and stored. If each service chose its own, all would fill the same empty node.
pub fn all(state: &State, now: UnixTime) -> (Vec<Action>, Vec<ServiceRelocations>) {
    let is_listed = |service: &&Arc<Service>| !service.removing && !service.is_hidden();
    let mut services: Vec<&Arc<Service>> = state.services().filter(is_listed).collect();
    services.sort_by(|a, b| a.name().cmp(b.name()));
    let (tasks, obstacles): (Vec<_>, Vec<_>) = services
        .iter()
        .map(|service| match relocatable_tasks(state, service) {
            Ok(tasks) => (tasks, None),
            Err(obstacle) => (Vec::new(), Some(obstacle)),
        })
        .unzip();
    let planned = services.into_iter().zip(schedule::relocations_of_all(state, &tasks, now)).zip(obstacles);
    let (mut actions, mut results, mut bytes) = (Vec::new(), Vec::new(), 0);
    for ((service, mut relocations), mut obstacle) in planned {
        if !relocations.is_empty() {
            relocations.truncate(MAX_RELOCATING);
            let relocating = relocations.iter().map(|task| task.task_id.clone()).collect();
            let next = Service { rebalancing: true, relocating, ..service.as_ref().clone() };
            bytes += next.encoded_len() + relocations.iter().map(Message::encoded_len).sum::<usize>();
            if actions.is_empty() || bytes <= MAX_CHANGED_BYTES {
                actions.push(Action::put(next));
            } else {
                (relocations, obstacle) = (Vec::new(), Some(Obstacle::TooManyServices));
            }
        }
        let reason = obstacle.map(|obstacle| obstacle.to_string()).unwrap_or_default();
        results.push(ServiceRelocations {
            service_id: service.id.clone(),
            name: service.name().to_owned(),
            moves: relocations,
            reason,
        });
    }
    (actions, results)
}

/// The tasks of a service, one for each slot, if they can relocate now.
fn relocatable_tasks<'a>(state: &'a State, service: &Service) -> Result<Vec<&'a Arc<Task>>, Obstacle> {
    let replicas = match service.spec().mode {
        Some(Mode::Replicated(replicated)) => replicated.replicas,
        _ => return Err(Obstacle::NotReplicated),
    };
    let task = service.spec().task();
    if task.container().stays_on_node() {
        return Err(Obstacle::Volumes);
    }
    if task.container().exclusive_mounts().next().is_some() || skep_domain::volumes::reads_node_files(service.spec()) {
        return Err(Obstacle::Directories);
    }
    match Rollout::of(service) {
        Rollout::Running => return Err(Obstacle::Updating),
        Rollout::Blocked | Rollout::Paused => return Err(Obstacle::UpdatePaused),
        Rollout::Done => {}
    }
    let tasks: Vec<&Arc<Task>> = state.tasks_of_service(service.id()).filter(|task| is_live(task)).collect();
    if tasks.iter().any(|task| !task.host_ports.is_empty()) {
        return Err(Obstacle::HostPorts);
    }
    let networks = allocate::networks_of(state, service, task);
    if networks.iter().any(|network| allocate::lack_of_addresses(state, network.target()).is_some()) {
        return Err(Obstacle::NoAddress);
    }
    // A pending update takes precedence.
    let ingress = state.ingress().map(|network| network.id());
    let is_steady = |task: &&Arc<Task>| {
        let spec = state.spec_of(task);
        task.serves() && is_current(service, task, spec.as_deref(), ingress)
    };
    if tasks.len() as u64 != replicas || !tasks.iter().all(is_steady) {
        return Err(Obstacle::NotConverged);
    }
    Ok(tasks)
}

/// What this step keeps from round to round.
#[derive(Debug, Default)]
pub(crate) struct DirtySpread {
    services: DirtyObjects<Service>,
    /// When the tasks of a service may relocate without a request, unless something changes before.
    timers: ServiceTimers,
}

/// Continues the relocations of all services that may need some.
pub(crate) fn run(draft: &mut Draft<'_>, dirty: &mut DirtySpread) {
    let view = draft.state.clone();
    let all = || view.spreading_services().map(|service| service.id().to_owned()).collect();
    let changed = |difference: &skep_state::Difference| {
        let status = |node: &Option<Arc<Node>>| node.as_ref().map(|node| node.status.clone());
        if difference
            .nodes
            .iter()
            .any(|(old, new)| status(old) != status(new) || affects_tasks(old.as_ref(), new.as_ref()))
        {
            return all();
        }
        let services = difference.services.iter().filter_map(|(_, new)| Some(new.as_ref()?.id().to_owned()));
        services.chain(difference.services_of_tasks().map(ToOwned::to_owned)).collect()
    };
    let mut due = dirty.services.take(&view, changed, all);
    dirty.timers.retain(|id| view.is_spreading(id));
    due.extend(dirty.timers.expired(draft.now));
    for id in due.into_iter().filter(|id| view.is_spreading(id)) {
        let (service, before) = (view.service(&id), draft.activity());
        dirty.timers.set(&id, service.and_then(|service| advance(draft, &view, &service)));
        if draft.activity() != before {
            dirty.services.keep(id);
        }
    }
    dirty.timers.earliest().into_iter().for_each(|at| draft.wake_at(at));
}

/// Returns when tasks may relocate, if they have to wait. Choosing them reads all nodes, so that waits, too.
fn advance(draft: &mut Draft<'_>, view: &State, service: &Service) -> Option<UnixTime> {
    if service.spec_version == PROVISIONAL {
        return None;
    }
    let remains = |id: &String| view.task(TaskId::new(id)).is_some_and(|task| is_live(&task));
    let mut next = service.clone();
    next.relocating.retain(remains);
    next.rebalancing = service.rebalancing && can_continue(view, &next, draft.now);
    let is_next_step = next.relocating.is_empty() && is_complete(view, service);
    let until = (is_next_step && !service.rebalancing).then(|| wait_until(view, service, draft.now)).flatten();
    if is_next_step && until.is_none() {
        match relocations(view, service, draft.now) {
            Ok(relocations) if relocations.is_empty() => next.rebalancing = false,
            Ok(relocations) => {
                let parallelism = match defaults::update(service.spec().update.as_ref()).parallelism {
                    0 => usize::MAX,
                    limit => usize::try_from(limit).unwrap_or(usize::MAX),
                };
                next.relocating = relocations.into_iter().take(parallelism).map(|task| task.task_id).collect();
            }
            // A change of the service or its tasks triggers another check.
            Err(Obstacle::Updating | Obstacle::NotConverged) => {}
            // The others last until the user acts. An update may have added a volume or a host port since the request.
            Err(_) => next.rebalancing = false,
        }
    }
    if next != *service {
        draft.put_service(next);
    }
    until
}

/// Whether a request can get further without the user. Otherwise it ends, so that no client waits for ever, and no task
/// relocates long after anybody expects it.
fn can_continue(view: &State, service: &Service, now: UnixTime) -> bool {
    let shortfall = verdict::slots::shortfall(view, service, None, service.meta().updated_at(), now);
    matches!(Rollout::of(service), Rollout::Running | Rollout::Done)
        && !shortfall.is_some_and(|shortfall| shortfall.is_stuck)
        && !has_blocked_successor(view, service)
}

/// Whether the room for a relocation was taken meanwhile.
fn has_blocked_successor(view: &State, service: &Service) -> bool {
    view.tasks_of_service(service.id()).any(|task| {
        let is_successor = is_live(task) && service.relocating.contains(&task.replaces().task_id);
        is_successor && task.is_blocked() && !schedule::runs_soon(view, task)
    })
}

/// Whether a service has as many ready tasks as replicas, and no update.
fn is_complete(view: &State, service: &Service) -> bool {
    matches!(service.spec().mode, Some(Mode::Replicated(replicated)) if replicated.replicas == view.task_totals(service.id()).ready)
        && Rollout::of(service) != Rollout::Running
}

/// A later time before which tasks may not relocate without a request.
fn wait_until(view: &State, service: &Service, now: UnixTime) -> Option<UnixTime> {
    let after = |change: Option<UnixTime>| Some(change? + NODE_STABLE_TIME).filter(|until| *until > now);
    let tasks = view.tasks_of_service(service.id()).filter(|task| task.observed() >= TaskState::Assigned);
    after(view.last_node_change()).or_else(|| after(tasks.map(|task| task.meta().created_at()).max()))
}
