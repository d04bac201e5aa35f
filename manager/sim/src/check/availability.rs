//! No voluntary stop exceeds the budget of its service, or leaves a slot without a successor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools as _;
use skep_domain::rollout::Rollout;
use skep_proto::id::VolumeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, Task, TaskState, UpdateOrder};

use super::history::{Disturbances, REACTION_TIME, deregistration_time, machine_fault, slot_fault};
use super::view::{has_host_port, has_limits, is_withdrawn, parallelism, tolerates_failures, update_config, volume_of};
use super::{CheckResults, ClusterView, Exemption, Mark, Violation, removals};
use crate::managers::Commit;
use crate::script::{Behaviour, ScriptStep};
use crate::world::{End, SlotId, TaskProcess, reserved_memory};

/// Enough to leave the balancers, stop, and move a volume. Not enough to download a large image.
const MAX_GAP: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Availability {
    /// The processes whose stop was checked.
    withdrawn: BTreeSet<usize>,
    gaps: Vec<Gap>,
    /// The working processes that a broken version has replaced, by the id and revision of the service, and the start
    /// of its rollout. A user who resumes a rollout asks for another attempt.
    casualties: BTreeMap<(String, u64, i64), Vec<usize>>,
}

/// A slot that does not serve, because the managers have stopped its process.
struct Gap {
    pid: usize,
    since: UnixTime,
    /// The revision of the service at that time.
    revision: u64,
    needs_successor: bool,
    charge: Charge,
}

/// Whether a gap counts against the parallelism.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Charge {
    /// The task had to stop, whatever the other slots do.
    Free,
    /// It counts once its successor has a node.
    Due,
    Counted,
}

/// Why a gap is no longer followed.
enum GapEnd {
    /// Another process of the slot serves or has failed, or the slot is no longer needed.
    Closed,
    Exempted(Exemption),
}

impl Availability {
    pub(super) fn note_step(&mut self, step: &ScriptStep, view: ClusterView<'_>) {
        if let ScriptStep::Restore = step {
            let is_unknown = |process: &TaskProcess| !view.is_in_service(process);
            self.withdrawn = view.world.processes.iter().positions(is_unknown).collect();
            self.casualties.clear();
        }
    }

    /// Checks the working processes that a commit has taken from their clients.
    pub(super) fn check_stops(
        &mut self,
        commit: &Commit,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        for (pid, process) in view.world.processes.iter().enumerate().filter(|(_, process)| process.runs()) {
            if view.state.task(process.task().id()).is_some_and(|task| is_withdrawn(&task))
                && self.withdrawn.insert(pid)
                && let Some(service) = view.service_of(process)
                && is_voluntary(process, service, history, view.now)
            {
                let was_changed = commit.proposed_at <= UnixTime::from_ns(service.revision_ns);
                let exemption = slot_fault(process, view.now - REACTION_TIME, view)
                    .or_else(|| history.outdated_restore(service, view.now - REACTION_TIME))
                    .or(was_changed.then_some(Exemption::Request))
                    .or_else(|| history.node_update(service, commit.proposed_at, view))
                    .or_else(|| history.outage(process, view.now - REACTION_TIME));
                if is_slot_needed(process, service, view) {
                    let stop = Stop { pid, process, service, exemption };
                    self.gaps.extend(stop.check(history, view, findings));
                } else {
                    let exemption = exemption.or_else(|| machine_fault(service, view.now - REACTION_TIME, view));
                    removals::check_scale_down(process, service, exemption, view, findings);
                }
            }
        }
    }

    pub(super) fn check_gaps(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        self.gaps.retain_mut(|gap| gap.check_successor(history, view, findings));
        for at in 0..self.gaps.len() {
            let process = &view.world.processes[self.gaps[at].pid];
            if self.gaps[at].charge == Charge::Due && has_placed_successor(process, view) {
                self.gaps[at].charge = Charge::Counted;
                self.check_budget(process, view, findings);
            }
        }
    }

    fn check_budget(&self, process: &TaskProcess, view: ClusterView<'_>, findings: &mut CheckResults) {
        let Some(service) = view.service_of(process) else { return };
        let counted = self.gaps.iter().filter(|gap| gap.charge == Charge::Counted);
        let slots = counted
            .map(|gap| &view.world.processes[gap.pid])
            .filter(|other| other.task().service_id == service.id && has_placed_successor(other, view))
            .unique_by(|other| other.slot())
            .collect_vec();
        findings.mark_if(slots.len() > 1, Mark::ParallelStops);
        let budget = parallelism(&update_config(service));
        // The managers do not wait for a new task on a machine that is lost.
        let fault = slots.iter().find_map(|other| slot_fault(other, view.now - REACTION_TIME, view));
        findings
            .check(Violation::OverBudget)
            .exempt_for(fault)
            .require(slots.len() <= budget, slots.iter().format(", "));
    }

