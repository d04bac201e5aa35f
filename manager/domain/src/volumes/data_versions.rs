//! Compares the data version of a volume with those that nodes report. The node's side is
//! `worker/lifecycle/src/volume.rs`.

use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{DataVersion, MovePhase, Volume, VolumeKind};
use skep_state::State;

use super::reports::read_report;

/// Why the copy on the node of a volume is not the data that its tasks have last used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mismatch {
    /// It is another volume with the same name.
    Replaced,
    /// It is an earlier state of the volume.
    Older,
    /// The copy of this node was chosen later. The managers have forgotten that, because they were restored.
    Superseded(OwnedNodeId),
}

/// `None`: nothing speaks against the copy, or there is none.
pub fn mismatch(state: &State, volume: &Volume) -> Option<Mismatch> {
    let (expected, own) = (expected(volume)?, reported(state, &volume.node_id, volume.name()));
    if volume.kind() == VolumeKind::Named {
        let newest = followed(volume, own)?;
        // Otherwise a node that once had the volume could block it for good, by naming a later choice.
        let complete_ns = state.cluster()?.complete_since().as_ns().unsigned_abs();
        let is_later = |id: &str| {
            reported(state, id, volume.name())
                .is_some_and(|other| other.supersedes(newest) && other.epoch < complete_ns)
        };
        if let Some(node) = state.nodes_with_volume(volume.name()).find(|node| is_later(&node.id)) {
            return Some(Mismatch::Superseded(node.id().to_owned()));
        }
    }
    let own = own.filter(|own| !own.satisfies(expected))?;
    Some(if own.identity == expected.identity { Mismatch::Older } else { Mismatch::Replaced })
}

/// What the node of a volume has to have. The target of a move gets its data version when the move is done.
pub(super) fn expected(volume: &Volume) -> Option<DataVersion> {
    volume.data_version.filter(|_| !is_switching(volume))
}

/// The data version of a volume after its node has reported `own`. It never goes back.
pub(super) fn followed(volume: &Volume, own: Option<DataVersion>) -> Option<DataVersion> {
    own.filter(|own| !is_switching(volume) && volume.data_version.is_none_or(|known| own.continues(known)))
        .or(volume.data_version)
}

pub(super) fn is_switching(volume: &Volume) -> bool {
    volume.moving.as_ref().is_some_and(|moving| moving.phase() == MovePhase::Switched)
}

fn reported(state: &State, node_id: &str, name: &str) -> Option<DataVersion> {
    read_report(state, node_id, |report| report.present.get(name)?.data_version)?
}
