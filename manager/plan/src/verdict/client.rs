//! Puts the verdict into words for a client that waits for its change of one service. Called by the cluster API.

use std::time::Duration;

use skep_common::Hinted;
use skep_domain::defaults;
use skep_domain::nodes::{is_lost, is_silent};
use skep_domain::verification::shown_state;
use skep_proto::time::UnixTime;
use skep_proto::v1::{FailedCheck, Service, ServiceProgress, Task, TaskProgress, TaskState};
use skep_state::State;

use super::{AwaitedChange, Problem, Verdict};
use crate::orchestrate::settle::STOP_TIMEOUT;
use crate::progress;

/// The progress of the last change of a service. It is `converged` or `stopped` when the verdict is final.
pub fn progress(state: &State, service: &Service, now: UnixTime) -> ServiceProgress {
    let progress = progress::of(state, service);
    let change = AwaitedChange {
        made_at: UnixTime::from_ns(service.revision_ns),
        affects_service: true,
        // Rebalancing begins without a new revision.
        waits_from: service.meta().updated_at(),
        ..AwaitedChange::none(now)
    };
    let problem = match super::of(state, service, &progress, change, now) {
        Verdict::Pending { .. } if progress.converged => {
            return ServiceProgress { converged: false, monitoring: true, ..progress };
        }
        Verdict::Pending { .. } => return progress,
        Verdict::Succeeded { .. } => return with_surplus(state, service, progress, now),
        Verdict::Incomplete(problem) | Verdict::Unconfirmed(problem) | Verdict::Failed(problem) => problem,
    };
    let stopped = match problem {
        // The progress has these already.
        Problem::RolledBack | Problem::Stopped | Problem::Unscheduled => return progress,
        Problem::CrashLoop => crash_loop(state, service),
        Problem::FailedCheck(task) => failed_check(service, task),
        Problem::Stalled { timeout, task } => stalled(state, service, timeout, task),
    };
    ServiceProgress { stopped, converged: false, monitoring: false, tasks: Vec::new(), ..progress }
}

/// Unlike a deployment, a client also waits for the end of surplus tasks on silent nodes.
fn with_surplus(state: &State, service: &Service, progress: ServiceProgress, now: UnixTime) -> ServiceProgress {
    let is_awaited = |task: &&Task| task.deregistered_ns >= service.revision_ns && !is_lost(state, task);
    let Some(task) = progress::surplus(state, service).find(is_awaited) else { return progress };
    let Some(node) = state.node_of(task) else { return progress };
    let error = format!("node {} is unresponsive: task {} may still be running", node.name(), task.name);
    if now.since(task.deregistered_at()) > STOP_TIMEOUT + defaults::stop_grace(service) {
        return ServiceProgress { converged: false, stopped: error, ..progress };
    }
    let shown = TaskProgress { slot: task.slot.max(1), state: task.status().state, error, name: String::new() };
    ServiceProgress { converged: false, tasks: vec![shown], ..progress }
}

fn crash_loop(state: &State, service: &Service) -> String {
    let text = "the service is in a crash loop; the cluster keeps restarting it";
    let has = |end: TaskState| state.tasks_of_service(service.id()).any(|task| task.observed() == end);
    if has(TaskState::Failed) || has(TaskState::Rejected) {
        return text.to_owned();
    }
    let (why, hint) = if has(TaskState::Complete) {
        (
            "its command exits with code 0, and the restart policy restarts it",
            "if it is meant to exit, make it a job: --mode replicated-job",
        )
    } else {
        ("cause unknown, because the task history limit is 0", "skep swarm update --task-history-limit 5")
    };
    format!("{text}\n{}", Hinted::new(why, hint))
}

fn failed_check(service: &Service, task: &Task) -> String {
    let (name, error) = (service.name(), task.error().trim_start_matches("task: "));
    let logs = format!("see \"skep service logs {name}\"");
    let hint = match task.reported_failed_check() {
        FailedCheck::Unresponsive => format!("it may just be slow to start; {logs}"),
        FailedCheck::Errors | FailedCheck::Memory | FailedCheck::None => logs,
    };
    Hinted::new(format!("task {name}.{} is running but unhealthy: {error}", task.slot.max(1)), hint).to_string()
}

fn stalled(state: &State, service: &Service, timeout: Duration, task: Option<&Task>) -> String {
    let name = service.name();
    let mut message = format!("service {name} made no progress for {} s", timeout.as_secs());
    if let Some(task) = task {
        message = format!("{message}: task {name}.{} {}", task.slot.max(1), where_it_hangs(state, task));
    }
    Hinted::new(message, format!("the cluster keeps trying; see \"skep service ps {name}\"")).to_string()
}

/// `is still pending: no suitable node`, for the task of [`Problem::Stalled`].
pub fn where_it_hangs(state: &State, task: &Task) -> String {
    if let Some(node) = state.node_of(task).filter(|node| is_silent(node)) {
        return format!("has an unknown status: node {} is unresponsive", node.name());
    }
    match task.status().error.as_str() {
        "" => format!("is still {}", shown_state(task).word()),
        error => format!("is still {}: {error}", shown_state(task).word()),
    }
}
