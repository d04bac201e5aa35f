//! Finds the transitions of `Task.health` that need the time or the policies of a service, and has all their timeouts.
//! `manager/state/src/health.rs` has the table of all transitions.
//!
//! A task *serves* from the report that it is ready. It is *verified* when it has served for the monitoring period, and
//! its node has sent a heartbeat after that: a node that has just died reports no failure.
//!
//! A *failed check* shows that a running task does not do its work: it fails the probes of its node, a router
//! reproduces a regression there, or one of its processes is killed for memory. The successor of a healthy task
//! does not serve while it fails a check, and has failed if that lasts.

use std::ops::{ControlFlow, Range};
use std::time::Duration;

use skep_common::phrases::NO_VERIFY_HINT;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    FailedCheck, FailureAction, FailureReason, HealthState, Node, NodeState, Regression, ReplacementCause,
    RestartCondition, Service, Task, TaskChange, TaskState, TaskStatus, TrafficState,
};
use skep_state::State;

use crate::defaults;
use crate::facts::{ReplayResults, has_memory_kill};
use crate::nodes::{HEARTBEAT_POLL_INTERVAL, REPORT_DELAY, first_reports_within, is_lost, is_silent, node_state};
use crate::rollout::{self, Rollout};
use crate::round::draft::Draft;
use crate::round::inputs::LeaderTime;

/// How long a node may take to get the images: 10 GB at 50 Mbit/s. The old task serves meanwhile.
pub const IMAGE_TIMEOUT: Duration = Duration::from_mins(30);
/// How long a task may fail a check that a slow start explains.
pub const START_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a task may answer with errors where its predecessor does not. Other services may still be updated.
const ERRORS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after the monitoring period the replays of routers may delay a verification. A node could claim them for
/// ever.
const REPLAY_TIMEOUT: Duration = Duration::from_mins(1);
/// The monitoring period of the tasks that follow a verified canary, unless the user has chosen one.
const AFTER_CANARY_MONITOR: Duration = Duration::from_secs(2);
/// The error of a task with [`FailedCheck::Memory`].
pub const MEMORY_KILL: &str = "task: out of memory: one of its processes was killed";
/// How long a rollout waits for the reports of a node. A node can stay slow for ever.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(15);
/// For how long the changes of a node may delay a verification. It could change its description for ever.
const MAX_REPORT_DELAY: Duration = Duration::from_secs(30);
/// A program that exits with 0 sooner has done no work: it lacks a command, or has put itself into the background.
const MIN_WORK: Duration = Duration::from_secs(1);

/// Proposes the results and failure reasons that are due.
pub fn run(draft: &mut Draft<'_>) {
    let view = draft.state.clone();
    for (id, tasks) in view.unverified_tasks() {
        let Some(service) = view.service(id) else { continue };
        // The new tasks of a rollout can fail a check at any time. Others only wait, and are due in this order.
        let has_checks = Rollout::of(&service) != Rollout::Done;
        for task in tasks {
            if advance(draft, &view, &service, task).is_break() && !has_checks {
                break;
            }
        }
    }
}

/// Breaks if the task is monitored, and not due yet.
fn advance(draft: &mut Draft<'_>, view: &State, service: &Service, task: &Task) -> ControlFlow<()> {
    let change = TaskChange { id: task.id.clone(), ..TaskChange::default() };
    if let Some(failure_reason) = next_failure_reason(view, service, task, draft.now) {
        draft.change_task(TaskChange { failure_reason: Some(failure_reason.into()), ..change });
        return ControlFlow::Continue(());
    }
    if task.health() == HealthState::Monitoring {
        let monitored_until = task.serving_since() + monitoring_period(view, service, task);
        if comparison(view, service, task).is_running && !has_passed(draft, monitored_until + REPLAY_TIMEOUT) {
            return ControlFlow::Continue(());
        }
        match confirmation(draft, view, task, task.serving_since()..monitored_until) {
            Confirmation::Received => {}
            Confirmation::Expected => return ControlFlow::Break(()),
            Confirmation::NodeAway => return ControlFlow::Continue(()),
        }
        draft.change_task(TaskChange { verified: true, ..change });
    } else if has_done_its_work(view, service, task, wall_time(draft, draft.inputs.elected_at)) {
        draft.change_task(TaskChange { health: Some(HealthState::Completed.into()), ..change });
    } else if task.health() == HealthState::Failing {
        if has_failed_for_too_long(draft, view, task) {
            draft.change_task(TaskChange { health: Some(HealthState::ChecksFailed.into()), ..change });
        }
    } else if task.health() == HealthState::Starting && task.awaits_images() {
        let placed_at = UnixTime::from_ns(task.replaces().placed_ns).max(task.meta().created_at());
        if has_passed(draft, placed_at + IMAGE_TIMEOUT) {
            draft.change_task(TaskChange { health: Some(HealthState::ImageUnavailable.into()), ..change });
        }
    }
    ControlFlow::Continue(())
}

