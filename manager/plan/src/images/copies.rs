//! Chooses two nodes for each image that is in use and in no registry, so that the loss of one node does not lose the
//! image.
//!
//! The choice follows from the state, and not from what nodes say about their images: a worker can't apply for an
//! image. Managers come first, because they may read all images anyway. When one of the two nodes is down or full, the
//! next one copies the image.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_domain::facts::{Taint, taint};
use skep_domain::nodes::{has_registered, node_state};
use skep_proto::id::NodeId;
use skep_proto::v1::{Node, NodeState};
use skep_state::{Difference, State};

use super::usage;

/// The number of nodes that keep an image.
const COPIES: usize = 2;

/// The images of which a node keeps a copy, as `NAME@DIGEST`.
pub(crate) fn of_node(state: &State, node_id: &NodeId) -> Vec<String> {
    let keepers = keepers(state);
    if !keepers.contains(&node_id) {
        return Vec::new();
    }
    let used = usage::used(state);
    let (mut seen, mut copies) = (BTreeSet::new(), Vec::new());
    for name in state.image_names() {
        for image in name.images().filter(|image| !image.in_registry && used.contains(&image.digest)) {
            // The node on which the image got its name has it already.
            let (origin, others): (Vec<&NodeId>, Vec<&NodeId>) =
                keepers.iter().copied().partition(|id| id.as_str() == image.node_id);
            if seen.insert(&image.digest) && origin.into_iter().chain(others).take(COPIES).any(|id| id == node_id) {
                copies.push(format!("{}@{}", name.id, image.digest));
            }
        }
    }
    copies
}

/// The nodes whose copies may differ between two states.
pub(crate) fn affected<'a>(old: &'a State, new: &'a State, difference: &Difference) -> Vec<&'a NodeId> {
    let changes_use = difference.services.iter().any(|pair| match pair {
        (Some(old), Some(new)) => old.spec_version != new.spec_version || old.previous_spec != new.previous_spec,
        _ => true,
    });
    let changes_images = changes_use || !difference.stack_revisions.is_empty() || !difference.image_names.is_empty();
    if !changes_images && difference.nodes.is_empty() && difference.node_facts.is_empty() {
        return Vec::new();
    }
    let (before, after) = (keepers(old), keepers(new));
    if changes_images || before != after { [before, after].concat() } else { Vec::new() }
}

/// The nodes that may have to keep images: the managers that are up and can store images, and workers if these are too
/// few.
fn keepers(state: &State) -> Vec<&NodeId> {
    if state.image_names().all(|name| name.images().all(|image| image.in_registry)) {
        return Vec::new();
    }
    let can_keep = |node: &&Arc<Node>| {
        has_registered(node) && node_state(node) != NodeState::Down && taint(state, node.id()) < Some(Taint::DiskFull)
    };
    let mut keepers: Vec<&NodeId> = state.managers().filter(can_keep).map(|node| node.id()).collect();
    let workers = state.nodes().filter(|node| node.manager.is_none()).filter(can_keep);
    let missing = COPIES.saturating_sub(keepers.len());
    keepers.extend(workers.take(missing).map(|node| node.id()));
    keepers
}
