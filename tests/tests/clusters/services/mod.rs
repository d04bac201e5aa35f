//! Services and stacks, from deployment to logs.

pub(crate) mod deployments;
pub(crate) mod health;
pub(crate) mod logs_and_events;
pub(crate) mod other_nodes;
pub(crate) mod stacks;
