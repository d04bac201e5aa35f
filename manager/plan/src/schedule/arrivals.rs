//! Tells the scheduler which tasks will follow their volumes.

use std::sync::Arc;

use skep_domain::volumes::Mounters;
use skep_domain::volumes::group::VolumeGroup;
use skep_domain::volumes::moves::active;
use skep_proto::id::NodeId;
use skep_proto::v1::{MovePhase, Task};
use skep_state::State;

/// The newest task of each slot whose volumes are being copied, with the node on which the slot will need room. A task
/// whose volumes are converted within their node has that room until it ends. A prepared successor can wait for room.
pub(crate) fn arrivals(state: &State) -> Vec<(Arc<Task>, &NodeId)> {
    let (mounters, mut arrivals) = (Mounters::new(state), Vec::new());
    let records = active(state).into_values().map(|active| active.record);
    for record in records.filter(|record| !record.adopt && record.phase() < MovePhase::Switched) {
        let group = VolumeGroup::exactly(state, &mounters, &record.volumes);
        for (service, slot) in group.slots() {
            let tasks = || state.tasks_of_slot(service.id(), slot).filter(|task| !task.is_prepared());
            let live = tasks().filter(|task| !task.observed().is_terminal()).max_by_key(|task| task.meta().created_ns);
            // A failover is decided before the task that the move has stopped gets its successor.
            let stopped =
                || tasks().max_by_key(|task| task.meta().created_ns).filter(|task| !task.has_ended_by_itself());
            let has_room = |task: &Task| task.node_id == record.target_node_id && !task.observed().is_terminal();
            let arriving = live.or_else(stopped).filter(|task| !has_room(task));
            arrivals.extend(arriving.map(|task| (Arc::clone(task), NodeId::new(&record.target_node_id))));
        }
    }
    arrivals
}
