//! No voluntary stop exceeds the budget of its service, or leaves a slot without a successor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools as _;
use skep_proto::time::UnixTime;
use skep_proto::v1::{FailureAction, Service, Task, TaskState, UpdateOrder};

use super::view::{has_host_port, is_withdrawn, update_configs};
use super::{ClusterView, Findings, Violation};
use crate::managers::Commit;
use crate::script::Behaviour;
use crate::script::{ScriptStep, UserRequest};
use crate::world::{End, SlotId, TaskProcess, reserved_memory};

/// For so long after a fault, the managers may act on what was true before it.
const REACTION_TIME: Duration = Duration::from_secs(5);
/// Enough to leave the balancers, stop, and move a volume. Not enough to download a large image.
const MAX_GAP: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Availability {
    /// The processes whose stop was checked.
    withdrawn: BTreeSet<usize>,
    gaps: Vec<Gap>,
    /// The number of working tasks that a broken version has replaced, by the id and revision of the service.
    casualties: BTreeMap<(String, u64), usize>,
    /// When the user has last changed where tasks may run.
    placement_changed: UnixTime,
}

/// A slot that does not serve, because the managers have stopped its process.
struct Gap {
    pid: usize,
    since: UnixTime,
    /// See [`intent`].
    intent: (u64, usize, usize),
    needs_successor: bool,
    needs_budget: bool,
}

impl Availability {
    pub(super) fn note_step(&mut self, step: &ScriptStep, view: ClusterView<'_>) {
        if let ScriptStep::Restore
        | ScriptStep::Request(UserRequest::Node(..) | UserRequest::Adopt(..) | UserRequest::Recover(_)) = step
        {
            self.gaps.clear();
            self.placement_changed = view.now;
        }
        if let ScriptStep::Restore = step {
            self.withdrawn.extend(0..view.world.processes.len());
            self.casualties.clear();
        }
    }

    pub(super) fn check_stops(&mut self, commit: &Commit, view: ClusterView<'_>, findings: &mut Findings) {
        for (pid, process) in view.world.processes.iter().enumerate().filter(|(_, process)| process.runs()) {
            if view.state.task(process.task().id()).is_some_and(|task| is_withdrawn(&task))
                && self.withdrawn.insert(pid)
                && let Some(service) = view.service_of(process)
                && commit.proposed_at > self.placement_changed.max(UnixTime::from_ns(service.revision_ns))
                && is_voluntary(process, service, view)
            {
                self.check_stop(pid, service, view, findings);
            }
        }
    }

    fn check_stop(&mut self, pid: usize, service: &Service, view: ClusterView<'_>, findings: &mut Findings) {
        let process = &view.world.processes[pid];
        let is_evicted = !view.allows(&process.workload.spec, process.node())
            || !view.allows(service.spec().task(), process.node())
                && (service.is_global() || self.placement_changed > process.started);
        let is_moved = process.workload.volume.is_some() && view.state.moving_volumes().next().is_some();
        let is_orderly_drain = view.is_drained(process.node())
            && !service.is_global()
            && (has_placed_successor(process, view) || fits_elsewhere(process, service, view));
        if !is_evicted && !is_moved && placed_successors(process, view).any(|task| is_downloading(task, view)) {
            findings.add(Violation::StoppedBeforeImage, process);
        }
        let mut others = view.world.processes_of(service).filter(|other| other.task().id != process.task().id);
        let works = |other: &TaskProcess| {
            !other.workload.is_broken() && (other.serves(view.now) || has_just_ended(other, view))
        };
        if !is_evicted && must_start_first(process, service) && !others.any(works) {
            findings.add(Violation::StoppedFirst, process);
        }
        self.gaps.push(Gap {
            pid,
            since: view.now,
            intent: intent(service, view),
            needs_successor: !is_evicted,
            needs_budget: !is_moved && (!is_evicted || is_orderly_drain),
        });
    }

