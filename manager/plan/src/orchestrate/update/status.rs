//! Changes `Service.update_status` when an update starts, fails or ends.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{FailureAction, Service, UpdateConfig, UpdateState, UpdateStatus};

use super::survey::Survey;
use crate::access::revoked;
use crate::nodes::{HEARTBEAT_POLL_INTERVAL, REPORT_DELAY, first_reports_within, is_unconfirmed, reported_until};
use crate::round::draft::Draft;
use crate::validate;

/// How long an update waits for the reports of a node. A node can stay slow for ever.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(15);

/// How an update ends that has nothing more to replace.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub(super) rollback: bool,
    /// Number of slots for whose new task there is no node.
    pub(super) without_node: usize,
    /// The update has to continue when there are nodes.
    pub(super) is_unfinished: bool,
}

/// Whether an update or a rollback is paused only because no node is suitable for its remaining tasks. It continues by
/// itself.
///
/// An update that has paused after a failure has no time of completion.
pub fn waits_for_nodes(status: &UpdateStatus) -> bool {
    matches!(status.state(), UpdateState::Paused | UpdateState::RollbackPaused) && status.completed_ns != 0
}

/// Starts an update, or continues one that waited for nodes. Failures before this moment do not count.
pub(super) fn start(draft: &mut Draft<'_>, service: &Service, rollback: bool) {
    let state = if rollback { UpdateState::RollbackStarted } else { UpdateState::Updating };
    let message = format!("{} in progress", word(rollback));
    let status = UpdateStatus { state: state.into(), started_ns: draft.now.as_ns(), completed_ns: 0, message };
    put(draft, service, status);
}

/// Rolls the update back if the failure action says so, and pauses it otherwise. `cause` continues "update paused".
pub(super) fn fail(draft: &mut Draft<'_>, service: &Arc<Service>, config: &UpdateConfig, rollback: bool, cause: &str) {
    let may_return = service.previous_spec.as_ref().is_some_and(|spec| revoked::check(&draft.state, spec).is_ok());
    match config.failure_action() {
        FailureAction::Rollback if !rollback && may_return => {
            let message = format!("update rolled back {cause}");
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
            draft.put_service(next);
        }
        FailureAction::Pause | FailureAction::Rollback | FailureAction::Continue => {
            let message = format!("{} paused {cause}", word(rollback));
            let started_ns = service.update_status().started_ns;
            put(draft, service, UpdateStatus { state: paused(rollback).into(), started_ns, completed_ns: 0, message });
        }
    }
}

/// Ends the update when the last new task has run for the monitoring period.
pub(super) fn end(draft: &mut Draft<'_>, service: &Service, survey: &Survey, config: &UpdateConfig, end: End) {
    let period = if config.failure_action() == FailureAction::Continue { Duration::ZERO } else { config.monitor() };
    if survey.last_ready + period > draft.now {
        return draft.wake_at(survey.last_ready + period);
    }
    // The rest depends on heartbeats, which are not in the state.
    draft.look_again();
    // A node that has just been lost still counts as ready.
    let ready = || draft.state.tasks_of_service(service.id()).filter(|task| task.is_ready());
    let is_behind = |node| reported_until([&node].into_iter(), &draft.inputs, draft.now) < survey.last_ready + period;
    if !period.is_zero() && ready().filter_map(|task| draft.state.node_of(task)).any(is_behind) {
        return draft.wake_at(draft.now + HEARTBEAT_POLL_INTERVAL);
    }
    // Last, because it reads all tasks of the service.
    if let Some(until) = reported_at(draft, service, period).filter(|until| *until > draft.now) {
        return draft.wake_at(until);
    }
    let (what, count) = (word(end.rollback), end.without_node);
    let lack = format!("no node is suitable for {count} new {}", if count == 1 { "task" } else { "tasks" });
    let completed = if end.rollback { UpdateState::RollbackCompleted } else { UpdateState::Completed };
    let (state, message) = match count {
        0 => (completed, format!("{what} completed")),
        _ if end.is_unfinished => (paused(end.rollback), format!("{what} paused: {lack}; it continues when one is")),
        _ => (completed, format!("{what} completed, but {lack}")),
    };
    let (started_ns, completed_ns) = (service.update_status().started_ns, draft.now.as_ns());
    put(draft, service, UpdateStatus { state: state.into(), started_ns, completed_ns, message });
}

/// By when the nodes have reported the new tasks that failed while there was no leader or no session.
fn reported_at(draft: &Draft<'_>, service: &Service, period: Duration) -> Option<UnixTime> {
    if period.is_zero() {
        return None;
    }
    let (state, started) = (&draft.state, service.update_status().started_at());
    let new =
        state.tasks_of_service(service.id()).filter(|task| task.is_ready() && task.meta().created_at() >= started);
    let of_nodes = new.filter_map(|task| {
        let ready_at = task.meta().updated_at();
        let changed_at =
            if is_unconfirmed(state, task, period) { draft.now } else { state.node_of(task)?.meta().updated_at() };
        (changed_at > ready_at).then(|| (changed_at + REPORT_DELAY).min(ready_at + period + SILENCE_TIMEOUT))
    });
    let elected_at = draft.now - draft.inputs.now.since(draft.inputs.elected_at);
    of_nodes.max().max((started < elected_at).then(|| elected_at + first_reports_within(state)))
}

fn word(rollback: bool) -> &'static str {
    if rollback { "rollback" } else { "update" }
}

fn paused(rollback: bool) -> UpdateState {
    if rollback { UpdateState::RollbackPaused } else { UpdateState::Paused }
}

fn put(draft: &mut Draft<'_>, service: &Service, status: UpdateStatus) {
    // An earlier step of this round may have changed the service.
    let Some(current) = draft.state.service(service.id()) else { return };
    // After a failure, a task that is stopping still has its successor placed on the prepared node.
    let preparation = current.preparation.clone().filter(|_| status.completed_ns == 0);
    draft.put_service(Service { update_status: Some(status), preparation, ..current.as_ref().clone() });
}
