//! After the faults have ended, everything converges. Each plan equals its outcome.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::id::{NetworkId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    DeploymentResult, RestartCondition, Service, Task, TaskState, UpdateOrder, UpdateState, Volume, Wait,
};

use super::history::{Disturbances, REACTION_TIME, is_fault_free};
use super::view::{has_healthy_program, has_host_port, is_scheduled, needs_room, update_config, volume_of};
use super::{CheckResults, ClusterView, Exemption, Violation};
use crate::managers::{Commit, Proposer};
use crate::script::{MEMORY_BYTES, NETWORK};
use crate::world::{End, NodeMachine, TaskProcess, reserved_memory};

/// How long the deployments of scripts wait for a service.
const DEPLOYMENT_TIMEOUT: Duration = Duration::from_mins(1);

/// The small network has 13 addresses. A task may need three: for itself, its node and its service.
const MAX_USED_ADDRESSES: u32 = 10;

/// The longest time from a decision to its commit.
const COMMIT_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Convergence {
    /// By the time of their start.
    ended_deployments: BTreeSet<i64>,
}

impl Convergence {
    /// Checks the deployments that have just ended.
    pub(super) fn check_failures(
        &mut self,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        for deployment in view.state.stacks().flat_map(|stack| &stack.deployments) {
            if deployment.result() == DeploymentResult::Failed
                && self.ended_deployments.insert(deployment.started_ns)
                && let Some(service) = view.services().find(|service| service.name() == deployment.failed_service)
                && service.failed_revision == 0
                && service.spec_ns >= deployment.started_ns
                && should_work(service)
            {
                let since = deployment.started_at();
                findings
                    .check(Violation::NeedlessFailure)
                    .exempt_for(obstacle(service, history, view))
                    .exempt_for(cause_of_failure(service, since, history, view))
                    .exempt_for(history.disturbance(service, since - REACTION_TIME, view))
                    .exempt_if(may_have_lacked_room(service, since, history, view), Exemption::NoRoom)
                    .exempt_if(may_exceed_timeout(service, view), Exemption::Policy)
                    .require(false, &deployment.cause);
            }
            let is_success = deployment.result() == DeploymentResult::Deployed;
            if is_success && self.ended_deployments.insert(deployment.started_ns) {
                findings.check(Violation::NeedlessFailure).require(true, "");
            }
        }
    }
}

/// Checks a cluster whose faults have ended long ago.
pub(super) fn check(history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
    for volume in view.state.volumes() {
        findings
            .check(Violation::Endless)
            .exempt_if(history.has_data_fault(volume.name(), view.now), Exemption::DataFault)
            .require(volume.moving.is_none(), format_args!("the move of {}", volume.id));
    }
    for service in view.state.services() {
        let is_ending = service.removing || service.one_off().is_some();
        findings.check(Violation::Endless).require(!is_ending, format_args!("the removal of {}", service.name()));
    }
    for deployment in view.state.stacks().flat_map(|stack| &stack.deployments) {
        findings.check(Violation::Endless).require(
            deployment.result() != DeploymentResult::Deploying,
            format_args!("the deployment of revision {}", deployment.number),
        );
    }
    for process in view.world.running() {
        findings.check(Violation::SurplusTasks).require(!is_unwanted(process, view), process);
    }
    view.services().for_each(|service| check_changes(service, history, view, findings));
    for service in view.services().filter(|service| should_work(service)) {
        let exemption = obstacle(service, history, view);
        let state = service.update_status().state();
        let is_paused = matches!(state.for_clients(), UpdateState::Paused | UpdateState::RollbackPaused);
        let is_blocked = matches!(state, UpdateState::Blocked | UpdateState::RollbackBlocked);
        let began = service.update_status().started_at().min(UnixTime::from_ns(service.spec_ns));
        findings
            .check(Violation::NeedlessPause)
            .exempt_for(exemption.filter(|reason| is_blocked || *reason != Exemption::NoRoom))
            .exempt_for(cause_of_failure(service, began, history, view))
            .require(!is_paused, service.name());
        if !is_paused {
            check_service(service, exemption, view, findings);
        }
    }
}

