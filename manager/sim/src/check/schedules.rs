//! A job with a schedule runs when it is due and at no other time, and the recorded result of each run is true. All
//! schedules of scripts are due at each full minute.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools as _;
use skep_proto::id::NodeId;
use skep_proto::time::{NS_PER_SECOND, UnixTime};
use skep_proto::v1::{JobRun, JobRunState, Service};

use super::history::{Disturbances, REACTION_TIME};
use super::view::{has_healthy_program, has_limits, is_scheduled, overlap_of};
use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::script::{Overlap, RUN_TIMEOUT, RUN_TIMEOUT_LABEL};
use crate::world::{End, TaskProcess};

const PERIOD: Duration = Duration::from_mins(1);
/// A run is checked for so long after it was due. That is enough to download any image.
const CHECK_DELAY: Duration = Duration::from_secs(55);

#[derive(Default)]
pub(super) struct Schedules {
    /// The last due time that was checked, by the id of the service.
    checked: BTreeMap<String, UnixTime>,
    /// The ids of the services with the numbers of their runs whose results were checked.
    results: BTreeSet<(String, u64)>,
}

impl Schedules {
    pub(super) fn check(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        let due = last_full_minute(view.now - CHECK_DELAY);
        for service in view.services().filter(|service| is_scheduled(service)) {
            if self.checked.insert(service.id.clone(), due) != Some(due) && service.meta().created_at() < due {
                check_minute(service, due, history, view, findings);
            }
            for run in service.runs().runs.iter().filter(|run| run.state() != JobRunState::Running) {
                if self.results.insert((service.id.clone(), run.number)) {
                    check_result(service, run, history, view, findings);
                }
            }
        }
    }
}

/// Checks what has happened in the minute from a due time.
fn check_minute(
    service: &Service,
    due: UnixTime,
    history: &Disturbances,
    view: ClusterView<'_>,
    findings: &mut CheckResults,
) {
    if !has_healthy_program(service) || view.wanted(service) == 0 {
        return;
    }
    let (name, slack) = (service.name(), history.slack(due - PERIOD));
    let processes = view.world.processes_of(service).collect_vec();
    let ran_at = |process: &TaskProcess, at: UnixTime| {
        process.task().meta().created_at() < due && (process.runs() || process.has_ended_after(at))
    };
    let earlier = processes.iter().copied().filter(|process| ran_at(process, due - slack)).collect_vec();
    let started = processes.iter().filter(|process| process.task().meta().created_at() >= due).count();
    let since = earlier.iter().map(|process| process.task().meta().created_at()).fold(due - PERIOD, Ord::min);
    let is_borderline =
        earlier.iter().any(|process| !ran_at(process, due + slack) && !process.has_ended_as(End::Stopped));
    let exemption = disturbance(service, since, history, view).or(is_borderline.then_some(Exemption::Borderline));

    let is_skipped = overlap_of(service) == Some(Overlap::Skip) && !earlier.is_empty();
    let expected = if is_skipped { 0 } else { view.wanted(service) };
    findings.mark_if(is_skipped, Mark::RunSkipped);
    findings
        .check(Violation::ScheduledRuns)
        .exempt_for(exemption)
        .require(started == expected, format_args!("{name} has started {started} of {expected} tasks in a minute"));

    for process in earlier {
        let is_replaced = overlap_of(service) == Some(Overlap::Replace);
        let has_timeout = service.labels().contains_key(RUN_TIMEOUT_LABEL);
        let limit = if has_timeout { process.task().meta().created_at() + RUN_TIMEOUT } else { due };
        let stop_time = REACTION_TIME + view.world.routers.drain_time() + slack;
        let is_right = match is_replaced || has_timeout {
            true => !ran_at(process, limit + stop_time),
            false => !process.has_ended_as(End::Stopped),
        };
        findings.mark_if(is_replaced, Mark::RunReplaced);
        findings.check(Violation::RunOverlap).exempt_for(exemption).require(is_right, process);
    }
}

fn check_result(
    service: &Service,
    run: &JobRun,
    history: &Disturbances,
    view: ClusterView<'_>,
    findings: &mut CheckResults,
) {
    let started = UnixTime::from_ns(run.started_ns);
    let of_run = view.world.processes_of(service).filter(|process| process.task().run == run.number);
    let successes = of_run.filter(|process| process.has_ended_as(End::Succeeded)).unique_by(|process| process.slot());
    let has_succeeded = successes.count() >= view.wanted(service).max(1);
    let has_timed_out = service.labels().contains_key(RUN_TIMEOUT_LABEL) && view.now.since(started) >= RUN_TIMEOUT;
    findings.mark_if(has_timed_out, Mark::RunTimedOut);
    let is_true = match run.state() {
        JobRunState::Succeeded => has_succeeded,
        JobRunState::Failed => has_timed_out || !(has_succeeded || has_healthy_program(service)),
        JobRunState::Replaced => overlap_of(service) == Some(Overlap::Replace),
        JobRunState::Skipped | JobRunState::Missed | JobRunState::Running => return,
    };
    findings
        .check(Violation::RunResult)
        .exempt_for(disturbance(service, started, history, view))
        .require(is_true, format_args!("run {} of {} is {:?}", run.number, service.name(), run.state()));
}

fn disturbance(service: &Service, since: UnixTime, history: &Disturbances, view: ClusterView<'_>) -> Option<Exemption> {
    let since = since - REACTION_TIME;
    // A run goes on while its task waits for a restart.
    let has_gone_on = |number: u64| {
        let mut runs = service.runs().runs.iter().filter(|run| run.number == number);
        runs.any(|run| run.state() == JobRunState::Running || run.ended_ns >= since.as_ns())
    };
    let has_failed = |process: &TaskProcess| {
        let Some((at, end)) = process.end else { return false };
        !matches!(end, End::Succeeded | End::Stopped) && (at >= since || has_gone_on(process.task().run))
    };
    // Tasks of an earlier version may still belong to a run.
    let is_former = |process: &TaskProcess| {
        process.task().spec_version != service.spec_version && (process.runs() || process.has_ended_after(since))
    };
    let has_changed = service.revision_ns >= since.as_ns() && service.revision_ns > service.meta().created_ns;
    let lacked_room = has_limits(service) && history.was_blocked(service, since);
    let was_usable = |name: &str| {
        let joined_at = view.state.node(NodeId::new(name)).map(|node| node.meta().created_at());
        view.is_usable(name, since) && joined_at <= Some(since.max(service.meta().created_at()))
    };
    let may_lack_node = lacked_room || !view.allowed_nodes(service).any(was_usable);
    let has_new_slot = service.is_global() && view.state.nodes().any(|node| node.meta().created_at() >= since);
    (has_changed || view.world.processes_of(service).any(is_former))
        .then_some(Exemption::Request)
        .or(has_new_slot.then_some(Exemption::NodeUpdate))
        .or_else(|| history.disturbance(service, since, view))
        .or_else(|| history.start_failure(service, since, view))
        .or(view.world.processes_of(service).any(has_failed).then_some(Exemption::Kill))
        .or((may_lack_node || history.was_any_node_updated(since)).then_some(Exemption::NoRoom))
}

fn last_full_minute(moment: UnixTime) -> UnixTime {
    UnixTime::from_ns(moment.as_ns() - moment.as_ns() % (60 * NS_PER_SECOND))
}
