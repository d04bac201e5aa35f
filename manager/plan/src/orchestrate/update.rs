//! Rolling updates: replaces tasks that do not match the current specification, `parallelism` at a time. If too many new tasks
//! fail, the update pauses or is rolled back.
//!
//! The progress of an update is derived from `Service.update_status` and the tasks. A slot is *outdated* while its task does
//! not match the specification, and *settled* when its new task has run for the configured delay. A new task that failed counts
//! as one that runs: the next slot follows, and the failure ratio decides what becomes of the update.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_common::phrases::DUE_TO_FAILED_TASK;
use skep_proto::id::{NetworkId, OwnedNetworkId, OwnedTaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    FailureAction, ResourceRequirements, Service, Task, TaskSpec, TaskState, UpdateConfig, UpdateOrder, UpdateState,
    UpdateStatus,
};
use skep_state::State;

use crate::allocate::host_ports;
use crate::allocate::{is_mesh, networks_of};
use crate::draft::{Draft, PROVISIONAL};
use crate::drain::stop;
use crate::orchestrate::restart;
use crate::orchestrate::slots::{Ids, Slot, SlotState, Slots, back_off, create_task};
use crate::orchestrate::update_config::config_of;
use crate::slot_key::SlotKey;
use crate::validate;

/// Why an update stops a task.
const OUTDATED: &str = "its specification is outdated";

/// The progress of an update.
#[derive(Debug, Default)]
struct UpdateProgress {
    /// Number of slots that the service should have.
    total: u64,
    /// Indexes of outdated slots. Slots without a ready task come first.
    outdated: Vec<usize>,
    /// Number of slots whose new task is not ready yet.
    starting: u64,
    /// Number of slots that are neither outdated nor settled. Includes `starting`.
    unsettled: u64,
    /// Number of slots in which a task with the new specification failed.
    failed: u64,
    failed_task: OwnedTaskId,
    /// Indexes of slots whose new task failed while the old one still runs, because of the order start-first.
    to_restart: Vec<usize>,
    /// When the latest new task became ready or failed.
    last_ready: UnixTime,
    /// When the next unsettled slot is settled.
    next_settled: Option<UnixTime>,
}

/// Continues the update of a service, or starts one if tasks are outdated.
pub(crate) fn run(draft: &mut Draft<'_>, service: &Arc<Service>, slots: &mut Slots<'_>, ids: &mut Ids<'_>) {
    let state = service.update_status().state();
    let rollback = state == UpdateState::RollbackStarted;
    let active = rollback || state == UpdateState::Updating;
    if service.spec_version == PROVISIONAL || matches!(state, UpdateState::Paused | UpdateState::RollbackPaused) {
        return;
    }
    let config = config_of(service, rollback);
    let mut list: Vec<&mut Slot<'_>> = slots.values_mut().filter(|s| s.is_replica()).collect();
    let progress = progress(draft, service, &config, &list);
    if let Some(settled) = progress.next_settled.filter(|_| active || !progress.outdated.is_empty()) {
        draft.wake_at(settled);
    }
    if active && has_failed(&progress, &config) && handle_failure(draft, service, &progress, &config, rollback) {
        return;
    }
    for at in &progress.to_restart {
        if let Some(slot) = list.get_mut(*at) {
            restart_beside(draft, service, slot, ids);
        }
    }
    if progress.outdated.is_empty() {
        if active && progress.starting == 0 {
            complete(draft, service, &progress, &config, rollback);
        }
        return;
    }
    if !active {
        set_status(draft, service, UpdateState::Updating, "update in progress");
    }
    let room = match config.parallelism {
        0 => u64::MAX,
        limit => limit.saturating_sub(progress.unsettled),
    };
    let room = usize::try_from(room).unwrap_or(usize::MAX);
    for at in progress.outdated.into_iter().take(room) {
        if let Some(slot) = list.get_mut(at) {
            replace(draft, service, &config, slot, ids);
        }
    }
}

