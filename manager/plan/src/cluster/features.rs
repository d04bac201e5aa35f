//! Tells what the wire version of the swarm allows.

use skep_state::State;

/// The version that adds quotas, and the confinement of the stacks of tokens.
pub(crate) const ISOLATION: u32 = 6;

/// Whether all managers know the fields of [`ISOLATION`].
pub(crate) fn has_isolation(state: &State) -> bool {
    state.knows(ISOLATION)
}
