//! Decides whether a task is healthy. Rollouts, deployments and clients read this answer.
//!
//! A task *serves* from the report that it is ready. It is *verified* when it has served for the monitoring period, and
//! its node has sent a heartbeat after that: a node that has just died reports no failure. The result is stored, so it
//! outlasts the leader and the task.
//!
//! A *failed check* shows that a running task does not do its work: it fails the probes of its node, routers see more
//! errors there than at the old tasks, or one of its processes is killed for memory. The successor of a healthy task
//! does not serve while it fails a check, and has failed if that lasts.

use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{
    FailedCheck, FailureAction, FailureReason, Node, NodeState, Service, Task, TaskChange, TaskState, TaskStatus,
    TrafficState,
};
use skep_state::State;

use crate::facts::{are_credible, failed_requests, has_memory_kill};
use crate::nodes::{HEARTBEAT_POLL_INTERVAL, REPORT_DELAY, first_reports_within, is_lost, is_silent, node_state};
use crate::rollout::{self, Rollout};
use crate::round::draft::Draft;

/// How long a node may take to get the images: 10 GB at 50 Mbit/s. The old task serves meanwhile.
pub const IMAGE_TIMEOUT: Duration = Duration::from_mins(30);
/// How long a task may fail a check that a slow start explains.
const START_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a task may answer with errors where its predecessor does not. Other services may still be updated.
const ERRORS_TIMEOUT: Duration = Duration::from_secs(10);
/// The error of a task with [`FailedCheck::Memory`].
pub const MEMORY_KILL: &str = "task: out of memory: one of its processes was killed";
/// How long a change waits for the reports of a node. A node can stay slow for ever.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(15);
/// So many failures in a row are a crash loop. The first ones may only show that a dependency was not ready.
pub const CRASH_LOOP: u64 = 3;
/// For how long the changes of a node may delay a verification. It could change its description for ever.
const MAX_REPORT_DELAY: Duration = Duration::from_secs(30);

/// What a task has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verification {
    /// Nothing yet. With a deadline, it has failed then.
    Starting(Option<UnixTime>),
    /// It is ready, but not for long enough.
    Serving,
    /// Its specification is good. A later end does not change that.
    Verified,
    /// It has failed at this time, before it was verified.
    Failed(VerificationFailure, UnixTime),
    /// It was stopped or lost before it could show anything.
    Lost,
}

/// How a task has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerificationFailure {
    /// Its node has not got the image.
    Image,
    /// It runs, and has failed a check for too long.
    FailedCheck,
    /// It has ended by itself.
    Ended,
}

/// The verification state of a task.
pub fn of(task: &Task, now: UnixTime) -> Verification {
    let changed_at = task.meta().updated_at();
    let until = |deadline: UnixTime, failure| match deadline {
        deadline if now < deadline => Verification::Starting(Some(deadline)),
        deadline => Verification::Failed(failure, deadline),
    };
    match task.observed() {
        _ if is_verified(task) => Verification::Verified,
        _ if task.deregistered_version != 0 => Verification::Lost,
        _ if task.image_pull_failed => Verification::Failed(VerificationFailure::Image, changed_at),
        state if task.has_failed() || state == TaskState::Complete => {
            Verification::Failed(VerificationFailure::Ended, changed_at)
        }
        state if state.is_terminal() => Verification::Lost,
        _ if serves(task) => Verification::Serving,
        _ if task.has_failed_check() => until(failed_check_deadline(task, None), VerificationFailure::FailedCheck),
        state if task.is_prepared() && task.occupies_node() && state < TaskState::Ready => {
            let placed_at = UnixTime::from_ns(task.replaces().placed_ns).max(task.meta().created_at());
            until(placed_at + IMAGE_TIMEOUT, VerificationFailure::Image)
        }
        _ => Verification::Starting(None),
    }
}

/// Whether a task is [`Verification::Verified`].
pub fn is_verified(task: &Task) -> bool {
    task.verified || (task.counts_as_running() && task.serving_ns == 0)
}

/// Whether a task does its work now.
pub fn serves(task: &Task) -> bool {
    task.is_ready() && !(task.has_failed_check() && must_pass_checks(task) && !task.verified)
}

/// Whether a task is compared with one that has worked: its predecessor, or one in another slot.
fn must_pass_checks(task: &Task) -> bool {
    task.replaces().must_pass_checks || task.is_canary
}

/// Whether the stop of a task would take a replica away. Unlike [`serves`], this is false if its node is down.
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
        None if task.failed_check_ns != 0 => (task.reported_failed_check(), UnixTime::from_ns(task.failed_check_ns)),
        None => (task.reported_failed_check(), task.meta().updated_at()),
    };
    match failed_check {
        FailedCheck::Memory => since,
        // Without a predecessor to compare with, its database may only be starting.
        FailedCheck::Errors if must_pass_checks(task) => since + ERRORS_TIMEOUT,
        FailedCheck::Errors | FailedCheck::Unresponsive | FailedCheck::None => since + timeout.unwrap_or(START_TIMEOUT),
    }
}

/// Which requests a ready task gets. A failure reason does not change that: only further requests can end it.
pub fn traffic_state(task: &Task) -> TrafficState {
    match task.http_port {
        Some(_) if task.reported_failed_check() != FailedCheck::None => TrafficState::LastResort,
        Some(_) if task.is_canary && !task.verified => TrafficState::Canary,
        _ => TrafficState::Regular,
    }
}

