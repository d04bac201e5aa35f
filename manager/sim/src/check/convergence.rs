//! After the faults have ended, everything converges. Each plan equals its outcome.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::id::NetworkId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{DeploymentResult, RestartCondition, Service, Task, TaskState, UpdateOrder, UpdateState};

use super::view::{has_healthy_program, has_host_port, volume_of};
use super::{ClusterView, Findings, Violation};
use crate::managers::{Commit, Proposer};
use crate::script::MEMORY_BYTES;
use crate::script::{MachineEvent, NETWORK, ScriptStep, UserRequest};
use crate::world::{End, TaskProcess, reserved_memory};

/// The small network has 13 addresses. A task may need three: for itself, its node and its service.
const MAX_USED_ADDRESSES: u32 = 10;

/// The longest time from a decision to its commit.
const COMMIT_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Convergence {
    /// Tasks with volumes may have to wait for a decision of the user.
    is_data_in_doubt: bool,
    /// Tasks may have failed before they had a process.
    was_disk_full: bool,
    /// New tasks may have failed their probes, while no old one could show that it fails them too.
    had_outage: bool,
    /// By the time of their start.
    failed_deployments: BTreeSet<i64>,
}

impl Convergence {
    pub(super) fn note_step(&mut self, step: &ScriptStep) {
        match step {
            ScriptStep::Machine(MachineEvent::LoseVolumes | MachineEvent::Reset, _)
            | ScriptStep::Request(UserRequest::Adopt(..) | UserRequest::Recover(_))
            | ScriptStep::Restore => self.is_data_in_doubt = true,
            ScriptStep::Machine(MachineEvent::FillDisk, _) => self.was_disk_full = true,
            ScriptStep::Outage(true) => self.had_outage = true,
            _ => {}
        }
    }

    pub(super) fn check(&self, view: ClusterView<'_>, findings: &mut Findings) {
        for volume in view.state.moving_volumes().filter(|_| !self.is_data_in_doubt) {
            findings.add(Violation::Endless, format_args!("the move of {}", volume.id));
        }
        for service in view.state.services().filter(|service| service.removing || service.one_off().is_some()) {
            findings.add(Violation::Endless, format_args!("the removal of {}", service.name()));
        }
        let deployments = view.state.stacks().flat_map(|stack| &stack.deployments);
        for deployment in deployments.filter(|deployment| deployment.result() == DeploymentResult::Deploying) {
            findings.add(Violation::Endless, format_args!("the deployment of revision {}", deployment.number));
        }
        for process in view.world.running().filter(|process| is_unwanted(process, view)) {
            findings.add(Violation::SurplusTasks, process);
        }
        for service in view.services().filter(|service| self.can_converge(service, view)) {
            match service.update_status().state() {
                UpdateState::Paused | UpdateState::RollbackPaused => self.check_pause(service, view, findings),
                _ => check_service(service, view, findings),
            }
        }
    }

    /// Checks the deployments that have just failed, and that nothing has disturbed.
    pub(super) fn check_failures(
        &mut self,
        last_intervention: UnixTime,
        view: ClusterView<'_>,
        findings: &mut Findings,
    ) {
        let has_just_succeeded = |process: &TaskProcess| {
            process.has_ended_as(End::Succeeded) && process.has_ended_after(view.now - COMMIT_TIME)
        };
        for deployment in view.state.stacks().flat_map(|stack| &stack.deployments) {
            if deployment.result() == DeploymentResult::Failed
                && self.failed_deployments.insert(deployment.started_ns)
                && last_intervention <= deployment.started_at()
                && view.world.is_fault_free_since(deployment.started_at())
                && !(self.was_disk_full || self.had_outage)
                // The managers may have decided while the job still used its resources.
                && !view.world.processes.iter().any(has_just_succeeded)
                && let Some(service) = view.services().find(|service| service.name() == deployment.failed_service)
                && service.failed_revision == 0
                && service.spec_ns >= deployment.started_ns
                && self.can_converge(service, view)
            {
                findings.add(Violation::NeedlessFailure, &deployment.cause);
            }
        }
    }

    /// Whether it is certain that nothing prevents another task of the service.
    fn can_converge(&self, service: &Service, view: ClusterView<'_>) -> bool {
        let task = service.spec().task();
        let suits = |node: &str| view.allows(task, node) && has_room(service, node, view);
        let mut nodes = view.world.machines.keys();
        let has_node = match volume_of(task) {
            Some(_) => !self.is_data_in_doubt && nodes.all(|node| suits(node)) && !has_limited_sharer(service, view),
            None if service.is_global() => view.allowed_nodes(service).all(suits),
            None => nodes.any(|node| suits(node)),
        };
        let has_address = task.networks.is_empty() || promised_addresses(view) <= MAX_USED_ADDRESSES;
        let restarts = task.restart().condition() != RestartCondition::None && task.restart().max_attempts == 0;
        has_node && has_address && restarts && has_healthy_program(service) && service.yields_to.is_empty()
    }

