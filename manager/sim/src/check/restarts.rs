//! A process that ends by itself is replaced exactly if its restart policy allows that, and after the right delay.

use std::time::Duration;

use itertools::Itertools as _;
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::{RestartCondition, RestartPolicy, Service};

use super::history::{Disturbances, REACTION_TIME, slot_fault};
use super::view::{is_scheduled, is_withdrawn};
use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::world::{End, TaskProcess};

const DEFAULT_DELAY: Duration = Duration::from_secs(5);
/// The pause after each of several failures in a row, as the documentation has it. The last one stays.
const BACK_OFF_MS: [u64; 9] = [0, 0, 500, 1000, 2000, 4000, 8000, 16_000, 30_000];
/// A longer run is followed by no back-off.
const SHORT_RUN: Duration = Duration::from_mins(1);
/// A longer run is no part of a crash loop.
const STABLE_RUN: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(super) struct Restarts {
    /// The processes that were running at the last event.
    running: Vec<usize>,
    /// The number of processes at the last event.
    seen: usize,
    ended: Vec<EndedProcess>,
}

/// A process that has ended by itself, and has no successor yet.
struct EndedProcess {
    pid: usize,
    at: UnixTime,
    /// When the first task in this series of restarts was created.
    series_start: UnixTime,
    expected: Expectation,
    /// Whether a task of its slot has had no node or no address since then.
    has_lacked_room: bool,
    /// Whether a task of the series has ended beside the old task of its slot. It then does not count as a restart.
    has_withdrawn_attempt: bool,
    /// Whether the managers count more restarts than the series has. A backup brings back those of an earlier one.
    has_earlier_restarts: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Expectation {
    /// A restart after a pause within these limits: the delay of the policy, or the back-off.
    Restart { shortest: Duration, longest: Duration },
    /// No restart. One would be this violation.
    Nothing(Violation),
    /// An earlier restart is too close to the edge of the window.
    Either,
}

impl Restarts {
    pub(super) fn check(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        let processes = &view.world.processes;
        self.running.extend(std::mem::replace(&mut self.seen, processes.len())..processes.len());
        for pid in self.running.extract_if(.., |pid| !processes[*pid].runs()) {
            self.ended.extend(EndedProcess::of(pid, history, view, findings));
        }
        self.ended.retain_mut(|ended| ended.check(history, view, findings));
    }
}

impl EndedProcess {
    /// `None`: the restart policy does not decide what follows this process.
    fn of(pid: usize, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) -> Option<Self> {
        let process = &view.world.processes[pid];
        let service = view.service_of(process).filter(|service| process.task().spec_version == service.spec_version)?;
        let is_in_service = view.state.task(process.task().id()).is_some_and(|task| !is_withdrawn(&task));
        let has_job_succeeded = service.is_job() && process.has_ended_as(End::Succeeded);
        if !has_ended_by_itself(process) || !is_in_service || has_job_succeeded || is_scheduled(service) {
            return None;
        }
        let series = series_until(pid, view);
        let series_start = series.last()?.task().meta().created_at();
        let expected = expectation(service.spec().task().restart(), &series, history.slack(series_start), findings);
        let counted_restarts = view.state.task(process.task().id()).map_or(0, |task| task.history().restarts);
        Some(Self {
            has_earlier_restarts: counted_restarts >= series.len() as u64,
            pid,
            at: end_of(process),
            series_start,
            expected,
            has_lacked_room: false,
            has_withdrawn_attempt: series[1..]
                .iter()
                .any(|earlier| ran_beside_old_task(earlier, end_of(earlier), view)),
        })
    }

