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
//! 3. A pass reads the files whose change time does not prove that they are unchanged (`worker/transfer/src/stamp.rs`),
//!    and sends their changed blocks.
//! 4. When passes no longer shrink, the planner stops the users (`manager/plan/src/moves/machine.rs`). The source
//!    freezes its copy on disk (`worker/engine/src/volumes/moves.rs`), and sends the last pass. The target compares the
//!    entries and lengths of its copy with those that the source has counted.
//! 5. One log entry changes the volume's node. The target installs its copy, the tasks start there, and the source
//!    retires its own. After a failure before that entry, the source thaws its copy instead.

mod drain;
mod group;
mod machine;
mod orders;
mod request;
mod views;

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::v1::{MovePhase, MoveReport, NodeChange, NodeState, Task, Volume, VolumeMove};
use skep_state::State;

pub use drain::{forecast, start_drain};
pub use orders::orders;
pub(crate) use orders::{affected_nodes, needs_image};
pub use request::{MoveError, MoveMode, cancel, start};
pub use views::{find, view};

use crate::defaults;
use crate::nodes::node_state;
use crate::round::draft::Draft;
use crate::volumes::{self, Mounters};
use group::VolumeGroup;
use machine::{MoveSituation, Party, Transition};

/// The most moves from and to one node at a time. It limits the node's threads and reports.
pub(crate) const MAX_MOVES: usize = 32;
/// The most volumes in one move.
pub(crate) const MAX_VOLUMES: usize = 32;

/// A move that has not ended, and the volumes that take part in it.
struct ActiveMove<'a> {
    /// The most advanced of their records. They differ if the log has refused a part of a round.
    record: &'a VolumeMove,
    volumes: Vec<&'a Arc<Volume>>,
}

/// All moves that have not ended, by id.
fn active(state: &State) -> BTreeMap<&str, ActiveMove<'_>> {
    let mut moves: BTreeMap<&str, ActiveMove<'_>> = BTreeMap::new();
    for (volume, record) in state.moving_volumes().filter_map(|volume| Some((volume, volume.moving.as_ref()?))) {
        let active = moves.entry(&record.id).or_insert(ActiveMove { record, volumes: Vec::new() });
        if (record.phase, record.pass) > (active.record.phase, active.record.pass) {
            active.record = record;
        }
        active.volumes.push(volume);
    }
    moves
}

impl ActiveMove<'_> {
    /// The tasks that mount the volumes and have not ended.
    fn users<'s>(&self, state: &'s State) -> Vec<&'s Arc<Task>> {
        let users = self.volumes.iter().flat_map(|volume| volumes::users(state, volume));
        users.map(|task| (task.id(), task)).collect::<BTreeMap<_, _>>().into_values().collect()
    }
}

/// The newest task of each slot whose volumes are being copied, with the node on which the slot will need room.
pub(crate) fn arrivals(state: &State) -> Vec<(Arc<Task>, &NodeId)> {
    let (mounters, mut arrivals) = (Mounters::new(state), Vec::new());
    let records = active(state).into_values().map(|active| active.record);
    for record in records.filter(|record| !record.adopt && record.phase() < MovePhase::Switched) {
        let group = VolumeGroup::exactly(state, &mounters, &record.volumes);
        for (service, slot) in group.slots() {
            let tasks = state.tasks_of_slot(service.id(), slot).filter(|task| !task.observed().is_terminal());
            let newest = tasks.max_by_key(|task| task.meta().created_ns);
            arrivals.extend(newest.map(|task| (Arc::clone(task), NodeId::new(&record.target_node_id))));
        }
    }
    arrivals
}

/// What a node says about a move.
fn report(state: &State, node_id: &str, move_id: &str) -> MoveReport {
    let facts = state.node_facts(NodeFactsId::new(node_id));
    let reports = facts.iter().filter_map(|facts| facts.moves.as_ref()).flat_map(|moves| &moves.reports);
    reports.into_iter().find(|report| report.id == move_id).cloned().unwrap_or_default()
}

fn node_name(state: &State, node_id: &str) -> String {
    state.node(NodeId::new(node_id)).map_or_else(|| node_id.to_owned(), |node| node.name().to_owned())
}

/// A volume with another record of its move. From the switch on it belongs to the target, unless the move has failed
/// after all.
fn with_record(volume: &Volume, record: &VolumeMove) -> Volume {
    let owner = match record.phase() {
        MovePhase::Switched | MovePhase::Done => &record.target_node_id,
        _ if record.source_node_id.is_empty() => &volume.node_id,
        _ => &record.source_node_id,
    };
    let (moving, last_move) = match record.phase() {
        MovePhase::Done | MovePhase::Failed | MovePhase::Cancelled => (None, Some(record.clone())),
        _ => (Some(record.clone()), None),
    };
    // The backups were those of other content.
    let moved_backup_ns = if record.adopt { 0 } else { volume.moved_backup_ns };
    let is_done = record.phase() == MovePhase::Done;
    let stamp = volume.stamp.map(|stamp| if is_done { stamp.chosen_at(record.started_ns) } else { stamp });
    Volume { node_id: owner.clone(), moving, last_move, moved_backup_ns, stamp, ..volume.clone() }
}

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
            let mut moved = with_record(volume, &next);
            if !next.adopt {
                let on_source = volumes::copy_on(&view, &next.source_node_id, volume.name()).unwrap_or_default();
                moved.moved_backup_ns = moved.moved_backup_ns.max(on_source.backup_ns);
            }
            draft.put_record(moved);
        }
        match next.phase() {
            MovePhase::Stopping => {
                users.iter().for_each(|task| draft.dismiss(task, "its volume moves to another node"))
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
    MoveSituation {
        source: party(&active.record.source_node_id),
        target: party(&active.record.target_node_id),
        has_all_volumes: active.volumes.len() == active.record.volumes.len(),
        user: users.first().map(|task| task.name.clone()),
        stop_grace: services.map(|service| defaults::stop_grace(&service)).max().unwrap_or_default(),
        is_listed: active.volumes.iter().all(|volume| !volumes::is_absent(state, volume)),
    }
}

/// Drains the source when the last move of its drain is done. After a failure it keeps its tasks, and also if it has
/// got other data in the meantime, whose tasks the drain would stop for good.
fn complete_drain(draft: &mut Draft<'_>, done: &VolumeMove) {
    let records = draft.state.volumes().filter_map(|volume| volume.moving.as_ref().or(volume.last_move.as_ref()));
    let is_open = |record: &VolumeMove| record.drain_id == done.drain_id && record.phase() != MovePhase::Done;
    let has_arrived = |volume: &Arc<Volume>| {
        let moved_ns = volume.moving.as_ref().or(volume.last_move.as_ref()).map_or(0, |record| record.checked_ns);
        !volume.services.is_empty() && volume.meta().created_ns.max(moved_ns) > done.started_ns
    };
    let has_new_data = draft.state.volumes_of_node(NodeId::new(&done.source_node_id)).any(has_arrived);
    if !records.into_iter().any(is_open) && !has_new_data {
        let (id, drain_start_first) = (done.source_node_id.clone(), done.drain_start_first);
        draft.change_node(NodeChange { id, drain: true, drain_start_first, ..NodeChange::default() });
    }
}

/// Why a node can't take part in a move now: the end of a sentence about it. `None`: it can.
fn absence(state: Option<NodeState>) -> Option<&'static str> {
    match state {
        Some(NodeState::Ready) => None,
        Some(NodeState::Disconnected) => Some("is disconnected"),
        Some(NodeState::Down | NodeState::Unknown) => Some("is down"),
        None => Some("was removed"),
    }
}