/// How many tasks have failed in the slot before this one. A health check may need longer than a short run to fail.
pub fn failures_before(task: &Task) -> u64 {
    let history = task.history();
    u64::from(history.short_runs).max(if task.replaces().worked { 0 } else { history.restarts })
}

/// Whether so many tasks have failed before this one that nobody should wait for it.
pub fn is_in_crash_loop(task: &Task) -> bool {
    failures_before(task) >= CRASH_LOOP
}

/// When a change stops waiting for the verification of a task whose node is silent.
pub fn silence_deadline(state: &State, service: &Service, task: &Task) -> Option<UnixTime> {
    let is_awaited = !is_verified(task) && state.node_of(task).is_some_and(|node| is_silent(&node));
    is_awaited.then(|| task.meta().updated_at() + rollout::config(service).monitor() + SILENCE_TIMEOUT)
}

/// Whether a new task stays out of the balancers although its node reports that its readiness timeout has ended: it has
/// a failed check, and other tasks of its service work. Otherwise it would get requests, and take the place of a task
/// that answers them.
pub fn stays_unready(state: &State, task: &Task, reported: &TaskStatus) -> bool {
    if task.is_ready() || reported.failed_check().unwrap_or_default() == FailedCheck::None {
        return false;
    }
    state.service(task.service_id()).is_some_and(|service| {
        Rollout::of(&service) != Rollout::Done
            && rollout::config(&service).failure_action() != FailureAction::Continue
            && state.tasks_of_service(service.id()).any(|other| other.is_ready() && !other.has_failed_check())
    })
}

/// Marks the tasks that are due as verified. Those of a service are marked in order, so a round reads one task that has
/// to wait.
pub fn run(draft: &mut Draft<'_>) {
    let view = draft.state.clone();
    for (id, tasks) in view.unverified_tasks() {
        let Some(service) = view.service(id) else { continue };
        let monitor = rollout::config(&service).monitor();
        for task in tasks {
            if let Some(failure_reason) = next_failure_reason(&view, task, draft.now) {
                draft.change_task(TaskChange {
                    id: task.id.clone(),
                    failure_reason: Some(failure_reason.into()),
                    ..TaskChange::default()
                });
                continue;
            }
            let reporting = view.node_of(task).filter(|node| node_state(node) == NodeState::Ready && !is_silent(node));
            let Some(node) = reporting.filter(|_| serves(task)) else { continue };
            let due = reported_at(draft, &node, task.serving_since(), monitor);
            let heard = draft.inputs.heartbeats.get(node.id()).map(|beat| draft.now - draft.inputs.now.since(beat.at));
            if heard < Some(due) {
                draft.wake_at(due.max(draft.now + HEARTBEAT_POLL_INTERVAL));
                break;
            }
            draft.change_task(TaskChange { id: task.id.clone(), verified: true, ..TaskChange::default() });
        }
    }
}

/// The failure reason of a task that follows from the facts of nodes. `None`: it stays as it is.
fn next_failure_reason(state: &State, task: &Task, now: UnixTime) -> Option<FailureReason> {
    // The reports may end only because the old tasks have stopped, or a router has restarted.
    if task.active_failure_reason().is_some() && failed_check_deadline(task, None) <= now {
        return None;
    }
    let found = must_pass_checks(task).then(|| failed_check_in_facts(state, task)).flatten();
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

fn failed_check_in_facts(state: &State, task: &Task) -> Option<(FailedCheck, String)> {
    if has_memory_kill(state, task) {
        return Some((FailedCheck::Memory, MEMORY_KILL.to_owned()));
    }
    let reports = (traffic_state(task) == TrafficState::Canary)
        .then(|| failed_requests(state).filter(|report| report.fault.task_id == task.id))?;
    let reports: Vec<_> = reports.collect();
    let credible = are_credible(state, &reports, |node| task.node_id() == Some(node));
    let worst = reports.iter().filter(|_| credible).max_by_key(|report| FailedCheck::of_status(report.fault.status))?;
    let error = format!("task: requests {} on the new version (they succeed on the current one)", worst.outcome());
    Some((FailedCheck::of_status(worst.fault.status), error))
}

/// A heartbeat from this time on shows that a task has served for `monitor`. After a time without a session or without
/// a leader, the reports of a node may follow its first heartbeat.
fn reported_at(draft: &Draft<'_>, node: &Node, since: UnixTime, monitor: Duration) -> UnixTime {
    let (end, changed_at) = (since + monitor, node.meta().updated_at());
    let elected_at = draft.now - draft.inputs.now.since(draft.inputs.elected_at);
    let latest = end.max(node.status().since()) + MAX_REPORT_DELAY;
    let after_return = (since < changed_at).then(|| latest.min(changed_at + REPORT_DELAY));
    let after_election = (since < elected_at).then(|| elected_at + first_reports_within(&draft.state));
    after_return.into_iter().chain(after_election).fold(end, UnixTime::max)
}

/// The state of a task as clients see it. As in Docker, a task is `Running` only once it has been ready.
pub fn shown_state(task: &Task) -> TaskState {
    match task.observed() {
        TaskState::Running if !has_been_ready(task) => TaskState::Starting,
        state => state,
    }
}