pub(super) fn check_plan(commit: &Commit, findings: &mut CheckResults) {
    if commit.was_current && !matches!(commit.proposer, Proposer::Node(_)) {
        let refusal = commit.reply.refusal.iter().chain(&commit.reply.left_out).next();
        let message = refusal.map_or("", |refusal| &refusal.message);
        findings
            .check(Violation::RefusedPlan)
            .require(refusal.is_none(), format_args!("{:?}: {message}", commit.proposer));
    }
}

fn should_work(service: &Service) -> bool {
    has_healthy_program(service) && service.yields_to.is_empty() && !is_scheduled(service)
}

/// What may prevent another task of the service now.
fn obstacle(service: &Service, history: &Disturbances, view: ClusterView<'_>) -> Option<Exemption> {
    let task = service.spec().task();
    let suits = |node: &str| view.allows(task, node) && has_room(service, node, view);
    let mut nodes = view.world.machines.keys();
    let has_node = match volume_of(task) {
        Some(_) => nodes_for_volume(service, view).all(suits) && !has_limited_sharer(service, view),
        None if service.is_global() => view.wanted(service) > 0 && view.allowed_nodes(service).all(suits),
        None => nodes.any(|node| suits(node)),
    };
    let has_failed = |task: &Arc<Task>| task.observed().is_terminal() && task.deregistered_version == 0;
    let may_stay_down = limits_restarts(service) && view.state.tasks_of_service(service.id()).any(has_failed);
    may_stay_down
        .then_some(Exemption::Policy)
        .or_else(|| history.data_fault(service, view.now, view))
        .or(has_ambiguous_volume(service, view).then_some(Exemption::DataFault))
        .or((!has_node || !has_address(service, view)).then_some(Exemption::NoRoom))
}

/// Whether a new service with one replica finds its volume on several nodes, so that the user has to choose.
fn has_ambiguous_volume(service: &Service, view: ClusterView<'_>) -> bool {
    let Some(name) = volume_of(service.spec().task()) else { return false };
    let holders = view.world.machines.values().filter(|machine| machine.disk.volumes.contains_key(name));
    let is_new = view.wanted(service) == 1 && view.world.processes_of(service).next().is_none();
    let is_chosen = view.state.volume(VolumeId::new(name)).is_some();
    is_new && !is_chosen && holders.count() > 1
}

fn limits_restarts(service: &Service) -> bool {
    let policy = service.spec().task().restart();
    policy.condition() == RestartCondition::None || policy.max_attempts != 0
}

/// The nodes on which a service with a volume may have to run.
fn nodes_for_volume<'a>(service: &'a Service, view: ClusterView<'a>) -> impl Iterator<Item = &'a str> {
    let records = view.state.volumes().filter(|volume| view.mounts(service, volume.name()));
    let homes: Vec<&str> = records.map(|volume| volume.node_id.as_str()).collect();
    let has_home = view.wanted(service) == 1 && homes.len() == 1;
    view.world.machines.keys().map(String::as_str).filter(move |node| !has_home || homes.contains(node))
}

/// What can have made a task with a healthy program fail.
fn cause_of_failure(
    service: &Service,
    since: UnixTime,
    history: &Disturbances,
    view: ClusterView<'_>,
) -> Option<Exemption> {
    // Otherwise, a task that is lost with its machine is only replaced.
    let is_loss_final = limits_restarts(service);
    let was_killed = |process: &TaskProcess| {
        let is_killed = process.has_ended_as(End::Killed) || (is_loss_final && process.has_ended_unasked());
        // A node that was away reports the end later.
        let is_reported_later = |task: &Task| task.has_ended_by_itself() && task.health_since() >= since;
        let task = view.state.task(process.task().id()).filter(|_| process.has_ended_as(End::Killed));
        is_killed && (process.has_ended_after(since) || task.is_some_and(|task| is_reported_later(&task)))
    };
    // Managers that have forgotten their order to stop a task see it end by itself.
    let was_stopped = |process: &TaskProcess| history.has_forgotten_stop(process) && process.has_ended_after(since);
    let has_forgotten_stop = || view.current_processes(service).any(was_stopped);
    view.current_processes(service)
        .any(was_killed)
        .then_some(Exemption::Kill)
        .or_else(|| history.outdated_restore(service, since).filter(|_| is_loss_final && has_forgotten_stop()))
        .or_else(|| history.start_failure(service, since, view))
        .or_else(|| view.current_processes(service).find_map(|process| history.outage(process, since)))
}

