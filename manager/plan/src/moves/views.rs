//! What clients see of a move, and of the services that it or a drain has interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_domain::nodes::{is_lost, node_name, node_state};
use skep_domain::verification;
use skep_domain::volumes::Mounters;
use skep_domain::volumes::group::VolumeGroup;
use skep_domain::volumes::moves::{absence, report};
use skep_proto::id::{NodeId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{MovePhase, Service, Shortfall, Task, VolumeMove, VolumeMoveView};
use skep_state::State;

use super::request::running_move;
use crate::orchestrate::restart;
use crate::progress;
use crate::progress::change;

/// How long clients wait for the target to confirm the switch.
const SWITCH_TIMEOUT: Duration = Duration::from_mins(1);

/// The move of a volume that is in progress, or else its last one.
pub fn find(state: &State, name: &str) -> Option<VolumeMove> {
    let last = || state.volume(VolumeId::new(name))?.last_move.clone();
    running_move(state, name).map(|running| running.record.clone()).or_else(last)
}

/// A move at the time of its last step.
pub fn view(state: &State, record: VolumeMove) -> VolumeMoveView {
    let at = record.checked_at();
    view_at(state, record, at)
}

/// A move with its progress.
pub fn view_at(state: &State, record: VolumeMove, now: UnixTime) -> VolumeMoveView {
    // A cancellation leaves no time in the record.
    let volumes = record.volumes.iter().filter_map(|name| state.volume(VolumeId::new(name)));
    let since = volumes.map(|volume| volume.meta().updated_at()).fold(record.checked_at(), UnixTime::max);
    let (target, report) =
        (node_name(state, &record.target_node_id), report(state, &record.target_node_id, &record.id));
    let waits_for = match absence(state.node(NodeId::new(&record.target_node_id)).map(|node| node_state(&node))) {
        _ if record.phase() != MovePhase::Switched => String::new(),
        Some(absence) => format!("node {target} {absence}"),
        None if report.error.is_empty() => String::new(),
        None => format!("node {target}: {}", report.error),
    };
    let group = VolumeGroup::exactly(state, &Mounters::new(state), &record.volumes);
    let mut services: BTreeMap<&str, (&Service, BTreeSet<u64>)> = BTreeMap::new();
    for (service, slot) in group.slots() {
        if !matches!(service.spec().mode, Some(Mode::Replicated(replicated)) if slot > replicated.replicas.max(1)) {
            services.entry(service.name()).or_insert((service, BTreeSet::new())).1.insert(slot);
        }
    }
    let lacking =
        services.values().filter_map(|(service, slots)| shortfall_in(state, service, Some(slots), since, now));
    let has_ended = record.phase() > MovePhase::Switched;
    VolumeMoveView {
        source: node_name(state, &record.source_node_id),
        target,
        total_bytes: report.total_bytes,
        examined_bytes: report.examined_bytes.min(report.total_bytes),
        waits_for,
        is_overdue: record.phase() == MovePhase::Switched && now.since(record.checked_at()) > SWITCH_TIMEOUT,
        services: services.keys().map(|name| (*name).to_owned()).collect(),
        shortfalls: if has_ended { lacking.collect() } else { Vec::new() },
        record: Some(record),
    }
}

/// What a replicated service lacks. `None`: each replica has a verified task, whatever its specification, or one that
/// has succeeded.
pub(super) fn shortfall(state: &State, service: &Service, now: UnixTime) -> Option<Shortfall> {
    shortfall_in(state, service, None, service.meta().updated_at(), now)
}

/// Like [`shortfall`], for some slots. `None`: for all.
fn shortfall_in(
    state: &State,
    service: &Service,
    slots: Option<&BTreeSet<u64>>,
    since: UnixTime,
    now: UnixTime,
) -> Option<Shortfall> {
    let Some(Mode::Replicated(replicated)) = service.spec().mode else { return None };
    // A single replica can have any slot.
    let slots = slots.filter(|_| replicated.replicas > 1);
    let tasks = || {
        state.tasks_of_service(service.id()).filter(move |task| slots.is_none_or(|slots| slots.contains(&task.slot)))
    };
    let mut newest: BTreeMap<u64, &Task> = BTreeMap::new();
    let mut served = BTreeSet::new();
    for task in tasks().filter(|task| !task.withdrawn) {
        let known = newest.entry(task.slot).or_insert(task);
        if task.meta().created_ns > known.meta().created_ns {
            *known = task;
        }
        if verification::serves(task) && verification::is_verified(task) && !is_lost(state, task) {
            served.insert(task.slot);
        }
    }
    let is_final = |task: &Task| {
        task.observed().is_terminal()
            && task.deregistered_version == 0
            && restart::delay_if_allowed(service.spec().task().restart(), task).is_none()
    };
    served.extend(newest.values().filter(|task| is_final(task) && !task.has_failed()).map(|task| task.slot));
    let (running, wanted) = (served.len() as u64, slots.map_or(replicated.replicas, |slots| slots.len() as u64));
    if running >= wanted || service.removing {
        return None;
    }
    let stuck = newest.values().find(|task| !served.contains(&task.slot) && (task.is_blocked() || is_final(task)));
    let failed = tasks().filter(|task| task.has_failed() && !served.contains(&task.slot));
    let explaining = stuck.copied().or_else(|| failed.max_by_key(|task| task.status().at_ns).map(|task| &**task));
    let delayed = newest.values().filter(|_| stuck.is_none()).find_map(|task| progress::delayed_restart(state, task));
    let mut awaited = newest.values().filter(|task| !served.contains(&task.slot)).peekable();
    let is_stuck = match awaited.peek() {
        Some(_) => awaited.any(|task| is_final(task) || change::is_given_up(state, service, task, since, now)),
        None => now.since(since) > change::STALL_TIMEOUT,
    };
    Some(Shortfall {
        service: service.name().to_owned(),
        running,
        wanted,
        reason: delayed.or_else(|| explaining.map(|task| task.status().error.clone())).unwrap_or_default(),
        is_stuck,
    })
}