fn monitoring_period(state: &State, service: &Service, task: &Task) -> Duration {
    let monitor = rollout::config(service).monitor();
    let is_verified_canary =
        |other: &Task| other.is_canary && other.is_verified() && other.spec_version == task.spec_version;
    let follows_canary = !task.is_canary
        && task.replaces().cause() == ReplacementCause::Update
        && monitor == defaults::MONITOR
        && rollout::is_automatic(state, service)
        && state.tasks_of_service(service.id()).any(|other| is_verified_canary(other));
    if follows_canary { AFTER_CANARY_MONITOR } else { monitor }
}

/// What the routers report about a canary. Empty for other tasks, and if the user has overruled it.
pub fn comparison<'a>(state: &'a State, service: &Service, task: &Task) -> ReplayResults<'a> {
    if traffic_state(task) != TrafficState::Canary || service.skips_verification {
        return ReplayResults::default();
    }
    ReplayResults::of(state, |report| report.task_id == task.id)
}

/// Only the node can tell that its probes still fail. Regressions and kills for memory need no confirmation.
fn has_failed_for_too_long(draft: &mut Draft<'_>, view: &State, task: &Task) -> bool {
    let deadline = failed_check_deadline(task, None);
    match task.active_failure_reason() {
        Some(_) => has_passed(draft, deadline),
        None => confirmation(draft, view, task, task.health_since()..deadline) == Confirmation::Received,
    }
}

/// Wakes the planner at the deadline if that is still to come.
fn has_passed(draft: &mut Draft<'_>, deadline: UnixTime) -> bool {
    if draft.now < deadline {
        draft.wake_at(deadline);
    }
    deadline <= draft.now
}

/// Whether the stored status of a task is known to have held for a whole period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Confirmation {
    /// Its node has sent a heartbeat after the period.
    Received,
    /// Not yet. The planner is woken when the heartbeat is due.
    Expected,
    /// Its node does not report, so the status may be outdated.
    NodeAway,
}

fn confirmation(draft: &mut Draft<'_>, view: &State, task: &Task, period: Range<UnixTime>) -> Confirmation {
    let reporting = view.node_of(task).filter(|node| node_state(node) == NodeState::Ready && !is_silent(node));
    let Some(node) = reporting else { return Confirmation::NodeAway };
    let due = reported_at(draft, &node, period);
    let heard = draft.inputs.heartbeats.get(node.id()).map(|beat| wall_time(draft, beat.at));
    if heard >= Some(due) {
        return Confirmation::Received;
    }
    draft.wake_at(due.max(draft.now + HEARTBEAT_POLL_INTERVAL));
    Confirmation::Expected
}

/// Whether a task has exited with 0 by design. The first row that applies decides:
///
/// | the task | by design |
/// |---|---|
/// | ended within the monitoring period, as a server or [after a program that keeps running](may_complete) | no |
/// | is not restarted after an exit with 0 | yes |
/// | belongs to a [server](is_server), or ran for less than [`MIN_WORK`] | no |
/// | otherwise | yes |
fn has_done_its_work(state: &State, service: &Service, task: &Task, elected_at: UnixTime) -> bool {
    if task.observed() != TaskState::Complete {
        return false;
    }
    let served = (task.serving_ns != 0).then(|| task.meta().updated_at().since(task.serving_since()));
    // The time of the report says nothing about the time of the exit if the node or the leader has been away.
    let connected_since = state.node_of(task).map(|node| node.state_since().max(elected_at));
    let is_reported_promptly = connected_since.is_some_and(|since| since <= task.serving_since());
    let has_outlived_monitor = is_reported_promptly && served >= Some(rollout::config(service).monitor());
    let was_monitored = task.is_verified() || has_outlived_monitor;
    if !was_monitored && (is_server(service) || !may_complete(task)) {
        return false;
    }
    let is_restarted = service.spec().task().restart().condition() == RestartCondition::Any;
    !is_restarted || (!is_server(service) && served >= Some(MIN_WORK))
}

/// Whether clients expect the tasks of a service at a published port or a host name, so that they must keep running.
pub fn is_server(service: &Service) -> bool {
    !service.spec().endpoint().ports.is_empty() || service.spec().task_http_port().is_some()
}

/// Whether an early exit with 0 may be by design. It is not if the task replaces a program that keeps running, or is a
/// canary beside one: such a new version is usually broken. One that [has worked before](rollout::has_worked_before)
/// may exit.
pub fn may_complete(task: &Task) -> bool {
    task.replaces.as_ref().map_or(!task.is_canary, |replaces| replaces.may_complete)
}

/// Whether the stop of a task would take a replica away. Unlike [`Task::serves`], this is false if its node is down.
pub fn is_available(state: &State, task: &Task) -> bool {
    task.is_ready() && !is_lost(state, task)
}

/// Whether a task runs, and is ready or has become unhealthy since.
pub fn has_been_ready(task: &Task) -> bool {
    task.observed() == TaskState::Running && (!task.status().unready || task.status().unhealthy)
}

