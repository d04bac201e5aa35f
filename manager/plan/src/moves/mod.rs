//! Moves volumes between nodes, while their services run for as long as possible.
//!
//! A request stores a [`VolumeMove`] in each volume that has to move ([`start`]). The planner's step takes it through
//! its phases, from the reports of the two nodes, which get their [`orders`] from the same record. So a new leader
//! continues a move.
//!
//! The change of a volume's node is the point of no return: until then every failure ends the move, and the tasks start
//! on the source again.
//!
//! # Walk: a move of a volume
//!
//! 1. `skep volume move db n3` stores one record in each volume that services tie together
//!    (`manager/plan/src/moves/request.rs`). The client only watches it.
//! 2. Both nodes get their orders from that record (`manager/plan/src/moves/orders.rs`). The target pulls one pass for
//!    each order (`worker/src/moves/`), syncs its disk, and reports in its facts.
//! 3. A pass reads the files whose change time does not prove that they are unchanged
//!    (`worker/transfer/src/fingerprint.rs`), and sends their changed blocks.
//! 4. When passes no longer shrink, the planner stops the users (`manager/plan/src/moves/machine.rs`). The source
//!    freezes its copy on disk (`worker/engine/src/volumes/moves.rs`), and sends the last pass. The target compares the
//!    entries and lengths of its copy with those that the source has counted.
//! 5. One log entry changes the volume's node. The target installs its copy, the tasks start there, and the source
//!    retires its own. After a failure before that entry, the source thaws its copy instead.

mod drain;
mod machine;
mod orders;
pub mod recovery;
mod request;
mod views;

use std::sync::Arc;

use skep_domain::defaults;
use skep_domain::nodes::{node_name, node_state};
use skep_domain::round::draft::Draft;
use skep_domain::volumes::moves::{ActiveMove, active, report, with_record};
use skep_domain::volumes::{self, Mounters, primary};
use skep_proto::id::NodeId;
use skep_proto::v1::{MovePhase, NodeChange, Task, Volume, VolumeMove};
use skep_proto::volume::MovePurpose;
use skep_state::State;

pub use drain::{forecast, start_drain};
use machine::{MoveSituation, Party, Transition};
pub use orders::orders;
pub(crate) use orders::{affected_nodes, needs_image, next_images};
pub use request::{MoveMode, cancel, start};
pub(crate) use request::{for_group, new_record, obstacle, require_place_after_loss};
pub use views::{find, view, view_at};

/// Advances all moves by one step. There are few, so no changes are tracked.
pub(crate) fn run(draft: &mut Draft<'_>) {
    let view = draft.state.clone();
    let mounters = Mounters::new(&view);
    for active in active(&view).into_values() {
        let users = active.users(&view);
        let is_uniform = active.volumes.iter().all(|volume| volume.moving.as_ref() == Some(active.record));
        let obstacle = || request::obstacle(&view, &mounters, active.record);
        let next = match machine::next(active.record, &situation(&view, &active, &users), &obstacle, draft.now) {
            // All volumes pass each phase together.
            _ if !is_uniform => active.record.clone(),
            Transition::To(next) => *next,
            Transition::Wait(until) => {
                until.into_iter().for_each(|until| draft.wake_at(until));
                active.record.clone()
            }
        };
        for volume in active.volumes.iter().filter(|volume| volume.moving.as_ref() != Some(&next)) {
            draft.put_record(with_record(volume, &next));
        }
        // Before a standby takes over, the end of the lease has stopped them.
        let leaves_lost_node =
            next.is_recovery && next.standby_id.is_empty() && active.record.phase() != MovePhase::Switched;
        match next.phase() {
            MovePhase::Stopping if next.is_restore => {
                users.iter().for_each(|task| draft.dismiss(task, "a backup is being restored into its volume"))
            }
            MovePhase::Stopping => {
                users.iter().for_each(|task| draft.dismiss(task, "its volume is moving to another node"))
            }
            // The daemon of a node with a failed disk may still run them.
            MovePhase::Switched if leaves_lost_node => {
                users.iter().for_each(|task| draft.dismiss(task, "its volume was recovered on another node"))
            }
            MovePhase::Done if !next.drain_id.is_empty() => complete_drain(draft, &next),
            _ => {}
        }
    }
}

fn situation(state: &State, active: &ActiveMove<'_>, users: &[&Arc<Task>]) -> MoveSituation {
    let party = |node_id: &str| Party {
        name: node_name(state, node_id),
        state: state.node(NodeId::new(node_id)).map(|node| node_state(&node)),
        report: report(state, node_id, &active.record.id),
    };
    let services = users.iter().filter_map(|task| state.service(task.service_id()));
    let volumes = active.volumes.iter().map(|volume| volume.as_ref());
    MoveSituation {
        source: party(&active.record.source_node_id),
        target: party(&active.record.target_node_id),
        is_source_healthy: primary::fault(state, &active.record.source_node_id, volumes).is_none(),
        served_volume: active.volumes.iter().find(|one| is_back(state, one, active.record)).map(|one| one.id.clone()),
        has_all_volumes: active.volumes.len() == active.record.volumes.len(),
        user: users.first().map(|task| task.name.clone()),
        stop_grace: services.map(|service| defaults::stop_grace(&service)).max().unwrap_or_default(),
        is_listed: active.volumes.iter().all(|volume| is_listed(state, volume, active.record)),
    }
}

/// Whether a volume works again without its recovery. On the target itself, that says nothing for a global service,
/// whose data comes from another node, nor for a volume with driver options, which the recovery fills in place.
fn is_back(state: &State, volume: &Volume, record: &VolumeMove) -> bool {
    let has_options = || volumes::copy_on(state, &volume.node_id, volume.name()).is_some_and(|copy| !copy.is_plain);
    let is_expected = volume.node_id == record.target_node_id && (volumes::is_of_global(volume) || has_options());
    !is_expected && volumes::is_served(state, volume)
}

/// Whether the node of a volume reports it. Within a node, the report of the former copy does not count.
fn is_listed(state: &State, volume: &Volume, record: &VolumeMove) -> bool {
    let subvolume = if record.to_subvolume { record.id.as_str() } else { "" };
    let is_former = record.purpose() == MovePurpose::Convert
        && volumes::copy_on(state, &volume.node_id, &volume.id).is_some_and(|copy| copy.subvolume != subvolume);
    !is_former && !volumes::is_absent(state, volume)
}

/// Drains the source when the last move of its drain is done. After a failure it keeps its tasks, and also if it has
/// got other data in the meantime, whose tasks the drain would stop for good.
fn complete_drain(draft: &mut Draft<'_>, done: &VolumeMove) {
    let records = draft.state.volumes().filter_map(|volume| volume.moving.as_ref().or(volume.last_move.as_ref()));
    let is_open = |record: &VolumeMove| record.drain_id == done.drain_id && record.phase() != MovePhase::Done;
    let has_arrived = |volume: &Arc<Volume>| {
        let moved_ns = volume.moving.as_ref().or(volume.last_move.as_ref()).map_or(0, |record| record.checked_ns);
        !volume.services.is_empty()
            && !volumes::is_of_global(volume)
            && volume.meta().created_ns.max(moved_ns) > done.started_ns
    };
    let has_new_data = draft.state.volumes_of_node(NodeId::new(&done.source_node_id)).any(has_arrived);
    if !records.into_iter().any(is_open) && !has_new_data {
        let (id, drain_start_first) = (done.source_node_id.clone(), done.drain_start_first);
        draft.change_node(NodeChange { id, drain: true, drain_start_first, ..NodeChange::default() });
    }
}
