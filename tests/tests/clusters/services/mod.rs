//! Services and stacks, from deployment to logs.

mod compose;
mod conditions;
pub(crate) mod deployments;
mod git;
pub(crate) mod health;
pub(crate) mod images;
mod logs_and_events;
mod long_lists;
pub(crate) mod other_nodes;
pub(crate) mod revisions;
mod scripts;
mod stacks;