/// When a task has failed a check for too long. `timeout`: the user's own time for a start.
pub fn failed_check_deadline(task: &Task, timeout: Option<Duration>) -> UnixTime {
    let (failed_check, since) = match task.active_failure_reason() {
        Some(failure_reason) => (failure_reason.failed_check(), UnixTime::from_ns(failure_reason.since_ns)),
        None if task.serving_ns != 0 => (task.reported_failed_check(), task.serving_since()),
        None => (task.reported_failed_check(), task.health_since()),
    };
    match failed_check {
        FailedCheck::Memory => since,
        // Without a predecessor to compare with, its database may only be starting.
        FailedCheck::Errors if task.must_pass_checks() => since + ERRORS_TIMEOUT,
        FailedCheck::Errors | FailedCheck::Unresponsive | FailedCheck::None => since + timeout.unwrap_or(START_TIMEOUT),
    }
}

/// Which requests a ready task gets. A failure reason does not change that: only further replays can end it.
pub fn traffic_state(task: &Task) -> TrafficState {
    match task.http_port {
        Some(_) if task.reported_failed_check() != FailedCheck::None => TrafficState::LastResort,
        Some(_) if task.is_canary && !task.is_verified() => TrafficState::Canary,
        _ => TrafficState::Regular,
    }
}

/// When a rollout stops waiting for the verification of a task whose node is silent.
pub fn silence_deadline(state: &State, service: &Service, task: &Task) -> Option<UnixTime> {
    let is_awaited = !task.is_verified() && state.node_of(task).is_some_and(|node| is_silent(&node));
    is_awaited.then(|| task.meta().updated_at() + rollout::config(service).monitor() + SILENCE_TIMEOUT)
}

/// Whether a new task stays out of the balancers although its node reports that its readiness timeout has ended: it has
/// a failed check, and other tasks of its service work. Otherwise it would get requests, and take the place of a task
/// that answers them.
pub fn stays_unready(state: &State, task: &Task, reported: &TaskStatus) -> bool {
    if task.is_ready() || reported.failed_check() == FailedCheck::None {
        return false;
    }
    state.service(task.service_id()).is_some_and(|service| {
        Rollout::of(&service) != Rollout::Done
            && rollout::config(&service).failure_action() != FailureAction::Continue
            && state.tasks_of_service(service.id()).any(|other| other.is_ready() && !other.has_failed_check())
    })
}

/// The failure reason of a task that follows from the facts of nodes. `None`: it stays as it is.
fn next_failure_reason(state: &State, service: &Service, task: &Task, now: UnixTime) -> Option<FailureReason> {
    // The reports may end only because the old tasks have stopped, or a router has restarted.
    let is_final = task.active_failure_reason().is_some() && failed_check_deadline(task, None) <= now;
    if is_final || task.observed() != TaskState::Running {
        return None;
    }
    let found = task.must_pass_checks().then(|| failed_check_in_facts(state, service, task)).flatten();
    let next = match (found, task.failure_reason.as_deref()) {
        (Some((failed_check, error)), Some(last)) if last.failed_check() == failed_check => {
            FailureReason { error, has_ended: false, ..last.clone() }
        }
        (Some((failed_check, error)), _) => {
            FailureReason { failed_check: failed_check.into(), error, since_ns: now.as_ns(), has_ended: false }
        }
        (None, last) => FailureReason { has_ended: true, ..last?.clone() },
    };
    (task.failure_reason.as_deref() != Some(&next)).then_some(next)
}

fn failed_check_in_facts(state: &State, service: &Service, task: &Task) -> Option<(FailedCheck, String)> {
    if has_memory_kill(state, task) {
        return Some((FailedCheck::Memory, MEMORY_KILL.to_owned()));
    }
    let regression = comparison(state, service, task).regression(|node| task.node_id() == Some(node))?;
    let (outcome, former) = (Regression::describe(&regression.route, regression.status), regression.reference_status);
    let error = format!("task: {outcome} on the new version ({former} on the current one); {NO_VERIFY_HINT}");
    Some((regression.failed_check(), error))
}

/// A heartbeat from this time on confirms the status of a task for a period. After a time without heartbeats, a session
/// or a leader, the reports of a node may follow its first heartbeat.
fn reported_at(draft: &Draft<'_>, node: &Node, period: Range<UnixTime>) -> UnixTime {
    let Range { start: since, end } = period;
    let resumed_at = draft.inputs.heartbeats.get(node.id()).map(|beat| wall_time(draft, beat.resumed_at));
    let changed_at = node.meta().updated_at().max(resumed_at.unwrap_or_default());
    let elected_at = wall_time(draft, draft.inputs.elected_at);
    let latest = end.max(node.status().since()) + MAX_REPORT_DELAY;
    let after_return = (since < changed_at).then(|| latest.min(changed_at + REPORT_DELAY));
    let after_election = (since < elected_at).then(|| elected_at + first_reports_within(&draft.state));
    after_return.into_iter().chain(after_election).fold(end, UnixTime::max)
}

fn wall_time(draft: &Draft<'_>, time: LeaderTime) -> UnixTime {
    draft.now - draft.inputs.now.since(time)
}

/// The state of a task as clients see it. As in Docker, a task is `Running` only once it has been ready.
pub fn shown_state(task: &Task) -> TaskState {
    match task.observed() {
        TaskState::Running if !has_been_ready(task) => TaskState::Starting,
        state => state,
    }
}