fn progress(draft: &Draft<'_>, service: &Service, config: &UpdateConfig, list: &[&mut Slot<'_>]) -> UpdateProgress {
    let mut progress = UpdateProgress { total: list.len() as u64, ..UpdateProgress::default() };
    let view = draft.state.clone();
    let mut target = Target::new(&view, service);
    let (mut idle, mut busy) = (Vec::new(), Vec::new());
    for (at, slot) in list.iter().enumerate() {
        let failed_at = slot.newest.and_then(|newest| restart::failed_at(service, newest));
        if failed_at.is_some() {
            let failed = slot.ended.iter().rfind(|t| t.has_failed() && t.spec_version == service.spec_version);
            progress.failed += 1;
            progress.failed_task = failed.or(slot.newest.as_ref()).map(|task| task.id().to_owned()).unwrap_or_default();
        }
        let current = current_task(slot);
        let is_outdated = current.is_some_and(|task| target.is_outdated(task));
        let since = match current {
            _ if failed_at.is_some() => failed_at,
            Some(task) if slot.state == SlotState::Done || (task.is_ready() && slot.live.len() == 1) => {
                Some(task.meta().updated_at())
            }
            _ => None,
        };
        match since {
            _ if is_outdated && failed_at.is_none() => {
                let ready = slot.live.iter().any(|t| t.is_ready());
                if ready { busy.push(at) } else { idle.push(at) }
            }
            Some(since) => {
                if is_outdated {
                    progress.to_restart.push(at);
                }
                progress.last_ready = progress.last_ready.max(since);
                let settled = since + config.delay();
                if settled > draft.now {
                    progress.unsettled += 1;
                    let next = progress.next_settled.map_or(settled, |earlier| earlier.min(settled));
                    progress.next_settled = Some(next);
                }
            }
            None => {
                progress.starting += 1;
                progress.unsettled += 1;
            }
        }
    }
    idle.append(&mut busy);
    progress.outdated = idle;
    progress
}

/// The task that a slot keeps if it is not outdated.
fn current_task<'a>(slot: &'a Slot<'_>) -> Option<&'a Arc<Task>> {
    match slot.state {
        _ if slot.created => None,
        SlotState::Live => slot.live.last().copied(),
        SlotState::Done => slot.newest,
        _ => None,
    }
}

/// Whether an update has to start because of outdated tasks in these slots.
pub(crate) fn is_due(state: &State, service: &Service, slots: &Slots<'_>) -> bool {
    let update = service.update_status().state();
    let paused = matches!(update, UpdateState::Paused | UpdateState::RollbackPaused);
    let mut target = Target::new(state, service);
    !paused && slots.values().filter_map(current_task).any(|task| target.is_outdated(task))
}

/// Whether more tasks failed than the configuration allows.
fn has_failed(progress: &UpdateProgress, config: &UpdateConfig) -> bool {
    #[expect(clippy::cast_precision_loss, reason = "a ratio of counts far below 2^52")]
    let ratio = progress.failed as f64 / progress.total.max(1) as f64;
    ratio > config.max_failure_ratio
}

/// Applies the failure action. Returns whether the update stops.
fn handle_failure(
    draft: &mut Draft<'_>,
    service: &Arc<Service>,
    progress: &UpdateProgress,
    config: &UpdateConfig,
    rollback: bool,
) -> bool {
    let task = &progress.failed_task;
    match config.failure_action() {
        FailureAction::Continue => false,
        FailureAction::Rollback if !rollback && service.previous_spec.is_some() => {
            let message = format!("update rolled back {DUE_TO_FAILED_TASK} {task}");
            let status = UpdateStatus {
                state: UpdateState::RollbackStarted.into(),
                started_ns: draft.now.as_ns(),
                completed_ns: 0,
                message,
            };
            let mut history = validate::history(service);
            if let Some(failed) = history.first_mut() {
                failed.result = Some(status.clone());
            }
            let next = Service {
                revision: service.revision + 1,
                history,
                spec: service.previous_spec.clone(),
                previous_spec: None,
                previous_spec_version: service.spec_version,
                update_status: Some(status),
                failed_revision: service.revision,
                changed_by: "managers".to_owned(),
                ..service.as_ref().clone()
            };
            draft.put_service(next)
        }
        FailureAction::Pause | FailureAction::Rollback => {
            let (state, word) =
                if rollback { (UpdateState::RollbackPaused, "rollback") } else { (UpdateState::Paused, "update") };
            set_status(draft, service, state, &format!("{word} paused {DUE_TO_FAILED_TASK} {task}"));
            true
        }
    }
}

