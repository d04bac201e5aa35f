//! Reads and changes the records of moves, and reads the state of their nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::id::NodeFactsId;
use skep_proto::v1::{MovePhase, MoveReport, NodeState, OwnBackup, Standby, Task, Volume, VolumeMove};
use skep_proto::volume::MovePurpose;
use skep_state::State;

use crate::volumes;

/// The most moves from and to one node at a time. It limits the node's threads and reports.
pub const MAX_MOVES: usize = 32;

/// The most volumes in one move.
pub const MAX_VOLUMES: usize = 32;

/// A move that has not ended, and the volumes that take part in it.
pub struct ActiveMove<'a> {
    /// The most advanced of their records. They differ if the log has refused a part of a round.
    pub record: &'a VolumeMove,
    /// The volumes that move together.
    pub volumes: Vec<&'a Arc<Volume>>,
}

/// All moves that have not ended, by id.
pub fn active(state: &State) -> BTreeMap<&str, ActiveMove<'_>> {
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
    pub fn users<'s>(&self, state: &'s State) -> Vec<&'s Arc<Task>> {
        let users = self.volumes.iter().flat_map(|volume| volumes::users(state, volume));
        users.map(|task| (task.id(), task)).collect::<BTreeMap<_, _>>().into_values().collect()
    }
}

/// What a node says about a move.
pub fn report(state: &State, node_id: &str, move_id: &str) -> MoveReport {
    let facts = state.node_facts(NodeFactsId::new(node_id));
    let reports = facts.iter().filter_map(|facts| facts.moves.as_ref()).flat_map(|moves| &moves.reports);
    reports.into_iter().find(|report| report.id == move_id).cloned().unwrap_or_default()
}

/// A volume with another record of its move. From the switch on it belongs to the target, unless the move has failed
/// after all.
pub fn with_record(volume: &Volume, record: &VolumeMove) -> Volume {
    let primary = match record.phase() {
        MovePhase::Switched | MovePhase::Done => &record.target_node_id,
        _ if record.source_node_id.is_empty() => &volume.node_id,
        _ => &record.source_node_id,
    };
    let (moving, last_move) = match record.phase() {
        MovePhase::Done | MovePhase::Failed | MovePhase::Cancelled => (None, Some(record.clone())),
        _ => (Some(record.clone()), None),
    };
    let recovery = volume.recovery.clone().filter(|_| moving.is_some());
    let mut next = Volume { node_id: primary.clone(), moving, last_move, recovery, ..volume.clone() };
    if record.phase() != MovePhase::Done {
        return next;
    }
    next.data_version = volume.data_version.map(|version| version.chosen_at(record.started_ns));
    // The standby's snapshots do not continue those of another copy.
    if record.to_subvolume || volume.standby.is_some() {
        next.standby = Some(Standby::default());
    }
    // The backups were those of other content.
    if record.purpose() == MovePurpose::Adopt && record.standby_id.is_empty() {
        next.own_backup = next.own_backup.map(|backup| OwnBackup { started_ns: 0, ..backup });
    }
    next
}

/// Why a node can't take part in a move now: the end of a sentence about it. `None`: it can.
pub fn absence(state: Option<NodeState>) -> Option<&'static str> {
    match state {
        Some(NodeState::Ready) => None,
        Some(NodeState::Disconnected) => Some("is disconnected"),
        Some(NodeState::Down | NodeState::Unknown) => Some("is down"),
        None => Some("was removed"),
    }
}
