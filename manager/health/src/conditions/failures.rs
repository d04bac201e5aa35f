//! Records the last failures of each service, so that a crash is still explained when its task and its log are gone.
//! The leader proposes the actions together with the final statuses of the tasks.
//!
//! A service that fails again and again must neither fill the log nor displace the failure with which it began. So
//! writes have a budget, and repetitions are the first to be left out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_common::shortened;
use skep_proto::id::ServiceFailuresId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, ServiceFailures, TaskFailure, TaskState, TaskStatusReport};
use skep_state::State;

/// The most failures of a service. With their output, they have less than 40 kB.
const MAX_FAILURES: usize = 10;
/// The most services that no longer exist whose failures are kept.
const MAX_REMOVED_SERVICES: usize = 100;
/// The most characters of an error, and of the name of an image.
const MAX_TEXT_CHARS: usize = 400;
/// A failure with the error of the previous one repeats it, if it follows within this time.
const REPETITION_WINDOW: Duration = Duration::from_secs(600);
/// What one failure costs: in the long run, a service causes six writes a minute at most.
const COST: Duration = Duration::from_secs(10);
/// The cost that a service may owe, so that failures in quick succession are recorded. Repetitions may use only a part
/// of it, which leaves room for a different failure.
const BUDGET: Duration = Duration::from_secs(60);
const BUDGET_FOR_REPETITIONS: Duration = Duration::from_secs(30);

/// The actions that record the failures among checked reports. `state` does not contain these reports yet.
pub fn record(state: &State, reports: &[TaskStatusReport], now: UnixTime) -> Vec<Action> {
    let mut found: Vec<TaskFailure> = reports.iter().filter_map(|report| failure(state, report)).collect();
    // If the budget is not enough for all, it goes to those with a log.
    found.sort_by_key(|failure| (failure.output.is_empty(), failure.at_ns));
    let mut changed: BTreeMap<String, ServiceFailures> = BTreeMap::new();
    for failure in found {
        let name = failure.service_name.clone();
        let stored = state.service_failures(ServiceFailuresId::new(&name));
        let empty = ServiceFailures { id: name.clone(), ..ServiceFailures::default() };
        if let Some(next) = with_failure(changed.get(&name).or(stored.as_deref()).unwrap_or(&empty), failure, now) {
            changed.insert(name, next);
        }
    }
    let has_new_list = changed.values().any(|list| list.meta.is_none());
    let removals = if has_new_list { surplus_lists(state) } else { Vec::new() };
    changed.into_values().map(Action::put).chain(removals).collect()
}

/// The newest failure of these services, without its output: fewer users may read logs than conditions.
pub(super) fn newest<'a>(state: &State, service_names: impl Iterator<Item = &'a str>) -> Option<TaskFailure> {
    let lists = service_names.filter_map(|name| state.service_failures(ServiceFailuresId::new(name)));
    let list = lists.max_by_key(|list| list.failures.first().map(|failure| failure.at_ns))?;
    Some(TaskFailure { output: String::new(), ..list.failures.first()?.clone() })
}

/// The failure that a report announces. `None`: it announces something else, or is known already.
fn failure(state: &State, report: &TaskStatusReport) -> Option<TaskFailure> {
    let status = report.status.as_ref()?;
    if !matches!(status.state(), TaskState::Failed | TaskState::Rejected) {
        return None;
    }
    let task = state.task(report.task_id()).filter(|task| task.node_id == report.node_id)?;
    let service = state.service(task.service_id()).filter(|service| !service.is_hidden())?;
    let (node, spec) = (state.node_of(&task)?, state.spec_of(&task)?);
    let container = status.container.as_ref().filter(|_| !status.lost);
    (!task.observed().is_terminal()).then(|| TaskFailure {
        // The node's clock may be behind.
        at_ns: status.at_ns.max(task.meta().created_ns),
        task_id: task.id.clone(),
        task_name: super::subjects::task_name(state, &service, &task),
        service_name: service.name().to_owned(),
        node_id: node.id.clone(),
        node_name: node.name().to_owned(),
        image: shortened(&spec.container().image, MAX_TEXT_CHARS),
        exit_code: container.map_or(0, |container| container.exit_code),
        out_of_memory: container.is_some_and(|container| container.oom_killed),
        error: shortened(&status.error, MAX_TEXT_CHARS),
        output: report.last_output.clone(),
        repeated: false,
    })
}

/// The list with one more failure. `None`: it has the failure already, or the budget is used up.
fn with_failure(list: &ServiceFailures, mut failure: TaskFailure, now: UnixTime) -> Option<ServiceFailures> {
    let at = UnixTime::from_ns(failure.at_ns);
    let position = list.failures.iter().take_while(|other| other.at_ns > failure.at_ns).count();
    failure.repeated = list.failures.get(position).is_some_and(|previous| {
        previous.error == failure.error && at.since(UnixTime::from_ns(previous.at_ns)) < REPETITION_WINDOW
    });
    // A larger debt was written by a manager whose clock is ahead.
    let debt = Some(UnixTime::from_ns(list.paid_ns).since(now)).filter(|debt| *debt <= BUDGET).unwrap_or_default();
    let budget = if failure.repeated { BUDGET_FOR_REPETITIONS } else { BUDGET };
    if debt + COST > budget || list.failures.iter().any(|other| other.task_id == failure.task_id) {
        return None;
    }
    let mut next = ServiceFailures { paid_ns: (now + debt + COST).as_ns(), ..list.clone() };
    next.failures.insert(position, failure);
    if next.failures.len() > MAX_FAILURES {
        let oldest_repetition = next.failures.iter().rposition(|failure| failure.repeated).filter(|at| *at > 0);
        next.failures.remove(oldest_repetition.unwrap_or(MAX_FAILURES));
    }
    Some(next)
}

/// Removes the oldest lists of services that no longer exist.
fn surplus_lists(state: &State) -> Vec<Action> {
    let existing: BTreeSet<&str> = state.services().map(|service| service.name()).collect();
    let mut lists: Vec<_> = state.all_service_failures().filter(|list| !existing.contains(list.id.as_str())).collect();
    lists.sort_by_key(|list| Reverse(list.meta().version));
    lists.iter().skip(MAX_REMOVED_SERVICES).map(|list| Action::remove(list.id(), list.meta().version)).collect()
}
