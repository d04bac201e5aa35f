//! A change of a service's image follows the user's configuration for updates, or that for rollbacks. It is no faster
//! than that allows, and no slower.
//!
//! Each slot has a *turn*, which begins with the start of its first new process:
//!
//! | setting | promise |
//! |---|---|
//! | parallelism | at most so many turns last at a time |
//! | delay | a turn lasts for this time after its process serves or has failed |
//! | monitor | no turn of a working process ends before some process has served for this time |
//! | order | with stop-first, the old process has ended before the turn |
//! | failure ratio | the failure action is taken exactly if more slots fail in the monitor time or delay, or loop |
//! | failure action | a pause begins no further turn, and a rollback returns to the former image |

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools as _;
use skep_domain::rollout::Rollout;
use skep_proto::time::UnixTime;
use skep_proto::v1::{FailureAction, Service, UpdateConfig, UpdateOrder};

use super::history::{Disturbances, REACTION_TIME, deregistration_time, is_under_control, machine_fault};
use super::view::{DEFAULT_MONITOR, has_automatic_pace, image_of, is_rolling_back, parallelism, update_config};
use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::script::Behaviour;
use crate::world::{End, SlotId, TaskProcess};

/// So many failures in a row are a crash loop.
const CRASH_LOOP: usize = 3;
/// The readiness timeout, and the time for which a task may answer with errors where its predecessor does not.
const ERRORS_TIME: Duration = Duration::from_secs(20);
/// The readiness timeout, and the time for which a slow start may explain a closed port.
const START_TIME: Duration = Duration::from_secs(130);
/// With the automatic pace and the default monitor time, the tasks after the first one are monitored for this time.
const AFTER_CANARY_TIME: Duration = Duration::from_secs(2);
/// The last old tasks of a service with a host name stay for this time.
const RETIREMENT_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Rollouts {
    /// The latest revision of each service, by its id.
    revisions: BTreeMap<String, Revision>,
}

struct Revision {
    number: u64,
    image: String,
    /// `None`: the revision has kept the image.
    change: Option<ImageChange>,
}

struct ImageChange {
    /// The service as it was when the change began.
    service: Service,
    since: UnixTime,
    config: UpdateConfig,
    former_image: String,
    slots: usize,
    /// The processes with other images that were running at that time.
    old: Vec<usize>,
    /// Whether each slot had one working process with another image, and no further task.
    was_converged: bool,
    /// Whether a task has had no node or no address since then.
    has_lacked_room: bool,
    was_blocked: bool,
    stage: ChangeStage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChangeStage {
    Active,
    Paused(UnixTime),
    Ended,
}

/// What has become of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChangeResult {
    Completed,
    Paused,
    RolledBack,
    /// The user has changed the service again, or the script has ended.
    Unfinished,
}

/// A change with everything that its checks read.
struct Timeline<'a> {
    change: &'a ImageChange,
    history: &'a Disturbances,
    view: ClusterView<'a>,
    /// The processes that the change has started.
    new: Vec<&'a TaskProcess>,
}

impl Rollouts {
    /// Follows the services from revision to revision, and their changes to their outcomes.
    pub(super) fn observe(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        self.revisions.retain(|id, _| view.services().any(|service| service.id == *id));
        for service in view.services().filter(|service| !service.is_job()) {
            let Some(revision) = self.revisions.get_mut(&service.id) else {
                let first = Revision { number: service.revision, image: image_of(service).into(), change: None };
                self.revisions.insert(service.id.clone(), first);
                continue;
            };
            if revision.number != service.revision {
                revision.advance(service, history, view, findings);
            }
            let Some(change) = &mut revision.change else { continue };
            match change.stage {
                ChangeStage::Active => change.observe(service, history, view, findings),
                // The user has resumed it with a request that changes nothing.
                ChangeStage::Paused(_) if Rollout::of(service) != Rollout::Paused => change.stage = ChangeStage::Ended,
                ChangeStage::Paused(_) | ChangeStage::Ended => {}
            }
        }
    }

    /// Checks the changes that have not ended when the cluster has had time for everything.
    pub(super) fn check_unfinished(
        &mut self,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        for change in self.revisions.values_mut().filter_map(|revision| revision.change.as_mut()) {
            change.conclude(ChangeResult::Unfinished, history, view, findings);
        }
    }

