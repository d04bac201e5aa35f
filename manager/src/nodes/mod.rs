//! What managers know about nodes: who is a member, who is alive, and what each one reports.

pub(crate) mod announcement;
pub(crate) mod departure;
pub mod liveness;
pub(crate) mod node_registry;
pub(crate) mod reports;
pub(crate) mod silent_nodes;

/// The port at which every node serves other nodes.
pub(crate) const NODE_PORT: u16 = 7946;
