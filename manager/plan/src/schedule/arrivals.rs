//! Tells the scheduler which tasks will follow their volumes: to the target of a move, or to a standby.

use std::sync::Arc;

use skep_domain::volumes::Mounters;
use skep_domain::volumes::group::VolumeGroup;
use skep_domain::volumes::moves::active;
use skep_domain::volumes::pair::Pair;
use skep_proto::id::NodeId;
use skep_proto::v1::{MovePhase, Service, Task, VolumeMove};
use skep_state::State;

/// The newest task of a slot, and the node on which the slot will need room.
pub(super) type Arrival<'a> = (Arc<Task>, &'a NodeId);

/// The slots whose volumes are moving, and then those whose primary has a fault. Their room on the standby is kept from
/// the round that finds the fault, so the other tasks of that node can't take it.
///
/// `assumed_lost`: a node that counts as faulty, for a forecast.
pub(super) fn arrivals<'a>(state: &'a State, assumed_lost: Option<&NodeId>) -> Vec<Arrival<'a>> {
    let records = active(state).into_values().map(|active| active.record).filter(|record| needs_room(record));
    let moves = records.map(|record| (record.volumes.clone(), &record.target_node_id));
    let may_fail_over = |pair: &Pair<'_>| {
        let has_fault = assumed_lost == Some(NodeId::new(pair.primary_id())) || pair.primary_fault().is_some();
        has_fault && pair.moving().is_none() && pair.content_at().is_some()
    };
    let failovers = Pair::all(state).filter(may_fail_over).map(|pair| (pair.names(), &pair.standby.node_id));

    let (mounters, mut arrivals) = (Mounters::new(state), Vec::new());
    for (volumes, target_id) in moves.chain(failovers) {
        for (service, slot) in VolumeGroup::exactly(state, &mounters, &volumes).slots() {
            // A task whose volumes are converted within their node has its room until it ends.
            let has_room = |task: &Task| task.node_id == *target_id && !task.observed().is_terminal();
            let arriving = newest_task(state, service, slot).filter(|task| !has_room(task));
            arrivals.extend(arriving.map(|task| (Arc::clone(task), NodeId::new(target_id))));
        }
    }
    arrivals
}

/// From the switch of a planned move on, the successors exist and keep their room themselves. Those of a failover are
/// created only then.
fn needs_room(record: &VolumeMove) -> bool {
    if record.adopt { !record.standby_id.is_empty() } else { record.phase() < MovePhase::Switched }
}

/// The task whose needs the slot will have. A prepared successor can wait for room.
fn newest_task<'a>(state: &'a State, service: &Service, slot: u64) -> Option<&'a Arc<Task>> {
    let tasks = || state.tasks_of_slot(service.id(), slot).filter(|task| !task.is_prepared());
    let live = tasks().filter(|task| !task.observed().is_terminal()).max_by_key(|task| task.meta().created_ns);
    // A failover is decided before the task that a move has stopped gets its successor.
    live.or_else(|| tasks().max_by_key(|task| task.meta().created_ns).filter(|task| !task.has_ended_by_itself()))
}