    /// Returns whether the result is still open.
    fn check(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) -> bool {
        let old = &view.world.processes[self.pid];
        let Some(service) = view.service_of(old).filter(|service| service.yields_to.is_empty()) else { return false };
        self.has_lacked_room |= view.state.tasks_of_slot(service.id(), old.task().slot).any(|task| task.is_blocked());
        // A node without managers may restart an earlier task of the slot.
        let is_next = |new: &&TaskProcess| {
            new.slot() == old.slot() && new.task().meta().created_ns >= old.task().meta().created_ns
        };
        let next = view.world.processes[self.pid + 1..].iter().find(is_next);
        let latest_start =
            self.at + self.pause(service) + old.workload.program.download_time() + history.slack(self.at);
        if next.is_none() && view.now <= latest_start {
            return true;
        }
        // A rollout may make no further attempt or one at once, and the old task has restarts of its own.
        let was_attempt = ran_beside_old_task(old, old.started, view);
        let exemption = self.exemption(service, history, view).or(was_attempt.then_some(Exemption::Rollout));
        let waited = next.map(|new| new.started.since(self.at));
        match self.expected {
            Expectation::Nothing(check) => {
                findings.check(check).exempt_for(exemption).require(next.is_none(), format_args!("{old} is restarted"));
            }
            Expectation::Either => findings.check(Violation::RestartAttempts).skip(Exemption::Borderline),
            Expectation::Restart { shortest, longest } => {
                findings.check(Violation::RestartDelay).exempt_for(exemption).require(
                    waited.is_none_or(|time| time >= shortest),
                    format_args!("{old} is restarted after {:.1?}, and not {shortest:?}", waited.unwrap_or_default()),
                );
                findings
                    .check(Violation::NoRestart)
                    .exempt_for(exemption)
                    .exempt_for(history.election(self.at - REACTION_TIME))
                    .exempt_if(self.has_lacked_room, Exemption::NoRoom)
                    .require(next.is_some(), format_args!("{old} is not restarted after {longest:?}"));
            }
        }
        false
    }

    /// How long it takes until a restart is due, or would be.
    fn pause(&self, service: &Service) -> Duration {
        match self.expected {
            Expectation::Restart { longest, .. } => longest,
            Expectation::Nothing(_) | Expectation::Either => delay_of(service.spec().task().restart()),
        }
    }