/// Completes the update when the last new task has run for the monitoring period.
fn complete(
    draft: &mut Draft<'_>,
    service: &Arc<Service>,
    progress: &UpdateProgress,
    config: &UpdateConfig,
    rollback: bool,
) {
    let period = if config.failure_action() == FailureAction::Continue { Duration::ZERO } else { config.monitor() };
    let end = progress.last_ready + period;
    if end > draft.now {
        draft.wake_at(end);
    } else if rollback {
        set_status(draft, service, UpdateState::RollbackCompleted, "rollback completed");
    } else {
        set_status(draft, service, UpdateState::Completed, "update completed");
    }
}

fn set_status(draft: &mut Draft<'_>, service: &Service, state: UpdateState, message: &str) {
    // An earlier step of this round may have changed the service.
    let Some(current) = draft.state.service(service.id()) else { return };
    let mut next = current.as_ref().clone();
    let mut status = next.update_status.take().unwrap_or_default();
    match state {
        UpdateState::Updating => status = UpdateStatus { started_ns: draft.now.as_ns(), ..UpdateStatus::default() },
        UpdateState::Completed | UpdateState::RollbackCompleted => status.completed_ns = draft.now.as_ns(),
        _ => {}
    }
    status.state = state.into();
    message.clone_into(&mut status.message);
    next.update_status = Some(status);
    draft.put_service(next);
}

/// Replaces the task of a slot. With the order start-first, creates the new task; the orchestrator stops the old one when the
/// new one runs. With stop-first, stops the old task; the orchestrator creates the new one when the old one has ended.
fn replace(draft: &mut Draft<'_>, service: &Service, config: &UpdateConfig, slot: &mut Slot<'_>, ids: &mut Ids<'_>) {
    let ready = slot.live.iter().any(|t| t.is_ready());
    let numbered = matches!(slot.key, SlotKey::Number(_));
    if slot.state == SlotState::Done {
        create_task(draft, service, slot, None, ids);
    } else if config.order() == UpdateOrder::StartFirst && ready && numbered {
        debug_assert!(
            service.spec().task().container().exclusive_mounts().next().is_none(),
            "two tasks of service {} would write to one volume",
            service.id
        );
        // Of several old tasks, the newest ready one stays until its successor is ready.
        let keep = slot.live.iter().rposition(|t| t.is_ready());
        for (at, task) in std::mem::take(&mut slot.live).into_iter().enumerate() {
            if Some(at) == keep { slot.live.push(task) } else { stop(draft, task, OUTDATED) }
        }
        let not_before = back_off(draft, service, slot);
        create_task(draft, service, slot, not_before, ids);
    } else {
        for task in slot.live.drain(..) {
            stop(draft, task, OUTDATED);
        }
        slot.state = SlotState::Stopping;
    }
}

/// Creates the next new task of a slot whose old task still runs, if the restart policy allows one.
fn restart_beside(draft: &mut Draft<'_>, service: &Service, slot: &mut Slot<'_>, ids: &mut Ids<'_>) {
    let failed = slot.newest.filter(|newest| newest.observed().is_terminal());
    let delay = failed.and_then(|failed| restart::delay_if_allowed(service.spec().task().restart(), failed));
    if let Some(delay) = delay {
        let not_before = draft.now + delay;
        create_task(draft, service, slot, Some(not_before), ids);
    }
}

