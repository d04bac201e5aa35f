//! What clients see of a move, and of the services that it has interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_domain::nodes::{node_name, node_state};
use skep_domain::volumes::Mounters;
use skep_domain::volumes::group::VolumeGroup;
use skep_domain::volumes::moves::{absence, report};
use skep_proto::id::{NodeId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{MovePhase, Service, VolumeMove, VolumeMoveView};
use skep_state::State;

use super::request::running_move;
use crate::verdict::slots::shortfall;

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

/// The volumes of a move as users know them, without the objects of replicas that share one of them.
pub(super) fn names(state: &State, record: &VolumeMove) -> Vec<String> {
    let is_of_replica = |id: &String| {
        let volume = state.volume(VolumeId::new(id));
        volume.is_some_and(|volume| volume.name() != id && record.volumes.iter().any(|other| other == volume.name()))
    };
    record.volumes.iter().filter(|id| !is_of_replica(id)).cloned().collect()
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
    let lacking = services.values().filter_map(|(service, slots)| shortfall(state, service, Some(slots), since, now));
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
        record: Some(VolumeMove { volumes: names(state, &record), ..record }),
    }
}
