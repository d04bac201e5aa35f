//! Tells what the wire version of the swarm allows.

use skep_common::Hinted;
use skep_proto::v1::NodeState;
use skep_state::State;

use crate::nodes::{has_registered, node_state};

/// The version that adds quotas, and the confinement of the stacks of tokens.
pub(crate) const ISOLATION: u32 = 6;

/// Whether all managers know the fields of [`ISOLATION`].
pub(crate) fn has_isolation(state: &State) -> bool {
    state.knows(ISOLATION)
}

/// Checks that managers and workers know `feature`, which has this wire version. A lost node must not block it.
pub(crate) fn require_on_all_nodes(state: &State, version: u32, feature: &str) -> Result<(), Hinted> {
    let mut nodes = state.nodes().filter(|node| has_registered(node) && node_state(node) != NodeState::Down);
    let outdated = match nodes.find(|node| node.description().wire_version < version) {
        Some(node) => format!("node {}", node.name()),
        None if state.knows(version) => return Ok(()),
        None => "a manager".to_owned(),
    };
    let why = format!("{outdated} runs a version of Skep that does not know {feature}");
    Err(Hinted::new(why, "complete the upgrade with `skep upgrade`"))
}