/// The specification that tasks of a service should have.
struct Target<'a> {
    state: &'a State,
    service: &'a Service,
    /// Ids of networks to which each task has to be attached.
    networks: Vec<OwnedNetworkId>,
    /// Id of the ingress network, if the service publishes no port there.
    unused_ingress: Option<OwnedNetworkId>,
    /// Whether tasks with this version of the specification are outdated.
    versions: BTreeMap<u64, bool>,
}

impl<'a> Target<'a> {
    fn new(state: &'a State, service: &'a Service) -> Self {
        let spec = service.spec();
        // Only the ingress network is not part of the task's specification: it follows from the published ports.
        let (networks, unused_ingress) = if spec.endpoint().ports.iter().any(is_mesh) {
            (networks_of(state, service, spec.task()).into_iter().map(|n| n.target.into()).collect(), None)
        } else {
            (Vec::new(), state.ingress().map(|network| network.id().to_owned()))
        };
        Self { state, service, networks, unused_ingress, versions: BTreeMap::new() }
    }

    /// Whether a task with the current specification has to replace this one.
    fn is_outdated(&mut self, task: &Task) -> bool {
        if !has_ports_and_networks(task, self.service, &self.networks, self.unused_ingress.as_deref()) {
            return true;
        }
        if task.spec_version == self.service.spec_version {
            return false;
        }
        *self.versions.entry(task.spec_version).or_insert_with(|| {
            let old = self.state.task_spec(self.service.id(), task.spec_version);
            old.is_none_or(|old| needs_new_task(&old, self.service.spec().task()))
        })
    }
}

/// Whether a task has the host ports of its service and addresses on these networks. It must not be on an ingress
/// network that its service does not use, because that would block the network's removal. A task gets its addresses
/// before its node.
fn has_ports_and_networks(
    task: &Task,
    service: &Service,
    networks: &[OwnedNetworkId],
    unused_ingress: Option<&NetworkId>,
) -> bool {
    let attached = |network: &OwnedNetworkId| task.networks.iter().any(|n| *network == n.network_id());
    let leaves = !task.observed().is_terminal() && task.networks.iter().any(|n| Some(n.network_id()) == unused_ingress);
    !leaves
        && host_ports::match_spec(&task.host_ports, host_ports::in_spec(service))
        && (task.observed() < TaskState::Pending || networks.iter().all(attached))
}

/// Whether a task matches the specification of its service, so that an update does not replace it. `task_spec`: the
/// specification of the task. `ingress`: the id of the ingress network.
pub fn is_current(service: &Service, task: &Task, task_spec: Option<&TaskSpec>, ingress: Option<&NetworkId>) -> bool {
    let spec = service.spec();
    let on_ingress = spec.endpoint().ports.iter().any(is_mesh);
    let networks: Vec<OwnedNetworkId> = ingress.filter(|_| on_ingress).map(NetworkId::to_owned).into_iter().collect();
    has_ports_and_networks(task, service, &networks, ingress.filter(|_| !on_ingress))
        && (task.spec_version == service.spec_version || task_spec.is_some_and(|old| !needs_new_task(old, spec.task())))
}

/// Whether a change of the specification needs new tasks. A change of the restart policy or of the placement does not: the
/// orchestrator replaces tasks on nodes that no longer match.
fn needs_new_task(old: &TaskSpec, new: &TaskSpec) -> bool {
    comparable(old) != comparable(new)
}