/// Whether the room that a service has now may have become free while the managers decided.
fn may_have_lacked_room(service: &Service, since: UnixTime, history: &Disturbances, view: ClusterView<'_>) -> bool {
    let task = service.spec().task();
    let has_just_ended = |process: &TaskProcess| process.has_ended_after(view.now - history.slack(view.now));
    let is_unusable = |machine: &NodeMachine| {
        !is_fault_free(machine, since - REACTION_TIME)
            || machine.disk.is_full
            || history.was_node_updated(&machine.name, since)
            || machine.connected_since > Some(view.now - history.slack(view.now))
    };
    let suitable = view.allowed_nodes(service).filter(|node| has_room(service, node, view));
    let mut suitable = suitable.map(|node| &view.world.machines[node]);
    (needs_room(service) && view.world.processes.iter().any(has_just_ended))
        || if volume_of(task).is_some() { suitable.any(is_unusable) } else { suitable.all(is_unusable) }
}

/// Whether the user's own delays can add up to the timeout of a deployment.
fn may_exceed_timeout(service: &Service, view: ClusterView<'_>) -> bool {
    let config = update_config(service);
    2 * config.monitor() + config.delay() * view.wanted(service) as u32 >= DEPLOYMENT_TIMEOUT / 2
}

fn check_service(service: &Service, exemption: Option<Exemption>, view: ClusterView<'_>, findings: &mut CheckResults) {
    let (name, wanted) = (service.name(), view.wanted(service));
    let counts = |process: &&TaskProcess| {
        if service.is_job() { process.has_ended_as(End::Succeeded) } else { process.serves(view.now) }
    };
    let working = view.current_processes(service).filter(counts).count();
    findings.check(Violation::MissingTasks).exempt_for(exemption).require(
        working >= wanted || service.has_run,
        format_args!("{name} has {working} of {wanted} tasks of its version"),
    );
    if !service.is_global() {
        let running = view.world.processes_of(service).filter(|process| process.runs()).count();
        findings
            .check(Violation::SurplusTasks)
            .require(running <= wanted, format_args!("{name} has {running} of {wanted} tasks"));
    }
}

/// A rollout ends whatever its version does, and a service yields only to one that has its volume.
fn check_changes(service: &Service, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
    let name = service.name();
    let is_updating = matches!(service.update_status().state(), UpdateState::Updating | UpdateState::RollbackStarted);
    if service.yields_to.is_empty() {
        findings
            .check(Violation::Endless)
            .exempt_for(history.data_fault(service, view.now, view))
            .require(!is_updating && !service.rebalancing, format_args!("the replacement of the tasks of {name}"));
    } else {
        let volume = volume_of(service.spec().task());
        let is_replaced_job = service.is_job() && !is_scheduled(service);
        let stack = service.spec().annotations().stack();
        let is_sibling = |other: &Service| other.id != service.id && other.spec().annotations().stack() == stack;
        let is_heir = |other: &&Service| other.name() == service.yields_to || (is_replaced_job && is_sibling(other));
        let mut heirs = view.services().filter(is_heir);
        let is_taken = heirs.any(|other| volume.is_some_and(|volume| view.mounts(other, volume)));
        findings.check(Violation::Endless).require(is_taken, format_args!("the handover of {name}"));
    }
}

/// Whether its service is gone, its node is drained, or no version of the service allows that node. A job may finish.
fn is_unwanted(process: &TaskProcess, view: ClusterView<'_>) -> bool {
    let Some(service) = view.service_of(process) else { return true };
    // A service that asks for start-first keeps its task until another node has room.
    let starts_first = update_config(service).order() == UpdateOrder::StartFirst;
    let mut slot = view.state.tasks_of_slot(service.id(), process.task().slot);
    let awaits_room = starts_first && slot.any(|task| task.observed() <= TaskState::Pending);
    !view.allows_process(process, service) && !service.is_job() && !awaits_room
}

