//! Reads what nodes report about their volumes.

use std::sync::Arc;

use skep_proto::id::NodeId;
use skep_proto::v1::{MovePhase, Node, NodeVolumes, Volume, VolumeFacts, VolumeKind};
use skep_state::State;

/// The nodes that report a volume with this name, by id.
pub fn copies<'a>(state: &'a State, name: &str) -> Vec<(&'a Arc<Node>, VolumeFacts)> {
    state.nodes_with_volume(name).filter_map(|node| Some((node, copy_on(state, &node.id, name)?))).collect()
}

/// What a node reports about its volume with this name.
pub fn copy_on(state: &State, node_id: &str, name: &str) -> Option<VolumeFacts> {
    read_report(state, node_id, |report| report.present.get(name).cloned())?
}

/// The time of the content that a node keeps from before a move of the volume, in Unix nanoseconds.
pub fn retained_on(state: &State, node_id: &str, name: &str) -> Option<i64> {
    read_report(state, node_id, |report| report.retained.get(name).copied())?
}

/// The nodes for which [`retained_on`] has a time, by id.
pub fn retaining_nodes(state: &State, name: &str) -> impl Iterator<Item = (Arc<Node>, i64)> {
    let node_ids = state.facts_with_retained_copies().map(|facts| NodeId::new(&facts.id));
    node_ids.filter_map(move |id| state.node(id).zip(retained_on(state, id.as_str(), name)))
}

/// How many bytes moves may still write to a node. `None`: it has not reported that.
pub fn free_bytes(state: &State, node_id: &str) -> Option<u64> {
    read_report(state, node_id, |report| report.free_bytes)?
}

/// Reads the volumes that a node has reported. `None`: it has reported none yet, or is too old to do that.
pub(super) fn read_report<T>(state: &State, node_id: &str, read: impl FnOnce(&NodeVolumes) -> T) -> Option<T> {
    state.node_facts(skep_proto::id::NodeFactsId::new(node_id))?.volumes.as_ref().map(read)
}

/// Whether the node of a volume reports that it does not have it.
pub fn is_absent(state: &State, volume: &Volume) -> bool {
    let lacks = |report: &NodeVolumes| !report.partial && !report.present.contains_key(volume.name());
    volume.kind() != VolumeKind::Directory && read_report(state, &volume.node_id, lacks) == Some(true)
}

/// Whether the data of a volume is gone, or its node is.
pub(super) fn is_lost(state: &State, volume: &Volume) -> bool {
    state.node(volume.node_id()).is_none() || volume.has_data && is_absent(state, volume)
}

/// Whether the target of a move reports that it can't install a volume. After the switch, the move can't fail any more.
pub(super) fn is_stuck(state: &State, volume: &Volume) -> bool {
    let Some(record) = volume.moving.as_ref().filter(|record| record.phase() == MovePhase::Switched) else {
        return false;
    };
    let facts = state.node_facts(skep_proto::id::NodeFactsId::new(&record.target_node_id));
    let mut reports = facts.iter().filter_map(|facts| facts.moves.as_ref()).flat_map(|moves| &moves.reports);
    reports.any(|report| report.id == record.id && !report.error.is_empty())
}