    /// A broken version is never verified, so it gets no further than the slots that try it first.
    pub(super) fn check_start(
        &mut self,
        new: &TaskProcess,
        earlier: &[TaskProcess],
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        // A node without managers restarts its tasks, also those that the managers have given up before.
        if !view.is_in_service(new) {
            self.withdrawn.insert(earlier.len());
        }
        let Some(service) = view.service_of(new).filter(|service| new.workload.is_broken() && !service.is_job()) else {
            return;
        };
        let Some((pid, old)) = earlier.iter().enumerate().rfind(|(_, process)| process.slot() == new.slot()) else {
            return;
        };
        let changed = UnixTime::from_ns(service.revision_ns);
        let was_working = old.workload.program.is_healthy()
            && !view.world.machines[old.node()].is_unreachable
            && old.started + REACTION_TIME < changed
            && (old.runs() || old.has_ended_after(changed));
        if !was_working || new.task().meta().created_at() < changed || tolerates_failures(service) {
            return;
        }
        let rollout = (service.id.clone(), service.revision, service.update_status().started_ns);
        let casualties = self.casualties.entry(rollout).or_default();
        // The slot of a global service ends with the drain of its node, and another one has to try the version.
        let slot_has_ended = |pid: &usize| history.was_node_updated(view.world.processes[*pid].node(), changed);
        casualties.retain(|pid| !(service.is_global() && slot_has_ended(pid)));
        casualties.push(pid);
        let count = casualties.len();
        let is_restart = old.has_ended_as(End::Killed);
        findings
            .check(if is_restart { Violation::BrokenRestart } else { Violation::BrokenVersionSpreads })
            .exempt_for(history.masked_errors(service, view))
            .exempt_for(machine_fault(service, changed - REACTION_TIME, view))
            .require(
                count <= parallelism(&update_config(service)),
                format_args!("{new} replaces working task number {count}"),
            );
    }
}

/// The decision to stop a process that works.
struct Stop<'a> {
    pid: usize,
    process: &'a TaskProcess,
    service: &'a Service,
    exemption: Option<Exemption>,
}

impl Stop<'_> {
    /// Returns the gap that has to be followed.
    fn check(&self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) -> Option<Gap> {
        let Self { pid, process, service, exemption } = *self;
        let is_evicted = self.is_eviction(history, view);
        let is_moved = process.workload.volume.is_some() && history.volume_move(service, view.now, view).is_some();
        if !is_evicted && !is_moved {
            let is_early = placed_successors(process, view).any(|task| is_downloading(task, view));
            findings.check(Violation::StoppedBeforeImage).exempt_for(exemption).require(!is_early, process);
            removals::check_replacement(process, service, exemption, history, view, findings);
        }
        if !is_evicted && must_start_first(process, service) {
            // A successor that has found no node may use the room of its predecessor from then on.
            let changed = UnixTime::from_ns(service.revision_ns);
            let lacked_node = history.was_blocked(service, changed);
            findings
                .check(Violation::StoppedFirst)
                .exempt_for(exemption)
                .exempt_for(history.masked_errors(service, view))
                .exempt_for(history.node_update(service, changed, view).filter(|_| lacked_node))
                .require(has_working_successor(process, service, view), process);
        }
        let is_orderly_drain = view.is_drained(process.node())
            && !service.is_global()
            && (has_placed_successor(process, view) || fits_elsewhere(process, service, view));
        let charge = if !is_moved && (!is_evicted || is_orderly_drain) { Charge::Due } else { Charge::Free };
        if let Some(reason) = exemption {
            findings.check(Violation::NoSuccessor).skip(reason);
            findings.check(Violation::OverBudget).skip(reason);
            return None;
        }
        Some(Gap { pid, since: view.now, revision: service.revision, needs_successor: !is_evicted, charge })
    }

    /// Whether a change of its node, and not of its service, makes the process leave.
    fn is_eviction(&self, history: &Disturbances, view: ClusterView<'_>) -> bool {
        let Self { process, service, .. } = *self;
        let follows_node = service.is_global() || history.was_node_updated(process.node(), process.started);
        !view.allows(&process.workload.spec, process.node())
            || (follows_node && !view.allows(service.spec().task(), process.node()))
    }
}

impl Gap {
    /// Returns whether the gap is still open.
    fn check_successor(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) -> bool {
        let stopped = &view.world.processes[self.pid];
        let end = self.end(history, view);
        let is_overdue =
            view.now.since(self.since) > MAX_GAP + deregistration_time(self.since, view) + history.slack(self.since);
        if self.needs_successor && (end.is_some() || is_overdue) {
            self.needs_successor = false;
            let has_successor = view.world.running().any(|other| other.slot() == stopped.slot());
            let exemption = if let Some(GapEnd::Exempted(reason)) = end { Some(reason) } else { None };
            findings.check(Violation::NoSuccessor).exempt_for(exemption).require(
                matches!(end, Some(GapEnd::Closed)) || has_successor,
                format_args!("{stopped} was stopped {MAX_GAP:?} ago"),
            );
        }
        end.is_none()
    }

