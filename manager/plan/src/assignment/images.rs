//! Decides which images a node may copy from other nodes.

use skep_proto::id::NodeId;
use skep_proto::v1::ContainerSpec;
use skep_state::State;

use crate::images::usage::references;
use crate::images::{copies, requests};

/// Whether a node may get an image from other nodes. Managers may get all images. A worker gets those of its tasks,
/// those of the tasks that a handover or a move is about to give it, and those of which it keeps a copy.
pub fn may_get(state: &State, node_id: &NodeId, digest: &str) -> bool {
    let has_digest = |container: &ContainerSpec| references(container).any(|reference| reference == digest);
    let is_copy = |name: &String| name.split_once('@').is_some_and(|(_, of_copy)| of_copy == digest);
    state.managers().any(|node| node.id() == node_id)
        || state.tasks_of_node(node_id).filter_map(|task| state.spec_of(task)).any(|spec| has_digest(spec.container()))
        || requests::of_node(state, node_id).iter().flat_map(|request| &request.images).any(has_digest)
        || copies::of_node(state, node_id).iter().any(is_copy)
        || crate::moves::needs_image(state, node_id, digest)
        || crate::standby::needs_image(state, node_id, digest)
}
