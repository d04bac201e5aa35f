//! What a worker knows about other nodes: their addresses, whether they answer, and which of them were removed.

pub(crate) mod blocked;
pub(crate) mod introductions;
pub(crate) mod reachability;
pub(crate) mod removed_nodes;