/// Normalises a specification, and removes the fields whose change needs no new tasks. Clients write the same
/// specification differently: some leave out groups of settings that have only defaults, and the order of aliases has
/// no meaning.
fn comparable(spec: &TaskSpec) -> TaskSpec {
    let mut spec = TaskSpec { placement: None, restart: None, ..spec.clone() };
    spec.log_driver = without_defaults(spec.log_driver.take());
    spec.resources = without_defaults(spec.resources.take().map(|resources| ResourceRequirements {
        limits: without_defaults(resources.limits),
        reservations: without_defaults(resources.reservations),
        ..resources
    }));
    if let Some(container) = &mut spec.container {
        container.dns = without_defaults(container.dns.take());
        container.healthcheck = without_defaults(container.healthcheck.take());
        container.privileges = without_defaults(container.privileges.take());
        container.fine_limits = without_defaults(container.fine_limits.take());
    }
    spec.networks.iter_mut().for_each(|network| network.aliases.sort_unstable());
    spec
}

fn without_defaults<T: Default + PartialEq>(group: Option<T>) -> Option<T> {
    group.filter(|group| *group != T::default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_proto::v1::{
        ContainerSpec, EndpointSpec, NetworkAttachmentConfig, Placement, PortConfig, Privileges, PublishMode,
        ServiceSpec, TaskNetwork, TaskStatus,
    };

    #[test]
    fn an_equal_specification_of_another_client_needs_no_new_task() {
        let spec = |privileges: Option<Privileges>, aliases: [&str; 2], image: &str| TaskSpec {
            container: Some(ContainerSpec { image: image.into(), privileges, ..Default::default() }),
            networks: vec![NetworkAttachmentConfig { aliases: aliases.map(String::from).into(), ..Default::default() }],
            ..Default::default()
        };
        let old = spec(None, ["a", "b"], "web:1");
        assert!(!needs_new_task(&old, &spec(Some(Privileges::default()), ["b", "a"], "web:1")));
        assert!(needs_new_task(&old, &spec(None, ["a", "b"], "web:2")));
        assert!(needs_new_task(&old, &spec(None, ["a", "c"], "web:1")));
    }

    #[test]
    fn is_current_matches_what_an_update_replaces() {
        let spec = |image: &str, constraint: &str| TaskSpec {
            container: Some(ContainerSpec { image: image.into(), ..Default::default() }),
            placement: Some(Placement { constraints: vec![constraint.into()], ..Default::default() }),
            ..Default::default()
        };
        let port = |mode: PublishMode| PortConfig { mode: mode.into(), target_port: 80, ..Default::default() };
        let service = |ports: &[PortConfig]| Service {
            spec_version: 9,
            spec: Some(ServiceSpec {
                task: Some(spec("web:1", "node.role==worker")),
                endpoint: Some(EndpointSpec { ports: ports.to_vec(), ..Default::default() }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let running = |spec_version, networks: &[&str]| Task {
            spec_version,
            networks: networks.iter().map(|n| TaskNetwork { network_id: (*n).into(), ..Default::default() }).collect(),
            status: Some(TaskStatus { state: TaskState::Running.into(), ..Default::default() }),
            ..Default::default()
        };
        let (plain, meshed) = (service(&[]), service(&[port(PublishMode::Ingress)]));
        let hosted = service(&[port(PublishMode::Host)]);
        let same = spec("web:1", "node.role==manager");
        let table = [
            ("of this version", &plain, running(9, &[]), None, true),
            ("of a version that asks for the same container", &plain, running(7, &[]), Some(&same), true),
            ("of another image", &plain, running(8, &[]), Some(&spec("web:2", "")), false),
            ("of a version that nobody remembers", &plain, running(3, &[]), None, false),
            ("not on the network of a port", &meshed, running(9, &[]), None, false),
            ("on it", &meshed, running(9, &["mesh"]), None, true),
            ("on it, and the port is no longer published", &plain, running(9, &["mesh"]), None, false),
            ("without its node's port", &hosted, running(9, &[]), None, false),
        ];
        for (what, service, task, made_from, current) in table {
            assert_eq!(is_current(service, &task, made_from, Some(NetworkId::new("mesh"))), current, "{what}");
        }
    }
}