    fn exemption(&self, service: &Service, history: &Disturbances, view: ClusterView<'_>) -> Option<Exemption> {
        let old = &view.world.processes[self.pid];
        let since = self.series_start - REACTION_TIME;
        let has_to_leave = !view.allows(service.spec().task(), old.node());
        (UnixTime::from_ns(service.revision_ns) > self.series_start)
            .then_some(Exemption::Request)
            .or(has_to_leave.then_some(Exemption::NodeUpdate))
            .or(self.has_withdrawn_attempt.then_some(Exemption::Rollout))
            .or_else(|| slot_fault(old, since, view))
            .or_else(|| history.outdated_restore(service, since - STABLE_RUN).filter(|_| self.has_earlier_restarts))
            .or_else(|| history.operation(service, since, view))
            .or_else(|| history.start_failure(service, since, view))
    }
}

/// A process, and those before it whose restarts have led to it. The newest is first.
fn series_until(pid: usize, view: ClusterView<'_>) -> Vec<&TaskProcess> {
    let last = &view.world.processes[pid];
    let created_at = |process: &TaskProcess| process.task().meta().created_at();
    // A node without managers may restart an old task while its successor runs elsewhere.
    let slot = view.world.processes[..=pid]
        .iter()
        .filter(|process| process.slot() == last.slot() && created_at(process) <= created_at(last))
        .sorted_by_key(|process| created_at(process))
        .rev();
    slot.take_while(|process| process.task().spec_version == last.task().spec_version && has_ended_by_itself(process))
        .collect()
}

fn expectation(
    policy: &RestartPolicy,
    series: &[&TaskProcess],
    slack: Duration,
    findings: &mut CheckResults,
) -> Expectation {
    let is_wanted = match policy.condition() {
        RestartCondition::Any => true,
        RestartCondition::OnFailure => !series[0].has_ended_as(End::Succeeded),
        RestartCondition::None => false,
    };
    if !is_wanted {
        findings.mark_if(policy.condition() == RestartCondition::OnFailure, Mark::SuccessNotRestarted);
        return Expectation::Nothing(Violation::RestartCondition);
    }
    let limit = if policy.max_attempts == 0 { usize::MAX } else { policy.max_attempts as usize };
    let (fewest, most) = attempts(policy, series, slack);
    if fewest >= limit {
        findings.mark(Mark::AttemptsUsedUp);
        return Expectation::Nothing(Violation::RestartAttempts);
    }
    if most >= limit {
        return Expectation::Either;
    }
    findings.mark_if(series.len() > limit, Mark::AttemptLeftWindow);
    let shortest = back_off(series, |process| task_time(process) + slack);
    let longest = back_off(series, run_time);
    findings.mark_if(shortest > delay_of(policy), Mark::BackOff);
    Expectation::Restart { shortest: shortest.max(delay_of(policy)), longest: longest.max(delay_of(policy)) }
}

fn back_off(series: &[&TaskProcess], length: impl Fn(&TaskProcess) -> Duration) -> Duration {
    let is_failure = |process: &&&TaskProcess| !has_done_its_work(process) && length(process) < STABLE_RUN;
    let failures = series.iter().take_while(is_failure).count();
    let step = if length(series[0]) < SHORT_RUN { failures.clamp(1, BACK_OFF_MS.len()) - 1 } else { 0 };
    Duration::from_millis(BACK_OFF_MS[step])
}

/// The least and the greatest number of restarts that can count against the policy. The managers learn of ends late.
fn attempts(policy: &RestartPolicy, series: &[&TaskProcess], slack: Duration) -> (usize, usize) {
    let (window, earlier) = (policy.window(), &series[1..]);
    if window.is_zero() {
        return (earlier.len(), earlier.len());
    }
    if window <= delay_of(policy) {
        // No two restarts fit into such a window. A run that is longer than it resets the count.
        let since_long_run = |is_long: &dyn Fn(&TaskProcess) -> bool| {
            series.iter().position(|process| is_long(process)).unwrap_or(earlier.len())
        };
        let fewest = since_long_run(&|process| task_time(process) + slack > window);
        return (fewest, since_long_run(&|process| run_time(process) > window));
    }
    let within =
        |time: Duration| earlier.iter().filter(|process| end_of(series[0]).since(end_of(process)) <= time).count();
    (within(window.saturating_sub(slack)), within(window + slack))
}

/// Whether an earlier process of the same slot still ran at this moment.
fn ran_beside_old_task(process: &TaskProcess, moment: UnixTime, view: ClusterView<'_>) -> bool {
    view.world.processes.iter().any(|other| {
        other.slot() == process.slot()
            && other.started < process.started
            && (other.runs() || other.has_ended_after(moment))
    })
}

/// A server that exits leaves its clients without an answer, whatever its exit code is.
fn has_done_its_work(process: &TaskProcess) -> bool {
    process.has_ended_as(End::Succeeded) && !process.workload.has_port() && !process.workload.is_broken()
}

fn has_ended_by_itself(process: &TaskProcess) -> bool {
    process.end.is_some_and(|(_, end)| matches!(end, End::Succeeded | End::Crashed | End::Killed))
}

fn end_of(process: &TaskProcess) -> UnixTime {
    process.end.map_or(process.started, |(at, _)| at)
}

fn run_time(process: &TaskProcess) -> Duration {
    end_of(process).since(process.started)
}

/// The managers count a run from the moment at which its task may start.
fn task_time(process: &TaskProcess) -> Duration {
    end_of(process).since(process.task().meta().created_at().max(process.task().not_before()))
}

fn delay_of(policy: &RestartPolicy) -> Duration {
    policy.delay_ns.map_or(DEFAULT_DELAY, duration)
}