    pub(super) fn check_start(
        &self,
        new: &TaskProcess,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        let Some(change) = self.revisions.get(&new.task().service_id).and_then(|revision| revision.change.as_ref())
        else {
            return;
        };
        let timeline = Timeline::of(change, history, view);
        let begins_turn = timeline.turns().any(|first| std::ptr::eq(first, new));
        if let Some(old) = timeline.old_process(new).filter(|_| begins_turn) {
            timeline.check_turn(new, old, findings);
        }
    }
}

impl Revision {
    fn advance(
        &mut self,
        service: &Service,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        if let Some(change) = &mut self.change {
            let is_by_policy = service.failed_revision == self.number;
            let outcome = if is_by_policy { ChangeResult::RolledBack } else { ChangeResult::Unfinished };
            if is_by_policy {
                let exemption =
                    history.restore(change.since).or((!change.was_converged).then_some(Exemption::Unconverged));
                findings.check(Violation::FailureAction).exempt_for(exemption).require(
                    image_of(service) == change.former_image,
                    format_args!("{} does not return to {}", service.name(), change.former_image),
                );
            }
            change.conclude(outcome, history, view, findings);
        }
        let former_image = std::mem::replace(&mut self.image, image_of(service).into());
        let is_restored = service.revision < self.number;
        self.number = service.revision;
        self.change =
            (former_image != self.image && !is_restored).then(|| ImageChange::new(service, former_image, view));
    }
}

impl ImageChange {
    fn new(service: &Service, former_image: String, view: ClusterView<'_>) -> Self {
        let is_old = |process: &TaskProcess| {
            let is_given_up = !view.world.machines[process.node()].is_connected() && !view.is_in_service(process);
            let has_other_image = process.workload.image() != image_of(service);
            process.runs() && process.task().service_id == service.id && has_other_image && !is_given_up
        };
        let old = view.world.processes.iter().positions(is_old).collect_vec();
        let works = |pid: &usize| {
            let process = &view.world.processes[*pid];
            process.workload.program.is_healthy()
                && process.serves(view.now - process.probe_time() - REACTION_TIME)
                && view.is_in_service(process)
                // The slot of a global service ends with its node, and is not updated.
                && (!service.is_global() || view.allows(service.spec().task(), process.node()))
        };
        let slots = view.wanted(service);
        let tasks = view.state.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal());
        let was_converged = slots > 0 && old.len() == slots && tasks.count() == slots && old.iter().all(works);
        Self {
            service: service.clone(),
            since: view.now,
            config: update_config(service),
            former_image,
            slots,
            old,
            was_converged,
            has_lacked_room: false,
            was_blocked: false,
            stage: ChangeStage::Active,
        }
    }

    fn observe(
        &mut self,
        service: &Service,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        self.has_lacked_room |= view.state.tasks_of_service(service.id()).any(|task| task.is_blocked());
        let has_begun = service.update_status().started_at() >= self.since - history.slack(self.since);
        match Rollout::of(service) {
            _ if !has_begun => {}
            Rollout::Running => findings.mark_if(self.was_blocked, Mark::RolloutResumed),
            Rollout::Blocked => self.was_blocked = true,
            Rollout::Paused => self.conclude(ChangeResult::Paused, history, view, findings),
            Rollout::Done => self.conclude(ChangeResult::Completed, history, view, findings),
        }
    }

    fn conclude(
        &mut self,
        outcome: ChangeResult,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        if self.stage != ChangeStage::Active {
            return;
        }
        let timeline = Timeline::of(self, history, view);
        timeline.check_failures(outcome, findings);
        timeline.check_detection(outcome, findings);
        timeline.check_pace(format_args!("{} is {outcome:?}", self.service.name()), timeline.turns().count(), findings);
        match outcome {
            ChangeResult::Completed => timeline.check_completion(findings),
            ChangeResult::Paused | ChangeResult::RolledBack => timeline.check_action(outcome, findings),
            ChangeResult::Unfinished => {}
        }
        self.stage = if outcome == ChangeResult::Paused { ChangeStage::Paused(view.now) } else { ChangeStage::Ended };
    }
}

impl<'a> Timeline<'a> {
    fn of(change: &'a ImageChange, history: &'a Disturbances, view: ClusterView<'a>) -> Self {
        let is_new = |process: &&TaskProcess| {
            process.task().meta().created_at() >= change.since && process.workload.image() == image_of(&change.service)
        };
        Self { change, history, view, new: view.world.processes_of(&change.service).filter(is_new).collect() }
    }

