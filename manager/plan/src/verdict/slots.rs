//! The verdict about the slots that a move or a drain has interrupted. Any specification will do for them, because a
//! rollout may be paused.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_domain::nodes::is_lost;
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{Service, Shortfall, Task};
use skep_state::State;

use super::{AwaitedChange, ChangedService};
use crate::orchestrate::restart::is_final;
use crate::{progress, schedule};

/// What a replicated service lacks in these slots, or in all. `None`: each has a healthy task, or one that has
/// succeeded. `since`: when they were interrupted.
pub(crate) fn shortfall(
    state: &State,
    service: &Service,
    slots: Option<&BTreeSet<u64>>,
    since: UnixTime,
    now: UnixTime,
) -> Option<Shortfall> {
    let Some(Mode::Replicated(replicated)) = service.spec().mode else { return None };
    // A single replica can have any slot.
    let slots = slots.filter(|_| replicated.replicas > 1);
    let is_included = |task: &&Task| slots.is_none_or(|slots| slots.contains(&task.slot));
    let tasks: Vec<&Task> = state.tasks_of_service(service.id()).map(Arc::as_ref).filter(is_included).collect();
    let newest = newest_by_slot(&tasks);

    let healthy = tasks.iter().filter(|task| task.is_healthy() && !is_lost(state, task));
    let succeeded = newest.values().filter(|task| is_final(service, task) && !task.has_failed());
    let served: BTreeSet<u64> = healthy.chain(succeeded).map(|task| task.slot).collect();
    let (running, wanted) = (served.len() as u64, slots.map_or(replicated.replicas, |slots| slots.len() as u64));
    if running >= wanted || service.removing {
        return None;
    }

    let unserved: Vec<&Task> = tasks.into_iter().filter(|task| !served.contains(&task.slot)).collect();
    let awaited: Vec<&Task> = newest.into_values().filter(|task| !served.contains(&task.slot)).collect();
    let change = AwaitedChange { affects_service: true, waits_from: since, ..AwaitedChange::none(now) };
    let changed = ChangedService { state, service, change, now };
    let has_stalled = changed.stall_deadline(unserved.iter().copied()) <= now;
    Some(Shortfall {
        service: service.name().to_owned(),
        running,
        wanted,
        reason: reason(state, service, &awaited, &unserved).unwrap_or_default(),
        is_stuck: has_stalled || lacks_node(state, &awaited) || awaited.iter().any(|task| has_failed(changed, task)),
    })
}

fn newest_by_slot<'a>(tasks: &[&'a Task]) -> BTreeMap<u64, &'a Task> {
    let mut newest: BTreeMap<u64, &Task> = BTreeMap::new();
    for task in tasks.iter().filter(|task| !task.withdrawn) {
        let known = newest.entry(task.slot).or_insert(task);
        if task.meta().created_ns > known.meta().created_ns {
            *known = task;
        }
    }
    newest
}

fn lacks_node(state: &State, awaited: &[&Task]) -> bool {
    let mut blocked = awaited.iter().filter(|task| task.is_blocked()).take(schedule::MAX_FORECASTS);
    blocked.any(|task| !schedule::runs_soon(state, task))
}

/// Whether the newest task of a slot has failed, and no other one follows soon.
fn has_failed(changed: ChangedService<'_>, task: &Task) -> bool {
    is_final(changed.service, task)
        || changed.keeps_failing(task)
        || progress::long_delay(task).is_some()
        || (task.occupies_node() && task.health().is_failure())
}

/// The error that best explains why slots do not serve. `tasks`: all of these slots.
fn reason(state: &State, service: &Service, awaited: &[&Task], tasks: &[&Task]) -> Option<String> {
    if let Some(stuck) = awaited.iter().find(|task| task.is_blocked() || is_final(service, task)) {
        return Some(stuck.status().error.clone());
    }
    let last_failure = || tasks.iter().filter(|task| task.has_failed()).max_by_key(|task| task.status().at_ns);
    let delayed = awaited.iter().find_map(|task| progress::delayed_restart(state, task));
    delayed.or_else(|| last_failure().map(|task| task.status().error.clone()))
}