    pub(super) fn check_gaps(&mut self, view: ClusterView<'_>, findings: &mut Findings) {
        self.gaps.retain(|gap| gap.is_open(view));
        let stopped = |gap: &Gap| &view.world.processes[gap.pid];
        let drain_time = view.world.routers.drain_time();
        for gap in &self.gaps {
            let process = stopped(gap);
            let has_successor = view.world.running().any(|other| other.slot() == process.slot());
            if gap.needs_successor && view.now.since(gap.since) > MAX_GAP + drain_time && !has_successor {
                findings.add(Violation::NoSuccessor, format_args!("{process} was stopped {MAX_GAP:?} ago"));
            }
            let charged = self.gaps.iter().filter(|gap| gap.needs_budget).map(stopped);
            let charged = charged.filter(|other| other.task().service_id == process.task().service_id);
            let slots =
                charged.filter(|other| has_placed_successor(other, view)).unique_by(|other| other.slot()).collect_vec();
            if view.service_of(process).is_some_and(|service| slots.len() > budget(service)) {
                findings.add(Violation::OverBudget, slots.iter().join(", "));
            }
        }
    }

    /// A broken version is never verified, so it gets no further than the slots that try it first.
    pub(super) fn check_start(
        &mut self,
        new: &TaskProcess,
        earlier: &[TaskProcess],
        view: ClusterView<'_>,
        findings: &mut Findings,
    ) {
        let Some(service) = view.service_of(new).filter(|service| new.workload.is_broken() && !service.is_job()) else {
            return;
        };
        let Some(old) = earlier.iter().rfind(|process| process.slot() == new.slot()) else { return };
        let changed = UnixTime::from_ns(service.revision_ns);
        let was_working = old.workload.program.is_healthy()
            && old.started + REACTION_TIME < changed
            && (old.runs() || old.has_ended_after(changed));
        let is_excused = update_configs(service).any(|config| config.failure_action() == FailureAction::Continue)
            || new.task().meta().created_at() < changed
            // During an outage, the old version answers with errors too.
            || new.workload.program == Behaviour::Errors && view.world.routers.had_outage
            || !view.world.is_fault_free_since(changed - REACTION_TIME);
        if was_working && !is_excused {
            let count = self.casualties.entry((service.id.clone(), service.revision)).or_default();
            *count += 1;
            if *count > budget(service) {
                let is_restart = old.has_ended_as(End::Killed);
                let violation = if is_restart { Violation::BrokenRestart } else { Violation::BrokenVersionSpreads };
                findings.add(violation, format_args!("{new} replaces working task number {count}"));
            }
        }
    }
}

impl Gap {
    /// A gap ends when another process of its slot serves or has failed, or when the circumstances change.
    fn is_open(&self, view: ClusterView<'_>) -> bool {
        let stopped = &view.world.processes[self.pid];
        let Some(service) = view.service_of(stopped).filter(|service| service.yields_to.is_empty()) else {
            return false;
        };
        let mut others = view.world.processes_of(service).filter(|other| other.task().id != stopped.task().id);
        let closes = |other: &TaskProcess| {
            let has_failed = other.has_ended_after(self.since - REACTION_TIME) && !other.has_ended_as(End::Stopped);
            // It misses its readiness timeout, and the user has asked to go on after failures.
            let is_given_up = other.workload.program == Behaviour::Warming
                && update_configs(service).any(|config| config.failure_action() == FailureAction::Continue);
            other.serves(view.now) || has_failed || other.runs() && (other.workload.is_broken() || is_given_up)
        };
        self.intent == intent(service, view)
            && view.world.is_fault_free_since(self.since)
            && is_slot_needed(stopped, service, view)
            && !others.any(|other| other.slot() == stopped.slot() && closes(other))
    }
}

/// What the user wants of a service: its revision, its size, and the number of its possible nodes.
fn intent(service: &Service, view: ClusterView<'_>) -> (u64, usize, usize) {
    (service.revision, view.wanted(service), view.allowed_nodes(service).count())
}