/// Whether another task fits beside those that the node has got or gets with a volume, and beside all that wait for
/// their restart or for a move from or to this node.
pub(super) fn has_room(service: &Service, node: &str, view: ClusterView<'_>) -> bool {
    let spec = service.spec().task();
    let is_awaited = |task: &Task| {
        task.not_before() + COMMIT_TIME >= view.now
            || awaits_move_at(task, node, view)
            || awaits_standby(task, node, view)
    };
    let is_arriving = |task: &Task| {
        task.service_id != service.id && (follows_move_to(task, node, view) || awaits_standby(task, node, view))
    };
    let takes_room = |task: &Task| match task.observed() {
        TaskState::New | TaskState::Pending => task.service_id != service.id && is_awaited(task),
        state => state <= TaskState::Running && (task.node_id == node || is_arriving(task)),
    };
    let tasks: Vec<_> = view.state.tasks().filter(|task| takes_room(task)).collect();
    let used: i64 = tasks.iter().filter_map(|task| view.state.spec_of(task)).map(|spec| reserved_memory(&spec)).sum();
    let replicas = tasks.iter().filter(|task| task.service_id == service.id).count() as u64;
    used + reserved_memory(spec) <= MEMORY_BYTES
        && (!has_host_port(service) || tasks.iter().all(|task| task.host_ports.is_empty()))
        && (spec.placement().max_replicas == 0 || replicas < spec.placement().max_replicas)
}

/// Whether a task waits for the move of its volume from or to this node.
fn awaits_move_at(task: &Task, node: &str, view: ClusterView<'_>) -> bool {
    let Some(service) = view.state.service(task.service_id()).filter(|_| task.wait() == Wait::Move) else {
        return false;
    };
    let own = view.state.moving_volumes().filter(|volume| view.mounts(&service, volume.name()));
    let mut moves = own.filter_map(|volume| volume.moving.as_ref());
    moves.any(|record| record.source_node_id == node || record.target_node_id == node)
}

/// Whether a task that still has its node will follow its volume to this one, where its room is kept meanwhile.
fn follows_move_to(task: &Task, node: &str, view: ClusterView<'_>) -> bool {
    let Some(service) = view.state.service(task.service_id()) else { return false };
    let own = view.state.moving_volumes().filter(|volume| view.mounts(&service, volume.name()));
    let mut moves = own.filter_map(|volume| volume.moving.as_ref());
    moves.any(|record| record.source_node_id == task.node_id && record.target_node_id == node)
}

/// Whether this node has the standby copy of a task's volume, whose primary has a fault. It keeps the room for that
/// task, also while the user has yet to decide.
fn awaits_standby(task: &Task, node: &str, view: ClusterView<'_>) -> bool {
    let Some(service) = view.state.service(task.service_id()) else { return false };
    let has_fault = |volume: &Volume| {
        let is_away = view.world.machines.get(&volume.node_id).is_none_or(|primary| !primary.is_connected());
        is_away || skep_domain::volumes::is_unavailable(view.state, volume)
    };
    let has_copy = |volume: &Volume| {
        let standby = volume.standby.as_ref().filter(|standby| standby.node_id == node);
        standby.is_some_and(|standby| view.world.machines[node].disk.snapshot_time(&standby.id).is_some())
    };
    let mut own = view.state.volumes_with_standby().filter(|volume| view.mounts(&service, volume.name()));
    own.any(|volume| has_copy(volume) && has_fault(volume))
}

/// Whether the network of a service, if it has one, is sure to have the addresses for another task.
pub(super) fn has_address(service: &Service, view: ClusterView<'_>) -> bool {
    service.spec().task().networks.is_empty() || promised_addresses(view) <= MAX_USED_ADDRESSES
}

/// The used addresses of the small network, and one for the future node of each task that has only an address.
fn promised_addresses(view: ClusterView<'_>) -> u32 {
    view.state.used_addresses(NetworkId::new(NETWORK)) + view.state.unbound_tasks(NetworkId::new(NETWORK))
}

/// The first node of a volume has to suit all services that share it.
fn has_limited_sharer(service: &Service, view: ClusterView<'_>) -> bool {
    let others = view.services().filter(|other| other.id != service.id && view.wanted(other) > 0);
    let mut sharers = others.filter(|other| volume_of(other.spec().task()) == volume_of(service.spec().task()));
    sharers.any(|other| view.allowed_nodes(other).next().is_none())
}