    fn check_pause(&self, service: &Service, view: ClusterView<'_>, findings: &mut Findings) {
        let began = service.update_status().started_at().min(UnixTime::from_ns(service.spec_ns));
        let was_killed = |process: &TaskProcess| process.has_ended_as(End::Killed) && process.has_ended_after(began);
        let is_excused = self.was_disk_full || self.had_outage || self.is_data_in_doubt;
        if !is_excused && !view.current_processes(service).any(was_killed) {
            findings.add(Violation::NeedlessPause, service.name());
        }
    }
}

pub(super) fn check_plan(commit: &Commit, findings: &mut Findings) {
    if commit.was_current && !matches!(commit.proposer, Proposer::Node(_)) {
        for refusal in commit.reply.refusal.iter().chain(&commit.reply.left_out) {
            findings.add(Violation::RefusedPlan, format_args!("{:?}: {}", commit.proposer, refusal.message));
        }
    }
}

fn check_service(service: &Service, view: ClusterView<'_>, findings: &mut Findings) {
    let (name, wanted) = (service.name(), view.wanted(service));
    let counts = |process: &&TaskProcess| {
        if service.is_job() { process.has_ended_as(End::Succeeded) } else { process.serves(view.now) }
    };
    let working = view.current_processes(service).filter(counts).count();
    let running = view.world.processes_of(service).filter(|process| process.runs()).count();
    let is_updating = matches!(service.update_status().state(), UpdateState::Updating | UpdateState::RollbackStarted);
    if working < wanted && !service.has_run {
        findings.add(Violation::MissingTasks, format_args!("{name} has {working} of {wanted} tasks of its version"));
    } else if running > wanted && !service.is_global() {
        findings.add(Violation::SurplusTasks, format_args!("{name} has {running} of {wanted} tasks"));
    } else if is_updating || service.rebalancing {
        findings.add(Violation::Endless, format_args!("the replacement of the tasks of {name}"));
    }
}

/// Whether its service is gone, its node is drained, or no version of the service allows that node. A job may finish.
fn is_unwanted(process: &TaskProcess, view: ClusterView<'_>) -> bool {
    let Some(service) = view.service_of(process) else { return true };
    let node = process.node();
    // A task stays with its volume, which an earlier version may have brought there.
    let earlier = service
        .history
        .iter()
        .filter_map(|revision| revision.spec.as_ref())
        .filter(|_| process.workload.volume.is_some());
    let mut specs = earlier.map(|spec| spec.task()).chain([service.spec().task(), &process.workload.spec]);
    let is_allowed = specs.any(|spec| view.allows(spec, node));
    // A service that asks for start-first keeps its task until another node has room.
    let starts_first = service.spec().update.is_some_and(|config| config.order() == UpdateOrder::StartFirst);
    let mut slot = view.state.tasks_of_slot(service.id(), process.task().slot);
    let awaits_room = starts_first && slot.any(|task| task.observed() <= TaskState::Pending);
    (view.is_drained(node) || !is_allowed) && !service.is_job() && !awaits_room
}

/// Whether another task fits beside those that the node has got, and beside all that wait for their restart.
fn has_room(service: &Service, node: &str, view: ClusterView<'_>) -> bool {
    let spec = service.spec().task();
    let takes_room = |task: &Task| match task.observed() {
        TaskState::New | TaskState::Pending => {
            task.service_id != service.id && task.not_before() + COMMIT_TIME >= view.now
        }
        state => task.node_id == node && state <= TaskState::Running,
    };
    let tasks: Vec<_> = view.state.tasks().filter(|task| takes_room(task)).collect();
    let used: i64 = tasks.iter().filter_map(|task| view.state.spec_of(task)).map(|spec| reserved_memory(&spec)).sum();
    let replicas = tasks.iter().filter(|task| task.service_id == service.id).count() as u64;
    used + reserved_memory(spec) <= MEMORY_BYTES
        && (!has_host_port(service) || tasks.iter().all(|task| task.host_ports.is_empty()))
        && (spec.placement().max_replicas == 0 || replicas < spec.placement().max_replicas)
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