/// A replica that can run anywhere does not wait for a machine that is gone.
pub(super) fn check_failover(view: ClusterView<'_>, last_intervention: UnixTime, findings: &mut Findings) {
    let is_movable =
        |task: &Task| task.slot != 0 && view.state.spec_of(task).is_some_and(|spec| spec.container().mounts.is_empty());
    let is_lasting = view.now.since(last_intervention) > MAX_GAP;
    for machine in view.world.machines.values().filter(|machine| is_lasting && machine.is_unreachable) {
        if let Some(task) =
            view.state.tasks().find(|task| task.node_id == machine.name && !is_withdrawn(task) && is_movable(task))
        {
            findings.add(Violation::NoFailover, &task.name);
        }
    }
}

/// Whether the managers knew that the process worked, and its service still needs the slot.
fn is_voluntary(process: &TaskProcess, service: &Service, view: ClusterView<'_>) -> bool {
    process.serves(view.now - Duration::from_secs(2))
        && process.workload.program.is_healthy()
        && !service.is_job()
        && service.yields_to.is_empty()
        && is_slot_needed(process, service, view)
        && view.world.is_fault_free_since(view.now - REACTION_TIME)
}

fn is_slot_needed(process: &TaskProcess, service: &Service, view: ClusterView<'_>) -> bool {
    let remaining = view.state.tasks_of_service(service.id()).filter(|task| !is_withdrawn(task));
    let other_slots = remaining.map(|task| SlotId::of(task)).filter(|slot| *slot != process.slot()).unique().count();
    other_slots < view.wanted(service)
}

/// Whether none of the reasons applies for which start-first may become stop-first.
fn must_start_first(process: &TaskProcess, service: &Service) -> bool {
    let task = service.spec().task();
    update_configs(service).all(|config| config.order() == UpdateOrder::StartFirst)
        && update_configs(service).all(|config| config.failure_action() != FailureAction::Continue)
        && service.spec().replicas() == Some(1)
        && !(service.labels().contains_key("skep.update") && reserved_memory(task) > 0)
        && process.workload.volume.is_none()
        && !has_host_port(service)
        && task.placement().max_replicas == 0
        && task.networks.is_empty()
}

fn has_just_ended(process: &TaskProcess, view: ClusterView<'_>) -> bool {
    process.has_ended_after(view.now - REACTION_TIME)
}

fn has_placed_successor(process: &TaskProcess, view: ClusterView<'_>) -> bool {
    placed_successors(process, view).next().is_some()
}

fn placed_successors<'a>(process: &'a TaskProcess, view: ClusterView<'a>) -> impl Iterator<Item = &'a Task> {
    let tasks = view.state.tasks_of_service(process.task().service_id()).map(|task| &**task);
    tasks.filter(|task| {
        SlotId::of(task) == process.slot() && !is_withdrawn(task) && task.observed() >= TaskState::Assigned
    })
}

fn is_downloading(task: &Task, view: ClusterView<'_>) -> bool {
    let images = &view.world.machines[&task.node_id].disk.images;
    view.state.spec_of(task).is_some_and(|spec| images.get(&spec.container().image).is_some_and(|end| *end > view.now))
}

/// Whether another node is allowed, and the task needs nothing that it could lack.
fn fits_elsewhere(process: &TaskProcess, service: &Service, view: ClusterView<'_>) -> bool {
    let spec = service.spec().task();
    process.task().spec_version == service.spec_version
        && view.allowed_nodes(service).next().is_some()
        && (reserved_memory(spec), spec.placement().max_replicas) == (0, 0)
        && spec.networks.is_empty()
        && spec.container().mounts.is_empty()
        && process.task().host_ports.is_empty()
}

fn budget(service: &Service) -> usize {
    let slots = |parallelism| if parallelism == 0 { usize::MAX } else { parallelism as usize };
    update_configs(service).map(|config| slots(config.parallelism)).max().unwrap_or(1)
}
