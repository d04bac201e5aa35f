//! What managers know about nodes: who is a member, who is silent, and what each one reports.

pub(crate) mod announcement;
pub(crate) mod node_registry;
pub(crate) mod reachability;
pub(crate) mod reports;
pub(crate) mod silent_nodes;