    /// The first new process of each slot.
    fn turns(&self) -> impl Iterator<Item = &'a TaskProcess> {
        self.new.iter().copied().unique_by(|process| process.slot())
    }

    /// The process that the slot had before the change, unless the slot has lost one before the new one started.
    fn old_process(&self, new: &TaskProcess) -> Option<&'a TaskProcess> {
        let in_slot = |process: &&TaskProcess| process.slot() == new.slot();
        let mut earlier = self.view.world.processes.iter().filter(in_slot).filter(|other| other.started < new.started);
        if earlier.any(|other| other.has_ended_unasked() && other.has_ended_after(self.change.since)) {
            return None;
        }
        let old = self.change.old.iter().map(|pid| &self.view.world.processes[*pid]);
        old.rev().filter(in_slot).find(|old| old.workload.program.is_healthy())
    }

    fn program(&self) -> Behaviour {
        Behaviour::of(image_of(&self.change.service)).unwrap_or_default()
    }

    /// Whether starts and ends alone show if the version works, and no probe or request is needed for that.
    fn fails_only_by_exit(&self) -> bool {
        use Behaviour::{CrashesEarly, CrashesLate, Exits, Good, Large, Lengthy, Slow};
        matches!(self.program(), Good | Slow | Large | Lengthy | Exits | CrashesEarly | CrashesLate)
    }

    /// Why the times of the turns say nothing about the configuration.
    fn disturbance(&self) -> Option<Exemption> {
        let (service, since) = (&self.change.service, self.change.since - REACTION_TIME);
        self.history
            .disturbance(service, since, self.view)
            .or_else(|| self.history.start_failure(service, since, self.view))
            .or_else(|| self.history.stack_failover(service, since))
            .or_else(|| self.new.iter().find_map(|process| self.history.outage(process, since)))
    }

    /// After these, the managers wait for the reports of a node before they verify or fail its tasks.
    fn late_verification(&self) -> Option<Exemption> {
        let has_changed = |process: &&TaskProcess| {
            self.view.state.node_of(process.task()).is_some_and(|node| node.meta().updated_at() > process.started)
        };
        let election = self.history.election(self.change.since - REACTION_TIME);
        election.or(self.new.iter().any(has_changed).then_some(Exemption::NodeUpdate))
    }

    fn check_turn(&self, new: &TaskProcess, old: &TaskProcess, findings: &mut CheckResults) {
        let ImageChange { service, config, stage, since, .. } = self.change;
        if config.order() == UpdateOrder::StopFirst {
            let machine = &self.view.world.machines[old.node()];
            let is_known = self.view.state.task(old.task().id()).is_some();
            findings
                .check(Violation::Order)
                .exempt_if(!is_under_control(machine, *since - REACTION_TIME), Exemption::MachineFault)
                .exempt_for(self.history.rebalancing(service, *since))
                .exempt_for(self.history.restore(if is_known { *since } else { old.started }))
                .require(!old.runs(), format_args!("{new} starts beside {old}"));
        }
        match stage {
            ChangeStage::Paused(at) => findings
                .check(Violation::FailureAction)
                .exempt_for(self.history.restore(*since))
                .exempt_for(self.history.node_update(service, *since, self.view).filter(|_| service.is_global()))
                .exempt_if(self.had_released_successor(new, *at), Exemption::Rollout)
                .require(new.task().meta().created_at() <= *at, format_args!("{new} starts during a pause")),
            ChangeStage::Active if self.fails_only_by_exit() => {
                self.check_parallelism(new, old, findings);
                let earlier_turns = self.turns().take_while(|first| !std::ptr::eq(*first, new)).count();
                self.check_pace(format_args!("{new} starts"), earlier_turns, findings);
            }
            ChangeStage::Active | ChangeStage::Ended => {}
        }
    }

    /// Whether the slot had got a new task before this moment, which was stopped before it had a process.
    fn had_released_successor(&self, new: &TaskProcess, moment: UnixTime) -> bool {
        let tasks = self.view.state.tasks().chain(self.view.removed_tasks);
        let mut others = tasks.filter(|task| SlotId::of(task) == new.slot() && task.id != new.task().id);
        others.any(|task| {
            let was_released = !task.withdrawn && !task.is_prepared();
            let had_process = self.view.world.processes.iter().any(|process| process.task().id == task.id);
            let is_of_change = task.spec_version == new.task().spec_version && task.meta().created_at() <= moment;
            is_of_change && was_released && !had_process
        })
    }

    /// Checks that a turn does not begin too early.
    fn check_parallelism(&self, new: &TaskProcess, old: &TaskProcess, findings: &mut CheckResults) {
        let config = &self.change.config;
        let others = self.turns().filter(|first| first.slot() != new.slot() && self.old_process(first).is_some());
        let others = others.collect_vec();
        if others.len() < parallelism(config) {
            return;
        }
        // A slot that the previous change has stopped has no replica to lose, so it need not wait for the delay.
        let was_stopping = old.signalled.is_some_and(|at| at < self.change.since);
        let limits = [
            (Violation::Parallelism, Duration::ZERO, Duration::ZERO),
            (Violation::Monitor, Duration::ZERO, config.monitor()),
            (Violation::UpdateDelay, config.delay(), Duration::ZERO),
        ];
        for (check, delay, monitor) in limits {
            if check == Violation::UpdateDelay && delay.is_zero() {
                continue;
            }
            let lasts =
                |first: &&&TaskProcess| self.end_of_turn(first, delay, monitor).is_none_or(|end| end > new.started);
            let lasting = others.iter().filter(lasts).collect_vec();
            let unconverged = (was_stopping && check == Violation::UpdateDelay).then_some(Exemption::Unconverged);
            findings.check(check).exempt_for(self.disturbance().or(unconverged)).require(
                lasting.len() < parallelism(config),
                format_args!("{new} starts during the turn of {}", lasting.iter().format(", ")),
            );
        }
    }

    /// When the turn of a slot ends in theory. `None`: that is not known yet.
    fn end_of_turn(&self, first: &TaskProcess, delay: Duration, monitor: Duration) -> Option<UnixTime> {
        let accepted = first.serves_from().zip(self.verified_at(monitor));
        let as_success = accepted.map(|(serves_from, verified_at)| verified_at.max(serves_from + delay));
        let as_failure = first.end.map(|(at, end)| if end == End::Stopped { at } else { at + delay });
        as_success.into_iter().chain(as_failure).min()
    }

    /// When the first process with the new image has served for `monitor`, or will have.
    fn verified_at(&self, monitor: Duration) -> Option<UnixTime> {
        let of_image = self.view.current_processes(&self.change.service);
        let candidates = of_image.filter(|process| process.runs() || process.has_ended_after(self.change.since));
        let verified = candidates.filter_map(|process| {
            let at = process.serves_from()? + monitor;
            process.end.is_none_or(|(end, _)| end >= at).then_some(at)
        });
        verified.min()
    }

    /// Checks that the step after so many turns has not taken too long.
    fn check_pace(&self, step: impl std::fmt::Display, turns: usize, findings: &mut CheckResults) {
        let ImageChange { service, since, was_converged, has_lacked_room, .. } = self.change;
        let fails_at_most_once = self.fails_only_by_exit() && self.program() != Behaviour::CrashesLate;
        if !fails_at_most_once || !service.yields_to.is_empty() {
            return;
        }
        if !was_converged {
            return findings.check(Violation::SlowRollout).skip(Exemption::Unconverged);
        }
        let Some(mut deadline) = self.deadline(turns) else { return };
        let is_routed = |pid: &usize| self.view.world.processes[*pid].workload.is_routed();
        let starts_first = self.change.config.order() == UpdateOrder::StartFirst;
        if starts_first && turns >= self.change.slots && self.change.old.iter().any(is_routed) {
            deadline = deadline + RETIREMENT_TIME;
        }
        let was_killed = |process: &TaskProcess| process.has_ended_as(End::Killed) && process.has_ended_after(*since);
        findings
            .check(Violation::SlowRollout)
            .exempt_for(self.disturbance())
            .exempt_for(self.late_verification())
            .exempt_if(*has_lacked_room, Exemption::NoRoom)
            .exempt_if(self.view.world.processes_of(service).any(was_killed), Exemption::Kill)
            .require(self.view.now <= deadline, format_args!("{step} {:.1?} late", self.view.now.since(deadline)));
    }

    /// When the next turn has to begin, or after the last one, when the change has to end.
    fn deadline(&self, turns: usize) -> Option<UnixTime> {
        let ImageChange { service, config, since, slots, .. } = self.change;
        let firsts = self.turns().take(turns);
        let due = if turns >= *slots {
            let results = firsts.map(|first| first.serves_from().unwrap_or(first.started) + config.monitor());
            results.max()?
        } else {
            let ends = firsts.filter_map(|first| self.end_of_turn(first, config.delay(), config.monitor()));
            // Until one task is verified, the automatic pace replaces one at a time.
            let is_cautious = has_automatic_pace(service) && turns > 0;
            let verified_at = if is_cautious { self.verified_at(config.monitor())? } else { *since };
            let free_at = match turns.checked_sub(parallelism(config)) {
                Some(ended_turns) => ends.sorted().nth(ended_turns)?,
                None => *since,
            };
            free_at.max(verified_at) + self.program().download_time()
        };
        Some(due + self.probe_time() + self.stop_time() + self.history.slack(*since))
    }

    fn probe_time(&self) -> Duration {
        self.new.first().map(|process| process.probe_time()).unwrap_or_default()
    }

    /// How long the stop of an old process may take.
    fn stop_time(&self) -> Duration {
        let programs = self.change.old.iter().map(|pid| self.view.world.processes[*pid].workload.program);
        let exit_time = programs.map(Behaviour::reaction_time).max().unwrap_or_default();
        deregistration_time(self.change.since - REACTION_TIME, self.view) + exit_time
    }

    /// When each slot first lost a new process within the monitor time or the delay, or began a crash loop. The
    /// earliest is first. `margin` is added to both times.
    fn failures(&self, margin: Duration) -> Vec<UnixTime> {
        let config = &self.change.config;
        let by_slot =
            self.new.iter().filter(|process| process.has_ended_unasked()).into_group_map_by(|process| process.slot());
        let first_failures = by_slot.into_values().filter_map(|failed| {
            (1..).zip(failed).find_map(|(number, process)| {
                let (end, how) = process.end?;
                let period = if how == End::Crashed { config.monitor().max(config.delay()) } else { config.monitor() };
                let is_early = process.serves_from().is_none_or(|from| end < from + period + margin);
                (is_early || number == CRASH_LOOP).then_some(end)
            })
        });
        first_failures.sorted().collect()
    }

    /// The time of the failure that has exceeded the ratio.
    fn exceeded_ratio_at(&self, failures: &[UnixTime]) -> Option<UnixTime> {
        let exceeds = |count: usize| count as f64 / self.change.slots as f64 > self.change.config.max_failure_ratio;
        (1..).zip(failures).find(|(count, _)| exceeds(*count)).map(|(_, at)| *at)
    }

    /// Checks that the failure action was taken if too many slots failed, and only then.
    fn check_failures(&self, outcome: ChangeResult, findings: &mut CheckResults) {
        let ImageChange { service, config, was_converged, .. } = self.change;
        if !self.fails_only_by_exit() {
            return;
        }
        let (slack, is_enforced) =
            (self.history.slack(self.change.since), config.failure_action() != FailureAction::Continue);
        let unconverged = (!was_converged).then_some(Exemption::Unconverged);
        let exemption = unconverged.or(self.disturbance()).or(self.late_verification());
        let certain = self.failures(Duration::ZERO);
        if matches!(outcome, ChangeResult::Paused | ChangeResult::RolledBack) {
            // The verification waits for a heartbeat.
            let possible = self.failures(self.probe_time() + slack);
            findings.check(Violation::FailureRatio).exempt_for(exemption).require(
                is_enforced && self.exceeded_ratio_at(&possible).is_some(),
                format_args!("{} is {outcome:?} after {} failures", service.name(), possible.len()),
            );
        }
        match self.exceeded_ratio_at(&certain).filter(|_| is_enforced) {
            Some(at) => findings.check(Violation::FailureRatio).exempt_for(exemption).require(
                outcome != ChangeResult::Completed && self.view.now <= at + slack,
                format_args!(
                    "{} is {outcome:?} {:.1?} after too many failures",
                    service.name(),
                    self.view.now.since(at)
                ),
            ),
            None if outcome == ChangeResult::Completed && !certain.is_empty() => {
                findings.mark(if is_enforced { Mark::FailureWithinRatio } else { Mark::ContinuedAfterFailure });
            }
            None => {}
        }
    }

    /// Checks that a version which fails without an exit is noticed in time.
    fn check_detection(&self, outcome: ChangeResult, findings: &mut CheckResults) {
        let ImageChange { service, config, since, was_converged, has_lacked_room, .. } = self.change;
        let is_enforced = config.failure_action() != FailureAction::Continue && config.max_failure_ratio == 0.0;
        let first = self.new.first();
        let failed_by = match (self.program(), first) {
            (Behaviour::Missing, _) => *since + Behaviour::Missing.download_time(),
            (Behaviour::Leaks, Some(first)) if is_enforced => first.started + REACTION_TIME,
            (Behaviour::Errors, Some(first)) if is_enforced && first.workload.is_broken() => {
                first.started + ERRORS_TIME
            }
            (Behaviour::Closed, Some(first)) if is_enforced && first.workload.is_broken() => first.started + START_TIME,
            _ => return,
        };
        if service.yields_to.is_empty() {
            let old = self.change.old.iter().map(|pid| &self.view.world.processes[*pid]);
            let is_probed = matches!(self.program(), Behaviour::Errors | Behaviour::Closed);
            let has_lost_process = old.chain(self.new.iter().copied()).any(TaskProcess::has_ended_unasked);
            findings
                .check(Violation::LateDetection)
                .exempt_if(!was_converged, Exemption::Unconverged)
                .exempt_for(self.disturbance())
                .exempt_if(*has_lacked_room, Exemption::NoRoom)
                .exempt_if(has_lost_process, Exemption::Kill)
                .exempt_for(self.late_verification().filter(|_| is_probed && outcome != ChangeResult::Completed))
                .require(
                    outcome != ChangeResult::Completed && self.view.now <= failed_by + self.history.slack(*since),
                    format_args!("{} is {outcome:?} {:.1?} late", service.name(), self.view.now.since(failed_by)),
                );
        }
    }

    /// A rollback that fails is not rolled back.
    fn check_action(&self, outcome: ChangeResult, findings: &mut CheckResults) {
        let ImageChange { service, config, since, .. } = self.change;
        let rolls_back = config.failure_action() == FailureAction::Rollback && !is_rolling_back(service);
        findings.check(Violation::FailureAction).exempt_for(self.history.restore(*since)).require(
            rolls_back == (outcome == ChangeResult::RolledBack),
            format_args!("{} is {outcome:?} with the action {:?}", service.name(), config.failure_action()),
        );
    }

    /// Each slot has had its turn, and its process has failed or has served for the monitor time.
    fn check_completion(&self, findings: &mut CheckResults) {
        let ImageChange { service, config, since, .. } = self.change;
        let has_failed_in = |process: &TaskProcess| {
            // After a rollback, a crash loop of its version may have begun before the change.
            let counts = |other: &TaskProcess| is_rolling_back(service) || other.task().meta().created_at() >= *since;
            let mut failed =
                self.view.current_processes(service).filter(|other| other.has_ended_unasked() && counts(other));
            let has_had_turn = self.new.iter().any(|new| new.slot() == process.slot());
            has_had_turn && (!self.fails_only_by_exit() || failed.any(|other| other.slot() == process.slot()))
        };
        let mut serving = self
            .view
            .world
            .processes_of(service)
            .filter(|process| self.view.is_in_service(process))
            .filter(|process| !has_failed_in(process));
        // A rollback does not monitor the slots that the update has never reached.
        let is_untouched = |process: &TaskProcess| {
            let task = self.view.state.task(process.task().id());
            process.started < *since || task.is_some_and(|task| task.restarts_verified_task())
        };
        let has_served = |process: &TaskProcess| {
            let monitored_until = process.serves_from().map(|from| from + config.monitor());
            monitored_until
                .is_some_and(|until| until <= self.view.now && (process.runs() || process.has_ended_after(until)))
        };
        let follows_canary = has_automatic_pace(service)
            && config.monitor() == DEFAULT_MONITOR
            && self.new.iter().any(|process| has_served(process));
        let monitor = if follows_canary { AFTER_CANARY_TIME } else { config.monitor() };
        let unfinished = serving.find(|process| {
            let is_monitored = process.serves(self.view.now - monitor) || is_untouched(process);
            process.workload.image() != image_of(service) || !is_monitored
        });
        findings
            .check(Violation::EarlyCompletion)
            .exempt_for(machine_fault(service, *since - REACTION_TIME, self.view))
            .exempt_for(self.history.start_failure(service, *since, self.view))
            .exempt_for(self.history.restore(*since))
            .require(unfinished.is_none(), unfinished.iter().format(""));
    }
}