    fn end(&self, history: &Disturbances, view: ClusterView<'_>) -> Option<GapEnd> {
        let stopped = &view.world.processes[self.pid];
        let Some(service) = view.service_of(stopped).filter(|service| service.yields_to.is_empty()) else {
            return Some(GapEnd::Closed);
        };
        let mut slot = view.world.processes_of(service).filter(|other| other.slot() == stopped.slot());
        let is_filled =
            slot.any(|other| other.task().id != stopped.task().id && self.is_closed_by(other, service, view));
        if is_filled || !is_slot_needed(stopped, service, view) {
            return Some(GapEnd::Closed);
        }
        let has_data_fault = stopped.workload.volume.iter().any(|name| history.has_data_fault(name, self.since));
        (service.revision != self.revision)
            .then_some(Exemption::Request)
            .or(has_data_fault.then_some(Exemption::DataFault))
            .or_else(|| history.restore(self.since))
            .or_else(|| slot_fault(stopped, self.since, view))
            .or_else(|| history.node_update(service, self.since, view))
            .or_else(|| history.outage(stopped, self.since))
            .map(GapEnd::Exempted)
    }

    fn is_closed_by(&self, other: &TaskProcess, service: &Service, view: ClusterView<'_>) -> bool {
        let has_failed = other.has_ended_after(self.since - REACTION_TIME) && !other.has_ended_as(End::Stopped);
        // It misses its readiness timeout, which holds up only a rollout that tolerates no failures.
        let is_awaited = Rollout::of(service) != Rollout::Done && !tolerates_failures(service);
        let is_given_up = other.workload.program == Behaviour::Warming && !is_awaited;
        other.serves(view.now) || has_failed || (other.runs() && (other.workload.is_broken() || is_given_up))
    }
}

/// A replica that can run anywhere does not wait for a machine that is gone.
pub(super) fn check_failover(history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
    let since = view.now - MAX_GAP;
    let is_movable =
        |task: &Task| task.slot != 0 && view.state.spec_of(task).is_some_and(|spec| spec.container().mounts.is_empty());
    for machine in view.world.machines.values().filter(|machine| machine.is_unreachable && machine.last_event < since) {
        let mut tasks = view.state.tasks().filter(|task| task.node_id == machine.name);
        let waiting = tasks.find(|task| !is_withdrawn(task) && !task.observed().is_terminal() && is_movable(task));
        findings
            .check(Violation::NoFailover)
            .exempt_for(history.election(since))
            .require(waiting.is_none(), waiting.map_or("", |task| &task.name));
    }
}

/// Whether the managers knew that the process worked, and its service still wants processes.
fn is_voluntary(process: &TaskProcess, service: &Service, history: &Disturbances, now: UnixTime) -> bool {
    process.serves(now - process.probe_time() - history.slack(now))
        && process.workload.program.is_healthy()
        && !service.is_job()
        && service.yields_to.is_empty()
}

fn is_slot_needed(process: &TaskProcess, service: &Service, view: ClusterView<'_>) -> bool {
    // The same replicas always have the same data.
    let has_numbered_volume = volume_of(service.spec().task()).is_some_and(|name| name.contains("{{"));
    if has_numbered_volume && process.task().slot > view.wanted(service) as u64 {
        return false;
    }
    // The last replica is the one that has the volume, also if its task has ended for good.
    let volume = process.workload.volume.as_ref().and_then(|name| view.state.volume(VolumeId::new(name)));
    let other_node = volume.as_ref().map(|volume| &volume.node_id).filter(|node| *node != process.node());
    let keeps_volume =
        |task: &Task| view.wanted(service) == 1 && task.has_ended_by_itself() && Some(&task.node_id) == other_node;
    let tasks = view.state.tasks_of_service(service.id());
    let remaining = tasks.filter(|task| !is_withdrawn(task) || keeps_volume(task));
    let other_slots = remaining.map(|task| SlotId::of(task)).filter(|slot| *slot != process.slot()).unique().count();
    other_slots < view.wanted(service)
}

/// Whether none of the reasons applies for which start-first may become stop-first.
fn must_start_first(process: &TaskProcess, service: &Service) -> bool {
    let task = service.spec().task();
    // Without room for both tasks, only the single replica of a service with a fixed order waits.
    let never_yields = service.spec().replicas() == Some(1) && !super::view::has_automatic_pace(service);
    update_config(service).order() == UpdateOrder::StartFirst
        && service.spec().replicas().is_some()
        && (never_yields || reserved_memory(task) == 0)
        && process.workload.volume.is_none()
        && !has_host_port(service)
        && task.placement().max_replicas == 0
        && task.networks.is_empty()
}

/// Whether another process of the slot works, as far as the managers can know and the user insists.
fn has_working_successor(process: &TaskProcess, service: &Service, view: ClusterView<'_>) -> bool {
    let slot = view.world.processes_of(service).filter(|other| other.slot() == process.slot());
    slot.filter(|other| other.task().id != process.task().id).any(|other| {
        let has_just_ended = other.has_ended_after(view.now - REACTION_TIME);
        let works = !other.workload.is_broken() && (other.serves(view.now) || has_just_ended);
        works || (tolerates_failures(service) && (other.runs() || has_just_ended))
    })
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
    process.task().spec_version == service.spec_version
        && view.allowed_nodes(service).any(|node| view.is_usable(node, view.now - REACTION_TIME))
        && !has_limits(service)
        && process.task().host_ports.is_empty()
}
